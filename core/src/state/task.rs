//! The tasks of a job: their statuses, and counts by state.
//!
//! A task's [`TaskStatus`] is everything that is stored for it. One of its fields is the
//! [`TaskPhase`], from which the [`TaskState`] that users see is derived.
//!
//! Statuses are run-length encoded: consecutive tasks with equal statuses are stored as one range.

use crate::retry::RetryCounts;
use crate::table::RunLengthMap;
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, TaskIndex, TaskRange};
use yard_common::state::TaskState;

/// The status of one task, or of a range of tasks with equal statuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskStatus {
    /// The task's phase.
    #[n(0)]
    pub phase: TaskPhase,
    /// The number of the last attempt; 0 before the first.
    #[n(1)]
    pub attempt: AttemptNumber,
    /// The retries that the task has used, per retry budget.
    #[n(2)]
    pub retry_counts: RetryCounts,
    /// Why the task's last attempt ended.
    #[n(3)]
    pub cause: Option<ExitCause>,
}

/// The lifecycle phase of a task: the [`TaskState`] that users see, plus the task's allocation or
/// retry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum TaskPhase {
    /// Cannot be queued yet, for example because its job is held or a dependency has not finished.
    #[n(0)]
    Blocked,
    /// Waits in its queue.
    #[n(1)]
    Queued,
    /// Waits for a retry, or for the diagnosis of its last attempt. The field is the cluster time
    /// at which the wait ends, in milliseconds.
    #[n(2)]
    Backoff(#[n(0)] u64),
    /// Holds resources, and has not started yet.
    #[n(3)]
    Preparing(#[n(0)] AllocationId),
    /// Holds resources and has started.
    #[n(4)]
    Running(#[n(0)] AllocationId),
    /// Holds resources and is being stopped.
    #[n(5)]
    Stopping(#[n(0)] AllocationId),
    /// Finished successfully.
    #[n(6)]
    Succeeded,
    /// Failed, with no further attempt.
    #[n(7)]
    Failed,
    /// Was cancelled, and gets no further attempt.
    #[n(8)]
    Cancelled,
}

impl TaskPhase {
    /// The state that users see.
    #[must_use]
    pub fn state(self) -> TaskState {
        match self {
            TaskPhase::Blocked => TaskState::Blocked,
            TaskPhase::Queued => TaskState::Queued,
            TaskPhase::Backoff(_) => TaskState::Backoff,
            TaskPhase::Preparing(_) => TaskState::Preparing,
            TaskPhase::Running(_) => TaskState::Running,
            TaskPhase::Stopping(_) => TaskState::Stopping,
            TaskPhase::Succeeded => TaskState::Succeeded,
            TaskPhase::Failed => TaskState::Failed,
            TaskPhase::Cancelled => TaskState::Cancelled,
        }
    }

    /// The allocation that the task holds.
    #[must_use]
    pub fn allocation(self) -> Option<AllocationId> {
        match self {
            TaskPhase::Preparing(id) | TaskPhase::Running(id) | TaskPhase::Stopping(id) => Some(id),
            TaskPhase::Blocked
            | TaskPhase::Queued
            | TaskPhase::Backoff(_)
            | TaskPhase::Succeeded
            | TaskPhase::Failed
            | TaskPhase::Cancelled => None,
        }
    }
}

/// Number of tasks by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TaskCounts {
    #[n(0)]
    by_state: [u32; TaskState::ALL.len()],
}

impl TaskCounts {
    /// The number of tasks in a state.
    #[must_use]
    pub fn in_state(&self, state: TaskState) -> u32 {
        self.by_state[state as usize]
    }

    /// The number of tasks that hold resources.
    #[must_use]
    pub fn active_count(&self) -> u32 {
        self.count_where(TaskState::is_active)
    }

    /// The number of tasks in a terminal state.
    #[must_use]
    pub fn finished_count(&self) -> u32 {
        self.count_where(TaskState::is_terminal)
    }

    fn count_where(&self, predicate: impl Fn(TaskState) -> bool) -> u32 {
        TaskState::ALL
            .iter()
            .filter(|state| predicate(**state))
            .map(|state| self.in_state(*state))
            .sum()
    }
}

/// The tasks of a job.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Tasks {
    #[n(0)]
    statuses: RunLengthMap<TaskStatus>,
    #[n(1)]
    counts: TaskCounts,
    /// No task before this index is queued, so the scan for queued tasks starts here.
    #[n(2)]
    queued_scan_start: TaskIndex,
}

impl Tasks {
    /// New tasks in one phase, without attempts.
    #[must_use]
    pub fn new(range: TaskRange, phase: TaskPhase) -> Tasks {
        let status = TaskStatus {
            phase,
            attempt: AttemptNumber(0),
            retry_counts: RetryCounts::default(),
            cause: None,
        };
        let mut counts = TaskCounts::default();
        counts.by_state[phase.state() as usize] = range.len;
        Tasks { statuses: RunLengthMap::new(range, status), counts, queued_scan_start: range.first }
    }

    /// The range of task indices.
    #[must_use]
    pub fn range(&self) -> TaskRange {
        self.statuses.range()
    }

    /// Number of tasks by state.
    #[must_use]
    pub fn counts(&self) -> &TaskCounts {
        &self.counts
    }

    /// The number of stored ranges, which determines the memory use.
    #[must_use]
    pub fn range_count(&self) -> usize {
        self.statuses.run_count()
    }

    /// The status of a task.
    #[must_use]
    pub fn get(&self, index: TaskIndex) -> Option<&TaskStatus> {
        self.statuses.get(index)
    }

    /// The ranges of equal status that overlap `range`, clipped to it.
    pub fn within(&self, range: TaskRange) -> impl Iterator<Item = (TaskRange, &TaskStatus)> {
        self.statuses.within(range)
    }

    /// The first range of equal status that overlaps `start..end`, clipped to those bounds.
    pub(crate) fn first_range_within(
        &self,
        start: TaskIndex,
        end: TaskIndex,
    ) -> Option<(TaskRange, TaskStatus)> {
        if start >= end {
            return None;
        }
        let first_range = self.statuses.within(TaskRange::between(start, end)).next();
        first_range.map(|(range, status)| (range, *status))
    }

    /// All ranges of equal status, in order.
    pub fn iter(&self) -> impl Iterator<Item = (TaskRange, &TaskStatus)> {
        self.statuses.iter()
    }

    /// The ranges of queued tasks, in order.
    pub fn queued(&self) -> impl Iterator<Item = (TaskRange, &TaskStatus)> {
        let range = self.range();
        let scan_range = (self.queued_scan_start < range.end()
            && self.counts.in_state(TaskState::Queued) > 0)
            .then(|| TaskRange::between(self.queued_scan_start, range.end()));
        scan_range
            .into_iter()
            .flat_map(|scan_range| self.statuses.within(scan_range))
            .filter(|(_, status)| status.phase == TaskPhase::Queued)
    }

    /// Sets the status of a range of tasks, which must currently have equal statuses.
    ///
    /// # Panics
    /// If the tasks' statuses differ, or if their [`TaskState`] may not change to the new one.
    pub fn set(&mut self, range: TaskRange, new_status: TaskStatus) {
        let mut old_ranges = self.statuses.within(range);
        let first_range = old_ranges.next().map(|(tasks, status)| (tasks, status.phase.state()));
        let Some((old_range, old_state)) = first_range else {
            panic!("tasks {range} are not within {}", self.range())
        };
        assert!(
            old_range == range,
            "tasks {range} have different statuses: only {old_range} are equal"
        );
        drop(old_ranges);
        let new_state = new_status.phase.state();
        assert!(
            old_state == new_state || old_state.may_become(new_state),
            "tasks {range}: {old_state} may not become {new_state}"
        );
        self.replace(range, old_state, new_status);
    }

    /// Gives tasks of a new job the final status that they had in an earlier job.
    pub(crate) fn set_inherited(&mut self, range: TaskRange, status: TaskStatus) {
        let old_status = self.get(range.first).expect("both jobs have the same tasks");
        self.replace(range, old_status.phase.state(), status);
    }

    fn replace(&mut self, range: TaskRange, old_state: TaskState, new_status: TaskStatus) {
        let new_state = new_status.phase.state();
        self.counts.by_state[old_state as usize] -= range.len;
        self.counts.by_state[new_state as usize] += range.len;
        if new_state == TaskState::Queued {
            self.queued_scan_start = self.queued_scan_start.min(range.first);
        } else if self.queued_scan_start == range.first {
            self.queued_scan_start = range.end();
        }
        self.statuses.set(range, new_status);
    }
}
