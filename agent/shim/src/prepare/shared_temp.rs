//! The directory that all nodes of a gang share, `YARD_SHARED_TEMP`. It is below the path in the
//! agent's setting `shared_dir`, on network storage that may hang or deny root access. So it is
//! created and removed by programs that run as the job's user.

use super::{FinishedAssignment, Step, StepProgram};
use crate::launch::Sandbox;
use std::fs;
use std::os::unix::process::CommandExt;
use std::process::Command;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_core::launch::SHARED_TEMP_VARIABLE;

/// The name by which log filters select this module. It differs from the module's path.
const LOG_TARGET: &str = "yard_agent::prepare::shared";

/// How long creating the directory may take. The directory of a log export, which may hang in the
/// same way, has the same timeout.
const CREATE_TIMEOUT_MS: u64 = crate::limits::LOG_EXPORT_DIR_TIMEOUT_MS;

/// The file in the shim's directory from which `undo` reads the uid and gid of the job's user, and
/// the path of the shared directory.
const UNDO_FILE: &str = "shared";

/// A shell script that creates the directory `$1`, and the marker file `$1/.nodes/$2`, where `$2`
/// is the node's index in the gang. It checks the directory's type and owner, since the parent may
/// be world-writable, and does not take over one with other files. It retries, since a node that
/// finishes may remove the directory concurrently.
const CREATE_SCRIPT: &str = "for try in 1 2 3; do mkdir -m 700 \"$1\" 2>/dev/null; \
    [ -d \"$1\" ] && [ ! -L \"$1\" ] && [ -O \"$1\" ] || continue; \
    [ -z \"$(ls -A \"$1\")\" ] || [ -d \"$1/.nodes\" ] || continue; \
    mkdir \"$1/.nodes\" 2>/dev/null; : 2>/dev/null >\"$1/.nodes/$2\" && exit; done; \
    echo \"shared_dir: cannot create $1: make shared_dir writable by all users, or move that \
    directory away\" >&2; exit 1";
/// A shell script that removes this node's marker file, and the directory if that was the last
/// marker. It runs in the background, since it may be slow.
const REMOVE_SCRIPT: &str = "{ [ -d \"$1/.nodes\" ] || exit; rm -f \"$1/.nodes/$2\"; \
    [ -n \"$(ls -A \"$1/.nodes\")\" ] || rm -rf -- \"$1\"; } >/dev/null 2>&1 &";

pub(super) struct CreateSharedTemp;

impl Step for CreateSharedTemp {
    fn name(&self) -> &'static str {
        "shared_dir"
    }

    /// Only writes [`UNDO_FILE`]. The program from `build_program` creates the directory.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let Some(directory) = shared_temp_path(sandbox) else { return Ok(()) };
        let (uid, gid) = sandbox.owner_ids();
        let path = sandbox.shim_dir.join(UNDO_FILE);
        let write_result = fs::write(&path, format!("{uid} {gid} {directory}"));
        write_result.map_err(|source| PrepareError::FileAccess { path, source })
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let Some(directory) = shared_temp_path(sandbox) else { return Ok(None) };
        let node_rank = sandbox.shim_input.assignment.node_rank.to_string();
        Ok(Some(StepProgram {
            process: sandbox.process_outside_image(&[
                "/bin/sh",
                "-c",
                CREATE_SCRIPT,
                "sh",
                directory,
                &node_rank,
            ])?,
            name: "the creation of YARD_SHARED_TEMP",
            timeout_ms: CREATE_TIMEOUT_MS,
            timeout_message: format!(
                "shared_dir did not respond within {}",
                format_duration(CREATE_TIMEOUT_MS)
            ),
            failure_kind: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }

    fn undo(&self, finished_assignment: &FinishedAssignment<'_>) {
        let undo_text = fs::read_to_string(
            finished_assignment.paths.shim_dir(finished_assignment.input.id).join(UNDO_FILE),
        );
        let undo_text = undo_text.unwrap_or_default();
        let mut fields = undo_text.splitn(3, ' ');
        let mut next_id = || fields.next()?.parse::<u32>().ok();
        let (Some(uid), Some(gid)) = (next_id(), next_id()) else { return };
        let Some(directory) = fields.next() else { return };
        let node_rank = finished_assignment.input.assignment.node_rank.to_string();
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", REMOVE_SCRIPT, "sh", directory, &node_rank])
            .env_clear()
            .current_dir("/");
        if nix::unistd::geteuid().is_root() {
            command.uid(uid).gid(gid);
        }
        if let Err(error) = command.status() {
            tracing::warn!(
                target: LOG_TARGET,
                directory,
                %error,
                "cannot remove the job's shared directory"
            );
        }
    }
}

fn shared_temp_path(sandbox: &Sandbox) -> Option<&str> {
    let mut variables = sandbox.launch.launcher_variables.iter();
    variables
        .find(|variable| *variable.name == *SHARED_TEMP_VARIABLE)
        .map(|variable| &*variable.value)
}
