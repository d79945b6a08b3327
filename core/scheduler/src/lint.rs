//! A linter for plans: the rules that every valid plan obeys, checked the slow and obvious way.
//!
//! The linter shares the predicates of [`yard_core::fit`] with the planner, but none of its
//! indexes, job classes or cache. Tests and the simulator check each plan with it.

use crate::chains::chain_max;
use crate::timeline::{Moment, Release};
use crate::zones::{needs_one_zone, zone_of};
use crate::{Claims, Hold, HoldKind, Planned, Policy};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::Amounts;
use yard_common::gpu::GpuGrant;
use yard_common::id::{JobId, NodeId, PoolId, TaskIndex};
use yard_common::limits::PLAN_PLACEMENTS_MAX;
use yard_common::state::TaskState;
use yard_core::command::{Placement, ShareChoice};
use yard_core::fit::{self, Demand, FreeResources, Unfit};
use yard_core::job::Shape;
use yard_core::retry::Tries;
use yard_core::state::{Excess, Holding, HoldingKey, Holdings, Job, Node, Phase, State};

mod capacity;
mod copies;
mod holds;
mod repairs;
mod waiting;

/// A rule that a plan breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The job whose placement, or lack of one, breaks it.
    pub job: JobId,
    /// The rule.
    pub rule: Rule,
}

/// The ways in which a plan can be invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// More placements than one plan may hold.
    TooMany(usize),
    /// The job is not pending, or its queue is closed.
    NotPending,
    /// The job was placed after a job of lower precedence.
    OutOfOrder,
    /// A task is not queued, or placed twice.
    Task(TaskIndex),
    /// A chain is empty or too long, belongs to a gang, or contains a retried task.
    Chain,
    /// More tasks of the array run than it allows.
    Throttle(u32),
    /// A quota is exceeded.
    Limit(Excess),
    /// A group has too few or too many nodes, or one of them twice.
    Group(u8),
    /// The gang spans two pools, zones, topology domains or GPU models.
    Apart,
    /// A node cannot take its share.
    Unfit(NodeId, Unfit),
    /// The job takes resources of a node that a job ahead holds.
    Overtakes(NodeId, JobId),
    /// The job holds too few nodes ever to start, or more than it needs.
    Keeps(usize),
    /// The job uses a quota that blocks a job ahead.
    TakesLimit(HoldingKey, JobId),
    /// The job holds nodes, but later jobs use the quota that it needs to start there.
    LosesLimit(Excess),
    /// The job waits although it would fit.
    PassedOver,
    /// The job copies data that is cached on this node, which is not idle and has room for the job.
    Copies(NodeId),
    /// The job skips this node, which has room and comes first in its queue's capacity order.
    CapacityOrder(NodeId),
    /// The job is being repaired, and neither uses nor holds this surviving node.
    Abandons(NodeId),
    /// The job uses a node during another workspace's reservation.
    Reserved(NodeId),
}

/// Returns all violations of a plan; empty for a valid plan.
#[must_use]
pub fn lint(view: &State, now_ms: u64, policy: &Policy, planned: &Planned) -> Vec<Violation> {
    let placements = &planned.plan.placements;
    let switched = planned
        .plan
        .decisions
        .as_ref()
        .map(|decisions| view.with_alternatives(&decisions.alternatives));
    let view = switched.as_ref().unwrap_or(view);
    let mut linter = Linter::new(view, now_ms, policy, planned);
    if let Some(last) = placements.get(PLAN_PLACEMENTS_MAX) {
        linter.report(last.job, Rule::TooMany(placements.len()));
    }
    let order = linter.order();
    linter.turns = order.iter().enumerate().map(|(position, job)| (*job, position)).collect();
    if !linter.has_fixed_order(&order) {
        linter.check_in_plan_order(planned, &order);
        return linter.violations;
    }
    let repaired =
        placements.iter().take_while(|placement| linter.repair_of(placement).is_some()).count();
    let (repaired, placements) = placements.split_at(repaired);
    linter.check_repairs(repaired, planned.complete);
    linter.placements = placements;
    linter.activate(|hold| matches!(hold.kind, HoldKind::Replacements(_)));
    let position_of = |job: JobId| order.iter().position(|other| *other == job);
    for pair in placements.windows(2) {
        if position_of(pair[0].job) > position_of(pair[1].job) {
            linter.report(pair[1].job, Rule::OutOfOrder);
        }
    }
    for placement in placements.iter().filter(|placement| position_of(placement.job).is_none()) {
        linter.report(placement.job, Rule::NotPending);
    }
    // A plan that was cut short says nothing about the last job that it placed and those behind.
    let last = placements.last().and_then(|placement| position_of(placement.job));
    let considered = if planned.complete { order.len() } else { last.unwrap_or(0) };
    for (position, id) in order.iter().enumerate() {
        let job = &view.jobs[*id];
        // The job's repairs were checked above.
        let is_queued =
            |task: &_| job.tasks.get(*task).is_some_and(|status| status.phase == Phase::Queued);
        let mut taken: BTreeSet<_> =
            view.repairs_of(*id).map(|(task, _)| task).filter(is_queued).collect();
        let mut placed = view.repairs_of(*id).count();
        for placement in placements.iter().filter(|placement| placement.job == *id) {
            linter.check_placement(job, placement, placed, &mut taken);
            placed += 1;
        }
        let unplaced = job.tasks.counts().of(TaskState::Queued) as usize - taken.len();
        if position < considered && unplaced > 0 && !linter.is_throttled(job, placed) {
            linter.check_waiting(*id, job);
        }
        linter.activate(|hold| {
            hold.job == *id && matches!(hold.kind, HoldKind::Waiting | HoldKind::Extension)
        });
    }
    planned
        .plan
        .more_nodes
        .iter()
        .flatten()
        .for_each(|more_nodes| linter.check_more_nodes(more_nodes));
    linter.check_claimants();
    linter.violations
}

/// The number of a gang job's tasks that are in backoff.
fn gang_tasks_in_backoff(job: &Job) -> u32 {
    if job.plan.is_gang() { job.tasks.counts().of(TaskState::Backoff) } else { 0 }
}

/// The cluster's state after the placements that were checked so far.
struct Linter<'a> {
    view: &'a State,
    now_ms: u64,
    policy: &'a Policy,
    /// The plan's holds and quota claims.
    claims: &'a Claims,
    placements: &'a [Placement],
    /// Each job's position in the order of precedence.
    turns: BTreeMap<JobId, usize>,
    /// The nodes that checked placements use.
    rooms: BTreeMap<NodeId, NodeRoom>,
    holdings: Holdings,
    claimants: Vec<Claimant>,
    violations: Vec<Violation>,
    /// The holds that precede the next placement.
    holds: Vec<&'a Hold>,
}

/// A node after the placements that were checked so far.
#[derive(Clone)]
struct NodeRoom {
    free: FreeResources,
    new_allocations: usize,
    placed: Vec<Release>,
}

/// A waiting job that claims nodes.
struct Claimant {
    job: JobId,
    /// The quota that a task would use, for each domain in which limits let it start.
    quota_needed: Vec<Holding>,
}

impl<'a> Linter<'a> {
    fn new(view: &'a State, now_ms: u64, policy: &'a Policy, planned: &'a Planned) -> Linter<'a> {
        Linter {
            view,
            now_ms,
            policy,
            claims: &planned.claims,
            placements: &planned.plan.placements,
            turns: BTreeMap::new(),
            rooms: BTreeMap::new(),
            holdings: view.holdings.clone(),
            claimants: Vec::new(),
            holds: Vec::new(),
            violations: Vec::new(),
        }
    }

    fn report(&mut self, job: JobId, rule: Rule) {
        self.violations.push(Violation { job, rule });
    }

    /// All jobs of open queues that have tasks to place, in order of precedence.
    fn order(&self) -> Vec<JobId> {
        let jobs = self.view.jobs.iter().filter(|(_, job)| {
            let tasks = job.tasks.counts().of(TaskState::Queued) + gang_tasks_in_backoff(job);
            tasks > 0 && self.view.queues[job.queue].set.starts
        });
        let mut jobs: Vec<_> = jobs
            .map(|(id, job)| {
                let queue = self.view.queues[job.queue].set.priority;
                (Reverse(queue), Reverse(job.plan.priority), id)
            })
            .collect();
        jobs.sort_unstable();
        jobs.into_iter().map(|(_, _, id)| id).collect()
    }

    fn is_throttled(&self, job: &Job, placed: usize) -> bool {
        let max = job.plan.array.as_ref().and_then(|array| array.running_max);
        max.is_some_and(|max| job.allocations as usize + placed >= max as usize)
    }

    fn is_before(&self, ahead: JobId, id: JobId) -> bool {
        self.turns.get(&ahead) < self.turns.get(&id)
    }

    fn shape(&self, job: &Job) -> &'a Shape {
        self.view.shapes.get(job.shape)
    }

    fn demand(&self, shape: &'a Shape, group: usize, pool: PoolId) -> Demand<'a> {
        Demand::of(shape, &shape.groups[group], &self.view.pools[pool])
    }

    fn room(&self, id: NodeId, node: &Node) -> NodeRoom {
        self.rooms.get(&id).cloned().unwrap_or_else(|| NodeRoom {
            free: FreeResources::of(node),
            new_allocations: 0,
            placed: Vec::new(),
        })
    }

    /// Whether a node accepts one more allocation, regardless of its free resources.
    fn open(&self, id: NodeId, node: &Node, job: &Job) -> Result<(), Unfit> {
        let added = self.room(id, node).new_allocations;
        let held = node.allocations.len() + node.leftovers.len() + added;
        if held >= yard_common::limits::NODE_ASSIGNMENTS_MAX {
            return Err(Unfit::Full);
        }
        fit::open(node, self.now_ms, job.plan.time_limit_ms)
    }

    fn check_placement(
        &mut self,
        job: &Job,
        placement: &Placement,
        nth: usize,
        taken: &mut BTreeSet<TaskIndex>,
    ) {
        let id = placement.job;
        let shape = self.shape(job);
        if self.is_throttled(job, nth) {
            self.report(id, Rule::Throttle(job.allocations));
        }
        self.check_tasks(job, placement, taken);
        let repair = self.repair_of(placement).map(|(task, _)| task);
        if repair.is_none() && self.view.preemptions_for(id).next().is_none() {
            self.check_locality(job, placement);
            self.check_capacity_order(job, placement);
        }
        let mut holding = Holding { tasks: 1, ..Holding::default() };
        let mut gang_nodes = BTreeSet::new();
        for share in &placement.shares {
            self.check_share(id, job, share, gang_nodes.insert(share.node), &mut holding);
        }
        self.check_gang(shape, placement);
        self.charge_quota(id, job, &holding);
    }

    /// Subtracts a share from its node, and adds it to `holding`. `is_first_on_node` is false if
    /// the gang already has a share there.
    fn check_share(
        &mut self,
        id: JobId,
        job: &Job,
        share: &ShareChoice,
        is_first_on_node: bool,
        holding: &mut Holding,
    ) {
        let Some(node) = self.view.nodes.get(share.node) else {
            return self.report(id, Rule::Unfit(share.node, Unfit::NotUp));
        };
        let shape = self.shape(job);
        let demand = self.demand(shape, usize::from(share.group), node.pool);
        let pools = &self.view.queues[job.queue].set.pools;
        if let Some(ahead) = self.held_by(share.node)
            && self.unheld(job, share.node).take(&demand, node, &share.gpus).is_err()
        {
            self.report(id, Rule::Overtakes(share.node, ahead));
        }
        if self.view.reserved_against(job, share.node, self.now_ms).is_some() {
            self.report(id, Rule::Reserved(share.node));
        }
        let mut room = self.room(share.node, node);
        let open = if is_first_on_node { self.open(share.node, node, job) } else { Ok(()) };
        let lacks = self.view.lacking(job).iter().any(|(id, _)| *id == share.node);
        let fits = self
            .view
            .allows(shape, pools, node)
            .and(if lacks { Err(Unfit::Lacks) } else { Ok(()) })
            .and(open)
            .and_then(|()| room.free.take(&demand, node, &share.gpus));
        if let Err(why) = fits {
            return self.report(id, Rule::Unfit(share.node, why));
        }
        room.new_allocations += usize::from(is_first_on_node);
        let allocation = self.view.allocations.next_id();
        let moment = Moment::end(self.release_ms(job), allocation);
        let amounts = demand.amounts_on(node);
        room.placed.push(Release {
            moment,
            allocation,
            is_stopping: false,
            amounts,
            gpus: share.gpus,
        });
        self.rooms.insert(share.node, room);
        let sum = holding.amounts.checked_add(&demand.amounts_on(node));
        holding.amounts = sum.unwrap_or(Amounts::ZERO);
        holding.gpu_parts += share.gpus.total_parts();
    }

    fn charge_quota(&mut self, id: JobId, job: &Job, holding: &Holding) {
        if let Some(excess) = self.holdings.excess(&State::payers(job), holding) {
            self.report(id, Rule::Limit(excess));
        }
        self.holdings.add(&State::payers(job), holding);
    }

    fn check_tasks(&mut self, job: &Job, placement: &Placement, taken: &mut BTreeSet<TaskIndex>) {
        let tasks: Vec<_> = placement.tasks.iter().flat_map(|range| range.indices()).collect();
        let status = |task: &TaskIndex| job.tasks.get(*task);
        let is_chain = tasks.len() > 1;
        let is_first_try =
            |task| status(task).is_some_and(|status| status.tries == Tries::default());
        if tasks.is_empty()
            || tasks.len() > chain_max(self.view, job, self.policy) as usize
            || is_chain && !(job.plan.chains() && tasks.iter().all(is_first_try))
        {
            self.report(placement.job, Rule::Chain);
        }
        for task in tasks {
            let queued = status(&task).is_some_and(|status| status.phase == Phase::Queued);
            if !taken.insert(task) || !queued {
                self.report(placement.job, Rule::Task(task));
            }
        }
    }

    /// Checks that a gang is complete, and in one pool, zone, topology domain and GPU model.
    fn check_gang(&mut self, shape: &Shape, placement: &Placement) {
        for (index, group) in shape.groups.iter().enumerate() {
            let of_group =
                placement.shares.iter().filter(|share| usize::from(share.group) == index);
            let nodes: Vec<NodeId> = of_group.map(|share| share.node).collect();
            let distinct: BTreeSet<_> = nodes.iter().collect();
            let count = nodes.len() as u32;
            let spares = self.view.jobs[placement.job].plan.spares_of(index);
            let status = placement
                .tasks
                .first()
                .and_then(|range| self.view.jobs[placement.job].tasks.get(range.first));
            let has_run = status.is_some_and(|status| status.attempt.0 > 0);
            let nodes_min = group.nodes_min - if has_run { spares } else { 0 };
            if distinct.len() != nodes.len() || !(nodes_min..=group.nodes_max).contains(&count) {
                self.report(placement.job, Rule::Group(u8::try_from(index).unwrap_or(u8::MAX)));
            }
        }
        let view = self.view;
        let shares = || {
            let known =
                |share: &ShareChoice| view.nodes.get(share.node).map(|node| (node, share.gpus));
            placement.shares.iter().filter_map(known)
        };
        let pools: BTreeSet<_> = shares().map(|(node, _)| node.pool).collect();
        let model = |(node, gpus): (&'a Node, GpuGrant)| fit::model_of(node, &gpus);
        let models: BTreeSet<_> = shares().filter_map(model).collect();
        let within = shape.place.within.as_deref();
        let level = |(node, _)| within.and_then(|level| fit::label_of(node, level));
        let values: BTreeSet<_> = shares().map(level).collect();
        let zones: BTreeSet<_> = shares().map(|(node, _)| zone_of(view, node)).collect();
        let spans_zones =
            zones.len() > 1 && pools.iter().any(|pool| needs_one_zone(view, *pool, shape));
        if pools.len() > 1 || models.len() > 1 || values.len() > 1 || spans_zones {
            self.report(placement.job, Rule::Apart);
        }
        let sorted = placement.shares.is_sorted_by_key(|share| share.group);
        if !sorted
            || placement.shares.iter().any(|share| usize::from(share.group) >= shape.groups.len())
        {
            self.report(placement.job, Rule::Group(u8::MAX));
        }
    }
}
