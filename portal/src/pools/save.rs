//! Creates and edits pools.

use super::changes::{PoolChanges, invalid_field};
use super::{budgets, get, provisioning};
use crate::access::Access;
use crate::actions::{Outcome, success_outcome};
use crate::app::AuthenticatedUser;
use crate::error::{Problem, Result, WebError};
use yard_common::ErrorCode;
use yard_common::limits::NAME_BYTES_MAX;
use yard_common::name::is_name;
use yard_present::text;
use yard_present::view::{budget, managed_pool, vm};
use yard_proto::v1;
use yard_sdk::pools::{self, MissingPrice};

pub(crate) async fn create(
    caller: &AuthenticatedUser,
    name: &str,
    changes: PoolChanges,
) -> Result<Outcome> {
    Access::OPERATOR.require(caller, "create a pool")?;
    if !is_name(name) {
        let fix = format!("use up to {NAME_BYTES_MAX} lowercase letters, digits, `-` and `_`");
        return Err(invalid_field("name", name, "not a valid name", &fix));
    }
    save(caller, name, /* current */ None, changes).await?;
    saved_outcome(caller, name, "created").await
}

pub(crate) async fn edit(
    caller: &AuthenticatedUser,
    name: &str,
    changes: PoolChanges,
) -> Result<Outcome> {
    Access::OPERATOR.require(caller, "edit a pool")?;
    save(caller, name, Some(get(caller, name).await?), changes).await?;
    saved_outcome(caller, name, "updated").await
}

/// A note on the highest cost per hour that a pool's settings allow; `None` if a price is missing.
pub(crate) fn cost_note(settings: &v1::Provisioning) -> Option<String> {
    let prices = settings.shapes.iter().flat_map(|shape| {
        [shape.price_micros, shape.fallback_price_micros.filter(|_| settings.on_demand_fallback)]
    });
    let highest_micros =
        prices.flatten().max().filter(|_| pools::missing_price(settings).is_none())?;
    let cost = text::price(highest_micros.saturating_mul(settings.max.into()));
    Some(format!("up to {cost} per hour with {}", text::count(settings.max.into(), "VM")))
}

pub(crate) fn missing_price_warning(settings: &v1::Provisioning) -> Option<String> {
    let (vms, field) = match pools::missing_price(settings)? {
        MissingPrice::Regular => ("VMs", "price"),
        MissingPrice::Fallback => ("on-demand VMs", "fallback price"),
    };
    Some(format!(
        "costs and budgets do not count this pool's {vms} that have no price; edit the pool, and \
         give each shape a {field}"
    ))
}

/// Starts the provider that `changes` names, if it is one that a `yard dev` cluster starts on
/// demand.
async fn start_dev_provider(caller: &AuthenticatedUser, changes: &PoolChanges) -> Result<()> {
    let Some(providers) = caller.app.dev_providers() else { return Ok(()) };
    let name =
        providers.names.iter().copied().find(|name| changes.provider.as_deref() == Some(*name));
    if let Some(name) = name {
        (providers.start)(name).await?;
    }
    Ok(())
}

/// Creates a pool if `current` is `None`, and otherwise changes it.
async fn save(
    caller: &AuthenticatedUser,
    name: &str,
    current: Option<v1::Pool>,
    changes: PoolChanges,
) -> Result<()> {
    let is_new = current.is_none();
    let pool = current.unwrap_or_default();
    let new_provisioning = changes.provisioning(provisioning(&pool))?;
    let [daily_budget, monthly_budget] =
        budgets::updates(&pool, &changes, new_provisioning.as_ref())?;
    start_dev_provider(caller, &changes).await?;
    let request = v1::ChangePoolRequest {
        pool: name.into(),
        create: is_new,
        settings: (changes.description.is_some() || changes.image.is_some())
            .then(|| changes.settings(&pool.settings.clone().unwrap_or_default())),
        // These settings reset the pool's back-offs and its circuit breaker. So omit them if they
        // are unchanged, unless the user has requested that reset.
        provisioning: new_provisioning
            .filter(|settings| changes.reset_backoff || provisioning(&pool) != Some(settings)),
        remeasure: changes.reset_backoff,
        daily_budget,
        monthly_budget,
        ..Default::default()
    };
    let effects = pools::change_pool(caller, pool.managed.as_ref(), request).await;
    let effects = effects.map_err(with_refused_field)?;
    caller.add_warnings(effects.note.into_iter().chain(effects.removals.summary));
    if !effects.removals.is_within_max {
        caller.add_warnings(["the pool is still above its maximum".into()]);
    }
    // The provider may have been unable to check the shapes before the change.
    if changes.shapes.is_some() || changes.provider.is_some() {
        let managed = pools::wait_for_shape_descriptions(caller, name).await?;
        let rejection = pools::rejected_shape(&managed).map(|(shape, error)| {
            format!(
                "the provider rejects the shape {shape}: {}",
                vm::describe_provider_error(error)
            )
        });
        let is_unchecked = pools::has_undescribed_shape(&managed);
        let no_answer = "the provider has not answered, so the shapes are unchecked";
        caller.add_warnings(rejection.or(is_unchecked.then(|| no_answer.into())));
    }
    Ok(())
}

/// Converts the cluster's refusal of a change, and names the field of [`PoolChanges`] at fault.
fn with_refused_field(error: yard_sdk::Error) -> WebError {
    let field = match error.field.as_str() {
        "" if error.error_code() == Some(ErrorCode::AlreadyExists) => {
            let problem = Problem::new(ErrorCode::AlreadyExists, "name", &error.message, "");
            return WebError { problems: vec![problem], ..error.into() };
        }
        "" => return error.into(),
        "shape" => "shapes",
        "zone" => "zones",
        field => field.trim_end_matches("_ms"),
    };
    // The message begins with the cluster's name for the field.
    let reason = error.message.split_once(": ").map_or(&*error.message, |(_, reason)| reason);
    let problem = Problem::new(ErrorCode::InvalidArgument, field, reason, &error.fix);
    let error = WebError::invalid(format!("invalid {field}: {reason}"), &error.fix);
    WebError { problems: vec![problem], ..error }
}

/// The outcome of a saved pool: its size, its highest cost, and the problems that it has now.
async fn saved_outcome(
    caller: &AuthenticatedUser,
    name: &str,
    past_participle: &str,
) -> Result<Outcome> {
    let pool = get(caller, name).await?;
    let mut parts = vec![format!("pool {name} {past_participle}")];
    if let Some(managed) = &pool.managed
        && let Some(settings) = &managed.settings
    {
        parts.push(managed_pool::describe_size(settings));
        parts.extend(cost_note(settings));
        caller.add_warnings(missing_price_warning(settings));
        let provider_problem = managed_pool::no_provider_problem(managed);
        caller.add_warnings(provider_problem.map(|(problem, fix)| format!("{problem}; {fix}")));
        let now_wall_ms = yard_sdk::now_wall_ms();
        let findings =
            managed.budgets.iter().flat_map(|entry| budget::findings(entry, now_wall_ms));
        caller.add_warnings(findings.map(|finding| finding.problem));
    }
    Ok(success_outcome(caller, parts.join("; ")))
}
