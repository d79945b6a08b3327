//! Services, managed pools and machines.

use super::{Findings, Rule};
use crate::command::Scope;
use crate::feature;
use crate::limits::{POOL_ERRORS_MAX, POOL_REPAIRS_MAX};
use crate::provision::{BudgetScope, Machine, MachinePhase};
use crate::state::{MachineIndex, State, Timer};
use yard_common::id::MachineId;

pub(super) fn check(state: &State, findings: &mut Findings) {
    let mut index = MachineIndex::default();
    for (&id, machine) in state.machines.iter() {
        let is_unique = index.names.insert(machine.name.clone(), id).is_none();
        let is_valid = is_unique && id.0 <= state.machine_last;
        findings.expect(Rule::Machines, is_valid, || format!("machine {id}: name or id is reused"));
        if machine.is_live() {
            index.live.insert((machine.pool, id), ());
            let provider =
                state.managed_pools.get(&machine.pool).map(|pool| pool.settings.provider);
            let describe = || format!("machine {id}, provider");
            findings.same(Rule::Machines, describe, &Some(machine.provider), &provider);
        } else if machine.node.is_none() {
            index.deleted.insert((machine.phase_ms, id), ());
        }
        check_node(state, id, machine, findings);
    }
    findings.same(Rule::Machines, || "index".into(), &state.machine_index, &index);
    for (id, node) in state.nodes.iter() {
        let linked = state.machine_of(node).map(|machine| machine.node);
        let expected = state.managed_pools.contains(&node.pool).then_some(Some(id));
        findings.same(Rule::Machines, || format!("node {id}, machine"), &linked, &expected);
    }
    check_pools(state, findings);
    check_spending(state, findings);
}

/// Live machines are metered from feature level 18 on, and the scope of each budget exists.
fn check_spending(state: &State, findings: &mut Findings) {
    let is_metered = state.feature_level >= feature::BUDGETS;
    let is_reviewed = state.spending.next_review_ms.is_some();
    for (id, machine) in state.machines.iter().filter(|(_, machine)| machine.is_live()) {
        let is_consistent = machine.meter.is_some() == is_metered && is_reviewed == is_metered;
        findings.expect(Rule::Machines, is_consistent, || format!("machine {id} is not metered"));
    }
    for (key, _) in state.spending.budgets.iter() {
        let has_scope = match key.scope {
            BudgetScope::Pool(id) => state.managed_pools.contains(&id),
            BudgetScope::Workspace(id) => state.workspaces.get(id).is_some(),
        };
        findings.expect(Rule::Machines, has_scope && is_reviewed, || format!("{key:?} is stray"));
    }
}

/// A machine's phase and times agree with its node.
fn check_node(state: &State, id: MachineId, machine: &Machine, findings: &mut Findings) {
    let mut expect = |holds: bool, problem: &str| {
        findings.expect(Rule::Machines, holds, || format!("machine {id}: {problem}: {machine:?}"));
    };
    let Some(node) = machine.node else {
        let needs_node = matches!(machine.phase, MachinePhase::Joined | MachinePhase::Draining);
        return expect(!needs_node, "no node");
    };
    let Some(node) = state.nodes.get(node) else { return expect(false, "its node is gone") };
    let is_linked =
        (node.machine, &node.name, node.pool) == (Some(id), &machine.name, machine.pool);
    expect(is_linked && machine.phase >= MachinePhase::Joined, "the node is not its own");
    let is_drained = node.drain.as_ref().is_some_and(|drain| drain.at_ms <= state.now_ms());
    expect(machine.phase < MachinePhase::Draining || is_drained, "its node is not drained");
    if !machine.is_live() {
        return expect(!node.is_idle(), "its empty node was not removed");
    }
    expect(machine.busy_since_ms.is_some() != node.is_idle(), "wrong busy time");
    let is_idle = node.is_idle() && machine.ready_ms.is_some();
    expect(machine.idle_since_ms.is_some() == is_idle, "wrong idle time");
    let is_ready = node.has_connected() && node.takes_work(state.now_ms());
    expect(machine.ready_ms.is_some() || !is_ready, "not marked ready");
}

fn check_pools(state: &State, findings: &mut Findings) {
    let rule = Rule::Services;
    for (&id, _) in state.services.iter() {
        let principal = state.principals.get(id);
        let is_valid = principal.is_some_and(|user| user.grants.is_empty() && user.unix.is_none());
        findings.expect(rule, is_valid, || format!("service {id} has the principal {principal:?}"));
    }
    for (&id, pool) in state.managed_pools.iter() {
        let settings = &pool.settings;
        let is_valid = state.pools.get(id).is_some() && state.services.contains(&settings.provider);
        findings.expect(rule, is_valid, || format!("managed pool {id} or its provider is gone"));
        let is_sound = pool.shapes.len() == settings.shapes.len()
            && settings.min.max(pool.initial) <= settings.max
            && pool.backoffs.is_sorted_by(|a, b| a.offering < b.offering)
            && pool.errors.len() <= POOL_ERRORS_MAX
            && pool.repairs_ms.len() <= POOL_REPAIRS_MAX;
        findings.expect(Rule::Machines, is_sound, || format!("managed pool {id} is {pool:?}"));
        let has_join_token = state.tokens.iter().any(|(_, token)| token.scope == Scope::Join(id));
        findings.expect(Rule::Machines, !has_join_token, || format!("pool {id} has a join token"));
        for (_, until_ms) in pool.shapes.iter().filter_map(|facts| facts.unconfirmed) {
            let is_set = state.timers.contains(until_ms, Timer::Shapes(id));
            findings.expect(Rule::Timers, is_set, || format!("pool {id}: a shape never expires"));
        }
    }
}
