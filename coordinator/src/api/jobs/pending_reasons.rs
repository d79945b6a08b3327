//! The pending reasons in job lists, limited to those that are cheap to compute.

use super::explain::pool_waits::pool_waits_to_proto;
use super::submit::unsatisfiable::find_group_with_too_few_nodes;
use crate::limits::{CHECKED_TASK_SHAPES_MAX, LIST_FORECAST_JOBS_MAX};
use std::collections::BTreeMap;
use yard_common::PendingReason;
use yard_common::id::{JobId, QueueId, TaskShapeId};
use yard_common::state::{JobState, TaskState};
use yard_core::state::{Job, State};
use yard_proto::v1;
use yard_scheduler::{Forecast, check_pools_can_provide, forecast};

/// Determines whether a queued job can never run, or waits for a managed pool.
pub(crate) struct PendingReasonFinder<'a> {
    state: &'a State,
    /// For each task shape and queue that was checked, whether such a job can never run. Has at
    /// most [`CHECKED_TASK_SHAPES_MAX`] entries.
    unsatisfiable_cache: BTreeMap<(TaskShapeId, QueueId), bool>,
    now_ms: u64,
    /// Computed on first use.
    forecast: Option<Forecast>,
}

impl<'a> PendingReasonFinder<'a> {
    pub(crate) fn new(state: &'a State, now_ms: u64) -> PendingReasonFinder<'a> {
        PendingReasonFinder { state, unsatisfiable_cache: BTreeMap::new(), now_ms, forecast: None }
    }

    /// Sets the pending reason in `job_proto`, if the job can never run or waits for a managed
    /// pool. Other reasons, such as a job with higher precedence or an exceeded quota, need a dry
    /// run of the scheduler for each job, so only `explain` reports them.
    pub(crate) fn set_reason(&mut self, id: JobId, job: &Job, job_proto: &mut v1::Job) {
        let is_queued =
            job.state == JobState::Queued && job.tasks.counts().in_state(TaskState::Queued) > 0;
        let lacks_reason = job_proto.reason() == v1::PendingReason::Unspecified;
        if !is_queued || !lacks_reason {
            return;
        }
        let state = self.state;
        let has_single_task_shape = job.compiled.other_shapes.is_empty();
        if has_single_task_shape && self.is_unsatisfiable(job) {
            job_proto.set_reason(PendingReason::Unsatisfiable.into());
        } else if !state.managed_pools.is_empty()
            && state.pending_jobs.len() <= LIST_FORECAST_JOBS_MAX
        {
            let cached_forecast = self.forecast.get_or_insert_with(|| forecast(state, self.now_ms));
            let waits = cached_forecast.waits(state, id);
            let waits = waits.into_iter().filter(|wait| !wait.cause.is_permanent()).take(1);
            job_proto.pool_wait = pool_waits_to_proto(state, &waits.collect::<Vec<_>>()).pop();
            if job_proto.pool_wait.is_some() {
                job_proto.set_reason(PendingReason::Resources.into());
            }
        }
    }

    /// Whether neither a node nor a managed pool could ever run the job. Once the cache is full,
    /// returns false for a new task shape without checking it.
    fn is_unsatisfiable(&mut self, job: &Job) -> bool {
        let key = (job.task_shape_id, job.queue);
        if let Some(cached) = self.unsatisfiable_cache.get(&key) {
            return *cached;
        }
        let Some(queue) = self.state.queues.get(job.queue) else { return false };
        if self.unsatisfiable_cache.len() >= CHECKED_TASK_SHAPES_MAX {
            return false;
        }
        let is_unsatisfiable =
            find_group_with_too_few_nodes(self.state, queue, &job.compiled.shape).is_some()
                && check_pools_can_provide(self.state, &job.compiled.shape, &queue.settings.pools)
                    .is_err();
        self.unsatisfiable_cache.insert(key, is_unsatisfiable);
        is_unsatisfiable
    }
}
