//! Metrics: agents upload them, and everyone who can see a job reads them.
//!
//! **Invariant:** an agent uploads only metrics of ranks that ran on its own node.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::log_replicas::ranks_on;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::limits::{METRIC_BATCH_BYTES_MAX, METRIC_JOBS_MAX};
use std::collections::BTreeSet;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_convert::TaskIndices;
use yard_coordinator_history::metrics::TaskKey;
use yard_coordinator_history::usage;
use yard_core::command::Actor;
use yard_metrics::limits::SERIES_MAX;
use yard_proto::convert::page;
use yard_proto::internal::history_record::What;
use yard_proto::internal::{HistoryRecord, MetricBatch, PutMetricsRequest, PutMetricsResponse};
use yard_proto::v1;
use yard_proto::v1::metric_service_server::MetricService;

serve!(MetricService [] {
    read: v1::ReadMetricsRequest => v1::ReadMetricsResponse = read_metrics;
    latest: v1::LatestMetricsRequest => v1::LatestMetricsResponse = latest_metrics;
});

impl Api {
    pub(crate) async fn receive_metrics(
        &self,
        node: NodeId,
        request: PutMetricsRequest,
    ) -> Result<PutMetricsResponse, Refusal> {
        // An agent drops what is refused for long, so an outdated state must not refuse anything.
        if !self.is_ready() {
            return Err(Refusal::unavailable("this coordinator has no current state"));
        }
        let (_, state) = self.raft.state();
        let ran_there = |job, task, attempt, rank| {
            ranks_on(self, node, (JobId(job), task, AttemptNumber(attempt))).contains(&rank)
        };
        // The time of the state may be older than an eviction, which would then cover the batch.
        let cluster_ms = self.now(&state).cluster_ms;
        let mut records = Vec::new();
        let mut refused = Vec::new();
        for (position, batch) in (0..).zip(request.batches) {
            let is_valid = batch.recording.len() <= METRIC_BATCH_BYTES_MAX
                && ran_there(batch.job_id, batch.task, batch.attempt, batch.rank);
            let Some(job) = state.jobs.get(JobId(batch.job_id)).filter(|_| is_valid) else {
                refused.push(position);
                continue;
            };
            let task = TaskIndices::of(&job.plan).shown_one(batch.task);
            let owner = state.name_of_actor(Actor::User(job.owner));
            let what = Some(What::Metrics(MetricBatch { task, owner, ..batch }));
            records.push(HistoryRecord { cluster_ms, what, ..Default::default() });
        }
        let idle =
            request.idle.iter().filter(|it| ran_there(it.job_id, it.task, it.attempt, it.rank));
        records.extend(idle.filter_map(|idle| usage::idle(&state, node, idle)));
        self.history.put(records.into()).await.map_err(Refusal::unavailable)?;
        Ok(PutMetricsResponse { refused })
    }

    async fn read_metrics(
        &self,
        who: &ApiCaller,
        request: v1::ReadMetricsRequest,
    ) -> Result<v1::ReadMetricsResponse, Refusal> {
        check_count("names", request.names.len(), SERIES_MAX)?;
        let view = self.view(who, request.page.as_ref()).await?;
        let job_finished = self.archived(&view, request.job_id).await?.is_some()
            || view.job(request.job_id)?.1.ended.is_some();
        let first = page::after_number::<u32>(request.page.as_ref())?.unwrap_or(0);
        let tasks_max = page::rows_max(request.page.as_ref());
        let (mut response, next) =
            self.history.read(move |db| db.series(&request, first, tasks_max)).await?;
        response.warnings.extend(self.history_warnings(None));
        let page = Some(view.page_info(next.map(|task| task.to_string())));
        Ok(v1::ReadMetricsResponse { job_finished, page, ..response })
    }

    async fn latest_metrics(
        &self,
        who: &ApiCaller,
        request: v1::LatestMetricsRequest,
    ) -> Result<v1::LatestMetricsResponse, Refusal> {
        check_count("job_ids", request.job_ids.len(), METRIC_JOBS_MAX)?;
        let view = self.view(who, request.page.as_ref()).await?;
        let first = page::after_number::<u128>(request.page.as_ref())?.unwrap_or(0);
        let first = TaskKey { job: (first >> 32) as u64, task: first as u32 };
        let tasks_max = page::rows_max(request.page.as_ref());
        let scopes = view.scopes("")?;
        let (mut jobs, others): (BTreeSet<u64>, _) =
            request.job_ids.into_iter().partition(|id| view.job(*id).is_ok());
        let found = self.history.read(move |db| {
            for id in others {
                let job = JobId(id);
                if db.job(job, &scopes)?.is_some() || db.absence(job, &scopes)?.is_some() {
                    jobs.insert(id);
                }
            }
            db.latest(&jobs, first, tasks_max)
        });
        let (mut response, next) = found.await?;
        response.warnings.extend(self.history_warnings(None));
        let next = next.map(|key| (u128::from(key.job) << 32 | u128::from(key.task)).to_string());
        Ok(v1::LatestMetricsResponse { page: Some(view.page_info(next)), ..response })
    }
}

fn check_count(field: &str, count: usize, max: usize) -> Result<(), Refusal> {
    if count <= max {
        Ok(())
    } else {
        Err(Refusal::invalid(field, &format!("{count} values exceed the limit of {max}")))
    }
}
