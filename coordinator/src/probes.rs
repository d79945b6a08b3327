//! Sends a probe to all nodes of a running attempt (docs/adr/hangs.md).

use crate::assignment_location::{AssignmentLocation, assignment_locations};
use crate::limits::CONCURRENT_PROBES_PER_ATTEMPT_MAX;
use crate::member::LocalCoordinator;
use crate::sessions::{agent_error_message, call_agent};
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::AllocationId;
use yard_common::state::NodeState;
use yard_core::state::State;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{ProbeAssignmentRequest, coordinator_data_message};
use yard_watchdog::fold::Observation;
use yard_watchdog::probe::{NodeProbeAnswer, ProbeAnswer, ProbeRequest, TrainingStatus};
use yard_watchdog::stack::{Process, RankStacks};

/// How long a node may take to answer a probe without stacks.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node may take to answer a probe with stacks, in addition to the sampling itself.
const STACKS_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a list of jobs waits for their steps.
const TRAINING_TIMEOUT: Duration = Duration::from_secs(1);

/// Probes the nodes of an attempt, and combines their answers into one observation. The observation
/// is empty if the attempt is over.
pub(crate) async fn observe_attempt(
    coordinator: &Arc<LocalCoordinator>,
    state: &State,
    id: AllocationId,
    request: ProbeRequest,
) -> Observation {
    let mut observation = Observation::default();
    for_each_answer(coordinator, state, id, request, |answer| observation.add(&answer)).await;
    observation
}

/// Probes the nodes of an attempt, and passes each answer to `consume`. For each node that has not
/// answered within `time_limit`, `consume` receives an error instead.
pub(crate) async fn for_each_answer_within(
    coordinator: &Arc<LocalCoordinator>,
    state: &State,
    id: AllocationId,
    request: ProbeRequest,
    time_limit: Duration,
    mut consume: impl FnMut(NodeProbeAnswer),
) {
    let assignments = state.allocations.get(id).into_iter().flat_map(|found| &found.assignments);
    let mut pending_nodes: BTreeSet<String> =
        assignments.map(|assignment| yard_convert::node_name(state, assignment.node)).collect();
    let answers = for_each_answer(coordinator, state, id, request, |answer| {
        pending_nodes.remove(&answer.node);
        consume(answer);
    });
    if timeout(time_limit, answers).await.is_err() {
        for node in pending_nodes {
            consume(NodeProbeAnswer { node, probe: Err("the node does not answer".into()) });
        }
    }
}

/// The step and the loss of a running attempt. Programs log them on their first rank, or on the
/// last stage of a pipeline, so only the first and the last node are probed.
pub(crate) async fn probe_training(
    coordinator: &LocalCoordinator,
    state: &State,
    id: AllocationId,
) -> Option<TrainingStatus> {
    let allocation = state.allocations.get(id)?;
    let (task, attempt) = allocation.remaining_chain().tasks().next()?;
    let nodes: Vec<_> = allocation.assignments.iter().map(|it| (it.node, it.group_index)).collect();
    let key = (allocation.job, task, attempt);
    let locations = assignment_locations(&state.jobs[allocation.job], id, &nodes, key);
    let locations = &locations;
    let probe = |index: Option<usize>| async move {
        let is_up = |node| state.nodes.get(node).is_some_and(|node| node.state == NodeState::Up);
        let location = locations.get(index?).filter(|location| is_up(location.node))?;
        let answer = probe_node(coordinator, state, location, ProbeRequest::default());
        timeout(TRAINING_TIMEOUT, answer).await.ok()?.ok()?.training
    };
    let last_index = locations.len().checked_sub(1).filter(|index| *index > 0);
    let (first, last) = tokio::join!(probe(Some(0)), probe(last_index));
    match (first, last) {
        (Some(first), _) if first.step.is_some() => Some(first),
        (first, last) => last.or(first),
    }
}

async fn for_each_answer(
    coordinator: &Arc<LocalCoordinator>,
    state: &State,
    id: AllocationId,
    request: ProbeRequest,
    mut consume: impl FnMut(NodeProbeAnswer),
) {
    let Some(allocation) = state.allocations.get(id) else { return };
    let Some((task, attempt)) = allocation.remaining_chain().tasks().next() else { return };
    let nodes: Vec<_> = allocation
        .assignments
        .iter()
        .map(|assignment| (assignment.node, assignment.group_index))
        .collect();
    let job = &state.jobs[allocation.job];
    let locations = assignment_locations(job, id, &nodes, (allocation.job, task, attempt));
    let answers =
        stream::iter(locations.into_iter().enumerate()).map(|(index, location)| async move {
            let mut probe = if allocation.assignments[index].is_over() {
                Ok(ProbeAnswer::default())
            } else {
                probe_node(coordinator, state, &location, request).await
            };
            if let Ok(probe) = &mut probe
                && request.sample_count > 0
                // In a job with steps, a node has ranks only while a step runs there.
                && !job.compiled.has_steps()
            {
                add_missing_ranks(probe, location.first_rank, location.rank_count);
            }
            NodeProbeAnswer { node: yard_convert::node_name(state, location.node), probe }
        });
    let mut answers = answers.buffer_unordered(CONCURRENT_PROBES_PER_ATTEMPT_MAX);
    while let Some(answer) = answers.next().await {
        consume(answer);
    }
}

async fn probe_node(
    coordinator: &LocalCoordinator,
    state: &State,
    location: &AssignmentLocation,
    request: ProbeRequest,
) -> Result<ProbeAnswer, String> {
    state.nodes.get(location.node).ok_or("the node has left the cluster")?;
    let payload = coordinator_data_message::Payload::Probe(ProbeAssignmentRequest {
        assignment: Some(location.assignment),
        request: minicbor::to_vec(request).expect("writing to a Vec cannot fail").into(),
    });
    let exchange = async {
        let charged_user = None;
        let call = call_agent(coordinator, location.node, charged_user, payload).await;
        let mut replies = call.map_err(|error| error.to_string())?;
        match replies.next().await.map_err(|status| status.message().to_string())? {
            Some(AgentPayload::Probe(reply)) => minicbor::decode::<ProbeAnswer>(&reply.probe)
                .map_err(|error| format!("cannot decode the agent's answer: {error}")),
            Some(AgentPayload::Error(error)) => Err(agent_error_message(&error)),
            _ => Err("unexpected response from the agent".to_string()),
        }
    };
    let sampling_ms = request.sample_interval_ms.saturating_mul(u64::from(request.sample_count));
    let reply_timeout = match request.sample_count {
        0 => PROGRESS_TIMEOUT,
        _ => STACKS_TIMEOUT + Duration::from_millis(sampling_ms),
    };
    timeout(reply_timeout, exchange).await.map_err(|_| "the node does not answer".to_string())?
}

/// Adds to `probe` the ranks that the node should run but has not reported.
///
/// Such a rank is listed without processes, which means that it has exited. But if `probe.problems`
/// is not empty, the node may have missed a rank that still runs. The rank then gets a placeholder
/// process, so that it does not count as exited.
///
/// Adds nothing if a reported rank is outside the expected range, because a launcher then numbers
/// the ranks in its own way.
fn add_missing_ranks(probe: &mut ProbeAnswer, first_rank: u32, rank_count: u32) {
    let expected_ranks = first_rank..first_rank.saturating_add(rank_count);
    if probe.ranks.iter().any(|stacks| !expected_ranks.contains(&stacks.rank)) {
        return;
    }
    let processes = if probe.problems.is_empty() { Vec::new() } else { vec![Process::default()] };
    for rank in expected_ranks {
        if let Err(index) = probe.ranks.binary_search_by_key(&rank, |stacks| stacks.rank) {
            probe
                .ranks
                .insert(index, RankStacks { rank, processes: processes.clone(), step: None });
        }
    }
}
