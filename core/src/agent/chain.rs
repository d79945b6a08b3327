//! Chains: tasks of one array, with the same resource request, that run in turn on one allocation.
//!
//! In this file, a *position* counts from the start of the chain, in `0..len`. It is not a
//! `TaskIndex`, which counts from the start of the job. A chain is stored as ranges of tasks, but
//! every position is one task with its own attempt number.

use minicbor::{Decode, Encode};
use std::fmt;
use yard_common::id::{AttemptNumber, TaskIndex, TaskRange};

/// A **link** of a chain: consecutive tasks with the same attempt number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ChainLink {
    /// The tasks, in the order in which they run.
    #[n(0)]
    pub tasks: TaskRange,
    /// The attempt number of each of these tasks.
    #[n(1)]
    pub attempt: AttemptNumber,
}

/// Tasks that run in turn. A task that runs alone is a chain of one. Displays as `TASKS#ATTEMPT`
/// for each link, such as `3#1,7-9#2`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct Chain(#[n(0)] pub Vec<ChainLink>);

impl Chain {
    /// The chain of one task.
    #[must_use]
    pub fn of_one_task(task: TaskIndex, attempt: AttemptNumber) -> Chain {
        Chain(vec![ChainLink { tasks: TaskRange::one(task), attempt }])
    }

    /// The number of tasks.
    #[must_use]
    pub fn len(&self) -> u32 {
        self.0.iter().fold(0, |sum: u32, link| sum.saturating_add(link.tasks.len))
    }

    /// Whether the chain has no tasks.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Every position's task and attempt, in order.
    pub fn tasks(&self) -> impl Iterator<Item = (TaskIndex, AttemptNumber)> + '_ {
        self.0.iter().flat_map(|link| link.tasks.indices().map(|task| (task, link.attempt)))
    }

    /// The tasks at the positions `start..end`. Positions past the end of the chain are ignored.
    #[must_use]
    pub fn slice(&self, start: u32, end: u32) -> Chain {
        Chain(self.links_in_range(start, end).collect())
    }

    /// The links that cover the positions `start..end`, trimmed to that range.
    fn links_in_range(&self, start: u32, end: u32) -> impl Iterator<Item = ChainLink> + '_ {
        let mut link_start_position = 0u32;
        self.0.iter().filter_map(move |link| {
            let start_offset = start.saturating_sub(link_start_position).min(link.tasks.len);
            let end_offset = end.saturating_sub(link_start_position).min(link.tasks.len);
            link_start_position = link_start_position.saturating_add(link.tasks.len);
            let first_task = link.tasks.first.saturating_add(start_offset);
            (start_offset < end_offset).then(|| {
                let tasks = TaskRange { first: first_task, len: end_offset - start_offset };
                ChainLink { tasks, attempt: link.attempt }
            })
        })
    }

    /// Whether this chain contains exactly `links`, beginning at position `start`. Further tasks
    /// may follow them.
    #[must_use]
    pub fn has_links_at(&self, start: u32, links: &[ChainLink]) -> bool {
        let len = links.iter().fold(0, |sum: u32, link| sum.saturating_add(link.tasks.len));
        self.links_in_range(start, start.saturating_add(len)).eq(links.iter().copied())
    }
}

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, link) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "," };
            write!(f, "{separator}{}#{}", link.tasks, link.attempt)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_chain() -> impl Strategy<Value = Chain> {
        let link = (0u32..50, 1u32..5, 1u32..3).prop_map(|(first, len, attempt)| ChainLink {
            tasks: TaskRange { first, len },
            attempt: AttemptNumber(attempt),
        });
        prop::collection::vec(link, 0..6).prop_map(Chain)
    }

    #[test]
    fn chains_display_tasks_and_attempts() {
        let mut chain = Chain::of_one_task(3, AttemptNumber(1));
        chain.0.push(ChainLink { tasks: TaskRange::between(7, 10), attempt: AttemptNumber(2) });
        assert_eq!(chain.to_string(), "3#1,7-9#2");
        assert_eq!(chain.len(), 4);
        assert_eq!(chain.slice(1, 3).to_string(), "7-8#2");
        assert_eq!(chain.slice(4, 9), Chain::default());
    }

    proptest! {
        /// Compares with the slice of a `Vec` that has one entry per task.
        #[test]
        fn a_slice_matches_the_slice_of_a_plain_list(
            chain in any_chain(),
            from in 0u32..30,
            to in 0u32..30,
        ) {
            let plain_list: Vec<_> = chain.tasks().collect();
            let clamped_end = plain_list.len().min(to as usize);
            let expected = plain_list.get(from as usize..clamped_end).unwrap_or_default();
            let slice = chain.slice(from, to);
            prop_assert_eq!(slice.tasks().collect::<Vec<_>>(), expected);
            prop_assert!(chain.has_links_at(from, &slice.0));
            prop_assert_eq!(chain.len() as usize, plain_list.len());
        }
    }
}
