//! Applies the scheduler's plan. Each placement is validated again, and applied in full or not at
//! all.
//!
//! In this file, a **shape** is a task's resource request (`TaskShape`), not a machine type. It
//! consists of **groups** of nodes, one per role of the job.

use super::Context;
use super::spares::split_off_spares;
use crate::agent::{Chain, ChainLink};
use crate::command::{AssignmentChoice, Object, Placement, Plan, Rejection, Reply, SchedulerHold};
use crate::detail;
use crate::event::Event;
use crate::feature;
use crate::fit::{self, Demand, FreeResources, Unfit};
use crate::job::{CompiledJob, IsolationClass, SuccessRule, TaskShape};
use crate::limits::{CHAIN_TASKS_MAX, GANG_NODES_MAX, PLAN_PLACEMENTS_MAX, READY_TIMEOUT_SLACK_MS};
use crate::mutant;
use crate::sharing::Charge;
use crate::state::{
    Allocation, Assignment, Job, QuotaUsage, RepairOutcome, State, TaskPhase, TaskStatus, Timer,
};
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, PoolId, TaskId, TaskRange};
use yard_common::state::AttemptState;

/// A placement that has passed validation, and is ready to be applied.
struct ValidatedPlacement {
    /// The tasks, with their new attempt numbers.
    chain: Chain,
    assignments: Vec<Assignment>,
    spares: Vec<Assignment>,
    /// The resources that count toward quotas, excluding the spares.
    quota_usage: QuotaUsage,
    charge: Charge,
    /// Set if the attempt follows a repair.
    repair_outcome: Option<Box<RepairOutcome>>,
}

impl State {
    pub(super) fn apply_plan(
        &mut self,
        context: &mut Context,
        plan: &Plan,
    ) -> Result<Reply, Rejection> {
        // Each node addition gives more spares to a running attempt.
        let node_additions = plan.node_additions.as_deref().unwrap_or_default();
        // The limit applies to each of the two lists separately.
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
        let policy_decisions = plan.policy_decisions.as_deref();
        for (job, shape_index) in
            policy_decisions.iter().flat_map(|decisions| &decisions.alternatives)
        {
            self.switch_shape(*job, *shape_index);
        }
        // Check preemptions before placing anything: this plan's placements may use up the
        // guaranteed quota that entitles a workspace to preempt.
        let allowed_preemptions = plan
            .preemptions()
            .iter()
            .filter(|preemption| self.is_preemption_allowed(context.now_ms, preemption));
        let allowed_preemptions: Vec<_> = allowed_preemptions.collect();
        let placement_results: Vec<_> = plan
            .placements
            .iter()
            .map(|placement| self.apply_placement(context, placement))
            .collect();
        for job in policy_decisions.iter().flat_map(|decisions| &decisions.promoted_jobs) {
            let mut results = plan.placements.iter().zip(&placement_results);
            if results.any(|(placement, result)| placement.job == *job && result.is_ok()) {
                self.record_aging_promotion(*job);
            }
        }
        for preemption in allowed_preemptions {
            self.preempt(context, preemption);
        }
        for addition in node_additions {
            // Nodes that no longer fit are skipped; the next round tries again.
            let _ = self.add_spare_nodes(context, addition);
        }
        if let Some(promises) = &plan.promises {
            self.store_promises(context, promises);
        }
        self.scheduler_holds = Default::default();
        for hold in &plan.holds {
            self.record_hold(hold);
        }
        Ok(Reply::PlanApplied { placements: placement_results })
    }

    /// Records the scheduler's hold on nodes for a waiting task, if the task is still queued and
    /// the nodes still exist.
    fn record_hold(&mut self, hold: &SchedulerHold) {
        let job = self.jobs.get(hold.job);
        let status = job.and_then(|job| job.tasks.get(hold.task));
        let is_queued = status.is_some_and(|status| status.phase == TaskPhase::Queued);
        if is_queued && hold.nodes.iter().all(|node| self.nodes.get(*node).is_some()) {
            self.scheduler_holds.insert((hold.job, hold.task), hold.clone());
        }
    }

    /// Creates the allocation for one attempt, or for one chain of attempts.
    fn apply_placement(
        &mut self,
        context: &mut Context,
        placement: &Placement,
    ) -> Result<AllocationId, Rejection> {
        let validated_placement = self.validated_placement(context.now_ms, placement)?;
        let id = self.allocations.next_id();
        let job = &self.jobs[placement.job];
        let quota_subjects = State::quota_subjects(job);
        let task_shape_id = job.task_shape_id;
        let ready_timeout_ms =
            job.compiled.prepare_timeout_ms.saturating_add(READY_TIMEOUT_SLACK_MS);
        let pool = self.nodes[validated_placement.assignments[0].node].pool;
        // A job's *results* are its outputs and its writes to remote volumes. A job may write to
        // its pool's volumes without requesting them. So if the pool has writable volumes, every
        // attempt saves results. Otherwise, `None` leaves the decision to the job's spec.
        let saves_results_override = self.pools[pool].has_writable_volumes().then_some(true);
        // Some attempts end only when their nodes report the assignments as reaped. With `strict`
        // isolation, that report proves that the processes are gone. For an attempt that saves
        // results, it confirms that they are saved.
        let ends_when_reaped = job.compiled.isolation.class == IsolationClass::Strict
            || saves_results_override.unwrap_or_else(|| job.compiled.saves_results());
        let marker = job.compiled.chained_outputs_marker;
        let chain_len = validated_placement.chain.len();
        let first_rank_decides = job.compiled.success_rule == SuccessRule::FirstRank;
        self.acquire_nodes(id, &validated_placement.assignments);
        self.charge_resources(&quota_subjects, &validated_placement.quota_usage);
        // If a preemption has freed resources for this task, stop keeping them for it.
        self.consume_preemption_hold(placement);
        self.task_shapes.add_reference(task_shape_id);
        self.jobs[placement.job].allocation_count += 1;
        self.grant_allocation(context, id, placement.job, &validated_placement.chain);
        // A single-node attempt has no peers to wait for: it starts as soon as it is prepared.
        let is_single_node = validated_placement.assignments.len() == 1;
        let state = if is_single_node { AttemptState::Running } else { AttemptState::Preparing };
        let deadline_at_ms = context.now_ms.saturating_add(ready_timeout_ms);
        self.timers.set(deadline_at_ms, Timer::Deadline(id));
        self.allocations.push(Allocation {
            job: placement.job,
            task_shape_id,
            // Initially, the whole chain may start: no task has been *recalled*, that is, taken
            // back from its node before its start.
            unrecalled_chain_len: chain_len,
            startable_task_count: chain_len,
            chain: validated_placement.chain,
            started_task_count: 0,
            ended_task_count: 0,
            assignments: validated_placement.assignments,
            state,
            stop_cause: None,
            granted_at_ms: context.now_ms,
            deadline_at_ms: Some(deadline_at_ms),
            cancelled_tasks: Vec::new(),
            first_rank_decides_outcome: first_rank_decides,
            ends_when_reaped,
            stall_stop_at_ms: None,
            at_chain_front_since_ms: None,
            task_started_at_ms: None,
            saves_results: saves_results_override,
            stop_times: None,
            checkpoint_report_marker: None,
            spares: None,
            lost_nodes: None,
            may_grow_until_ms: None,
            checkpoint_at_ms: None,
            gpus_idle_since_ms: None,
            repair_outcome: validated_placement.repair_outcome,
            hang: None,
            kill_deadline_at_ms: None,
            charge: validated_placement.charge.stored(),
            has_lost_writes: None,
            frozen_by_ms: None,
            copy_wait: None,
            copy_failure_marker: None,
            unsaved_exits: marker.filter(|_| chain_len > 1).map(|_| Vec::new()),
        });
        self.init_spares(context, id, &validated_placement.spares);
        self.schedule_stop_for_reservations(id);
        self.begin_managed_attempt(context, id);
        self.start_chain_task_timer(context.now_ms, id);
        self.bump_gang_generations(context, id);
        Ok(id)
    }

    fn acquire_nodes(&mut self, id: AllocationId, assignments: &[Assignment]) {
        for assignment in assignments {
            let node = &mut self.nodes[assignment.node];
            node.acquire(&assignment.amounts, &assignment.gpus);
            node.allocations.insert(id, ());
        }
    }

    /// Moves a chain of tasks to `Preparing` in an allocation, with their new attempt numbers.
    fn grant_allocation(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        job: JobId,
        chain: &Chain,
    ) {
        for &ChainLink { tasks, attempt } in &chain.0 {
            context.events.push(Event::AllocationGranted { allocation: id, job, tasks, attempt });
            // Update each subrange separately: tasks with the same next attempt number may differ
            // in their retry counts and last causes.
            let mut next_task = tasks.first;
            while let Some((subrange, status)) =
                self.jobs[job].tasks.first_range_within(next_task, tasks.end())
            {
                next_task = subrange.end();
                let new_status = TaskStatus { phase: TaskPhase::Preparing(id), attempt, ..status };
                self.set_task_status(context, job, subrange, new_status);
            }
            self.drop_holds(job, tasks);
        }
    }

    /// Validates a placement against the current state, and returns the records to create for it.
    fn validated_placement(
        &self,
        now_ms: u64,
        placement: &Placement,
    ) -> Result<ValidatedPlacement, Rejection> {
        let object = Object::Job(placement.job);
        let job = self.jobs.get(placement.job).ok_or(Rejection::NotFound(object))?;
        let is_blocked = job.blockers.is_blocking() && !mutant!("user_hold_ignored");
        if is_blocked || !self.queues[job.queue].settings.starts_tasks {
            return Err(Rejection::DoesNotFit(detail::job_not_startable()));
        }
        let shape = self.task_shapes.get(job.task_shape_id);
        let chain = validated_chain(job, &placement.tasks)?;
        let running_max = job.compiled.array.as_ref().and_then(|array| array.running_max);
        let is_throttled =
            running_max.is_some_and(|running_max| job.allocation_count >= running_max);
        if is_throttled && !mutant!("throttle_ignored") {
            return Err(Rejection::DoesNotFit(detail::array_throttled()));
        }
        let task = TaskId { job: placement.job, index: chain.0[0].tasks.first };
        let repair = self.repairs.get(&task);
        // From the feature level `SHARING` on, any retry may start without its spares, and an
        // attempt records the outcome of the repair that preceded it.
        let has_sharing_level = self.feature_level >= feature::replay::SHARING;
        let is_retry_with_optional_spares = has_sharing_level
            && job.tasks.get(task.index).is_some_and(|status| status.attempt.0 > 0);
        let is_later_attempt = repair.is_some() || is_retry_with_optional_spares;
        check_groups(&job.compiled, is_later_attempt, &placement.assignments)?;
        let mut assignments =
            self.validated_assignments(now_ms, job, shape, &placement.assignments)?;
        if chain.len() > 1
            && self.pools[self.nodes[assignments[0].node].pool].has_writable_volumes()
        {
            let problem = detail::pool_forbids_chains();
            return Err(Rejection::DoesNotFit(problem));
        }
        // A chain counts as one task, since its tasks run in turn.
        let task_count = 1;
        let charge = self.charge_of_gang(job, &assignments);
        let mut quota_usage = self.validated_quota_usage(job, charge, &assignments, task_count)?;
        let spares = split_off_spares(&job.compiled, repair, &mut assignments);
        // The quota check above included the spares. They are charged separately, so compute the
        // usage again without them.
        if !spares.is_empty() {
            quota_usage = self.validated_quota_usage(job, charge, &assignments, task_count)?;
        }
        let repair_outcome = repair
            .filter(|_| has_sharing_level)
            .map(|repair| repair.outcome_for_attempt(&assignments).into());
        Ok(ValidatedPlacement { chain, assignments, spares, quota_usage, charge, repair_outcome })
    }

    /// The quota usage of these assignments and `task_count` tasks. Fails if it would exceed one of
    /// the quotas that apply to the job.
    pub(super) fn validated_quota_usage(
        &self,
        job: &Job,
        charge: Charge,
        assignments: &[Assignment],
        task_count: u64,
    ) -> Result<QuotaUsage, Rejection> {
        let mut amounts = yard_common::Amounts::ZERO;
        for assignment in assignments {
            let sum = amounts.checked_add(&assignment.amounts);
            // An overflow has no rejection of its own. It is reported as a lack of CPUs, with
            // "amounts" in place of a node's name. This must never change, because rejections are
            // hashed.
            amounts = sum.ok_or_else(|| unfit_rejection("amounts", Unfit::CpuCapacity))?;
        }
        let quota_usage = charge.applied_to(QuotaUsage {
            amounts,
            gpu_parts: assignments.iter().map(|assignment| assignment.gpus.total_parts()).sum(),
            task_count,
            ..QuotaUsage::default()
        });
        if let Some(excess) =
            self.quota_table.first_excess(&State::quota_subjects(job), &quota_usage)
        {
            return Err(Rejection::LimitReached {
                detail: detail::resource_quota(excess.resource.name()),
                limit: excess.limit,
            });
        }
        if !self.quota_table.can_add(&State::quota_subjects(job), &quota_usage) {
            let problem = detail::usage_overflow();
            return Err(Rejection::LimitReached { detail: problem, limit: u64::MAX });
        }
        Ok(quota_usage)
    }

    /// Checks that the chosen assignments are compatible with each other, and that each fits its
    /// node. Returns their records.
    pub(super) fn validated_assignments(
        &self,
        now_ms: u64,
        job: &Job,
        shape: &TaskShape,
        choices: &[AssignmentChoice],
    ) -> Result<Vec<Assignment>, Rejection> {
        let first_node = choices.first().and_then(|choice| self.nodes.get(choice.node));
        let first_node =
            first_node.ok_or_else(|| Rejection::DoesNotFit(detail::first_node_missing()))?;
        let pool = &self.pools[first_node.pool];
        let topology_level = shape.selector.required_topology_level.as_deref();
        let topology_label = topology_level.and_then(|level| fit::label_value(first_node, level));
        let queue_pools = &self.queues[job.queue].settings.pools;
        // A node can be chosen twice only for different groups. Only then must its free resources
        // be tracked from one choice to the next.
        let mut free_by_node: BTreeMap<NodeId, FreeResources> = BTreeMap::new();
        let may_repeat_nodes = shape.groups.len() > 1;
        let mut gang_gpu_model = None;
        let mut assignments = Vec::with_capacity(choices.len());
        for choice in choices {
            let node = self.nodes.get(choice.node);
            let node = node.ok_or_else(|| Rejection::DoesNotFit(detail::node_missing()))?;
            let node_name = &node.name;
            check_same_pool(first_node.pool, node.pool)?;
            if topology_level.is_some_and(|level| fit::label_value(node, level) != topology_label) {
                return Err(unfit_rejection(node_name, Unfit::Label));
            }
            self.check_node_allowed(shape, queue_pools, node)
                .map_err(|reason| unfit_rejection(node_name, reason))?;
            fit::check_accepts_work(node, now_ms, job.compiled.time_limit_ms)
                .map_err(|reason| unfit_rejection(node_name, reason))?;
            if let Some(reservation) = self.blocking_reservation(job, choice.node, now_ms) {
                return Err(Rejection::DoesNotFit(detail::reserved(&reservation.request.name)));
            }
            let group = &shape.groups[usize::from(choice.group_index)];
            let demand = Demand::for_group(shape, group, pool);
            let mut untracked_free_resources = None;
            let free_resources = if may_repeat_nodes {
                free_by_node.entry(choice.node).or_insert_with(|| FreeResources::current(node))
            } else {
                untracked_free_resources.insert(FreeResources::current(node))
            };
            free_resources
                .try_subtract(&demand, node, &choice.gpus)
                .map_err(|reason| unfit_rejection(node_name, reason))?;
            let gpu_model = fit::granted_gpu_model(node, &choice.gpus);
            if gpu_model.is_some() && *gang_gpu_model.get_or_insert(gpu_model) != gpu_model {
                return Err(unfit_rejection(node_name, Unfit::GpuKind));
            }
            assignments.push(Assignment::preparing(choice, demand.amounts_on(node)));
        }
        Ok(assignments)
    }
}

/// The rejection for an assignment that does not fit its node.
fn unfit_rejection(node_name: &str, reason: Unfit) -> Rejection {
    Rejection::DoesNotFit(detail::from_unfit_reason(node_name, reason))
}

/// Checks that a gang stays in one pool, since a job's `auto` amounts of CPU and memory depend on
/// the pool's node sizes.
fn check_same_pool(first_pool: PoolId, pool: PoolId) -> Result<(), Rejection> {
    if first_pool == pool { Ok(()) } else { Err(Rejection::DoesNotFit(detail::mixed_pools())) }
}

/// Checks that all tasks are queued, and returns them as a chain with their next attempt numbers.
fn validated_chain(job: &Job, tasks: &[TaskRange]) -> Result<Chain, Rejection> {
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
            if status.phase != TaskPhase::Queued {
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
        _ if job.compiled.can_chain() => Ok(chain),
        _ => Err(Rejection::invalid("tasks", detail::job_forbids_chains())),
    }
}

/// Checks that each group has a valid number of distinct nodes. The attempt must also have its
/// spares, unless `is_later_attempt` is set. That flag is set after a repair and, from the feature
/// level `SHARING` on, for any retry. The rejections call the assignments `shares`, as the API
/// does.
fn check_groups(
    compiled: &CompiledJob,
    is_later_attempt: bool,
    choices: &[AssignmentChoice],
) -> Result<(), Rejection> {
    let shape = &compiled.shape;
    if choices.len() > GANG_NODES_MAX as usize {
        return Err(Rejection::invalid("shares", detail::gang_too_large()));
    }
    if !choices.is_sorted_by_key(|choice| choice.group_index) {
        return Err(Rejection::invalid("shares", detail::shares_unsorted()));
    }
    let sort_key = |choice: &AssignmentChoice| (choice.group_index, choice.node);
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
            choices.iter().filter(|choice| usize::from(choice.group_index) == group_index);
        let node_count = group_choices.count() as u64;
        let nodes_min = if is_later_attempt {
            *compiled.running_node_range(group_index).start()
        } else {
            group.nodes_min
        };
        if node_count < u64::from(nodes_min) || node_count > u64::from(group.nodes_max) {
            let problem = detail::wrong_node_count(&group.name, node_count);
            return Err(Rejection::DoesNotFit(problem));
        }
    }
    match choices.last() {
        Some(last_choice) if usize::from(last_choice.group_index) >= shape.groups.len() => {
            Err(Rejection::invalid("shares", detail::no_such_role()))
        }
        Some(_) => Ok(()),
        None => Err(Rejection::invalid("shares", detail::no_nodes())),
    }
}
