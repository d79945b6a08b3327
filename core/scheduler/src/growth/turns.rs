//! The turns of a forecast: repairs, then the queues, then spares, as in a scheduling round. In a
//! job's **turn**, each of its waiting tasks can get either nodes or a hold.
//!
//! A *shape* here is a task shape: the groups of a gang, with their node counts and per-node
//! resources. An *option* is a pool, zone and GPU model that a gang could use. The *stock* of an
//! offering is its latent nodes for machines that could still be ordered.

use super::world::{ForecastWorld, LatentNode, StockExhausted};
use super::{Forecast, PoolWait, WaitCause, supply};
use crate::gpus::count_assignments_fitting_in;
use crate::hold::Hold;
use crate::order::Turn;
use crate::placement_request::{OverQuota, PlacementRequest, PoolOption, PoolOptions};
use crate::precedence::{Precedence, Tier};
use crate::round::{Round, WaitReason};
use crate::select::Gang;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::Amounts;
use yard_common::gpu::GpuQuantity;
use yard_common::id::{AllocationId, JobId, MachineId, NodeId, PoolId, TaskId};
use yard_common::limits::RETRY_HOLD_LEAD_TIME_MS;
use yard_core::fit::Demand;
use yard_core::job::TaskShape;
use yard_core::provision::{MachinePhase, Offering};
use yard_core::state::{QuotaTable, QuotaUsage, TaskPhase};

/// A scheduling round that may also use latent nodes, which stand for machines that may come (see
/// `world`).
pub(super) struct Forecaster<'a> {
    pub(super) round: Round<'a>,
    pub(super) world: &'a ForecastWorld,
    /// The latent nodes that the forecast has not used yet, of machines that are already ordered.
    /// Such a machine is still starting, for example, or its drain could be cancelled.
    pub(super) unused_latent_nodes: BTreeMap<PoolId, Vec<LatentNode>>,
    /// For each offering, how many machines the forecast has ordered: that many latent nodes of its
    /// stock are in use.
    pub(super) ordered_counts: BTreeMap<(PoolId, Offering), usize>,
    /// How many more machines each pool may order.
    pub(super) orderable_counts: BTreeMap<PoolId, u32>,
    /// The latent nodes in use whose machines are starting. The value is the machine's id, or
    /// `None` if the machine has yet to be ordered.
    pub(super) starting_nodes: BTreeMap<NodeId, Option<MachineId>>,
    /// The starting nodes that the current job waits for.
    pub(super) awaited_nodes: BTreeSet<NodeId>,
    /// Why the pools order no more machines for the current job.
    pub(super) order_blockers: Vec<PoolWait>,
    /// The options of the current task in which whole machines would exceed a quota. The key is the
    /// index in `PoolOptions::allowed`.
    pub(super) over_quota_options: BTreeMap<usize, OverQuota>,
    pub(super) forecast: Forecast,
}

impl<'a> Forecaster<'a> {
    pub(super) fn new(mut round: Round<'a>, world: &'a ForecastWorld) -> Forecaster<'a> {
        let nodes_of_existing_machines =
            world.latent_nodes_of_machines.values().flatten().map(|latent| latent.node);
        for node_id in nodes_of_existing_machines.chain(world.stock.values().flatten().copied()) {
            round.withdraw_node(node_id);
        }
        Forecaster {
            round,
            world,
            unused_latent_nodes: world.latent_nodes_of_machines.clone(),
            ordered_counts: BTreeMap::new(),
            orderable_counts: world.orderable_counts.clone(),
            starting_nodes: BTreeMap::new(),
            awaited_nodes: BTreeSet::new(),
            order_blockers: Vec::new(),
            over_quota_options: BTreeMap::new(),
            forecast: Forecast::default(),
        }
    }

    pub(super) fn run(mut self) -> Result<Forecast, StockExhausted> {
        let view = self.round.view;
        self.round.resume_preemptions();
        for task in self.round.take_repair_turns() {
            if !self.replace_lost_nodes(task)? {
                self.round.hold_replacements(task);
            }
            self.record_waits(task.job);
        }
        while let Some(turn) = self.round.turn_order.next_turn() {
            // Skip the turn of a promised hold if the job's promised holds are all served. Of the
            // other turns, skip those that reclaim a guarantee: they change which jobs run, but not
            // how many machines are needed.
            let is_skipped = if turn.is_promised() {
                self.round.promises.of_next_task(turn.job()).is_none()
            } else {
                turn.tier == Tier::Reclaim
            };
            if is_skipped {
                continue;
            }
            let should_continue_class = self.place_job(turn)?;
            if turn.tier == Tier::Promoted {
                self.round.turn_order.use_up_promotion(turn);
            } else if should_continue_class {
                self.round.turn_order.continue_class(turn);
            } else if !turn.precedes_regular_turn() {
                // Only a job's regular turn counts. An early turn comes before it, for one task.
                self.forecast.first_blocked_jobs.insert(turn.class, turn.job());
            }
            self.record_waits(turn.job());
        }
        // Expandable allocations are those that have spares or can grow.
        let mut spare_or_elastic_allocations: Vec<_> = view
            .spare_or_elastic_allocations
            .iter()
            .map(|(allocation_id, ())| *allocation_id)
            .collect();
        spare_or_elastic_allocations.sort_by_key(|allocation_id| {
            Precedence::without_policies(view, view.allocations[*allocation_id].job)
        });
        for allocation_id in spare_or_elastic_allocations {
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
        let is_yet_to_be_ordered =
            |node_id: &NodeId| self.starting_nodes.get(node_id) == Some(&None);
        let existing_nodes = used_nodes.filter(|node_id| !is_yet_to_be_ordered(node_id));
        self.forecast
            .needed_machines
            .extend(existing_nodes.filter_map(|node_id| view.nodes[node_id].machine));
        Ok(self.forecast)
    }

    /// Places the waiting tasks of a job. Returns whether the next job of its class gets a turn.
    fn place_job(&mut self, turn: Turn) -> Result<bool, StockExhausted> {
        let job_id = turn.job();
        self.round.choose_alternative(job_id);
        let task_shape = self.round.next_task_shape(job_id);
        let view = self.round.view;
        let job = &self.round.view.jobs[job_id];
        // Nodes on which the job has failed count as usable here, so that a failing job causes no
        // orders.
        let request = PlacementRequest::for_shape(view, job, &task_shape, self.round.now_ms)
            .with_required_paths(view, job);
        self.round.promises.turn_tier = turn.tier.into();
        let waiting_count = self.round.backlog(job_id).waiting_count().min(turn.tasks_max());
        let mut unplaced_count = waiting_count;
        let mut options = self.round.pool_options(&request);
        while unplaced_count > 0 {
            let Some(gang) = self.place_task(job_id, &request, &mut options)? else { break };
            self.round.promises.serve(job_id);
            unplaced_count -= 1;
            unplaced_count -=
                self.fill_node(&request, &options.allowed[gang.option_index], gang, unplaced_count);
        }
        // A forecast starts nothing, so the tasks that it has placed count as having a hold.
        self.round.job_decisions.entry(job_id).or_default().held_task_count +=
            waiting_count - unplaced_count;
        if unplaced_count == 0 {
            return Ok(true);
        }
        // The remaining tasks do not fit. Add the machines that are still starting to the round, so
        // that these tasks can get holds on them too.
        self.add_starting_machines_to_round(&request, &options);
        let hold_count_before = self.round.ledger.holds.len();
        let wait_reason =
            self.round.hold_or_claim_quota(job_id, unplaced_count, &turn.class, &request, &options);
        let has_new_hold = self.round.ledger.holds[hold_count_before..]
            .iter()
            .any(|hold| !hold.assignments.is_empty());
        if has_new_hold && job.compiled.is_multi_node() {
            self.block_orders_for_later_jobs(job_id);
        }
        // The next job of the class gets a turn in two cases. Either missing paths restrict this
        // job, and may not restrict the next one. Or each remaining task of this job got a hold. In
        // that case the wait reason is `NoFreeResources`: the tasks only wait for the held
        // resources to become free.
        let is_restricted_by_paths =
            request.recent_attempt_lacked_path || !request.nodes_lacking_paths.is_empty();
        Ok(is_restricted_by_paths || has_new_hold && wait_reason == WaitReason::NoFreeResources)
    }

    /// Places one task, on latent nodes if it does not fit on the nodes that the round already has.
    fn place_task(
        &mut self,
        job_id: JobId,
        request: &PlacementRequest<'_>,
        options: &mut PoolOptions<'_>,
    ) -> Result<Option<Gang>, StockExhausted> {
        options.retain_within_quota(&self.round.quota_used_or_claimed, &request.quota_subjects);
        let gang = match self.round.choose_gang(request, options) {
            Some(gang) => Some(gang),
            None => self.place_on_latent_nodes(job_id, request, &options.allowed)?,
        };
        if let Some(gang) = &gang {
            self.round.allocate(request, &options.allowed[gang.option_index].demands, gang);
            let nodes = gang.assignments.iter().map(|assignment| assignment.node);
            self.awaited_nodes
                .extend(nodes.filter(|node_id| self.starting_nodes.contains_key(node_id)));
        }
        // Drop the options that `choose_gang` would drop once the machines exist, so that the task
        // claims the same quota as in a real round. The highest index is removed first, which keeps
        // the other indexes valid.
        let over_quota_options = std::mem::take(&mut self.over_quota_options);
        for (option_index, over_quota) in
            over_quota_options.into_iter().rev().filter(|_| gang.is_none())
        {
            options.allowed.remove(option_index);
            options.over_quota.get_or_insert(over_quota);
        }
        Ok(gang)
    }

    /// Places up to `tasks_max` more tasks without GPUs on the node of `gang` in one step, so that
    /// a large array costs one step per node. Returns how many it placed.
    fn fill_node(
        &mut self,
        request: &PlacementRequest<'_>,
        option: &PoolOption<'_>,
        gang: Gang,
        tasks_max: u32,
    ) -> u32 {
        let ([demand], [assignment]) = (&option.demands[..], &gang.assignments[..]) else {
            return 0;
        };
        let is_nonexclusive_cpu_task =
            !demand.is_exclusive && demand.gpus.count == GpuQuantity::None;
        let entry = self
            .round
            .ledger
            .get(assignment.node)
            .filter(|_| !self.round.ledger.is_held(assignment.node));
        let Some(entry) =
            entry.filter(|_| is_nonexclusive_cpu_task && request.shape.is_single_node())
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
            option.charge.applied_to(QuotaUsage { amounts, task_count, ..QuotaUsage::default() })
        };
        let free_gpu_parts = 0;
        let mut task_count =
            count_assignments_fitting_in(&entry.free_resources.amounts, free_gpu_parts, demand)
                .min(tasks_max);
        task_count = task_count.min(entry.remaining_allocation_count as u32);
        let quota = &self.round.quota_used_or_claimed;
        while task_count > 0
            && quota.first_excess(&request.quota_subjects, &usage_of(task_count)).is_some()
        {
            task_count /= 2;
        }
        if task_count > 0 {
            let usage = usage_of(task_count);
            let demands = [Demand { amounts: usage.amounts, ..demand.clone() }];
            self.round.allocate(request, &demands, &Gang { quota_usage: usage, ..gang });
        }
        task_count
    }

    /// Stops further orders in each pool where a gang holds nodes but is blocked by the pool's
    /// maximum size. Otherwise the gang would get a hold on a machine that was ordered for a later
    /// job, and that machine would stay idle.
    fn block_orders_for_later_jobs(&mut self, job_id: JobId) {
        let holds = self.round.ledger.holds.iter().filter(|hold| hold.job == job_id);
        let pools: BTreeSet<PoolId> = holds
            .flat_map(Hold::nodes)
            .map(|node_id| self.round.view.nodes[node_id].pool)
            .collect();
        for PoolWait { pool, cause } in &self.order_blockers {
            if *cause == WaitCause::PoolAtMax && pools.contains(pool) {
                self.orderable_counts.insert(*pool, 0);
            }
        }
    }

    /// Places replacements for a repair's lost nodes, in the pool and zone of its surviving nodes.
    /// If that fails, places a whole new gang. Returns whether the repair now has all of its nodes.
    fn replace_lost_nodes(&mut self, task: TaskId) -> Result<bool, StockExhausted> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let job = &view.jobs[task.job];
        // A task in backoff needs machines only if its retry is due soon.
        let horizon_at_ms = now_ms + RETRY_HOLD_LEAD_TIME_MS;
        let is_retry_distant =
            |phase: TaskPhase| matches!(phase, TaskPhase::Backoff(at_ms) if at_ms > horizon_at_ms);
        let is_due_soon =
            job.tasks.get(task.index).is_some_and(|status| !is_retry_distant(status.phase));
        let shortage = self.round.repair_shortages.get(&task).filter(|_| is_due_soon).cloned();
        let Some(shortage) = shortage else { return Ok(false) };
        let Some(survivor_location) = &shortage.survivor_location else { return Ok(false) };
        let missing_shape = with_node_counts(&job.compiled.shape, shortage.missing_counts());
        if missing_shape.nodes_min() == 0 {
            return Ok(true);
        }
        let whole_shape =
            with_node_counts(&job.compiled.shape, shortage.needed_counts.iter().copied());
        // The repair's turn has already checked and claimed its quota, so ignore quotas here.
        let empty_quota_tables = Default::default();
        let saved_quotas = self.swap_quotas(empty_quota_tables);
        let request_for = |shape| {
            let base_request = PlacementRequest::new(view, job, now_ms);
            PlacementRequest {
                shape,
                nodes_taken_by_group: shortage.held_nodes().collect(),
                ..base_request.with_required_paths(view, job)
            }
        };
        let mut options = self.round.pool_options(&request_for(&missing_shape));
        options.allowed.retain(|option| survivor_location.matches(option));
        let mut is_placed = !shortage.usable_survivors.is_empty()
            && self.place_task(task.job, &request_for(&missing_shape), &mut options)?.is_some();
        if !is_placed {
            let mut options = self.round.pool_options(&request_for(&whole_shape));
            is_placed =
                self.place_task(task.job, &request_for(&whole_shape), &mut options)?.is_some();
        }
        self.swap_quotas(saved_quotas);
        Ok(is_placed)
    }

    /// Replaces the round's `quota_used_or_claimed` and `quota_projected` with `quotas`, and
    /// returns the previous tables.
    fn swap_quotas(&mut self, quotas: [QuotaTable; 2]) -> [QuotaTable; 2] {
        let [used_or_claimed, projected] = quotas;
        [
            std::mem::replace(&mut self.round.quota_used_or_claimed, used_or_claimed),
            std::mem::replace(&mut self.round.quota_projected, projected),
        ]
    }

    /// Places replacements for the spares that a running attempt has used up. Nothing is ordered
    /// for the growth of an elastic job: the machines would be idle until a checkpoint that may
    /// never come.
    fn replace_spares(&mut self, allocation_id: AllocationId) -> Result<(), StockExhausted> {
        let view = self.round.view;
        let now_ms = self.round.now_ms;
        let allocation = &view.allocations[allocation_id];
        let job = &view.jobs[allocation.job];
        let sizing = job.compiled.sizing();
        let missing_count = sizing.spare_count.saturating_sub(allocation.spares().len() as u32);
        let missing_count = missing_count.min(view.usable_extra_node_count(allocation, now_ms));
        if missing_count == 0 {
            return Ok(());
        }
        let group_indexes = (0u8..).take(job.compiled.shape.groups.len());
        let shape = with_node_counts(
            &job.compiled.shape,
            group_indexes.map(|group_index| u32::from(group_index == sizing.group_index)),
        );
        // Each spare needs a node of its own. A scheduling round retries without `avoided_nodes` if
        // a task does not fit. This function does not, so these nodes are never chosen.
        let nodes_with_ranks = allocation.assignments.iter().map(|assignment| assignment.node);
        let avoided_nodes =
            nodes_with_ranks.chain(allocation.spares().iter().map(|spare| spare.node)).collect();
        let base_request = PlacementRequest::new(view, job, now_ms).with_required_paths(view, job);
        let mut request = PlacementRequest { shape: &shape, avoided_nodes, ..base_request };
        let mut options = self.round.pool_options(&request);
        options.allowed.retain(|option| self.round.option_matches_attempt(allocation, option));
        for _ in 0..missing_count {
            let Some(gang) = self.place_task(allocation.job, &request, &mut options)? else {
                break;
            };
            request.avoided_nodes.extend(gang.assignments.iter().map(|assignment| assignment.node));
        }
        Ok(())
    }

    /// Records the wait causes of the job whose turn has just finished.
    fn record_waits(&mut self, job_id: JobId) {
        let view = self.round.view;
        let mut machines_by_pool: BTreeMap<PoolId, Vec<Option<MachineId>>> = BTreeMap::new();
        for node_id in std::mem::take(&mut self.awaited_nodes) {
            machines_by_pool
                .entry(view.nodes[node_id].pool)
                .or_default()
                .push(self.starting_nodes[&node_id]);
        }
        let mut new_waits = Vec::new();
        for (pool, machine_ids) in machines_by_pool {
            let machines = || machine_ids.iter().flatten().filter_map(|id| view.machines.get(id));
            let cause = WaitCause::AwaitingMachines {
                count: supply::count_u32(machine_ids.iter()),
                requested_at_ms: machines()
                    .map(|machine| machine.reboot_requested_at_ms.unwrap_or(machine.ordered_at_ms))
                    .min(),
                retried_error: machines().find_map(|machine| machine.last_retried_error.clone()),
            };
            new_waits.push(PoolWait { pool, cause });
            let is_any_requested =
                || machines().any(|machine| machine.phase == MachinePhase::Requested);
            let managed = view.managed_pools.get(&pool).filter(|_| is_any_requested());
            let cause = managed.and_then(|managed| supply::no_provider_cause(view, managed));
            new_waits.extend(cause.map(|cause| PoolWait { pool, cause }));
        }
        for (pool, _) in view.managed_pools.iter() {
            let failures = view
                .waiting_failed_gangs(*pool)
                .filter(|gang_failures| gang_failures.job == job_id);
            let causes =
                failures.map(|gang_failures| WaitCause::FailedOrders(gang_failures.clone()));
            self.order_blockers.extend(causes.map(|cause| PoolWait { pool: *pool, cause }));
        }
        new_waits.append(&mut self.order_blockers);
        for wait in new_waits {
            let waits = self.forecast.waits.entry(job_id).or_default();
            if !waits.contains(&wait) {
                waits.push(wait);
            }
        }
    }
}

/// A copy of `shape` whose groups have exactly the given node counts.
fn with_node_counts(shape: &TaskShape, node_counts: impl Iterator<Item = u32>) -> TaskShape {
    let mut shape = shape.clone();
    for (group, node_count) in shape.groups.iter_mut().zip(node_counts) {
        group.nodes_min = node_count;
        group.nodes_max = node_count;
    }
    shape
}
