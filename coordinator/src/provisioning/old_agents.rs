//! Determines the program by which pools judge their machines' agents, and describes what each pool
//! does with old agents. `yard_autoscaler::old_agents` makes the decisions.

use crate::member::LocalCoordinator;
use futures_util::future::join_all;
use std::collections::BTreeMap;
use thiserror::Error;
use yard_autoscaler::{OldAgentAction, Program, machines_with_older_agents, old_agents};
use yard_common::id::{MachineId, MemberId, PoolId};
use yard_common::version::parse_version;
use yard_core::launch::file_server_exports_by_node;
use yard_core::state::State;

/// The most machines that one line names.
const NAMES_MAX: usize = 4;

/// Why it is uncertain which program new machines get.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum ProgramError {
    #[error(
        "coordinator {id} runs version {version}; finish the upgrade or the rollback of the \
         coordinators"
    )]
    MixedVersions { id: MemberId, version: String },
    #[error("coordinator {0} does not report its version; start it, or remove it")]
    Unreachable(MemberId),
    #[error("coordinator {0} cannot identify its program: {1}")]
    Unidentified(MemberId, String),
}

/// The machines of a pool whose agents are older than this coordinator.
pub(crate) fn machines_with_old_agents<'a>(
    coordinator: &LocalCoordinator,
    state: &'a State,
    pool: PoolId,
) -> impl Iterator<Item = MachineId> + use<'a> {
    let own_version = parse_version(coordinator.build.version).unwrap_or_default();
    machines_with_older_agents(state, pool, own_version).map(|(id, _)| id)
}

/// The program that new machines get, whichever coordinator leads. Asks the other coordinators for
/// their versions.
pub(crate) async fn agreed_program(
    coordinator: &LocalCoordinator,
) -> Result<Program, ProgramError> {
    let mut peers = coordinator.raft.peers();
    peers.remove(&coordinator.id);
    let requests = peers.iter().map(|(id, peer)| async move {
        (*id, coordinator.peers.fetch_status(*id, &peer.address).await)
    });
    for (id, status) in join_all(requests).await {
        let version = status.map_err(|_| ProgramError::Unreachable(id))?.version;
        if version != coordinator.build.version {
            return Err(ProgramError::MixedVersions { id, version });
        }
    }
    let unidentified = |cause: String| ProgramError::Unidentified(coordinator.id, cause);
    let version = parse_version(coordinator.build.version)
        .ok_or_else(|| unidentified("its version has an unknown format".into()))?;
    let executable = coordinator.executable.open(&*coordinator.env).await;
    let sha256 = executable.map_err(|error| unidentified(error.to_string()))?.sha256;
    Ok(Program { version, sha256 })
}

/// Describes what a pool does with its machines that have old agents: one line for each outcome.
pub(crate) async fn describe(
    coordinator: &LocalCoordinator,
    state: &State,
    pool: PoolId,
    now_ms: u64,
) -> Vec<String> {
    let old_machines: Vec<MachineId> = machines_with_old_agents(coordinator, state, pool).collect();
    if old_machines.is_empty() {
        return Vec::new();
    }
    let program = match agreed_program(coordinator).await {
        Ok(program) => program,
        Err(error) => return vec![format_line(state, &old_machines, &format!("kept: {error}"))],
    };
    let file_servers = file_server_exports_by_node(state);
    let mut machines_by_outcome: BTreeMap<String, Vec<MachineId>> = BTreeMap::new();
    for (id, action) in old_agents(state, pool, &program, now_ms).machines {
        let node = state.machines[id].node;
        let outcome = if node.is_some_and(|node| file_servers.contains_key(&node)) {
            "kept: a file server is never replaced; upgrade its agent by hand".into()
        } else {
            describe_action(state, action)
        };
        machines_by_outcome.entry(outcome).or_default().push(id);
    }
    machines_by_outcome.iter().map(|(outcome, ids)| format_line(state, ids, outcome)).collect()
}

fn describe_action(state: &State, action: OldAgentAction) -> String {
    match action {
        OldAgentAction::Replace => "replaced when idle, a few at a time".into(),
        OldAgentAction::KeepForSameAgent { example } => {
            let machine = &state.machines[example];
            let node = machine.node.and_then(|node| state.nodes.get(node));
            let version = node.map_or("", |node| &node.inventory.version);
            let name = &machine.name;
            format!(
                "kept: the new machine {name} got agent {version}; update the program that the \
                 provider or the VM image installs, then run `yard machine rm {name}`"
            )
        }
        OldAgentAction::KeepForUnsavedData => {
            "kept: some outputs or logs cannot be saved; see `yard machine show`".into()
        }
        OldAgentAction::KeepForReservation => "kept while a reservation names the node".into(),
        OldAgentAction::KeepUntilOrdersSucceed => {
            "kept until the pool can order machines without errors".into()
        }
    }
}

fn format_line(state: &State, machines: &[MachineId], outcome: &str) -> String {
    let names: Vec<&str> =
        machines.iter().take(NAMES_MAX).map(|id| &*state.machines[*id].name).collect();
    let names = names.join(", ");
    match machines.len().saturating_sub(NAMES_MAX) {
        0 => format!("{names}: {outcome}"),
        other_count => format!("{names} and {other_count} more: {outcome}"),
    }
}
