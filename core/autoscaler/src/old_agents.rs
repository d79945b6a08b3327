//! Decides which machines a pool replaces because their agents are old (docs/adr/autoscaling.md).
//!
//! **Invariant:** a machine that was ordered with the current program is never replaced for its
//! agent. So whichever agents new machines get, an upgrade replaces each machine at most once.

use crate::limits::{AGENT_REPLACEMENTS_MAX, AGENT_REPLACEMENTS_PERCENT_MAX};
use yard_common::id::{MachineId, PoolId};
use yard_common::version::parse_version;
use yard_core::provision::{Machine, MachinePhase};
use yard_core::state::State;

/// The major, minor and patch number of a version.
pub type Version = [u32; 3];

/// The `yard` program with which the leader orders machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Program {
    /// Its version, which all coordinators run.
    pub version: Version,
    /// The digest of its file.
    pub sha256: [u8; 32],
}

/// What a pool does with a machine that has an old agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldAgentAction {
    /// It replaces the machine when that is idle.
    Replace,
    /// It keeps the machine, because a new one would get no newer agent.
    KeepForSameAgent {
        /// A machine that was ordered with the current program, and got an old agent.
        example: MachineId,
    },
    /// It keeps the machine, which has outputs or logs that it could not evacuate.
    KeepForUnsavedData,
    /// It keeps the machine, which a reservation names.
    KeepForReservation,
    /// It keeps the machine, because it might not get another one.
    KeepUntilOrdersSucceed,
}

/// The machines of a pool that have old agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OldAgents {
    /// Each such machine with its action, oldest first.
    pub machines: Vec<(MachineId, OldAgentAction)>,
    /// How many of the pool's machines may be missing, starting or leaving at the same time.
    pub(crate) unavailable_machines_max: usize,
}

/// The machines of a pool whose agents are older than `version`, oldest first.
pub fn machines_with_older_agents(
    state: &State,
    pool: PoolId,
    version: Version,
) -> impl Iterator<Item = (MachineId, &Machine)> {
    state.machines_of(pool).filter(move |(_, machine)| {
        machine.phase < MachinePhase::Deleting
            && agent_version(state, machine).is_some_and(|agent| agent < version)
    })
}

/// Decides what a managed pool does with each machine whose agent is older than `program`.
#[must_use]
pub fn old_agents(state: &State, pool: PoolId, program: &Program, now_ms: u64) -> OldAgents {
    let mut old_machines = machines_with_older_agents(state, pool, program.version).peekable();
    if old_machines.peek().is_none() {
        return OldAgents::default();
    }
    let has_program =
        |machine: &Machine| machine.first_boot_inputs.program_sha256 == program.sha256;
    // A provider can install another program than the ordered one. Only a machine that has joined
    // shows which agent a new machine gets.
    let newest_example = state
        .machines_of(pool)
        .filter(|(_, machine)| has_program(machine))
        .filter_map(|(id, machine)| Some((id, agent_version(state, machine)?)))
        .last();
    let can_order = can_order(state, pool, now_ms);
    let choose_action = |id: MachineId, machine: &Machine| {
        let is_reserved =
            || machine.node.is_some_and(|node| state.reservations_of(node).next().is_some());
        match newest_example {
            _ if has_program(machine) => OldAgentAction::KeepForSameAgent { example: id },
            Some((example, version)) if Some(version) <= agent_version(state, machine) => {
                OldAgentAction::KeepForSameAgent { example }
            }
            _ if has_unsaved_data(state, machine) => OldAgentAction::KeepForUnsavedData,
            _ if is_reserved() => OldAgentAction::KeepForReservation,
            _ if !can_order => OldAgentAction::KeepUntilOrdersSucceed,
            _ => OldAgentAction::Replace,
        }
    };
    let machines = old_machines.map(|(id, machine)| (id, choose_action(id, machine))).collect();
    let share = state.machines_of(pool).count() * AGENT_REPLACEMENTS_PERCENT_MAX / 100;
    let unavailable_machines_max =
        if newest_example.is_some() { share.clamp(1, AGENT_REPLACEMENTS_MAX) } else { 1 };
    OldAgents { machines, unavailable_machines_max }
}

/// The version of a machine's agent. `None` before the machine has joined.
fn agent_version(state: &State, machine: &Machine) -> Option<Version> {
    parse_version(&state.nodes.get(machine.node?)?.inventory.version)
}

/// Whether a machine's last evacuation has failed, and its agent has not saved the data since.
fn has_unsaved_data(state: &State, machine: &Machine) -> bool {
    let node = machine.node.and_then(|node| state.nodes.get(node));
    let report = node.and_then(|node| node.inventory.evacuation.as_ref());
    machine.phase == MachinePhase::Joined
        && machine.unsaved_data.is_some()
        && report.is_none_or(|report| report.unsaved_data.is_some())
}

/// Whether a pool may order machines, and none of its recent orders has failed.
fn can_order(state: &State, id: PoolId, now_ms: u64) -> bool {
    state.managed_pools.get(&id).is_some_and(|pool| {
        let provider = state.services.get(&pool.settings.provider);
        provider.is_some_and(|provider| provider.active_instance.is_some())
            && state.exhausted_budget(id, None).is_none()
            && !pool.is_breaker_tripped()
            && pool.backoffs.iter().all(|backoff| backoff.until_ms <= now_ms)
    })
}
