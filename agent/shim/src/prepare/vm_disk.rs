//! Refuses a job that would save results on the own disk of a pool's VM, since the pool deletes the
//! VM with them. Only the VM knows which shares its image or its setup has mounted.

use super::{Step, StepProgram};
use crate::launch::{Process, Sandbox};
use crate::limits::JOB_DIRECTORY_TIMEOUT_MS;
use std::path::Path;
use yard_agent_base::prepare_error::{EXIT_JOB_ERROR, PrepareError};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_core::launch::OutputDestination;

/// A shell script that exits with `$0` if a path is on a local file system. The arguments are pairs
/// of a job field and its path. The job's user runs it, since a path may have symlinks, or hang.
const CHECK_SCRIPT: &str = r#"
while [ $# -gt 0 ]; do
    field=$1 path=$2 ancestor=$2
    shift 2
    until [ -e "$ancestor" ] || [ "$ancestor" = "${ancestor%/*}" ]; do ancestor=${ancestor%/*}; done
    case $(stat -f -c %T -- "${ancestor:-/}") in
        btrfs|ext2*|f2fs|overlayfs|tmpfs|xfs|zfs) ;;
        *) continue ;;
    esac
    printf 'yard: %s: %s is on the disk of a VM that its pool deletes; %s%s\n' "$field" "$path" \
        'omit the path, so that the cluster stores the files, or choose one on a volume. If the ' \
        'disk outlives the VM, an operator can declare it: yard pool set POOL --needs PATH' >&2
    exit "$0"
done
"#;

pub(super) struct CheckResultPaths;

impl Step for CheckResultPaths {
    fn name(&self) -> &'static str {
        "outputs"
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let launch = &sandbox.launch;
        let Some(shared_paths) = &launch.vm_shared_paths else { return Ok(None) };
        let mut paths = Vec::new();
        for output in &launch.outputs {
            if output.destination != OutputDestination::Cluster {
                paths.push((format!("outputs.{}", output.id), sandbox.output_directory(output)?));
            }
        }
        let scores = launch.worker.as_ref().and_then(|worker| worker.shared_dir());
        paths.extend(scores.map(|path| ("batch.output".into(), path.into())));
        paths
            .extend(launch.logs.export_dir.as_deref().map(|path| ("logs.dir".into(), path.into())));
        let is_shared = |path: &Path| shared_paths.iter().any(|it| path.starts_with(&**it));
        paths.retain(|(_, path)| !is_shared(path) && !sandbox.is_on_volume(path));
        if paths.is_empty() {
            return Ok(None);
        }
        let job_error_code = EXIT_JOB_ERROR.to_string();
        let mut argv = vec!["/bin/sh", "-c", CHECK_SCRIPT, &job_error_code];
        for (field, path) in &paths {
            argv.extend([field, path.to_str().unwrap_or_default()]);
        }
        // The ranks' working directory may not exist yet.
        let workdir = Some(c"/".into());
        Ok(Some(StepProgram {
            process: Process { workdir, ..sandbox.process_outside_image(&argv)? },
            name: "the check of the paths for results",
            timeout_ms: JOB_DIRECTORY_TIMEOUT_MS,
            timeout_message: format!(
                "a path for results did not respond within {}",
                format_duration(JOB_DIRECTORY_TIMEOUT_MS)
            ),
            failure_kind: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_that_leads_to_a_local_file_system_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        // Like a share, `/proc` is on no disk of the node.
        std::os::unix::fs::symlink("/proc", directory.path().join("share")).unwrap();
        for (path, expected_code) in [("share/runs/m", 0), ("runs/m", 65)] {
            let mut shell = std::process::Command::new("/bin/sh");
            shell.env_clear().args([
                "-c",
                CHECK_SCRIPT,
                "65",
                "logs.dir",
                "/proc/logs",
                "outputs.m",
            ]);
            let output = shell.arg(directory.path().join(path)).output().unwrap();
            assert_eq!(output.status.code(), Some(expected_code), "{path}");
        }
    }
}
