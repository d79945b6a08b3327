//! Converts the progress of hyperparameter searches and batch scoring jobs.

use yard_core::search::{Abort, GPU_HOUR, TrialStatus};
use yard_core::state::{Job, State};
use yard_proto::v1;

/// The status of a job's trials at the cluster time `now_ms`; `None` if the job is not a search.
#[must_use]
pub fn search_status(state: &State, job: &Job, now_ms: u64) -> Option<v1::SearchStatus> {
    let (policy, search) = job.as_search()?;
    let ranking = search.ranking(&policy.objective);
    let trials = ranking.iter().map(|&(task, trial)| {
        let is_placed = job.tasks.get(task).is_some_and(|status| status.phase.state().is_active());
        let trial_state = match trial.status {
            TrialStatus::Active if is_placed => v1::TrialState::Running,
            TrialStatus::Active => v1::TrialState::Queued,
            TrialStatus::Paused => v1::TrialState::Paused,
            TrialStatus::Stopped => v1::TrialState::Stopped,
            TrialStatus::Completed => v1::TrialState::Succeeded,
            TrialStatus::Failed => v1::TrialState::Failed,
            TrialStatus::Cancelled => v1::TrialState::Cancelled,
        };
        v1::Trial {
            job_id: trial.job.0,
            task,
            values: trial.values.iter().map(ToString::to_string).collect(),
            state: trial_state.into(),
            value: trial.last.map(|observation| observation.score.get()),
            step: trial.last.map_or(0, |observation| observation.step),
            rungs_passed: trial.passed.into(),
            lacks_checkpoint: trial.lacks_checkpoint,
        }
    });
    Some(v1::SearchStatus {
        metric: policy.objective.metric.to_string(),
        maximizes: policy.objective.maximizes,
        parameters: policy.names.iter().map(ToString::to_string).collect(),
        trials: trials.collect(),
        has_best: ranking.first().is_some_and(|(_, trial)| trial.has_result()),
        gpu_hours: state.gpu_time(job, now_ms) as f64 / GPU_HOUR as f64,
        over_budget: search.abort == Some(Abort::Budget),
    })
}

/// The progress of a job's items at the cluster time `now_ms`; `None` if it is not a batch scoring
/// job.
#[must_use]
pub fn batch_status(job: &Job, now_ms: u64) -> Option<v1::BatchStatus> {
    let work_queue = job.batch.as_ref()?;
    let (recent_items, elapsed_ms) =
        work_queue.rate(job.ended.map_or(now_ms, |finished_at| finished_at.cluster_ms));
    Some(v1::BatchStatus {
        items: work_queue.items,
        done: work_queue.done,
        failed: work_queue.failed,
        items_per_second: f64::from(recent_items) * 1_000.0 / elapsed_ms.max(1) as f64,
        merged: work_queue.is_merged,
    })
}
