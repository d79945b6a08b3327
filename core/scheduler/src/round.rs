//! A scheduling round: every pending task gets its turn, until nothing open is left.

use crate::cache::Cache;
use crate::chains;
use crate::claim::Claim;
use crate::free_nodes::{Free, FreeNodes};
use crate::gang_placement::Gang;
use crate::gpus::places_in;
use crate::job_classes::{ClassKey, SchedulingQueue, Turn};
use crate::placement_request::{PlacementRequest, PoolOption, PoolOptions};
use crate::release_order::ReleaseOrder;
use crate::repair::Shortage;
use crate::{Budget, Claims, Policy};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::gpu::GpuCount;
use yard_common::id::{JobId, NodeId, QueueId, ShapeId, TaskId, TaskIndex};
use yard_common::limits::{NODE_ASSIGNMENTS_MAX, PLAN_PLACEMENTS_MAX, RETRY_CLAIM_MS};
use yard_common::state::TaskState;
use yard_core::command::{LimitScope, MoreNodes, Placement, Plan};
use yard_core::fit::{Demand, FreeResources};
use yard_core::mutant;
use yard_core::state::{Excess, Failures, Holding, HoldingKey, Holdings, Job, Phase, State};

/// The budget is used up, or the plan is full.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cut;

/// A node that the round placed something on.
pub(crate) struct Taken {
    /// What is left.
    pub(crate) room: FreeResources,
    /// Allocations that it may still take.
    slots: usize,
    /// Its place among the open nodes.
    pub(crate) free: Free,
}

/// Why the rest of a job's queued tasks stays behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// As many of its tasks run as it allows.
    Throttle,
    /// A limit would be passed, wherever it went.
    Limit(Excess),
    /// What is left of a limit is kept for a job ahead.
    Kept(JobId),
    /// No gang of nodes is free.
    NoRoom,
    /// No gang of nodes is free, nor left to be kept for another task like it.
    Behind,
}

/// What jobs have in common that may use the same nodes: shape, queue, and the nodes that lack what
/// they need.
type Alike = (ShapeId, QueueId, Vec<NodeId>);

/// The state of a round: what is left after what was placed so far.
pub(crate) struct Round<'a> {
    pub(crate) view: &'a State,
    pub(crate) now_ms: u64,
    pub(crate) policy: &'a Policy,
    pub(crate) cache: &'a Cache,
    pub(crate) free_nodes: FreeNodes,
    /// What is held, and what is kept of limits.
    pub(crate) holdings: Holdings,
    /// What is held.
    pub(crate) held: Holdings,
    /// What would be held if all who keep nodes had started there.
    pub(crate) wanted: Holdings,
    pub(crate) taken: BTreeMap<NodeId, Taken>,
    pub(crate) placements: Vec<Placement>,
    pub(crate) more_nodes: Vec<MoreNodes>,
    /// Repairs that were placed.
    pub(crate) repaired: Vec<TaskId>,
    /// Repairs that wait.
    pub(crate) shortages: BTreeMap<TaskId, Shortage>,
    units_left: u64,
    /// Jobs like these found neither room nor nodes to keep, from this time limit on: what runs
    /// longer may use no more nodes.
    blocked: BTreeMap<Alike, u64>,
    /// Who keeps what.
    pub(crate) claims: Claims,
    /// Tasks that may still choose what they keep.
    pub(crate) claims_left: u32,
    /// The nodes that nobody keeps, in the order in which they will be empty.
    pub(crate) unkept: ReleaseOrder,
}

impl<'a> Round<'a> {
    /// A round over the view that the cache was refreshed for.
    pub(crate) fn new(
        cache: &'a Cache,
        view: &'a State,
        now_ms: u64,
        policy: &'a Policy,
        budget: Budget,
    ) -> Round<'a> {
        Round {
            view,
            now_ms,
            policy,
            cache,
            free_nodes: cache.slots.free_nodes.clone(),
            holdings: view.holdings.clone(),
            held: view.holdings.clone(),
            wanted: view.holdings.clone(),
            taken: BTreeMap::new(),
            placements: Vec::new(),
            more_nodes: Vec::new(),
            repaired: Vec::new(),
            shortages: BTreeMap::new(),
            units_left: budget.0,
            blocked: BTreeMap::new(),
            claims: Claims::default(),
            claims_left: policy.claims_max,
            unkept: cache.releases.order.clone(),
        }
    }

    /// The plan, and who keeps what.
    pub(crate) fn finish(self) -> (Plan, Claims) {
        let more_nodes = Some(self.more_nodes).filter(|all| !all.is_empty());
        (Plan { placements: self.placements, more_nodes, ..Plan::default() }, self.claims)
    }

    /// Gives the repairs their turns, and every pending job or those before a turn. Returns whether
    /// all had theirs.
    pub(crate) fn run(&mut self, until: Option<Turn>) -> bool {
        if self.repair_all().is_err() {
            return false;
        }
        let mut turns = SchedulingQueue::new(&self.cache.job_classes, self.view);
        while let Some((turn, class)) = turns.pop() {
            if until.is_some_and(|until| until <= turn) || self.is_nothing_open() {
                return true;
            }
            if self.is_blocked(&class, Vec::new()) {
                self.pass_over(turn.job(), &class);
                continue;
            }
            let lacking = self.lacking(turn.job());
            if !lacking.is_empty() && self.is_blocked(&class, lacking) {
                self.pass_over(turn.job(), &class);
                // Others of its class may use the nodes that lack what it needs.
                turns.put_back(turn, class);
                continue;
            }
            match self.serve(turn.job(), &class) {
                Err(Cut) => return false,
                // What stops one job of a class stops those behind it, except its own throttle.
                // Each keeps nodes of its own, as long as there are any.
                Ok(Some(Stop::Limit(_) | Stop::Kept(_) | Stop::Behind)) => {}
                Ok(Some(Stop::Throttle | Stop::NoRoom) | None) => turns.put_back(turn, class),
            }
        }
        true
    }

    fn is_nothing_open(&self) -> bool {
        self.free_nodes.kinds.iter().all(|kind| kind.open.is_empty())
    }

    /// The nodes that lack what a job needs.
    fn lacking(&self, id: JobId) -> Vec<NodeId> {
        self.view.lacking(&self.view.jobs[id]).into_iter().map(|(node, _)| node).collect()
    }

    fn is_blocked(&self, class: &ClassKey, lacking: Vec<NodeId>) -> bool {
        let from_ms = self.blocked.get(&(class.shape, class.queue, lacking));
        from_ms.is_some_and(|from_ms| *from_ms <= self.limit_that_matters(class))
    }

    fn block(&mut self, class: &ClassKey, lacking: Vec<NodeId>) {
        let limit_ms = self.limit_that_matters(class);
        let from_ms = self.blocked.entry((class.shape, class.queue, lacking)).or_insert(limit_ms);
        *from_ms = limit_ms.min(*from_ms);
    }

    /// The time limit of a class; zero unless something is about to be drained.
    fn limit_that_matters(&self, class: &ClassKey) -> u64 {
        let mut kinds = self.free_nodes.kinds.iter().filter(|kind| !kind.members.is_empty());
        let drains = kinds.any(|kind| kind.drain_ms.is_some());
        if drains { class.time_limit_ms.unwrap_or(u64::MAX) } else { 0 }
    }

    /// Places as many tasks of a job as may and can start. Claims what the rest waits for.
    pub(crate) fn serve(&mut self, id: JobId, class: &ClassKey) -> Result<Option<Stop>, Cut> {
        self.spend(1)?;
        let job = &self.view.jobs[id];
        let mut request = PlacementRequest::new(self.view, class, self.now_ms).avoiding(
            self.view,
            self.now_ms,
            job,
        );
        let repaired = self.repaired(id, job);
        let queued = job.tasks.counts().of(TaskState::Queued) - repaired.queued.len() as u32;
        // A repair keeps its place among the tasks that may run at a time, also while it waits.
        let held = job.allocations.saturating_add(repaired.queued.len() as u32 + repaired.tried);
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        let running_max = running_max.unwrap_or(u32::MAX);
        let mut gangs: Vec<(Gang, bool)> = Vec::new();
        let mut options = request.options(self.view, &self.free_nodes.kinds, &self.holdings);
        if request.bad_node.is_some()
            && !options.options.iter().any(|at| self.could_start(&request, at))
        {
            request.bad_node = None;
        }
        request.savings = self.find_savings(id, job, &request, &options)?;
        let stop = loop {
            if gangs.len() as u32 >= queued {
                break Ok(None);
            }
            let running = held.saturating_add(gangs.len() as u32);
            if running >= running_max && !mutant!("throttle_ignored") {
                break Ok(Some(Stop::Throttle));
            }
            if self.placements.len() + gangs.len() >= PLAN_PLACEMENTS_MAX {
                break Err(Cut);
            }
            options.keep_within(&self.holdings, &request.payers);
            match self.choose(&request, &mut options) {
                Err(cut) => break Err(cut),
                Ok(Some(gang)) => {
                    let lasting = self.take(&request, &options.options[gang.option].demands, &gang);
                    self.drop_full(&gang, &mut request, &options);
                    gangs.push((gang, lasting));
                }
                // A bad machine is better than none.
                Ok(None) if !request.avoided.is_empty() => request.avoided.clear(),
                Ok(None) => break Ok(Some(Stop::NoRoom)),
            }
        };
        let unseen = if stop.is_err() { self.count_places(&request, &options, queued) } else { 0 };
        let may = running_max.saturating_sub(held.saturating_add(gangs.len() as u32));
        let left = queued - self.deal((id, job), &repaired.queued, gangs, unseen);
        // What waits for its next try keeps nodes until then.
        let waiting = left.saturating_add(self.tried(job).saturating_sub(repaired.tried)).min(may);
        match stop? {
            Some(Stop::NoRoom) => Ok(Some(self.no_room(id, waiting, class, &request, &options))),
            None => {
                options.keep_within(&self.holdings, &request.payers);
                let _ = self.claim(&request, &options.options, id, waiting);
                Ok(None)
            }
            other => Ok(other),
        }
    }

    /// Tasks of several nodes that are tried again soon.
    fn tried(&self, job: &Job) -> u32 {
        if !job.plan.is_gang() || job.tasks.counts().of(TaskState::Backoff) == 0 {
            return 0;
        }
        let until_ms = self.now_ms.saturating_add(RETRY_CLAIM_MS);
        let soon = |phase| matches!(phase, Phase::Backoff(at_ms) if at_ms <= until_ms);
        let runs = job.tasks.iter().filter(|(_, status)| soon(status.phase));
        runs.map(|(run, _)| run.len).sum()
    }

    /// Why no gang was found: limits, if they left no pool where it could ever start; else the
    /// machines, of which it keeps what so many tasks need.
    fn no_room(
        &mut self,
        id: JobId,
        tasks: u32,
        class: &ClassKey,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
    ) -> Stop {
        match (self.claim(request, &options.options, id, tasks), options.excess) {
            (Claim::Whole, _) => Stop::NoRoom,
            // Others of its class may use the nodes that it stays away from.
            (Claim::Partial, _) | (Claim::Pointless, None) if request.bad_node.is_some() => {
                Stop::NoRoom
            }
            (Claim::Partial, _) | (Claim::Pointless, None) if !request.lacking.is_empty() => {
                if options.excess.is_none() {
                    self.block(class, self.lacking(id));
                }
                Stop::NoRoom
            }
            (Claim::Pointless, Some((excess, asked))) => self.limited(id, request, excess, &asked),
            // Behind limits others may find more pools.
            (Claim::Partial, Some(_)) => Stop::Behind,
            (Claim::Partial | Claim::Pointless, None) => {
                self.block(class, Vec::new());
                Stop::Behind
            }
        }
    }

    /// Why limits stop a job: they are passed, or kept for one ahead. The first that they stop
    /// keeps what comes free of them, unless that would never do.
    pub(crate) fn limited(
        &mut self,
        id: JobId,
        request: &PlacementRequest<'_>,
        excess: Excess,
        asked: &Holding,
    ) -> Stop {
        let keys = self.holdings.to_keep(&request.payers, asked);
        let first = keys.last().and_then(|key| self.claims.limits.get(key)).copied();
        let stop = match (self.held.excess(&request.payers, asked), first) {
            (Some(excess), _) => Stop::Limit(excess),
            (None, Some(first)) => Stop::Kept(first),
            (None, None) => Stop::Limit(excess),
        };
        if first.is_none() && self.would_do(request) {
            self.keep_limits(id, keys, asked);
        }
        stop
    }

    /// A job that finds no nodes to keep is not looked at, but a limit may stop it as well. What is
    /// left of that is kept for it like for any other.
    fn pass_over(&mut self, id: JobId, class: &ClassKey) {
        let (job, payers) = (&self.view.jobs[id], class.payers());
        let is_open = |(key, scope, _): &(HoldingKey, LimitScope, _)| {
            self.holdings.limit(*scope).is_some() && !self.claims.limits.contains_key(key)
        };
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        let is_throttled = running_max.is_some_and(|max| job.allocations >= max);
        if is_throttled || !payers.keys().iter().any(is_open) {
            return;
        }
        let request =
            PlacementRequest::new(self.view, class, self.now_ms).with_needs(self.view, job);
        let options = request.options(self.view, &self.free_nodes.kinds, &self.holdings);
        if let (true, Some((excess, asked))) = (options.options.is_empty(), options.excess) {
            self.limited(id, &request, excess, &asked);
        }
    }

    /// Whether a task could start if everybody else ended.
    fn would_do(&self, request: &PlacementRequest<'_>) -> bool {
        let options = request
            .options(self.view, &self.free_nodes.kinds, &self.view.holdings.emptied())
            .options;
        options.iter().any(|option| self.could_start(request, option))
    }

    /// Counts work against the budget.
    pub(crate) fn spend(&mut self, units: u64) -> Result<(), Cut> {
        self.units_left = self.units_left.checked_sub(units).ok_or(Cut)?;
        Ok(())
    }

    /// Takes what a gang got from the free nodes. Returns whether none of its nodes is to be
    /// drained.
    pub(crate) fn take(
        &mut self,
        request: &PlacementRequest<'_>,
        demands: &[Demand<'_>],
        gang: &Gang,
    ) -> bool {
        let mut lasting = true;
        // Only groups can share a node.
        let (shared, mut touched) = (demands.len() > 1, BTreeSet::new());
        for share in &gang.shares {
            let (id, node) = (share.node, &self.view.nodes[share.node]);
            let slot = self.cache.slots.get(id).expect("a candidate has a slot");
            let kind = &mut self.free_nodes.kinds[slot.kind];
            lasting &= kind.drain_ms.is_none();
            let taken = self.taken.entry(id).or_insert_with(|| Taken {
                room: FreeResources::of(node),
                slots: NODE_ASSIGNMENTS_MAX - node.allocations.len() - node.leftovers.len(),
                free: slot.free,
            });
            let demand = &demands[usize::from(share.group)];
            taken.room.take(demand, node, &share.gpus).expect("the gang was checked");
            taken.slots -= usize::from(!shared || touched.insert(id));
            kind.open.remove(&taken.free);
            let parts = taken.room.parts.iter().map(|parts| u64::from(*parts));
            taken.free.gpu_parts = parts.sum();
            taken.free.cpu_milli = taken.room.amounts.cpu_milli;
            if taken.slots > 0 {
                kind.open.insert(taken.free, ());
            }
        }
        self.holdings.add(&request.payers, &gang.holding);
        self.held.add(&request.payers, &gang.holding);
        self.wanted.add(&request.payers, &gang.holding);
        lasting
    }

    /// Deals the queued tasks of a job to the gangs that were found for them, and returns how many.
    /// `repaired`: tasks that had their turn. `unseen`: places that the round had no time to look
    /// at.
    fn deal(
        &mut self,
        (id, job): (JobId, &Job),
        repaired: &[TaskIndex],
        gangs: Vec<(Gang, bool)>,
        unseen: u32,
    ) -> u32 {
        let queued = job.tasks.counts().of(TaskState::Queued);
        let found = u32::try_from(gangs.len()).expect("a plan is bounded");
        let len = if !job.plan.chains() || queued <= found {
            1
        } else {
            let places = job.allocations.saturating_add(found).saturating_add(unseen);
            chains::chain_len(queued, places, chains::chain_max(self.view, job, self.policy))
        };
        // A chain outlasts the time limit of one task, and must not run into a planned drain.
        // Where tasks just failed, the next one shows whether more will.
        let fails = |gang: &Gang| {
            let failures = job.failures.iter().flat_map(Failures::all);
            let mut failing = failures.filter(|failure| failure.in_a_row > 0);
            failing.any(|failure| gang.shares.iter().any(|share| share.node == failure.node))
        };
        // Where a task ends when volumes of the pool have all, the next one would wait too.
        let saves = |gang: &Gang| {
            let node = gang.shares.first().and_then(|share| self.view.nodes.get(share.node));
            node.is_some_and(|node| self.view.pools[node.pool].saves())
        };
        let len_of = |(gang, lasting): &(Gang, bool)| {
            if *lasting && !fails(gang) && !saves(gang) { len } else { 1 }
        };
        let lens = gangs.iter().map(len_of);
        let chains = match repaired {
            [] => chains::deal(job, lens.collect::<Vec<_>>()),
            repaired => chains::deal_around(job, repaired, gangs.len()),
        };
        let dealt = chains.iter().flatten().map(|tasks| tasks.len).sum();
        let placements = gangs.into_iter().zip(chains);
        self.placements.extend(placements.map(|((gang, _), tasks)| Placement {
            job: id,
            tasks,
            shares: gang.shares,
        }));
        dealt
    }

    /// How many more tasks would find a place if the plan had room for them, up to a number.
    fn count_places(
        &self,
        request: &PlacementRequest<'_>,
        options: &PoolOptions<'_>,
        upto: u32,
    ) -> u32 {
        let mut places: u32 = 0;
        for option in &options.options {
            for id in self.candidates(request, option, 0) {
                places = places.saturating_add(self.places_on(id, request, option));
                if places >= upto {
                    return upto;
                }
            }
        }
        places
    }

    /// How many shares of the first group fit on a node, about.
    fn places_on(
        &self,
        id: NodeId,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
    ) -> u32 {
        let demand = &option.demands[0];
        let plain = !request.is_choosy
            && request.lacking.is_empty()
            && !demand.exclusive
            && demand.gpus.count == GpuCount::None;
        if plain
            && !self.taken.contains_key(&id)
            && let Some(slot) = self.cache.slots.get(id)
        {
            return places_in(&slot.left, 0, demand);
        }
        let node = &self.view.nodes[id];
        if request.allows(node) { self.offer(id, node, None).places_at(option, 0) } else { 0 }
    }
}
