//! The event queue: a heap with a total order, which makes runs deterministic.

use crate::clock::Us;
use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

/// Events ordered by time. Simultaneous events keep their insertion order.
#[derive(Debug)]
pub struct EventQueue<E> {
    heap: BinaryHeap<Reverse<Entry<E>>>,
    entered: u64,
}

#[derive(Debug)]
struct Entry<E> {
    at_us: Us,
    nth: u64,
    event: E,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        EventQueue { heap: BinaryHeap::new(), entered: 0 }
    }
}

impl<E> EventQueue<E> {
    /// Schedules an event for a true time.
    pub fn at(&mut self, due_at_us: Us, event: E) {
        self.entered += 1;
        self.heap.push(Reverse(Entry { at_us: due_at_us, nth: self.entered, event }));
    }

    /// Removes the earliest event, and returns it with its time.
    pub fn pop(&mut self) -> Option<(Us, E)> {
        self.heap.pop().map(|Reverse(entry)| (entry.at_us, entry.event))
    }
}

impl<E> Entry<E> {
    fn key(&self) -> (Us, u64) {
        (self.at_us, self.nth)
    }
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl<E> Eq for Entry<E> {}

impl<E> PartialOrd for Entry<E> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<E> Ord for Entry<E> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(&other.key())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_in_the_order_of_entry() {
        let mut event_queue = EventQueue::default();
        for (due_at_us, name) in [(5, "b"), (1, "a"), (5, "c")] {
            event_queue.at(due_at_us, name);
        }
        let popped_events: Vec<_> = std::iter::from_fn(|| event_queue.pop()).collect();
        assert_eq!(popped_events, [(1, "a"), (5, "b"), (5, "c")]);
    }
}
