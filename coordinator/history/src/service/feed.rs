//! Delivers each applied Raft log entry to the recorder, which derives the history records from it.
//! Entries arrive once and in order, however slow the recorder is.
//!
//! Entries normally come from a subscription, each with the states before and after it. If the
//! subscription has overflowed, they come from a replay of the log. Only entries that a snapshot
//! has replaced are skipped, and reported as a gap.

use crate::progress::Gap;
use std::sync::Arc;
use yard_common::id::{Incarnation, LogIndex};
use yard_coordinator_consensus::proposer::{RaftHandle, Subscription, SubscriptionError};
use yard_coordinator_consensus::raft::{AppliedEntry, FatalError, Replay, Update};
use yard_core::command::Stamp;
use yard_proto::internal::LogRange;

/// The result of one step of the feed.
pub(super) enum FeedItem {
    Entry(Arc<AppliedEntry>),
    Gap(Gap),
    /// The step produced neither an entry nor a gap. Later steps may.
    Empty,
}

/// Where the next entry comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Subscription,
    /// The subscription has dropped entries, and its next update decides whether to replay them. If
    /// that update is not beyond `delivered_index`, no replay is needed: the recorder has processed
    /// the dropped entries before a restart.
    Overflowed,
    /// A replay of the log up to this index, after which the subscription continues.
    Replay(LogIndex),
}

pub(super) struct Feed {
    raft: RaftHandle,
    incarnation: Incarnation,
    updates: Subscription,
    /// Positioned at the last delivered entry, so that a replay starts at the first missed one.
    replay: Replay,
    source: Source,
    delivered_index: LogIndex,
}

impl Feed {
    /// Creates a feed that starts after the entry at `delivered_index`.
    pub(super) fn new(
        raft: RaftHandle,
        incarnation: Incarnation,
        updates: Subscription,
        delivered_index: LogIndex,
    ) -> Feed {
        let replay = raft.replay();
        Feed { raft, incarnation, updates, replay, source: Source::Subscription, delivered_index }
    }

    /// The index up to which all entries were delivered.
    pub(super) fn delivered_index(&self) -> LogIndex {
        self.delivered_index
    }

    /// Takes one step. Returns `None` if all applied entries were delivered. May block the thread.
    pub(super) fn advance(&mut self) -> Result<Option<FeedItem>, FatalError> {
        match self.source {
            Source::Subscription | Source::Overflowed => Ok(self.receive_update()),
            Source::Replay(last_index) => self.replay_next(last_index).map(Some),
        }
    }

    fn receive_update(&mut self) -> Option<FeedItem> {
        // Read the applied index first: all updates up to it were sent before it was published.
        let applied_index = *self.raft.watch_applied_index().borrow();
        let update = match self.updates.try_next() {
            Some(Ok(update)) => update,
            Some(Err(SubscriptionError::Lagged(_))) => {
                self.source = Source::Overflowed;
                return Some(FeedItem::Empty);
            }
            Some(Err(SubscriptionError::Stopped)) => return None,
            None => {
                // An entry without commands produces no update.
                self.delivered_index = self.delivered_index.max(applied_index);
                return None;
            }
        };
        let is_subscription_intact = self.source == Source::Subscription;
        self.source = Source::Subscription;
        match update {
            Update::SnapshotInstalled(index) if index <= self.delivered_index => {}
            Update::Entry(entry) if entry.index <= self.delivered_index => {}
            Update::Entry(entry) if is_subscription_intact => {
                self.delivered_index = entry.index;
                if let Some(states) = &entry.states {
                    self.replay.seek(entry.index, Arc::clone(&states.after));
                }
                return Some(FeedItem::Entry(entry));
            }
            Update::Entry(entry) => self.source = Source::Replay(entry.index),
            Update::SnapshotInstalled(index) => self.source = Source::Replay(index),
        }
        Some(FeedItem::Empty)
    }

    fn replay_next(&mut self, last_index: LogIndex) -> Result<FeedItem, FatalError> {
        let update = self.replay.advance(last_index)?;
        if self.replay.index() >= last_index {
            self.source = Source::Subscription;
        }
        let previous_index = self.delivered_index;
        self.delivered_index = previous_index.max(self.replay.index());
        let state = self.replay.state();
        Ok(match update {
            Update::Entry(entry) if entry.index > previous_index => FeedItem::Entry(entry),
            // The log of a restored cluster starts with a snapshot of the previous incarnation,
            // which is not a gap.
            Update::SnapshotInstalled(index)
                if index > previous_index && state.incarnation == self.incarnation =>
            {
                FeedItem::Gap(Gap {
                    log_range: LogRange { after: previous_index.0, through: index.0 },
                    last_entry_at: Stamp {
                        cluster_ms: state.now_ms(),
                        wall_ms: state.clock.wall_ms,
                    },
                })
            }
            Update::Entry(_) | Update::SnapshotInstalled(_) => FeedItem::Empty,
        })
    }
}

#[cfg(test)]
mod tests;
