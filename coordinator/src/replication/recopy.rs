//! Asks nodes to send outputs and logs again when the coordinators have lost their copies, through
//! damage or in a restore.

use super::ReplicationError;
use super::item::serving_nodes;
use super::repair::{REPAIR_INTERVAL_MS, RETRY_BACKOFF};
use super::survey::survey;
use super::uncopied::{find_candidates, query_node};
use crate::attempts::UncopiedScope;
use crate::limits::FINISHED_JOB_RETENTION_MS;
use crate::member::LocalCoordinator;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::NodeId;
use yard_common::state::NodeState;
use yard_core::state::State;

/// Requests lost copies when the coordinator starts, when a damaged output copy is found, and
/// periodically. Never returns.
pub(super) async fn run(coordinator: &Arc<LocalCoordinator>) {
    let mut nodes_unasked_since_restore = nodes_to_ask_after_restore(coordinator);
    let mut backoff = RETRY_BACKOFF;
    loop {
        let has_asked_all_nodes = request_copies(coordinator, &mut nodes_unasked_since_restore)
            .await
            .unwrap_or_else(|error| {
                tracing::debug!(%error, "cannot determine the copies that nodes must send again");
                false
            });
        let delay = if has_asked_all_nodes {
            Duration::from_millis(REPAIR_INTERVAL_MS)
        } else {
            backoff.next_delay(coordinator.env.random())
        };
        let was_damage_found =
            timeout(delay, coordinator.replication.damage_found.notified()).await.is_ok();
        if was_damage_found || has_asked_all_nodes {
            backoff = RETRY_BACKOFF;
        }
    }
}

/// All nodes, if the cluster was restored so recently that jobs from before the restore can still
/// exist. Otherwise no node.
fn nodes_to_ask_after_restore(coordinator: &LocalCoordinator) -> BTreeSet<NodeId> {
    let (_, state) = coordinator.raft.state();
    // Every incarnation after the first is the Unix time of its restore, in seconds.
    let restored_wall_ms = u64::from(state.incarnation.0) * 1_000;
    let was_recently_restored = state.incarnation.0 > 1
        && coordinator.env.wall_ms() < restored_wall_ms + FINISHED_JOB_RETENTION_MS;
    state.nodes.iter().filter(|_| was_recently_restored).map(|(id, _)| id).collect()
}

fn node_exists(state: &State, node: NodeId) -> bool {
    state.nodes.get(node).is_some_and(|node| node.state != NodeState::Removed)
}

/// Asks the nodes that are up to send lost copies again. Removes a node from
/// `nodes_unasked_since_restore` once it has been asked for all copies that the restore lost.
/// Returns false if some nodes still have to be asked.
async fn request_copies(
    coordinator: &Arc<LocalCoordinator>,
    nodes_unasked_since_restore: &mut BTreeSet<NodeId>,
) -> Result<bool, ReplicationError> {
    let (_, state) = coordinator.raft.state();
    nodes_unasked_since_restore.retain(|node| node_exists(&state, *node));
    let nodes_of_damaged_copies =
        coordinator.output_copies.damaged_copies().await?.into_iter().map(|label| label.node);
    let mut nodes_to_ask: BTreeSet<NodeId> =
        nodes_of_damaged_copies.filter(|node| node_exists(&state, *node)).collect();
    nodes_to_ask.extend(nodes_unasked_since_restore.iter().copied());
    // A node serves its files only while it is up.
    let up_nodes: Vec<NodeId> =
        nodes_to_ask.intersection(&serving_nodes(&state)).copied().collect();
    drop(state);
    let mut has_asked_all_nodes = up_nodes.len() == nodes_to_ask.len();
    if up_nodes.is_empty() {
        return Ok(has_asked_all_nodes);
    }
    let survey = survey(coordinator).await?;
    // The survey combines the inventories of all coordinators. If it is incomplete, a coordinator
    // may have the copies that seem to be missing.
    let is_survey_complete = survey.unreachable_coordinators().next().is_none();
    let scope =
        UncopiedScope { node: None, includes_logs: !nodes_unasked_since_restore.is_empty() };
    let mut uncopied_by_node = find_candidates(coordinator, &survey, scope).await?;
    drop(survey);
    for node in up_nodes {
        let asks_for_pre_restore_copies =
            is_survey_complete && nodes_unasked_since_restore.contains(&node);
        let mut items = uncopied_by_node.remove(&node).unwrap_or_default();
        items.retain(|item| {
            item.is_damaged || (asks_for_pre_restore_copies && item.predates_restore)
        });
        // With this flag, the node sends again those items whose files it still has.
        let should_copy_again = true;
        let Some(resent_item_indexes) =
            query_node(coordinator, node, &items, should_copy_again).await
        else {
            has_asked_all_nodes = false;
            continue;
        };
        if !resent_item_indexes.is_empty() {
            let item_count = resent_item_indexes.len();
            tracing::info!(%node, items = item_count, "requested lost copies from a node");
        }
        if asks_for_pre_restore_copies {
            nodes_unasked_since_restore.remove(&node);
        }
    }
    Ok(has_asked_all_nodes && nodes_unasked_since_restore.is_empty())
}
