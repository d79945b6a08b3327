//! `MetricService`, and the upload of metrics by agents. Any user who can see a job can read its
//! metrics.
//!
//! **Invariant:** an agent uploads only metrics of ranks that ran on its own node.

use super::ALL_WORKSPACES;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::log_replicas::ranks_on_node;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::limits::{METRIC_BATCH_BYTES_MAX, METRIC_JOBS_MAX};
use std::collections::BTreeSet;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_convert::TaskIndices;
use yard_coordinator_history::metrics::TaskKey;
use yard_coordinator_history::usage;
use yard_core::command::Actor;
use yard_core::state::State;
use yard_metrics::limits::SERIES_MAX;
use yard_proto::convert::page;
use yard_proto::internal::history_record::Payload as RecordPayload;
use yard_proto::internal::{HistoryRecord, MetricBatch, PutMetricsRequest, PutMetricsResponse};
use yard_proto::v1;
use yard_proto::v1::metric_service_server::MetricService;

serve!(MetricService [] {
    read: v1::ReadMetricsRequest => v1::ReadMetricsResponse = read_metrics;
    latest: v1::LatestMetricsRequest => v1::LatestMetricsResponse = latest_metrics;
});

impl Api {
    /// Stores the metric batches and idle-GPU reports of a node. The response has the indexes of
    /// the batches that were rejected.
    pub(crate) async fn receive_metrics(
        &self,
        node: NodeId,
        request: PutMetricsRequest,
    ) -> Result<PutMetricsResponse, Refusal> {
        // An agent eventually drops a rejected batch, so a coordinator with a stale state must not
        // reject any. It fails the whole call instead.
        if !self.is_ready() {
            return Err(Refusal::unavailable("this coordinator has no current state"));
        }
        let ran_on_node = |job, task, attempt, rank| {
            ranks_on_node(self, node, (JobId(job), task, AttemptNumber(attempt))).contains(&rank)
        };
        let is_known = |state: &State, batch: &MetricBatch| {
            state.jobs.contains(JobId(batch.job_id))
                && ran_on_node(batch.job_id, batch.task, batch.attempt, batch.first_rank)
        };
        let knows_all = |state: &State| request.batches.iter().all(|batch| is_known(state, batch));
        let state = self.local_or_fresh_state(knows_all).await?;
        // Stamp the records with the current cluster time. The time of the last applied command is
        // older, and may precede an eviction of the job's metrics. The tombstone of that eviction
        // would then discard this batch too.
        let cluster_ms = self.now(&state).cluster_ms;
        let mut records = Vec::new();
        let mut rejected_indexes = Vec::new();
        for (index, batch) in (0..).zip(request.batches) {
            let is_valid =
                batch.recording.len() <= METRIC_BATCH_BYTES_MAX && is_known(&state, &batch);
            let Some(job) = state.jobs.get(JobId(batch.job_id)).filter(|_| is_valid) else {
                rejected_indexes.push(index);
                continue;
            };
            // The agent sends the task's position, but the history stores its array index.
            let array_index = TaskIndices::for_job(&job.compiled).to_user_index(batch.task);
            let owner = state.name_of_actor(Actor::User(job.owner));
            let payload =
                Some(RecordPayload::Metrics(MetricBatch { task: array_index, owner, ..batch }));
            records.push(HistoryRecord { cluster_ms, payload, ..Default::default() });
        }
        let idle_reports = request.gpu_idle_times.iter().filter(|report| {
            ran_on_node(report.job_id, report.task, report.attempt, report.first_rank)
        });
        records.extend(idle_reports.filter_map(|report| usage::idle_record(&state, node, report)));
        self.history.put(records.into()).await.map_err(Refusal::unavailable)?;
        Ok(PutMetricsResponse { rejected_batch_indexes: rejected_indexes })
    }

    async fn read_metrics(
        &self,
        caller: &ApiCaller,
        request: v1::ReadMetricsRequest,
    ) -> Result<v1::ReadMetricsResponse, Refusal> {
        check_count_limit("names", request.names.len(), SERIES_MAX)?;
        let view = self.view(caller, request.page.as_ref()).await?;
        let is_job_finished = if self.find_archived_job(&view, request.job_id).await?.is_some() {
            true
        } else {
            let (_, job) = view.job(request.job_id)?;
            job.finished_at.is_some()
        };
        let first_task = page::after_number::<u32>(request.page.as_ref())?.unwrap_or(0);
        let tasks_max = page::rows_max(request.page.as_ref());
        let inherited = inherited_tasks(&view.state, request.job_id);
        let read = self
            .history
            .read(move |db| db.read_series(&request, &inherited, first_task, tasks_max));
        let (mut response, next_task) = read.await?;
        let extra_problems = None;
        response.warnings.extend(self.history_warnings(extra_problems));
        let page = Some(view.page_info(next_task.map(|task| task.to_string())));
        Ok(v1::ReadMetricsResponse { job_finished: is_job_finished, page, ..response })
    }

    async fn latest_metrics(
        &self,
        caller: &ApiCaller,
        request: v1::LatestMetricsRequest,
    ) -> Result<v1::LatestMetricsResponse, Refusal> {
        check_count_limit("job_ids", request.job_ids.len(), METRIC_JOBS_MAX)?;
        let view = self.view(caller, request.page.as_ref()).await?;
        // A page key has the task index in its low 32 bits, and the job id in the bits above.
        let page_key = page::after_number::<u128>(request.page.as_ref())?.unwrap_or(0);
        let first_task = TaskKey { job: (page_key >> 32) as u64, task: page_key as u32 };
        let tasks_max = page::rows_max(request.page.as_ref());
        let visible_workspaces = view.history_scopes(ALL_WORKSPACES)?;
        let (mut visible_jobs, jobs_to_check_in_history): (BTreeSet<u64>, _) =
            request.job_ids.into_iter().partition(|id| view.job(*id).is_ok());
        let training_jobs = if request.training { visible_jobs.clone() } else { BTreeSet::new() };
        let inherited =
            visible_jobs.iter().map(|id| (*id, inherited_tasks(&view.state, *id))).collect();
        let read_future = self.history.read(move |db| {
            for id in jobs_to_check_in_history {
                let job = JobId(id);
                // A job of a visible workspace is included even if its record was evicted or is
                // damaged.
                if db.job(job, &visible_workspaces)?.is_some()
                    || db.absence_reason(job, &visible_workspaces)?.is_some()
                {
                    visible_jobs.insert(id);
                }
            }
            db.read_latest_with_inherited(&visible_jobs, &inherited, first_task, tasks_max)
        });
        let (mut response, next_task) = read_future.await?;
        response.training =
            self.training_statuses(&view.state, training_jobs, &response.tasks).await;
        let extra_problems = None;
        response.warnings.extend(self.history_warnings(extra_problems));
        let next_key =
            next_task.map(|key| (u128::from(key.job) << 32 | u128::from(key.task)).to_string());
        Ok(v1::LatestMetricsResponse { page: Some(view.page_info(next_key)), ..response })
    }
}

/// The array indices that a job has inherited, with the jobs that ran them.
fn inherited_tasks(
    state: &yard_core::state::State,
    id: u64,
) -> Vec<(yard_common::id::TaskRange, u64)> {
    let Some(job) = state.jobs.get(JobId(id)) else { return Vec::new() };
    let indices = TaskIndices::for_job(&job.compiled);
    let to_user_ranges = |inherited: &yard_core::state::InheritedTasks| {
        let source = inherited.job.0;
        indices.to_user_ranges(inherited.tasks).into_iter().map(move |range| (range, source))
    };
    job.inherited_tasks.iter().flatten().flat_map(to_user_ranges).collect()
}

fn check_count_limit(field: &str, count: usize, max: usize) -> Result<(), Refusal> {
    if count <= max {
        Ok(())
    } else {
        Err(Refusal::invalid(field, &format!("{count} values exceed the limit of {max}")))
    }
}
