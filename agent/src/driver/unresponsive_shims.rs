//! Handles shims that do not complete a kill that the agent has requested.
//!
//! A shim cannot respond if the job's user has suspended it with SIGSTOP. Nor can it respond while
//! a hung network share blocks the shim or a child that the shim is spawning. So the agent itself
//! kills all other processes of the assignment, whatever the reason for the kill: a stop request,
//! an expired lease or an exceeded disk quota. That often unblocks the shim. If not, the shim is
//! killed too, and cleaned up like any dead shim.

use super::event_loop::EventLoop;
use yard_agent_base::cgroup::Cgroup;
use yard_agent_base::process;
use yard_agent_sys as sys;
use yard_common::limits::{KILL_POLL_INTERVAL_MS_MAX, STUCK_AFTER_KILL_MS};

/// How long a shim has to complete a kill before the agent kills the ranks itself.
const KILL_GRACE_MS: u64 = 1_000;
/// A shim that sends no message for this long during a kill is unresponsive. A responsive shim
/// would have reported stuck processes after `STUCK_AFTER_KILL_MS`.
const UNRESPONSIVE_TIMEOUT_MS: u64 = STUCK_AFTER_KILL_MS + 2_000;
/// The longer timeout for a shim that has reported stuck processes, since the shim repeats that
/// report only once a minute.
const UNRESPONSIVE_AFTER_STUCK_TIMEOUT_MS: u64 = 60_000 + UNRESPONSIVE_TIMEOUT_MS;

/// The agent's view of a kill that a shim has not completed yet. Times are by the boot clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PendingKill {
    /// The time of the kill request, or of the shim's last message since then.
    last_activity_at_ms: u64,
    /// Whether the shim has reported stuck processes. Only that message proves that the shim is
    /// handling the kill; any other may predate the request.
    has_reported_stuck: bool,
    next_check_at_ms: u64,
}

/// The processes of an assignment that the agent must kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KillTarget {
    /// All processes except the shim.
    Ranks,
    /// All processes, including the shim.
    RanksAndShim,
}

impl PendingKill {
    /// Starts tracking a kill that is requested at `now_ms`.
    pub(super) fn new(now_ms: u64) -> PendingKill {
        PendingKill {
            last_activity_at_ms: now_ms,
            has_reported_stuck: false,
            next_check_at_ms: now_ms + KILL_GRACE_MS,
        }
    }

    /// Records a message from the shim, and whether it reports stuck processes.
    pub(super) fn on_message(&mut self, reports_stuck: bool, now_ms: u64) {
        self.last_activity_at_ms = now_ms;
        self.has_reported_stuck |= reports_stuck;
    }

    /// When [`PendingKill::poll`] is next due.
    pub(super) fn due_at_ms(&self) -> u64 {
        self.next_check_at_ms
    }

    /// If a check is due, schedules the next one and returns the processes to kill now.
    pub(super) fn poll(&mut self, now_ms: u64) -> Option<KillTarget> {
        if now_ms < self.next_check_at_ms {
            return None;
        }
        self.next_check_at_ms = now_ms + KILL_POLL_INTERVAL_MS_MAX;
        let timeout_ms = if self.has_reported_stuck {
            UNRESPONSIVE_AFTER_STUCK_TIMEOUT_MS
        } else {
            UNRESPONSIVE_TIMEOUT_MS
        };
        let is_unresponsive = now_ms >= self.last_activity_at_ms + timeout_ms;
        Some(if is_unresponsive { KillTarget::RanksAndShim } else { KillTarget::Ranks })
    }
}

impl EventLoop {
    /// Completes the kills that shims have not completed in time.
    pub(super) fn complete_overdue_kills(&mut self) {
        let now_ms = sys::boot_clock_ms();
        let due_kills = self.shims.iter_mut().filter_map(|(id, shim)| {
            let target = shim.poll_kill(now_ms)?;
            // If the shim's pid is unknown, wait until the shim is reconnected or found dead.
            Some((*id, target, shim.pid()?))
        });
        for (id, target, shim_pid) in due_kills.collect::<Vec<_>>() {
            kill_ranks(&self.assignment_cgroup(id, self.read_shim_input(id).as_ref()), shim_pid);
            if target == KillTarget::RanksAndShim
                && let Some(shim) = self.shims.get_mut(&id)
            {
                let description =
                    format!("its shim does not respond: {}", process::describe(&[shim_pid]));
                process::kill_all(&[shim_pid]);
                if shim.stuck_processes.as_ref() != Some(&description) {
                    tracing::warn!(
                        assignment = %id,
                        text = description,
                        "killed an unresponsive shim"
                    );
                    shim.stuck_processes = Some(description);
                }
            }
        }
    }
}

/// Kills all processes of an assignment except its shim.
fn kill_ranks(cgroup: &Cgroup, shim_pid: i32) {
    cgroup.kill_except(Some(shim_pid));
    if !cgroup.has_any_hierarchy() {
        process::kill_all(&process::descendants(shim_pid));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A message from the shim to the agent.
    #[derive(Clone, Copy)]
    struct ShimMessage {
        reports_stuck: bool,
        received_at_ms: u64,
    }

    /// The time at which `target` is first killed, if the kill is requested at time 0.
    fn first_kill_at_ms(target: KillTarget, messages: &[ShimMessage]) -> u64 {
        let mut pending_kill = PendingKill::new(0);
        let mut messages = messages.iter().copied().peekable();
        loop {
            let now_ms = pending_kill.due_at_ms();
            while let Some(message) = messages.next_if(|message| message.received_at_ms <= now_ms) {
                pending_kill.on_message(message.reports_stuck, message.received_at_ms);
            }
            if pending_kill.poll(now_ms) == Some(target) {
                return now_ms;
            }
        }
    }

    #[test]
    fn ranks_are_killed_first_and_the_shim_only_if_it_is_unresponsive() {
        assert_eq!(first_kill_at_ms(KillTarget::Ranks, &[]), KILL_GRACE_MS);
        assert_eq!(first_kill_at_ms(KillTarget::RanksAndShim, &[]), UNRESPONSIVE_TIMEOUT_MS);
        let stuck_report = ShimMessage { reports_stuck: true, received_at_ms: 5_000 };
        assert_eq!(
            first_kill_at_ms(KillTarget::RanksAndShim, &[stuck_report]),
            5_000 + UNRESPONSIVE_AFTER_STUCK_TIMEOUT_MS
        );
        let other_message = ShimMessage { reports_stuck: false, received_at_ms: 1_000 };
        assert_eq!(
            first_kill_at_ms(KillTarget::RanksAndShim, &[other_message]),
            1_000 + UNRESPONSIVE_TIMEOUT_MS
        );
        let requested_at_ms = 7;
        let mut pending_kill = PendingKill::new(requested_at_ms);
        assert_eq!(
            pending_kill.poll(requested_at_ms + KILL_GRACE_MS - 1),
            None,
            "the grace period has not expired"
        );
    }
}
