//! Delivers the checkpoint signal, and keeps it pending until a process handles it.
//!
//! **Invariant:** only a process that handles the signal gets it, and once for each request.

use super::targets::{self, Target};
use super::tree::{self, signal_name};
use nix::libc;
use std::collections::{BTreeMap, BTreeSet};
use yard_agent_base::process;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::format_rounded_duration;
use yard_core::launch::{Finding, Program};

/// The shortest and the longest pause between two attempts to deliver, in milliseconds.
const RETRY_MS: (u64, u64) = (50, 2_000);
/// A process has the handlers of its parent between `fork` and `exec`. So it gets the signal only
/// once it is this old, in milliseconds.
const AGE_MS_MIN: u64 = 100;
/// A clock tick of `/proc`, in milliseconds.
const TICK_MS: u64 = 10;
/// After how long the user is warned that no process handles the signal, in milliseconds.
const WARN_AFTER_MS: u64 = 10_000;
/// How long the other workers are waited for once one has got the signal, in milliseconds.
const STRAGGLERS_MS: u64 = 600_000;
/// An exit this soon after the signal may be its result, in milliseconds.
const KILLED_WITHIN_MS: u64 = 10_000;

/// The checkpoint signal of one task.
#[derive(Debug, Default)]
pub(in crate::shim) struct CheckpointSignal {
    pending: Option<Pending>,
    /// When a process last got the signal.
    sent_ms: Option<u64>,
    /// Whether a warning says that no process handles it.
    has_warned: bool,
}

/// A request whose signal has not reached all its targets.
#[derive(Debug)]
struct Pending {
    since_ms: u64,
    due_ms: u64,
    /// The processes that got the signal, by main process. A completed rank has no entry.
    ranks: BTreeMap<i32, BTreeSet<Target>>,
    /// When the first process got the signal.
    first_sent_ms: Option<u64>,
}

impl CheckpointSignal {
    /// Starts a request to the ranks with these main processes. It replaces a pending one.
    pub(in crate::shim) fn request(&mut self, mains: &[i32]) {
        let now_ms = sys::boot_ms();
        let unanswered = self.pending.take().filter(|pending| pending.first_sent_ms.is_none());
        let since_ms = unanswered.map_or(now_ms, |pending| pending.since_ms);
        let ranks = mains.iter().map(|main| (*main, BTreeSet::new())).collect();
        self.pending = Some(Pending { since_ms, due_ms: now_ms, ranks, first_sent_ms: None });
    }

    /// Drops the pending request: the job has reported a checkpoint.
    pub(in crate::shim) fn cancel(&mut self) {
        self.pending = None;
    }

    /// When [`CheckpointSignal::deliver`] has work to do.
    pub(in crate::shim) fn due_ms(&self) -> Option<u64> {
        self.pending.as_ref().map(|pending| pending.due_ms)
    }

    /// Signals the processes that are ready for the signal. Returns a message for the user, if any.
    pub(in crate::shim) fn deliver(&mut self, signal: i32, program: &Program) -> Option<String> {
        let now_ms = sys::boot_ms();
        let pending = self.pending.as_mut().filter(|pending| now_ms >= pending.due_ms)?;
        if pending.send(signal, program, now_ms) {
            self.sent_ms = Some(now_ms);
        }
        let age_ms = now_ms - pending.since_ms;
        let first_sent_ms = pending.first_sent_ms;
        pending.due_ms = now_ms + (age_ms / 8).clamp(RETRY_MS.0, RETRY_MS.1);
        let Some(first_sent_ms) = first_sent_ms else {
            return (age_ms >= WARN_AFTER_MS).then(|| self.warn(signal)).flatten();
        };
        if pending.ranks.is_empty() || now_ms >= first_sent_ms + STRAGGLERS_MS {
            self.pending = None;
        }
        let cleared = Finding::UNHANDLED_SIGNAL.cleared;
        std::mem::take(&mut self.has_warned)
            .then(|| format!("{cleared} after {}", format_rounded_duration(age_ms)))
    }

    /// A warning for the user, if any, once the task has exited with this status.
    pub(in crate::shim) fn at_exit(&mut self, signal: i32, status: ExitCause) -> Option<String> {
        let is_recent =
            self.sent_ms.is_some_and(|sent_ms| sys::boot_ms() < sent_ms + KILLED_WITHIN_MS);
        let by_signal = [ExitCause::Signaled(signal), ExitCause::Exited(128 + signal)];
        if is_recent && by_signal.contains(&status) {
            return Some(format!(
                "the checkpoint request terminated the job: a process caught checkpoint.signal \
                 ({}), and then exited or forwarded it to a process without a handler. A handler \
                 must keep running, and a shell must call `wait` again after its trap",
                signal_name(signal)
            ));
        }
        self.pending.take().filter(|pending| pending.first_sent_ms.is_none())?;
        self.warn(signal)
    }

    fn warn(&mut self, signal: i32) -> Option<String> {
        let raised = Finding::UNHANDLED_SIGNAL.raised;
        let name = signal_name(signal);
        (!std::mem::replace(&mut self.has_warned, true)).then(|| {
            format!(
                "{raised} ({name}), so a checkpoint request is pending until the program installs \
                 a SIG{name} handler. If it checks for $YARD_CHECKPOINT_REQUEST instead, remove \
                 checkpoint.signal"
            )
        })
    }
}

impl Pending {
    /// Returns whether a process was signalled.
    fn send(&mut self, signal: i32, program: &Program, now_ms: u64) -> bool {
        let is_user_signal = matches!(signal, libc::SIGUSR1 | libc::SIGUSR2);
        let mains: Vec<i32> = self.ranks.keys().copied().collect();
        let mut has_sent = false;
        for tree in tree::read(&mains, signal, program) {
            let selected = targets::checkpoint(&tree, is_user_signal);
            let Some(sent) = self.ranks.get_mut(&tree.pid) else { continue };
            let is_old_enough = |target: &&Target| target.started * TICK_MS + AGE_MS_MIN <= now_ms;
            for target in selected.targets.iter().filter(is_old_enough) {
                if sent.insert(*target) {
                    process::send(target.pid, signal);
                    has_sent = true;
                }
            }
            if selected.is_complete && selected.targets.iter().all(|target| sent.contains(target)) {
                self.ranks.remove(&tree.pid);
            }
        }
        self.first_sent_ms = self.first_sent_ms.or(has_sent.then_some(now_ms));
        has_sent
    }
}
