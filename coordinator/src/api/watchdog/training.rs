//! The step and the loss of running jobs, as their nodes see them now.

use crate::api::Api;
use crate::limits::TRAINING_STATUSES_MAX;
use crate::probes::probe_training;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use yard_common::id::JobId;
use yard_core::state::{State, TaskPhase};
use yard_proto::v1;
use yard_watchdog::probe::TrainingStatus;

/// The names of metrics that are the training loss.
const LOSS_NAMES: [&str; 4] = ["loss", "train/loss", "train_loss", "train_loss_step"];

impl Api {
    /// The status of those of `jobs` that are running and are not arrays. `metrics` are their
    /// latest metrics, which take precedence over their logs.
    pub(crate) async fn training_statuses(
        &self,
        state: &State,
        jobs: BTreeSet<u64>,
        metrics: &[v1::TaskMetrics],
    ) -> Vec<v1::TrainingStatus> {
        let running_attempt = |job_id: u64| {
            let job = state.jobs.get(JobId(job_id)).filter(|job| job.compiled.array.is_none())?;
            let status = job.tasks.get(job.tasks.range().first)?;
            let TaskPhase::Running(allocation) = status.phase else { return None };
            Some((job_id, status.attempt.0, allocation))
        };
        let attempts: Vec<_> = jobs
            .into_iter()
            .rev()
            .filter_map(running_attempt)
            .take(TRAINING_STATUSES_MAX)
            .collect();
        let probes = attempts.iter().map(|(_, _, id)| probe_training(self, state, *id));
        let statuses = join_all(probes.collect::<Vec<_>>()).await;
        let to_proto = |((job_id, attempt, _), status): ((u64, u32, _), Option<TrainingStatus>)| {
            let TrainingStatus { epoch, step, total_steps, age_ms, loss } = status?;
            let task = metrics.iter().find(|task| task.job_id == job_id);
            let values = || task.iter().flat_map(|task| &task.values);
            let reported_loss = LOSS_NAMES.iter().find_map(|name| {
                values().find(|value| value.name == *name && value.attempt == attempt)
            });
            let reported_total = task.and_then(|task| task.total_steps).filter(|_| epoch.is_none());
            Some(v1::TrainingStatus {
                job_id,
                epoch,
                step,
                total_steps: reported_total.or(total_steps),
                age_ms,
                loss: reported_loss.map(|loss| loss.value).or_else(|| loss?.parse().ok()),
            })
        };
        attempts.iter().copied().zip(statuses).filter_map(to_proto).collect()
    }
}
