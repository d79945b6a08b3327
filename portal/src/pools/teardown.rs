//! Stops and deletes pools. As in the CLI, a pool can be deleted only once it has no VMs.

use super::changes::ShrinkAction;
use super::{get, provisioning};
use crate::access::Access;
use crate::actions::{Outcome, success_outcome};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use yard_present::view::managed_pool;
use yard_proto::v1;
use yard_sdk::pools;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(rename = "StopPool")]
pub(crate) struct StopBody {
    /// What happens to the jobs that run in the pool; `requeue` by default.
    running: ShrinkAction,
}

/// Sets a pool's minimum and maximum to 0. Waits briefly for the autoscaler to choose the VMs to
/// remove, but not for their deletion.
pub(crate) async fn stop(
    caller: &AuthenticatedUser,
    name: &str,
    body: StopBody,
) -> Result<Outcome> {
    Access::OPERATOR.require(caller, "stop a pool")?;
    let pool = get(caller, name).await?;
    let (Some(managed), Some(old_settings)) = (&pool.managed, provisioning(&pool)) else {
        let message = format!("cannot stop pool {name}: it has no provider");
        return Err(WebError::new(StatusCode::CONFLICT, message, "drain its nodes instead"));
    };
    let mut settings = v1::Provisioning { min: 0, max: 0, ..old_settings.clone() };
    settings.set_running(body.running.into());
    let provisioning = Some(settings);
    let request = v1::ChangePoolRequest { pool: name.into(), provisioning, ..Default::default() };
    caller.add_warnings(pools::change_pool(caller, Some(managed), request).await?.removals.summary);
    let provider_problem = managed_pool::no_provider_problem(managed);
    caller.add_warnings(provider_problem.map(|(problem, fix)| format!("{problem}; {fix}")));
    let v1::Provisioning { min, max, .. } = old_settings;
    let message = format!("pool {name} is stopping; its minimum was {min}, and its maximum {max}");
    Ok(success_outcome(caller, message))
}

/// Deletes a pool with its budgets, and warns about VMs that its provider still lists.
pub(crate) async fn delete(caller: &AuthenticatedUser, name: &str) -> Result<Outcome> {
    Access::OPERATOR.require(caller, "delete a pool")?;
    let managed = get(caller, name).await?.managed.unwrap_or_default();
    if !managed.machines.is_empty() {
        let vms = managed_pool::describe_machines(&managed);
        let message = format!("cannot delete pool {name}: it still has VMs ({vms})");
        let fix = "stop the pool, and wait until they are deleted";
        return Err(WebError::new(StatusCode::CONFLICT, message, fix));
    }
    let request = v1::RemovePoolRequest { pool: name.into(), ..Default::default() };
    caller.client.remove_pool(request).await?;
    if !managed.budgets.is_empty() {
        caller
            .add_warnings(["its budget was removed too, and will not apply to a new pool".into()]);
    }
    if let Some(v1::Provisioning { provider, .. }) = &managed.settings {
        match pools::find_leftover_vms(caller, provider).await {
            Ok(leftovers) => caller.add_warnings(
                leftovers.findings.iter().map(|found| format!("{}; {}", found.problem, found.fix)),
            ),
            Err(error) => caller.add_warnings([format!(
                "cannot check which VMs provider {provider} has: {}",
                error.message
            )]),
        }
    }
    Ok(success_outcome(caller, format!("pool {name} deleted")))
}
