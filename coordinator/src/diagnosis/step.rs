//! The training step at which an attempt failed, according to its metrics.

use super::FailedAttempt;
use crate::member::LocalCoordinator;
use std::collections::BTreeSet;
use yard_coordinator_history::metrics::TaskKey;

/// The last step of the attempt's metrics.
pub(super) async fn in_metrics(
    coordinator: &LocalCoordinator,
    attempt: FailedAttempt,
) -> Option<u64> {
    let key = TaskKey { job: attempt.job.0, task: attempt.task };
    let tasks_max = 1;
    let read = coordinator
        .history
        .read(move |database| database.read_latest(&BTreeSet::from([key.job]), key, tasks_max));
    let (latest, _next_page_start) = read.await.ok()?;
    let task_metrics = latest.tasks.iter().filter(|metrics| metrics.task == attempt.task);
    let values = task_metrics.flat_map(|metrics| &metrics.values);
    values.filter(|value| value.attempt == attempt.number.0).map(|value| value.step).max()
}
