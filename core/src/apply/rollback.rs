//! Rollback of commands that would break a rule of the state: they are refused, and change nothing
//! (docs/adr/0026).
//!
//! Whether a rule breaks follows from the state and the command alone, as any other decision does,
//! so that all members refuse the same.

use super::{Context, audited, hash_of};
use crate::command::{Command, Envelope, Rejection};
use crate::event::Applied;
use crate::state::State;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use yard_common::id::LogIndex;

/// How long that is put off which is due and would break a rule, in milliseconds.
const PUT_OFF_MS: u64 = 60_000;

impl State {
    /// Applies a command as [`State::apply`] does, unless that breaks a rule: then the rule is told
    /// as well. Costs a copy of whatever the command changes.
    pub fn apply_or_refuse(
        &mut self,
        index: LogIndex,
        envelope: &Envelope,
        command: &Command,
    ) -> (Applied, Option<String>) {
        let broken = match self.attempt(|state| state.apply(index, envelope, command)) {
            Ok(applied) => return (applied, None),
            Err(broken) => broken,
        };
        // What is due comes with every command, and would have all that follow refused.
        let applied = self.attempt(|state| {
            state.put_off(envelope.stamp.cluster_ms);
            state.apply(index, envelope, command)
        });
        let applied = applied.unwrap_or_else(|_| self.refuse(index, envelope, command));
        (applied, Some(broken))
    }

    /// Changes the state, or nothing of it if that breaks a rule.
    fn attempt(&mut self, change: impl FnOnce(&mut State) -> Applied) -> Result<Applied, String> {
        let mut next = self.clone();
        let changed = catch_unwind(AssertUnwindSafe(|| change(&mut next)));
        let applied = changed.map_err(|panic| rule_of(&*panic))?;
        *self = next;
        Ok(applied)
    }

    /// Puts off what is due, and passes over what is to be hashed next.
    fn put_off(&mut self, now_ms: u64) {
        let now_ms = now_ms.max(self.now_ms());
        let due: Vec<_> = std::iter::from_fn(|| self.timers.pop(now_ms)).collect();
        for timer in due {
            self.timers.set(now_ms.saturating_add(PUT_OFF_MS), timer);
        }
        self.digest = self.digest.at_next_table();
    }

    fn refuse(&mut self, index: LogIndex, envelope: &Envelope, command: &Command) -> Applied {
        let (reply, context) = (Err(Rejection::BreaksRule), Context::new(index, envelope));
        self.applied = index;
        self.history_hash = hash_of(self.history_hash, index, &reply, &context);
        audited(context, envelope, command, reply)
    }
}

/// The rule, as a panic tells of it.
fn rule_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref().copied()).unwrap_or("a panic without a message").into()
}
