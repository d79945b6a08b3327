//! Size limits of output while no agent is there to keep them.

use super::run::Shim;
use yard_agent_base::logs::{AttemptLogs, bound_all};
use yard_agent_base::paths::Paths;
use yard_agent_sys as sys;
use yard_common::limits::LOG_EXPORT_LAG_BYTES_MAX;

/// How often sizes are looked at.
const LOOK_MS: u64 = 1_000;

impl Shim {
    /// Looks at the output of the task that runs, if nobody else does.
    pub(super) fn look_at_output(&mut self) {
        let (Some(running), Some(sandbox)) = (&self.running, &self.sandbox) else {
            self.output_at_ms = None;
            return;
        };
        if self.journal.agent.is_some() {
            self.output_at_ms = None;
            return;
        }
        let now_ms = sys::boot_ms();
        if now_ms < *self.output_at_ms.get_or_insert(now_ms + LOOK_MS) {
            return;
        }
        self.output_at_ms = Some(now_ms + LOOK_MS);
        if let Some((task, attempt)) = sandbox.orders.chain.tasks().nth(running.position as usize) {
            let paths = Paths::new(&sandbox.orders.settings.root);
            let logs = AttemptLogs::new(&paths, sandbox.orders.assignment.job, task, attempt);
            // What is not delivered yet waits for the next agent, as long as the disk can bear it.
            let ahead =
                if sandbox.launch.output.dir.is_some() { LOG_EXPORT_LAG_BYTES_MAX } else { 0 };
            bound_all(&logs, sandbox.launch.output.bytes_max.saturating_add(ahead));
        }
    }
}
