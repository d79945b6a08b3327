//! Run-length encoding: a status for each index of a range, as runs of equal statuses.
//!
//! A million tasks with the same status are one run. Memory grows with the number of runs, not with
//! the number of tasks.

use super::OrderedMap;
use minicbor::{Decode, Encode};
use yard_common::id::{TaskIndex, TaskRange};

/// A status for each index of a fixed range.
#[derive(Clone, Debug, Encode, Decode)]
pub struct RunLengthMap<S: Clone> {
    /// The indices that have a status.
    #[n(0)]
    range: TaskRange,
    #[n(1)]
    representation: Representation<S>,
}

#[derive(Clone, Debug, Encode, Decode)]
enum Representation<S: Clone> {
    /// A single run, which needs no heap allocation.
    #[n(0)]
    Uniform(#[n(0)] S),
    /// The status of each run, by its first index. A run ends where the next begins.
    #[n(1)]
    Split(#[n(0)] OrderedMap<TaskIndex, S>),
}

impl<S: Clone + Eq> RunLengthMap<S> {
    /// The same status for every index.
    #[must_use]
    pub fn new(range: TaskRange, status: S) -> RunLengthMap<S> {
        RunLengthMap { range, representation: Representation::Uniform(status) }
    }

    /// The indices that have a status.
    #[must_use]
    pub fn range(&self) -> TaskRange {
        self.range
    }

    /// Number of runs.
    #[must_use]
    pub fn run_count(&self) -> usize {
        match &self.representation {
            Representation::Uniform(_) => 1,
            Representation::Split(map) => map.len(),
        }
    }

    /// The status of an index, or `None` outside the range.
    #[must_use]
    pub fn get(&self, index: TaskIndex) -> Option<&S> {
        if !self.range.contains(index) {
            return None;
        }
        match &self.representation {
            Representation::Uniform(status) => Some(status),
            Representation::Split(map) => map.floor(&index).map(|(_, status)| status),
        }
    }

    /// The runs that overlap a range, clipped to it, in order.
    pub fn within(&self, range: TaskRange) -> impl Iterator<Item = (TaskRange, &S)> {
        let start = range.first.max(self.range.first);
        let end = range.end().min(self.range.end());
        // Exactly one of `uniform_status` and `map` is `Some`. Chaining their runs gives one
        // iterator type for both representations.
        let (uniform_status, map) = match &self.representation {
            Representation::Uniform(status) => (Some(status), None),
            Representation::Split(map) => (None, Some(map)),
        };
        let uniform_run = uniform_status
            .filter(|_| start < end)
            .map(|status| (TaskRange::between(start, end), status));
        let first_run_start =
            map.and_then(|map| map.floor(&start)).map_or(start, |(run_start, _)| *run_start);
        let split_runs = map.into_iter().flat_map(move |map| {
            let runs = map.range(first_run_start..end);
            let run_ends = map.range(first_run_start..).skip(1).map(|(run_start, _)| *run_start);
            runs.zip(run_ends.chain(std::iter::once(end))).filter(move |_| start < end).map(
                move |((run_start, status), run_end)| {
                    (TaskRange::between((*run_start).max(start), run_end.min(end)), status)
                },
            )
        });
        uniform_run.into_iter().chain(split_runs)
    }

    /// All runs in order.
    pub fn iter(&self) -> impl Iterator<Item = (TaskRange, &S)> {
        self.within(self.range)
    }

    /// Sets the status of a range of indices.
    ///
    /// # Panics
    /// If `range` is not inside [`RunLengthMap::range`].
    pub fn set(&mut self, range: TaskRange, status: S) {
        assert!(
            self.range.first <= range.first && range.end() <= self.range.end(),
            "tasks {range} set outside of {}",
            self.range
        );
        if range == self.range {
            self.representation = Representation::Uniform(status);
            return;
        }
        let map = match &mut self.representation {
            Representation::Uniform(old_status) if *old_status == status => return,
            Representation::Uniform(old_status) => {
                let mut map = OrderedMap::default();
                map.insert(self.range.first, old_status.clone());
                self.representation = Representation::Split(map);
                match &mut self.representation {
                    Representation::Split(map) => map,
                    Representation::Uniform(_) => {
                        unreachable!("the representation was just set to `Split`")
                    }
                }
            }
            Representation::Split(map) => map,
        };
        if range.end() < self.range.end() {
            split_at(map, range.end());
        }
        split_at(map, range.first);
        while let Some(covered_run_start) =
            first_run_start_between(map, range.first + 1, range.end())
        {
            map.remove(&covered_run_start);
        }
        map.insert(range.first, status);
        merge_into_previous(map, range.end());
        merge_into_previous(map, range.first);
        if map.len() == 1
            && let Some((_, status)) = map.first()
        {
            self.representation = Representation::Uniform(status.clone());
        }
    }
}

/// The first index within `start..end` at which a run starts.
fn first_run_start_between<S: Clone>(
    map: &OrderedMap<TaskIndex, S>,
    start: TaskIndex,
    end: TaskIndex,
) -> Option<TaskIndex> {
    map.range(start..end).next().map(|(run_start, _)| *run_start)
}

/// Splits the run that contains `index`, so that a run starts there.
fn split_at<S: Clone + Eq>(map: &mut OrderedMap<TaskIndex, S>, index: TaskIndex) {
    if let Some((run_start, status)) = map.floor(&index)
        && *run_start != index
    {
        let status = status.clone();
        map.insert(index, status);
    }
}

/// Merges the run that starts at `index` into the previous run, if their statuses are equal.
fn merge_into_previous<S: Clone + Eq>(map: &mut OrderedMap<TaskIndex, S>, index: TaskIndex) {
    let Some(status) = map.get(&index) else { return };
    let Some(previous_index) = index.checked_sub(1) else { return };
    if map.floor(&previous_index).is_some_and(|(_, previous_status)| previous_status == status) {
        map.remove(&index);
    }
}
