//! Builds the intent list of a provider service from the state.

use super::{DesiredAction, Intent, IntentList, Machine, MachinePhase, RebootOrRemovalReason};
use crate::state::State;
use yard_common::id::{ClusterId, PrincipalId};
use yard_common::state::NodeState;

/// Builds the intent list of a provider service: the desired action for each of its machines, and
/// the shapes and unknown VMs that it must handle. `join_token_of` returns the join token of a
/// machine that is still to be created.
#[must_use]
pub fn build_intent_list(
    state: &State,
    service: PrincipalId,
    join_token_of: impl Fn(&Machine) -> Box<str>,
) -> IntentList {
    let mut intents = Vec::new();
    let mut deleted_machines = Vec::new();
    let machines_by_name =
        state.machine_index.by_name.iter().filter_map(|(_, id)| state.machines.get(id));
    for machine in machines_by_name.filter(|machine| machine.provider == service) {
        match desired_action(state, machine, &join_token_of) {
            None => deleted_machines.push(machine.name.clone()),
            Some(action) => intents.push(Intent {
                name: machine.name.clone(),
                pool: state.pools[machine.pool].name.clone(),
                offering: machine.offering.clone(),
                capacity_type: machine.capacity_type,
                action,
            }),
        }
    }
    let pools = state.managed_pools.iter().filter(|(_, pool)| pool.settings.provider == service);
    let mut shapes_to_describe: Vec<Box<str>> = pools
        .flat_map(|(_, pool)| pool.settings.shapes.iter().zip(&pool.shape_infos))
        .filter(|(shape, shape_info)| {
            shape.resources.is_none() && !matches!(shape_info.described_resources, Some(Ok(_)))
        })
        .map(|(shape, _)| shape.name.clone())
        .collect();
    shapes_to_describe.sort_unstable();
    shapes_to_describe.dedup();
    let service_record = state.services.get(&service);
    let unknown_vms =
        service_record.map(|service_record| service_record.unknown_vms.clone()).unwrap_or_default();
    let unknown_vms_to_delete =
        service_record.and_then(|service_record| service_record.unknown_vms_to_delete.clone());
    // Before the cluster is initialized it has no id. It has no machines then either, so a
    // placeholder is harmless.
    let cluster = state.cluster.unwrap_or(ClusterId::from_u128(0));
    IntentList {
        cluster,
        intents,
        deleted_machines,
        shapes_to_describe,
        unknown_vms,
        unknown_vms_to_delete,
    }
}

/// The action that the provider must take for a machine; `None` if the machine is already deleted.
fn desired_action(
    state: &State,
    machine: &Machine,
    join_token_of: impl Fn(&Machine) -> Box<str>,
) -> Option<DesiredAction> {
    Some(match machine.phase {
        MachinePhase::Requested => DesiredAction::Create {
            first_boot_inputs: machine.first_boot_inputs.clone(),
            join_token: join_token_of(machine),
        },
        MachinePhase::Booting | MachinePhase::Joined | MachinePhase::Draining => {
            let is_up = |node| state.nodes[node].state == NodeState::Up;
            if machine.reboots_requested > machine.reboots_done {
                DesiredAction::Reboot(machine.reboots_requested)
            } else {
                DesiredAction::Watch { is_reachable: machine.node.is_some_and(is_up) }
            }
        }
        MachinePhase::Deleting => DesiredAction::Delete {
            should_save_boot_log: machine
                .reason
                .as_ref()
                .is_some_and(RebootOrRemovalReason::is_machine_fault),
        },
        MachinePhase::Deleted => return None,
    })
}
