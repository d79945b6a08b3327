//! The volumes of jobs on this node. Jobs with identical settings share one mount, which is removed
//! with its last user. Each job sees the volume at its own path, in its own mount namespace.
//!
//! ```text
//! /run/yard/<agent>/volumes/   a tmpfs, so that credentials never reach a disk
//!   <key>/at                   the mount point
//!         uses/57-0            one file per user, which holds the volume's path in that job
//!         what                 the volume's spec, without its credentials
//!         said                 the log of its client
//!         running              the record of its client, with its credentials
//! ```
//!
//! - `kind` has the client programs of each kind of volume, and their command lines.
//! - `volume` mounts and unmounts: the helper program `yard mount-volume`.
//! - `force` unmounts a volume whose server does not respond.
//! - `client_log` finds the errors of a client, and `rotation` passes it a new key.
//! - `bind` mounts volumes and other directories into a job: the program `yard bind-volumes`.
//!
//! **Invariants:** any access to a mount may block forever, so the agent never makes one: each
//! access is a helper process with a deadline. These directories and the kernel's mount table are
//! the only record of mounts and their users, so that record survives agent restarts.

mod bind;
mod client_log;
mod force;
mod kind;
mod mount_point;
mod rotation;
mod running;
pub mod table;
mod uploads;
mod volume;

pub use bind::{Bind, Binds, Failure, Source, main as bind_main};
pub use client_log::{ClientError, client_errors, failed_uploads};
pub use kind::{KINDS, kind_of};
pub use rotation::{Rotation, rotate};
pub use running::limitation;
pub use uploads::{Uploads, pending_files};
pub use volume::{
    Capacity, HelperRequest, MountRequest, Operation, SPEC_FILE, UNRESPONSIVE, main as volume_main,
};

use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use yard_agent_base::paths::{Paths, from_tag};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_base::process;
use yard_core::launch::MountSpec;
use yard_runtime::digest::Sha256;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::mounts";

/// The file in a shim's directory that lists the job's mounts.
pub const BINDS: &str = "volumes";
/// The directory, below the job's scratch directory, for volumes without an absolute path.
pub const ROOT: &str = "mounts";

/// The placeholder user of a volume that has none. It collides with no assignment's tag.
const NO_USER: &str = "nobody";

/// The timeout of a mount.
pub const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a probe of a mounted volume. A server that exceeds it counts as unresponsive.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unmount may take before it is forced.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a flush with pending uploads waits for a failing server to recover, or for a rotated
/// key to arrive; and the interval of its probes.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The timeout of a flush. The caller may cancel it earlier.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(900);
/// A helper kills itself this long after its timeout, in case the agent has died.
const SELF_KILL_MARGIN: Duration = Duration::from_secs(5);

/// Mounts a volume, unless it is already mounted. Returns `None` after [`MOUNT_TIMEOUT`].
///
/// # Errors
/// The mount client's error, and how to fix it.
pub async fn mount(program: &Path, order: &HelperRequest) -> Option<Result<(), Failure>> {
    run_helper(program, order, MOUNT_TIMEOUT).await.map(|outcome| outcome.map(drop))
}

/// Waits until the server has all that jobs have written, unless it is unresponsive. Cancel-safe.
///
/// # Errors
/// Why some writes may be missing on the server.
pub async fn flush(program: &Path, directory: &str) -> Result<(), String> {
    let order = |task| HelperRequest { directory: directory.into(), user: String::new(), task };
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let why = match run_helper(program, &order(Operation::Probe), PROBE_TIMEOUT).await {
            Some(Ok(_)) => break,
            Some(Err(failure)) => format!("the volume {}", failure.why),
            None => "the volume's server does not respond".to_string(),
        };
        if Instant::now() > deadline || pending_files(directory).is_empty() {
            return Err(why);
        }
        sleep(RECOVERY_POLL_INTERVAL).await;
    }
    let flushed = run_helper(program, &order(Operation::Flush), FLUSH_TIMEOUT).await;
    let flushed = flushed.unwrap_or_else(|| {
        Err("timed out flushing writes to the volume's server".to_string().into())
    });
    flushed.map(drop).map_err(|failure| failure.why)
}

/// Releases a volume, and unmounts it if it has no other user. If `is_unresponsive`, the unmount is
/// forced immediately.
pub async fn release(program: &Path, directory: &str, user: &str, is_unresponsive: bool) {
    let order = |is_forced| HelperRequest {
        directory: directory.into(),
        user: user.into(),
        task: Operation::Release { is_forced },
    };
    let graceful = if is_unresponsive {
        None
    } else {
        run_helper(program, &order(false), UNMOUNT_TIMEOUT).await
    };
    let outcome = match graceful {
        None => run_helper(program, &order(true), UNMOUNT_TIMEOUT).await,
        outcome => outcome,
    };
    match outcome {
        Some(Ok(_)) => {}
        Some(Err(Failure { why, .. })) => {
            tracing::warn!(target: LOG_TARGET, directory, why, "cannot unmount a volume");
        }
        None => tracing::warn!(target: LOG_TARGET, directory, "volume unmount timed out"),
    }
}

/// Lists the (volume directory, user) pairs of an agent. A leftover volume is listed with
/// [`NO_USER`].
fn uses(paths: &Paths) -> Vec<(String, String)> {
    let list = |path: &Path| std::fs::read_dir(path).into_iter().flatten().flatten();
    let volumes = list(&paths.volumes()).map(|entry| entry.path());
    let uses = volumes.flat_map(|volume| {
        let users = list(&volume.join("uses")).map(|entry| entry.file_name());
        let mut users: Vec<_> = users.collect();
        if users.is_empty() {
            users.push(NO_USER.into());
        }
        let volume = volume.to_string_lossy().into_owned();
        users.into_iter().map(move |user| (volume.clone(), user.to_string_lossy().into_owned()))
    });
    uses.collect()
}

/// Releases the volumes of assignments that this agent does not know, because its data directory
/// was lost or restored. Also deletes leftover caches.
pub async fn sweep(paths: &Paths, program: &Path) {
    for (volume, user) in uses(paths) {
        if from_tag(&user).is_none_or(|id| !paths.shim(id).exists()) {
            release(program, &volume, &user, false).await;
        }
    }
    let paths = paths.clone();
    // Deleting large caches may take long.
    let _ = tokio::task::spawn_blocking(move || kind::sweep(&paths)).await;
}

/// Force-unmounts all volumes of an agent whose processes have all exited.
pub fn unmount_all(paths: &Paths) {
    for (directory, user) in uses(paths) {
        let order = HelperRequest { directory, user, task: Operation::Release { is_forced: true } };
        if let Err(Failure { why, .. }) = order.execute() {
            tracing::warn!(
                target: LOG_TARGET,
                volume = order.directory,
                why,
                "cannot unmount a volume"
            );
        }
    }
}

/// The result of a helper process; `None` if it timed out or was killed.
pub type TaskOutcome = Option<Result<Option<Capacity>, Failure>>;

/// Executes an order in a helper process, which is killed after `time_limit`.
async fn run_helper(program: &Path, order: &HelperRequest, time_limit: Duration) -> TaskOutcome {
    run_helper_with(program, order, time_limit, false).await
}

/// Executes an order in a helper process, which is killed after `time_limit`. If `awaits_exit`,
/// also waits for the killed helper to exit: it may ignore the signal while its server hangs.
pub async fn run_helper_with(
    program: &Path,
    order: &HelperRequest,
    time_limit: Duration,
    awaits_exit: bool,
) -> TaskOutcome {
    let mut command = Command::new(program);
    command.arg("mount-volume").arg((time_limit + SELF_KILL_MARGIN).as_secs().to_string());
    command.env_clear().current_dir("/").process_group(0).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Ok(child) => child,
        Err(error) => return Some(Err(format!("cannot start the mount helper: {error}").into())),
    };
    let group = child.id().and_then(|id| i32::try_from(id).ok());
    let bytes = minicbor::to_vec(order).expect("writing to memory does not fail");
    let mut running = pin!(async {
        if let Some(mut input) = child.stdin.take() {
            // If the helper exits without reading, its stderr explains why.
            let _ = input.write_all(&bytes).await;
        }
        child.wait_with_output().await
    });
    match timeout(time_limit, running.as_mut()).await {
        Ok(Ok(output)) if output.status.success() => {
            Some(Ok(Capacity::read(&String::from_utf8_lossy(&output.stdout))))
        }
        // A signal killed the helper, such as its own timeout.
        Ok(Ok(output)) if output.status.code().is_none() => None,
        Ok(Ok(output)) => {
            let why = String::from_utf8_lossy(&output.stderr).trim().to_string();
            Some(Err(Failure {
                why,
                is_job_fault: output.status.code() == Some(EXIT_JOB_ERROR.into()),
            }))
        }
        Ok(Err(error)) => Some(Err(error.to_string().into())),
        Err(_) => {
            // Kill the whole group, which includes the client.
            group.iter().for_each(|group| process::send(-group, nix::libc::SIGKILL));
            if awaits_exit {
                let _ = running.await;
            }
            None
        }
    }
}

#[cfg(test)]
mod tests;

/// The cgroup of mount clients, which outlive the agent's systemd unit.
pub const CLIENT_CGROUP: &str = "volumes";

/// The name of a volume's directory: a hash of everything that jobs must have in common to share a
/// mount. `exclusive_to` holds the account and the assignment, if the mount is limited to one.
pub fn mount_key(
    spec: &MountSpec,
    credentials: Option<&str>,
    exclusive_to: (Option<(u32, u32)>, Option<String>),
) -> String {
    let MountSpec { kind, source, options, secret, read_only, answers, .. } = spec;
    // `answers` depends on the workspace of the secret. Two workspaces must not share a mount even
    // if their keys are equal now: one of them may rotate its key.
    let settings =
        (kind, source, options, secret, read_only, secret.as_ref().and(answers.as_ref()));
    let mut hash = Sha256::default();
    hash.update(
        &minicbor::to_vec((settings, exclusive_to)).expect("writing to memory does not fail"),
    );
    hash.update(credentials.unwrap_or_default().as_bytes());
    hash.finish()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
}
