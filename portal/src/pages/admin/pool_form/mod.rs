//! `/pools/_new` and `/pools/NAME/edit`: the form that creates or edits a pool with its budgets.
//!
//! - `values`: converts between a pool, the form's values and the requested changes
//! - `inputs`: renders the inputs

mod inputs;
mod values;

pub(super) use inputs::RUNNING_JOBS_OPTIONS;

use crate::access::Access;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::banner;
use crate::html::layout::{Page, RefreshInterval};
use crate::{input, pools};
use axum::extract::Path;
use axum::response::Response;
use bytes::Bytes;
use inputs::Inputs;
use maud::html;
use values::{ORIGINAL_PREFIX, Values};
use yard_present::output::Tone;
use yard_proto::v1;

/// The relative URL of the form for a new pool. No pool's name begins with `_`.
pub(super) const NEW_POOL_URL: &str = "pools/_new";

pub(super) async fn new_page(user: AuthenticatedUser) -> Result<Response> {
    render(&user, /* name */ None, /* refusal */ None).await
}

pub(super) async fn edit_page(
    user: AuthenticatedUser,
    Path(name): Path<String>,
) -> Result<Response> {
    render(&user, Some(&name), /* refusal */ None).await
}

pub(super) async fn handle_create(user: AuthenticatedUser, body: Bytes) -> Result<Response> {
    let edited = values::edited(&input::parse_form(&body)?);
    let name = edited.get("name").cloned().unwrap_or_default();
    let create = async { pools::create(&user, &name, values::to_changes(&edited)?).await };
    match create.await {
        Ok(outcome) => Ok(super::pools::redirect_with_outcome(&user, outcome, &pools::url(&name))),
        Err(error) => render(&user, None, Some(RefusedForm { edited, error })).await,
    }
}

pub(super) async fn handle_edit(
    user: AuthenticatedUser,
    Path(name): Path<String>,
    body: Bytes,
) -> Result<Response> {
    let edited = values::edited(&input::parse_form(&body)?);
    let edit = async { pools::edit(&user, &name, values::to_changes(&edited)?).await };
    match edit.await {
        Ok(outcome) => Ok(super::pools::redirect_with_outcome(&user, outcome, &pools::url(&name))),
        Err(error) => render(&user, Some(&name), Some(RefusedForm { edited, error })).await,
    }
}

/// A posted form that was refused.
struct RefusedForm {
    edited: Values,
    error: WebError,
}

/// The form of the pool with this name, or of a new pool.
async fn render(
    user: &AuthenticatedUser,
    name: Option<&str>,
    refusal: Option<RefusedForm>,
) -> Result<Response> {
    Access::OPERATOR.require(user, "create or edit pools")?;
    let pool = match name {
        Some(name) => pools::get(user, name).await?,
        None => v1::Pool::default(),
    };
    let services = user.client.services(v1::ListServicesRequest {}).await?.services;
    let dev_names = user.app.dev_providers().map(|providers| providers.names).unwrap_or_default();
    let providers = provider_options(&pool, &services, dev_names);
    let original_values = values::of_pool(&pool);
    let mut values = original_values.clone();
    match &refusal {
        Some(refusal) => values.extend(refusal.edited.clone()),
        None if name.is_none() => {
            values.extend(providers.first().map(|(value, _)| ("provider".into(), (*value).into())));
        }
        None => {}
    }
    let error = refusal.as_ref().map(|refusal| &refusal.error);
    let problem = error.and_then(|error| error.problems.first());
    let inputs = Inputs { values: &values, problem, providers: &providers, is_new: name.is_none() };
    let inputs = inputs.render();
    // The form has no input for some of the fields that the cluster can refuse.
    let is_marked = inputs.0.contains("aria-invalid=\"true\"");
    let body = html! {
        @if is_marked { (banner(Tone::Bad, "nothing was saved; correct the marked field")) }
        @else if let Some(error) = error { (banner(Tone::Bad, &error.message_with_fix())) }
        form.stack method="post" action=(user.relative_url) {
            @for (name, value) in &original_values {
                input type="hidden" name={ (ORIGINAL_PREFIX) (name) } value=(value);
            }
            (inputs)
            p.muted {
                "The setup script, mounts, networks and other settings are not in this form"
                @if name.is_some() { ", and keep their values" }
                ". Change them with " code { "yard pool set" } "."
            }
            div.row {
                button.primary { @if name.is_some() { "Save pool" } @else { "Create pool" } }
                a.button href=(name.map_or("pools".into(), pools::url)) { "Back" }
            }
        }
    };
    let title = name.map_or("New pool".into(), |name| format!("Edit pool {name}"));
    Ok(Page { refresh_interval: RefreshInterval::Never, ..Page::new(title, body) }.respond(user))
}

/// The providers that a pool can get, as values and labels, with connected ones first. A managed
/// pool must keep a provider, and a pool with manually added nodes cannot get one. `dev_names` are
/// the providers that `yard ui` can start, which are offered even if they are not services yet.
fn provider_options<'a>(
    pool: &v1::Pool,
    services: &'a [v1::Service],
    dev_names: &[&'a str],
) -> Vec<(&'a str, &'a str)> {
    let can_have_provider = pool.managed.is_some() || pool.nodes == 0;
    let mut providers: Vec<_> = services
        .iter()
        .filter(|service| can_have_provider && service.kind() == v1::ServiceKind::Provider)
        .collect();
    providers.sort_by_key(|service| service.active.is_none());
    let unregistered_names = dev_names
        .iter()
        .copied()
        .filter(|name| can_have_provider && services.iter().all(|service| service.name != *name));
    let names = providers.into_iter().map(|service| &*service.name).chain(unregistered_names);
    let options = names.map(|name| (name, name));
    options.chain(pool.managed.is_none().then_some(("", "None"))).collect()
}
