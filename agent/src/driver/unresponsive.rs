//! Handles shims that do not complete an ordered kill.
//!
//! A shim cannot respond if its user has stopped it, or if it or a child that it is spawning is
//! blocked on a hung network share. So the agent kills the assignment's other processes itself,
//! whatever the reason for the kill: a stop order, an expired lease or a full disk. That often
//! unblocks the shim. If not, the shim is killed too, and cleaned up like any dead shim.

use super::event_loop::EventLoop;
use yard_agent_base::cgroup::Cgroup;
use yard_agent_base::process;
use yard_agent_sys as sys;
use yard_common::limits::{KILL_LOOK_MS_MAX, STUCK_MS};

/// How long a shim has to complete a kill before the agent steps in, in milliseconds.
const KILL_GRACE_MS: u64 = 1_000;
/// A responsive shim reports stuck processes after `STUCK_MS`. One that sends nothing for this long
/// is unresponsive.
const UNRESPONSIVE_MS: u64 = STUCK_MS + 2_000;
/// The timeout for a shim that has reported stuck processes, which it repeats once a minute.
const UNRESPONSIVE_AFTER_STUCK_MS: u64 = 60_000 + UNRESPONSIVE_MS;

/// How long a kill has taken, as seen from outside of the shim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KillProgress {
    /// The time of the kill order, or of the shim's last message since then.
    last_activity_ms: u64,
    /// Whether the shim has reported stuck processes. Any other message may predate the kill order.
    has_reported_stuck: bool,
    next_check_ms: u64,
}

/// What the agent is to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KillTarget {
    /// The ranks.
    Ranks,
    /// The shim as well.
    Shim,
}

impl KillProgress {
    /// Starts tracking a kill that is ordered at `now_ms`.
    pub(super) fn new(now_ms: u64) -> KillProgress {
        KillProgress {
            last_activity_ms: now_ms,
            has_reported_stuck: false,
            next_check_ms: now_ms + KILL_GRACE_MS,
        }
    }

    /// Records a message from the shim, and whether it reports stuck processes.
    pub(super) fn on_message(&mut self, reports_stuck: bool, now_ms: u64) {
        self.last_activity_ms = now_ms;
        self.has_reported_stuck |= reports_stuck;
    }

    /// When [`KillProgress::poll`] is next due.
    pub(super) fn due_ms(&self) -> u64 {
        self.next_check_ms
    }

    /// Returns what the agent must kill now, if a check is due.
    pub(super) fn poll(&mut self, now_ms: u64) -> Option<KillTarget> {
        if now_ms < self.next_check_ms {
            return None;
        }
        self.next_check_ms = now_ms + KILL_LOOK_MS_MAX;
        let timeout_ms =
            if self.has_reported_stuck { UNRESPONSIVE_AFTER_STUCK_MS } else { UNRESPONSIVE_MS };
        let is_unresponsive = now_ms >= self.last_activity_ms + timeout_ms;
        Some(if is_unresponsive { KillTarget::Shim } else { KillTarget::Ranks })
    }
}

impl EventLoop {
    /// Completes the kills that shims have not completed in time.
    pub(super) fn kill_unresponsive(&mut self) {
        let now_ms = sys::boot_ms();
        let due = self.shims.iter_mut().filter_map(|(id, shim)| {
            let target = shim.poll_kill(now_ms)?;
            // Without a pid, wait until the shim is reconnected or found dead.
            Some((*id, target, shim.pid()?))
        });
        for (id, target, pid) in due.collect::<Vec<_>>() {
            kill_ranks(&self.group(id, self.orders(id).as_ref()), pid);
            if target == KillTarget::Shim
                && let Some(shim) = self.shims.get_mut(&id)
            {
                let text = format!("its shim does not respond: {}", process::describe(&[pid]));
                process::kill_all(&[pid]);
                if shim.stuck.as_ref() != Some(&text) {
                    tracing::warn!(assignment = %id, text, "killed an unresponsive shim");
                    shim.stuck = Some(text);
                }
            }
        }
    }
}

/// Kills all processes of an assignment except its shim.
fn kill_ranks(group: &Cgroup, shim: i32) {
    group.kill_except(Some(shim));
    if !group.is_available() {
        process::kill_all(&process::descendants(shim));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The time at which `target` is first killed, given the shim's messages: whether each reports
    /// stuck processes, and when it arrives.
    fn first_kill_ms(target: KillTarget, messages: &[(bool, u64)]) -> u64 {
        let mut progress = KillProgress::new(0);
        let mut messages = messages.iter().copied().peekable();
        loop {
            let now_ms = progress.due_ms();
            while let Some((reports_stuck, sent_ms)) =
                messages.next_if(|(_, sent_ms)| *sent_ms <= now_ms)
            {
                progress.on_message(reports_stuck, sent_ms);
            }
            if progress.poll(now_ms) == Some(target) {
                return now_ms;
            }
        }
    }

    #[test]
    fn ranks_are_killed_first_and_the_shim_only_if_it_is_unresponsive() {
        assert_eq!(first_kill_ms(KillTarget::Ranks, &[]), KILL_GRACE_MS);
        assert_eq!(first_kill_ms(KillTarget::Shim, &[]), UNRESPONSIVE_MS);
        assert_eq!(
            first_kill_ms(KillTarget::Shim, &[(true, 5_000)]),
            5_000 + UNRESPONSIVE_AFTER_STUCK_MS
        );
        assert_eq!(first_kill_ms(KillTarget::Shim, &[(false, 1_000)]), 1_000 + UNRESPONSIVE_MS);
        let mut progress = KillProgress::new(7);
        assert_eq!(progress.poll(7 + KILL_GRACE_MS - 1), None, "the grace period has not expired");
    }
}
