//! Helpers for API calls that reach the agents of an attempt: they find its nodes and ranks, and
//! convert the agents' errors.

use super::read::View;
use super::refusal::Refusal;
use crate::api::Api;
use crate::assignment_location::{AssignmentLocation, assignment_locations};
use crate::attempts::NodeNames;
use crate::sessions::{QueryError, agent_error_message};
use std::collections::BTreeSet;
use yard_common::id::{AttemptNumber, JobId, NodeId, TaskIndex};
use yard_convert::TaskIndices;
use yard_core::state::{Job, State};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::internal::DataErrorKind;
use yard_proto::{internal, v1};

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

impl AttemptLocation {
    /// The total number of ranks in the attempt.
    pub(crate) fn rank_count(&self) -> u32 {
        self.assignments.iter().fold(0, |sum, assignment| sum.saturating_add(assignment.rank_count))
    }
}

impl Api {
    /// Like [`Api::locate_attempt`], but also finds an attempt that has left the attempt history,
    /// if the coordinators store its outputs.
    pub(crate) async fn locate_files(
        &self,
        view: &View,
        job_id: JobId,
        job: &Job,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Result<AttemptLocation, Refusal> {
        let refusal = match self.locate_attempt(view, job_id, job, task, attempt) {
            Err(refusal) if refusal.code() == tonic::Code::NotFound => refusal,
            result => return result,
        };
        let job_id = job.source_of_task(task).unwrap_or(job_id);
        let status = view.state.jobs.get(job_id).and_then(|job| job.tasks.get(task));
        let attempt = status.filter(|_| attempt.0 == 0).map_or(attempt, |status| status.attempt);
        let assignment = internal::AssignmentRef {
            job_id: job_id.0,
            task_index: task,
            attempt: attempt.0,
            ..Default::default()
        };
        let request = super::stored_files::output_request(NodeId(0), &assignment, "");
        let items = self.catalogs(request).await.into_iter().flat_map(|catalog| catalog.items);
        let nodes: BTreeSet<_> = items.map(|item| (item.first_rank, item.label.node)).collect();
        let locate = |(first_rank, node): (Option<u32>, NodeId)| AssignmentLocation {
            node,
            assignment,
            rank_count: 0,
            first_rank: first_rank.unwrap_or(0),
        };
        let assignments: Vec<_> = nodes.into_iter().map(locate).collect();
        let location = AttemptLocation { attempt, assignments, node_names: NodeNames::default() };
        if location.assignments.is_empty() { Err(refusal) } else { Ok(location) }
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
        // `task` is a position in the array. Messages show the index that the user gave that task.
        let user_index = TaskIndices::for_job(&job.compiled).to_user_index(task);
        if let Some(source_id) = job.source_of_task(task) {
            let source = view.state.jobs.get(source_id).ok_or_else(|| {
                let message =
                    format!("task {user_index} ran in job {source_id}, whose files are gone");
                Refusal::without_error_code(tonic::Code::FailedPrecondition, message)
            })?;
            return self.locate_attempt(view, source_id, source, task, attempt);
        }
        let attempt_number = if attempt.0 == 0 { status.attempt } else { attempt };
        if attempt_number.0 == 0 {
            return Err(Refusal::new(
                tonic::Code::FailedPrecondition,
                yard_common::ErrorCode::WrongState,
                format!("task {user_index} of job {job_id} has had no attempt yet"),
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
                        unknown_attempt_error(job_id, user_index, attempt_number, status.attempt)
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
    user_index: TaskIndex,
    requested_attempt: AttemptNumber,
    latest_attempt: AttemptNumber,
) -> Refusal {
    let name = format!("{job_id}[{user_index}]#{requested_attempt}");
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

/// Converts an agent's error to the error of the call.
pub(crate) fn agent_error(error: &internal::DataError) -> Refusal {
    let message = agent_error_message(error);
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
        DataErrorKind::Damaged => Refusal::without_error_code(tonic::Code::DataLoss, message),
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

/// The display name of a node.
pub(crate) fn node_display_name(state: &State, node: NodeId) -> String {
    yard_convert::node_name(state, node)
}

/// The error for an agent's reply whose type does not match the request.
pub(crate) fn unexpected_reply() -> Refusal {
    QueryError::UnexpectedReply.into()
}

/// The log streams that a request selects: both, if it specifies none.
pub(crate) fn selected_streams(stream: v1::LogStream) -> &'static [v1::LogStream] {
    match stream {
        v1::LogStream::Unspecified => &[v1::LogStream::Stdout, v1::LogStream::Stderr],
        v1::LogStream::Stdout => &[v1::LogStream::Stdout],
        v1::LogStream::Stderr => &[v1::LogStream::Stderr],
    }
}
