//! A linter for plans: the rules that every valid plan obeys, checked the slow and obvious way.
//!
//! The linter shares the checks of [`yard_core::fit`] with the scheduler, but none of its indexes,
//! job classes or cache. Tests and the simulator check each plan with it.
//!
//! A *shape* here is a task shape: the groups of a gang, with their node counts and per-node
//! resources.

use crate::chains::chain_len_max;
use crate::timeline::{Moment, Release};
use crate::zones::{needs_one_zone, zone_of};
use crate::{Hold, HoldKind, RoundResult, SchedulerInputs, WithheldResources};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::Amounts;
use yard_common::gpu::GpuGrant;
use yard_common::id::{JobId, NodeId, PoolId, TaskIndex};
use yard_common::limits::PLAN_PLACEMENTS_MAX;
use yard_common::state::TaskState;
use yard_core::command::{AssignmentChoice, Placement};
use yard_core::fit::{self, Demand, FreeResources, Unfit};
use yard_core::job::TaskShape;
use yard_core::retry::RetryCounts;
use yard_core::state::{
    Job, Node, QuotaExcess, QuotaTable, QuotaUsage, QuotaUsageKey, State, TaskPhase,
};

mod capacity;
mod holds;
mod locality;
mod repairs;
mod waiting;

/// A rule that a plan breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The job whose placement, or lack of one, breaks the rule.
    pub job: JobId,
    /// How the plan breaks it.
    pub kind: ViolationKind,
}

/// The ways in which a plan can be invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ViolationKind {
    /// The plan has this many placements, which exceeds the limit.
    TooManyPlacements(usize),
    /// The job is not pending, or its queue does not start tasks.
    NotPending,
    /// The job was placed after a job of lower precedence.
    OutOfOrder,
    /// A task is not queued, or placed twice.
    InvalidTask(TaskIndex),
    /// A chain is empty or too long, belongs to a job that cannot chain its tasks, or contains a
    /// retried task.
    InvalidChain,
    /// The plan exceeds an array's limit of concurrent tasks. The value is the number of tasks that
    /// were running before the plan.
    ThrottleExceeded(u32),
    /// A quota is exceeded.
    QuotaExceeded(QuotaExcess),
    /// The group at this index has too few or too many nodes, or uses a node twice. `u8::MAX`: the
    /// assignments are not sorted by group, or name an unknown group.
    InvalidGroup(u8),
    /// The gang spans several pools or GPU models, or several zones or topology domains although it
    /// must be in one.
    HeterogeneousGang,
    /// A node cannot take its assignment.
    Unfit(NodeId, Unfit),
    /// The job takes resources that are held for another job, which has a higher precedence. The
    /// values are the node and that other job.
    OvertakesHold(NodeId, JobId),
    /// The job lacks a hold that it should have, or its hold is larger than it needs. The value is
    /// the number of held assignments.
    WrongHoldSize(usize),
    /// The job uses a quota for which another job with a higher precedence is waiting. The values
    /// are the quota and that other job.
    TakesClaimedQuota(QuotaUsageKey, JobId),
    /// The job holds nodes, but later jobs use the quota that it needs to start there.
    QuotaTakenByLaterJobs(QuotaExcess),
    /// The job waits although it would fit.
    WaitsAlthoughItFits,
    /// The job is placed where it must copy data, although the given node has more of that data
    /// cached and has capacity for the job. Idle nodes do not count, because the scheduler keeps
    /// them free for gangs.
    AvoidableCopy(NodeId),
    /// The job skips this node, although it fits there and its queue prefers the node's capacity
    /// type (reserved, dedicated or spot).
    IgnoresCapacityOrder(NodeId),
    /// The job is being repaired, and neither uses nor holds this surviving node.
    AbandonsSurvivor(NodeId),
    /// The job uses a node during another workspace's reservation.
    UsesReservedNode(NodeId),
}

/// Returns all violations of a plan; empty for a valid plan. `view` is the state from which the
/// scheduler made the plan.
#[must_use]
pub fn lint(
    view: &State,
    now_ms: u64,
    inputs: &SchedulerInputs,
    result: &RoundResult,
) -> Vec<Violation> {
    let placements = &result.plan.placements;
    // A plan may switch a job to another of its alternative shapes (`any_of` in the job file). The
    // placements are checked against the shapes that the plan has chosen.
    let view_with_new_shapes = result
        .plan
        .policy_decisions
        .as_ref()
        .map(|decisions| view.copy_with_switched_shapes(&decisions.alternatives));
    let view = view_with_new_shapes.as_ref().unwrap_or(view);
    let mut linter = Linter::new(view, now_ms, inputs, result);
    if let Some(first_excess_placement) = placements.get(PLAN_PLACEMENTS_MAX) {
        linter
            .report(first_excess_placement.job, ViolationKind::TooManyPlacements(placements.len()));
    }
    let ordered_jobs = linter.pending_jobs_in_order();
    linter.precedence_positions =
        ordered_jobs.iter().enumerate().map(|(position, job)| (*job, position)).collect();
    // `ordered_jobs` ignores policies, such as guarantees, that can change the scheduler's order.
    if !linter.can_compute_job_order(&ordered_jobs) {
        linter.check_in_plan_order(result, &ordered_jobs);
        return linter.violations;
    }
    let repair_count =
        placements.iter().take_while(|placement| linter.repair_of(placement).is_some()).count();
    let (repair_placements, placements) = placements.split_at(repair_count);
    linter.check_repairs(repair_placements, result.is_complete);
    linter.placements = placements;
    linter.activate_holds(|hold| matches!(hold.kind, HoldKind::Replacements(_)));
    let position_of = |job: JobId| ordered_jobs.iter().position(|other| *other == job);
    for pair in placements.windows(2) {
        if position_of(pair[0].job) > position_of(pair[1].job) {
            linter.report(pair[1].job, ViolationKind::OutOfOrder);
        }
    }
    for placement in placements.iter().filter(|placement| position_of(placement.job).is_none()) {
        linter.report(placement.job, ViolationKind::NotPending);
    }
    // A round that stopped early may have left tasks waiting although they fit. So waiting tasks
    // are then checked only for the jobs ahead of the last placed one.
    let last_placed_position = placements.last().and_then(|placement| position_of(placement.job));
    let considered_count =
        if result.is_complete { ordered_jobs.len() } else { last_placed_position.unwrap_or(0) };
    for (position, job_id) in ordered_jobs.iter().enumerate() {
        let job = &view.jobs[*job_id];
        // The job's repairs were checked above, so count their queued tasks as already placed.
        let is_queued =
            |task: &_| job.tasks.get(*task).is_some_and(|status| status.phase == TaskPhase::Queued);
        let mut placed_tasks: BTreeSet<_> =
            view.repairs_of(*job_id).map(|(task, _)| task).filter(is_queued).collect();
        let mut placement_count = view.repairs_of(*job_id).count();
        for placement in placements.iter().filter(|placement| placement.job == *job_id) {
            linter.check_placement(job, placement, placement_count, &mut placed_tasks);
            placement_count += 1;
        }
        let unplaced_count =
            job.tasks.counts().in_state(TaskState::Queued) as usize - placed_tasks.len();
        if position < considered_count
            && unplaced_count > 0
            && !linter.is_throttled(job, placement_count)
        {
            linter.check_waiting(*job_id, job);
        }
        linter.activate_holds(|hold| {
            hold.job == *job_id && matches!(hold.kind, HoldKind::Waiting | HoldKind::Extension)
        });
    }
    for addition in result.plan.node_additions.iter().flatten() {
        linter.check_node_addition(addition);
    }
    linter.check_jobs_with_holds();
    linter.violations
}

/// For a multi-node job, the number of its tasks that are in backoff; otherwise 0.
fn gang_tasks_in_backoff(job: &Job) -> u32 {
    if job.compiled.is_multi_node() { job.tasks.counts().in_state(TaskState::Backoff) } else { 0 }
}

/// Checks one plan, and tracks the cluster's state after the placements that were checked so far.
struct Linter<'a> {
    view: &'a State,
    now_ms: u64,
    inputs: &'a SchedulerInputs,
    /// The plan's holds and quota claims.
    withheld: &'a WithheldResources,
    /// The plan's placements. If [`lint`] checks the order of jobs, it first removes the repairs.
    placements: &'a [Placement],
    /// Each job's position in the order of precedence.
    precedence_positions: BTreeMap<JobId, usize>,
    /// The usage of each node that has one of the placements checked so far.
    usage_by_node: BTreeMap<NodeId, NodeUsage>,
    /// The quotas, with the usage of the checked placements.
    quotas: QuotaTable,
    jobs_with_holds: Vec<JobWithHold>,
    violations: Vec<Violation>,
    /// The holds that the next placement must respect, since they have a higher precedence.
    active_holds: Vec<&'a Hold>,
}

/// A node after the placements that were checked so far.
#[derive(Clone)]
struct NodeUsage {
    free: FreeResources,
    /// The number of allocations that the checked placements add.
    new_allocation_count: usize,
    /// When those allocations are expected to free their resources.
    placement_releases: Vec<Release>,
}

/// A waiting job that holds nodes.
struct JobWithHold {
    job: JobId,
    /// The quota usage of the job's smallest gang, for each
    /// [`PlacementDomain`](waiting::PlacementDomain) in which quotas let that gang start.
    min_usage_by_domain: Vec<QuotaUsage>,
}

impl<'a> Linter<'a> {
    fn new(
        view: &'a State,
        now_ms: u64,
        inputs: &'a SchedulerInputs,
        result: &'a RoundResult,
    ) -> Linter<'a> {
        Linter {
            view,
            now_ms,
            inputs,
            withheld: &result.withheld,
            placements: &result.plan.placements,
            precedence_positions: BTreeMap::new(),
            usage_by_node: BTreeMap::new(),
            quotas: view.quota_table.clone(),
            jobs_with_holds: Vec::new(),
            active_holds: Vec::new(),
            violations: Vec::new(),
        }
    }

    fn report(&mut self, job: JobId, kind: ViolationKind) {
        self.violations.push(Violation { job, kind });
    }

    /// The jobs that have queued tasks, or multi-node tasks in backoff, in order of precedence.
    /// Omits queues that start no tasks.
    fn pending_jobs_in_order(&self) -> Vec<JobId> {
        let jobs = self.view.jobs.iter().filter(|(_, job)| {
            let task_count =
                job.tasks.counts().in_state(TaskState::Queued) + gang_tasks_in_backoff(job);
            task_count > 0 && self.view.queues[job.queue].settings.starts_tasks
        });
        let mut jobs: Vec<_> = jobs
            .map(|(id, job)| {
                let queue_priority = self.view.queues[job.queue].settings.priority;
                (Reverse(queue_priority), Reverse(job.compiled.priority), job.queue_position(id))
            })
            .collect();
        jobs.sort_unstable();
        jobs.into_iter().map(|(_, _, position)| position.job).collect()
    }

    /// Whether an array has reached its limit of concurrent tasks after `placement_count`
    /// placements in this plan.
    fn is_throttled(&self, job: &Job, placement_count: usize) -> bool {
        let running_max = job.compiled.array.as_ref().and_then(|array| array.running_max);
        running_max.is_some_and(|running_max| {
            job.allocation_count as usize + placement_count >= running_max as usize
        })
    }

    /// Whether `first` has a higher precedence than `second`.
    fn has_precedence_over(&self, first: JobId, second: JobId) -> bool {
        self.precedence_positions.get(&first) < self.precedence_positions.get(&second)
    }

    fn task_shape(&self, job: &Job) -> &'a TaskShape {
        self.view.task_shapes.get(job.task_shape_id)
    }

    fn demand(&self, shape: &'a TaskShape, group_index: usize, pool: PoolId) -> Demand<'a> {
        Demand::for_group(shape, &shape.groups[group_index], &self.view.pools[pool])
    }

    fn node_usage(&self, node_id: NodeId, node: &Node) -> NodeUsage {
        self.usage_by_node.get(&node_id).cloned().unwrap_or_else(|| NodeUsage {
            free: FreeResources::current(node),
            new_allocation_count: 0,
            placement_releases: Vec::new(),
        })
    }

    /// Checks that a node accepts one more allocation, regardless of its free resources.
    fn check_accepts_allocation(
        &self,
        node_id: NodeId,
        node: &Node,
        job: &Job,
    ) -> Result<(), Unfit> {
        let added_count = self.node_usage(node_id, node).new_allocation_count;
        let allocation_count =
            node.allocations.len() + node.leftover_assignments.len() + added_count;
        if allocation_count >= yard_common::limits::NODE_ASSIGNMENTS_MAX {
            return Err(Unfit::AssignmentLimit);
        }
        fit::check_accepts_work(node, self.now_ms, job.compiled.time_limit_ms)
    }

    /// Checks a placement, and subtracts its resources. `earlier_placement_count` and
    /// `placed_tasks` describe the job's earlier placements in the plan.
    fn check_placement(
        &mut self,
        job: &Job,
        placement: &Placement,
        earlier_placement_count: usize,
        placed_tasks: &mut BTreeSet<TaskIndex>,
    ) {
        let job_id = placement.job;
        let shape = self.task_shape(job);
        if self.is_throttled(job, earlier_placement_count) {
            self.report(job_id, ViolationKind::ThrottleExceeded(job.allocation_count));
        }
        self.check_tasks(job, placement, placed_tasks);
        let repaired_task = self.repair_of(placement).map(|(task, _)| task);
        if repaired_task.is_none() && self.view.preemptions_for(job_id).next().is_none() {
            self.check_locality(job, placement);
            self.check_capacity_order(job, placement);
        }
        let mut usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
        let mut gang_nodes = BTreeSet::new();
        for assignment in &placement.assignments {
            let is_first_on_node = gang_nodes.insert(assignment.node);
            self.check_assignment(job_id, job, assignment, is_first_on_node, &mut usage);
        }
        self.check_gang(shape, placement);
        self.charge_quota(job_id, job, &usage);
    }

    /// Checks an assignment, subtracts it from its node, and adds it to `usage`. `is_first_on_node`
    /// is false if the gang already has an assignment there.
    fn check_assignment(
        &mut self,
        job_id: JobId,
        job: &Job,
        assignment: &AssignmentChoice,
        is_first_on_node: bool,
        usage: &mut QuotaUsage,
    ) {
        let Some(node) = self.view.nodes.get(assignment.node) else {
            return self.report(job_id, ViolationKind::Unfit(assignment.node, Unfit::NotUp));
        };
        let shape = self.task_shape(job);
        let demand = self.demand(shape, usize::from(assignment.group_index), node.pool);
        let pools = &self.view.queues[job.queue].settings.pools;
        if let Some(job_ahead) = self.holding_job(assignment.node)
            && self
                .unheld_resources(job, assignment.node)
                .try_subtract(&demand, node, &assignment.gpus)
                .is_err()
        {
            self.report(job_id, ViolationKind::OvertakesHold(assignment.node, job_ahead));
        }
        if self.view.blocking_reservation(job, assignment.node, self.now_ms).is_some() {
            self.report(job_id, ViolationKind::UsesReservedNode(assignment.node));
        }
        let mut node_usage = self.node_usage(assignment.node, node);
        let admission_result = if is_first_on_node {
            self.check_accepts_allocation(assignment.node, node, job)
        } else {
            Ok(())
        };
        let lacks_path = self
            .view
            .nodes_lacking_paths(job)
            .iter()
            .any(|(node_id, _)| *node_id == assignment.node);
        let path_result = if lacks_path { Err(Unfit::MissingPathOrVolume) } else { Ok(()) };
        let fit_result = self
            .view
            .check_node_allowed(shape, pools, node)
            .and(path_result)
            .and(admission_result)
            .and_then(|()| node_usage.free.try_subtract(&demand, node, &assignment.gpus));
        if let Err(unfit) = fit_result {
            return self.report(job_id, ViolationKind::Unfit(assignment.node, unfit));
        }
        node_usage.new_allocation_count += usize::from(is_first_on_node);
        let allocation = self.view.allocations.next_id();
        let moment = Moment::of_allocation_end(self.latest_release_at_ms(job), allocation);
        let amounts = demand.amounts_on(node);
        node_usage.placement_releases.push(Release {
            moment,
            allocation,
            is_stopping: false,
            amounts,
            gpus: assignment.gpus,
        });
        self.usage_by_node.insert(assignment.node, node_usage);
        let sum = usage.amounts.checked_add(&demand.amounts_on(node));
        usage.amounts = sum.unwrap_or(Amounts::ZERO);
        usage.gpu_parts += assignment.gpus.total_parts();
    }

    /// Adds `usage` to the job's quotas, and reports a violation if that exceeds one.
    fn charge_quota(&mut self, job_id: JobId, job: &Job, usage: &QuotaUsage) {
        if let Some(excess) = self.quotas.first_excess(&State::quota_subjects(job), usage) {
            self.report(job_id, ViolationKind::QuotaExceeded(excess));
        }
        self.quotas.add(&State::quota_subjects(job), usage);
    }

    /// Checks that a placement has a valid chain of queued tasks, and adds them to `placed_tasks`.
    fn check_tasks(
        &mut self,
        job: &Job,
        placement: &Placement,
        placed_tasks: &mut BTreeSet<TaskIndex>,
    ) {
        let tasks: Vec<_> = placement.tasks.iter().flat_map(|range| range.indices()).collect();
        let status_of = |task: &TaskIndex| job.tasks.get(*task);
        let is_chain = tasks.len() > 1;
        let is_first_try = |task| {
            status_of(task).is_some_and(|status| status.retry_counts == RetryCounts::default())
        };
        if tasks.is_empty()
            || tasks.len() > chain_len_max(job, self.inputs) as usize
            || is_chain && !(job.compiled.can_chain() && tasks.iter().all(is_first_try))
        {
            self.report(placement.job, ViolationKind::InvalidChain);
        }
        for task in tasks {
            let is_queued =
                status_of(&task).is_some_and(|status| status.phase == TaskPhase::Queued);
            if !placed_tasks.insert(task) || !is_queued {
                self.report(placement.job, ViolationKind::InvalidTask(task));
            }
        }
    }

    /// Checks that a gang is complete, and has one pool and one GPU model. Also checks that it is
    /// in one zone and one topology domain, where that is required.
    fn check_gang(&mut self, shape: &TaskShape, placement: &Placement) {
        for (group_index, group) in shape.groups.iter().enumerate() {
            let group_assignments = placement
                .assignments
                .iter()
                .filter(|assignment| usize::from(assignment.group_index) == group_index);
            let nodes: Vec<NodeId> = group_assignments.map(|assignment| assignment.node).collect();
            let distinct_nodes: BTreeSet<_> = nodes.iter().collect();
            let node_count = nodes.len() as u32;
            let spare_count = self.view.jobs[placement.job].compiled.spare_count_of(group_index);
            let status = placement
                .tasks
                .first()
                .and_then(|range| self.view.jobs[placement.job].tasks.get(range.first));
            let has_run = status.is_some_and(|status| status.attempt.0 > 0);
            // `group.nodes_min` includes the spares, which only a first attempt must get.
            let nodes_min = group.nodes_min - if has_run { spare_count } else { 0 };
            if distinct_nodes.len() != nodes.len()
                || !(nodes_min..=group.nodes_max).contains(&node_count)
            {
                self.report(
                    placement.job,
                    ViolationKind::InvalidGroup(u8::try_from(group_index).unwrap_or(u8::MAX)),
                );
            }
        }
        let view = self.view;
        let assignments = || {
            let with_node = |assignment: &AssignmentChoice| {
                view.nodes.get(assignment.node).map(|node| (node, assignment.gpus))
            };
            placement.assignments.iter().filter_map(with_node)
        };
        let pools: BTreeSet<_> = assignments().map(|(node, _)| node.pool).collect();
        let model_of = |(node, gpus): (&'a Node, GpuGrant)| fit::granted_gpu_model(node, &gpus);
        let models: BTreeSet<_> = assignments().filter_map(model_of).collect();
        let required_level = shape.selector.required_topology_level.as_deref();
        let domain_of = |(node, _)| required_level.and_then(|level| fit::label_value(node, level));
        let domains: BTreeSet<_> = assignments().map(domain_of).collect();
        let zones: BTreeSet<_> = assignments().map(|(node, _)| zone_of(view, node)).collect();
        let spans_zones =
            zones.len() > 1 && pools.iter().any(|pool| needs_one_zone(view, *pool, shape));
        if pools.len() > 1 || models.len() > 1 || domains.len() > 1 || spans_zones {
            self.report(placement.job, ViolationKind::HeterogeneousGang);
        }
        let is_sorted = placement.assignments.is_sorted_by_key(|assignment| assignment.group_index);
        if !is_sorted
            || placement
                .assignments
                .iter()
                .any(|assignment| usize::from(assignment.group_index) >= shape.groups.len())
        {
            self.report(placement.job, ViolationKind::InvalidGroup(u8::MAX));
        }
    }
}
