//! Alarms about spending: pools whose machines do no work, VM images on which GPUs are missing, and
//! budgets.

use yard_common::ErrorCode;
use yard_common::id::PrincipalId;
use yard_core::command::{Role, Stamp};
use yard_core::provision::BudgetScope;
use yard_core::state::State;
use yard_present::view::doctor::Finding;
use yard_present::view::{budget, pool_waste};
use yard_proto::v1;

/// The alarms at `now`, without the budgets of workspaces that `user` may not see.
pub(crate) fn alarms(state: &State, now: Stamp, user: Option<PrincipalId>) -> Vec<v1::Alarm> {
    let mut alarms = Vec::new();
    let mut add_alarms = |code: ErrorCode, subject: &str, findings: Vec<Finding>| {
        alarms.extend(findings.into_iter().map(|Finding { problem, fix }| v1::Alarm {
            member_id: 0,
            code: code.to_string(),
            message: format!("{subject}{problem}; {fix}"),
        }));
    };
    for (id, _) in state.managed_pools.iter() {
        let Some(pool) = yard_convert::managed_pool_to_proto(state, *id, now.cluster_ms) else {
            continue;
        };
        let name = &state.pools[*id].name;
        let subject = format!("pool {name}: ");
        add_alarms(ErrorCode::PoolFailing, &subject, pool_waste::findings(name, &pool));
        add_alarms(ErrorCode::MissingGpus, &subject, pool_waste::image_faults(name, &pool));
    }
    let user = user.and_then(|id| state.principals.get(id));
    let is_visible = |scope| match scope {
        BudgetScope::Pool(_) => true,
        BudgetScope::Workspace(id) => {
            user.is_some_and(|user| user.has_role(Role::Viewer, Some(id)))
        }
    };
    for budget_status in yard_convert::budgets_with_spending(state, now, is_visible) {
        add_alarms(ErrorCode::Budget, "", budget::findings(&budget_status, now.wall_ms));
    }
    alarms
}
