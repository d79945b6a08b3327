//! Refuses the control stream of an agent from before the last release.

use crate::member::LocalCoordinator;
use yard_common::ErrorCode;
use yard_common::condition::ConditionKind;
use yard_common::id::NodeId;
use yard_common::version::check_peer;
use yard_core::command::{Actor, Command, Condition, Inventory, NodeCommand};

/// Checks the version of a node's agent. A refused agent keeps its lease, so that its running jobs
/// continue. Its node therefore gets a condition, which keeps new jobs away and shows the refusal.
/// The inventory of a supported agent replaces that.
pub(super) async fn check_version(
    coordinator: &LocalCoordinator,
    node: NodeId,
    version: &str,
) -> Result<(), String> {
    let Err(error) = check_peer("agent", version) else { return Ok(()) };
    let reason = format!("{error} ({})", ErrorCode::VersionTooOld);
    let (_, state) = coordinator.raft.state();
    let is_new = |stored: &&Inventory| stored.conditions.iter().all(|it| it.reason != reason);
    let Some(stored) = state.nodes.get(node).map(|node| &*node.inventory).filter(is_new) else {
        return Err(reason);
    };
    let condition = Condition {
        kind: ConditionKind::CheckFailed,
        device_index: None,
        since_wall_ms: coordinator.env.wall_ms(),
        reason: reason.clone(),
        persists_until_reboot: false,
    };
    let inventory =
        Inventory { version: version.into(), conditions: vec![condition], ..stored.clone() };
    let command = Command::Node(NodeCommand::UpdateInventory { node, inventory });
    // After a failure, the agent's next connection tries again.
    let outcome = coordinator.raft.propose(Actor::Node(node), None, &command).await;
    let is_recorded = matches!(outcome, Ok(Ok(_)));
    tracing::warn!(%node, reason, is_recorded, "refused an agent");
    Err(reason)
}
