//! One job's **turn** in a round: the round places the tasks that fit, and then preempts or holds
//! resources for the others.
//!
//! A *shape* here is a task shape: the groups of a gang, with their node counts and per-node
//! resources. An *option* is a pool, zone and GPU model that a gang could use. An *early turn*
//! comes ahead of the job's regular turn, and is for a single task (see `Turn::tasks_max`). A job
//! gets one for a promised hold, or in the tier `Reclaim` or `Promoted`.

use crate::backfill::HoldOutcome;
use crate::job_classes::ClassKey;
use crate::order::Turn;
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::precedence::Tier;
use crate::round::{PlacedGang, Round, WaitReason};
use crate::select::Gang;
use std::borrow::Cow;
use yard_common::id::{JobId, TaskId};
use yard_common::limits::RETRY_HOLD_LEAD_TIME_MS;
use yard_common::state::TaskState;
use yard_core::command::Placement;
use yard_core::job::TaskShape;
use yard_core::mutant;
use yard_core::state::{Job, TaskPhase};

/// How a turn ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TurnEnd {
    /// Each of the job's queued tasks has a placement or a hold, or is being repaired.
    Done,
    /// The job may have more tasks to start, after other turns or in the next round.
    Yielded,
    /// The job's remaining tasks have to wait.
    Waiting(WaitReason),
}

/// Counts the tasks of a job that have neither a placement nor a hold. Gangs that are being
/// repaired after the loss of a node are excluded.
pub(crate) struct Backlog {
    queued_count: u32,
    /// Multi-node tasks whose backoff ends soon.
    retrying_count: u32,
    /// How many more tasks the array's limit of concurrent tasks allows.
    throttle_headroom: u32,
}

impl Backlog {
    /// Whether every task that waits for resources has a placement or a hold.
    pub(crate) fn is_empty(&self) -> bool {
        self.queued_count == 0 && self.retrying_count == 0
    }

    /// How many tasks may be placed now.
    pub(crate) fn startable_count(&self) -> u32 {
        self.queued_count.min(self.throttle_headroom)
    }

    /// How many tasks may get a hold.
    pub(crate) fn waiting_count(&self) -> u32 {
        self.queued_count.saturating_add(self.retrying_count).min(self.throttle_headroom)
    }
}

impl<'a> Round<'a> {
    /// Places as many of a job's tasks as the turn allows, and preempts or holds resources for the
    /// tasks that do not fit. If no queued task remains, gangs whose backoff ends soon get holds,
    /// unless this is an early turn that has already placed its one task.
    pub(crate) fn take_turn(&mut self, turn: Turn) -> TurnEnd {
        let view = self.view;
        let job_id = turn.job();
        let job = &self.view.jobs[turn.job()];
        self.spend_work_budget(1);
        self.promises.turn_tier = turn.tier.into();
        self.choose_alternative(job_id);
        let shape = self.next_task_shape(job_id);
        let mut request = PlacementRequest::for_shape(view, job, &shape, self.now_ms)
            .with_required_paths_and_avoided_nodes(view, self.now_ms, job);
        request.avoided_nodes.extend(&self.cache.at_risk_nodes);
        let mut options = self.pool_options(&request);
        if turn.tier == Tier::Reclaim && !turn.is_promised() {
            let option_count = options.allowed.len();
            options.allowed.retain(|option| self.fits_guarantee(job_id, &request, option));
            request.has_restricted_options = options.allowed.len() < option_count;
            if options.allowed.is_empty() {
                return TurnEnd::Waiting(WaitReason::NeverFits);
            }
        }
        // The node on which the job keeps failing is allowed again if the job cannot start without
        // it.
        if request.failing_node_name.is_some()
            && !options
                .allowed
                .iter()
                .any(|option| self.could_start_on_idle_cluster(&request, option))
        {
            request.failing_node_name = None;
        }
        request.locality_savings = self.find_locality_savings(job_id, job, &request, &options);
        let mut startable_count = self.backlog(job_id).startable_count();
        let has_task_to_start = startable_count > 0;
        while startable_count > 0 {
            let Some(gang) = self.choose_reliable_gang(&mut request, &mut options) else {
                // Allow the avoided nodes, and try again: a node where the job has failed, or that
                // the cloud may reclaim, is better than none.
                if std::mem::take(&mut request.avoided_nodes).is_empty() {
                    return TurnEnd::Waiting(self.preempt_or_hold(turn, &request, &options));
                }
                continue;
            };
            self.add_placement(job_id, &request, &options.allowed[gang.option_index], gang);
            self.promises.serve(job_id);
            self.drop_full_nodes_from_savings(&mut request, &options);
            options.retain_within_quota(&self.quota_used_or_claimed, &request.quota_subjects);
            startable_count -= 1;
            if startable_count > 0 && self.must_stop() {
                let free_slot_count = self.count_free_slots(&request, &options, startable_count);
                self.job_decisions.entry(job_id).or_default().unplaced_fitting_task_count =
                    free_slot_count;
                return TurnEnd::Yielded;
            }
            // A job with spares gets a new turn for each task, since the task shape may differ
            // between its tasks (see `next_task_shape`).
            if startable_count > 0
                && (turn.is_for_one_gang || job.compiled.sizing().spare_count > 0)
            {
                return TurnEnd::Yielded;
            }
        }
        let backlog = self.backlog(job_id);
        if backlog.queued_count > 0 {
            return TurnEnd::Waiting(WaitReason::ArrayThrottle);
        }
        // In an early turn, `tasks_max` is 1: a turn that has placed its task may not hold
        // resources for another.
        let hold_count_max = turn.tasks_max() - u32::from(has_task_to_start);
        let hold_count = backlog.waiting_count().min(hold_count_max);
        self.hold_for_tasks(job_id, &request, &options.allowed, hold_count);
        TurnEnd::Done
    }

    /// Adds a gang to the plan. The placement's `tasks` are filled in when the round ends.
    pub(crate) fn add_placement(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        gang: Gang,
    ) {
        let job = &self.view.jobs[job_id];
        let may_chain =
            job.compiled.array.is_some() && self.may_chain_on(job, gang.assignments[0].node);
        self.allocate(request, &option.demands, &gang);
        let placed_gang = PlacedGang { placement_index: self.placements.len(), may_chain };
        self.job_decisions.entry(job_id).or_default().placed_gangs.push(placed_gang);
        self.placements.push(Placement {
            job: job_id,
            tasks: Vec::new(),
            assignments: gang.assignments,
        });
    }

    /// Preempts or holds resources for the tasks that do not fit. The result says why they wait,
    /// and whether later jobs of the same class still get their turns.
    fn preempt_or_hold(
        &mut self,
        turn: Turn,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> WaitReason {
        let tasks_max = turn.tasks_max();
        let backlog = self.backlog(turn.job());
        let startable_count = backlog.startable_count().min(tasks_max);
        let mut waiting_count = backlog.waiting_count().min(tasks_max);
        if self.might_preempt(turn.class.preemption_profile()) {
            // Tasks that can wait for new machines do not preempt.
            let tasks_awaiting_machines =
                self.claim_future_machines(request, &options.allowed, startable_count);
            let try_preempt = |_: &u32| self.try_preempt(turn.job(), request, &options.allowed);
            let preempting_count =
                (tasks_awaiting_machines..startable_count).take_while(try_preempt).count() as u32;
            waiting_count -= preempting_count;
        }
        if turn.tier == Tier::Reclaim
            && waiting_count > 0
            && self.is_reclaim_blocked(turn.job(), request, &options.allowed)
        {
            return WaitReason::NoFurtherHolds;
        }
        self.hold_or_claim_quota(turn.job(), waiting_count, &turn.class, request, options)
    }

    /// Holds resources or quota for tasks that do not fit. The result says why they wait, and
    /// whether later jobs of the same class still get their turns.
    pub(crate) fn hold_or_claim_quota(
        &mut self,
        job_id: JobId,
        task_count: u32,
        class: &ClassKey,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> WaitReason {
        let outcome = self.hold_for_tasks(job_id, request, &options.allowed, task_count);
        match (outcome, options.over_quota) {
            (HoldOutcome::AllHeld, _) => return WaitReason::NoFreeResources,
            (HoldOutcome::NeverFits, Some(over_quota))
            | (HoldOutcome::NodesOverQuota(over_quota), _) => {
                return self.claim_blocking_quota(job_id, request, &over_quota);
            }
            (HoldOutcome::NotAllHeld | HoldOutcome::NeverFits, None)
                if !self.might_similar_job_fit(class, request) =>
            {
                self.mark_stuck(job_id, class)
            }
            (HoldOutcome::NotAllHeld | HoldOutcome::NeverFits | HoldOutcome::HeldUpToQuota, _) => {}
        }
        if request.failing_node_name.is_some() || !request.nodes_lacking_paths.is_empty() {
            // Other jobs of the class may use the nodes that this job excludes. With this wait
            // reason, they still get their turns.
            WaitReason::NoFreeResources
        } else if outcome == HoldOutcome::NeverFits {
            WaitReason::NeverFits
        } else {
            WaitReason::NoFurtherHolds
        }
    }

    /// Whether a job of a similar class might fit although `request` does not. If so, the round
    /// must not skip similar jobs.
    fn might_similar_job_fit(&self, class: &ClassKey, request: &PlacementRequest<'_>) -> bool {
        let excludes_nodes = request.failing_node_name.is_some() || request.has_restricted_options;
        let has_alternative_shapes = class.alternatives_key != 0;
        // Another job's quota may allow other nodes.
        let quota_limits_nodes = (has_alternative_shapes || request.shape.is_exclusive)
            && self.has_quota(&request.quota_subjects);
        excludes_nodes || quota_limits_nodes
    }

    pub(crate) fn backlog(&self, job_id: JobId) -> Backlog {
        let job = &self.view.jobs[job_id];
        let repairs = self.summarize_job_repairs(job_id, job);
        let placed_or_held_count = self
            .job_decisions
            .get(&job_id)
            .map_or(0, |decisions| decisions.placed_gangs.len() as u32 + decisions.held_task_count);
        let excluded_count = placed_or_held_count + repairs.queued_tasks.len() as u32;
        let queued_count = job.tasks.counts().in_state(TaskState::Queued);
        let retrying_count =
            self.count_tasks_retrying_soon(job).saturating_sub(repairs.backoff_count);
        // A repair counts toward the array's throttle, even while it waits.
        let active_count =
            job.allocation_count.saturating_add(excluded_count + repairs.backoff_count);
        let running_max = job.compiled.array.as_ref().and_then(|array| array.running_max);
        let running_max = running_max.filter(|_| !mutant!("throttle_ignored"));
        // Excluded tasks are subtracted from the queued tasks first, and then the retrying ones.
        let excluded_retrying_count = excluded_count.saturating_sub(queued_count);
        Backlog {
            queued_count: queued_count.saturating_sub(excluded_count),
            retrying_count: retrying_count.saturating_sub(excluded_retrying_count),
            throttle_headroom: running_max.unwrap_or(u32::MAX).saturating_sub(active_count),
        }
    }

    /// The number of multi-node tasks whose backoff ends soon.
    fn count_tasks_retrying_soon(&self, job: &Job) -> u32 {
        if !job.compiled.is_multi_node() || job.tasks.counts().in_state(TaskState::Backoff) == 0 {
            return 0;
        }
        let horizon_at_ms = self.now_ms.saturating_add(RETRY_HOLD_LEAD_TIME_MS);
        let is_due_soon =
            |phase| matches!(phase, TaskPhase::Backoff(at_ms) if at_ms <= horizon_at_ms);
        let ranges = job.tasks.iter().filter(|(_, status)| is_due_soon(status.phase));
        ranges.map(|(range, _)| range.len).sum()
    }

    /// The task shape of a job's next task. A first attempt requires its spares too; for a retry
    /// they are optional.
    pub(crate) fn next_task_shape(&self, job_id: JobId) -> Cow<'a, TaskShape> {
        let view = self.view;
        let job = &self.view.jobs[job_id];
        let decisions = self.job_decisions.get(&job_id);
        let chosen_alternative = decisions.and_then(|decisions| {
            job.compiled.alternatives().nth(decisions.new_shape_index?.into())
        });
        let mut shape =
            Cow::Borrowed(chosen_alternative.unwrap_or(view.task_shapes.get(job.task_shape_id)));
        let sizing = job.compiled.sizing();
        if sizing.spare_count > 0 {
            let queued_tasks = job.tasks.queued().flat_map(|(range, _)| range.indices());
            let mut queued_tasks = queued_tasks
                .filter(|&index| !view.repairs.contains(&TaskId { job: job_id, index }));
            let next_task =
                queued_tasks.nth(decisions.map_or(0, |decisions| decisions.placed_gangs.len()));
            let next_status = next_task.and_then(|index| job.tasks.get(index));
            let is_retry = next_status.is_none_or(|status| status.attempt.0 > 0);
            if is_retry {
                shape.to_mut().groups[usize::from(sizing.group_index)].nodes_min -=
                    sizing.spare_count;
            }
        }
        shape
    }
}
