//! Converts the progress of hyperparameter searches and batch scoring jobs.

use std::collections::BTreeMap;
use yard_common::spec::JobSpec;
use yard_common::spec::search::Space;
use yard_core::search::{AbortReason, GPU_PART_MS_PER_GPU_HOUR, TrialStatus};
use yard_core::state::{Job, State};
use yard_proto::v1;

/// The status of a job's trials at the cluster time `now_ms`; `None` if the job is not a
/// hyperparameter search.
#[must_use]
pub fn search_status(state: &State, job: &Job, now_ms: u64) -> Option<v1::SearchStatus> {
    let (policy, search) = job.as_search()?;
    let ranking = search.ranking(&policy.objective);
    // A trial may come from an earlier search that this job retries. Its parameters then have the
    // types of that search, as long as the earlier job is in the state.
    let mut typed_space_by_job = BTreeMap::new();
    let trials = ranking.iter().map(|&(task, trial)| {
        let space: &Space = typed_space_by_job
            .entry(trial.job)
            .or_insert_with(|| typed_space(state.jobs.get(trial.job).unwrap_or(job)));
        let typed_values = space.iter().zip(&trial.parameter_values);
        let has_active_attempt =
            job.tasks.get(task).is_some_and(|status| status.phase.state().is_active());
        let trial_state = match trial.status {
            TrialStatus::Active if has_active_attempt => v1::TrialState::Running,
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
            values: trial.parameter_values.iter().map(ToString::to_string).collect(),
            json_values: typed_values
                .map(|(param, text)| param.typed_value(text).to_json())
                .collect(),
            state: trial_state.into(),
            value: trial.result().map(|observation| observation.score.to_f64()),
            step: trial.result().map_or(0, |observation| observation.step),
            rungs_passed: trial.rungs_passed.into(),
            lacks_checkpoint: trial.lacks_checkpoint,
        }
    });
    Some(v1::SearchStatus {
        metric: policy.objective.metric.to_string(),
        maximizes: policy.objective.maximizes,
        parameters: policy.parameter_names.iter().map(ToString::to_string).collect(),
        trials: trials.collect(),
        has_best: ranking.first().is_some_and(|(_, trial)| trial.is_completed_with_score()),
        // GPU time is counted in milliseconds multiplied by parts (fixed fractions) of a GPU.
        gpu_hours: state.search_gpu_time(job, now_ms) as f64 / GPU_PART_MS_PER_GPU_HOUR as f64,
        over_budget: search.abort_reason == Some(AbortReason::GpuTimeExhausted),
        ranks_by_best: policy.objective.ranks_by_best == Some(true),
    })
}

/// The parameters of a search, with their types. The result is empty if the job stores no types.
fn typed_space(job: &Job) -> Space {
    let spec = JobSpec::from_json(&job.spec).ok().filter(JobSpec::needs_parameter_types);
    spec.and_then(|spec| Some(spec.search.as_ref()?.params.clone())).unwrap_or_default()
}

/// The progress of a job's items at the cluster time `now_ms`; `None` if it is not a batch scoring
/// job.
#[must_use]
pub fn batch_status(job: &Job, now_ms: u64) -> Option<v1::BatchStatus> {
    let work_queue = job.work_queue.as_ref()?;
    let rate_window_end_at_ms =
        job.finished_at.map_or(now_ms, |finished_at| finished_at.cluster_ms);
    let (recent_item_count, elapsed_ms) =
        work_queue.recent_count_and_duration_ms(rate_window_end_at_ms);
    Some(v1::BatchStatus {
        items: work_queue.item_count,
        done: work_queue.finished_item_count,
        failed: work_queue.failed_item_count,
        items_per_second: f64::from(recent_item_count) * 1_000.0 / elapsed_ms.max(1) as f64,
        merged: work_queue.is_merged,
        // The task index needs no conversion: users see a worker under its internal index.
        results_task: work_queue.results_task(),
        // The state alone does not show whether the results were deleted, so the caller sets this.
        results_deleted: false,
    })
}
