//! Determines the training step at which an attempt failed, if its logs show none.

use super::FailedAttempt;
use crate::member::LocalCoordinator;
use std::collections::BTreeSet;
use yard_coordinator_history::metrics::TaskKey;
use yard_core::state::Job;

/// The last step of the attempt's metrics, or else the result of [`repeated_failure_step`].
pub(super) async fn without_logs(
    coordinator: &LocalCoordinator,
    job: &Job,
    attempt: FailedAttempt,
) -> Option<u64> {
    last_metric_step(coordinator, attempt).await.or_else(|| repeated_failure_step(job, attempt))
}

async fn last_metric_step(coordinator: &LocalCoordinator, attempt: FailedAttempt) -> Option<u64> {
    let key = TaskKey { job: attempt.job.0, task: attempt.task };
    let tasks_max = 1;
    let read = coordinator
        .history
        .read(move |database| database.read_latest(&BTreeSet::from([key.job]), key, tasks_max));
    let (latest, _next_page_start) = read.await.ok()?;
    let task_metrics = latest.tasks.iter().filter(|metrics| metrics.task == attempt.task);
    let values = task_metrics.flat_map(|metrics| &metrics.values);
    // Metrics without step numbers have step 0.
    let own_values = values.filter(|value| value.attempt == attempt.number.0 && value.step > 0);
    own_values.map(|value| value.step).max()
}

/// The step of the task's previous failure, if this attempt probably failed there too: it resumed
/// from a checkpoint at most one step from that failure, and saved no checkpoint itself. Such an
/// attempt can fail again before it shows any step.
///
/// Otherwise returns `None`. Using the checkpoint's step instead would make two different failures
/// after the same checkpoint look like one repeated failure.
fn repeated_failure_step(job: &Job, attempt: FailedAttempt) -> Option<u64> {
    let record = job.resume_record(attempt.task)?;
    let has_saved_checkpoint = record.undiagnosed?.checkpoint_step.is_some();
    let previous_step = record.last_failure.as_ref()?.diagnosis.step?;
    (!has_saved_checkpoint && record.checkpoint_step?.abs_diff(previous_step) <= 1)
        .then_some(previous_step)
}
