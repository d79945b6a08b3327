//! Creates a directory for each output. These directories outlive the attempt. Outputs that the
//! cluster keeps are stored next to the attempt's logs. An output that the job writes below its
//! working directory is moved to its output directory after the ranks have exited.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use std::os::unix::fs::fchown;
use std::path::Path;
use yard_agent_base::prepare_error::{EXIT_JOB_ERROR, PrepareError};
use yard_agent_base::task_files::create_directories;
use yard_agent_base::tree::WalkRoot;
use yard_agent_data::outputs::{cluster_stored_outputs, collect_between_tasks};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_common::id::{AttemptNumber, TaskIndex};
use yard_core::launch::OutputDestination;

const MKDIR_TIMEOUT_MS: u64 = 60_000;

/// A shell script that creates directories. `$0` is the `mkdir` program to use, which tests
/// replace. `$1` is the exit code for the job's own errors. The name, path and location of each
/// output follow. The location is `volume` if the path is on a volume. Any other path is on the
/// node: its location is `image` if the job has an image, and otherwise `node`. `image` only adds a
/// hint to the error message.
///
/// If `mkdir` refuses a path, that is the job's error, unless the path is outside the job's volumes
/// and below an empty directory. Such a directory is probably the mount point of a network file
/// system that this node lacks. `/home`, `/opt` and `/srv` are not treated as mount points, since
/// they are often empty.
const MKDIR_SCRIPT: &str = r#"
job_error=$1
shift
is_empty() {
    case $1 in ''|/home|/opt|/srv) return 1 ;; esac
    [ -d "$1" ] && [ -r "$1" ] || return 1
    for entry in "$1"/* "$1"/.[!.]*; do [ -e "$entry" ] && return 1; done
    return 0
}
while [ $# -gt 0 ]; do
    name=$1 path=$2 location=$3
    shift 3
    error=$("$0" -p -- "$path" 2>&1) && continue
    error=${error##*: }
    report() { printf 'yard: outputs.%s: %s\n' "$name" "$1" >&2; }
    report "cannot create $path: $error"
    case $location:$error in
        *:'Permission denied'|*:'Operation not permitted'|*:'Not a directory'|*:'File exists') ;;
        *:'File name too long'|volume:'Read-only file system') ;;
        *) exit 1 ;;
    esac
    ancestor=$path
    until [ -e "$ancestor" ] || [ "$ancestor" = "${ancestor%/*}" ]; do ancestor=${ancestor%/*}; done
    if [ "$location" != volume ] && is_empty "$ancestor"; then
        report "$ancestor is empty on this node; if it is a mount point, its share is not mounted"
        exit 1
    fi
    [ "$location" != image ] || report 'an absolute path is on the node, not in the image'
    report "choose a path that your user can create, or let the cluster keep the files: \
outputs: [$name], and write to \$YARD_OUTPUT_<NAME>"
    exit "$job_error"
done
"#;

pub(super) struct CreateOutputDirectories;

impl Step for CreateOutputDirectories {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        let (task, attempt) = sandbox.first_task()?;
        create_stored_directories(sandbox, task, attempt)?;
        for output in sandbox.launch.outputs.clone() {
            if output.workdir_path.is_none() {
                set_output_variables(sandbox, &output.id, &sandbox.output_directory(&output)?);
            }
        }
        Ok(())
    }

    /// Creates the directories of all other outputs, as the job's user.
    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let mut output_arguments = Vec::new();
        for output in sandbox
            .launch
            .outputs
            .iter()
            .filter(|output| output.destination != OutputDestination::Cluster)
        {
            let path = sandbox.output_directory(output)?;
            let location = if sandbox.is_on_volume(&path) {
                "volume"
            } else if sandbox.launch.image.is_some() {
                "image"
            } else {
                "node"
            };
            output_arguments.extend([
                output.id.to_string(),
                path.to_string_lossy().into(),
                location.into(),
            ]);
        }
        if output_arguments.is_empty() {
            return Ok(None);
        }
        let job_error_code = EXIT_JOB_ERROR.to_string();
        let argv = ["/bin/sh", "-c", MKDIR_SCRIPT, "/bin/mkdir", job_error_code.as_str()];
        let argv = argv.into_iter().chain(output_arguments.iter().map(String::as_str));
        Ok(Some(StepProgram {
            process: sandbox.process_outside_image(&argv.collect::<Vec<_>>())?,
            name: "mkdir for the output directories",
            timeout_ms: MKDIR_TIMEOUT_MS,
            timeout_message: format!(
                "creating the output directories timed out after {}",
                format_duration(MKDIR_TIMEOUT_MS)
            ),
            failure_kind: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }
}

/// Lets the task at `position` of a chain find the sandbox without the outputs of the previous one.
/// Returns whether that has worked.
pub(crate) fn move_outputs_of_previous_task(sandbox: &Sandbox, position: u32) -> bool {
    let previous = sandbox.shim_input.chain.tasks().nth(position as usize - 1);
    sandbox.launch.outputs.iter().all(|output| output.workdir_path.is_none())
        || previous.is_some_and(|(task, attempt)| {
            let destination = sandbox.stored_outputs_directory(task, attempt);
            collect_between_tasks(&sandbox.shim_dir, &destination, position - 1).is_ok()
        })
}

/// Gives a later task of a chain its own directories for the outputs that the cluster keeps.
pub(crate) fn create_outputs_of_later_task(
    sandbox: &mut Sandbox,
    task: TaskIndex,
    attempt: AttemptNumber,
) -> Result<(), PrepareError> {
    let outputs: Vec<_> = cluster_stored_outputs(&sandbox.launch).cloned().collect();
    if outputs.is_empty() {
        return Ok(());
    }
    sandbox.create_task_files(task, attempt)?;
    create_stored_directories(sandbox, task, attempt)?;
    let parent = sandbox.stored_outputs_directory(task, attempt);
    for output in outputs.iter().filter(|output| output.workdir_path.is_none()) {
        set_output_variables(sandbox, &output.id, &parent.join(&*output.id));
    }
    sandbox.account.chown(&parent)
}

/// Creates the directories of the outputs that the cluster keeps. Another assignment of the attempt
/// may have given their parent to the user, so owners are changed by descriptor.
fn create_stored_directories(
    sandbox: &Sandbox,
    task: TaskIndex,
    attempt: AttemptNumber,
) -> Result<(), PrepareError> {
    let parent = sandbox.stored_outputs_directory(task, attempt);
    for output in cluster_stored_outputs(&sandbox.launch) {
        let path = parent.join(&*output.id);
        create_directories(&parent, 0o711)?;
        create_directories(&path, 0o700)?;
        if sandbox.account.identity.is_some() {
            let (uid, gid) = sandbox.owner_ids();
            let directory = WalkRoot::open(&path).and_then(|it| it.entry().open_directory());
            let result = directory.map_err(Into::into);
            let result = result.and_then(|it| fchown(it, Some(uid), Some(gid)));
            result.map_err(|source| PrepareError::FileAccess { path, source })?;
        }
    }
    Ok(())
}

/// Sets the variables by which the job finds an output.
pub(super) fn set_output_variables(sandbox: &mut Sandbox, output_id: &str, path: &Path) {
    let name = output_id.to_ascii_uppercase();
    sandbox.set_variable(&format!("YARD_OUTPUT_{name}"), path.display());
    // The same path under its Azure Batch AI name, for jobs that were written for that service.
    sandbox.set_variable(&format!("AZ_BATCHAI_OUTPUT_{name}"), path.display());
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::process::Command;

    /// Runs the script with a `mkdir` that fails with `error`, or with the real one if `error` is
    /// empty. Returns the exit code and stderr.
    fn run_script(error: &str, path: &Path, location: &str) -> (Option<i32>, String) {
        let script = format!("fail() {{ echo 'mkdir: a: {error}' >&2; return 1; }}{MKDIR_SCRIPT}");
        let mkdir = if error.is_empty() { "/bin/mkdir" } else { "fail" };
        let mut command = Command::new("/bin/sh");
        command.env_clear().args(["-c", &script, mkdir, "65", "model"]).arg(path).arg(location);
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into())
    }

    #[test]
    fn a_refused_path_is_a_job_error_unless_a_mount_may_be_missing() {
        let root = tempfile::tempdir().unwrap();
        let path_of = |path: &str| root.path().join(path);
        assert_eq!(run_script("", &path_of("empty"), "node"), (Some(0), String::new()));
        assert!(path_of("empty").is_dir());
        fs::write(path_of("file"), "").unwrap();
        let (exit_code, stderr) = run_script("", &path_of("file/model"), "image");
        assert_eq!(exit_code, Some(65), "{stderr}");
        let expected_message =
            format!("outputs.model: cannot create {}", path_of("file/model").display());
        assert!(
            stderr.contains(&expected_message) && stderr.contains("not in the image"),
            "{stderr}"
        );
        // Exit code 65 is the job's error, and 1 is the node's.
        for (error, path, location, expected_code) in [
            ("Permission denied", "app/model", "node", 65),
            ("Permission denied", "empty/runs/model", "node", 1),
            ("Permission denied", "empty/runs/model", "volume", 65),
            ("Read-only file system", "model", "volume", 65),
            ("Read-only file system", "model", "node", 1),
            ("Stale file handle", "model", "volume", 1),
        ] {
            let (exit_code, _) = run_script(error, &path_of(path), location);
            assert_eq!(exit_code, Some(expected_code), "{error}, {path}, {location}");
        }
    }
}
