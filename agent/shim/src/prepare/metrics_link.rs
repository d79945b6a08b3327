//! The prepare step that keeps `YARD_METRICS_SOCKET` short enough for a socket address. If the
//! socket's own path is too long, the variable names a symlink to it in `/tmp`.

use super::{FinishedAssignment, Step, scratch};
use crate::launch::Sandbox;
use std::os::unix::fs::{lchown, symlink};
use std::path::{Path, PathBuf};
use std::{fs, io};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::{METRICS_SOCKET, log};

/// The longest path in a socket address, without the terminating NUL.
const SOCKET_PATH_BYTES_MAX: usize = 107;
/// The symlink in the shim's directory from which `undo` reads the path of the link in `/tmp`.
const UNDO_LINK: &str = "metrics-link";

pub(super) struct LinkMetricsSocket;

impl Step for LinkMetricsSocket {
    fn name(&self) -> &'static str {
        "metrics_link"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let socket = sandbox.shim_dir.join(METRICS_SOCKET);
        if socket.as_os_str().len() <= SOCKET_PATH_BYTES_MAX {
            return Ok(());
        }
        match create_links(sandbox, &socket) {
            Ok(link) => sandbox.set_variable("YARD_METRICS_SOCKET", link.display()),
            // The job can still run, and `yard report` and the SDK accept a path of any length.
            Err(error) => log(format_args!("shim: cannot link the metrics socket: {error}")),
        }
        Ok(())
    }

    /// Removes the link in the node's `/tmp`. The link in the job's private `/tmp` is removed with
    /// the scratch directory.
    fn undo(&self, finished_assignment: &FinishedAssignment<'_>) {
        let shim_dir = finished_assignment.paths.shim_dir(finished_assignment.input.id);
        // Either call fails if there is no link.
        let _ = fs::read_link(shim_dir.join(UNDO_LINK)).and_then(fs::remove_file);
    }
}

/// Creates a symlink to `socket` in both the node's `/tmp` and the job's private one, since a later
/// step decides which of them the job gets. Returns the link's path as the job sees it.
fn create_links(sandbox: &Sandbox, socket: &Path) -> io::Result<PathBuf> {
    // The name is random, so that other users cannot take it. Its leading dot protects the link
    // from `rm /tmp/*`.
    let name = format!(".yard-metrics-{:016x}", rand::random::<u64>());
    let node_link = Path::new("/tmp").join(&name);
    symlink(&node_link, sandbox.shim_dir.join(UNDO_LINK))?;
    symlink(socket, &node_link)?;
    let private_link = scratch::tmp_directory(&sandbox.scratch_dir).join(&name);
    symlink(socket, &private_link)?;
    // In a sticky directory, Linux follows a link only if it belongs to the user who opens it, or
    // to the directory's owner.
    if sandbox.account.identity.is_some() {
        let (uid, gid) = sandbox.owner_ids();
        lchown(&private_link, Some(uid), Some(gid))?;
    }
    Ok(node_link)
}
