//! What a shim has done, as everybody else knows it: the record on disk, and the agent that is
//! told.
//!
//! **Invariant:** what is told is written down before, or waits for room on the disk.

use super::ShimError;
use super::event_batch::EventBatch;
use super::message::{FromShim, State};
use super::record::{Entry, History, Writer};
use crate::limits::SHIM_FLUSH_MS;
use yard_agent_base::wire::Wire;
use yard_agent_sys as sys;
use yard_core::agent::{CheckpointReport, Progress};

/// How often a record that waits for room on the disk is tried again.
const ROOM_LOOK_MS: u64 = 500;

/// The record of a shim, and who hears of it.
pub(super) struct Journal {
    record: Writer,
    /// What the record adds up to.
    pub(super) history: History,
    /// None: nobody listens.
    pub(super) agent: Option<Wire>,
    /// What the agent was not told yet.
    pub(super) events: EventBatch,
    /// Ends that are on disk, here or with the agent.
    pub(super) durable: u32,
    /// When the record is flushed unless the agent was quicker.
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

    /// Whether some of the record waits for room on the disk.
    pub(super) fn is_late(&self) -> bool {
        self.record.is_late()
    }

    /// Whether what runs was asked to stop, or is killed: nothing new starts.
    pub(super) fn is_stopping(&self) -> bool {
        self.history.signalled || self.history.killing.is_some()
    }

    /// How many tasks have ended.
    pub(super) fn ended(&self) -> u32 {
        self.history.endings.len() as u32
    }

    /// Writes an entry and takes it in.
    pub(super) fn write(&mut self, entry: &Entry) -> Result<(), ShimError> {
        self.record.append(entry).map_err(ShimError::Record)?;
        self.history.apply(entry);
        Ok(())
    }

    /// Tells the agent, if one is there, behind all that was held back.
    pub(super) fn report(&mut self, message: FromShim) {
        let events = self.events.take();
        self.send(events.chain([message]));
    }

    /// Tells what was held back, if it is due or nothing more comes for now.
    pub(super) fn tell_events(&mut self, goes_on: bool) {
        let Some(due_ms) = self.events.due_ms else { return };
        if !goes_on || sys::boot_ms() >= due_ms {
            let events = self.events.take();
            self.send(events);
        }
    }

    /// Sends to the agent, if one is there, so that it hears all of it at once. An agent that does
    /// not listen is dropped: it hears the whole state when it comes back.
    fn send(&mut self, mut messages: impl Iterator<Item = FromShim>) {
        let Some(agent) = &mut self.agent else { return };
        let queued = messages.try_for_each(|message| agent.queue(&message));
        if queued.and_then(|()| agent.flush()).is_err() {
            self.agent = None;
        }
    }

    /// There is a new agent, which hears the whole state.
    pub(super) fn greet(&mut self, agent: Wire) {
        self.agent = Some(agent);
        // The state has it all.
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

    /// Flushes the record when it is due. `has_zombies`: processes wait for that to be reaped.
    pub(super) fn make_durable(&mut self, has_zombies: bool) -> Result<(), ShimError> {
        let ended = self.ended();
        if self.durable < ended {
            let now_ms = sys::boot_ms();
            let due_ms = *self.flush_at_ms.get_or_insert(now_ms + SHIM_FLUSH_MS);
            // Alone, nobody else makes it durable.
            let alone = self.agent.is_none();
            let last = self.history.killing.is_some() && has_zombies;
            if alone || last || now_ms >= due_ms {
                match self.record.sync().map_err(ShimError::Record)? {
                    true => self.durable = ended,
                    // The agent may be quicker to have it on disk, which has room of its own.
                    false => self.flush_at_ms = Some(now_ms + ROOM_LOOK_MS),
                }
            }
        }
        if self.durable >= ended {
            self.flush_at_ms = None;
        }
        Ok(())
    }

    /// An agent has so many ends on disk.
    pub(super) fn on_saved(&mut self, ended: u32) {
        let durable = ended.min(self.ended());
        if durable > self.durable {
            // What ended since has a time of its own.
            (self.durable, self.flush_at_ms) = (durable, None);
        }
    }
}
