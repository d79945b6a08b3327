//! Forwards a user's checkpoint request to the shims of running assignments.

use super::attempt_ref::AttemptRef;
use super::{DataError, ReplySender, ServeError, run_blocking};
use crate::session::SessionState;
use std::sync::Arc;
use yard_agent_shim::exec_client::{self, ExecError, ExecReplyReader};
use yard_agent_shim::shim::message::{ExecReply, ExecRequest};
use yard_common::limits::ASSIGNMENTS_PER_REQUEST_MAX;
use yard_proto::convert;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::{AgentCheckpointRequest, AgentCheckpointResponse, AssignmentRef};

/// Requests a checkpoint from each assignment, and skips those that no longer run. An error does
/// not stop the remaining requests; the reply reports only the first error.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: AgentCheckpointRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let task_range = convert::task_range_from_proto(request.tasks.as_ref());
    let task_range = task_range.map_err(|_| DataError::not_found("invalid task range"))?;
    let mut summary = AgentCheckpointResponse::default();
    for assignment_ref in request.assignments.into_iter().take(ASSIGNMENTS_PER_REQUEST_MAX) {
        match request_checkpoint(session, assignment_ref, ExecRequest::Checkpoint(task_range)).await
        {
            Ok(rank_count) => summary.rank_count += rank_count,
            Err(problem) if summary.problem.is_empty() => summary.problem = problem,
            Err(_) => {}
        }
    }
    replies.send(Reply::Checkpoint(summary)).await?;
    Ok(())
}

/// Sends the request to the shim of one assignment. Returns the number of ranks that received it; 0
/// if the shim has exited.
async fn request_checkpoint(
    session: &Arc<SessionState>,
    assignment_ref: AssignmentRef,
    request: ExecRequest,
) -> Result<u32, String> {
    let attempt_ref =
        AttemptRef::new(session, Some(assignment_ref)).map_err(|error| error.message)?;
    let shim_dir = session.paths.shim_dir(attempt_ref.assignment_id);
    let send_future = run_blocking(move || {
        match exec_client::send_request(&shim_dir, &request, /* descriptors */ &[]) {
            Ok(stream) => Ok(Some(stream)),
            Err(ExecError::NoShim) => Ok(None),
            Err(error) => Err(error.into()),
        }
    });
    let Some(stream) = send_future.await.map_err(|error| error.message)? else { return Ok(0) };
    let reply = async { ExecReplyReader::new(stream)?.receive().await }.await;
    match reply.map_err(|error| DataError::from(error).message)? {
        ExecReply::CheckpointRequested(rank_count) => Ok(rank_count),
        ExecReply::Refused(problem) => Err(problem),
        ExecReply::Started | ExecReply::Exited(_) | ExecReply::ProcessIds(_) => {
            Err(ExecError::InvalidReply.to_string())
        }
    }
}
