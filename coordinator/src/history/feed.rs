//! Delivers each applied entry to the recorder once and in order, however slow the recorder is.
//!
//! Entries normally come from a subscription, with their states. If that has overflowed, they come
//! from a replay of the log. Only entries that a snapshot has replaced are skipped, as a gap.

use crate::proposer::{Handle, Subscription, SubscriptionError};
use crate::raft::{AppliedEntry, FatalError, Replay, Update};
use std::sync::Arc;
use yard_common::id::{Incarnation, LogIndex};
use yard_coordinator_history::progress::Gap;
use yard_core::command::Stamp;
use yard_proto::internal::LogRange;

/// The next thing to record.
pub(super) enum Item {
    Entry(Arc<AppliedEntry>),
    Gap(Gap),
    /// A step that yields no record.
    Skipped,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Subscription,
    /// The subscription has dropped entries, which may all have been delivered before a restart.
    Overflowed,
    /// The log, up to the entry after which the subscription continues.
    Log(LogIndex),
}

pub(super) struct Feed {
    raft: Handle,
    incarnation: Incarnation,
    updates: Subscription,
    /// Follows the delivered entries, so that a replay starts at the first missed one.
    replay: Replay,
    source: Source,
    delivered: LogIndex,
}

impl Feed {
    /// Starts after the entry `delivered`.
    pub(super) fn new(
        raft: Handle,
        incarnation: Incarnation,
        updates: Subscription,
        delivered: LogIndex,
    ) -> Feed {
        let replay = raft.replay();
        Feed { raft, incarnation, updates, replay, source: Source::Subscription, delivered }
    }

    /// The entry up to which all were delivered.
    pub(super) fn delivered(&self) -> LogIndex {
        self.delivered
    }

    /// None: all applied entries were delivered. Blocks.
    pub(super) fn advance(&mut self) -> Result<Option<Item>, FatalError> {
        match self.source {
            Source::Subscription | Source::Overflowed => Ok(self.receive()),
            Source::Log(through) => self.read_log(through).map(Some),
        }
    }

    fn receive(&mut self) -> Option<Item> {
        // The updates up to this index were sent before it was published.
        let applied = *self.raft.applied().borrow();
        let update = match self.updates.try_next() {
            Some(Ok(update)) => update,
            Some(Err(SubscriptionError::Lagged(_))) => {
                self.source = Source::Overflowed;
                return Some(Item::Skipped);
            }
            Some(Err(SubscriptionError::Stopped)) => return None,
            None => {
                // An entry without commands brings no update.
                self.delivered = self.delivered.max(applied);
                return None;
            }
        };
        let is_continuous = self.source == Source::Subscription;
        self.source = Source::Subscription;
        match update {
            Update::Replaced(index) if index <= self.delivered => {}
            Update::Entry(entry) if entry.index <= self.delivered => {}
            Update::Entry(entry) if is_continuous => {
                self.delivered = entry.index;
                if let Some(states) = &entry.states {
                    self.replay.seek(entry.index, Arc::clone(&states.after));
                }
                return Some(Item::Entry(entry));
            }
            Update::Entry(entry) => self.source = Source::Log(entry.index),
            Update::Replaced(index) => self.source = Source::Log(index),
        }
        Some(Item::Skipped)
    }

    fn read_log(&mut self, through: LogIndex) -> Result<Item, FatalError> {
        let update = self.replay.advance(through)?;
        if self.replay.index() >= through {
            self.source = Source::Subscription;
        }
        let after = self.delivered;
        self.delivered = after.max(self.replay.index());
        let state = self.replay.state();
        Ok(match update {
            Update::Entry(entry) if entry.index > after => Item::Entry(entry),
            // The log of a restored cluster starts with a snapshot of the previous incarnation.
            Update::Replaced(index) if index > after && state.incarnation == self.incarnation => {
                Item::Gap(Gap {
                    entries: LogRange { after: after.0, through: index.0 },
                    until: Stamp { cluster_ms: state.now_ms(), wall_ms: state.clock.wall_ms },
                })
            }
            Update::Entry(_) | Update::Replaced(_) => Item::Skipped,
        })
    }
}

#[cfg(test)]
mod tests;
