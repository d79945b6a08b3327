//! Rollback of commands that would break an invariant of the state: they are refused, and change
//! nothing (docs/adr/state.md).
//!
//! Whether an invariant breaks depends only on the state and the command, like any other decision,
//! so all coordinators refuse the same commands.

use super::{Context, with_audit_record};
use crate::command::{Command, Envelope, Rejection};
use crate::event::ApplyResult;
use crate::state::State;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use yard_common::id::LogIndex;

/// How long due timers are postponed when one of them may be breaking an invariant.
const TIMER_POSTPONEMENT_MS: u64 = 60_000;

impl State {
    /// Applies a command like [`State::apply`], but catches the panic of a broken invariant, and
    /// returns its message next to the result. After such a panic, the command is retried without
    /// the work that accompanies every command (see `bypass_due_work`), and refused if it fails
    /// again. Each try runs on a copy-on-write clone of the state, which a panic discards.
    pub fn apply_or_refuse(
        &mut self,
        index: LogIndex,
        envelope: &Envelope,
        command: &Command,
    ) -> (ApplyResult, Option<String>) {
        let violation_message = match self.try_change(|state| state.apply(index, envelope, command))
        {
            Ok(apply_result) => return (apply_result, None),
            Err(violation_message) => violation_message,
        };
        // Every command fires the timers that are due, and advances the consistency check. So retry
        // without that work: a fault in it would otherwise cause all later commands to be refused.
        let apply_result = self.try_change(|state| {
            state.bypass_due_work(envelope.stamp.cluster_ms);
            state.apply(index, envelope, command)
        });
        let apply_result =
            apply_result.unwrap_or_else(|_| self.refuse_command(index, envelope, command));
        (apply_result, Some(violation_message))
    }

    /// Runs `change` on a copy, and keeps the copy unless `change` panics.
    fn try_change(
        &mut self,
        change: impl FnOnce(&mut State) -> ApplyResult,
    ) -> Result<ApplyResult, String> {
        let mut copy = self.clone();
        let result = catch_unwind(AssertUnwindSafe(|| change(&mut copy)));
        let apply_result = result.map_err(|panic| panic_message(&*panic))?;
        *self = copy;
        Ok(apply_result)
    }

    /// Bypasses the two kinds of work that run with every command. The due timers are postponed.
    /// The consistency check's digest, which hashes a few more records with each command, skips the
    /// rest of its current table.
    fn bypass_due_work(&mut self, now_ms: u64) {
        let now_ms = now_ms.max(self.now_ms());
        let due_timers: Vec<_> = std::iter::from_fn(|| self.timers.pop_due(now_ms)).collect();
        for timer in due_timers {
            self.timers.set(now_ms.saturating_add(TIMER_POSTPONEMENT_MS), timer);
        }
        self.digest = self.digest.skip_to_next_table();
    }

    fn refuse_command(
        &mut self,
        index: LogIndex,
        envelope: &Envelope,
        command: &Command,
    ) -> ApplyResult {
        let reply = Err(Rejection::BreaksInvariant);
        let context = Context::new(index, envelope);
        self.applied_index = index;
        self.extend_history_hash(&reply, &context);
        with_audit_record(context, envelope, command, reply)
    }
}

/// The message of a panic, which names the broken invariant.
fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref().copied()).unwrap_or("a panic without a message").into()
}
