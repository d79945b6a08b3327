//! Counts a pool's **waste**, its spending that gets no work done, and opens its circuit breaker.
//! The breaker is *open* while orders are paused. After the pause it is still *tripped*, until the
//! waste is cleared.
//!
//! A new machine is on **probation** until it has done work, which means one of:
//!
//! - An attempt on it finishes or saves a checkpoint.
//! - It runs jobs for [`PROBATION_MS`].
//! - It is kept as part of the pool's minimum, and has been ready for [`PROBATION_MS`].
//!
//! The end of a probation clears the pool's waste, unless the pool has early losses. Idle machines
//! beyond the pool's minimum, and old machines that work, do not clear it: they would hide a loop
//! of failing orders. There is one exception: if the breaker has tripped because the pool ran no
//! jobs, the work of any machine clears the waste.
//!
//! The waste of a pool with early losses is cleared by a **survivor**: a machine that was ordered
//! after the last of them, has done work, and lasts for [`PROBATION_MS`] or until the pool no
//! longer needs it.

use super::failures::exponential_backoff_ms;
use crate::apply::Context;
use crate::command::Object;
use crate::feature;
use crate::launch::file_server_exports_by_node;
use crate::limits::{
    BREAKER_PAUSE_MS, BREAKER_PAUSE_MS_MAX, EARLY_LOSSES_MAX, OFFERING_AVOIDANCE_MS, PROBATION_MS,
    WASTE_RETENTION_MS,
};
use crate::mutant;
use crate::provision::{
    BreakerTripCause, Machine, MachinePhase, ManagedPool, Offering, OrderId, RebootOrRemovalReason,
};
use crate::state::{Allocation, State};
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, MachineId, NodeId, PoolId};
use yard_common::state::{AssignmentState, NodeState};

/// After this many early losses, a pool switches to its fallback capacity type (such as on-demand
/// instead of spot), even if some shapes and zones are still untried. Trying all of them first
/// would open its circuit breaker.
const LOSSES_BEFORE_FALLBACK: u32 = EARLY_LOSSES_MAX - 2;

/// The activity of a pool's machines at a review of spending.
#[derive(Default)]
struct PoolActivity {
    runs_jobs: bool,
    /// Whether any machine has been running jobs for the length of a probation.
    runs_long_job: bool,
    /// The healthy machines that wait for jobs.
    idle_machines: Vec<MachineId>,
    /// Whether any machine is booting, broken or being removed.
    has_unusable_machines: bool,
    /// The machines that have been running jobs for long enough to pass their probation.
    long_busy_machines: Vec<MachineId>,
    /// The healthy machines that have been ready for the length of a probation.
    long_ready_machines: BTreeSet<MachineId>,
}

impl State {
    /// Records that an attempt's machines have done work: the attempt has finished or saved a
    /// checkpoint.
    pub(in crate::apply) fn record_work_done(&mut self, context: &mut Context, id: AllocationId) {
        // Only the machines of managed pools have a probation.
        if self.machine_index.not_deleted.is_empty() {
            return;
        }
        let nodes = self.allocations.get(id).into_iter().flat_map(|allocation| allocation.nodes());
        let machines = nodes.filter_map(|node| self.nodes.get(node)?.machine);
        for machine in machines.collect::<Vec<_>>() {
            // Skip machines that are being removed: their work must not clear the early loss that
            // was just counted for them.
            let is_being_removed = !self.machines[machine].is_active();
            if !is_being_removed {
                self.record_running_job(context, self.machines[machine].pool);
                self.end_probation(context, machine);
            }
        }
    }

    /// Checks for an early loss before a machine is drained or deleted. If the machine was lost
    /// soon after its boot, the pool prefers other offerings, and repeated losses open the circuit
    /// breaker. A machine that is removed for being idle may be a survivor instead.
    pub(super) fn record_early_loss_or_survival(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
    ) {
        if *reason == RebootOrRemovalReason::Idle {
            self.clear_waste_if_survivor(context, id);
        }
        let machine = &self.machines[id];
        if !is_early_loss(machine, reason, context.now_ms) || mutant!("waste_ignored") {
            return;
        }
        let pool_id = machine.pool;
        let offering = machine.offering.clone();
        let order = machine.order;
        let newest_order = OrderId(MachineId(self.last_machine_id));
        let pool = self.pool_of_machine_mut(id);
        let losses_max = pool.settings.early_losses_max();
        let Some(waste) = &mut pool.waste else { return };
        // Machines that the cloud reclaims together count as one loss: a loss counts only if its
        // machine was ordered after the last loss that counted.
        let is_new_loss = waste
            .newest_order_at_last_loss
            .is_none_or(|newest_order_then| newest_order_then < order);
        if is_new_loss {
            if waste.early_losses == 0 && waste.avoided_until_ms <= context.now_ms {
                waste.avoided_offerings.clear();
            }
            waste.early_losses = waste.early_losses.saturating_add(1);
            waste.newest_order_at_last_loss = Some(newest_order);
        }
        let loss_count = waste.early_losses;
        if is_new_loss && loss_count >= losses_max {
            pool.open_breaker(BreakerTripCause::EarlyLosses(reason.clone()), context.now_ms);
            context.emit_changed(Object::Pool(pool_id));
        }
        let avoid_from_ms = pool.paused_until_ms.max(context.now_ms);
        pool.avoid_offering(&offering, avoid_from_ms);
        if loss_count >= LOSSES_BEFORE_FALLBACK && pool.settings.fallback_capacity_type.is_some() {
            let is_primary = |candidate: &Offering| candidate.fallback_capacity_type.is_none();
            let primary_offerings = pool.settings.offerings().filter(is_primary);
            for offering in primary_offerings.collect::<Vec<_>>() {
                pool.avoid_offering(&offering, avoid_from_ms);
            }
        }
    }

    /// Counts a deleted machine's cost as waste, if the machine never did work.
    pub(super) fn record_wasted_cost(&mut self, context: &Context, id: MachineId) {
        let machine = &self.machines[id];
        let was_billed = machine.created_at_ms.is_some();
        let Some(meter) =
            machine.meter.as_ref().filter(|meter| was_billed && !meter.has_passed_probation)
        else {
            return;
        };
        let cost_micros = meter.time.cost_micros;
        let gang_job = machine.gang_job;
        let Some(waste) = &mut self.pool_of_machine_mut(id).waste else { return };
        waste.machine_count = waste.machine_count.saturating_add(1);
        waste.cost_micros = waste.cost_micros.saturating_add(cost_micros);
        waste.last_spending_at_ms = context.now_ms;
        if let Some(gang) = waste.failed_gangs.iter_mut().find(|gang| Some(gang.job) == gang_job) {
            gang.cost_micros = gang.cost_micros.saturating_add(cost_micros);
        }
    }

    /// Ends probations, looks for survivors, expires old waste, and counts the time in which pools
    /// paid for machines and ran no job. The limit on that time catches every kind of waste that no
    /// more specific rule covers.
    pub(super) fn review_waste(&mut self, context: &mut Context, elapsed_ms: u64) {
        let file_server_nodes: Vec<NodeId> =
            file_server_exports_by_node(self).into_keys().collect();
        let pools: Vec<PoolId> = self.managed_pools.iter().map(|(id, _)| *id).collect();
        for id in pools {
            self.forget_finished_gangs(id);
            let activity = self.pool_activity(id, &file_server_nodes, context.now_ms);
            let settings = &self.managed_pools[id].settings;
            let is_within_min = activity.idle_machines.len() <= settings.machines_min as usize;
            // Time without an active provider is not counted: no machine can be deleted then, and a
            // missing provider raises its own alarm.
            let has_provider = self.services[settings.provider].active_instance.is_some();
            if activity.runs_long_job {
                self.record_running_job(context, id);
            }
            // If a gang's order has failed, its healthy machines may stay as the pool's minimum.
            // Their probation must not end, since that would clear the gang's failure.
            let has_failed_gang = self.waiting_failed_gangs(id).next().is_some();
            let machines_kept_for_minimum = activity.idle_machines.iter().filter(|machine| {
                is_within_min && !has_failed_gang && activity.long_ready_machines.contains(machine)
            });
            for machine in machines_kept_for_minimum.chain(&activity.long_busy_machines) {
                self.end_probation(context, *machine);
            }
            for machine in &activity.long_ready_machines {
                self.clear_waste_if_survivor(context, *machine);
            }
            let is_wasting =
                !activity.runs_jobs && (activity.has_unusable_machines || !is_within_min);
            if !is_wasting {
                self.forget_old_waste(context, id);
            } else if has_provider {
                self.count_jobless_time(context, id, elapsed_ms);
            }
        }
    }

    /// Summarizes the activity of a pool's machines. A machine counts as neither idle nor unusable
    /// if it is kept on purpose, or if a separate alarm covers it. Examples are file servers,
    /// machines with the only copy of some data, and VMs that the provider is deleting.
    fn pool_activity(&self, pool: PoolId, file_servers: &[NodeId], now_ms: u64) -> PoolActivity {
        let is_kept_on_purpose = |id: NodeId, machine: &Machine| {
            let node = &self.nodes[id];
            let is_drained_by_operator = machine.is_active() && node.drain.is_some();
            (machine.unsaved_data.is_some() && node.state == NodeState::Up)
                || is_drained_by_operator
                || node.is_away_for_maintenance(now_ms)
                || file_servers.contains(&id)
                || self.reservations_of(id).next().is_some()
        };
        let mut activity = PoolActivity::default();
        for (id, machine) in self.machines_of(pool) {
            if machine.created_at_ms.is_none() || machine.phase == MachinePhase::Deleting {
                continue;
            }
            let is_healthy = machine.ready_at_ms.is_some() && machine.unusable_since_ms.is_none();
            let is_long_ready =
                machine.ready_at_ms.is_some_and(|at_ms| at_ms + PROBATION_MS <= now_ms);
            if is_healthy && is_long_ready && machine.is_active() {
                activity.long_ready_machines.insert(id);
            }
            if machine.node.is_some_and(|node| self.is_running_job(node)) {
                activity.runs_jobs = true;
                if machine.busy_since_ms.is_some_and(|since_ms| since_ms + PROBATION_MS <= now_ms) {
                    activity.runs_long_job = true;
                    activity.long_busy_machines.push(id);
                }
            } else if machine.node.is_some_and(|node| is_kept_on_purpose(node, machine)) {
                continue;
            } else if is_healthy && machine.is_active() {
                activity.idle_machines.push(id);
            } else {
                activity.has_unusable_machines = true;
            }
        }
        activity
    }

    /// Whether a node prepares or runs a job. Holding resources is not enough: the rest of a gang
    /// holds them while it waits for an unreachable node. Neither is repeating a preparation that
    /// has failed.
    fn is_running_job(&self, id: NodeId) -> bool {
        let node = &self.nodes[id];
        let is_active = |allocation: &Allocation| {
            let assignments = allocation.assignments.iter();
            assignments.filter(|assignment| assignment.node == id).any(|assignment| {
                assignment.state == AssignmentState::Running
                    || assignment.state == AssignmentState::Preparing
                        && !self.repeats_failed_preparation(allocation)
            })
        };
        let mut allocations = node.allocations.iter().map(|(id, ())| &self.allocations[*id]);
        node.state == NodeState::Up && allocations.any(is_active)
    }

    fn repeats_failed_preparation(&self, allocation: &Allocation) -> bool {
        let task = allocation.chain.tasks().next();
        let status = task.and_then(|(index, _)| self.jobs[allocation.job].tasks.get(index));
        self.feature_level >= feature::replay::LARGE_CHECKPOINTS
            && status
                .is_some_and(|status| matches!(status.cause, Some(ExitCause::PrepareFailed(_))))
    }

    /// Adds to the time in which a pool paid for machines and ran no job, and opens its circuit
    /// breaker at the limit.
    fn count_jobless_time(&mut self, context: &mut Context, id: PoolId, elapsed_ms: u64) {
        let pool = &mut self.managed_pools[id];
        let Some(waste) = &mut pool.waste else { return };
        waste.last_spending_at_ms = context.now_ms;
        waste.jobless_ms += elapsed_ms;
        if waste.jobless_ms >= pool.settings.jobless_ms_max() && !mutant!("waste_ignored") {
            waste.jobless_ms = 0;
            // If the breaker has tripped before, keep its cause, which may be more specific.
            let cause = waste.breaker_cause.clone().unwrap_or(BreakerTripCause::NoJobs);
            pool.open_breaker(cause, context.now_ms);
            context.emit_changed(Object::Pool(id));
        }
    }

    /// Clears a pool's waste once `WASTE_RETENTION_MS` has passed since its last spending and the
    /// end of its last pause. Every order counts as spending (see `pool.rs`), and so does wasted
    /// machine time. Does nothing if the pool is paused until an operator resets it.
    fn forget_old_waste(&mut self, context: &mut Context, id: PoolId) {
        let pool = &self.managed_pools[id];
        let Some(waste) = pool.waste.as_ref().filter(|waste| waste.last_spending_at_ms > 0) else {
            return;
        };
        let gang_pause_end_times_ms = waste.failed_gangs.iter().map(|gang| gang.paused_until_ms);
        let retention_start_ms = gang_pause_end_times_ms
            .fold(waste.last_spending_at_ms.max(pool.paused_until_ms), u64::max);
        if !pool.is_paused_until_reset()
            && retention_start_ms + WASTE_RETENTION_MS <= context.now_ms
        {
            self.clear_waste(context, id);
        }
    }

    /// Records that a pool runs a job, which resets its time without jobs. If that time had tripped
    /// the circuit breaker, clears the pool's waste.
    fn record_running_job(&mut self, context: &mut Context, id: PoolId) {
        let Some(waste) = &self.managed_pools[id].waste else { return };
        if waste.breaker_cause == Some(BreakerTripCause::NoJobs) {
            self.clear_waste(context, id);
        } else if waste.jobless_ms > 0
            && let Some(waste) = &mut self.managed_pools[id].waste
        {
            waste.jobless_ms = 0;
        }
    }

    fn end_probation(&mut self, context: &mut Context, id: MachineId) {
        if self.machines[id].meter.as_ref().is_none_or(|meter| meter.has_passed_probation) {
            return;
        }
        let machine = &mut self.machines[id];
        if let Some(meter) = &mut machine.meter {
            meter.has_passed_probation = true;
        }
        let pool = machine.pool;
        let gang_job = machine.gang_job;
        let Some(waste) = &mut self.managed_pools[pool].waste else { return };
        waste.failed_gangs.retain(|gang| Some(gang.job) != gang_job);
        // Only a survivor clears early losses: a VM may finish short tasks, and still be lost
        // seconds after its boot.
        if waste.early_losses == 0 {
            self.clear_waste(context, pool);
        }
    }

    /// Clears a pool's waste, including its early losses, if this machine has done work and was
    /// ordered after the last of those losses.
    fn clear_waste_if_survivor(&mut self, context: &mut Context, id: MachineId) {
        let machine = &self.machines[id];
        let has_worked = machine.meter.as_ref().is_some_and(|meter| meter.has_passed_probation);
        let waste = self.managed_pools[machine.pool].waste.as_ref();
        let newest_order_at_last_loss = waste.and_then(|waste| waste.newest_order_at_last_loss);
        if has_worked && newest_order_at_last_loss.is_some_and(|order| order < machine.order) {
            self.clear_waste(context, machine.pool);
        }
    }

    fn clear_waste(&mut self, context: &mut Context, id: PoolId) {
        let pool = &mut self.managed_pools[id];
        if pool.is_breaker_tripped() {
            pool.consecutive_failures = 0;
            pool.paused_until_ms = 0;
            context.emit_changed(Object::Pool(id));
        }
        if let Some(waste) = &mut pool.waste {
            waste.reset_counters();
        }
    }
}

impl ManagedPool {
    /// Opens the circuit breaker: pauses all orders. Each pause is twice as long as the previous
    /// one, up to a limit. Does nothing if orders are already paused.
    fn open_breaker(&mut self, cause: BreakerTripCause, now_ms: u64) {
        let is_open = self.is_paused(now_ms);
        let Some(waste) = self.waste.as_mut().filter(|_| !is_open) else { return };
        self.paused_until_ms = now_ms
            + exponential_backoff_ms(BREAKER_PAUSE_MS, waste.pause_count, BREAKER_PAUSE_MS_MAX);
        waste.pause_count = waste.pause_count.saturating_add(1);
        waste.breaker_cause = Some(cause);
    }

    /// Makes an offering a last resort until `avoid_from_ms + OFFERING_AVOIDANCE_MS`. All avoided
    /// offerings share one deadline, so this also extends the avoidance of the others.
    pub(super) fn avoid_offering(&mut self, offering: &Offering, avoid_from_ms: u64) {
        let is_offered = self.settings.offerings().any(|candidate| candidate == *offering);
        let Some(waste) = self.waste.as_mut().filter(|_| is_offered) else { return };
        if !waste.avoided_offerings.contains(offering) {
            waste.avoided_offerings.push(offering.clone());
        }
        waste.avoided_until_ms = waste.avoided_until_ms.max(avoid_from_ms + OFFERING_AVOIDANCE_MS);
    }
}

/// Whether a machine was reclaimed, was stopped or broke soon after its boot. A machine that broke
/// before it became ready is no early loss: `failures.rs` counts it as a failed machine.
fn is_early_loss(machine: &Machine, reason: &RebootOrRemovalReason, now_ms: u64) -> bool {
    let is_lost = match reason {
        RebootOrRemovalReason::Reclaimed | RebootOrRemovalReason::Stopped => true,
        RebootOrRemovalReason::Unhealthy
        | RebootOrRemovalReason::Unreachable
        | RebootOrRemovalReason::SetupFailed => machine.ready_at_ms.is_some(),
        RebootOrRemovalReason::Idle
        | RebootOrRemovalReason::Resized
        | RebootOrRemovalReason::Operator
        | RebootOrRemovalReason::OrderIncomplete
        | RebootOrRemovalReason::CreateFailed(_)
        | RebootOrRemovalReason::NotJoined
        | RebootOrRemovalReason::KeptTooLong => false,
    };
    let lost_at_ms = machine.unusable_since_ms.unwrap_or(now_ms);
    is_lost
        && machine.meter.is_some()
        && machine.ready_at_ms.is_none_or(|ready_at_ms| lost_at_ms < ready_at_ms + PROBATION_MS)
}
