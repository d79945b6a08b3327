//! The rules about money. The cloud, not the state, says which VMs are paid for and run jobs.

use super::scenario::{CALM_MS, MINUTE, PRICE_MICROS};
use super::world::World;
use yard_common::id::PoolId;
use yard_core::limits::{BREAKER_PAUSES_MAX, BUDGET_REVIEW_MS, DELETION_MS_MAX};
use yard_core::provision::{BudgetScope, MachinePhase, MachineTime, Order, UNDATED};

/// How late the cluster may notice that a limit has passed: reviews are periodic, and only sample
/// the machines.
const SLACK_MS: u64 = 30 * MINUTE;
/// A pool that creates VMs for so long without finishing a task has not stopped.
const STOP_MS: u64 = 24 * 60 * MINUTE;

/// What each pool has spent since it last finished a task.
#[derive(Default)]
pub(super) struct Bill {
    /// When the cloud last created a VM.
    pub(super) last_created_ms: u64,
    accounts: [Account; 2],
    /// Up to when the accounts are complete.
    until_ms: u64,
}

#[derive(Clone, Copy, Default)]
struct Account {
    /// When the pool last finished a task.
    progress_ms: u64,
    /// The time of its VMs above its minimum, while it ran no job.
    wasted_ms: u64,
    /// The most such VMs at one time.
    peak: u64,
    has_alarmed: bool,
}

impl World {
    /// Charges the time since the last event, and checks the bounds. They hold from the last
    /// fault on: a cluster without a leader or a provider can neither delete nor raise an alarm.
    pub(super) fn check_bill(&mut self) {
        let elapsed_ms = self.now_ms.saturating_sub(self.bill.until_ms.max(CALM_MS));
        self.bill.until_ms = self.now_ms;
        if elapsed_ms == 0 {
            return;
        }
        for nth in 0..self.pools.len() {
            let idle_vms = self.idle_vms(nth);
            let has_alarm = self.has_alarm(self.pools[nth]);
            let account = &mut self.bill.accounts[nth];
            account.wasted_ms += idle_vms * elapsed_ms;
            account.peak = account.peak.max(idle_vms);
            account.has_alarmed |= has_alarm;
            let bound_ms = account.peak * (self.scenario.pools[nth].jobless_ms_max() + SLACK_MS);
            let rounds = if account.has_alarmed { u64::from(BREAKER_PAUSES_MAX) + 1 } else { 1 };
            if account.wasted_ms > rounds * bound_ms {
                let what = format!(
                    "pool{nth} has spent {} machine-minutes without a job; alarm: {}",
                    account.wasted_ms / MINUTE,
                    account.has_alarmed
                );
                self.break_rule("waste_bounded", what);
            }
        }
    }

    /// The cloud has created a VM with this name.
    pub(super) fn note_created(&mut self, name: &str) {
        self.bill.last_created_ms = self.now_ms;
        let nth = pool_of(name);
        if self.now_ms > self.bill.accounts[nth].progress_ms.max(CALM_MS) + STOP_MS {
            self.break_rule("waste_bounded", format!("pool{nth} still creates VMs: {name}"));
        }
    }

    /// A task has finished on a VM.
    pub(super) fn note_progress(&mut self, vm: usize) {
        let nth = pool_of(&self.cloud.vms[vm].key.name);
        self.bill.accounts[nth] = Account { progress_ms: self.now_ms, ..Account::default() };
    }

    /// Checks that an accepted order was within all budgets, apart from one review's delay.
    pub(super) fn check_budgets(&mut self, order: &Order) {
        let state = &self.state;
        let machines = state.machine_index.live.len() as u64 + 16;
        let slack_micros = machines * PRICE_MICROS * BUDGET_REVIEW_MS / (60 * MINUTE);
        let spent = state.spent_by_budget(&state.costs_at(state.clock), state.clock.wall_ms);
        let exceeded = state.spending.budgets.iter().find(|(key, budget)| {
            let applies = match key.scope {
                BudgetScope::Pool(pool) => pool == order.pool,
                BudgetScope::Workspace(workspace) => Some(workspace) == order.workspace,
            };
            applies && spent[*key].cost_micros > budget.settings.limit_micros + slack_micros
        });
        if let Some((key, _)) = exceeded {
            self.break_rule("budget_respected", format!("{key:?} has spent {:?}", spent[key]));
        }
    }

    /// Checks that the cost rows add up to the time and cost of all machines.
    pub(super) fn check_costs(&mut self) {
        let state = &self.state;
        let times = self.pools.iter().map(|pool| state.machine_time(*pool, state.now_ms()));
        let of_machines = times.fold(MachineTime::default(), MachineTime::plus);
        let costs = state.costs_at(state.clock);
        let rows = costs.since(UNDATED).map(|(_, cost)| cost.time);
        let of_rows = rows.fold(MachineTime::default(), MachineTime::plus);
        if of_rows != of_machines {
            self.break_rule("costs_add_up", format!("{of_rows:?}, but {of_machines:?}"));
        }
    }

    /// The VMs of a pool above its minimum that are paid for; 0 if one of them runs a job.
    /// VMs that the cluster has forgotten, or cannot delete, are left out: it can only report them.
    fn idle_vms(&mut self, nth: usize) -> u64 {
        let mut count: u64 = 0;
        let mut unreported = None;
        for vm in self.cloud.vms.iter().filter(|vm| vm.is_on() && vm.cluster == self.cluster) {
            let machine = self.state.machine_named(&vm.key.name).map(|(_, machine)| machine);
            let Some(machine) = machine.filter(|machine| machine.pool == self.pools[nth]) else {
                continue;
            };
            if machine.phase == MachinePhase::Deleting {
                let is_overdue = machine.phase_ms + DELETION_MS_MAX + MINUTE < self.cluster_ms();
                if is_overdue && !self.has_alarm(machine.pool) {
                    unreported = Some(machine.name.clone());
                }
            } else if vm.guest.runs_job() {
                return 0;
            } else {
                count += 1;
            }
        }
        if let Some(name) = unreported {
            self.break_rule("waste_bounded", format!("{name} is not deleted, without an alarm"));
        }
        count.saturating_sub(self.scenario.pools[nth].min.into())
    }

    /// Whether the cluster's status names a reason why a pool spends in vain.
    fn has_alarm(&self, id: PoolId) -> bool {
        let state = &self.state;
        let pool = &state.managed_pools[id];
        let mut shapes = pool.settings.shapes.iter();
        pool.is_failing()
            || state.waiting_failed_gangs(id).any(|gang| gang.pauses > 0)
            || state.machines_of(id).any(|(_, machine)| machine.is_undeleted(self.cluster_ms()))
            || shapes.any(|shape| state.missing_gpus(id, &shape.name).is_some())
    }
}

/// The number of a VM's pool, from its name.
fn pool_of(name: &str) -> usize {
    usize::from(name.starts_with("pool1"))
}
