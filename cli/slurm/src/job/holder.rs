//! The *holder* is the command of a job without a script: it only keeps the job's resources
//! allocated. The job's client, `salloc` or `srun`, attaches to it with an exec session.
//!
//! The exec session holds a file lock for as long as it runs, which shows that the client is alive.
//! To release the job, the session stores the client's exit status in a file, and wakes the holder
//! with a signal.

use super::{
    Settings, connect_to_shim, read_pid_file, state_directory, time_limit, write_pid_file,
};
use crate::failure::Failure;
use rustix::process::{Signal, kill_process};
use std::fs::{self, File};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, timeout};
use yard_steps::protocol::Exit;

const LOCK_FILE: &str = "client.lock";
const STATUS_FILE: &str = "status";
/// How long a job with `needs_client` keeps running while no client is attached.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Waits until the job is released or stopped, and returns the status to exit with.
pub(super) async fn hold(settings: &Settings) -> Result<Exit, Failure> {
    let connection = connect_to_shim()?;
    // The job has no batch shell to signal.
    let signal_shell = |_| {};
    let signal_timer = time_limit::send_signal_when_due(connection, settings.signal, signal_shell);
    tokio::select! {
        exit = wait_for_release(settings.needs_client) => exit,
        never = signal_timer => match never {},
    }
}

/// Runs in the exec session. Holds the lock until stdin closes, or until a line with the job's exit
/// status arrives on it.
pub(super) fn attach() -> Result<u8, Failure> {
    let failure = |error: std::io::Error| Failure::io("attach to or release the job", &error);
    let directory = state_directory()?;
    let lock = File::create(directory.join(LOCK_FILE)).map_err(failure)?;
    lock.lock_shared().map_err(failure)?;
    let mut status = String::new();
    if std::io::stdin().read_line(&mut status).map_err(failure)? > 0 {
        fs::write(directory.join(STATUS_FILE), status).map_err(failure)?;
        // Without a pid file, the holder is still starting, and finds the status without a signal.
        let _ = read_pid_file().map(|pid| kill_process(pid, Signal::USR1));
    }
    Ok(0)
}

async fn wait_for_release(needs_client: bool) -> Result<Exit, Failure> {
    let listen = |kind| signal(kind).map_err(|error| Failure::io("handle signals", &error));
    let mut wakeups = listen(SignalKind::user_defined1())?;
    let mut terminations = listen(SignalKind::terminate())?;
    let directory = state_directory()?;
    write_pid_file(std::process::id())?;
    let mut client_seen_at = Instant::now();
    let mut is_stopping = false;
    loop {
        let status = fs::read(directory.join(STATUS_FILE)).unwrap_or_default();
        if let Ok(exit) = serde_json::from_slice(&status) {
            return Ok(exit);
        }
        let is_client_attached =
            File::open(directory.join(LOCK_FILE)).is_ok_and(|lock| lock.try_lock().is_err());
        if is_client_attached {
            client_seen_at = Instant::now();
        }
        if needs_client && client_seen_at.elapsed() > CLIENT_TIMEOUT {
            return Err(Failure::error(
                "the salloc or srun that requested this job has disconnected",
            ));
        }
        // Wait for the steps to exit: their grace period lasts only while this process runs.
        if is_stopping && !cancel_running_steps().await {
            return Ok(Exit::Signal(Signal::TERM.as_raw()));
        }
        let poll_interval = if is_stopping { LOCK_POLL_INTERVAL / 20 } else { LOCK_POLL_INTERVAL };
        tokio::select! {
            _ = timeout(poll_interval, wakeups.recv()) => {}
            _ = terminations.recv() => is_stopping = true,
        }
    }
}

/// Asks all running steps to terminate. Returns whether there were any.
async fn cancel_running_steps() -> bool {
    let Ok(mut connection) = connect_to_shim() else { return false };
    let command = yard_steps::protocol::StepCommand::Cancel;
    let all_steps = None;
    connection.control(all_steps, command).await.is_ok_and(|step_count| step_count > 0)
}
