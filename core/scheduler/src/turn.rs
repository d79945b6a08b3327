//! One job's turn: the round places the tasks that fit, and then preempts or holds resources for
//! the others.

use crate::backfill::HoldOutcome;
use crate::job_classes::ClassKey;
use crate::order::{Tier, Turn};
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::round::{PlacedGang, Round, StopReason};
use crate::select::Gang;
use std::borrow::Cow;
use yard_common::id::{JobId, TaskId};
use yard_common::limits::RETRY_CLAIM_MS;
use yard_common::state::TaskState;
use yard_core::command::Placement;
use yard_core::job::Shape;
use yard_core::state::{Holding, Job, Phase};
use yard_core::{feature, mutant};

/// How a turn ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnEnd {
    /// No queued task is left.
    Done,
    /// The job may have more to start after other turns, or in the next round.
    Yielded,
    /// The job's remaining tasks have to wait.
    Stopped(StopReason),
}

/// Counts the tasks of a job that are not being repaired, and have neither a placement nor a hold.
pub(crate) struct Backlog {
    queued: u32,
    /// Multi-node tasks whose backoff ends soon.
    retrying: u32,
    /// How many more tasks the array's throttle allows.
    allowed: u32,
}

impl Backlog {
    /// How many tasks may be placed now.
    pub(crate) fn startable(&self) -> u32 {
        self.queued.min(self.allowed)
    }

    /// How many tasks may get a hold.
    pub(crate) fn waiting(&self) -> u32 {
        self.queued.saturating_add(self.retrying).min(self.allowed)
    }
}

impl<'a> Round<'a> {
    pub(crate) fn take_turn(&mut self, turn: Turn) -> TurnEnd {
        let view = self.view;
        let job_id = turn.job;
        let job = &self.view.jobs[turn.job];
        self.spend(1);
        self.choose_alternative(job_id);
        let shape = self.next_shape(job_id);
        let mut request =
            PlacementRequest::of(view, job, &shape, self.now_ms).avoiding(view, self.now_ms, job);
        request.avoided.extend(&self.cache.at_risk);
        let mut options = self.options(&request);
        if request.bad_node.is_some()
            && !options.options.iter().any(|option| self.could_start(&request, option))
        {
            request.bad_node = None;
        }
        request.savings = self.find_savings(job_id, job, &request, &options);
        let mut startable_count = self.backlog(job_id).startable();
        while startable_count > 0 {
            let Some(gang) = self.choose(&request, &mut options) else {
                // Retry with the avoided nodes: a node where the job has failed, or that the cloud
                // may reclaim, is better than none.
                if std::mem::take(&mut request.avoided).is_empty() {
                    return TurnEnd::Stopped(self.wait(turn, &request, &options));
                }
                continue;
            };
            self.start(job_id, &request, &options.options[gang.option], gang);
            self.drop_full(&mut request, &options);
            options.retain_within_quota(&self.quota_used_or_claimed, &request.payers);
            startable_count -= 1;
            if startable_count > 0 && self.must_stop() {
                let unreached_count = self.count_places(&request, &options, startable_count);
                self.progress.entry(job_id).or_default().unreached = unreached_count;
                return TurnEnd::Yielded;
            }
            // A job with spares gets a new turn for each task, because only first attempts wait for
            // their spares (see `next_task_shape`).
            if startable_count > 0 && (turn.is_single || job.plan.sizing().spares > 0) {
                return TurnEnd::Yielded;
            }
        }
        let backlog = self.backlog(job_id);
        if backlog.queued > 0 {
            return TurnEnd::Stopped(StopReason::Throttle);
        }
        self.hold(job_id, &request, &options.options, backlog.waiting());
        TurnEnd::Done
    }

    /// Adds a gang to the plan. It gets its tasks when the round ends.
    pub(crate) fn start(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        gang: Gang,
    ) {
        let job = &self.view.jobs[job_id];
        let may_chain = job.plan.array.is_some() && self.may_chain_on(job, gang.shares[0].node);
        self.allocate(request, &option.demands, &gang);
        let placed_gang = PlacedGang { position: self.placements.len(), may_chain };
        self.progress.entry(job_id).or_default().placed.push(placed_gang);
        self.placements.push(Placement { job: job_id, tasks: Vec::new(), shares: gang.shares });
    }

    /// Preempts or holds resources for the tasks that do not fit, and returns why they wait.
    fn wait(
        &mut self,
        turn: Turn,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> StopReason {
        let tasks_max = if turn.tier == Tier::Promoted { 1 } else { u32::MAX };
        let backlog = self.backlog(turn.job);
        let startable_count = backlog.startable().min(tasks_max);
        let mut waiting_count = backlog.waiting().min(tasks_max);
        if self.has_victims(turn.class.standing(), &Holding::default()) {
            let awaiting_machines_count =
                self.tasks_awaiting_machines(request, &options.options, startable_count);
            let try_preempt = |_: &u32| self.preempt(turn.job, request, &options.options);
            waiting_count -=
                (awaiting_machines_count..startable_count).take_while(try_preempt).count() as u32;
        }
        self.hold_after_no_fit(turn.job, waiting_count, &turn.class, request, options)
    }

    /// Holds resources or quota for tasks that do not fit, and returns why they wait.
    pub(crate) fn hold_after_no_fit(
        &mut self,
        job_id: JobId,
        task_count: u32,
        class: &ClassKey,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> StopReason {
        let outcome = self.hold(job_id, request, &options.options, task_count);
        match (outcome, options.over_quota) {
            (HoldOutcome::All, _) => return StopReason::NoRoom,
            (HoldOutcome::Useless, Some(over_quota)) => {
                return self.stop_at_quota(job_id, request, &over_quota);
            }
            // Skip similar jobs, unless they might fit: they could use this job's failing node, or
            // their alternative shapes could have more pools under other quotas.
            (HoldOutcome::Partly | HoldOutcome::Useless, None)
                if request.bad_node.is_none()
                    && (class.variant == 0 || !self.has_quota(&request.payers)) =>
            {
                self.block(job_id, class)
            }
            (HoldOutcome::Partly | HoldOutcome::Useless | HoldOutcome::UpToQuota, _) => {}
        }
        if request.bad_node.is_some() || !request.lacking.is_empty() {
            // Other jobs of the class may use the nodes that this job excludes.
            StopReason::NoRoom
        } else if outcome == HoldOutcome::Useless {
            StopReason::NoNodes
        } else {
            StopReason::Behind
        }
    }

    pub(crate) fn backlog(&self, job_id: JobId) -> Backlog {
        let job = &self.view.jobs[job_id];
        let repairs = self.job_repairs(job_id, job);
        let handled_count = self
            .progress
            .get(&job_id)
            .map_or(0, |progress| progress.placed.len() as u32 + progress.held);
        let handled_count = handled_count + repairs.queued.len() as u32;
        let queued_count = job.tasks.counts().of(TaskState::Queued);
        let retrying_count = self.tasks_retrying_soon(job).saturating_sub(repairs.in_backoff);
        // A repair counts toward the array's throttle, even while it waits.
        let active_count = job.allocations.saturating_add(handled_count + repairs.in_backoff);
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        let running_max = running_max.filter(|_| !mutant!("throttle_ignored"));
        Backlog {
            queued: queued_count.saturating_sub(handled_count),
            retrying: retrying_count.saturating_sub(handled_count.saturating_sub(queued_count)),
            allowed: running_max.unwrap_or(u32::MAX).saturating_sub(active_count),
        }
    }

    /// The number of multi-node tasks whose backoff ends soon.
    fn tasks_retrying_soon(&self, job: &Job) -> u32 {
        if !job.plan.is_gang() || job.tasks.counts().of(TaskState::Backoff) == 0 {
            return 0;
        }
        let soon_until_ms = self.now_ms.saturating_add(RETRY_CLAIM_MS);
        let is_due_soon =
            |phase| matches!(phase, Phase::Backoff(retry_at_ms) if retry_at_ms <= soon_until_ms);
        let ranges = job.tasks.iter().filter(|(_, status)| is_due_soon(status.phase));
        ranges.map(|(range, _)| range.len).sum()
    }

    /// The task shape of a job's next task. Only a first attempt waits for its spares.
    pub(crate) fn next_shape(&self, job_id: JobId) -> Cow<'a, Shape> {
        let view = self.view;
        let job = &self.view.jobs[job_id];
        let progress = self.progress.get(&job_id);
        let new_shape =
            progress.and_then(|progress| job.plan.alternatives().nth(progress.alternative?.into()));
        let mut shape = Cow::Borrowed(new_shape.unwrap_or(view.shapes.get(job.shape)));
        let sizing = job.plan.sizing();
        if sizing.spares > 0 && view.feature_level >= feature::SHARING {
            let queued_tasks = job.tasks.queued().flat_map(|(range, _)| range.indices());
            let mut queued_tasks = queued_tasks
                .filter(|&index| !view.repairs.contains(&TaskId { job: job_id, index }));
            let next_task = queued_tasks.nth(progress.map_or(0, |progress| progress.placed.len()));
            let next_status = next_task.and_then(|index| job.tasks.get(index));
            let is_retry = next_status.is_none_or(|status| status.attempt.0 > 0);
            if is_retry {
                shape.to_mut().groups[usize::from(sizing.group)].nodes_min -= sizing.spares;
            }
        }
        shape
    }
}
