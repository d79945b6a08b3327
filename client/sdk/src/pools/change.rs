//! Creates or changes a pool with its setup script and its budgets, in one command.

use super::settings::changes_affecting_only_new_machines;
use super::shrink::{Removals, count_staying_machines, removal_candidates, wait_for_removals};
use crate::cluster::Cluster;
use crate::error::Error;
use yard_client::Client;
use yard_present::text;
use yard_proto::v1::{self, BudgetPeriod};

/// The feature level from which coordinators serve `ChangePool`.
const CHANGE_POOL_LEVEL: u32 = 32;

/// The effects of a change on the machines that a pool already has.
#[derive(Clone, Debug)]
pub struct EffectsOnMachines {
    /// A note on the changed settings that those machines do not get.
    pub note: Option<String>,
    /// The machines that a lower maximum removes.
    pub removals: Removals,
}

/// Makes all changes of a request, or none. `old` is the pool's status before, if it is managed.
///
/// # Errors
/// If a part is refused, or a call fails.
pub async fn change_pool(
    cluster: &Cluster,
    old: Option<&v1::ManagedPool>,
    request: v1::ChangePoolRequest,
) -> Result<EffectsOnMachines, Error> {
    let client = &cluster.client;
    let old = old.cloned().unwrap_or_default();
    let name = request.pool.clone();
    let old_settings = old.settings.clone().unwrap_or_default();
    let settings = request.provisioning.clone().unwrap_or_else(|| old_settings.clone());
    let candidates = match request.provisioning {
        Some(_) => removal_candidates(cluster, &name, &old, settings.max).await?,
        None => Vec::new(),
    };
    if client.status(v1::StatusRequest { brief: true }).await?.feature_level >= CHANGE_POOL_LEVEL {
        client.call(request).await?;
    } else {
        change_in_steps(client, &old, request).await?;
    }
    let changed_settings = changes_affecting_only_new_machines(&old_settings, &settings);
    let machine_count = count_staying_machines(&old);
    let note = (machine_count > 0 && !changed_settings.is_empty()).then(|| {
        format!(
            "the change of {} applies only to new machines, and the pool has {}; replace one with \
             `yard machine rm MACHINE`",
            changed_settings.join(", "),
            text::count(machine_count.into(), "machine")
        )
    });
    let removals = wait_for_removals(cluster, &name, &settings, &candidates).await?;
    Ok(EffectsOnMachines { note, removals })
}

/// Makes a change with the calls of the last release, until the upgrade from it is complete. If a
/// step fails, a new pool is removed again, and an existing one keeps the earlier steps.
async fn change_in_steps(
    client: &Client,
    old: &v1::ManagedPool,
    request: v1::ChangePoolRequest,
) -> Result<(), Error> {
    let (pool, settings) = (request.pool.clone(), request.settings.clone());
    let is_new = request.create;
    if is_new {
        let request = v1::CreatePoolRequest { pool: pool.clone(), settings, ..Default::default() };
        client.create_pool(request).await?;
    } else if settings.is_some() {
        let request = v1::SetPoolRequest { pool: pool.clone(), settings, ..Default::default() };
        client.set_pool(request).await?;
    }
    let Err(mut error) = run_later_steps(client, old, request).await else { return Ok(()) };
    let removal = v1::RemovePoolRequest { pool, ..Default::default() };
    if !is_new || client.remove_pool(removal).await.is_err() {
        error.field.clear();
        error.message += "; the other parts of the change may have been saved";
    }
    Err(error)
}

/// The pool gets its new size last, so that no machine runs without its setup script or budget.
async fn run_later_steps(
    client: &Client,
    old: &v1::ManagedPool,
    request: v1::ChangePoolRequest,
) -> Result<(), Error> {
    let pool = || request.pool.clone();
    if let Some(v1::SetupUpdate { setup }) = request.setup.clone() {
        let request = v1::SetPoolSetupRequest { pool: pool(), setup, ..Default::default() };
        client.set_pool_setup(request).await?;
    }
    let configuration = |settings: v1::Provisioning| v1::ConfigurePoolRequest {
        pool: pool(),
        initial: request.initial.unwrap_or(old.initial).min(settings.max),
        provisioning: Some(settings),
        remeasure: request.remeasure,
        ..Default::default()
    };
    let budgets = [
        (BudgetPeriod::Day, request.daily_budget.clone()),
        (BudgetPeriod::Month, request.monthly_budget.clone()),
    ];
    // A budget needs the new prices.
    if let Some(settings) = request.provisioning.clone()
        && budgets.iter().any(|(_, update)| update.is_some())
    {
        let v1::Provisioning { min, max, running, .. } = old.settings.clone().unwrap_or_default();
        client
            .configure_pool(configuration(v1::Provisioning { min, max, running, ..settings }))
            .await?;
    }
    for (period, update) in budgets {
        let Some(v1::BudgetUpdate { settings }) = update else { continue };
        let key = Some(v1::BudgetKey { pool: pool(), period: period.into(), ..Default::default() });
        client.set_budget(v1::SetBudgetRequest { key, settings, ..Default::default() }).await?;
    }
    if let Some(settings) = request.provisioning.clone() {
        client.configure_pool(configuration(settings)).await?;
    }
    Ok(())
}
