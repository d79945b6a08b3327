//! Checks the invariants of services, managed pools, machines and budgets.

use super::{Checker, Rule};
use crate::command::TokenScope;
use crate::feature;
use crate::limits::{POOL_ERRORS_MAX, POOL_REPAIRS_MAX};
use crate::provision::{BudgetScope, Machine, MachinePhase};
use crate::state::{MachineIndex, State, Timer};
use yard_common::id::MachineId;

pub(super) fn check(state: &State, checker: &mut Checker) {
    let mut recomputed_index = MachineIndex::default();
    for (&id, machine) in state.machines.iter() {
        let has_unique_name = recomputed_index.by_name.insert(machine.name.clone(), id).is_none();
        let is_valid = has_unique_name && id.0 <= state.last_machine_id;
        checker.require(Rule::Machines, is_valid, || format!("machine {id}: name or id is reused"));
        if machine.may_exist() {
            recomputed_index.not_deleted.insert((machine.pool, id), ());
            let provider =
                state.managed_pools.get(&machine.pool).map(|pool| pool.settings.provider);
            let describe = || format!("machine {id}, provider");
            checker.require_eq(Rule::Machines, describe, &Some(machine.provider), &provider);
        } else if machine.node.is_none() {
            // A deleted machine is indexed in `deleted` only once it has no node.
            recomputed_index.deleted.insert((machine.phase_since_ms, id), ());
        }
        check_node(state, id, machine, checker);
    }
    checker.require_eq(Rule::Machines, || "index".into(), &state.machine_index, &recomputed_index);
    for (id, node) in state.nodes.iter() {
        let node_of_machine = state.machine_of(node).map(|machine| machine.node);
        let expected_node = state.managed_pools.contains(&node.pool).then_some(Some(id));
        checker.require_eq(
            Rule::Machines,
            || format!("node {id}, machine"),
            &node_of_machine,
            &expected_node,
        );
    }
    check_services_and_pools(state, checker);
    check_spending(state, checker);
}

/// From `feature::replay::BUDGETS` on, every machine that is not deleted has a cost meter, and the
/// next review of spending is scheduled. The pool or workspace of each budget exists.
fn check_spending(state: &State, checker: &mut Checker) {
    let is_metering_enabled = state.feature_level >= feature::replay::BUDGETS;
    let is_review_scheduled = state.spending.next_review_at_ms.is_some();
    for (id, machine) in state.machines.iter().filter(|(_, machine)| machine.may_exist()) {
        let is_consistent = machine.meter.is_some() == is_metering_enabled
            && is_review_scheduled == is_metering_enabled;
        checker.require(Rule::Machines, is_consistent, || {
            format!("machine {id}: meter or review disagrees with the feature level")
        });
    }
    for (key, _) in state.spending.budgets.iter() {
        let has_scope = match key.scope {
            BudgetScope::Pool(id) => state.managed_pools.contains(&id),
            BudgetScope::Workspace(id) => state.workspaces.get(id).is_some(),
        };
        checker.require(Rule::Machines, has_scope && is_review_scheduled, || {
            format!("{key:?} lacks its scope, or no review is scheduled")
        });
    }
}

/// A machine's phase and times agree with its node.
fn check_node(state: &State, id: MachineId, machine: &Machine, checker: &mut Checker) {
    let mut require = |condition: bool, problem: &str| {
        checker
            .require(Rule::Machines, condition, || format!("machine {id}: {problem}: {machine:?}"));
    };
    let Some(node) = machine.node else {
        let needs_node = matches!(machine.phase, MachinePhase::Joined | MachinePhase::Draining);
        return require(!needs_node, "no node");
    };
    let Some(node) = state.nodes.get(node) else {
        return require(false, "its node does not exist");
    };
    let is_linked =
        (node.machine, &node.name, node.pool) == (Some(id), &machine.name, machine.pool);
    require(is_linked && machine.phase >= MachinePhase::Joined, "its node or phase does not match");
    let has_drain_started =
        node.drain.as_ref().is_some_and(|drain| drain.starts_at_ms <= state.now_ms());
    require(
        machine.phase < MachinePhase::Draining || has_drain_started,
        "its drain has not started",
    );
    if !machine.may_exist() {
        return require(!node.is_idle(), "its idle node was not removed");
    }
    require(machine.busy_since_ms.is_some() != node.is_idle(), "wrong busy time");
    let is_idle = node.is_idle() && machine.ready_at_ms.is_some();
    require(machine.idle_since_ms.is_some() == is_idle, "wrong idle time");
    let is_ready = node.has_connected() && node.accepts_work(state.now_ms());
    require(machine.ready_at_ms.is_some() || !is_ready, "not marked ready");
}

/// Services have principals without roles or a Unix login. Each managed pool has a provider and
/// valid settings. It has no pool-wide join token, since each machine gets its own. If one machine
/// had fewer GPUs than its shape should have, that measurement has an expiry timer until a second
/// machine confirms it.
fn check_services_and_pools(state: &State, checker: &mut Checker) {
    for (&id, _) in state.services.iter() {
        let principal = state.principals.get(id);
        let is_valid = principal.is_some_and(|principal| {
            principal.role_grants.is_empty() && principal.unix_login.is_none()
        });
        checker.require(Rule::Services, is_valid, || {
            format!("service {id} has the principal {principal:?}")
        });
    }
    for (&id, pool) in state.managed_pools.iter() {
        let settings = &pool.settings;
        let is_valid = state.pools.get(id).is_some() && state.services.contains(&settings.provider);
        checker.require(Rule::Services, is_valid, || {
            format!("managed pool {id} or its provider is missing")
        });
        let is_consistent = pool.shape_infos.len() == settings.shapes.len()
            && settings.machines_min.max(pool.initial_machines_remaining) <= settings.machines_max
            && pool.backoffs.is_sorted_by(|earlier, later| earlier.offering < later.offering)
            && pool.errors.len() <= POOL_ERRORS_MAX
            && pool.repair_times_ms.len() <= POOL_REPAIRS_MAX;
        checker.require(Rule::Machines, is_consistent, || format!("managed pool {id} is {pool:?}"));
        let has_join_token =
            state.tokens.iter().any(|(_, token)| token.scope == TokenScope::JoinPool(id));
        checker.require(Rule::Machines, !has_join_token, || format!("pool {id} has a join token"));
        for (_, expires_at_ms) in
            pool.shape_infos.iter().filter_map(|shape_info| shape_info.unconfirmed_measurement)
        {
            let has_timer = state.timers.contains(expires_at_ms, Timer::ShapeMeasurementExpiry(id));
            checker.require(Rule::Timers, has_timer, || {
                format!("pool {id}: a measurement has no expiry timer")
            });
        }
    }
}
