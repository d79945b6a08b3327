//! Creates and edits pools.
//!
//! **Invariants:** all fields are parsed before the first change, and a pool gets its new size only
//! after its new budgets apply.

use super::changes::{PoolChanges, invalid_field};
use super::{budgets, get, provisioning};
use crate::access::Access;
use crate::actions::{Outcome, success_outcome};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use yard_common::limits::NAME_BYTES_MAX;
use yard_common::name::is_name;
use yard_present::text;
use yard_present::view::{budget, managed_pool, vm};
use yard_proto::v1;
use yard_sdk::pools::{self, MissingPrice};

/// Creates a pool. If a later step fails, the pool is removed again.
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
    let pool = v1::Pool { name: name.into(), ..Default::default() };
    let new_provisioning = changes.provisioning(None)?;
    let budget_requests = budgets::requests(&pool, &changes, new_provisioning.as_ref())?;
    start_dev_provider(caller, &changes).await?;
    let settings = Some(changes.settings(&v1::PoolSettings::default()));
    let request = v1::CreatePoolRequest { pool: name.into(), settings, ..Default::default() };
    caller.client.create_pool(request).await?;
    if let Some(settings) = &new_provisioning
        && let Err(error) = make_pool_managed(caller, name, settings, budget_requests).await
    {
        let request = v1::RemovePoolRequest { pool: name.into(), ..Default::default() };
        if caller.client.remove_pool(request).await.is_err() {
            let fix = format!("pool {name} was created nevertheless; edit or delete it");
            return Err(WebError { fix, ..error });
        }
        return Err(error);
    }
    saved_outcome(caller, name, "created").await
}

pub(crate) async fn edit(
    caller: &AuthenticatedUser,
    name: &str,
    changes: PoolChanges,
) -> Result<Outcome> {
    Access::OPERATOR.require(caller, "edit a pool")?;
    let pool = get(caller, name).await?;
    let new_provisioning = changes.provisioning(provisioning(&pool))?;
    let budget_requests = budgets::requests(&pool, &changes, new_provisioning.as_ref())?;
    start_dev_provider(caller, &changes).await?;
    if changes.description.is_some() || changes.image.is_some() {
        let settings = Some(changes.settings(&pool.settings.clone().unwrap_or_default()));
        let request = v1::SetPoolRequest { pool: name.into(), settings, ..Default::default() };
        caller.client.set_pool(request).await?;
    }
    match (&pool.managed, &new_provisioning) {
        (_, None) => {}
        (None, Some(settings)) => {
            let result = make_pool_managed(caller, name, settings, budget_requests).await;
            result.map_err(|mut error| {
                error.fix += "; the pool may now have a maximum of 0, so also set `max`";
                error
            })?;
        }
        (Some(managed), Some(settings)) => {
            if !budget_requests.is_empty() {
                set_first_prices(caller, name, managed, settings).await?;
                set_budgets(caller, budget_requests).await?;
            }
            // Configuring a pool always resets its back-offs and its circuit breaker. So skip it if
            // only the budgets have changed, unless the user has requested that reset.
            if changes.reset_backoff || managed.settings.as_ref() != Some(settings) {
                reconfigure(caller, name, managed, settings, &changes).await?;
            }
        }
    }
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

/// Makes a pool managed. Its maximum stays 0 until its budgets are set and its shapes are checked.
async fn make_pool_managed(
    caller: &AuthenticatedUser,
    name: &str,
    settings: &v1::Provisioning,
    budget_requests: Vec<v1::SetBudgetRequest>,
) -> Result<()> {
    let without_vms = v1::Provisioning { min: 0, max: 0, ..settings.clone() };
    caller.client.configure_pool(configure_request(name, &without_vms)).await?;
    set_budgets(caller, budget_requests).await?;
    check_shapes(caller, name, "correct the shape").await?;
    caller.client.configure_pool(configure_request(name, settings)).await?;
    Ok(())
}

/// If `settings` give a pool its first prices, applies them now, because a budget needs prices. The
/// pool keeps its old size until its budgets are set.
async fn set_first_prices(
    caller: &AuthenticatedUser,
    name: &str,
    managed: &v1::ManagedPool,
    settings: &v1::Provisioning,
) -> Result<()> {
    let old_settings = managed.settings.clone().unwrap_or_default();
    if !budgets::has_any_price(&old_settings) && budgets::has_any_price(settings) {
        // The setting `running` decides what happens to running jobs while the pool is above `max`.
        let v1::Provisioning { min, max, running, .. } = old_settings;
        let with_old_size = v1::Provisioning { min, max, running, ..settings.clone() };
        caller.client.configure_pool(configure_request(name, &with_old_size)).await?;
    }
    Ok(())
}

/// Changes the provisioning settings of a managed pool, and warns about the effect on its VMs.
async fn reconfigure(
    caller: &AuthenticatedUser,
    name: &str,
    managed: &v1::ManagedPool,
    settings: &v1::Provisioning,
    changes: &PoolChanges,
) -> Result<()> {
    let candidates = pools::removal_candidates(caller, name, managed, settings.max).await?;
    let request = v1::ConfigurePoolRequest {
        // The request replaces the number of machines that the pool must still order to reach its
        // initial size, so repeat that number.
        initial: managed.initial.min(settings.max),
        // A requested reset also discards the resources that were measured for the shapes.
        remeasure: changes.reset_backoff,
        ..configure_request(name, settings)
    };
    caller.client.configure_pool(request).await?;
    let old_settings = managed.settings.clone().unwrap_or_default();
    let changed_settings = pools::changes_affecting_only_new_machines(&old_settings, settings);
    let vm_count = pools::count_staying_machines(managed);
    if vm_count > 0 && !changed_settings.is_empty() {
        caller.add_warnings([format!(
            "the change of {} applies only to new VMs, and the pool has {}",
            changed_settings.join(", "),
            text::count(vm_count.into(), "VM")
        )]);
    }
    let removals = pools::wait_for_removals(caller, name, settings, &candidates).await?;
    caller.add_warnings(removals.summary);
    if !removals.is_within_max {
        caller.add_warnings(["the pool is still above its maximum".into()]);
    }
    if changes.shapes.is_some() || changes.provider.is_some() {
        check_shapes(caller, name, "the settings were saved; correct the shape").await?;
    }
    Ok(())
}

pub(super) fn configure_request(
    name: &str,
    settings: &v1::Provisioning,
) -> v1::ConfigurePoolRequest {
    let provisioning = Some(settings.clone());
    v1::ConfigurePoolRequest { pool: name.into(), provisioning, ..Default::default() }
}

async fn set_budgets(
    caller: &AuthenticatedUser,
    requests: Vec<v1::SetBudgetRequest>,
) -> Result<()> {
    for request in requests {
        caller.client.set_budget(request).await?;
    }
    Ok(())
}

/// Waits for the provider to describe the shapes, and fails if it rejects one.
async fn check_shapes(caller: &AuthenticatedUser, name: &str, fix: &str) -> Result<()> {
    let managed = pools::wait_for_shape_descriptions(caller, name).await?;
    if let Some((shape, error)) = pools::rejected_shape(&managed) {
        let reason = format!("the provider rejects it: {}", vm::describe_provider_error(error));
        return Err(invalid_field("shapes", shape, &reason, fix));
    }
    if pools::has_undescribed_shape(&managed) {
        caller.add_warnings(["the provider has not answered, so the shapes are unchecked".into()]);
    }
    Ok(())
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
