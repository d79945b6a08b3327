//! The pending reasons in job lists, limited to those that are cheap to compute.

use super::explain::pool_waits::pool_waits;
use super::submit::unsatisfiable::short_group;
use crate::limits::{LIST_FORECAST_JOBS_MAX, SHAPES_JUDGED_MAX};
use std::collections::BTreeMap;
use yard_common::PendingReason;
use yard_common::id::{JobId, QueueId, ShapeId};
use yard_common::state::{JobState, TaskState};
use yard_core::state::{Job, State};
use yard_proto::v1;
use yard_scheduler::{Forecast, could_provide, forecast};

/// Determines whether a queued job can never run, or waits for a managed pool. Results are cached
/// by shape and queue, for at most [`SHAPES_JUDGED_MAX`] combinations.
pub(crate) struct PendingReasons<'a> {
    state: &'a State,
    /// For each shape and queue that was checked, whether no node could ever run such a job.
    hopeless: BTreeMap<(ShapeId, QueueId), bool>,
    now_ms: u64,
    /// Computed on first use.
    forecast: Option<Forecast>,
}

impl<'a> PendingReasons<'a> {
    pub(crate) fn of(state: &'a State, now_ms: u64) -> PendingReasons<'a> {
        PendingReasons { state, hopeless: BTreeMap::new(), now_ms, forecast: None }
    }

    /// Sets the pending reason in a job's message. Reasons such as jobs ahead or an exceeded quota
    /// need a scheduling round, so only `explain` reports them.
    pub(crate) fn add_reason(&mut self, id: JobId, job: &Job, message: &mut v1::Job) {
        let is_queued =
            job.state == JobState::Queued && job.tasks.counts().of(TaskState::Queued) > 0;
        let lacks_reason = message.reason() == v1::PendingReason::Unspecified;
        if !is_queued || !lacks_reason {
            return;
        }
        let state = self.state;
        if job.plan.any_of.is_empty() && self.is_unsatisfiable(job) {
            message.set_reason(PendingReason::Unsatisfiable.into());
        } else if !state.managed_pools.is_empty() && state.pending.len() <= LIST_FORECAST_JOBS_MAX {
            let cached_forecast = self.forecast.get_or_insert_with(|| forecast(state, self.now_ms));
            let waits = cached_forecast.waits(state, id);
            let waits = waits.into_iter().filter(|wait| !wait.cause.is_permanent()).take(1);
            message.pool_wait = pool_waits(state, &waits.collect::<Vec<_>>()).pop();
            if message.pool_wait.is_some() {
                message.set_reason(PendingReason::Resources.into());
            }
        }
    }

    fn is_unsatisfiable(&mut self, job: &Job) -> bool {
        let key = (job.shape, job.queue);
        if let Some(cached) = self.hopeless.get(&key) {
            return *cached;
        }
        let Some(queue) = self.state.queues.get(job.queue) else { return false };
        if self.hopeless.len() >= SHAPES_JUDGED_MAX {
            return false;
        }
        let is_unsatisfiable = short_group(self.state, queue, &job.plan.shape).is_some()
            && could_provide(self.state, &job.plan.shape, &queue.set.pools).is_err();
        self.hopeless.insert(key, is_unsatisfiable);
        is_unsatisfiable
    }
}
