//! Delivers the checkpoint signal, and keeps it pending until a process handles it.
//!
//! **Invariant:** only a process that handles the signal gets it, and only once per request.

use super::targets::{self, Target};
use super::tree::{self, signal_name};
use nix::libc;
use std::collections::{BTreeMap, BTreeSet};
use yard_agent_base::process;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::format_rounded_duration;
use yard_core::launch::{Finding, Program};

/// The shortest interval between two tries to deliver the signal.
const RETRY_INTERVAL_MS_MIN: u64 = 50;
/// The longest interval between two tries to deliver the signal.
const RETRY_INTERVAL_MS_MAX: u64 = 2_000;
/// The minimum age of a process that gets the signal, in milliseconds. A younger one may be between
/// `fork` and `exec`, where it still has the handlers of its parent.
const PROCESS_AGE_MS_MIN: u64 = 100;
/// A clock tick of `/proc`, in milliseconds.
const TICK_MS: u64 = 10;
/// How long a request is pending before the user is warned that no process handles the signal.
const UNHANDLED_WARNING_DELAY_MS: u64 = 10_000;
/// After the first process has received the signal, delivery to the remaining ones is retried for
/// this long.
const STRAGGLER_TIMEOUT_MS: u64 = 600_000;
/// An exit within this time after the signal may have been caused by the signal.
const EXIT_BLAME_WINDOW_MS: u64 = 10_000;

/// The checkpoint signal of one task.
#[derive(Debug, Default)]
pub(in crate::shim) struct CheckpointSignal {
    pending_request: Option<PendingRequest>,
    /// When a process last got the signal.
    last_sent_at_ms: Option<u64>,
    /// Whether the user has been warned that no process handles the signal.
    has_warned: bool,
}

/// A request whose signal has not yet reached all *targets*: the processes that handle the signal.
#[derive(Debug)]
struct PendingRequest {
    /// When the signal was requested. If this request has replaced one that had reached no process,
    /// this is the time of that earlier request.
    requested_at_ms: u64,
    retry_at_ms: u64,
    /// The ranks that still await the signal, by the pid of their main process. Each has the set of
    /// its targets that have already received the signal.
    waiting_ranks: BTreeMap<i32, BTreeSet<Target>>,
    /// When the first process got the signal.
    first_sent_at_ms: Option<u64>,
}

impl CheckpointSignal {
    /// Requests the signal for the ranks with these main processes, and replaces any pending
    /// request.
    pub(in crate::shim) fn request(&mut self, main_pids: &[i32]) {
        let now_ms = sys::boot_clock_ms();
        let undelivered_request =
            self.pending_request.take().filter(|request| request.first_sent_at_ms.is_none());
        let requested_at_ms = undelivered_request.map_or(now_ms, |request| request.requested_at_ms);
        let waiting_ranks = main_pids.iter().map(|pid| (*pid, BTreeSet::new())).collect();
        self.pending_request = Some(PendingRequest {
            requested_at_ms,
            retry_at_ms: now_ms,
            waiting_ranks,
            first_sent_at_ms: None,
        });
    }

    /// Drops the pending request, because the job has reported a checkpoint.
    pub(in crate::shim) fn cancel(&mut self) {
        self.pending_request = None;
    }

    /// Whether a process has got the signal since `at_ms`, by the boot clock.
    pub(in crate::shim) fn was_sent_since(&self, at_ms: u64) -> bool {
        self.last_sent_at_ms >= Some(at_ms)
    }

    /// When [`CheckpointSignal::deliver`] has work to do.
    pub(in crate::shim) fn due_at_ms(&self) -> Option<u64> {
        self.pending_request.as_ref().map(|request| request.retry_at_ms)
    }

    /// Signals the processes that are ready for the signal. Returns a message for the user, if any.
    pub(in crate::shim) fn deliver(&mut self, signal: i32, program: &Program) -> Option<String> {
        let now_ms = sys::boot_clock_ms();
        let request =
            self.pending_request.as_mut().filter(|request| now_ms >= request.retry_at_ms)?;
        if request.signal_remaining_targets(signal, program, now_ms) {
            self.last_sent_at_ms = Some(now_ms);
        }
        let age_ms = now_ms - request.requested_at_ms;
        let first_sent_at_ms = request.first_sent_at_ms;
        // Back off as the request gets older.
        request.retry_at_ms =
            now_ms + (age_ms / 8).clamp(RETRY_INTERVAL_MS_MIN, RETRY_INTERVAL_MS_MAX);
        let Some(first_sent_at_ms) = first_sent_at_ms else {
            return (age_ms >= UNHANDLED_WARNING_DELAY_MS)
                .then(|| self.warn_once(signal))
                .flatten();
        };
        if request.waiting_ranks.is_empty() || now_ms >= first_sent_at_ms + STRAGGLER_TIMEOUT_MS {
            self.pending_request = None;
        }
        // If the user was warned, report that the problem is resolved.
        let resolved_message = Finding::UNHANDLED_SIGNAL.cleared_prefix;
        std::mem::take(&mut self.has_warned)
            .then(|| format!("{resolved_message} after {}", format_rounded_duration(age_ms)))
    }

    /// Called when the task has exited with `exit_cause`. If the signal probably terminated the
    /// task, returns a warning for the user. Otherwise drops the pending request, and warns if its
    /// signal never reached a process.
    pub(in crate::shim) fn on_task_exit(
        &mut self,
        signal: i32,
        exit_cause: ExitCause,
    ) -> Option<String> {
        let was_sent_recently = self
            .last_sent_at_ms
            .is_some_and(|sent_at_ms| sys::boot_clock_ms() < sent_at_ms + EXIT_BLAME_WINDOW_MS);
        let signal_exit_causes = [ExitCause::Signaled(signal), ExitCause::Exited(128 + signal)];
        if was_sent_recently && signal_exit_causes.contains(&exit_cause) {
            return Some(format!(
                "the checkpoint request terminated the job: a process caught checkpoint.signal \
                 ({}), and then exited or forwarded it to a process without a handler. A handler \
                 must keep running, and a shell must call `wait` again after its trap",
                signal_name(signal)
            ));
        }
        self.pending_request.take().filter(|request| request.first_sent_at_ms.is_none())?;
        self.warn_once(signal)
    }

    /// Returns the warning that no process handles the signal, unless the user has already been
    /// warned.
    fn warn_once(&mut self, signal: i32) -> Option<String> {
        let warning_prefix = Finding::UNHANDLED_SIGNAL.raised_prefix;
        let name = signal_name(signal);
        (!std::mem::replace(&mut self.has_warned, true)).then(|| {
            format!(
                "{warning_prefix} ({name}), so a checkpoint request is pending until the program \
                 installs a SIG{name} handler. If it checks for $YARD_CHECKPOINT_REQUEST instead, \
                 remove checkpoint.signal"
            )
        })
    }
}

impl PendingRequest {
    /// Signals the targets that have not received the signal yet. Returns whether it signalled any.
    fn signal_remaining_targets(&mut self, signal: i32, program: &Program, now_ms: u64) -> bool {
        let is_usr1_or_usr2 = matches!(signal, libc::SIGUSR1 | libc::SIGUSR2);
        let main_pids: Vec<i32> = self.waiting_ranks.keys().copied().collect();
        let mut has_sent = false;
        for tree in tree::read_trees(&main_pids, signal, program) {
            let selection = targets::select_for_checkpoint(&tree, is_usr1_or_usr2);
            let Some(signalled_targets) = self.waiting_ranks.get_mut(&tree.pid) else {
                continue;
            };
            let is_old_enough =
                |target: &&Target| target.start_ticks * TICK_MS + PROCESS_AGE_MS_MIN <= now_ms;
            for target in selection.targets.iter().filter(is_old_enough) {
                if signalled_targets.insert(*target) {
                    process::send_signal(target.pid, signal);
                    has_sent = true;
                }
            }
            if selection.is_complete
                && selection.targets.iter().all(|target| signalled_targets.contains(target))
            {
                self.waiting_ranks.remove(&tree.pid);
            }
        }
        self.first_sent_at_ms = self.first_sent_at_ms.or(has_sent.then_some(now_ms));
        has_sent
    }
}
