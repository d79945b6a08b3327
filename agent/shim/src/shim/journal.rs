//! [`Journal`] makes a shim's state changes known: it appends them to the shim's *record*, a file
//! that survives a crash, and reports them to the agent.
//!
//! **Invariant:** a change is appended to the record before it is reported. If the disk is full,
//! the entry waits in memory.

use super::ShimError;
use super::event_batch::EventBatch;
use super::message::{FromShim, ShimState};
use super::record::{Entry, RecordWriter, RecordedState};
use crate::limits::SHIM_FLUSH_DELAY_MS;
use yard_agent_base::wire::FramedConnection;
use yard_agent_sys as sys;
use yard_core::agent::{CheckpointReport, Progress};

/// How often a flush that has failed because of a full disk is retried.
const DISK_FULL_RETRY_INTERVAL_MS: u64 = 500;

/// A shim's record, and its connection to the agent.
pub(super) struct Journal {
    record: RecordWriter,
    /// The state that results from applying all entries of the record.
    pub(super) recorded_state: RecordedState,
    /// The connection to the agent, if there is one.
    pub(super) agent_connection: Option<FramedConnection>,
    /// Starts and exits that have not been sent to the agent yet.
    pub(super) unsent_events: EventBatch,
    /// The number of task exits that are durable: flushed in this record, or saved by the agent.
    pub(super) durable_exit_count: u32,
    /// The time at which to flush the record, unless the agent makes the exits durable first.
    pub(super) flush_at_ms: Option<u64>,
    /// The last checkpoint that the job has reported.
    pub(super) last_checkpoint: Option<CheckpointReport>,
    /// The latest progress report of a trial or a batch worker.
    pub(super) last_progress: Option<Progress>,
}

impl Journal {
    pub(super) fn new(
        record: RecordWriter,
        recorded_state: RecordedState,
        agent_connection: FramedConnection,
    ) -> Journal {
        Journal {
            record,
            recorded_state,
            agent_connection: Some(agent_connection),
            unsent_events: EventBatch::default(),
            durable_exit_count: 0,
            flush_at_ms: None,
            last_checkpoint: None,
            last_progress: None,
        }
    }

    /// Whether entries are waiting for free disk space.
    pub(super) fn has_unwritten_entries(&self) -> bool {
        self.record.has_unwritten_entries()
    }

    /// Whether the stop signal was sent or the kill has begun. In either case, no further task
    /// starts.
    pub(super) fn is_stopping(&self) -> bool {
        self.recorded_state.has_sent_stop_signal || self.recorded_state.kill_reason.is_some()
    }

    /// The number of tasks that have exited.
    pub(super) fn exit_count(&self) -> u32 {
        self.recorded_state.exits.len() as u32
    }

    /// Appends an entry to the record, and applies it to the recorded state.
    pub(super) fn write(&mut self, entry: &Entry) -> Result<(), ShimError> {
        self.record.append(entry).map_err(ShimError::Record)?;
        self.recorded_state.apply(entry);
        Ok(())
    }

    /// Sends the batched events and then this message, if an agent is connected.
    pub(super) fn report_to_agent(&mut self, message: FromShim) {
        let events = self.unsent_events.take_messages();
        self.send_to_agent(events.chain([message]));
    }

    /// Sends the batched events if they are due, or if no more are expected.
    pub(super) fn send_events_if_due(&mut self, expects_more_events: bool) {
        let Some(due_at_ms) = self.unsent_events.due_at_ms else { return };
        if !expects_more_events || sys::boot_clock_ms() >= due_at_ms {
            let events = self.unsent_events.take_messages();
            self.send_to_agent(events);
        }
    }

    /// Sends the messages in one write. If the agent does not read them, it is disconnected, and
    /// receives the whole state when it reconnects.
    fn send_to_agent(&mut self, mut messages: impl Iterator<Item = FromShim>) {
        let Some(connection) = &mut self.agent_connection else { return };
        let queue_result = messages.try_for_each(|message| connection.enqueue(&message));
        if queue_result.and_then(|()| connection.flush()).is_err() {
            self.agent_connection = None;
        }
    }

    /// Switches to a new agent, and sends it the whole state.
    pub(super) fn attach_agent(&mut self, connection: FramedConnection) {
        self.agent_connection = Some(connection);
        // The state includes the batched events, so drop them.
        self.unsent_events = EventBatch::default();
        self.report_to_agent(FromShim::State(self.shim_state()));
    }

    fn shim_state(&self) -> ShimState {
        let recorded_state = &self.recorded_state;
        ShimState {
            is_prepared: recorded_state.is_prepared,
            prepare_failure: recorded_state.prepare_failure,
            has_received_start: recorded_state.has_received_start,
            started_count: recorded_state.started_count,
            startable_count: recorded_state.startable_count,
            exits: recorded_state.exits.iter().map(|exit| (*exit).into()).collect(),
            is_reaped: recorded_state.is_reaped,
            version: env!("CARGO_PKG_VERSION").to_string(),
            checkpoint: self.last_checkpoint.clone(),
            progress: self.last_progress.clone(),
        }
    }

    /// Flushes the record when that is due. `has_zombies` means that exited processes have yet to
    /// be reaped. A process may be reaped only once its exit is durable.
    pub(super) fn flush_if_due(&mut self, has_zombies: bool) -> Result<(), ShimError> {
        let exit_count = self.exit_count();
        if self.durable_exit_count < exit_count {
            let now_ms = sys::boot_clock_ms();
            let flush_at_ms = *self.flush_at_ms.get_or_insert(now_ms + SHIM_FLUSH_DELAY_MS);
            // Without an agent, only the shim can make the exits durable.
            let has_no_agent = self.agent_connection.is_none();
            let is_kill_waiting_to_reap = self.recorded_state.kill_reason.is_some() && has_zombies;
            if has_no_agent || is_kill_waiting_to_reap || now_ms >= flush_at_ms {
                let is_flushed = self.record.try_flush().map_err(ShimError::Record)?;
                if is_flushed {
                    self.durable_exit_count = exit_count;
                } else {
                    // The disk is full. The agent has reserved space, and may save the exits first.
                    self.flush_at_ms = Some(now_ms + DISK_FULL_RETRY_INTERVAL_MS);
                }
            }
        }
        if self.durable_exit_count >= exit_count {
            self.flush_at_ms = None;
        }
        Ok(())
    }

    /// Records that the agent has made `saved_exit_count` exits durable.
    pub(super) fn on_exits_saved(&mut self, saved_exit_count: u32) {
        let durable_exit_count = saved_exit_count.min(self.exit_count());
        if durable_exit_count > self.durable_exit_count {
            self.durable_exit_count = durable_exit_count;
            // Later exits get a new flush deadline.
            self.flush_at_ms = None;
        }
    }
}
