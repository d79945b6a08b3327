//! A ring buffer of the latest events, for *watches*: the event streams of clients, which can
//! resume from a log index.
//!
//! Its size is limited. A watch that requests evicted events gets [`Page::Compacted`].

use crate::limits::RECENT_EVENTS_MAX;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::watch;
use yard_common::id::{AllocationId, LogIndex};
use yard_core::command::Stamp;
use yard_core::event::Event;
use yard_core::sharing::Preemptor;

/// The events of one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryEvents {
    /// The log index of the entry.
    pub(crate) index: LogIndex,
    /// The time of the entry.
    pub(crate) stamp: Stamp,
    /// Its events, in order.
    pub(crate) events: Vec<Event>,
    /// For each preempted attempt that finished in this entry, the job or reservation that it was
    /// preempted for.
    pub(crate) preemptors: BTreeMap<AllocationId, Preemptor>,
}

/// The latest events. One Tokio task writes them, and all watches read them.
pub(crate) struct RecentEvents {
    ring: Mutex<Ring>,
    last_index_tx: watch::Sender<LogIndex>,
}

struct Ring {
    /// The oldest log index that can be read: the ring has all events from this index on.
    first_index: u64,
    entries: VecDeque<EntryEvents>,
    /// The total number of events in `entries`.
    event_count: usize,
}

/// The result of reading from a log index.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Page {
    /// The entries, oldest first, and the log index from which to continue. No event between the
    /// requested index and that one is missing.
    Entries(Vec<EntryEvents>, u64),
    /// The requested events were evicted. The value is the first index that is still available.
    Compacted(u64),
}

impl RecentEvents {
    /// An empty buffer, for the events after `applied_index`.
    pub(crate) fn new(applied_index: LogIndex) -> RecentEvents {
        let ring =
            Ring { first_index: applied_index.0 + 1, entries: VecDeque::new(), event_count: 0 };
        RecentEvents { ring: Mutex::new(ring), last_index_tx: watch::Sender::new(applied_index) }
    }

    /// Appends the events of the next applied entry, and wakes the watches.
    pub(crate) fn push(&self, entry: EntryEvents) {
        let index = entry.index;
        let mut ring = self.ring.lock();
        if !entry.events.is_empty() {
            ring.event_count += entry.events.len();
            ring.entries.push_back(entry);
        }
        while ring.event_count > RECENT_EVENTS_MAX && ring.entries.len() > 1 {
            if let Some(oldest) = ring.entries.pop_front() {
                ring.event_count -= oldest.events.len();
                ring.first_index = oldest.index.0 + 1;
            }
        }
        drop(ring);
        self.last_index_tx.send_replace(index);
    }

    /// Empties the buffer after log entries were missed. Watching clients then get
    /// [`Page::Compacted`], and must list the jobs again.
    pub(crate) fn reset(&self, applied_index: LogIndex) {
        *self.ring.lock() =
            Ring { first_index: applied_index.0 + 1, entries: VecDeque::new(), event_count: 0 };
        self.last_index_tx.send_replace(applied_index);
    }

    /// A receiver for the index of the last log entry that this buffer has processed.
    pub(crate) fn subscribe_to_last_index(&self) -> watch::Receiver<LogIndex> {
        self.last_index_tx.subscribe()
    }

    /// The events from the log index `from_index` on. A page contains only whole entries, so its
    /// last entry may take it beyond `events_max`. It has at least one entry if any exists.
    pub(crate) fn read_from(&self, from_index: u64, events_max: usize) -> Page {
        let ring = self.ring.lock();
        if from_index < ring.first_index {
            return Page::Compacted(ring.first_index);
        }
        let start = ring.entries.partition_point(|entry| entry.index.0 < from_index);
        let mut entries = Vec::new();
        let mut event_count = 0;
        for entry in ring.entries.iter().skip(start) {
            if event_count >= events_max {
                let next_index = entry.index.0;
                return Page::Entries(entries, next_index);
            }
            event_count += entry.events.len();
            entries.push(entry.clone());
        }
        let index_after_page =
            entries.last().map_or(from_index, |last: &EntryEvents| last.index.0 + 1);
        // Read the last index under the lock of the ring, so that any entry that is pushed later
        // has a higher index.
        let index_after_last_push = self.last_index_tx.borrow().0.min(u64::MAX - 1) + 1;
        Page::Entries(entries, index_after_page.max(index_after_last_push).max(from_index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry_events(index: u64, event_count: usize) -> EntryEvents {
        let events = vec![Event::AllocationReleased(AllocationId(index)); event_count];
        EntryEvents {
            index: LogIndex(index),
            stamp: Stamp::default(),
            events,
            preemptors: BTreeMap::new(),
        }
    }

    /// The log indices of a page's entries, and the index from which to continue.
    fn entry_indices_and_next(page: Page) -> (Vec<u64>, u64) {
        match page {
            Page::Entries(entries, next_index) => {
                (entries.iter().map(|entry| entry.index.0).collect(), next_index)
            }
            Page::Compacted(first_index) => panic!("compacted to {first_index}"),
        }
    }

    #[test]
    fn watch_gets_each_event_once_and_in_order() {
        let recent = RecentEvents::new(LogIndex(4));
        // Entry 6 has no events; the others have one each.
        for index in 5..9 {
            let event_count = usize::from(index != 6);
            recent.push(entry_events(index, event_count));
        }
        assert_eq!(entry_indices_and_next(recent.read_from(5, 100)), (vec![5, 7, 8], 9));
        assert_eq!(entry_indices_and_next(recent.read_from(5, 1)), (vec![5], 7));
        assert_eq!(entry_indices_and_next(recent.read_from(7, 1)), (vec![7], 8));
        assert_eq!(entry_indices_and_next(recent.read_from(9, 1)), (vec![], 9));
        assert_eq!(entry_indices_and_next(recent.read_from(50, 1)), (vec![], 50));
        assert_eq!(recent.read_from(4, 1), Page::Compacted(5));
    }

    #[test]
    fn evicted_events_are_reported_as_compacted() {
        let recent = RecentEvents::new(LogIndex(0));
        let over_half_capacity = RECENT_EVENTS_MAX / 2 + 1;
        recent.push(entry_events(1, over_half_capacity));
        recent.push(entry_events(2, over_half_capacity));
        assert_eq!(recent.read_from(1, 1), Page::Compacted(2));
        assert_eq!(entry_indices_and_next(recent.read_from(2, 1)), (vec![2], 3));
        recent.reset(LogIndex(9));
        assert_eq!(recent.read_from(9, 1), Page::Compacted(10));
        assert_eq!(entry_indices_and_next(recent.read_from(10, 1)), (vec![], 10));
    }
}
