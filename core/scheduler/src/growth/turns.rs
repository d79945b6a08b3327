//! The turns of a forecast: repairs, then the queues, then spares, as in a scheduling round.

use super::world::{Latent, Shortfall, World};
use super::{Forecast, PoolWait, WaitCause, supply};
use crate::gpus::places_in;
use crate::hold::Hold;
use crate::order::{Precedence, Tier, Turn};
use crate::placement_request::{OverQuota, PlacementRequest, PoolOption, PoolOptions};
use crate::round::{Round, StopReason};
use crate::select::Gang;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::Amounts;
use yard_common::gpu::GpuCount;
use yard_common::id::{AllocationId, JobId, MachineId, NodeId, PoolId, TaskId};
use yard_common::limits::RETRY_CLAIM_MS;
use yard_core::fit::Demand;
use yard_core::job::Shape;
use yard_core::provision::{MachinePhase, Offering};
use yard_core::state::{Holding, Holdings, Phase};

/// A round that may use latent nodes.
pub(super) struct Forecaster<'a> {
    pub(super) round: Round<'a>,
    pub(super) world: &'a World,
    /// The latent nodes of existing machines that are not in use yet.
    pub(super) latent: BTreeMap<PoolId, Vec<Latent>>,
    /// How many nodes of each stock are in use.
    pub(super) ordered: BTreeMap<(PoolId, Offering), usize>,
    /// How many more machines each pool may order.
    pub(super) room: BTreeMap<PoolId, u32>,
    /// The nodes in use that are on their way, with their machines; none: not ordered yet.
    pub(super) arriving: BTreeMap<NodeId, Option<MachineId>>,
    /// The arriving nodes that the current job waits for.
    pub(super) awaited: BTreeSet<NodeId>,
    /// Why the pools order no more machines for the current job.
    pub(super) obstacles: Vec<PoolWait>,
    /// The options of the current task in which whole machines would exceed a quota.
    pub(super) over_quota: BTreeMap<usize, OverQuota>,
    pub(super) forecast: Forecast,
}

impl<'a> Forecaster<'a> {
    pub(super) fn new(mut round: Round<'a>, world: &'a World) -> Forecaster<'a> {
        let existing = world.latent.values().flatten().map(|latent| latent.node);
        for node in existing.chain(world.stock.values().flatten().copied()) {
            round.withdraw(node);
        }
        Forecaster {
            round,
            world,
            latent: world.latent.clone(),
            ordered: BTreeMap::new(),
            room: world.room.clone(),
            arriving: BTreeMap::new(),
            awaited: BTreeSet::new(),
            obstacles: Vec::new(),
            over_quota: BTreeMap::new(),
            forecast: Forecast::default(),
        }
    }

    pub(super) fn run(mut self) -> Result<Forecast, Shortfall> {
        let view = self.round.view;
        self.round.resume_preemptions();
        for task in self.round.repair_turns() {
            if !self.replace_lost_nodes(task)? {
                self.round.hold_replacements(task);
            }
            self.end_turn(task.job);
        }
        while let Some(turn) = self.round.order.pop() {
            let continues = self.place_job(turn)?;
            if turn.tier == Tier::Promoted {
                self.round.order.end_promotion(turn);
            } else if continues {
                self.round.order.put_back(turn);
            } else {
                self.forecast.stopped.insert(turn.class, turn.job);
            }
            self.end_turn(turn.job);
        }
        let mut attempts: Vec<_> = view.flexible.iter().map(|(id, ())| *id).collect();
        attempts.sort_by_key(|id| Precedence::fixed(view, view.allocations[*id].job));
        for id in attempts {
            self.replace_spares(id)?;
        }
        let reserved = view
            .sharing
            .reservations
            .iter()
            .flat_map(|(_, reservation)| &reservation.nodes)
            .copied();
        let nodes = self.round.ledger.nodes().map(|(id, _)| id).chain(reserved);
        let existing = nodes.filter(|node| self.arriving.get(node) != Some(&None));
        self.forecast.needed.extend(existing.filter_map(|node| view.nodes[node].machine));
        Ok(self.forecast)
    }

    /// Places the waiting tasks of a job. Returns whether the next job of its class gets a turn.
    fn place_job(&mut self, turn: Turn) -> Result<bool, Shortfall> {
        let id = turn.job;
        self.round.choose_alternative(id);
        let shape = self.round.next_shape(id);
        let view = self.round.view;
        let job = &self.round.view.jobs[id];
        // Nodes that the job only avoids count as usable, so a failing job orders no machine.
        let request =
            PlacementRequest::of(view, job, &shape, self.round.now_ms).with_needs(view, job);
        let tasks_max = if turn.tier == Tier::Promoted { 1 } else { u32::MAX };
        let waiting = self.round.backlog(id).waiting().min(tasks_max);
        let mut unplaced = waiting;
        let mut options = self.round.options(&request);
        while unplaced > 0 {
            let Some(gang) = self.place(id, &request, &mut options)? else { break };
            unplaced -= 1;
            unplaced -= self.fill(&request, &options.options[gang.option], gang, unplaced);
        }
        self.round.progress.entry(id).or_default().held += waiting - unplaced;
        if unplaced == 0 {
            return Ok(true);
        }
        self.admit_arriving(&request, &options);
        let holds_before = self.round.ledger.holds.len();
        let stop = self.round.hold_after_no_fit(id, unplaced, &turn.class, &request, &options);
        let has_claimed =
            self.round.ledger.holds[holds_before..].iter().any(|hold| !hold.shares.is_empty());
        if has_claimed && job.plan.is_gang() {
            self.reserve_room(id);
        }
        // Missing paths are specific to a job. Any other cause stops the next job of its class too.
        let is_specific = request.missed_path || !request.lacking.is_empty();
        Ok(is_specific || has_claimed && stop == StopReason::NoRoom)
    }

    /// Places one task, on latent nodes if the others have no room.
    fn place(
        &mut self,
        job: JobId,
        request: &PlacementRequest<'_>,
        options: &mut PoolOptions<'_>,
    ) -> Result<Option<Gang>, Shortfall> {
        options.retain_within_quota(&self.round.quota_used_or_claimed, &request.payers);
        let gang = match self.round.choose(request, options) {
            Some(gang) => Some(gang),
            None => self.grow(job, request, &options.options)?,
        };
        if let Some(gang) = &gang {
            self.round.allocate(request, &options.options[gang.option].demands, gang);
            let nodes = gang.shares.iter().map(|share| share.node);
            self.awaited.extend(nodes.filter(|node| self.arriving.contains_key(node)));
        }
        // Drop the options that `choose` would drop once the machines exist, so that the task
        // claims the same quota.
        let over_quota = std::mem::take(&mut self.over_quota);
        for (option_index, over) in over_quota.into_iter().rev().filter(|_| gang.is_none()) {
            options.options.remove(option_index);
            options.over_quota.get_or_insert(over);
        }
        Ok(gang)
    }

    /// Places up to `most` more tasks without GPUs on the node of `gang` in one step, so that a
    /// large array costs one step per node. Returns how many.
    fn fill(
        &mut self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        gang: Gang,
        tasks_max: u32,
    ) -> u32 {
        let ([demand], [share]) = (&option.demands[..], &gang.shares[..]) else { return 0 };
        let is_shared_cpu_task = !demand.exclusive && demand.gpus.count == GpuCount::None;
        let used =
            self.round.ledger.get(share.node).filter(|_| !self.round.ledger.is_held(share.node));
        let Some(used) = used.filter(|_| is_shared_cpu_task && request.shape.is_single_node())
        else {
            return 0;
        };
        let holding = |tasks: u32| {
            let Amounts { cpu_milli, memory_bytes, disk_bytes } = demand.amounts;
            let tasks = u64::from(tasks);
            let amounts = Amounts {
                cpu_milli: cpu_milli * tasks,
                memory_bytes: memory_bytes * tasks,
                disk_bytes: disk_bytes * tasks,
            };
            Holding { amounts, tasks, ..Holding::default() }
        };
        let mut tasks = places_in(&used.room.amounts, 0, demand).min(tasks_max);
        tasks = tasks.min(used.slots_left as u32);
        let quota = &self.round.quota_used_or_claimed;
        while tasks > 0 && quota.excess(&request.payers, &holding(tasks)).is_some() {
            tasks /= 2;
        }
        if tasks > 0 {
            let holding = holding(tasks);
            let demands = [Demand { amounts: holding.amounts, ..demand.clone() }];
            self.round.allocate(request, &demands, &Gang { holding, ..gang });
        }
        tasks
    }

    /// Reserves the rest of a pool's maximum for a gang that it blocks. A machine for a job
    /// behind it would be claimed by the gang, and stay idle.
    fn reserve_room(&mut self, job: JobId) {
        let holds = self.round.ledger.holds.iter().filter(|hold| hold.job == job);
        let pools: BTreeSet<PoolId> =
            holds.flat_map(Hold::nodes).map(|node| self.round.view.nodes[node].pool).collect();
        for PoolWait { pool, cause } in &self.obstacles {
            if *cause == WaitCause::AtMax && pools.contains(pool) {
                self.room.insert(*pool, 0);
            }
        }
    }

    /// Finds the nodes that a repair lacks next to its surviving nodes, or else a whole new gang.
    fn replace_lost_nodes(&mut self, task: TaskId) -> Result<bool, Shortfall> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let job = &view.jobs[task.job];
        let is_due = job.tasks.get(task.index).is_some_and(|status| {
            !matches!(status.phase, Phase::Backoff(at_ms) if at_ms > now_ms + RETRY_CLAIM_MS)
        });
        let shortage = self.round.shortages.get(&task).filter(|_| is_due).cloned();
        let Some(shortage) = shortage else { return Ok(false) };
        let Some(home) = &shortage.home else { return Ok(false) };
        let missing = resized(&job.plan.shape, shortage.missing());
        if missing.nodes_min() == 0 {
            return Ok(true);
        }
        let whole = resized(&job.plan.shape, shortage.needed.iter().copied());
        // The repair's turn has checked and claimed its quota already.
        let quotas = self.swap_quotas(Default::default());
        let request = |shape| {
            let usual = PlacementRequest::new(view, job, now_ms);
            PlacementRequest {
                shape,
                excluded: shortage.nodes().collect(),
                ..usual.with_needs(view, job)
            }
        };
        let mut options = self.round.options(&request(&missing));
        options.options.retain(|option| home.matches(option));
        let mut is_placed = !shortage.surviving.is_empty()
            && self.place(task.job, &request(&missing), &mut options)?.is_some();
        if !is_placed {
            let mut options = self.round.options(&request(&whole));
            is_placed = self.place(task.job, &request(&whole), &mut options)?.is_some();
        }
        self.swap_quotas(quotas);
        Ok(is_placed)
    }

    fn swap_quotas(&mut self, mut quotas: [Holdings; 2]) -> [Holdings; 2] {
        std::mem::swap(&mut quotas[0], &mut self.round.quota_used_or_claimed);
        std::mem::swap(&mut quotas[1], &mut self.round.quota_projected);
        quotas
    }

    /// Finds the spares that a running attempt has used up. Nothing is ordered for the growth of an
    /// elastic job: the machines would be idle until a checkpoint that may never come.
    fn replace_spares(&mut self, id: AllocationId) -> Result<(), Shortfall> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let allocation = &view.allocations[id];
        let job = &view.jobs[allocation.job];
        let sizing = job.plan.sizing();
        let missing = sizing.spares.saturating_sub(allocation.spares().len() as u32);
        let missing = missing.min(view.nodes_wanted(allocation, now_ms));
        if missing == 0 {
            return Ok(());
        }
        let groups = (0u8..).take(job.plan.shape.groups.len());
        let shape = resized(&job.plan.shape, groups.map(|group| u32::from(group == sizing.group)));
        let own = allocation.shares.iter().map(|share| share.node);
        let avoided = own.chain(allocation.spares().iter().map(|spare| spare.node)).collect();
        let usual = PlacementRequest::new(view, job, now_ms).with_needs(view, job);
        let mut request = PlacementRequest { shape: &shape, avoided, ..usual };
        let mut options = self.round.options(&request);
        options.options.retain(|option| self.round.is_home(allocation, option));
        for _ in 0..missing {
            let Some(gang) = self.place(allocation.job, &request, &mut options)? else { break };
            request.avoided.extend(gang.shares.iter().map(|share| share.node));
        }
        Ok(())
    }

    /// Records the wait causes of the job whose turn has just finished.
    fn end_turn(&mut self, job: JobId) {
        let view = self.round.view;
        let mut by_pool: BTreeMap<PoolId, Vec<Option<MachineId>>> = BTreeMap::new();
        for node in std::mem::take(&mut self.awaited) {
            by_pool.entry(view.nodes[node].pool).or_default().push(self.arriving[&node]);
        }
        let mut new_waits = Vec::new();
        for (pool, ids) in by_pool {
            let machines = || ids.iter().flatten().filter_map(|id| view.machines.get(id));
            let cause = WaitCause::Machines {
                count: supply::count(ids.iter()),
                requested_ms: machines()
                    .map(|machine| machine.rebooted_ms.unwrap_or(machine.ordered_ms))
                    .min(),
                retrying: machines().find_map(|machine| machine.retrying.clone()),
            };
            new_waits.push(PoolWait { pool, cause });
            let managed = view.managed_pools.get(&pool);
            let managed = managed
                .filter(|_| machines().any(|machine| machine.phase == MachinePhase::Requested));
            let cause = managed.and_then(|managed| supply::missing_provider(view, managed));
            new_waits.extend(cause.map(|cause| PoolWait { pool, cause }));
        }
        for (pool, _) in view.managed_pools.iter() {
            let failures = view.waiting_failed_gangs(*pool).filter(|gang| gang.job == job);
            let causes = failures.map(|gang| WaitCause::FailedOrders(gang.clone()));
            self.obstacles.extend(causes.map(|cause| PoolWait { pool: *pool, cause }));
        }
        new_waits.append(&mut self.obstacles);
        for wait in new_waits {
            let waits = self.forecast.waits.entry(job).or_default();
            if !waits.contains(&wait) {
                waits.push(wait);
            }
        }
    }
}

/// A copy of `shape` whose groups have exactly the given node counts.
fn resized(shape: &Shape, nodes: impl Iterator<Item = u32>) -> Shape {
    let mut shape = shape.clone();
    for (group, nodes) in shape.groups.iter_mut().zip(nodes) {
        (group.nodes_min, group.nodes_max) = (nodes, nodes);
    }
    shape
}
