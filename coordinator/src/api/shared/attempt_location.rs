//! Helpers for API calls that reach the agents of an attempt: they find its nodes and ranks, send
//! single-reply requests, and convert the agents' errors.

use super::read::View;
use super::refusal::Refusal;
use crate::api::Api;
use crate::attempts::NodeNames;
use crate::sessions::call_agent;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex};
use yard_core::state::{Assignment, Job, State};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{AssignmentRef, DataErrorKind, coordinator_data_message};
use yard_proto::{internal, v1};

/// The maximum length of an agent's error message. Longer ones are truncated.
const AGENT_MESSAGE_CHARS_MAX: usize = 1_000;

/// One attempt of one task, and the nodes of its assignments.
pub(crate) struct AttemptLocation {
    /// The attempt's number.
    pub(crate) attempt: AttemptNumber,
    /// Its assignments, in rank order.
    pub(crate) assignments: Vec<AssignmentLocation>,
    /// The node names from the attempt history, needed because the nodes may have left the state.
    /// Empty for a running attempt.
    pub(crate) node_names: NodeNames,
}

/// The node and the ranks of one assignment.
pub(crate) struct AssignmentLocation {
    pub(crate) node: NodeId,
    /// The id by which the node's agent knows the assignment.
    pub(crate) assignment: AssignmentRef,
    /// The number of ranks on the node.
    pub(crate) rank_count: u32,
    /// The attempt-wide number of the node's first rank.
    pub(crate) first_rank: u32,
}

impl AttemptLocation {
    /// The total number of ranks in the attempt.
    pub(crate) fn rank_count(&self) -> u32 {
        self.assignments.iter().fold(0, |sum, assignment| sum.saturating_add(assignment.rank_count))
    }
}

impl Api {
    /// Sends a node a request that has a single reply. Such a request is short, so it does not
    /// count against any user's limit.
    pub(crate) async fn query_node(
        &self,
        node: NodeId,
        request: coordinator_data_message::Payload,
        reply_timeout: Duration,
    ) -> Result<AgentPayload, Refusal> {
        let charged_user = None;
        let exchange = async {
            match call_agent(self, node, charged_user, request).await?.next().await {
                Ok(reply) => reply.ok_or_else(unexpected_reply),
                Err(status) => Err(Refusal::unavailable(status.message())),
            }
        };
        let timeout_error = |_| Refusal::unavailable("the node does not answer");
        timeout(reply_timeout, exchange).await.map_err(timeout_error)?
    }

    /// Locates a running or finished attempt of a task. Attempt number 0 selects the latest.
    pub(crate) fn locate_attempt(
        &self,
        view: &View,
        job_id: JobId,
        job: &Job,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<AttemptLocation, Refusal> {
        let status = job.tasks.get(task).ok_or_else(|| Refusal::not_found("task", task))?;
        let attempt_number = if attempt.0 == 0 { status.attempt } else { attempt };
        if attempt_number.0 == 0 {
            return Err(Refusal::new(
                tonic::Code::FailedPrecondition,
                yard_common::ErrorCode::WrongState,
                format!("task {task} of job {job_id} has had no attempt yet"),
            ));
        }
        // A running attempt is in the state; a finished one is in the attempt history.
        let live_allocation_id =
            status.phase.allocation().filter(|_| attempt_number == status.attempt);
        let live_allocation = live_allocation_id.and_then(|live_allocation_id| {
            Some((live_allocation_id, view.state.allocations.get(live_allocation_id)?))
        });
        let (allocation_id, assignments, node_names) = match live_allocation {
            Some((allocation_id, allocation)) => {
                let assignments = allocation
                    .assignments
                    .iter()
                    .map(|assignment| (assignment.node, assignment.group_index));
                (allocation_id, assignments.collect(), NodeNames::default())
            }
            None => {
                let (allocation_id, record) =
                    self.attempts.find_attempt(job_id, task, attempt_number).ok_or_else(|| {
                        unknown_attempt_error(job_id, task, attempt_number, status.attempt)
                    })?;
                (allocation_id, record.assignments, record.node_names)
            }
        };
        Ok(AttemptLocation {
            attempt: attempt_number,
            node_names,
            assignments: assignment_locations(
                job,
                allocation_id,
                &assignments,
                (job_id, task, attempt_number),
            ),
        })
    }
}

/// The error for an attempt that this coordinator has no record of.
fn unknown_attempt_error(
    job_id: JobId,
    task: TaskIndex,
    requested_attempt: AttemptNumber,
    latest_attempt: AttemptNumber,
) -> Refusal {
    let name = format!("{job_id}[{task}]#{requested_attempt}");
    let message = if requested_attempt.0 > latest_attempt.0 {
        format!("there is no attempt {name}: the task's latest attempt is {latest_attempt}")
    } else {
        format!(
            "there is no attempt {name} in this coordinator's history: it may predate this \
             coordinator or a restore from a backup; look for its files on the nodes, under \
             logs/{job_id}/ in the agent's data directory"
        )
    };
    let error = ErrorStatus::new(tonic::Code::NotFound, yard_common::ErrorCode::NotFound, message);
    error.with_metadata("object", format!("attempt {name} in this coordinator's history")).into()
}

/// Computes the ranks of each assignment of an attempt. `assignments` has the node and the group
/// index of each, in rank order.
pub(crate) fn assignment_locations(
    job: &Job,
    allocation: AllocationId,
    assignments: &[(NodeId, u8)],
    (job_id, task, attempt): (JobId, TaskIndex, AttemptNumber),
) -> Vec<AssignmentLocation> {
    let mut first_rank = 0u32;
    let locate = |(node, group_index): &(NodeId, u8)| {
        let group = job.compiled.shape.groups.get(usize::from(*group_index));
        let rank_count = group.map_or(0, |group| group.ranks_per_node);
        let location = AssignmentLocation {
            node: *node,
            assignment: AssignmentRef {
                allocation_id: allocation.0,
                group_index: u32::from(*group_index),
                job_id: job_id.0,
                task_index: task,
                attempt: attempt.0,
            },
            rank_count,
            first_rank,
        };
        first_rank = first_rank.saturating_add(rank_count);
        location
    };
    assignments.iter().map(locate).collect()
}

/// Converts an agent's error to the error of the call.
pub(crate) fn agent_error(error: &internal::DataError) -> Refusal {
    let message = error.message.chars().take(AGENT_MESSAGE_CHARS_MAX).collect::<String>();
    match error.kind() {
        DataErrorKind::NotFound => Refusal::without_error_code(tonic::Code::NotFound, message),
        DataErrorKind::NotAllowed => {
            Refusal::without_error_code(tonic::Code::PermissionDenied, message)
        }
        DataErrorKind::Limit => {
            Refusal::without_error_code(tonic::Code::ResourceExhausted, message)
        }
        // A client that follows a job's logs retries on `Unavailable`, until the agent has
        // capacity.
        DataErrorKind::Busy => Refusal::unavailable(message),
        DataErrorKind::Io | DataErrorKind::Unspecified => {
            Refusal::without_error_code(tonic::Code::Internal, message)
        }
    }
}

/// The attempt's assignment on the node with this name, or its first assignment if the name is
/// empty.
pub(crate) fn assignment_on_node<'a>(
    view: &View,
    location: &'a AttemptLocation,
    node_name: &str,
) -> Result<&'a AssignmentLocation, Refusal> {
    // Compare with the names that listings show, which include removed nodes: the copies of their
    // outputs can still be read.
    let is_on_node = |assignment: &&AssignmentLocation| {
        node_name.is_empty()
            || location.node_names.name_of(&view.state, assignment.node) == node_name
    };
    location
        .assignments
        .iter()
        .find(is_on_node)
        .ok_or_else(|| Refusal::not_found("node of this attempt", node_name))
}

/// The id by which an agent knows an assignment, regardless of which task of its chain is running.
/// So the task index and the attempt are left at 0.
pub(crate) fn assignment_ref(
    allocation_id: AllocationId,
    job: JobId,
    assignment: &Assignment,
) -> AssignmentRef {
    AssignmentRef {
        allocation_id: allocation_id.0,
        group_index: u32::from(assignment.group_index),
        job_id: job.0,
        task_index: 0,
        attempt: 0,
    }
}

/// The display name of a node.
pub(crate) fn node_display_name(state: &State, node: NodeId) -> String {
    yard_convert::node_name(state, node)
}

/// The error for an agent's reply whose type does not match the request.
pub(crate) fn unexpected_reply() -> Refusal {
    Refusal::without_error_code(tonic::Code::Internal, "unexpected response from the agent")
}

/// The log streams that a request selects: both, if it specifies none.
pub(crate) fn selected_streams(stream: v1::LogStream) -> &'static [v1::LogStream] {
    match stream {
        v1::LogStream::Unspecified => &[v1::LogStream::Stdout, v1::LogStream::Stderr],
        v1::LogStream::Stdout => &[v1::LogStream::Stdout],
        v1::LogStream::Stderr => &[v1::LogStream::Stderr],
    }
}
