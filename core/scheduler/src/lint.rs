//! A linter for plans: the rules that every legal plan obeys, checked the slow and obvious way.
//!
//! It shares only the predicates of [`yard_core::fit`] with the planner: no index, no
//! line, no cache. Tests and the simulator hold each plan against it.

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

/// What is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Rule {
    /// More placements than one plan may hold.
    TooMany(usize),
    /// It is not pending, or its queue starts nothing.
    NotPending,
    /// It was placed after a job that is behind it.
    OutOfOrder,
    /// A task is not queued, or placed twice.
    Task(TaskIndex),
    /// A chain that is too long, of a gang, or with a task that was tried before.
    Chain,
    /// More tasks of the array run than it allows.
    Throttle(u32),
    /// A limit is passed.
    Limit(Excess),
    /// A group has too few or too many nodes, or one of them twice.
    Group(u8),
    /// The nodes are of two pools, zones, values of the topology level, or GPU models.
    Apart,
    /// A node cannot take its share.
    Unfit(NodeId, Unfit),
    /// It takes resources of a node that a job ahead holds.
    Overtakes(NodeId, JobId),
    /// It keeps too few nodes to start ever, or more than it needs.
    Keeps(usize),
    /// It takes of a limit that stops a job ahead.
    TakesLimit(HoldingKey, JobId),
    /// It keeps nodes, and those behind it take what it needs of a limit to start there.
    LosesLimit(Excess),
    /// It has to wait although it would fit.
    PassedOver,
    /// It copies what this node has, which is in use and has room for it.
    Copies(NodeId),
    /// It skips this node, which has room and comes first in its queue's capacity order.
    CapacityOrder(NodeId),
    /// It is being repaired, and neither uses nor keeps this node, which it has left.
    Abandons(NodeId),
    /// It uses a node during another workspace's reservation.
    Reserved(NodeId),
}

/// Every rule that a plan breaks; nothing for a legal one.
#[must_use]
pub fn lint(view: &State, now_ms: u64, policy: &Policy, planned: &Planned) -> Vec<Violation> {
    let placements = &planned.plan.placements;
    let switched =
        planned.plan.decisions.as_ref().map(|it| view.with_alternatives(&it.alternatives));
    let view = switched.as_ref().unwrap_or(view);
    let mut check = Linter::new(view, now_ms, policy, planned);
    if let Some(last) = placements.get(PLAN_PLACEMENTS_MAX) {
        check.report(last.job, Rule::TooMany(placements.len()));
    }
    let order = check.order();
    check.turns = order.iter().enumerate().map(|(at, job)| (*job, at)).collect();
    if !check.has_fixed_order(&order) {
        check.check_in_plan_order(planned, &order);
        return check.violations;
    }
    let repaired = placements.iter().take_while(|one| check.repair_of(one).is_some()).count();
    let (repaired, placements) = placements.split_at(repaired);
    check.check_repairs(repaired, planned.complete);
    check.placements = placements;
    check.activate(|hold| matches!(hold.kind, HoldKind::Replacements(_)));
    let place = |job: JobId| order.iter().position(|other| *other == job);
    for pair in placements.windows(2) {
        if place(pair[0].job) > place(pair[1].job) {
            check.report(pair[1].job, Rule::OutOfOrder);
        }
    }
    for placement in placements.iter().filter(|placement| place(placement.job).is_none()) {
        check.report(placement.job, Rule::NotPending);
    }
    // A plan that was cut short says nothing about the last job that it placed and those behind.
    let last = placements.last().and_then(|placement| place(placement.job));
    let considered = if planned.complete { order.len() } else { last.unwrap_or(0) };
    for (at, id) in order.iter().enumerate() {
        let job = &view.jobs[*id];
        // They had their turns.
        let is_queued = |task: &_| job.tasks.get(*task).is_some_and(|it| it.phase == Phase::Queued);
        let mut taken: BTreeSet<_> =
            view.repairs_of(*id).map(|(task, _)| task).filter(is_queued).collect();
        let mut placed = view.repairs_of(*id).count();
        for placement in placements.iter().filter(|placement| placement.job == *id) {
            check.check_placement(job, placement, placed, &mut taken);
            placed += 1;
        }
        let left = job.tasks.counts().of(TaskState::Queued) as usize - taken.len();
        if at < considered && left > 0 && !check.is_throttled(job, placed) {
            check.check_waiting(*id, job);
        }
        check.activate(|hold| {
            hold.job == *id && matches!(hold.kind, HoldKind::Waiting | HoldKind::Extension)
        });
    }
    planned.plan.more_nodes.iter().flatten().for_each(|more| check.check_more_nodes(more));
    check.check_claimants();
    check.violations
}

/// Tasks of several nodes that wait for their next try.
fn gang_tasks_in_backoff(job: &Job) -> u32 {
    if job.plan.is_gang() { job.tasks.counts().of(TaskState::Backoff) } else { 0 }
}

/// The state of the world after the placements that were checked so far.
struct Linter<'a> {
    view: &'a State,
    now_ms: u64,
    policy: &'a Policy,
    /// Who keeps what.
    claims: &'a Claims,
    placements: &'a [Placement],
    /// The place of each job in the order in which they are served.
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

    /// All jobs with tasks that wait to be placed, of queues that start tasks, in the order in
    /// which they are served.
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

    /// Whether a node takes one more allocation, apart from what is free.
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
        let (id, shape) = (placement.job, self.shape(job));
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

    /// Takes a share from its node, and adds it to what its gang holds. `first`: whether it is the
    /// first of the gang there.
    fn check_share(
        &mut self,
        id: JobId,
        job: &Job,
        share: &ShareChoice,
        first: bool,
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
        let open = if first { self.open(share.node, node, job) } else { Ok(()) };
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
        room.new_allocations += usize::from(first);
        let allocation = self.view.allocations.next_id();
        let (moment, amounts) =
            (Moment::end(self.release_ms(job), allocation), demand.amounts_on(node));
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
        let fresh = |task| status(task).is_some_and(|status| status.tries == Tries::default());
        if tasks.is_empty()
            || tasks.len() > chain_max(self.view, job, self.policy) as usize
            || is_chain && !(job.plan.chains() && tasks.iter().all(fresh))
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

    /// All or nothing, and together.
    fn check_gang(&mut self, shape: &Shape, placement: &Placement) {
        for (at, group) in shape.groups.iter().enumerate() {
            let of_group = placement.shares.iter().filter(|share| usize::from(share.group) == at);
            let nodes: Vec<NodeId> = of_group.map(|share| share.node).collect();
            let distinct: BTreeSet<_> = nodes.iter().collect();
            let count = nodes.len() as u32;
            let spares = self.view.jobs[placement.job].plan.spares_of(at);
            let status = placement
                .tasks
                .first()
                .and_then(|it| self.view.jobs[placement.job].tasks.get(it.first));
            let has_run = status.is_some_and(|status| status.attempt.0 > 0);
            let least = group.nodes_min - if has_run { spares } else { 0 };
            if distinct.len() != nodes.len() || !(least..=group.nodes_max).contains(&count) {
                self.report(placement.job, Rule::Group(u8::try_from(at).unwrap_or(u8::MAX)));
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
        if !sorted || placement.shares.iter().any(|s| usize::from(s.group) >= shape.groups.len()) {
            self.report(placement.job, Rule::Group(u8::MAX));
        }
    }
}
