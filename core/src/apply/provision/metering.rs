//! Meters the time and cost of machines, and runs the periodic review of spending.
//!
//! A machine's **meter** holds its cost so far, its activity, and its **payers**: the workspaces
//! that are charged for it. *Reading* a meter charges the time since the last reading to the cost
//! table, which has an entry per day, pool and workspace. That happens whenever the activity or the
//! payers change, and at each review. A machine is metered as long as it may exist: until the
//! provider confirms its deletion.

use crate::apply::Context;
use crate::command::Stamp;
use crate::limits::{BUDGET_REVIEW_INTERVAL_MS, OUTAGE_MS_MAX, SPENDING_REVIEW_INTERVAL_MS};
use crate::provision::{
    Cost, CostKey, Machine, MachineActivity, MachinePhase, Meter, Payer, UNDATED_DAY, Waste, day_of,
};
use crate::state::{Node, State, Timer};
use std::collections::BTreeMap;
use yard_common::id::{MachineId, PoolId, WorkspaceId};

/// The wall clocks of two leaders may differ by this much before the difference counts as an
/// outage.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;
/// The minimum interval between reviews is this value times the number of machines, which limits
/// the CPU time that reviews take.
const REVIEW_INTERVAL_MS_PER_MACHINE: u64 = 5;

impl State {
    /// Starts the meters when the feature level is raised to `BUDGETS`. Earlier costs are recorded
    /// without a date.
    pub(in crate::apply) fn begin_metering(&mut self, context: &Context) {
        let pools: Vec<PoolId> = self.managed_pools.iter().map(|(id, _)| *id).collect();
        for id in pools {
            self.managed_pools[id].waste = Some(Waste::default());
            let machine_time = self.machine_time(id, context.now_ms);
            let pool_name = self.pools[id].name.clone();
            if machine_time.total_ms > 0 {
                let no_workspace = "".into();
                let key = CostKey { day: UNDATED_DAY, pool: pool_name, workspace: no_workspace };
                self.spending.costs.add(key, Cost { time: machine_time, outage_ms: 0 });
            }
        }
        let to_wall_ms = |at_ms: u64| context.wall_ms.saturating_sub(context.now_ms - at_ms);
        for id in self.undeleted_machine_ids() {
            let machine = &mut self.machines[id];
            machine.meter = Some(Meter {
                metered_until_ms: context.now_ms,
                time: machine.time_and_cost(context.now_ms),
                has_passed_probation: machine.ready_at_ms.is_some(),
                ordered_wall_ms: to_wall_ms(machine.ordered_at_ms),
                created_wall_ms: machine.created_at_ms.map(to_wall_ms),
                ready_wall_ms: machine.ready_at_ms.map(to_wall_ms),
                ..Meter::default()
            });
            self.update_meter(context, id);
        }
        self.schedule_spending_review(context);
    }

    /// If a machine's activity or payers have changed, or the machine was deleted, reads its meter
    /// and then records the change in the meter.
    pub(super) fn update_meter(&mut self, context: &Context, id: MachineId) {
        let machine = &self.machines[id];
        let Some(meter) = machine.meter.as_ref().filter(|meter| meter.deleted_wall_ms.is_none())
        else {
            return;
        };
        let activity = activity_of(machine);
        let payers = self.payers_of(machine, meter, context.now_ms);
        if activity == meter.activity && payers == meter.payers && machine.may_exist() {
            return;
        }
        self.charge_elapsed_time(context, id);
        let machine = &mut self.machines[id];
        let wall_ms_if = |has_happened: bool| has_happened.then_some(context.wall_ms);
        let deleted_wall_ms = wall_ms_if(!machine.may_exist());
        let Some(meter) = &mut machine.meter else { return };
        meter.activity = activity;
        meter.payers = payers;
        meter.created_wall_ms =
            meter.created_wall_ms.or(wall_ms_if(machine.created_at_ms.is_some()));
        meter.ready_wall_ms = meter.ready_wall_ms.or(wall_ms_if(machine.ready_at_ms.is_some()));
        meter.deleted_wall_ms = deleted_wall_ms;
    }

    /// Reads all meters, enforces the budgets, and checks the pools for waste (spending that gets
    /// no work done). Then schedules the next review.
    pub(in crate::apply) fn review_spending(&mut self, context: &mut Context) {
        let is_review_scheduled = self.spending.next_review_at_ms.is_some();
        let last_review_at_ms =
            if is_review_scheduled { self.spending.reviewed_at.cluster_ms } else { context.now_ms };
        for id in self.undeleted_machine_ids() {
            self.charge_elapsed_time(context, id);
            self.update_meter(context, id);
        }
        self.spending.costs.compact(day_of(context.wall_ms));
        self.review_budgets(context);
        self.review_waste(context, context.now_ms - last_review_at_ms);
        if let Some(at_ms) = self.spending.next_review_at_ms.take() {
            self.timers.cancel(at_ms, Timer::SpendingReview);
        }
        self.schedule_spending_review(context);
    }

    /// Sets the timer of the next review, unless it is set or there is nothing to review.
    pub(super) fn schedule_spending_review(&mut self, context: &Context) {
        let machine_count = self.machine_index.not_deleted.len() as u64;
        let has_budgets = !self.spending.budgets.is_empty();
        let has_waste = || self.managed_pools.iter().any(|(_, pool)| pool.has_expiring_waste());
        let is_needed = machine_count > 0 || has_budgets || has_waste();
        if !is_needed || self.spending.next_review_at_ms.is_some() {
            return;
        }
        let interval_ms =
            if has_budgets { BUDGET_REVIEW_INTERVAL_MS } else { SPENDING_REVIEW_INTERVAL_MS };
        let review_at_ms =
            context.now_plus_ms(interval_ms.max(machine_count * REVIEW_INTERVAL_MS_PER_MACHINE));
        self.timers.set(review_at_ms, Timer::SpendingReview);
        self.spending.next_review_at_ms = Some(review_at_ms);
        // The next review measures the elapsed time from `reviewed_at`, so set it even if no review
        // has just run.
        self.spending.reviewed_at = Stamp { cluster_ms: context.now_ms, wall_ms: context.wall_ms };
    }

    /// Charges for an outage when a new leader starts. The cluster's time stands still while no
    /// coordinator runs, but VMs are billed, so the extra wall-clock time is added to their meters.
    pub(in crate::apply) fn meter_machines_for_outage(&mut self, context: &mut Context) {
        if self.spending.next_review_at_ms.is_none() {
            return;
        }
        let last_review = self.spending.reviewed_at;
        let wall_elapsed_ms = context.wall_ms.saturating_sub(last_review.wall_ms);
        let outage_ms = wall_elapsed_ms.saturating_sub(context.now_ms - last_review.cluster_ms);
        if outage_ms < CLOCK_SKEW_MS_MAX {
            return;
        }
        let outage_start_wall_ms = context.wall_ms - outage_ms;
        for id in self.undeleted_machine_ids() {
            self.charge_elapsed_time_until(id, context.now_ms, outage_start_wall_ms);
            let is_outage = true;
            self.charge_machine_time(id, outage_ms.min(OUTAGE_MS_MAX), context.wall_ms, is_outage);
        }
        self.review_spending(context);
    }

    fn undeleted_machine_ids(&self) -> Vec<MachineId> {
        self.machine_index.not_deleted.iter().map(|((_, id), ())| *id).collect()
    }

    /// Reads a machine's meter: charges the time since its last reading.
    fn charge_elapsed_time(&mut self, context: &Context, id: MachineId) {
        self.charge_elapsed_time_until(id, context.now_ms, context.wall_ms);
    }

    /// Charges the time from a meter's last reading until `now_ms`, as a period that ends at
    /// `wall_ms`.
    fn charge_elapsed_time_until(&mut self, id: MachineId, now_ms: u64, wall_ms: u64) {
        let Some(meter) = &mut self.machines[id].meter else { return };
        let elapsed_ms = now_ms - meter.metered_until_ms;
        meter.metered_until_ms = now_ms;
        let is_outage = false;
        self.charge_machine_time(id, elapsed_ms, wall_ms, is_outage);
    }

    /// Adds a period of `duration_ms`, which ends at `end_wall_ms`, to a machine's meter and to the
    /// cost table.
    fn charge_machine_time(
        &mut self,
        id: MachineId,
        duration_ms: u64,
        end_wall_ms: u64,
        is_outage: bool,
    ) {
        let Some(mut meter) = self.machines[id].meter.take() else { return };
        for (key, machine_time) in
            self.advance_meter(&self.machines[id], &mut meter, duration_ms, end_wall_ms)
        {
            let outage_ms = if is_outage { machine_time.total_ms } else { 0 };
            self.spending.costs.add(key, Cost { time: machine_time, outage_ms });
        }
        self.machines[id].meter = Some(meter);
    }

    /// The workspaces that pay for a machine: those that use it now. If none does, the workspaces
    /// that ordered it or used it last keep paying until the pool's idle timeout; after that, no
    /// workspace pays.
    fn payers_of(&self, machine: &Machine, meter: &Meter, now_ms: u64) -> Vec<Payer> {
        let node = machine.node.and_then(|id| self.nodes.get(id));
        let current_payers =
            node.map(|node| self.workspaces_using(node, machine)).unwrap_or_default();
        if !current_payers.is_empty() {
            return current_payers;
        }
        let settings = &self.managed_pools[machine.pool].settings;
        // A pool of a fixed size would keep the machine anyway, so no workspace pays for its idle
        // time.
        let idle_timeout_ms = if settings.machines_min == settings.machines_max {
            0
        } else {
            settings.idle_timeout_ms
        };
        let is_past_idle_timeout = machine.phase == MachinePhase::Joined
            && machine.idle_since_ms.is_some_and(|since_ms| since_ms + idle_timeout_ms <= now_ms);
        if is_past_idle_timeout { Vec::new() } else { meter.payers.clone() }
    }

    /// The workspaces with attempts on a node, weighted by how much of it they hold.
    fn workspaces_using(&self, node: &Node, machine: &Machine) -> Vec<Payer> {
        let mut weights: BTreeMap<WorkspaceId, u64> = BTreeMap::new();
        for id in node.allocations.iter().map(|(id, ())| id).chain(node.spare_of.iter().flatten()) {
            let allocation = &self.allocations[*id];
            let assignments = allocation
                .assignments
                .iter()
                .filter(|assignment| Some(assignment.node) == machine.node);
            let permille: u64 =
                assignments.map(|assignment| node.permille_used_by(assignment)).sum();
            *weights.entry(self.jobs[allocation.job].workspace).or_default() += permille.max(1);
        }
        // Give a sole payer a constant weight: its weight does not matter, and each change of it
        // would cause a meter reading.
        let is_shared = weights.len() > 1;
        let to_payer =
            |(workspace, weight)| Payer { workspace, weight: if is_shared { weight } else { 1 } };
        weights.into_iter().map(to_payer).collect()
    }
}

fn activity_of(machine: &Machine) -> MachineActivity {
    if machine.created_at_ms.is_none() || !machine.may_exist() {
        MachineActivity::Absent
    } else if machine.busy_since_ms.is_some() {
        MachineActivity::Busy
    } else if machine.ready_at_ms.is_none() {
        MachineActivity::Booting
    } else {
        MachineActivity::Idle
    }
}
