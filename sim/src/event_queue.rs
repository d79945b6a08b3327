//! The event queue: a heap with a total order, which makes runs deterministic.

use crate::clock::Micros;
use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

/// Events ordered by time. Simultaneous events keep their insertion order.
#[derive(Debug)]
pub struct EventQueue<E> {
    heap: BinaryHeap<Reverse<Entry<E>>>,
    insertion_count: u64,
}

#[derive(Debug)]
struct Entry<E> {
    due_at_us: Micros,
    insertion_number: u64,
    event: E,
}

impl<E> Default for EventQueue<E> {
    fn default() -> Self {
        EventQueue { heap: BinaryHeap::new(), insertion_count: 0 }
    }
}

impl<E> EventQueue<E> {
    /// Schedules an event. `due_at_us` is on the simulator's own clock.
    pub fn schedule_at(&mut self, due_at_us: Micros, event: E) {
        self.insertion_count += 1;
        self.heap.push(Reverse(Entry { due_at_us, insertion_number: self.insertion_count, event }));
    }

    /// Removes the earliest event, and returns it with its time.
    pub fn pop(&mut self) -> Option<(Micros, E)> {
        self.heap.pop().map(|Reverse(entry)| (entry.due_at_us, entry.event))
    }
}

impl<E> Entry<E> {
    fn sort_key(&self) -> (Micros, u64) {
        (self.due_at_us, self.insertion_number)
    }
}

impl<E> PartialEq for Entry<E> {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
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
        self.sort_key().cmp(&other.sort_key())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_pop_by_time_then_in_insertion_order() {
        let mut event_queue = EventQueue::default();
        for (due_at_us, name) in [(5, "b"), (1, "a"), (5, "c")] {
            event_queue.schedule_at(due_at_us, name);
        }
        let popped_events: Vec<_> = std::iter::from_fn(|| event_queue.pop()).collect();
        assert_eq!(popped_events, [(1, "a"), (5, "b"), (5, "c")]);
    }
}
