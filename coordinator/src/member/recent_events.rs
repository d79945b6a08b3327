//! A ring buffer of the latest events, for watches that resume from a log index.
//!
//! Its size is limited. A watch that requests evicted events gets [`Page::Compacted`].

use crate::limits::EVENTS_KEPT_MAX;
use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;
use yard_common::id::LogIndex;
use yard_core::command::Stamp;
use yard_core::event::Event;

/// The events of one log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Happened {
    /// The log index of the entry.
    pub(crate) index: LogIndex,
    /// The time of the entry.
    pub(crate) at: Stamp,
    /// Its events, in order.
    pub(crate) events: Vec<Event>,
}

/// The latest events. One Tokio task writes them, and all watches read them.
pub(crate) struct Recent {
    ring: Mutex<Ring>,
    seen: watch::Sender<LogIndex>,
}

struct Ring {
    /// The first log index from which no event is missing.
    first: u64,
    kept: VecDeque<Happened>,
    /// The total number of events in `entries`.
    count: usize,
}

/// The result of reading from a log index.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Page {
    /// The entries, oldest first, and the log index from which to continue. All events before that
    /// index have been delivered.
    Some(Vec<Happened>, u64),
    /// The requested events were evicted. The value is the first index that is still available.
    Compacted(u64),
}

impl Recent {
    /// An empty buffer, for the events after the index `applied`.
    pub(crate) fn new(applied: LogIndex) -> Recent {
        let ring = Ring { first: applied.0 + 1, kept: VecDeque::new(), count: 0 };
        Recent { ring: Mutex::new(ring), seen: watch::Sender::new(applied) }
    }

    fn lock(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Appends the events of the next applied entry, and wakes the watches.
    pub(crate) fn push(&self, entry: Happened) {
        let index = entry.index;
        let mut ring = self.lock();
        if !entry.events.is_empty() {
            ring.count += entry.events.len();
            ring.kept.push_back(entry);
        }
        while ring.count > EVENTS_KEPT_MAX && ring.kept.len() > 1 {
            if let Some(oldest) = ring.kept.pop_front() {
                ring.count -= oldest.events.len();
                ring.first = oldest.index.0 + 1;
            }
        }
        drop(ring);
        self.seen.send_replace(index);
    }

    /// Empties the buffer after log entries were missed. Watching clients must then list again.
    pub(crate) fn restart(&self, applied: LogIndex) {
        *self.lock() = Ring { first: applied.0 + 1, kept: VecDeque::new(), count: 0 };
        self.seen.send_replace(applied);
    }

    /// A receiver for the last log index that was dispatched to this buffer.
    pub(crate) fn seen(&self) -> watch::Receiver<LogIndex> {
        self.seen.subscribe()
    }

    /// The events from a log index on. A page ends with the entry that reaches `events_max`, so it
    /// may exceed that number, and has at least one entry if any exists.
    pub(crate) fn from(&self, index: u64, events_max: usize) -> Page {
        let ring = self.lock();
        if index < ring.first {
            return Page::Compacted(ring.first);
        }
        let start = ring.kept.partition_point(|entry| entry.index.0 < index);
        let mut entries = Vec::new();
        let mut event_count = 0;
        for entry in ring.kept.iter().skip(start) {
            if event_count >= events_max {
                let next_index = entry.index.0;
                return Page::Some(entries, next_index);
            }
            event_count += entry.events.len();
            entries.push(entry.clone());
        }
        let after_page = entries.last().map_or(index, |last: &Happened| last.index.0 + 1);
        // Read under the lock of the ring, so that any entry pushed later has a higher index.
        let after_dispatched = self.seen.borrow().0.min(u64::MAX - 1) + 1;
        Page::Some(entries, after_page.max(after_dispatched).max(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;

    fn happened(index: u64, event_count: usize) -> Happened {
        let events = vec![Event::Freed(AllocationId(index)); event_count];
        Happened { index: LogIndex(index), at: Stamp::default(), events }
    }

    /// The log indices of a page's entries, and the index from which to continue.
    fn indices(page: Page) -> (Vec<u64>, u64) {
        match page {
            Page::Some(entries, next_index) => {
                (entries.iter().map(|entry| entry.index.0).collect(), next_index)
            }
            Page::Compacted(first_index) => panic!("compacted to {first_index}"),
        }
    }

    #[test]
    fn a_watch_gets_everything_once_and_in_order() {
        let recent = Recent::new(LogIndex(4));
        for index in 5..9 {
            recent.push(happened(index, usize::from(index != 6)));
        }
        assert_eq!(indices(recent.from(5, 100)), (vec![5, 7, 8], 9));
        assert_eq!(indices(recent.from(5, 1)), (vec![5], 7));
        assert_eq!(indices(recent.from(7, 1)), (vec![7], 8));
        assert_eq!(indices(recent.from(9, 1)), (vec![], 9));
        assert_eq!(indices(recent.from(50, 1)), (vec![], 50));
        assert_eq!(recent.from(4, 1), Page::Compacted(5));
    }

    #[test]
    fn what_is_too_old_is_compacted() {
        let recent = Recent::new(LogIndex(0));
        let over_half_capacity = EVENTS_KEPT_MAX / 2 + 1;
        recent.push(happened(1, over_half_capacity));
        recent.push(happened(2, over_half_capacity));
        assert_eq!(recent.from(1, 1), Page::Compacted(2));
        assert_eq!(indices(recent.from(2, 1)), (vec![2], 3));
        recent.restart(LogIndex(9));
        assert_eq!(recent.from(9, 1), Page::Compacted(10));
        assert_eq!(indices(recent.from(10, 1)), (vec![], 10));
    }
}
