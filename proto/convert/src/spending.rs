//! Converts budgets, and builds the cost report.

use crate::config::pool_name;
use crate::{FromProtoEnum, ToProto};
use std::collections::BTreeMap;
use yard_core::command::Stamp;
use yard_core::provision::{
    BudgetChange, BudgetKey, BudgetPeriod, BudgetScope, Cost, CostKey, DAY_MS, MachineTime,
    UNDATED_DAY, day_of,
};
use yard_core::state::State;
use yard_proto::convert::ConvertError;
use yard_proto::v1;

/// Converts a budget's key, and replaces the id of its pool or workspace with the name.
fn budget_key_to_proto(state: &State, key: BudgetKey) -> v1::BudgetKey {
    let mut message = v1::BudgetKey { period: key.period.to_proto().into(), ..Default::default() };
    match key.scope {
        BudgetScope::Pool(id) => message.pool = pool_name(state, id),
        BudgetScope::Workspace(id) => {
            let workspace = state.workspaces.get(id);
            message.workspace =
                workspace.map(|workspace| workspace.name.to_string()).unwrap_or_default();
        }
    }
    message
}

/// Converts a budget, but leaves `spent` unset, since it is expensive to compute. Returns `None` if
/// there is no such budget.
#[must_use]
pub fn budget_to_proto(state: &State, key: BudgetKey, now_wall_ms: u64) -> Option<v1::Budget> {
    let budget = state.spending.budgets.get(&key)?;
    let settings = &budget.settings;
    let mut undelivered_alerts = state.spending.alerts.iter().map(|(_, alert)| alert);
    Some(v1::Budget {
        key: Some(budget_key_to_proto(state, key)),
        settings: Some(v1::BudgetSettings {
            limit_micros: settings.limit_micros,
            warn_percent: settings.warn_percent,
            stops_jobs: settings.stops_jobs,
            webhook: settings.webhook.as_deref().unwrap_or_default().into(),
        }),
        level: budget.level.to_proto().into(),
        spent: None,
        period_end_wall_ms: key.period.end_wall_ms(now_wall_ms),
        // When the oldest undelivered alert of this budget was raised.
        undelivered_wall_ms: undelivered_alerts
            .find(|alert| alert.change.key == key)
            .map(|alert| alert.wall_ms),
        delivery_failure: budget.delivery_failure.as_deref().unwrap_or_default().into(),
    })
}

/// Converts the budgets for whose scope `include_scope` returns true, with their spending up to
/// `now`.
#[must_use]
pub fn budgets_with_spending(
    state: &State,
    now: Stamp,
    include_scope: impl Fn(BudgetScope) -> bool,
) -> Vec<v1::Budget> {
    if !state.spending.budgets.iter().any(|(key, _)| include_scope(key.scope)) {
        return Vec::new();
    }
    let spent_by_budget = state.spent_by_budget(&state.costs_at(now), now.wall_ms);
    let with_spending = |(key, spent): (BudgetKey, MachineTime)| {
        Some(v1::Budget {
            spent: Some(spent.to_proto()),
            ..budget_to_proto(state, key, now.wall_ms)?
        })
    };
    spent_by_budget
        .into_iter()
        .filter(|(key, _)| include_scope(key.scope))
        .filter_map(with_spending)
        .collect()
}

/// Converts the event for a change of a budget's level (ok, warning or exhausted).
#[must_use]
pub fn budget_change_to_proto(state: &State, change: &BudgetChange) -> v1::BudgetChanged {
    v1::BudgetChanged {
        key: Some(budget_key_to_proto(state, change.key)),
        level: change.level.to_proto().into(),
        spent_micros: change.spent_micros,
        limit_micros: change.limit_micros,
    }
}

/// Returns the period in a budget's key.
///
/// # Errors
/// If the period is unspecified or unknown.
pub fn budget_period(key: &v1::BudgetKey) -> Result<BudgetPeriod, ConvertError> {
    BudgetPeriod::from_number("key.period", key.period)
}

/// Sums the costs up to `now` that match `request`, and for which `is_visible` returns true.
#[must_use]
pub fn cost_report(
    state: &State,
    now: Stamp,
    request: &v1::GetCostsRequest,
    is_visible: impl Fn(&CostKey) -> bool,
) -> v1::GetCostsResponse {
    let first_day = day_of(request.since_wall_ms);
    let until_wall_ms = request.until_wall_ms.unwrap_or(u64::MAX).min(now.wall_ms + 1);
    let last_day = day_of(until_wall_ms.saturating_sub(1));
    let matches_request = |key: &CostKey| {
        (request.pool.is_empty() || *key.pool == *request.pool)
            && (request.workspace.is_empty() || *key.workspace == *request.workspace)
    };
    let costs = state.costs_at(now);
    // Old daily costs are merged into one sum, whose day is `UNDATED_DAY`.
    let mut undated_time = MachineTime::default();
    let mut sums: BTreeMap<CostRowKey<'_>, Cost> = BTreeMap::new();
    for (key, cost) in
        costs.rows_since(UNDATED_DAY).filter(|(key, _)| matches_request(key) && is_visible(key))
    {
        if key.day == UNDATED_DAY {
            undated_time = undated_time.plus(cost.time);
        } else if (first_day..=last_day).contains(&key.day) {
            let sum = sums.entry(CostRowKey::new(key, request)).or_default();
            *sum = sum.plus(*cost);
        }
    }
    let to_row = |(key, cost): (CostRowKey<'_>, Cost)| v1::CostRow {
        period_wall_ms: key.first_day.map(|day| u64::from(day) * DAY_MS),
        pool: key.pool.into(),
        workspace: key.workspace.into(),
        time: Some(cost.time.to_proto()),
        outage_ms: cost.outage_ms,
    };
    v1::GetCostsResponse {
        rows: sums.into_iter().map(to_row).collect(),
        since_wall_ms: u64::from(first_day) * DAY_MS,
        until_wall_ms: ((u64::from(last_day) + 1) * DAY_MS).min(now.wall_ms),
        undated: Some(undated_time.to_proto()),
        // `partial` marks a report that covers only the user's workspaces. Setting it is up to the
        // caller.
        partial: false,
    }
}

/// The key by which a report groups costs. Fields that the request does not group by are empty.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CostRowKey<'a> {
    /// The day, or the first day of the month, in days since 1970.
    first_day: Option<u32>,
    pool: &'a str,
    workspace: &'a str,
}

impl<'a> CostRowKey<'a> {
    fn new(key: &'a CostKey, request: &v1::GetCostsRequest) -> CostRowKey<'a> {
        let is_grouped_by = |group: v1::CostGroup| request.groups.contains(&group.into());
        let first_day_of_month =
            || is_grouped_by(v1::CostGroup::Month).then(|| BudgetPeriod::Month.days(key.day).start);
        CostRowKey {
            first_day: is_grouped_by(v1::CostGroup::Day)
                .then_some(key.day)
                .or_else(first_day_of_month),
            pool: if is_grouped_by(v1::CostGroup::Pool) { &key.pool } else { "" },
            workspace: if is_grouped_by(v1::CostGroup::Workspace) { &key.workspace } else { "" },
        }
    }
}
