//! Batches the starts and exits of a chain's tasks for the agent.
//!
//! A batch costs one disk flush in the agent and one Raft log entry, regardless of how many tasks
//! it covers. So the shim delays events briefly while more may follow. If a task exits and no
//! further task starts, the shim does not wait, and sends the whole batch immediately.

use super::message::{FromShim, TaskExit};
use crate::limits::SHIM_BATCH_DELAY_MS;
use yard_agent_sys as sys;

/// The events that have not been sent yet.
#[derive(Debug, Default)]
pub(super) struct EventBatch {
    /// The total number of tasks that have started, if it has changed since the last batch.
    started_count: Option<u32>,
    /// The chain position of the batch's first exited task, and the exits from that position on.
    exits: Option<(u32, Vec<TaskExit>)>,
    /// When the batch must be sent.
    pub(super) due_at_ms: Option<u64>,
}

impl EventBatch {
    /// Records that `started_count` tasks have started in total.
    pub(super) fn record_started(&mut self, started_count: u32) {
        self.started_count = Some(started_count);
        self.due_at_ms.get_or_insert_with(|| sys::boot_clock_ms() + SHIM_BATCH_DELAY_MS);
    }

    /// Records a task's exit. Exits must be added in chain order.
    pub(super) fn record_exit(&mut self, position: u32, exit: TaskExit) {
        let (_, exits) = self.exits.get_or_insert_with(|| (position, Vec::new()));
        exits.push(exit);
        self.due_at_ms.get_or_insert_with(|| sys::boot_clock_ms() + SHIM_BATCH_DELAY_MS);
    }

    /// Empties the batch, and returns its messages: starts before exits.
    pub(super) fn take_messages(&mut self) -> impl Iterator<Item = FromShim> + use<> {
        let batch = std::mem::take(self);
        let exits_message =
            batch.exits.map(|(first_position, exits)| FromShim::Exited(first_position, exits));
        batch.started_count.map(FromShim::Started).into_iter().chain(exits_message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::ExitCause;

    #[test]
    fn many_starts_and_exits_become_one_message_each() {
        let mut events = EventBatch::default();
        assert_eq!(events.take_messages().count(), 0);
        let exit_with_code = |code: u8| TaskExit {
            cause: ExitCause::Exited(code.into()),
            was_stopped: false,
            rank: None,
        };
        for position in 3..6u8 {
            events.record_started(u32::from(position) + 1);
            events.record_exit(u32::from(position), exit_with_code(position));
        }
        assert!(events.due_at_ms.is_some());
        let messages: Vec<FromShim> = events.take_messages().collect();
        let exits = (3..6).map(exit_with_code).collect();
        assert_eq!(messages, [FromShim::Started(6), FromShim::Exited(3, exits)]);
        assert_eq!((events.take_messages().count(), events.due_at_ms), (0, None));
    }
}
