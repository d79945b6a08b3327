//! Queries nodes for the resource usage of their assignments. A *sample* is one measurement of an
//! assignment's usage.

use crate::assignment_location::assignment_ref;
use crate::member::LocalCoordinator;
use crate::sessions::{QueryError, query_node};
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::time::Duration;
use yard_common::id::{AllocationId, NodeId};
use yard_core::state::State;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{
    AssignmentRef, AssignmentSample, UsageSamplesRequest, coordinator_data_message,
};

/// How long a node may take to return its samples.
pub(crate) const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of concurrent requests to nodes.
pub(crate) const CONCURRENT_REQUESTS_MAX: usize = 32;

/// Queries one node for its samples.
pub(crate) async fn fetch_samples(
    coordinator: &LocalCoordinator,
    node: NodeId,
    query: UsageSamplesRequest,
    timeout: Duration,
) -> Result<Vec<AssignmentSample>, QueryError> {
    let request = coordinator_data_message::Payload::Samples(query);
    match query_node(coordinator, node, request, timeout).await? {
        AgentPayload::Samples(list) => Ok(list.samples),
        _ => Err(QueryError::UnexpectedReply),
    }
}

/// For each allocation, the highest of its nodes' mean GPU utilizations, in percent. An allocation
/// is omitted unless all of its nodes with GPUs report their utilization.
pub(crate) async fn fetch_gpu_utilization(
    coordinator: &LocalCoordinator,
    state: &State,
    allocation_ids: &[AllocationId],
) -> BTreeMap<AllocationId, u32> {
    let gpu_assignments = |id: AllocationId| {
        state.allocations[id]
            .assignments
            .iter()
            .filter(|assignment| !assignment.gpus.devices.is_empty() && !assignment.is_over())
    };
    let mut assignments_by_node: BTreeMap<NodeId, Vec<AssignmentRef>> = BTreeMap::new();
    for id in allocation_ids {
        for assignment in gpu_assignments(*id) {
            assignments_by_node.entry(assignment.node).or_default().push(assignment_ref(
                *id,
                state.allocations[*id].job,
                assignment,
            ));
        }
    }
    let answers = stream::iter(assignments_by_node).map(|(node, assignments)| {
        let query = UsageSamplesRequest { assignments, include_ranks: false };
        fetch_samples(coordinator, node, query, SAMPLE_TIMEOUT)
    });
    let answers: Vec<_> = answers.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;
    let mut percents_by_allocation: BTreeMap<u64, Vec<u32>> = BTreeMap::new();
    for sample in answers.into_iter().filter_map(Result::ok).flatten() {
        if let Some((reference, percent)) = sample.assignment.zip(sample.gpu_busy_percent) {
            percents_by_allocation.entry(reference.allocation_id).or_default().push(percent);
        }
    }
    let highest_percent = |id: &AllocationId| {
        let percents = percents_by_allocation
            .get(&id.0)
            .filter(|percents| percents.len() == gpu_assignments(*id).count())?;
        Some((*id, *percents.iter().max()?))
    };
    allocation_ids.iter().filter_map(highest_percent).collect()
}
