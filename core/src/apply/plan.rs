//! Applies the scheduler's plan. Each placement is validated again, and applied in full or not at
//! all.

use super::Context;
use super::spares::split_spares;
use crate::agent::{Chain, ChainLink};
use crate::command::{Object, Placement, Plan, Promise, Rejection, Reply, ShareChoice};
use crate::detail;
use crate::event::Event;
use crate::feature;
use crate::fit::{self, Demand, FreeResources, Unfit};
use crate::job::{Decides, IsolationClass, JobPlan, Shape};
use crate::limits::{BARRIER_SLACK_MS, CHAIN_TASKS_MAX, GANG_NODES_MAX, PLAN_PLACEMENTS_MAX};
use crate::mutant;
use crate::state::{Allocation, Holding, Job, Phase, Repaired, Share, State, TaskStatus, Timer};
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, PoolId, TaskId, TaskRange};
use yard_common::state::{AssignmentState, AttemptState};

/// A placement that has passed validation, and is ready to be applied.
struct CheckedPlacement {
    /// The tasks, with their new attempt numbers.
    chain: Chain,
    shares: Vec<Share>,
    spares: Vec<Share>,
    /// The resources that count toward quotas, excluding the spares.
    holding: Holding,
    /// Present if the attempt follows a repair.
    repaired: Option<Box<Repaired>>,
}

impl State {
    pub(super) fn run_plan(
        &mut self,
        context: &mut Context,
        plan: &Plan,
    ) -> Result<Reply, Rejection> {
        let node_additions = plan.more_nodes.as_deref().unwrap_or_default();
        let entry_count = plan.placements.len().max(node_additions.len());
        if entry_count > PLAN_PLACEMENTS_MAX {
            let problem = detail::plan_too_large(entry_count);
            return Err(Rejection::invalid("placements", problem));
        }
        if plan
            .stops
            .iter()
            .any(|stop| !matches!(stop.cause, ExitCause::Preempted | ExitCause::Resized))
        {
            return Err(Rejection::invalid("stops", detail::invalid_stop_cause()));
        }
        for stop in &plan.stops {
            if self.allocations.contains(stop.allocation) {
                self.begin_stop(context, stop.allocation, stop.cause);
            }
        }
        let decisions = plan.decisions.as_deref();
        for (job, shape_index) in decisions.iter().flat_map(|decisions| &decisions.alternatives) {
            self.switch_shape(*job, *shape_index);
        }
        // Check preemptions before placing anything: this plan's placements may use up the
        // workspace's guarantee that justifies them.
        let allowed_preemptions = plan
            .preemptions()
            .iter()
            .filter(|preemption| self.check_preemption(context.now_ms, preemption).is_some());
        let allowed_preemptions: Vec<_> = allowed_preemptions.collect();
        let placement_results: Vec<_> =
            plan.placements.iter().map(|placement| self.place(context, placement)).collect();
        for job in decisions.iter().flat_map(|decisions| &decisions.promoted) {
            let mut results = plan.placements.iter().zip(&placement_results);
            if results.any(|(placement, result)| placement.job == *job && result.is_ok()) {
                self.note_promotion(*job);
            }
        }
        for preemption in allowed_preemptions {
            self.preempt(context, preemption);
        }
        for addition in node_additions {
            // Nodes that no longer fit are skipped; the next round tries again.
            let _ = self.add_nodes(context, addition);
        }
        self.reservations = Default::default();
        for promise in &plan.promises {
            self.record_promise(promise);
        }
        Ok(Reply::Planned { placements: placement_results })
    }

    /// Records the nodes that the scheduler holds for a waiting task, if the task is still queued
    /// and the nodes still exist.
    fn record_promise(&mut self, promise: &Promise) {
        let job = self.jobs.get(promise.job);
        let status = job.and_then(|job| job.tasks.get(promise.task));
        let is_queued = status.is_some_and(|status| status.phase == Phase::Queued);
        if is_queued && promise.nodes.iter().all(|node| self.nodes.get(*node).is_some()) {
            self.reservations.insert((promise.job, promise.task), promise.clone());
        }
    }

    /// Creates the allocation for one attempt, or for one chain of attempts.
    fn place(
        &mut self,
        context: &mut Context,
        placement: &Placement,
    ) -> Result<AllocationId, Rejection> {
        let checked = self.check_placement(context.now_ms, placement)?;
        let id = self.allocations.next_id();
        let job = &self.jobs[placement.job];
        let payers = State::payers(job);
        let shape = job.shape;
        let prepare_timeout_ms = job.plan.prepare_ms.saturating_add(BARRIER_SLACK_MS);
        // An attempt that saves results must not end before they are saved. The node confirms that
        // when it reports the assignment as reaped.
        let pool = self.nodes[checked.shares[0].node].pool;
        let pool_saves_results = self.pools[pool].saves().then_some(true);
        let ends_only_when_reaped = job.plan.isolation.class == IsolationClass::Strict
            || pool_saves_results.unwrap_or_else(|| job.plan.saves());
        let first_rank_decides = job.plan.decides == Decides::FirstRank;
        for assignment in &checked.shares {
            let node = &mut self.nodes[assignment.node];
            node.take(&assignment.amounts, &assignment.gpus);
            node.allocations.insert(id, ());
        }
        self.count_running(&payers, &checked.holding);
        self.use_preemption(placement);
        self.shapes.share(shape);
        self.jobs[placement.job].allocations += 1;
        self.grant(context, id, placement.job, &checked.chain);
        // A single-node attempt has no peers to wait for: it starts as soon as it is prepared.
        let is_single_node = checked.shares.len() == 1;
        let state = if is_single_node { AttemptState::Running } else { AttemptState::Preparing };
        let deadline_at_ms = context.now_ms.saturating_add(prepare_timeout_ms);
        self.timers.set(deadline_at_ms, Timer::Deadline(id));
        self.allocations.push(Allocation {
            job: placement.job,
            shape,
            len: checked.chain.len(),
            keep: checked.chain.len(),
            chain: checked.chain,
            started: 0,
            ended: 0,
            shares: checked.shares,
            state,
            cause: None,
            granted_ms: context.now_ms,
            deadline_ms: Some(deadline_at_ms),
            cancelled: Vec::new(),
            first_rank_decides,
            strict: ends_only_when_reaped,
            stall_ms: None,
            turn_ms: None,
            limit_from_ms: None,
            saves: pool_saves_results,
            stop: None,
            reports: None,
            spares: None,
            lost: None,
            grow_until_ms: None,
            checkpoint_ms: None,
            idle_since_ms: None,
            repaired: checked.repaired,
        });
        self.begin_spares(context, id, &checked.spares);
        self.begin_turn(context.now_ms, id);
        self.push_desired(context, id);
        Ok(id)
    }

    /// Moves a chain of tasks to `Preparing` in an allocation, with their new attempt numbers.
    fn grant(&mut self, context: &mut Context, id: AllocationId, job: JobId, chain: &Chain) {
        for &ChainLink { tasks, attempt } in &chain.0 {
            context.events.push(Event::Granted { allocation: id, job, tasks, attempt });
            // Update each subrange separately: tasks with the same next attempt number may differ
            // in their retry counts and last causes.
            let mut next_task = tasks.first;
            while let Some((subrange, status)) =
                self.jobs[job].tasks.next_run(next_task, tasks.end())
            {
                next_task = subrange.end();
                let new_status = TaskStatus { phase: Phase::Preparing(id), attempt, ..status };
                self.set_tasks(context, job, subrange, new_status);
            }
            self.drop_promises(job, tasks);
        }
    }

    /// Checks a placement against the state as it is now.
    fn check_placement(
        &self,
        now_ms: u64,
        placement: &Placement,
    ) -> Result<CheckedPlacement, Rejection> {
        let object = Object::Job(placement.job);
        let job = self.jobs.get(placement.job).ok_or(Rejection::NotFound(object))?;
        let is_blocked = job.waits.any() && !mutant!("hold_ignored");
        if is_blocked || !self.queues[job.queue].set.starts {
            return Err(Rejection::DoesNotFit(detail::job_not_startable()));
        }
        let shape = self.shapes.get(job.shape);
        let chain = check_chain(job, &placement.tasks)?;
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        let is_throttled = running_max.is_some_and(|running_max| job.allocations >= running_max);
        if is_throttled && !mutant!("throttle_ignored") {
            return Err(Rejection::DoesNotFit(detail::array_throttled()));
        }
        let task = TaskId { job: placement.job, index: chain.0[0].tasks.first };
        let repair = self.repairs.get(&task);
        let has_sharing_level = self.feature_level >= feature::SHARING;
        let has_run = has_sharing_level
            && job.tasks.get(task.index).is_some_and(|status| status.attempt.0 > 0);
        let is_later_attempt = repair.is_some() || has_run;
        check_groups(&job.plan, is_later_attempt, &placement.shares)?;
        let mut assignments = self.check_shares(now_ms, job, shape, &placement.shares)?;
        if chain.len() > 1 && self.pools[self.nodes[assignments[0].node].pool].saves() {
            let problem = detail::pool_forbids_chains();
            return Err(Rejection::DoesNotFit(problem));
        }
        // A chain counts as one task, since its tasks run in turn.
        let task_count = 1;
        let mut quota_usage = self.check_holding(job, &assignments, task_count)?;
        let spares = split_spares(&job.plan, repair, &mut assignments);
        if !spares.is_empty() {
            quota_usage = self.check_holding(job, &assignments, task_count)?;
        }
        let repaired =
            repair.filter(|_| has_sharing_level).map(|repair| repair.outcome(&assignments).into());
        Ok(CheckedPlacement { chain, shares: assignments, spares, holding: quota_usage, repaired })
    }

    /// The quota usage of these assignments and `task_count` tasks. Fails if it would exceed one of
    /// the quotas that apply to the job.
    pub(super) fn check_holding(
        &self,
        job: &Job,
        assignments: &[Share],
        task_count: u64,
    ) -> Result<Holding, Rejection> {
        let mut amounts = yard_common::Amounts::ZERO;
        for assignment in assignments {
            let sum = amounts.checked_add(&assignment.amounts);
            amounts = sum.ok_or_else(|| unfit("amounts", Unfit::CpusEver))?;
        }
        let quota_usage = Holding {
            amounts,
            gpu_parts: assignments.iter().map(|assignment| assignment.gpus.total_parts()).sum(),
            tasks: task_count,
            ..Holding::default()
        };
        if let Some(excess) = self.holdings.excess(&State::payers(job), &quota_usage) {
            return Err(Rejection::LimitReached {
                what: detail::resource_quota(excess.what),
                limit: excess.limit,
            });
        }
        if !self.holdings.can_add(&State::payers(job), &quota_usage) {
            let problem = detail::usage_overflow();
            return Err(Rejection::LimitReached { what: problem, limit: u64::MAX });
        }
        Ok(quota_usage)
    }

    /// Checks that the chosen assignments are compatible with each other, and that each fits its
    /// node. Returns their records.
    pub(super) fn check_shares(
        &self,
        now_ms: u64,
        job: &Job,
        shape: &Shape,
        choices: &[ShareChoice],
    ) -> Result<Vec<Share>, Rejection> {
        let first_node = choices.first().and_then(|choice| self.nodes.get(choice.node));
        let first_node =
            first_node.ok_or_else(|| Rejection::DoesNotFit(detail::first_node_missing()))?;
        let pool = &self.pools[first_node.pool];
        let topology_level = shape.place.within.as_deref();
        let topology_label = topology_level.and_then(|level| fit::label_of(first_node, level));
        let queue_pools = &self.queues[job.queue].set.pools;
        // A node can be chosen twice only for different groups. Only then must its free resources
        // be tracked from one choice to the next.
        let mut free_by_node: BTreeMap<NodeId, FreeResources> = BTreeMap::new();
        let may_repeat_nodes = shape.groups.len() > 1;
        let mut gang_gpu_model = None;
        let mut assignments = Vec::with_capacity(choices.len());
        for choice in choices {
            let node = self.nodes.get(choice.node);
            let node = node.ok_or_else(|| Rejection::DoesNotFit(detail::node_missing()))?;
            let name = &node.name;
            check_pool(first_node.pool, node.pool)?;
            if topology_level.is_some_and(|level| fit::label_of(node, level) != topology_label) {
                return Err(unfit(name, Unfit::Label));
            }
            self.allows(shape, queue_pools, node).map_err(|reason| unfit(name, reason))?;
            fit::open(node, now_ms, job.plan.time_limit_ms)
                .map_err(|reason| unfit(name, reason))?;
            if let Some(reservation) = self.reserved_against(job, choice.node, now_ms) {
                return Err(Rejection::DoesNotFit(detail::reserved(&reservation.request.name)));
            }
            let group = &shape.groups[usize::from(choice.group)];
            let demand = Demand::of(shape, group, pool);
            let mut single_use_free = None;
            let free = if may_repeat_nodes {
                free_by_node.entry(choice.node).or_insert_with(|| FreeResources::of(node))
            } else {
                single_use_free.insert(FreeResources::of(node))
            };
            free.take(&demand, node, &choice.gpus).map_err(|reason| unfit(name, reason))?;
            let gpu_model = fit::model_of(node, &choice.gpus);
            if gpu_model.is_some() && *gang_gpu_model.get_or_insert(gpu_model) != gpu_model {
                return Err(unfit(name, Unfit::GpuKind));
            }
            assignments.push(Share {
                node: choice.node,
                group: choice.group,
                amounts: demand.amounts_on(node),
                gpus: choice.gpus,
                state: AssignmentState::Preparing,
                exit: None,
                silent_ms: None,
            });
        }
        Ok(assignments)
    }
}

/// The rejection for an assignment that does not fit its node.
fn unfit(node_name: &str, reason: Unfit) -> Rejection {
    Rejection::DoesNotFit(detail::node_unfit(node_name, reason))
}

/// A gang stays in one pool, since `auto` amounts are a fraction of that pool's nodes.
fn check_pool(first_pool: PoolId, pool: PoolId) -> Result<(), Rejection> {
    if first_pool == pool { Ok(()) } else { Err(Rejection::DoesNotFit(detail::mixed_pools())) }
}

/// Checks that all tasks are queued, and assigns their next attempt numbers.
fn check_chain(job: &Job, tasks: &[TaskRange]) -> Result<Chain, Rejection> {
    let mut chain = Chain::default();
    let mut previous_end = None;
    for range in tasks {
        let chain_len = chain.len().saturating_add(range.len);
        if range.len == 0
            || previous_end.is_some_and(|previous_end| range.first < previous_end)
            || chain_len > CHAIN_TASKS_MAX
        {
            let problem = detail::invalid_chain();
            return Err(Rejection::invalid("tasks", problem));
        }
        previous_end = Some(range.end());
        let mut covered_count = 0;
        for (subrange, status) in job.tasks.within(*range) {
            if status.phase != Phase::Queued {
                let problem = detail::task_not_queued(subrange, status.phase.state());
                return Err(Rejection::DoesNotFit(problem));
            }
            covered_count += subrange.len;
            let attempt = AttemptNumber(match status.attempt.0 {
                // Mutant: a retry reuses the previous attempt's number.
                number if mutant!("attempt_reused") => number.max(1),
                number => number.max(job.attempt_floor.map_or(0, |floor| floor.0)) + 1,
            });
            match chain.0.last_mut() {
                Some(last_link)
                    if last_link.attempt == attempt && last_link.tasks.end() == subrange.first =>
                {
                    last_link.tasks.len += subrange.len;
                }
                Some(_) | None => chain.0.push(ChainLink { tasks: subrange, attempt }),
            }
        }
        if covered_count != range.len {
            return Err(Rejection::DoesNotFit(detail::no_such_tasks(range)));
        }
    }
    match chain.len() {
        0 => Err(Rejection::invalid("tasks", detail::no_tasks())),
        1 => Ok(chain),
        _ if job.plan.chains() => Ok(chain),
        _ => Err(Rejection::invalid("tasks", detail::job_forbids_chains())),
    }
}

/// Checks that each group has a valid number of distinct nodes. Only a first attempt must also have
/// its spares.
fn check_groups(
    compiled: &JobPlan,
    is_later_attempt: bool,
    choices: &[ShareChoice],
) -> Result<(), Rejection> {
    let shape = &compiled.shape;
    if choices.len() > GANG_NODES_MAX as usize {
        return Err(Rejection::invalid("shares", detail::gang_too_large()));
    }
    if !choices.is_sorted_by_key(|choice| choice.group) {
        return Err(Rejection::invalid("shares", detail::shares_unsorted()));
    }
    let sort_key = |choice: &ShareChoice| (choice.group, choice.node);
    // The scheduler normally lists nodes in strictly ascending order, which rules out duplicates.
    if !choices.is_sorted_by(|earlier, later| sort_key(earlier) < sort_key(later)) {
        let mut sorted_keys: Vec<_> = choices.iter().map(sort_key).collect();
        sorted_keys.sort_unstable();
        if sorted_keys.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(Rejection::invalid("shares", detail::duplicate_node()));
        }
    }
    for (group_index, group) in shape.groups.iter().enumerate() {
        let group_choices =
            choices.iter().filter(|choice| usize::from(choice.group) == group_index);
        let node_count = group_choices.count() as u64;
        let nodes_min = if is_later_attempt {
            *compiled.running_nodes(group_index).start()
        } else {
            group.nodes_min
        };
        if node_count < u64::from(nodes_min) || node_count > u64::from(group.nodes_max) {
            let problem = detail::wrong_node_count(&group.name, node_count);
            return Err(Rejection::DoesNotFit(problem));
        }
    }
    match choices.last() {
        Some(last_choice) if usize::from(last_choice.group) >= shape.groups.len() => {
            Err(Rejection::invalid("shares", detail::no_such_role()))
        }
        Some(_) => Ok(()),
        None => Err(Rejection::invalid("shares", detail::no_nodes())),
    }
}
