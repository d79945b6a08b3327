//! Runs `yard prefetch-packages`, which installs a job's Python packages as the job's user, and
//! cleans up after it.

use super::{Prefetch, remove_directory};
use crate::driver::Orphans;
use crate::limits::PREFETCH_MESSAGE_BYTES_MAX;
use crate::staging::packages::PackagesStage;
use crate::staging::secrets::SecretsStage;
use crate::staging::{StageContext, StagedAssignment};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use yard_agent_base::paths::{assignment_tag, spare_tag};
use yard_agent_base::secret_files;
use yard_agent_base::shim_dir::SPARE_SCRATCH_DIR;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_shim::launch::assignment_marker;
use yard_core::agent::AssignmentId;
use yard_runtime::shutdown::CancellationToken;

/// How long processes may take to exit once they are cancelled or killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to check whether killed processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Installs the packages into the node's cache. The caller must call [`clean_up`] afterwards.
pub(super) async fn install(prefetch: &Prefetch, staged: &StagedAssignment) -> Result<(), String> {
    // The URL of a private index may refer to a secret.
    prefetch.fetch_stage(&SecretsStage, staged).await?;
    prefetch.fetch_stage(&PackagesStage, staged).await?;
    let request = Subprogram::PrefetchPackages { directory: staged.shim_dir.clone() };
    let mut command = Command::from(request.command(&staged.context.agent_executable));
    command.kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child =
        command.spawn().map_err(|error| format!("cannot start the installation: {error}"))?;
    // `yard prefetch-packages` exits when its stdin is closed, so dropping `stdin` cancels it.
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let read_messages = async { tokio::join!(read_last_line(stdout), read_last_line(stderr)) };
    let messages = prefetch.release.run_until_cancelled(read_messages).await;
    drop(stdin);
    let status = timeout(EXIT_TIMEOUT, child.wait()).await;
    if status.is_ok_and(|status| status.is_ok_and(|status| status.success())) {
        return Ok(());
    }
    // `yard prefetch-packages` writes the reason for its failure to stdout. The package installer
    // that it runs writes to stderr.
    let (reason, installer_message) = messages.unwrap_or_default();
    let reason = if reason.is_empty() { "the installation was killed".into() } else { reason };
    // The installer's message may quote a secret.
    let may_log_message = staged.launch.secrets.is_empty() && !installer_message.is_empty();
    Err(if may_log_message { format!("{reason}: {installer_message}") } else { reason })
}

/// Kills the remaining processes of an installation, and removes its cgroup, its secrets and its
/// scratch directory.
pub(super) async fn clean_up(context: &StageContext, id: AssignmentId, stop: &CancellationToken) {
    let settings = &context.driver.node_settings;
    let cgroup = settings.cgroups().cgroup_named(&spare_tag(id));
    let marker = assignment_marker(settings, &assignment_tag(id));
    let mut orphans = Orphans::new(cgroup, marker, /* main_processes */ Vec::new());
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while !orphans.kill_remaining() {
        if Instant::now() >= deadline {
            tracing::warn!(assignment = %id, "killed processes of a prefetch have not exited");
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    let data_dir = context.paths.root().to_path_buf();
    if let Err(error) = spawn_blocking(move || secret_files::remove(&data_dir, id)).await {
        tracing::warn!(%error, "the removal of a job's secrets was interrupted");
    }
    remove_directory(context.paths.spare_dir(id).join(SPARE_SCRATCH_DIR), stop).await;
}

/// Reads a pipe until it is closed, and returns its last line.
async fn read_last_line(pipe: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut pipe) = pipe else { return String::new() };
    let mut tail = Vec::new();
    let mut buffer = vec![0; PREFETCH_MESSAGE_BYTES_MAX];
    while let Ok(len @ 1..) = pipe.read(&mut buffer).await {
        tail.extend_from_slice(&buffer[..len]);
        tail.drain(..tail.len().saturating_sub(PREFETCH_MESSAGE_BYTES_MAX));
    }
    String::from_utf8_lossy(&tail).trim_end().lines().next_back().unwrap_or_default().into()
}
