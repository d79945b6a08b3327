//! Finds the outputs and logs that exist only on nodes. The attempt history yields the candidates,
//! and each node confirms which of them it has.

use super::ReplicationError;
use super::item::Item;
use super::survey::{Survey, survey};
use crate::attempts::{CopyInventory, UncopiedData, UncopiedScope};
use crate::env::run_blocking;
use crate::limits::{QUERIED_NODES_MAX, UNCOPIED_REQUEST_ITEMS_MAX};
use crate::member::LocalCoordinator;
use crate::sessions::call_agent;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::{JobId, NodeId};
use yard_common::state::NodeState;
use yard_proto::internal::{
    FindUncopiedRequest, UncopiedItem, agent_data_message, coordinator_data_message,
};

/// How long a node may take to answer one request.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// For one node, the jobs that have files there of which no coordinator has a copy.
#[derive(Default)]
pub(crate) struct UncopiedJobs {
    pub(crate) jobs_with_outputs: BTreeSet<JobId>,
    pub(crate) jobs_with_logs: BTreeSet<JobId>,
    /// Whether the node has confirmed the files. If not, some of them may not exist.
    pub(crate) is_confirmed: bool,
}

/// The jobs whose outputs or logs exist only on this node, and would be lost with it.
pub(crate) async fn uncopied_on_node(
    coordinator: &Arc<LocalCoordinator>,
    node: NodeId,
) -> Result<UncopiedJobs, ReplicationError> {
    let survey = survey(coordinator).await?;
    let scope = UncopiedScope { node: Some(node), includes_logs: true };
    let items =
        find_candidates(coordinator, &survey, scope).await?.remove(&node).unwrap_or_default();
    Ok(confirm_with_node(coordinator, node, items, UncopiedData::is_expected_on_node).await)
}

/// For each node, the jobs whose outputs a backup would lack because no coordinator has a copy.
/// Damaged copies are reported separately.
pub(crate) async fn uncopied_outputs(
    coordinator: &Arc<LocalCoordinator>,
    survey: &Survey,
) -> Result<Vec<UncopiedJobs>, ReplicationError> {
    let mut confirmations = Vec::new();
    for (node, mut items) in find_candidates(coordinator, survey, UncopiedScope::default()).await? {
        items.retain(|item| !item.is_damaged);
        // If the node does not respond, guess. A node that still exists may hold its own part of an
        // output, such as a shard, so include every output that is expected there. For a removed
        // node, assume that only one node of a gang writes each output, as is usual. So omit an
        // output if another node's files of it have a copy.
        let node_exists =
            survey.state.nodes.get(node).is_some_and(|record| record.state != NodeState::Removed);
        let fallback_filter = if node_exists {
            UncopiedData::is_expected_on_node
        } else {
            UncopiedData::is_expected_assuming_one_writer
        };
        confirmations.push(confirm_with_node(coordinator, node, items, fallback_filter));
    }
    Ok(stream::iter(confirmations).buffer_unordered(QUERIED_NODES_MAX).collect().await)
}

/// The jobs that probably have outputs without a copy. This queries no node.
pub(super) async fn jobs_likely_uncopied(
    coordinator: &Arc<LocalCoordinator>,
    survey: &Survey,
) -> Result<BTreeSet<JobId>, ReplicationError> {
    let candidates = find_candidates(coordinator, survey, UncopiedScope::default())
        .await?
        .into_values()
        .flatten();
    Ok(candidates
        .filter(|item| item.is_expected_assuming_one_writer() && !item.is_damaged)
        .map(|item| item.label.job)
        .collect())
}

/// Finds, for each node, the outputs and logs in the attempt history for which a survey has no
/// intact copy.
pub(super) async fn find_candidates(
    coordinator: &Arc<LocalCoordinator>,
    survey: &Survey,
    scope: UncopiedScope,
) -> Result<BTreeMap<NodeId, Vec<UncopiedData>>, ReplicationError> {
    let mut copies = CopyInventory::default();
    for row in survey.rows.iter().chain(&survey.excess_logs) {
        // A survey lists an output only if some coordinator has a copy. These two lists name only
        // coordinators with an intact copy, so if both are empty, every copy is damaged.
        let is_damaged = row.holders.is_empty() && row.unreachable_holders.is_empty();
        match &row.item {
            Item::Output(label) if is_damaged => copies.damaged.insert(label.clone()),
            Item::Output(label) => copies.intact.insert(label.clone()),
            Item::Log(stream) => {
                copies.attempts_with_log_replica.insert((stream.job, stream.task, stream.attempt))
            }
            Item::Key(_) | Item::Attempt(..) | Item::Code(..) => continue,
        };
    }
    let coordinator_for_thread = Arc::clone(coordinator);
    let state = survey.state.clone();
    let wall_ms = coordinator.env.wall_ms();
    let scan_history = move || {
        Ok::<_, ReplicationError>(
            coordinator_for_thread.attempts.find_uncopied(&state, &copies, scope, wall_ms),
        )
    };
    run_blocking(&*coordinator.env, scan_history).await
}

/// Asks the node which of `items` it has, and returns the jobs of those items. If the node does not
/// respond, `fallback_filter` selects the items instead.
async fn confirm_with_node(
    coordinator: &LocalCoordinator,
    node: NodeId,
    items: Vec<UncopiedData>,
    fallback_filter: fn(&UncopiedData) -> bool,
) -> UncopiedJobs {
    let should_copy_again = false;
    let present_positions = query_node(coordinator, node, &items, should_copy_again).await;
    let mut uncopied =
        UncopiedJobs { is_confirmed: present_positions.is_some(), ..UncopiedJobs::default() };
    for (position, item) in items.iter().enumerate() {
        let is_on_node = match &present_positions {
            Some(positions) => positions.contains(&position),
            None => fallback_filter(item),
        };
        if is_on_node {
            let jobs = if item.is_log_data() {
                &mut uncopied.jobs_with_logs
            } else {
                &mut uncopied.jobs_with_outputs
            };
            jobs.insert(item.label.job);
        }
    }
    uncopied
}

/// Asks a node which of `items` it has files for, and returns their positions in `items`. With
/// `should_copy_again`, the node also sends the files to the coordinators. Returns `None` if the
/// node is down or does not respond.
pub(super) async fn query_node(
    coordinator: &LocalCoordinator,
    node: NodeId,
    items: &[UncopiedData],
    should_copy_again: bool,
) -> Option<BTreeSet<usize>> {
    let is_up = {
        let (_, state) = coordinator.raft.state();
        state.nodes.get(node).is_some_and(|record| record.state == NodeState::Up)
    };
    if !is_up {
        return None;
    }
    let mut present_positions = BTreeSet::new();
    // Even without items, the node must respond.
    for batch_start in (0..items.len().max(1)).step_by(UNCOPIED_REQUEST_ITEMS_MAX) {
        let batch = items[batch_start..].iter().take(UNCOPIED_REQUEST_ITEMS_MAX);
        let request = FindUncopiedRequest {
            items: batch.map(uncopied_item_to_proto).collect(),
            copy_again: should_copy_again,
        };
        let call = async {
            let charged_user = None;
            let payload = coordinator_data_message::Payload::FindUncopied(request);
            let mut response = call_agent(coordinator, node, charged_user, payload).await.ok()?;
            response.next().await.ok()?
        };
        let Ok(Some(agent_data_message::Payload::Uncopied(response))) =
            timeout(NODE_RESPONSE_TIMEOUT, call).await
        else {
            return None;
        };
        present_positions
            .extend(response.positions.into_iter().map(|position| batch_start + position as usize));
    }
    Some(present_positions)
}

fn uncopied_item_to_proto(UncopiedData { label, .. }: &UncopiedData) -> UncopiedItem {
    let job_id = label.job.0;
    let task_index = label.task;
    let attempt = label.attempt.0;
    UncopiedItem { job_id, task_index, attempt, name: label.name.clone() }
}
