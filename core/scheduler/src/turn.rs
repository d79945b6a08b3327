//! One job's turn: it starts the tasks that fit, and then preempts or holds for the others.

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
    Stopped(StopReason),
}

/// The tasks of a job that are not being repaired, and have neither a placement nor a hold.
pub(crate) struct Backlog {
    queued: u32,
    /// Gangs whose backoff ends soon.
    retrying: u32,
    /// How many more tasks the array's throttle allows.
    allowed: u32,
}

impl Backlog {
    pub(crate) fn startable(&self) -> u32 {
        self.queued.min(self.allowed)
    }

    pub(crate) fn waiting(&self) -> u32 {
        self.queued.saturating_add(self.retrying).min(self.allowed)
    }
}

impl<'a> Round<'a> {
    pub(crate) fn take_turn(&mut self, turn: Turn) -> TurnEnd {
        let view = self.view;
        let id = turn.job;
        let job = &self.view.jobs[turn.job];
        self.spend(1);
        self.choose_alternative(id);
        let shape = self.next_shape(id);
        let mut request =
            PlacementRequest::of(view, job, &shape, self.now_ms).avoiding(view, self.now_ms, job);
        request.avoided.extend(&self.cache.at_risk);
        let mut options = self.options(&request);
        if request.bad_node.is_some()
            && !options.options.iter().any(|option| self.could_start(&request, option))
        {
            request.bad_node = None;
        }
        request.savings = self.find_savings(id, job, &request, &options);
        let mut startable = self.backlog(id).startable();
        while startable > 0 {
            let Some(gang) = self.choose(&request, &mut options) else {
                // A node where the job has failed, or that is at risk, is better than none.
                if std::mem::take(&mut request.avoided).is_empty() {
                    return TurnEnd::Stopped(self.wait(turn, &request, &options));
                }
                continue;
            };
            self.start(id, &request, &options.options[gang.option], gang);
            self.drop_full(&mut request, &options);
            options.retain_within_quota(&self.quota_used_or_claimed, &request.payers);
            startable -= 1;
            if startable > 0 && self.must_stop() {
                let unreached = self.count_places(&request, &options, startable);
                self.progress.entry(id).or_default().unreached = unreached;
                return TurnEnd::Yielded;
            }
            // Whether the next task needs its spares depends on that task.
            if startable > 0 && (turn.is_single || job.plan.sizing().spares > 0) {
                return TurnEnd::Yielded;
            }
        }
        let backlog = self.backlog(id);
        if backlog.queued > 0 {
            return TurnEnd::Stopped(StopReason::Throttle);
        }
        self.hold(id, &request, &options.options, backlog.waiting());
        TurnEnd::Done
    }

    /// Adds a gang to the plan. It gets its tasks when the round ends.
    pub(crate) fn start(
        &mut self,
        id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        gang: Gang,
    ) {
        let job = &self.view.jobs[id];
        let may_chain = job.plan.array.is_some() && self.may_chain_on(job, gang.shares[0].node);
        self.allocate(request, &option.demands, &gang);
        let placed = PlacedGang { position: self.placements.len(), may_chain };
        self.progress.entry(id).or_default().placed.push(placed);
        self.placements.push(Placement { job: id, tasks: Vec::new(), shares: gang.shares });
    }

    fn wait(
        &mut self,
        turn: Turn,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> StopReason {
        let tasks_max = if turn.tier == Tier::Promoted { 1 } else { u32::MAX };
        let backlog = self.backlog(turn.job);
        let queued = backlog.startable().min(tasks_max);
        let mut waiting = backlog.waiting().min(tasks_max);
        if self.has_victims(turn.class.standing(), &Holding::default()) {
            let served = self.tasks_awaiting_machines(request, &options.options, queued);
            let preempts = |_: &u32| self.preempt(turn.job, request, &options.options);
            waiting -= (served..queued).take_while(preempts).count() as u32;
        }
        self.hold_after_no_fit(turn.job, waiting, &turn.class, request, options)
    }

    /// Holds resources or quota for tasks that do not fit, and returns why they wait.
    pub(crate) fn hold_after_no_fit(
        &mut self,
        id: JobId,
        tasks: u32,
        class: &ClassKey,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> StopReason {
        let held = self.hold(id, request, &options.options, tasks);
        match (held, options.over_quota) {
            (HoldOutcome::All, _) => return StopReason::NoRoom,
            (HoldOutcome::Useless, Some(over)) => return self.stop_at_quota(id, request, &over),
            // Its other shapes, or jobs under other quotas, may have more pools.
            (HoldOutcome::Partly | HoldOutcome::Useless, None)
                if request.bad_node.is_none()
                    && (class.variant == 0 || !self.has_quota(&request.payers)) =>
            {
                self.block(id, class)
            }
            (HoldOutcome::Partly | HoldOutcome::Useless | HoldOutcome::UpToQuota, _) => {}
        }
        if request.bad_node.is_some() || !request.lacking.is_empty() {
            // Other jobs of the class may use the nodes that this job excludes.
            StopReason::NoRoom
        } else if held == HoldOutcome::Useless {
            StopReason::NoNodes
        } else {
            StopReason::Behind
        }
    }

    pub(crate) fn backlog(&self, id: JobId) -> Backlog {
        let job = &self.view.jobs[id];
        let repairs = self.job_repairs(id, job);
        let served = self
            .progress
            .get(&id)
            .map_or(0, |progress| progress.placed.len() as u32 + progress.held);
        let served = served + repairs.queued.len() as u32;
        let queued = job.tasks.counts().of(TaskState::Queued);
        let retrying = self.tasks_retrying_soon(job).saturating_sub(repairs.in_backoff);
        // A repair counts toward the array's throttle, even while it waits.
        let active = job.allocations.saturating_add(served + repairs.in_backoff);
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        let running_max = running_max.filter(|_| !mutant!("throttle_ignored"));
        Backlog {
            queued: queued.saturating_sub(served),
            retrying: retrying.saturating_sub(served.saturating_sub(queued)),
            allowed: running_max.unwrap_or(u32::MAX).saturating_sub(active),
        }
    }

    /// The number of multi-node tasks whose backoff ends soon.
    fn tasks_retrying_soon(&self, job: &Job) -> u32 {
        if !job.plan.is_gang() || job.tasks.counts().of(TaskState::Backoff) == 0 {
            return 0;
        }
        let until_ms = self.now_ms.saturating_add(RETRY_CLAIM_MS);
        let soon = |phase| matches!(phase, Phase::Backoff(at_ms) if at_ms <= until_ms);
        let runs = job.tasks.iter().filter(|(_, status)| soon(status.phase));
        runs.map(|(run, _)| run.len).sum()
    }

    /// The shape of a job's next task. Only a first attempt waits for its spares.
    pub(crate) fn next_shape(&self, id: JobId) -> Cow<'a, Shape> {
        let view = self.view;
        let job = &self.view.jobs[id];
        let progress = self.progress.get(&id);
        let other =
            progress.and_then(|progress| job.plan.alternatives().nth(progress.alternative?.into()));
        let mut shape = Cow::Borrowed(other.unwrap_or(view.shapes.get(job.shape)));
        let sizing = job.plan.sizing();
        if sizing.spares > 0 && view.feature_level >= feature::SHARING {
            let queued = job.tasks.queued().flat_map(|(run, _)| run.indices());
            let mut queued =
                queued.filter(|&index| !view.repairs.contains(&TaskId { job: id, index }));
            let next = queued.nth(progress.map_or(0, |progress| progress.placed.len()));
            if next.and_then(|index| job.tasks.get(index)).is_none_or(|status| status.attempt.0 > 0)
            {
                shape.to_mut().groups[usize::from(sizing.group)].nodes_min -= sizing.spares;
            }
        }
        shape
    }
}
