//! Distinguishes a shutdown of the node from a stop of the agent alone. Both send the same signal.
//!
//! For any shutdown (power-off, reboot, halt, kexec or soft reboot), systemd stops all services and
//! then starts `shutdown.target`. This module checks for the systemd job that starts this target.
//! The job is queued before the first service is signaled, and remains queued until the last one
//! has exited.
//!
//! The alternatives are unreliable: `systemctl is-system-running` does not report a shutdown if the
//! boot never completed, and the file that `shutdown +5` writes is a schedule that can be
//! cancelled. Without systemd, every stop counts as a stop of the agent alone.

use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::time::timeout;

/// The timeout of `systemctl`. It is short, because the shutdown waits for this process.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the node is shutting down.
pub(crate) async fn is_in_progress() -> bool {
    let mut command = Command::new("systemctl");
    command.args(["list-jobs", "--full", "--no-legend", "--no-pager"]);
    command.stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    match timeout(SYSTEMCTL_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => has_shutdown_job(&String::from_utf8_lossy(&output.stdout)),
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Whether the output of `systemctl list-jobs` (id, unit, type, state) contains a shutdown job.
fn has_shutdown_job(job_list: &str) -> bool {
    job_list.lines().any(|line| {
        let mut columns = line.split_whitespace().skip(1);
        columns.next() == Some("shutdown.target") && columns.next() == Some("start")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shutdown_is_distinguished_from_a_stop() {
        // The output of systemd 252 at the moment when a service is signaled.
        let list_during_shutdown = "19 final.target             start waiting\n\
                    20 shutdown.target          start waiting\n\
                    18 systemd-poweroff.service start waiting\n\
                    25 yard-agent.service       stop  running\n\
                    17 poweroff.target          start waiting\n";
        assert!(has_shutdown_job(list_during_shutdown));
        let lists_without_shutdown = [
            "",
            "No jobs running.\n",
            "10 yard-agent.service restart running\n1  multi-user.target  start   waiting\n",
            // Starting any service queues a stop job for `shutdown.target`.
            "2012 shutdown.target stop waiting\n",
            "2013 my-shutdown.target start waiting\n",
        ];
        for job_list in lists_without_shutdown {
            assert!(!has_shutdown_job(job_list), "{job_list}");
        }
    }
}
