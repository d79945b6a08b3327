//! Enforces the time limit of a task by this node's clock.
//!
//! Normally the coordinators stop a task at its limit. If none is reachable, the shim does: it
//! sends the stop signal, and kills the ranks after the job's grace period.

use super::run::Shim;
use super::task::RunningTask;
use yard_agent_sys as sys;
use yard_common::ExitCause;

/// The shim adds this margin to the time limit, so that the coordinators stop the task first.
/// Without the margin, the shim would be first, because it learns of the task's start earlier.
const TIME_LIMIT_MARGIN_MS: u64 = 2_000;

impl Shim {
    /// When the shim must next act on the running task's time limit: send the stop signal or, if
    /// that was already sent, kill the ranks.
    pub(super) fn time_limit_due_at_ms(&self) -> Option<u64> {
        let has_kill_begun = self.journal.recorded_state.kill_reason.is_some() || self.is_killing;
        let is_active = |running_task: &&RunningTask| {
            running_task.failure.is_none()
                && running_task.kill_at_ms.is_none()
                && !running_task.have_main_processes_exited()
        };
        let running_task =
            self.running_task.as_ref().filter(is_active).filter(|_| !has_kill_begun)?;
        // If the stop signal was already sent, wait for the grace period too. After that period,
        // the agent normally orders the kill. The shim does not wait for the order, since the agent
        // may have died.
        let grace_ms = match (self.journal.recorded_state.has_sent_stop_signal, &self.sandbox) {
            (true, Some(sandbox)) => sandbox.launch.stop.grace_ms,
            (true, None) | (false, _) => 0,
        };
        let limit_ms = self.time_limit_ms?.saturating_add(TIME_LIMIT_MARGIN_MS);
        let limit_at_ms = running_task.started_at_ms.saturating_add(limit_ms);
        // A stop that waits for a checkpoint may delay the signal beyond the limit.
        let signal_at_ms = limit_at_ms.max(self.stop_signal_due_at_ms.unwrap_or(0));
        Some(signal_at_ms.saturating_add(grace_ms))
    }

    /// Stops the running task if it has exceeded its time limit, or kills it after the grace
    /// period.
    pub(super) fn enforce_time_limit(&mut self) {
        let now_ms = sys::boot_clock_ms();
        if self.time_limit_due_at_ms().is_none_or(|due_at_ms| now_ms < due_at_ms) {
            return;
        }
        let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox) else {
            return;
        };
        if self.journal.recorded_state.has_sent_stop_signal {
            running_task.kill_at_ms = Some(now_ms);
            return;
        }
        let failed_rank = None;
        running_task.failure = Some((ExitCause::TimedOut, failed_rank));
        running_task.send_stop_signal(sandbox);
        running_task.kill_at_ms = Some(now_ms.saturating_add(sandbox.launch.stop.grace_ms));
    }
}
