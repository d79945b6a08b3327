//! Reboots that a setup script causes: requested with an exit code, or started by the script.

use crate::shutdown;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, SystemTime};
use tokio::process::Command;
use tokio::time::timeout;

/// The exit code with which a script requests a reboot, as in AWS Systems Manager.
pub(super) const REQUEST_EXIT_CODE: i32 = 194;
/// The file in which systemd records a shutdown that `shutdown -r` has scheduled.
const SCHEDULED_SHUTDOWN_FILE: &str = "/run/systemd/shutdown/scheduled";
/// The time limit of a command that [`run_system_command`] runs.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the node is about to shut down: a shutdown has begun, or was scheduled after `since`.
/// The script's exit code cannot show this: `reboot` exits successfully before the shutdown starts.
pub(super) async fn is_pending(since: SystemTime) -> bool {
    let is_systemd_running = Path::new("/run/systemd/system").is_dir();
    if !is_systemd_running {
        return false;
    }
    let schedule_mtime =
        Path::new(SCHEDULED_SHUTDOWN_FILE).metadata().and_then(|file| file.modified());
    // A shutdown has up to three phases: it is scheduled, it waits for services that delay it, and
    // it is in progress. Checking them in that order cannot miss a shutdown that advances
    // meanwhile.
    schedule_mtime.is_ok_and(|scheduled_at| scheduled_at >= since)
        || is_shutdown_delayed().await
        || shutdown::is_in_progress().await
}

/// Runs the node's `reboot_command`. The error text completes the sentence "the setup failed with
/// ...".
pub(super) async fn start(command: &[String], search_path: &str) -> Result<(), String> {
    let Some((program, arguments)) = command.split_first() else {
        return Err("a reboot request, but agent.toml has no reboot_command".into());
    };
    let result =
        run_system_command(Command::new(program).args(arguments).env("PATH", search_path)).await;
    result.map(drop).map_err(|reason| format!("a reboot request, and {program} failed: {reason}"))
}

/// Whether logind has accepted a shutdown, and waits for services that delay it.
async fn is_shutdown_delayed() -> bool {
    let service_and_object = ["org.freedesktop.login1", "/org/freedesktop/login1"];
    let interface_and_property = ["org.freedesktop.login1.Manager", "PreparingForShutdown"];
    let mut command = Command::new("busctl");
    command.arg("get-property").args(service_and_object).args(interface_and_property);
    // `busctl` prints the type of the value, `b` for a boolean, before the value.
    run_system_command(&mut command).await.is_ok_and(|stdout| stdout.trim() == "b true")
}

/// Runs a command with a timeout. Returns its stdout, or why it failed.
pub(crate) async fn run_system_command(command: &mut Command) -> Result<String, String> {
    let output = timeout(COMMAND_TIMEOUT, command.stdin(Stdio::null()).kill_on_drop(true).output());
    let output = output.await.map_err(|_| "timed out")?.map_err(|error| error.to_string())?;
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() {
        Ok(to_text(&output.stdout))
    } else {
        Err(to_text(&output.stderr).lines().last().unwrap_or("no message").into())
    }
}
