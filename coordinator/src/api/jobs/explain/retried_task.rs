//! Finds the task of an array that a `retried` notification describes. The notification names
//! only the job. Until it is delivered, it also covers any further retries of the job's tasks.

use crate::attempts::AttemptEnd;
use std::collections::BTreeMap;
use yard_common::id::{TaskIndex, TaskRange};
use yard_core::state::{TaskPhase, TaskStatus};

/// Of the tasks that wait for a retry or run one, the task whose previous attempt ended last.
pub(super) fn last_retried_task<'a>(
    statuses: impl Iterator<Item = (TaskRange, &'a TaskStatus)>,
    attempt_ends: impl Iterator<Item = &'a AttemptEnd>,
) -> Option<TaskIndex> {
    let mut ended_at_ms_by_attempt = BTreeMap::new();
    for end in attempt_ends.filter(|end| !end.cause.is_success()) {
        for task in end.tasks.first..end.tasks.end() {
            ended_at_ms_by_attempt.insert((task, end.attempt.0), end.ended_at.cluster_ms);
        }
    }
    let mut retries = Vec::new();
    for (tasks, status) in statuses {
        let is_waiting = matches!(status.phase, TaskPhase::Queued | TaskPhase::Backoff(_));
        let is_running = status.phase.allocation().is_some();
        if !(is_waiting || is_running) || status.cause.is_none_or(|cause| cause.is_success()) {
            continue;
        }
        let ended_attempt = status.attempt.0.saturating_sub(is_running.into());
        // The attempt history is written after the state, so it may still lack the latest end. An
        // unrecorded end counts as the latest if its task is waiting, and as the oldest if its task
        // is already running again.
        let unrecorded_at_ms = if is_waiting { u64::MAX } else { 0 };
        for task in tasks.first..tasks.end() {
            let ended_at_ms = ended_at_ms_by_attempt.get(&(task, ended_attempt)).copied();
            retries.push((ended_at_ms.unwrap_or(unrecorded_at_ms), task));
        }
    }
    retries.into_iter().max().map(|(_, task)| task)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::ExitCause;
    use yard_common::id::AttemptNumber;
    use yard_core::command::Stamp;

    /// Calls `last_retried_task` for tasks that have each failed once. Each task is given as its
    /// phase and the time of its failure, which is `None` if the history lacks it.
    fn select(tasks: &[(TaskPhase, Option<u64>)]) -> Option<TaskIndex> {
        let attempt = AttemptNumber(1);
        let cause = ExitCause::Exited(1);
        let mut statuses = Vec::new();
        let mut ends = Vec::new();
        for (tasks, &(phase, ended_at_ms)) in (0..).map(TaskRange::one).zip(tasks) {
            let retry_counts = Default::default();
            statuses.push((tasks, TaskStatus { phase, attempt, retry_counts, cause: Some(cause) }));
            let ended_at = ended_at_ms.map(|cluster_ms| Stamp { cluster_ms, wall_ms: 0 });
            ends.extend(ended_at.map(|ended_at| AttemptEnd { tasks, attempt, cause, ended_at }));
        }
        last_retried_task(statuses.iter().map(|(tasks, status)| (*tasks, status)), ends.iter())
    }

    #[test]
    fn the_latest_retry_is_selected_and_never_a_task_that_has_failed_finally() {
        let failed = (TaskPhase::Failed, Some(9));
        let queued = |ended_at_ms| (TaskPhase::Queued, ended_at_ms);
        let backoff = (TaskPhase::Backoff(99), Some(1));
        assert_eq!(select(&[failed, backoff, queued(Some(5)), queued(Some(2))]), Some(2));
        assert_eq!(select(&[queued(None), backoff]), Some(0));
        assert_eq!(select(&[failed]), None);
    }
}
