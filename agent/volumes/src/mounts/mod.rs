//! The volumes of jobs on this node. Jobs with identical settings share one mount, which is removed
//! when its last *consumer* releases it. A consumer is an assignment, named by its tag (such as
//! `57-0`), or a temporary mount. Each job sees the volume at its own path, in its own mount
//! namespace. A volume's *client* is the program that mounts it, such as `mount.nfs` or rclone.
//!
//! ```text
//! /run/yard/<agent>/volumes/   a tmpfs, so that credentials never reach a disk
//!   <key>/                     one mounted volume; see `mount_key` for the key
//!     at                       the mount point
//!     uses/57-0                one file per consumer; it contains the volume's path in that job
//!     what                     the volume's spec, without its credentials
//!     said                     the log of its client
//!     running                  describes its running client, including the credentials
//! ```
//!
//! The main submodules:
//!
//! - `kind` has the clients of each kind of volume, and their command lines.
//! - `volume` is the helper program `yard mount-volume`, which mounts and unmounts volumes.
//! - `force_unmount` unmounts a volume whose server does not respond.
//! - `client_log` finds the errors of a client, and `rotation` passes a new secret to a client.
//! - `bind` is the program `yard bind-volumes`, which mounts volumes and directories into a job.
//!
//! **Invariants:** any access to a mount may block forever, so the agent never accesses one itself:
//! a helper process with a deadline does. Mounts and their consumers are tracked only in these
//! directories and in the kernel's mount table, both of which survive agent restarts.

mod bind;
mod client_log;
mod client_record;
mod force_unmount;
mod kind;
mod mount_point;
pub mod mount_table;
mod rotation;
mod uploads;
mod volume;

pub use bind::{BindList, BindMount, BindSource, MountFailure, main as bind_main};
pub use client_log::{ClientError, client_errors, failed_upload_messages};
pub use client_record::known_client_defect;
pub use kind::{VOLUME_KINDS, find_kind};
pub use rotation::{RotationOutcome, rotate_secret};
pub use uploads::{PendingUploads, cached_files_pending_upload, files_pending_upload};
pub use volume::{
    CONSUMERS_DIR, Capacity, HelperRequest, MOUNT_POINT_DIR, MountRequest, PROBLEM_UNRESPONSIVE,
    SPEC_FILE, VolumeOperation, main as volume_main,
};

use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use yard_agent_base::paths::{Paths, parse_assignment_tag};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_base::process;
use yard_agent_base::subprogram::Subprogram;
use yard_core::launch::MountSpec;
use yard_runtime::digest::Sha256;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::mounts";

/// The file in a shim's directory that lists the job's mounts.
pub const BIND_LIST_FILE: &str = "volumes";
/// The directory in which a job sees its volumes whose mount path is relative. It is below the
/// job's scratch directory.
pub const JOB_MOUNT_ROOT_DIR: &str = "mounts";

/// The consumer name that stands in for a volume without consumers, so that such a volume can be
/// released too. The name cannot collide with an assignment's tag.
const NO_CONSUMER: &str = "nobody";

/// The timeout of a mount.
pub const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a probe of a mounted volume. A server that exceeds it counts as unresponsive.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unmount may take before it is forced.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a flush with pending uploads waits for a failing server to recover, or for a rotated
/// secret to arrive.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the server is probed during that wait.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of a flush. The caller may cancel it earlier.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(900);
/// A helper process kills itself this long after its timeout, in case the agent has died.
const SELF_KILL_MARGIN: Duration = Duration::from_secs(5);

/// Mounts a volume, unless it is already mounted. `yard_executable` is run as the helper. Returns
/// `None` after [`MOUNT_TIMEOUT`].
///
/// # Errors
/// The mount client's error, and how to fix it.
pub async fn mount(
    yard_executable: &Path,
    request: &HelperRequest,
) -> Option<Result<(), MountFailure>> {
    run_helper(yard_executable, request, MOUNT_TIMEOUT).await.map(|result| result.map(drop))
}

/// Waits until the server has received all data that jobs have written to the volume in
/// `directory`. The volume is probed first, and the flush fails if the probe does. While uploads
/// are pending, a failed probe is retried for up to `RECOVERY_TIMEOUT`. Cancel-safe.
///
/// # Errors
/// Why some writes may be missing on the server.
pub async fn flush_volume(yard_executable: &Path, directory: &str) -> Result<(), String> {
    let request_for = |operation| HelperRequest {
        directory: directory.into(),
        consumer: String::new(),
        operation,
    };
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let probe_outcome =
            run_helper(yard_executable, &request_for(VolumeOperation::Probe), PROBE_TIMEOUT).await;
        let reason = match probe_outcome {
            Some(Ok(_)) => break,
            Some(Err(failure)) => format!("the volume {}", failure.reason),
            None => "the volume's server does not respond".to_string(),
        };
        if Instant::now() > deadline || files_pending_upload(directory).is_empty() {
            return Err(reason);
        }
        sleep(RECOVERY_POLL_INTERVAL).await;
    }
    let flush_result =
        run_helper(yard_executable, &request_for(VolumeOperation::Flush), FLUSH_TIMEOUT).await;
    let flush_result = flush_result.unwrap_or_else(|| {
        Err("timed out flushing writes to the volume's server".to_string().into())
    });
    flush_result.map(drop).map_err(|failure| failure.reason)
}

/// Removes `consumer` from the volume in `directory`, and unmounts the volume if it has no other
/// consumer. The unmount is forced if a normal one times out, or immediately if `is_unresponsive`.
pub async fn release_volume(
    yard_executable: &Path,
    directory: &str,
    consumer: &str,
    is_unresponsive: bool,
) {
    let request_for = |operation| HelperRequest {
        directory: directory.into(),
        consumer: consumer.into(),
        operation,
    };
    let graceful_outcome = if is_unresponsive {
        None
    } else {
        let request = request_for(VolumeOperation::Release { is_forced: false });
        run_helper(yard_executable, &request, UNMOUNT_TIMEOUT).await
    };
    let outcome = match graceful_outcome {
        None => {
            let request = request_for(VolumeOperation::Release { is_forced: true });
            run_helper(yard_executable, &request, UNMOUNT_TIMEOUT).await
        }
        outcome => outcome,
    };
    match outcome {
        Some(Ok(_)) => {}
        Some(Err(MountFailure { reason, .. })) => {
            tracing::warn!(target: LOG_TARGET, directory, why = reason, "cannot unmount a volume");
        }
        None => tracing::warn!(target: LOG_TARGET, directory, "volume unmount timed out"),
    }
}

/// Lists the (volume directory, consumer) pairs of an agent. A volume without consumers is listed
/// with [`NO_CONSUMER`].
fn list_consumers(paths: &Paths) -> Vec<(String, String)> {
    let list_entries = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    let mut pairs = Vec::new();
    for volume_dir in list_entries(&paths.volume_mounts()).map(|entry| entry.path()) {
        let mut consumers: Vec<_> =
            list_entries(&volume_dir.join(CONSUMERS_DIR)).map(|entry| entry.file_name()).collect();
        if consumers.is_empty() {
            consumers.push(NO_CONSUMER.into());
        }
        let directory = volume_dir.to_string_lossy().into_owned();
        for consumer in consumers {
            pairs.push((directory.clone(), consumer.to_string_lossy().into_owned()));
        }
    }
    pairs
}

/// Releases the volumes of consumers that this agent does not know, such as assignments from before
/// its data directory was lost or restored. Also deletes leftover caches.
pub async fn clean_up_leftovers(paths: &Paths, yard_executable: &Path) {
    for (directory, consumer) in list_consumers(paths) {
        if parse_assignment_tag(&consumer).is_none_or(|id| !paths.shim_dir(id).exists()) {
            let is_unresponsive = false;
            release_volume(yard_executable, &directory, &consumer, is_unresponsive).await;
        }
    }
    let paths = paths.clone();
    // Deleting large caches may take long.
    let _ = tokio::task::spawn_blocking(move || kind::remove_unlinked_caches(&paths)).await;
}

/// Force-unmounts all of the agent's volumes. The caller must first ensure that the agent and its
/// jobs have exited.
pub fn unmount_all(paths: &Paths) {
    for (directory, consumer) in list_consumers(paths) {
        let request = HelperRequest {
            directory,
            consumer,
            operation: VolumeOperation::Release { is_forced: true },
        };
        if let Err(MountFailure { reason, .. }) = request.execute() {
            tracing::warn!(
                target: LOG_TARGET,
                volume = request.directory,
                why = reason,
                "cannot unmount a volume"
            );
        }
    }
}

/// The result of a helper process; `None` if it timed out or was killed. Only a probe returns a
/// capacity.
pub type HelperResult = Option<Result<Option<Capacity>, MountFailure>>;

/// Executes a request in a helper process, which is killed after `time_limit`. Does not wait for a
/// killed helper to exit.
async fn run_helper(
    yard_executable: &Path,
    request: &HelperRequest,
    time_limit: Duration,
) -> HelperResult {
    let should_await_exit = false;
    run_helper_with_options(yard_executable, request, time_limit, should_await_exit).await
}

/// Executes a request in a helper process, which is killed after `time_limit`. If
/// `should_await_exit`, also waits for the killed helper to exit. That may take long, because a
/// process that is blocked on a hung server may not exit even after `SIGKILL`.
pub async fn run_helper_with_options(
    yard_executable: &Path,
    request: &HelperRequest,
    time_limit: Duration,
    should_await_exit: bool,
) -> HelperResult {
    let time_limit_s = (time_limit + SELF_KILL_MARGIN).as_secs();
    let mut command =
        Command::from(Subprogram::MountVolume { time_limit_s }.command(yard_executable));
    command.process_group(0).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => return Some(Err(format!("cannot start the mount helper: {error}").into())),
    };
    let process_group = child.id().and_then(|id| i32::try_from(id).ok());
    let request_bytes = minicbor::to_vec(request).expect("writing to memory does not fail");
    let mut helper_output = pin!(async {
        if let Some(mut stdin) = child.stdin.take() {
            // If the helper exits without reading, its stderr explains why.
            let _ = stdin.write_all(&request_bytes).await;
        }
        child.wait_with_output().await
    });
    match timeout(time_limit, helper_output.as_mut()).await {
        Ok(Ok(output)) if output.status.success() => {
            Some(Ok(Capacity::parse(&String::from_utf8_lossy(&output.stdout))))
        }
        // A signal killed the helper, for example when its own timeout expired.
        Ok(Ok(output)) if output.status.code().is_none() => None,
        Ok(Ok(output)) => {
            let reason = String::from_utf8_lossy(&output.stderr).trim().to_string();
            Some(Err(MountFailure {
                reason,
                is_job_fault: output.status.code() == Some(EXIT_JOB_ERROR.into()),
            }))
        }
        Ok(Err(error)) => Some(Err(error.to_string().into())),
        Err(_) => {
            // Kill the whole process group, which includes the client.
            if let Some(process_group) = process_group {
                process::send_signal(-process_group, nix::libc::SIGKILL);
            }
            if should_await_exit {
                let _ = helper_output.await;
            }
            None
        }
    }
}

#[cfg(test)]
mod tests;

/// The name of the cgroup of mount clients. It is outside the agent's systemd unit, so that clients
/// outlive the agent.
pub const MOUNT_CLIENT_CGROUP: &str = "volumes";

/// The name of a volume's directory: a hash of everything that jobs must have in common to share a
/// mount. If only one user may use the mount, `exclusive_owner` is that user's uid and gid. If only
/// one consumer may use it, `exclusive_consumer` is that consumer's name.
pub fn mount_key(
    spec: &MountSpec,
    credentials: Option<&str>,
    (exclusive_owner, exclusive_consumer): (Option<(u32, u32)>, Option<String>),
) -> String {
    let MountSpec { kind, source, options, secret, read_only, reachability_capability, .. } = spec;
    // Two workspaces must not share a mount even if their secrets are equal now: one of them may
    // rotate its secret. `reachability_capability` keeps them apart. It is the name under which a
    // node reports that it can reach the volume, and is derived in part from the secret's
    // workspace.
    let settings = (
        kind,
        source,
        options,
        secret,
        read_only,
        secret.as_ref().and(reachability_capability.as_ref()),
    );
    let mut hash = Sha256::default();
    hash.update(
        &minicbor::to_vec((settings, (exclusive_owner, exclusive_consumer)))
            .expect("writing to memory does not fail"),
    );
    hash.update(credentials.unwrap_or_default().as_bytes());
    yard_runtime::digest::hex(&hash.finish()[..16])
}
