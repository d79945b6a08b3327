//! Sets budgets, compares them with the costs, and stops the work that an exhausted budget forbids.

use crate::apply::Context;
use crate::apply::recall::RecallScope;
use crate::apply::validation::{check_max_bytes, check_name, check_range};
use crate::command::{Object, Rejection, Reply};
use crate::detail;
use crate::event::Event;
use crate::limits::{BUDGET_ALERTS_MAX, REASON_BYTES_MAX};
use crate::provision::{
    Budget, BudgetAlert, BudgetChange, BudgetKey, BudgetLevel, BudgetPeriod, BudgetScope,
    BudgetSettings,
};
use crate::state::State;
use yard_common::ExitCause;
use yard_common::id::AllocationId;

impl State {
    /// Sets a budget, or removes it if `settings` is `None`.
    pub(super) fn set_budget(
        &mut self,
        context: &mut Context,
        key: BudgetKey,
        settings: Option<&BudgetSettings>,
    ) -> Result<Reply, Rejection> {
        self.check_budget_scope(key.scope)?;
        let old_level = self.spending.budgets.get(&key).map(|budget| budget.level);
        if let Some(settings) = settings {
            check_range("warn_percent", settings.warn_percent, 1, 100)?;
            if let Some(webhook) = &settings.webhook {
                check_name(self.feature_level, "webhook", webhook)?;
            }
            let level = old_level.unwrap_or(BudgetLevel::Ok);
            let budget = Budget { settings: settings.clone(), level, delivery_failure: None };
            self.spending.budgets.insert(key, budget);
        } else if old_level.is_some() {
            self.remove_budget(key);
        } else {
            return Err(Rejection::NotFound(Object::ConfigEntry));
        }
        context.emit_changed(key.scope.object());
        self.review_spending(context);
        Ok(Reply::Done)
    }

    /// Removes the budgets of a pool or a workspace that is being removed.
    pub(in crate::apply) fn remove_budgets(&mut self, scope: BudgetScope) {
        for period in BudgetPeriod::ALL {
            self.remove_budget(BudgetKey { scope, period });
        }
    }

    /// Removes an alert once the portal has tried to deliver it. `failure` says why the delivery
    /// failed, and is `None` if it succeeded.
    pub(super) fn acknowledge_alert(
        &mut self,
        alert_number: u64,
        failure: Option<&str>,
    ) -> Result<Reply, Rejection> {
        check_max_bytes("failure", failure.unwrap_or_default().as_bytes(), REASON_BYTES_MAX)?;
        if let Some(alert) = self.spending.alerts.remove(&alert_number)
            && let Some(budget) = self.spending.budgets.get_mut(&alert.change.key)
        {
            budget.delivery_failure = failure.map(Box::from);
        }
        Ok(Reply::Done)
    }

    /// Updates the level of each budget, such as `Warning` or `Exhausted`, and enforces the
    /// exhausted ones. The caller must first update the costs, by reading the meters of all
    /// machines.
    pub(super) fn review_budgets(&mut self, context: &mut Context) {
        if self.spending.budgets.is_empty() {
            return;
        }
        for (key, spent) in self.spent_by_budget(&self.spending.costs, context.wall_ms) {
            let Some(budget) = self.spending.budgets.get(&key) else { continue };
            let level = budget.settings.level_at(spent.cost_micros);
            let stops_jobs = budget.settings.stops_jobs;
            if level != budget.level {
                let change = BudgetChange {
                    key,
                    level,
                    spent_micros: spent.cost_micros,
                    limit_micros: budget.settings.limit_micros,
                };
                self.change_budget_level(context, change);
            }
            if level == BudgetLevel::Exhausted {
                self.enforce_budget(context, key.scope, stops_jobs);
            }
        }
    }

    fn check_budget_scope(&self, scope: BudgetScope) -> Result<(), Rejection> {
        match scope {
            BudgetScope::Pool(id) if self.managed_pools.contains(&id) => Ok(()),
            BudgetScope::Workspace(id) if self.workspaces.get(id).is_some() => Ok(()),
            BudgetScope::Pool(id) if self.pools.get(id).is_some() => {
                Err(Rejection::WrongState(Object::Pool(id), detail::budget_needs_provider()))
            }
            BudgetScope::Pool(_) | BudgetScope::Workspace(_) => {
                Err(Rejection::NotFound(scope.object()))
            }
        }
    }

    fn remove_budget(&mut self, key: BudgetKey) {
        if self.spending.budgets.remove(&key).is_none() {
            return;
        }
        let alerts = &mut self.spending.alerts;
        let budget_alerts = alerts.iter().filter(|(_, alert)| alert.change.key == key);
        for number in budget_alerts.map(|(number, _)| *number).collect::<Vec<_>>() {
            alerts.remove(&number);
        }
    }

    /// Sets a budget's new level. If the level has risen and the budget has a webhook, queues an
    /// alert.
    fn change_budget_level(&mut self, context: &mut Context, change: BudgetChange) {
        context.events.push(Event::BudgetLevelChanged(change));
        let spending = &mut self.spending;
        let Some(budget) = spending.budgets.get_mut(&change.key) else { return };
        let has_risen = change.level > budget.level;
        budget.level = change.level;
        let Some(webhook) = budget.settings.webhook.clone().filter(|_| has_risen) else { return };
        spending.last_alert_number += 1;
        let alert = BudgetAlert { change, webhook, wall_ms: context.wall_ms };
        spending.alerts.insert(spending.last_alert_number, alert);
        if spending.alerts.len() > BUDGET_ALERTS_MAX
            && let Some(oldest_number) = spending.alerts.first().map(|(number, _)| *number)
        {
            spending.alerts.remove(&oldest_number);
        }
    }

    /// Enforces an exhausted budget. With `stops_jobs`, requeues the attempts that are charged to
    /// it. Otherwise only takes back the array tasks that wait behind another task in a chain.
    fn enforce_budget(&mut self, context: &mut Context, scope: BudgetScope, stops_jobs: bool) {
        for id in self.allocations_charged_to(scope) {
            if stops_jobs {
                self.begin_stop(context, id, ExitCause::Requeued);
            } else {
                self.recall_tasks(context, id, RecallScope::BehindCurrent);
            }
        }
    }

    /// The allocations whose costs count toward a budget's scope, and that are not stopping. For a
    /// workspace, only allocations in managed pools with prices count.
    fn allocations_charged_to(&self, scope: BudgetScope) -> Vec<AllocationId> {
        let allocations = self.allocations.iter().filter(|(_, it)| it.holds_resources());
        let active_allocations = allocations.filter(|(_, it)| it.stop_cause.is_none());
        let allocations_in_scope = active_allocations.filter(|(_, allocation)| {
            // All nodes of a gang are in one pool, so any of them gives the pool.
            let node = allocation
                .assignments
                .iter()
                .find_map(|assignment| self.nodes.get(assignment.node));
            let Some(pool) = node.map(|node| node.pool) else { return false };
            match scope {
                BudgetScope::Pool(id) => pool == id,
                BudgetScope::Workspace(id) => {
                    self.jobs[allocation.job].workspace == id
                        && self
                            .managed_pools
                            .get(&pool)
                            .is_some_and(|managed_pool| managed_pool.settings.is_priced())
                }
            }
        });
        allocations_in_scope.map(|(id, _)| id).collect()
    }
}
