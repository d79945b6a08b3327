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
    /// How many nodes of each offering's stock the forecast has ordered.
    pub(super) ordered: BTreeMap<(PoolId, Offering), usize>,
    /// How many more machines each pool may order.
    pub(super) room: BTreeMap<PoolId, u32>,
    /// The latent nodes in use whose machines are starting, each with its machine; `None`: the
    /// machine is not ordered yet.
    pub(super) arriving: BTreeMap<NodeId, Option<MachineId>>,
    /// The starting nodes that the current job waits for.
    pub(super) awaited: BTreeSet<NodeId>,
    /// Why the pools order no more machines for the current job.
    pub(super) obstacles: Vec<PoolWait>,
    /// The options of the current task in which whole machines would exceed a quota, by index.
    pub(super) over_quota: BTreeMap<usize, OverQuota>,
    pub(super) forecast: Forecast,
}

impl<'a> Forecaster<'a> {
    pub(super) fn new(mut round: Round<'a>, world: &'a World) -> Forecaster<'a> {
        let existing_nodes = world.latent.values().flatten().map(|latent| latent.node);
        for node_id in existing_nodes.chain(world.stock.values().flatten().copied()) {
            round.withdraw(node_id);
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
            let should_continue_class = self.place_job(turn)?;
            if turn.tier == Tier::Promoted {
                self.round.order.end_promotion(turn);
            } else if should_continue_class {
                self.round.order.put_back(turn);
            } else {
                self.forecast.stopped.insert(turn.class, turn.job);
            }
            self.end_turn(turn.job);
        }
        // Flexible attempts are those that have spares or can grow.
        let mut flexible_attempts: Vec<_> =
            view.flexible.iter().map(|(allocation_id, ())| *allocation_id).collect();
        flexible_attempts.sort_by_key(|allocation_id| {
            Precedence::fixed(view, view.allocations[*allocation_id].job)
        });
        for allocation_id in flexible_attempts {
            self.replace_spares(allocation_id)?;
        }
        let reserved_nodes = view
            .sharing
            .reservations
            .iter()
            .flat_map(|(_, reservation)| &reservation.nodes)
            .copied();
        let used_nodes =
            self.round.ledger.nodes().map(|(node_id, _)| node_id).chain(reserved_nodes);
        let is_unordered = |node_id: &NodeId| self.arriving.get(node_id) == Some(&None);
        let existing_nodes = used_nodes.filter(|node_id| !is_unordered(node_id));
        self.forecast
            .needed
            .extend(existing_nodes.filter_map(|node_id| view.nodes[node_id].machine));
        Ok(self.forecast)
    }

    /// Places the waiting tasks of a job. Returns whether the next job of its class gets a turn.
    fn place_job(&mut self, turn: Turn) -> Result<bool, Shortfall> {
        let job_id = turn.job;
        self.round.choose_alternative(job_id);
        let shape = self.round.next_shape(job_id);
        let view = self.round.view;
        let job = &self.round.view.jobs[job_id];
        // Nodes that the job only avoids count as usable, so a failing job causes no orders.
        let request =
            PlacementRequest::of(view, job, &shape, self.round.now_ms).with_needs(view, job);
        let tasks_max = if turn.tier == Tier::Promoted { 1 } else { u32::MAX };
        let waiting_count = self.round.backlog(job_id).waiting().min(tasks_max);
        let mut unplaced_count = waiting_count;
        let mut options = self.round.options(&request);
        while unplaced_count > 0 {
            let Some(gang) = self.place(job_id, &request, &mut options)? else { break };
            unplaced_count -= 1;
            unplaced_count -=
                self.fill(&request, &options.options[gang.option], gang, unplaced_count);
        }
        self.round.progress.entry(job_id).or_default().held += waiting_count - unplaced_count;
        if unplaced_count == 0 {
            return Ok(true);
        }
        self.admit_arriving(&request, &options);
        let holds_before = self.round.ledger.holds.len();
        let wait_reason =
            self.round.hold_after_no_fit(job_id, unplaced_count, &turn.class, &request, &options);
        let has_new_hold =
            self.round.ledger.holds[holds_before..].iter().any(|hold| !hold.shares.is_empty());
        if has_new_hold && job.plan.is_gang() {
            self.reserve_room(job_id);
        }
        // Missing paths are specific to a job. Any other cause blocks the next job of its class
        // too.
        let is_job_specific = request.missed_path || !request.lacking.is_empty();
        Ok(is_job_specific || has_new_hold && wait_reason == StopReason::NoRoom)
    }

    /// Places one task, on latent nodes if it does not fit on the others.
    fn place(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &mut PoolOptions<'_>,
    ) -> Result<Option<Gang>, Shortfall> {
        options.retain_within_quota(&self.round.quota_used_or_claimed, &request.payers);
        let gang = match self.round.choose(request, options) {
            Some(gang) => Some(gang),
            None => self.grow(job_id, request, &options.options)?,
        };
        if let Some(gang) = &gang {
            self.round.allocate(request, &options.options[gang.option].demands, gang);
            let nodes = gang.shares.iter().map(|assignment| assignment.node);
            self.awaited.extend(nodes.filter(|node_id| self.arriving.contains_key(node_id)));
        }
        // Drop the options that `choose_gang` would drop once the machines exist, so that the task
        // claims the same quota as in a real round.
        let over_quota_options = std::mem::take(&mut self.over_quota);
        for (option_index, over_quota) in
            over_quota_options.into_iter().rev().filter(|_| gang.is_none())
        {
            options.options.remove(option_index);
            options.over_quota.get_or_insert(over_quota);
        }
        Ok(gang)
    }

    /// Places up to `tasks_max` more tasks without GPUs on the node of `gang` in one step, so that
    /// a large array costs one step per node. Returns how many it placed.
    fn fill(
        &mut self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        gang: Gang,
        tasks_max: u32,
    ) -> u32 {
        let ([demand], [assignment]) = (&option.demands[..], &gang.shares[..]) else { return 0 };
        let is_shared_cpu_task = !demand.exclusive && demand.gpus.count == GpuCount::None;
        let entry = self
            .round
            .ledger
            .get(assignment.node)
            .filter(|_| !self.round.ledger.is_held(assignment.node));
        let Some(entry) = entry.filter(|_| is_shared_cpu_task && request.shape.is_single_node())
        else {
            return 0;
        };
        let usage_of = |task_count: u32| {
            let Amounts { cpu_milli, memory_bytes, disk_bytes } = demand.amounts;
            let task_count = u64::from(task_count);
            let amounts = Amounts {
                cpu_milli: cpu_milli * task_count,
                memory_bytes: memory_bytes * task_count,
                disk_bytes: disk_bytes * task_count,
            };
            Holding { amounts, tasks: task_count, ..Holding::default() }
        };
        let gpu_parts = 0;
        let mut task_count = places_in(&entry.room.amounts, gpu_parts, demand).min(tasks_max);
        task_count = task_count.min(entry.slots_left as u32);
        let quota = &self.round.quota_used_or_claimed;
        while task_count > 0 && quota.excess(&request.payers, &usage_of(task_count)).is_some() {
            task_count /= 2;
        }
        if task_count > 0 {
            let usage = usage_of(task_count);
            let demands = [Demand { amounts: usage.amounts, ..demand.clone() }];
            self.round.allocate(request, &demands, &Gang { holding: usage, ..gang });
        }
        task_count
    }

    /// Stops further orders in the pools whose maximum blocks a gang. The gang would hold a machine
    /// that was ordered for a later job, and that machine would stay idle.
    fn reserve_room(&mut self, job_id: JobId) {
        let holds = self.round.ledger.holds.iter().filter(|hold| hold.job == job_id);
        let pools: BTreeSet<PoolId> = holds
            .flat_map(Hold::nodes)
            .map(|node_id| self.round.view.nodes[node_id].pool)
            .collect();
        for PoolWait { pool, cause } in &self.obstacles {
            if *cause == WaitCause::AtMax && pools.contains(pool) {
                self.room.insert(*pool, 0);
            }
        }
    }

    /// Places the nodes that a repair lacks in the pool and zone of its surviving nodes, or else a
    /// whole new gang. Returns whether the repair has all of its nodes then.
    fn replace_lost_nodes(&mut self, task: TaskId) -> Result<bool, Shortfall> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let job = &view.jobs[task.job];
        let due_until_ms = now_ms + RETRY_CLAIM_MS;
        let is_due = job.tasks.get(task.index).is_some_and(|status| {
!matches!(status.phase, Phase::Backoff(retry_at_ms) if retry_at_ms > due_until_ms)
});
        let shortage = self.round.shortages.get(&task).filter(|_| is_due).cloned();
        let Some(shortage) = shortage else { return Ok(false) };
        let Some(survivor_location) = &shortage.home else { return Ok(false) };
        let missing_shape = resized(&job.plan.shape, shortage.missing());
        if missing_shape.nodes_min() == 0 {
            return Ok(true);
        }
        let whole_shape = resized(&job.plan.shape, shortage.needed.iter().copied());
        // The repair's turn has already checked and claimed its quota, so ignore quotas here.
        let quotas = self.swap_quotas(Default::default());
        let request_for = |shape| {
            let base_request = PlacementRequest::new(view, job, now_ms);
            PlacementRequest {
                shape,
                excluded: shortage.nodes().collect(),
                ..base_request.with_needs(view, job)
            }
        };
        let mut options = self.round.options(&request_for(&missing_shape));
        options.options.retain(|option| survivor_location.matches(option));
        let mut is_placed = !shortage.surviving.is_empty()
            && self.place(task.job, &request_for(&missing_shape), &mut options)?.is_some();
        if !is_placed {
            let mut options = self.round.options(&request_for(&whole_shape));
            is_placed = self.place(task.job, &request_for(&whole_shape), &mut options)?.is_some();
        }
        self.swap_quotas(quotas);
        Ok(is_placed)
    }

    /// Exchanges the round's claimed and projected quotas with `quotas`, and returns the previous
    /// ones.
    fn swap_quotas(&mut self, quotas: [Holdings; 2]) -> [Holdings; 2] {
        let [used_or_claimed, projected] = quotas;
        [
            std::mem::replace(&mut self.round.quota_used_or_claimed, used_or_claimed),
            std::mem::replace(&mut self.round.quota_projected, projected),
        ]
    }

    /// Places replacements for the spares that a running attempt has used up. Nothing is ordered
    /// for the growth of an elastic job: the machines would be idle until a checkpoint that may
    /// never come.
    fn replace_spares(&mut self, allocation_id: AllocationId) -> Result<(), Shortfall> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let allocation = &view.allocations[allocation_id];
        let job = &view.jobs[allocation.job];
        let sizing = job.plan.sizing();
        let missing_count = sizing.spares.saturating_sub(allocation.spares().len() as u32);
        let missing_count = missing_count.min(view.nodes_wanted(allocation, now_ms));
        if missing_count == 0 {
            return Ok(());
        }
        let group_indexes = (0u8..).take(job.plan.shape.groups.len());
        let shape = resized(
            &job.plan.shape,
            group_indexes.map(|group_index| u32::from(group_index == sizing.group)),
        );
        let rank_nodes = allocation.shares.iter().map(|assignment| assignment.node);
        let avoided_nodes =
            rank_nodes.chain(allocation.spares().iter().map(|spare| spare.node)).collect();
        let base_request = PlacementRequest::new(view, job, now_ms).with_needs(view, job);
        let mut request =
            PlacementRequest { shape: &shape, avoided: avoided_nodes, ..base_request };
        let mut options = self.round.options(&request);
        options.options.retain(|option| self.round.is_home(allocation, option));
        for _ in 0..missing_count {
            let Some(gang) = self.place(allocation.job, &request, &mut options)? else { break };
            request.avoided.extend(gang.shares.iter().map(|assignment| assignment.node));
        }
        Ok(())
    }

    /// Records the wait causes of the job whose turn has just finished.
    fn end_turn(&mut self, job_id: JobId) {
        let view = self.round.view;
        let mut machines_by_pool: BTreeMap<PoolId, Vec<Option<MachineId>>> = BTreeMap::new();
        for node_id in std::mem::take(&mut self.awaited) {
            machines_by_pool
                .entry(view.nodes[node_id].pool)
                .or_default()
                .push(self.arriving[&node_id]);
        }
        let mut new_waits = Vec::new();
        for (pool, machine_ids) in machines_by_pool {
            let machines = || machine_ids.iter().flatten().filter_map(|id| view.machines.get(id));
            let cause = WaitCause::Machines {
                count: supply::count(machine_ids.iter()),
                requested_ms: machines()
                    .map(|machine| machine.rebooted_ms.unwrap_or(machine.ordered_ms))
                    .min(),
                retrying: machines().find_map(|machine| machine.retrying.clone()),
            };
            new_waits.push(PoolWait { pool, cause });
            let is_any_requested =
                || machines().any(|machine| machine.phase == MachinePhase::Requested);
            let managed = view.managed_pools.get(&pool).filter(|_| is_any_requested());
            let cause = managed.and_then(|managed| supply::missing_provider(view, managed));
            new_waits.extend(cause.map(|cause| PoolWait { pool, cause }));
        }
        for (pool, _) in view.managed_pools.iter() {
            let failures = view
                .waiting_failed_gangs(*pool)
                .filter(|gang_failures| gang_failures.job == job_id);
            let causes =
                failures.map(|gang_failures| WaitCause::FailedOrders(gang_failures.clone()));
            self.obstacles.extend(causes.map(|cause| PoolWait { pool: *pool, cause }));
        }
        new_waits.append(&mut self.obstacles);
        for wait in new_waits {
            let waits = self.forecast.waits.entry(job_id).or_default();
            if !waits.contains(&wait) {
                waits.push(wait);
            }
        }
    }
}

/// A copy of `shape` whose groups have exactly the given node counts.
fn resized(shape: &Shape, node_counts: impl Iterator<Item = u32>) -> Shape {
    let mut shape = shape.clone();
    for (group, node_count) in shape.groups.iter_mut().zip(node_counts) {
        group.nodes_min = node_count;
        group.nodes_max = node_count;
    }
    shape
}
