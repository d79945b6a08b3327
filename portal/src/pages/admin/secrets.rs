//! `/secrets`: lists, sets and deletes the viewer's personal secrets.
//!
//! **Invariant:** a value goes only to the coordinators. No page, message or log line contains it.

use super::parts::{command, truncated_table};
use super::pools::redirect_with_outcome;
use crate::access::Access;
use crate::actions::success_outcome;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html::layout::{Page, RefreshInterval};
use crate::html::{self, banner, card};
use crate::input;
use axum::response::Response;
use bytes::Bytes;
use maud::html;
use serde::Deserialize;
use yard_present::output::Tone;
use yard_present::view::admin::secret_listing;
use yard_proto::v1;
use yard_sdk::secret_value;

#[derive(Default, Deserialize)]
#[serde(default)]
struct SecretForm {
    name: String,
    value: String,
}

pub(super) async fn page(user: AuthenticatedUser) -> Result<Response> {
    render(&user, /* name */ "", /* error */ None).await
}

pub(super) async fn handle_set(user: AuthenticatedUser, body: Bytes) -> Result<Response> {
    let SecretForm { name, value } = input::parse_form(&body)?;
    let name = name.trim();
    let cleaned = secret_value::clean(value.into_bytes());
    let value = Some(v1::SecretValue { data: cleaned.value.into() });
    let request = v1::SetPersonalSecretRequest { name: name.into(), value, ..Default::default() };
    if let Err(error) = user.client.set_personal_secret(request).await {
        return render(&user, name, Some(error.into())).await;
    }
    user.add_warnings(cleaned.notes.into_iter().map(String::from));
    let message = format!("secret {name} is set; a job gets it with `--secret VARIABLE={name}`");
    Ok(redirect_with_outcome(&user, success_outcome(&user, message), "secrets"))
}

pub(super) async fn handle_delete(user: AuthenticatedUser, body: Bytes) -> Result<Response> {
    let SecretForm { name, .. } = input::parse_form(&body)?;
    let message = format!("secret {name} deleted");
    let request = v1::RemovePersonalSecretRequest { name, ..Default::default() };
    let result = user.client.remove_personal_secret(request).await;
    result.map_err(|error| WebError::from(error).in_field("name"))?;
    Ok(redirect_with_outcome(&user, success_outcome(&user, message), "secrets"))
}

/// `name` and `error` are those of a refused form.
async fn render(user: &AuthenticatedUser, name: &str, error: Option<WebError>) -> Result<Response> {
    Access::USER.require(user, "show personal secrets")?;
    let secrets = user.client.personal_secrets(v1::ListPersonalSecretsRequest {}).await?.secrets;
    let options: Vec<_> = secrets.iter().map(|secret| (&*secret.name, &*secret.name)).collect();
    let actions = html! {
        @if let Some((first_name, _)) = options.first() {
            @let effect = "Running jobs keep their copy, and pending ones that use it fail.";
            @let fields = html::select("Secret", "name", first_name, &options);
            (html::action_button("secrets", "secret", "Delete", effect, fields))
        }
    };
    let empty_text = "You have no personal secrets.";
    let table = truncated_table(secret_listing(&secrets), empty_text, |row| html! { (row.name) });
    let is_invalid = |field: &str| error.as_ref().is_some_and(|error| error.field == field);
    let form = html! {
        form.stack method="post" action="secrets" autocomplete="off" {
            div.settings {
                label {
                    span { "Name" }
                    input name="name" value=(name) placeholder="Such as hub" required
                        aria-invalid=(is_invalid("name"));
                }
                label {
                    span { "Value" }
                    input #secret type="password" name="value" required autocomplete="new-password"
                        aria-invalid=(is_invalid("value"));
                }
            }
            div.row { button.primary { "Set secret" } }
        }
        p.muted { "To store a file, such as an SSH key:" }
        (command(&["yard secret set NAME --personal < FILE"]))
    };
    let body = html! {
        @if let Some(error) = error { (banner(Tone::Bad, &error.message_with_fix())) }
        (card("Your secrets", html! { (table) p.muted { "Only your jobs receive the values." } }))
        (card("Add or replace a secret", form))
    };
    let refresh_interval = RefreshInterval::Never;
    Ok(Page { actions, refresh_interval, ..Page::new("Personal secrets", body) }.respond(user))
}
