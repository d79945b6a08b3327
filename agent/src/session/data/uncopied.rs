//! Serves requests about outputs and logs of which the coordinators have no copy. Reports which of
//! them exist on this node, and sends them again on request.

use super::{Reply, ReplySender, ServeError, run_blocking};
use crate::session::SessionState;
use crate::uncopied_outputs::requeue_output;
use std::sync::Arc;
use yard_agent_base::logs::{AttemptLogs, WriterId};
use yard_agent_base::output_record::OutputRecord;
use yard_agent_base::output_size::has_no_files;
use yard_common::id::{AttemptNumber, JobId};
use yard_proto::EVACUATED_LOGS_OUTPUT_NAME;
use yard_proto::internal::{FindUncopiedRequest, FindUncopiedResponse, UncopiedItem};

pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: FindUncopiedRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let session = Arc::clone(session);
    let find_present_items = move || {
        let items = (0u32..).zip(&request.items);
        let present_items =
            items.filter(|(_, item)| find_and_requeue(&session, item, request.copy_again));
        Ok(present_items.map(|(position, _)| position).collect::<Vec<u32>>())
    };
    let present_positions = run_blocking(find_present_items).await?;
    Ok(replies.send(Reply::Uncopied(FindUncopiedResponse { positions: present_positions })).await?)
}

/// Returns whether an item has files on this node. If it has, and `should_copy` is set, also queues
/// it for copying. Performs blocking I/O.
fn find_and_requeue(session: &SessionState, item: &UncopiedItem, should_copy: bool) -> bool {
    let job = JobId(item.job_id);
    let task = item.task_index;
    let attempt = AttemptNumber(item.attempt);
    let paths = &session.paths;
    // This reserved name stands for the attempt's logs instead of an output.
    if item.name == EVACUATED_LOGS_OUTPUT_NAME {
        let streams = AttemptLogs::new(paths, job, task, attempt).streams().unwrap_or_default();
        let has_files = streams
            .iter()
            .any(|stream| matches!(stream.writer, WriterId::Rank(_)) && stream.size > 0);
        if has_files && should_copy {
            // Queues the logs to be replicated again.
            session.lost_logs.enqueue(job, task, attempt);
        }
        return has_files;
    }
    // A requested name is used as a path only if the attempt's record lists it.
    let Some(record) = OutputRecord::read(&paths.attempt_logs(job, task, attempt)) else {
        return false;
    };
    let has_files = record.find_output(&item.name).is_some()
        && !has_no_files(&paths.outputs(job, task, attempt).join(&item.name));
    if has_files
        && should_copy
        && let Err(error) = requeue_output(paths, (job, task, attempt), record, &item.name)
    {
        tracing::warn!(%job, %error, "cannot queue an output for a new copy");
    }
    has_files
}
