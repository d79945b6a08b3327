//! Queries about costs and budgets. A [`MachineTime`] holds both the time that machines ran and
//! what that time cost.

use super::State;
use crate::command::Stamp;
use crate::mutant;
use crate::provision::{
    BudgetKey, BudgetLevel, BudgetPeriod, BudgetScope, Cost, CostKey, CostTable, Machine,
    MachineTime, Meter, day_of, split_by_day,
};
use std::collections::BTreeMap;
use yard_common::id::{PoolId, WorkspaceId};

impl State {
    /// The costs up to `now`. A machine's *meter* records its cost periodically; the result also
    /// includes the cost that each machine has accrued since its meter was last advanced.
    #[must_use]
    pub fn costs_at(&self, now: Stamp) -> CostTable {
        let mut costs = self.spending.costs.clone();
        for ((_, id), ()) in self.machine_index.not_deleted.iter() {
            let machine = &self.machines[*id];
            let Some(mut meter) = machine.meter.clone() else { continue };
            let unmetered_ms = now.cluster_ms.saturating_sub(meter.metered_until_ms);
            for (key, time_and_cost) in
                self.advance_meter(machine, &mut meter, unmetered_ms, now.wall_ms)
            {
                costs.add(key, Cost { time: time_and_cost, outage_ms: 0 });
            }
        }
        costs
    }

    /// For each budget, the machine time and cost of its pool or workspace, in the budget period
    /// that contains `wall_ms`.
    #[must_use]
    pub fn spent_by_budget(
        &self,
        costs: &CostTable,
        wall_ms: u64,
    ) -> BTreeMap<BudgetKey, MachineTime> {
        let keys = self.spending.budgets.iter().map(|(key, _)| *key);
        let mut spent_by_key: BTreeMap<_, _> =
            keys.map(|key| (key, MachineTime::default())).collect();
        for period in BudgetPeriod::ALL {
            let days = period.days(day_of(wall_ms));
            for (cost_key, cost) in
                costs.rows_since(days.start).take_while(|(cost_key, _)| cost_key.day < days.end)
            {
                let pool = self.pools.find(&cost_key.pool).map(BudgetScope::Pool);
                let workspace =
                    self.workspaces.find(&cost_key.workspace).map(BudgetScope::Workspace);
                for scope in pool.into_iter().chain(workspace) {
                    if let Some(sum) = spent_by_key.get_mut(&BudgetKey { scope, period }) {
                        *sum = sum.plus(cost.time);
                    }
                }
            }
        }
        spent_by_key
    }

    /// The exhausted budget that keeps a pool from ordering machines, either at all or for this
    /// workspace. If there are several, returns the one with the longest period. A workspace's
    /// budget does not apply to pools without a price.
    #[must_use]
    pub fn exhausted_budget(
        &self,
        pool: PoolId,
        workspace: Option<WorkspaceId>,
    ) -> Option<BudgetKey> {
        let budgets = &self.spending.budgets;
        if budgets.is_empty() || mutant!("budget_ignored") {
            return None;
        }
        let is_priced = self.managed_pools.get(&pool)?.settings.is_priced();
        let workspace_scope = workspace.filter(|_| is_priced).map(BudgetScope::Workspace);
        let scopes = [Some(BudgetScope::Pool(pool)), workspace_scope].into_iter().flatten();
        scopes
            .flat_map(|scope| BudgetPeriod::ALL.map(|period| BudgetKey { scope, period }))
            .filter(|key| {
                budgets.get(key).is_some_and(|budget| budget.level == BudgetLevel::Exhausted)
            })
            .max_by_key(|key| key.period)
    }

    /// Advances a machine's meter by a period of `duration_ms` that ends at `end_wall_ms`. Returns
    /// the machine time and cost that this adds for each day and workspace.
    pub(crate) fn advance_meter(
        &self,
        machine: &Machine,
        meter: &mut Meter,
        duration_ms: u64,
        end_wall_ms: u64,
    ) -> Vec<(CostKey, MachineTime)> {
        let pool_name = &self.pools[machine.pool].name;
        let mut increments = Vec::new();
        for (day, part_ms) in split_by_day(duration_ms, end_wall_ms) {
            let meter_increase = meter.advance(machine.hourly_price_micros, part_ms);
            for (workspace_id, time_and_cost) in meter.divide_among_payers(meter_increase) {
                let workspace = workspace_id.and_then(|id| self.workspaces.get(id));
                let workspace_name =
                    workspace.map(|workspace| workspace.name.clone()).unwrap_or_default();
                if time_and_cost != MachineTime::default() {
                    increments.push((
                        CostKey { day, pool: pool_name.clone(), workspace: workspace_name },
                        time_and_cost,
                    ));
                }
            }
        }
        increments
    }
}
