//! The time limit of a task, by this machine's clock.
//!
//! The coordinator ends a task at its limit. While none can be reached, the shim does: it asks the
//! ranks to stop, and kills them after the same grace.

use super::run::Shim;
use super::task::Running;
use yard_agent_sys as sys;
use yard_common::ExitCause;

/// How long the coordinator, which hears of a start a moment later, gets to end a task itself.
const COORDINATOR_MS: u64 = 2_000;

impl Shim {
    /// When the task that runs is ended for having run too long.
    pub(super) fn time_limit_due_ms(&self) -> Option<u64> {
        let is_open = self.journal.history.killing.is_none() && !self.is_killing;
        let goes_on = |running: &&Running| {
            running.blame.is_none() && running.kill_at_ms.is_none() && !running.is_over()
        };
        let running = self.running.as_ref().filter(goes_on).filter(|_| is_open)?;
        // One that was told to stop has its grace, and an agent to see to it unless that is gone.
        let grace_ms = match (self.journal.history.signalled, &self.sandbox) {
            (true, Some(sandbox)) => sandbox.launch.stop.grace_ms,
            (true, None) | (false, _) => 0,
        };
        let limit_ms = self.time_limit_ms?.saturating_add(COORDINATOR_MS);
        // A stop that waits for a checkpoint may go beyond the limit.
        let signal_ms = running.started_ms.saturating_add(limit_ms);
        Some(signal_ms.max(self.signal_by_ms.unwrap_or(0)).saturating_add(grace_ms))
    }

    /// Ends the task that has run for too long.
    pub(super) fn look_at_time_limit(&mut self) {
        let now_ms = sys::boot_ms();
        if self.time_limit_due_ms().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) else { return };
        if self.journal.history.signalled {
            running.kill_at_ms = Some(now_ms);
            return;
        }
        running.blame = Some((ExitCause::TimedOut, None));
        running.signal(sandbox);
        running.kill_at_ms = Some(now_ms.saturating_add(sandbox.launch.stop.grace_ms));
    }
}
