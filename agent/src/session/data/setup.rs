//! Serves the log of the pool's setup script.

use super::{DataError, ReplySender, ServeError, run_blocking};
use crate::session::SessionState;
use crate::setup::output;
use std::io;
use std::sync::Arc;
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::{ReadSetupLogRequest, SetupLog};

/// Sends the log of one run of the script.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: ReadSetupLogRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let paths = session.paths.clone();
    // 0 selects the last run, and 1 the run before it.
    let runs_ago = request.runs_ago;
    let read_log = move || output::read(&paths, runs_ago).map_err(|error| read_error(&error));
    let bytes = bytes::Bytes::from(run_blocking(read_log).await?);
    for start in (0..bytes.len()).step_by(LOG_READ_BYTES_MAX) {
        let end = bytes.len().min(start + LOG_READ_BYTES_MAX);
        replies.send(Reply::SetupLog(SetupLog { data: bytes.slice(start..end) })).await?;
    }
    Ok(())
}

fn read_error(error: &io::Error) -> DataError {
    match error.kind() {
        io::ErrorKind::NotFound => DataError::not_found("no such setup run on this node"),
        _ => DataError::io(format!("cannot read the setup log: {error}")),
    }
}
