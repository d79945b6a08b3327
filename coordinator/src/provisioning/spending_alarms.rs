//! Alarms about spending: pools whose machines do no work, VM images whose machines boot without
//! their GPUs, and budgets that are nearly or fully spent.

use yard_common::ErrorCode;
use yard_common::id::PrincipalId;
use yard_core::command::{Role, Stamp};
use yard_core::provision::BudgetScope;
use yard_core::state::State;
use yard_present::view::doctor::Finding;
use yard_present::view::{budget, pool_waste};
use yard_proto::v1;

/// The alarms at `now`. Those about workspace budgets are included only if the user may see the
/// workspace.
pub(crate) fn alarms(state: &State, now: Stamp, user_id: Option<PrincipalId>) -> Vec<v1::Alarm> {
    let mut alarms = Vec::new();
    let whole_cluster = 0;
    // A `Finding` is a problem and its fix, as `yard doctor` shows them.
    let mut add_alarms = |code: ErrorCode, message_prefix: &str, findings: Vec<Finding>| {
        alarms.extend(findings.into_iter().map(|Finding { problem, fix }| v1::Alarm {
            member_id: whole_cluster,
            code: code.to_string(),
            message: format!("{message_prefix}{problem}; {fix}"),
        }));
    };
    for (id, _) in state.managed_pools.iter() {
        let Some(pool_proto) = yard_convert::managed_pool_to_proto(state, *id, now.cluster_ms)
        else {
            continue;
        };
        let name = &state.pools[*id].name;
        let message_prefix = format!("pool {name}: ");
        add_alarms(
            ErrorCode::PoolFailing,
            &message_prefix,
            pool_waste::findings(name, &pool_proto),
        );
        add_alarms(
            ErrorCode::MissingGpus,
            &message_prefix,
            pool_waste::faulty_image_findings(name, &pool_proto),
        );
    }
    let user = user_id.and_then(|id| state.principals.get(id));
    let is_visible = |scope| match scope {
        BudgetScope::Pool(_) => true,
        BudgetScope::Workspace(id) => {
            user.is_some_and(|user| user.has_role(Role::Viewer, Some(id)))
        }
    };
    for budget_status in yard_convert::budgets_with_spending(state, now, is_visible) {
        let no_prefix = "";
        add_alarms(ErrorCode::Budget, no_prefix, budget::findings(&budget_status, now.wall_ms));
    }
    alarms
}
