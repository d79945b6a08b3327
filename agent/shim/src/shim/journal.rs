//! A shim's journal: writes its state changes to the record on disk, and reports them to the agent.
//!
//! **Invariant:** a change is appended to the record before it is reported. If the disk is full,
//! the entry waits in memory.

use super::ShimError;
use super::event_batch::EventBatch;
use super::message::{FromShim, State};
use super::record::{Entry, History, Writer};
use crate::limits::SHIM_FLUSH_MS;
use yard_agent_base::wire::Wire;
use yard_agent_sys as sys;
use yard_core::agent::{CheckpointReport, Progress};

/// How often a record that waits for free disk space is retried.
const DISK_FULL_RETRY_MS: u64 = 500;

/// A shim's record, and its connection to the agent.
pub(super) struct Journal {
    record: Writer,
    /// The state that the record's entries add up to.
    pub(super) history: History,
    /// The connected agent, if any.
    pub(super) agent: Option<Wire>,
    /// Starts and exits that have not been sent to the agent yet.
    pub(super) events: EventBatch,
    /// The number of task exits that are durable, in this record or in the agent's.
    pub(super) durable: u32,
    /// When the record is flushed, unless the agent makes the exits durable first.
    pub(super) flush_at_ms: Option<u64>,
    /// The last checkpoint that the job has reported.
    pub(super) checkpoint: Option<CheckpointReport>,
    /// The last progress of a trial or a batch worker.
    pub(super) progress: Option<Progress>,
}

impl Journal {
    pub(super) fn new(record: Writer, history: History, agent: Wire) -> Journal {
        Journal {
            record,
            history,
            agent: Some(agent),
            events: EventBatch::default(),
            durable: 0,
            flush_at_ms: None,
            checkpoint: None,
            progress: None,
        }
    }

    /// Whether entries are waiting for free disk space.
    pub(super) fn has_unwritten_entries(&self) -> bool {
        self.record.has_unwritten_entries()
    }

    /// Whether the stop signal was sent or the kill has begun. No further task starts.
    pub(super) fn is_stopping(&self) -> bool {
        self.history.signalled || self.history.killing.is_some()
    }

    /// How many tasks have ended.
    pub(super) fn ended(&self) -> u32 {
        self.history.endings.len() as u32
    }

    /// Appends an entry to the record, and applies it to the history.
    pub(super) fn write(&mut self, entry: &Entry) -> Result<(), ShimError> {
        self.record.append(entry).map_err(ShimError::Record)?;
        self.history.apply(entry);
        Ok(())
    }

    /// Sends the batched events and then this message, if an agent is connected.
    pub(super) fn report(&mut self, message: FromShim) {
        let events = self.events.take();
        self.send(events.chain([message]));
    }

    /// Sends the batched events if they are due, or if no more are expected.
    pub(super) fn flush_events(&mut self, expects_more: bool) {
        let Some(due_ms) = self.events.due_ms else { return };
        if !expects_more || sys::boot_ms() >= due_ms {
            let events = self.events.take();
            self.send(events);
        }
    }

    /// Sends the messages in one write. An agent that does not read them is disconnected: it
    /// receives the whole state when it reconnects.
    fn send(&mut self, mut messages: impl Iterator<Item = FromShim>) {
        let Some(agent) = &mut self.agent else { return };
        let queued = messages.try_for_each(|message| agent.queue(&message));
        if queued.and_then(|()| agent.flush()).is_err() {
            self.agent = None;
        }
    }

    /// Switches to a new agent, and sends it the whole state.
    pub(super) fn attach_agent(&mut self, agent: Wire) {
        self.agent = Some(agent);
        // The state includes the batched events.
        self.events = EventBatch::default();
        self.report(FromShim::State(self.state()));
    }

    fn state(&self) -> State {
        let history = &self.history;
        State {
            prepared: history.prepared,
            failed: history.failed,
            start_given: history.start_given,
            started: history.started,
            len: history.len,
            endings: history.endings.iter().map(|ending| (*ending).into()).collect(),
            reaped: history.reaped,
            version: env!("CARGO_PKG_VERSION").to_string(),
            checkpoint: self.checkpoint.clone(),
            progress: self.progress.clone(),
        }
    }

    /// Flushes the record when that is due. `has_zombies`: exited processes can only be reaped
    /// after the flush.
    pub(super) fn make_durable(&mut self, has_zombies: bool) -> Result<(), ShimError> {
        let ended = self.ended();
        if self.durable < ended {
            let now_ms = sys::boot_ms();
            let due_ms = *self.flush_at_ms.get_or_insert(now_ms + SHIM_FLUSH_MS);
            // Without an agent, only the shim can make the exits durable.
            let has_no_agent = self.agent.is_none();
            let is_final_flush = self.history.killing.is_some() && has_zombies;
            if has_no_agent || is_final_flush || now_ms >= due_ms {
                if self.record.sync().map_err(ShimError::Record)? {
                    self.durable = ended;
                } else {
                    // The disk is full. The agent has reserved space, and may save the exits first.
                    self.flush_at_ms = Some(now_ms + DISK_FULL_RETRY_MS);
                }
            }
        }
        if self.durable >= ended {
            self.flush_at_ms = None;
        }
        Ok(())
    }

    /// Records that the agent has made `ended` exits durable.
    pub(super) fn on_saved(&mut self, ended: u32) {
        let durable = ended.min(self.ended());
        if durable > self.durable {
            // Later exits get a new flush deadline.
            self.durable = durable;
            self.flush_at_ms = None;
        }
    }
}
