//! The pending reasons in job lists, limited to those that are cheap to compute.

use super::exclusive_nodes::ExclusiveNodes;
use super::explain::pool_waits::pool_waits_to_proto;
use super::requirements::{self, minimum_resources};
use crate::limits::{CHECKED_TASK_SHAPES_MAX, LIST_FORECAST_JOBS_MAX};
use std::collections::BTreeMap;
use yard_common::PendingReason;
use yard_common::id::{JobId, QueueId, TaskShapeId};
use yard_common::state::{JobState, TaskState};
use yard_core::state::{Job, State};
use yard_proto::v1;
use yard_scheduler::{Forecast, forecast};

/// Determines whether a queued job exceeds a quota, can never run, or waits for a managed pool.
pub(crate) struct PendingReasonFinder<'a> {
    state: &'a State,
    /// For each task shape and queue that was checked, whether such a job can never run. Has at
    /// most [`CHECKED_TASK_SHAPES_MAX`] entries.
    unsatisfiable_cache: BTreeMap<(TaskShapeId, QueueId), bool>,
    /// For each exclusive task shape and queue that was checked, the smallest sets of nodes that
    /// such a job could use. Has the same size limit.
    exclusive_nodes_cache: BTreeMap<(TaskShapeId, QueueId), Option<ExclusiveNodes<'a>>>,
    now_ms: u64,
    /// Computed on first use.
    forecast: Option<Forecast>,
}

impl<'a> PendingReasonFinder<'a> {
    pub(crate) fn new(state: &'a State, now_ms: u64) -> PendingReasonFinder<'a> {
        PendingReasonFinder {
            state,
            unsatisfiable_cache: BTreeMap::new(),
            exclusive_nodes_cache: BTreeMap::new(),
            now_ms,
            forecast: None,
        }
    }

    /// Sets the pending reason in `job_proto`, if it follows from the state or the forecast. Other
    /// reasons, such as a job with higher precedence, need a dry run of the scheduler for each job,
    /// so only `explain` reports them. The checks are in the same order as in `explain`.
    pub(crate) fn set_reason(&mut self, id: JobId, job: &Job, job_proto: &mut v1::Job) {
        let lacks_reason = job_proto.reason() == v1::PendingReason::Unspecified;
        if job.state != JobState::Queued || !lacks_reason {
            return;
        }
        let state = self.state;
        let has_single_task_shape = job.compiled.other_shapes.is_empty();
        if job.tasks.counts().in_state(TaskState::Queued) == 0 {
            if !job.compiled.dependencies.per_index.is_empty() {
                job_proto.set_reason(PendingReason::Dependency.into());
            }
        } else if let Some(reason) = self.exceeded_quota_reason(id, job) {
            job_proto.set_reason(reason.into());
        } else if has_single_task_shape && self.is_unsatisfiable(job) {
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
            requirements::is_unsatisfiable(self.state, queue, &job.compiled.shape);
        self.unsatisfiable_cache.insert(key, is_unsatisfiable);
        is_unsatisfiable
    }

    /// If each of a job's alternative task shapes would exceed a quota now, returns the pending
    /// reason for the quota that its current shape would exceed.
    fn exceeded_quota_reason(&mut self, id: JobId, job: &Job) -> Option<PendingReason> {
        let state = self.state;
        // A repair may request less than the task shape. So may a job with spares that has already
        // run, since only a first attempt requires its spares. In both cases, comparing the whole
        // shape with the quotas could give a false reason.
        let has_run = || job.tasks.iter().any(|(_, status)| status.attempt.0 > 0);
        let has_spares = job.compiled.sizing().spare_count > 0;
        if state.repairs_of(id).next().is_some() || has_spares && has_run() {
            return None;
        }
        let quotas = &state.quota_table;
        let subjects = State::quota_subjects(job);
        let excess_of = |shape| quotas.first_excess(&subjects, &minimum_resources(shape));
        let excess = excess_of(&job.compiled.shape)
            .or_else(|| self.exclusive_nodes(job)?.unavoidable_excess(quotas, &subjects))?;
        let other_shapes = &job.compiled.other_shapes;
        other_shapes.iter().all(|shape| excess_of(shape).is_some()).then_some(excess.reason)
    }

    /// The smallest sets of nodes that a job could use, if it is exclusive (takes whole nodes).
    /// Once the cache is full, returns `None` for a new task shape.
    fn exclusive_nodes(&mut self, job: &Job) -> Option<&ExclusiveNodes<'a>> {
        let state = self.state;
        let key = (job.task_shape_id, job.queue);
        let cache = &mut self.exclusive_nodes_cache;
        if job.compiled.shape.is_exclusive && cache.len() < CHECKED_TASK_SHAPES_MAX {
            let shape = state.task_shapes.get(job.task_shape_id);
            let find_nodes = || ExclusiveNodes::find(state, job.queue, &job.compiled, shape);
            cache.entry(key).or_insert_with(find_nodes);
        }
        cache.get(&key)?.as_ref()
    }
}
