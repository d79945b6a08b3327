//! Whether a node is lost or removed, so that requests for its logs and files cannot reach it.

use crate::member::LocalCoordinator;
use yard_common::id::NodeId;
use yard_common::state::NodeState;
use yard_core::provision::MachinePhase;
use yard_core::state::State;

/// Whether a node is lost or removed, so that its files can only be read from copies.
pub(crate) fn is_lost_or_removed(coordinator: &LocalCoordinator, node: NodeId) -> bool {
    let (_, state) = coordinator.raft.state();
    let node_state = state.nodes.get(node).map(|node| node.state);
    match node_state {
        Some(NodeState::Up | NodeState::Suspect) => is_removed(&state, node),
        Some(NodeState::Lost | NodeState::Removed) | None => true,
    }
}

/// Whether a node was removed, or its machine is being deleted.
pub(crate) fn is_removed(state: &State, node: NodeId) -> bool {
    state.nodes.get(node).is_none_or(|node| {
        let machine = state.machine_of(node);
        node.state == NodeState::Removed
            || machine.is_some_and(|machine| machine.phase >= MachinePhase::Deleting)
    })
}
