//! Enforces the size limits of logs while no agent is connected. A connected agent enforces them
//! itself.

use super::run::Shim;
use yard_agent_base::logs::{AttemptLogs, enforce_attempt_size_limits};
use yard_agent_base::paths::Paths;
use yard_agent_sys as sys;
use yard_common::limits::LOG_EXPORT_LAG_BYTES_MAX;

/// How often log sizes are checked.
const CHECK_INTERVAL_MS: u64 = 1_000;

impl Shim {
    /// Trims the logs of the running task periodically, unless an agent is connected.
    pub(super) fn enforce_log_limits(&mut self) {
        let (Some(running_task), Some(sandbox)) = (&self.running_task, &self.sandbox) else {
            self.log_check_at_ms = None;
            return;
        };
        if self.journal.agent_connection.is_some() {
            self.log_check_at_ms = None;
            return;
        }
        let now_ms = sys::boot_clock_ms();
        let check_at_ms = *self.log_check_at_ms.get_or_insert(now_ms + CHECK_INTERVAL_MS);
        if now_ms < check_at_ms {
            return;
        }
        self.log_check_at_ms = Some(now_ms + CHECK_INTERVAL_MS);
        if let Some((task, attempt)) =
            sandbox.shim_input.chain.tasks().nth(running_task.position as usize)
        {
            let paths = Paths::new(&sandbox.shim_input.settings.data_directory);
            let logs = AttemptLogs::new(&paths, sandbox.shim_input.assignment.job, task, attempt);
            // Only an agent exports logs to `logs.dir`. Raise the limit, so that the next agent
            // finds the bytes that have not been exported yet.
            let unexported_bytes_max =
                if sandbox.launch.logs.export_dir.is_some() { LOG_EXPORT_LAG_BYTES_MAX } else { 0 };
            enforce_attempt_size_limits(
                &logs,
                sandbox.launch.logs.rank_bytes_max.saturating_add(unexported_bytes_max),
            );
        }
    }
}
