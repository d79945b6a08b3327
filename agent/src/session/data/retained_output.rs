//! The logs and outputs of finished jobs that the node retains: reports their sizes, and removes
//! them at the owner's request.

use super::attempt_ref::AttemptRef;
use super::{DataError, Reply, ReplySender, ServeError, output_listing, run_blocking};
use crate::session::SessionState;
use crate::uncopied_outputs::AttemptKey;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use yard_agent_base::logs::Retention;
use yard_agent_base::tree::remove;
use yard_common::id::JobId;
use yard_proto::internal::OutputListing;
use yard_proto::internal::{OutputSizesRequest, RemoveOutputsRequest, RemoveOutputsResponse};

/// How long to wait until the assignments of a finished job are released.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a listing waits for the verification of outputs. A download waits for all of it.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often to check whether the assignments have been released.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit for deleting the files. Any that remain in the trash are deleted by its next
/// sweep.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(120);

/// Removes a job's logs and outputs. They are moved to the trash before the reply, and deleted in
/// the background.
pub(super) async fn handle_remove(
    session: &Arc<SessionState>,
    request: RemoveOutputsRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let job = JobId(request.job_id);
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let trash_paths = loop {
        let retention = Retention::new(&session.paths);
        match run_blocking(move || Ok(retention.move_to_trash(job))).await? {
            Ok(trash_paths) => break trash_paths,
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                if Instant::now() > deadline {
                    let message =
                        format!("job {job} is still active on node {}", session.node_name);
                    return Err(DataError::busy(message).into());
                }
                sleep(POLL_INTERVAL).await;
            }
            Err(error) => {
                return Err(DataError::io(format!(
                    "cannot remove the job's logs and outputs: {error}"
                ))
                .into());
            }
        }
    };
    // After a power failure the files would return, and no command could remove them any more.
    let logs_root = session.paths.logs_root();
    run_blocking(move || Ok(yard_runtime::files::flush_directory(&logs_root).is_ok())).await?;
    let removal_deadline = std::time::Instant::now() + REMOVAL_TIMEOUT;
    let delete_trashed_files = move || {
        for path in trash_paths {
            remove(&path, &mut || std::time::Instant::now() < removal_deadline);
        }
    };
    drop(tokio::task::spawn_blocking(delete_trashed_files));
    Ok(replies.send(Reply::OutputRemoved(RemoveOutputsResponse {})).await?)
}

/// Lists the declared outputs and undeclared files that an attempt has left on this node, with
/// their sizes, and until when they are kept. With `warnings_only`, covers all finished attempts of
/// the job, but lists only the entries that need a warning.
pub(super) async fn handle_list_sizes(
    session: &Arc<SessionState>,
    request: OutputSizesRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let attempt_ref = AttemptRef::new(session, request.assignment)?;
    let key = attempt_ref.key();
    let paths = session.paths.clone();
    let list_sizes = move || {
        if request.warnings_only {
            Ok(output_listing::list_warnings_for_job(&paths, attempt_ref.job))
        } else {
            Ok(output_listing::list_for_attempt(
                &paths,
                attempt_ref.job,
                (attempt_ref.task, attempt_ref.attempt),
            ))
        }
    };
    let mut sizes = run_blocking(list_sizes).await?;
    if !request.warnings_only {
        let _ = timeout(VERIFY_TIMEOUT, note_damage(session, key, &mut sizes)).await;
    }
    Ok(replies.send(Reply::OutputSizes(sizes)).await?)
}

/// Adds a note to each row whose files differ from those that the job wrote.
async fn note_damage(session: &SessionState, key: AttemptKey, listing: &mut OutputListing) {
    for row in listing.outputs.iter_mut().chain(&mut listing.undeclared) {
        if let Err(damage) = session.outputs.verify(key, &row.name).await {
            row.collection_error = format!("damaged on node {}: {damage}", session.node_name);
        }
    }
}
