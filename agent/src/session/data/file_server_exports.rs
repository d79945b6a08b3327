//! Requests about the directories that this node exports as a file server.

use super::{DataError, ReplySender, ServeError, run_blocking};
use crate::file_server::{check_prepared, prepare_for_serving};
use crate::session::SessionState;
use std::path::Path;
use std::sync::Arc;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::{ListExportsRequest, ListExportsResponse};

/// Reports the status of the exports. If the request names a directory, first prepares that
/// directory for export.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: ListExportsRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    if !request.directory.is_empty() {
        let agent_dir = session.paths.root().to_path_buf();
        // A directory that is already exported is only checked. If its disk is unmounted, preparing
        // the directory again would create an empty directory that lacks the disk's data.
        let is_exported = session.file_server.serves(&request.directory);
        let check_or_prepare_directory = move || {
            let check_or_prepare = if is_exported { check_prepared } else { prepare_for_serving };
            check_or_prepare(Path::new(&request.directory), &agent_dir)
                .map_err(DataError::not_allowed)
        };
        run_blocking(check_or_prepare_directory).await?;
    }
    let export_statuses = session.file_server.status_rx.borrow().clone();
    Ok(replies.send(Reply::Exports(ListExportsResponse { directories: export_statuses })).await?)
}
