//! Derives the work of a provider service from the state.

use super::{Intent, Machine, MachinePhase, ProviderWork, Reason, Wanted};
use crate::state::State;
use yard_common::id::{ClusterId, PrincipalId};
use yard_common::state::NodeState;

/// Everything that a provider service is responsible for. `join_token_of` returns the join token of
/// a machine that is still to be created.
#[must_use]
pub fn work_for(
    state: &State,
    service: PrincipalId,
    join_token_of: impl Fn(&Machine) -> Box<str>,
) -> ProviderWork {
    let mut intents = Vec::new();
    let mut deleted_machines = Vec::new();
    let machines_by_name =
        state.machine_index.names.iter().filter_map(|(_, id)| state.machines.get(id));
    for machine in machines_by_name.filter(|machine| machine.provider == service) {
        match wanted_action(state, machine, &join_token_of) {
            None => deleted_machines.push(machine.name.clone()),
            Some(action) => intents.push(Intent {
                name: machine.name.clone(),
                pool: state.pools[machine.pool].name.clone(),
                offering: machine.offering.clone(),
                capacity: machine.capacity,
                wanted: action,
            }),
        }
    }
    let pools = state.managed_pools.iter().filter(|(_, pool)| pool.settings.provider == service);
    let mut shapes_to_describe: Vec<Box<str>> = pools
        .flat_map(|(_, pool)| pool.settings.shapes.iter().zip(&pool.shapes))
        .filter(|(choice, shape_info)| {
            choice.resources.is_none() && !matches!(shape_info.described, Some(Ok(_)))
        })
        .map(|(choice, _)| choice.name.clone())
        .collect();
    shapes_to_describe.sort_unstable();
    shapes_to_describe.dedup();
    let service_record = state.services.get(&service);
    let unknown_vms = service_record
        .map(|service_record| service_record.unknown_machines.clone())
        .unwrap_or_default();
    let unknown_vms_to_delete =
        service_record.and_then(|service_record| service_record.discarded.clone());
    // A state without a cluster has no machines either.
    let cluster = state.cluster.unwrap_or(ClusterId::from_u128(0));
    ProviderWork {
        cluster,
        intents,
        deleted: deleted_machines,
        shapes: shapes_to_describe,
        unknown: unknown_vms,
        discarded: unknown_vms_to_delete,
    }
}

/// The action that the provider must take for a machine; `None` if the machine is already deleted.
fn wanted_action(
    state: &State,
    machine: &Machine,
    join_token_of: impl Fn(&Machine) -> Box<str>,
) -> Option<Wanted> {
    Some(match machine.phase {
        MachinePhase::Requested => {
            Wanted::Create { bootstrap: machine.bootstrap.clone(), token: join_token_of(machine) }
        }
        MachinePhase::Booting | MachinePhase::Joined | MachinePhase::Draining => {
            let is_up = |node| state.nodes[node].state == NodeState::Up;
            if machine.reboots > machine.reboots_done {
                Wanted::Reboot(machine.reboots)
            } else {
                Wanted::Watch { reachable: machine.node.is_some_and(is_up) }
            }
        }
        MachinePhase::Deleting => {
            Wanted::Delete { boot_log: machine.reason.as_ref().is_some_and(Reason::is_fault) }
        }
        MachinePhase::Deleted => return None,
    })
}
