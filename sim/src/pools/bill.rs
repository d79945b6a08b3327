//! The invariants about cost: wasted machine time, budgets, and cost accounting. The check of
//! wasted time uses the fake cloud, not the replicated state, to tell which VMs are billed and
//! which run jobs.
//!
//! The cluster raises an *alarm* when its status reports why a pool wastes machine time. Costs are
//! in *micros*, millionths of the currency unit.

use super::scenario::{FAULTS_END_AT_MS, HOURLY_PRICE_MICROS, MINUTE_MS};
use super::world::World;
use yard_common::id::PoolId;
use yard_core::limits::{BREAKER_PAUSES_MAX, BUDGET_REVIEW_INTERVAL_MS, DELETION_TIMEOUT_MS};
use yard_core::provision::{BudgetScope, MachinePhase, MachineTime, Order, UNDATED_DAY};

/// How late the cluster may detect that a pool has exceeded its limit on machine time without a
/// job. The cluster checks only periodically, so it can miss short idle periods.
const DETECTION_SLACK_MS: u64 = 30 * MINUTE_MS;
/// A pool must stop creating VMs once it has finished no task for this long.
const WITHOUT_FINISHED_TASK_MS_MAX: u64 = 24 * 60 * MINUTE_MS;

/// The machine time that each pool has wasted since it last finished a task.
#[derive(Default)]
pub(super) struct WasteTracker {
    /// When the cloud last created a VM.
    pub(super) last_vm_created_at_ms: u64,
    /// By pool index. A run has at most two pools.
    pools: [PoolWaste; 2],
    /// The time up to which waste has been added to `pools`.
    updated_at_ms: u64,
}

#[derive(Clone, Copy, Default)]
struct PoolWaste {
    /// When the pool last finished a task.
    last_task_finished_at_ms: u64,
    /// The machine time of *idle* VMs. While a pool runs no job, all VMs above its minimum size
    /// count as idle.
    wasted_ms: u64,
    /// The largest number of idle VMs at one time.
    idle_vms_peak: u64,
    /// Whether the cluster has raised an alarm for the pool since the pool last finished a task.
    was_alarm_raised: bool,
}

impl World {
    /// Adds the machine time wasted since the last event, and checks its limit. Only time after the
    /// last fault counts, since a cluster without a leader or a provider can neither delete VMs nor
    /// raise an alarm.
    pub(super) fn update_and_check_waste(&mut self) {
        let elapsed_ms = self.now_ms.saturating_sub(self.waste.updated_at_ms.max(FAULTS_END_AT_MS));
        self.waste.updated_at_ms = self.now_ms;
        if elapsed_ms == 0 {
            return;
        }
        for pool_index in 0..self.pool_ids.len() {
            let idle_vm_count = self.count_idle_vms_and_check_deletions(pool_index);
            let has_alarm = self.has_alarm(self.pool_ids[pool_index]);
            let waste = &mut self.waste.pools[pool_index];
            waste.wasted_ms += idle_vm_count * elapsed_ms;
            waste.idle_vms_peak = waste.idle_vms_peak.max(idle_vm_count);
            waste.was_alarm_raised |= has_alarm;
            // A *period* is the time that a pool may go without a job before its circuit breaker
            // opens.
            let waste_per_period_max_ms = waste.idle_vms_peak
                * (self.scenario.pools[pool_index].jobless_ms_max() + DETECTION_SLACK_MS);
            // After an alarm, the pool may waste that much again after each pause of its circuit
            // breaker.
            let period_count =
                if waste.was_alarm_raised { u64::from(BREAKER_PAUSES_MAX) + 1 } else { 1 };
            if waste.wasted_ms > period_count * waste_per_period_max_ms {
                let message = format!(
                    "pool{pool_index} has spent {} machine-minutes without a job; alarm: {}",
                    waste.wasted_ms / MINUTE_MS,
                    waste.was_alarm_raised
                );
                self.record_violation("waste_bounded", message);
            }
        }
    }

    /// Records that the cloud has created a VM. That is a violation if its pool has finished no
    /// task for `WITHOUT_FINISHED_TASK_MS_MAX`.
    pub(super) fn on_vm_created(&mut self, vm_name: &str) {
        self.waste.last_vm_created_at_ms = self.now_ms;
        let pool_index = pool_index_of(vm_name);
        if self.now_ms
            > self.waste.pools[pool_index].last_task_finished_at_ms.max(FAULTS_END_AT_MS)
                + WITHOUT_FINISHED_TASK_MS_MAX
        {
            self.record_violation(
                "waste_bounded",
                format!("pool{pool_index} still creates VMs: {vm_name}"),
            );
        }
    }

    /// Records that a task has finished on a VM, which resets its pool's waste.
    pub(super) fn record_task_finished(&mut self, vm_index: usize) {
        let pool_index = pool_index_of(&self.cloud.vms[vm_index].vm_ref.name);
        self.waste.pools[pool_index] =
            PoolWaste { last_task_finished_at_ms: self.now_ms, ..PoolWaste::default() };
    }

    /// Checks that an accepted order was within all budgets. The cluster checks budgets only every
    /// `BUDGET_REVIEW_INTERVAL_MS`, so a budget may be exceeded by the cost of that interval.
    pub(super) fn check_budgets(&mut self, order: &Order) {
        // Allows for machines that were billed recently, but are already deleted.
        const DELETED_MACHINES_MARGIN: u64 = 16;
        let state = &self.state;
        let machines_with_margin =
            state.machine_index.not_deleted.len() as u64 + DELETED_MACHINES_MARGIN;
        let slack_micros = machines_with_margin * HOURLY_PRICE_MICROS * BUDGET_REVIEW_INTERVAL_MS
            / (60 * MINUTE_MS);
        let spent_by_budget =
            state.spent_by_budget(&state.costs_at(state.clock), state.clock.wall_ms);
        let exceeded_budget = state.spending.budgets.iter().find(|(key, budget)| {
            let applies = match key.scope {
                BudgetScope::Pool(pool) => pool == order.pool,
                BudgetScope::Workspace(workspace) => Some(workspace) == order.workspace,
            };
            applies
                && spent_by_budget[*key].cost_micros > budget.settings.limit_micros + slack_micros
        });
        if let Some((key, _)) = exceeded_budget {
            self.record_violation(
                "budget_respected",
                format!("{key:?} has spent {:?}", spent_by_budget[key]),
            );
        }
    }

    /// Checks that the rows of the cost report add up to the time and cost of all machines.
    pub(super) fn check_costs(&mut self) {
        let state = &self.state;
        let pool_times = self.pool_ids.iter().map(|pool| state.machine_time(*pool, state.now_ms()));
        let machines_total = pool_times.fold(MachineTime::default(), MachineTime::plus);
        let costs = state.costs_at(state.clock);
        // `UNDATED_DAY` precedes all other days, so this selects all rows.
        let row_times = costs.rows_since(UNDATED_DAY).map(|(_, cost)| cost.time);
        let rows_total = row_times.fold(MachineTime::default(), MachineTime::plus);
        if rows_total != machines_total {
            self.record_violation(
                "costs_add_up",
                format!("the report has {rows_total:?}, the machines {machines_total:?}"),
            );
        }
    }

    /// If any of a pool's VMs runs a job, returns 0 and checks nothing. Otherwise counts the pool's
    /// billed VMs above its minimum size, and records a violation if an overdue deletion has raised
    /// no alarm.
    ///
    /// VMs that a restore removed from the state, or that are being deleted, do not count. If the
    /// cluster does not know a VM or cannot delete it, it can do no more than report that VM.
    fn count_idle_vms_and_check_deletions(&mut self, pool_index: usize) -> u64 {
        let mut idle_count: u64 = 0;
        let mut unreported_stuck_deletion = None;
        for vm in
            self.cloud.vms.iter().filter(|vm| vm.is_running() && vm.cluster == self.cluster_id)
        {
            let machine = self.state.machine_named(&vm.vm_ref.name).map(|(_, machine)| machine);
            let Some(machine) = machine.filter(|machine| machine.pool == self.pool_ids[pool_index])
            else {
                continue;
            };
            if machine.phase == MachinePhase::Deleting {
                let is_overdue =
                    machine.phase_since_ms + DELETION_TIMEOUT_MS + MINUTE_MS < self.cluster_ms();
                if is_overdue && !self.has_alarm(machine.pool) {
                    unreported_stuck_deletion = Some(machine.name.clone());
                }
            } else if vm.guest.is_running_job() {
                return 0;
            } else {
                idle_count += 1;
            }
        }
        if let Some(name) = unreported_stuck_deletion {
            self.record_violation(
                "waste_bounded",
                format!("{name} is not deleted, without an alarm"),
            );
        }
        idle_count.saturating_sub(self.scenario.pools[pool_index].machines_min.into())
    }

    /// Whether the cluster's status reports a reason why a pool wastes machine time.
    fn has_alarm(&self, pool_id: PoolId) -> bool {
        let state = &self.state;
        let pool = &state.managed_pools[pool_id];
        let mut shapes = pool.settings.shapes.iter();
        pool.is_breaker_tripped()
            || state.waiting_failed_gangs(pool_id).any(|gang| gang.pause_count > 0)
            || state
                .machines_of(pool_id)
                .any(|(_, machine)| machine.is_deletion_stuck(self.cluster_ms()))
            || shapes.any(|shape| state.missing_gpus(pool_id, &shape.name).is_some())
    }
}

/// The index of a VM's pool. A VM's name starts with that of its pool, `pool0` or `pool1`.
fn pool_index_of(vm_name: &str) -> usize {
    usize::from(vm_name.starts_with("pool1"))
}
