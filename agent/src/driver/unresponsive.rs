//! Unresponsive shims: they were told to end everything, and do not.
//!
//! One that its user has stopped hears nothing. Nor does one that waits for a share that never
//! answers, be it for a child that is about to enter a directory there. So the agent ends what it
//! sees of the assignment by itself, whatever it is to end for: a stop that the coordinator asked
//! for, a lease that ran out, a full disk. That often is what the shim waits for. If not, the shim
//! is ended too, and what it leaves is looked after as for any that died.

use super::event_loop::EventLoop;
use yard_agent_base::cgroup::Group;
use yard_agent_base::process;
use yard_agent_sys as sys;
use yard_common::limits::{KILL_LOOK_MS_MAX, STUCK_MS};

/// How long a shim has to end everything by itself, in milliseconds.
const ALONE_MS: u64 = 1_000;
/// One that hears tells after `STUCK_MS` what does not end. After so long without a word, it hears
/// nothing.
const UNRESPONSIVE_MS: u64 = STUCK_MS + 2_000;
/// The same for one that has told what does not end: it says so again once a minute.
const SILENT_MS: u64 = 60_000 + UNRESPONSIVE_MS;

/// How long a kill has taken, as seen from outside of the shim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KillProgress {
    /// When it was told, or said something last since.
    since_ms: u64,
    /// It has told what does not end. Whatever else it says may have been on its way before.
    has_told: bool,
    next_ms: u64,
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
    /// It is told now.
    pub(super) fn new(now_ms: u64) -> KillProgress {
        KillProgress { since_ms: now_ms, has_told: false, next_ms: now_ms + ALONE_MS }
    }

    /// The shim has said something; `told`: what does not end.
    pub(super) fn hear(&mut self, told: bool, now_ms: u64) {
        self.since_ms = now_ms;
        self.has_told |= told;
    }

    /// When to look next.
    pub(super) fn due_ms(&self) -> u64 {
        self.next_ms
    }

    /// What is to be done now.
    pub(super) fn look(&mut self, now_ms: u64) -> Option<KillTarget> {
        if now_ms < self.next_ms {
            return None;
        }
        self.next_ms = now_ms + KILL_LOOK_MS_MAX;
        let patience_ms = if self.has_told { SILENT_MS } else { UNRESPONSIVE_MS };
        let is_unresponsive = now_ms >= self.since_ms + patience_ms;
        Some(if is_unresponsive { KillTarget::Shim } else { KillTarget::Ranks })
    }
}

impl EventLoop {
    /// Ends what shims were told to end and did not.
    pub(super) fn kill_unresponsive(&mut self) {
        let now_ms = sys::boot_ms();
        let due = self.shims.iter_mut().filter_map(|(id, shim)| {
            let target = shim.look_at_end(now_ms)?;
            // One that nobody is connected to is looked for first.
            Some((*id, target, shim.pid()?))
        });
        for (id, target, pid) in due.collect::<Vec<_>>() {
            end_ranks(&self.group(id, self.orders(id).as_ref()), pid);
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

/// Kills what there is of an assignment beside its shim.
fn end_ranks(group: &Group, shim: i32) {
    group.kill_but(Some(shim));
    if !group.is_there() {
        process::kill_all(&process::descendants(shim));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When something is first done after the shim was told, if it speaks at these times, and
    /// whether of what does not end.
    fn first(target: KillTarget, words: &[(bool, u64)]) -> u64 {
        let mut end = KillProgress::new(0);
        let mut words = words.iter().copied().peekable();
        loop {
            let now_ms = end.due_ms();
            while let Some((told, said_ms)) = words.next_if(|(_, said_ms)| *said_ms <= now_ms) {
                end.hear(told, said_ms);
            }
            if end.look(now_ms) == Some(target) {
                return now_ms;
            }
        }
    }

    #[test]
    fn ranks_are_ended_soon_and_a_shim_when_it_says_nothing() {
        assert_eq!(first(KillTarget::Ranks, &[]), ALONE_MS);
        assert_eq!(first(KillTarget::Shim, &[]), UNRESPONSIVE_MS);
        assert_eq!(first(KillTarget::Shim, &[(true, 5_000)]), 5_000 + SILENT_MS);
        assert_eq!(first(KillTarget::Shim, &[(false, 1_000)]), 1_000 + UNRESPONSIVE_MS);
        let mut end = KillProgress::new(7);
        assert_eq!(end.look(7 + ALONE_MS - 1), None, "it has its time");
    }
}
