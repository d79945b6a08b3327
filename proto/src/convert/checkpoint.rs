//! The last checkpoints of tasks.

use super::task::TaskIndices;
use crate::v1;
use yard_common::id::TaskIndex;
use yard_common::limits::SUMMARY_RUNS_MAX;
use yard_core::state::Job;

/// That of one task.
pub(super) fn of_task(job: &Job, task: TaskIndex) -> Option<v1::Checkpoint> {
    job.checkpoint_of(task).map(|last| v1::Checkpoint {
        task_index: TaskIndices::of(&job.plan).shown_one(task),
        attempt: last.attempt.0,
        uri: last.uri.to_string(),
        step: last.step,
        reported: Some(last.at.into()),
    })
}

/// The latest of a job, of the first `SUMMARY_RUNS_MAX` tasks that have one.
pub(super) fn latest(job: &Job) -> Option<v1::Checkpoint> {
    let all = job.checkpoints.as_ref()?.iter().take(SUMMARY_RUNS_MAX);
    let (task, _) = all.max_by_key(|(_, last)| last.at.cluster_ms)?;
    of_task(job, *task)
}
