//! Budgets and the cost report.

use crate::holder::pool_name;
use crate::{FromProtoEnum, ToProto};
use std::collections::BTreeMap;
use yard_core::command::Stamp;
use yard_core::provision::{
    BudgetChange, BudgetKey, BudgetPeriod, BudgetScope, Cost, CostKey, DAY_MS, MachineTime,
    UNDATED, day_of,
};
use yard_core::state::State;
use yard_proto::convert::ConvertError;
use yard_proto::v1;

/// A budget by the name of its pool or workspace.
fn budget_key(state: &State, key: BudgetKey) -> v1::BudgetKey {
    let mut message = v1::BudgetKey { period: key.period.to_proto().into(), ..Default::default() };
    match key.scope {
        BudgetScope::Pool(id) => message.pool = pool_name(state, id),
        BudgetScope::Workspace(id) => {
            let workspace = state.workspaces.get(id);
            message.workspace = workspace.map(|one| one.name.to_string()).unwrap_or_default();
        }
    }
    message
}

/// A budget without its spending, which takes longer to compute.
#[must_use]
pub fn budget(state: &State, key: BudgetKey, now_wall_ms: u64) -> Option<v1::Budget> {
    let budget = state.spending.budgets.get(&key)?;
    let settings = &budget.settings;
    let mut pending = state.spending.alerts.iter().map(|(_, alert)| alert);
    Some(v1::Budget {
        key: Some(budget_key(state, key)),
        settings: Some(v1::BudgetSettings {
            limit_micros: settings.limit_micros,
            warn_percent: settings.warn_percent,
            stops_jobs: settings.stops_jobs,
            webhook: settings.webhook.as_deref().unwrap_or_default().into(),
        }),
        level: budget.level.to_proto().into(),
        spent: None,
        period_end_wall_ms: key.period.end_wall_ms(now_wall_ms),
        undelivered_wall_ms: pending.find(|one| one.change.key == key).map(|one| one.wall_ms),
        delivery_failure: budget.delivery_failure.as_deref().unwrap_or_default().into(),
    })
}

/// The budgets whose scopes `is_wanted` accepts, with their spending up to `now`.
#[must_use]
pub fn budgets(
    state: &State,
    now: Stamp,
    is_wanted: impl Fn(BudgetScope) -> bool,
) -> Vec<v1::Budget> {
    if !state.spending.budgets.iter().any(|(key, _)| is_wanted(key.scope)) {
        return Vec::new();
    }
    let spent = state.spent_by_budget(&state.costs_at(now), now.wall_ms);
    let with_spending = |(key, spent): (BudgetKey, MachineTime)| {
        Some(v1::Budget { spent: Some(spent.to_proto()), ..budget(state, key, now.wall_ms)? })
    };
    spent.into_iter().filter(|(key, _)| is_wanted(key.scope)).filter_map(with_spending).collect()
}

/// The event of a budget that has reached another level.
#[must_use]
pub fn budget_change(state: &State, change: &BudgetChange) -> v1::BudgetChanged {
    v1::BudgetChanged {
        key: Some(budget_key(state, change.key)),
        level: change.level.to_proto().into(),
        spent_micros: change.spent_micros,
        limit_micros: change.limit_micros,
    }
}

/// The period of a budget.
///
/// # Errors
/// If it is unspecified or unknown.
pub fn budget_period(key: &v1::BudgetKey) -> Result<BudgetPeriod, ConvertError> {
    BudgetPeriod::from_number("key.period", key.period)
}

/// Sums the costs up to `now` that match a request, and whose rows `is_visible` accepts.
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
    let matches = |key: &CostKey| {
        (request.pool.is_empty() || *key.pool == *request.pool)
            && (request.workspace.is_empty() || *key.workspace == *request.workspace)
    };
    let costs = state.costs_at(now);
    let mut undated = MachineTime::default();
    let mut sums: BTreeMap<RowKey<'_>, Cost> = BTreeMap::new();
    for (key, cost) in costs.since(UNDATED).filter(|(key, _)| matches(key) && is_visible(key)) {
        if key.day == UNDATED {
            undated = undated.plus(cost.time);
        } else if (first_day..=last_day).contains(&key.day) {
            let sum = sums.entry(RowKey::of(key, request)).or_default();
            *sum = sum.plus(*cost);
        }
    }
    let row = |(key, cost): (RowKey<'_>, Cost)| v1::CostRow {
        period_wall_ms: key.first_day.map(|day| u64::from(day) * DAY_MS),
        pool: key.pool.into(),
        workspace: key.workspace.into(),
        time: Some(cost.time.to_proto()),
        outage_ms: cost.outage_ms,
    };
    v1::GetCostsResponse {
        rows: sums.into_iter().map(row).collect(),
        since_wall_ms: u64::from(first_day) * DAY_MS,
        until_wall_ms: ((u64::from(last_day) + 1) * DAY_MS).min(now.wall_ms),
        undated: Some(undated.to_proto()),
        partial: false,
    }
}

/// What distinguishes the rows of a report.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RowKey<'a> {
    first_day: Option<u32>,
    pool: &'a str,
    workspace: &'a str,
}

impl<'a> RowKey<'a> {
    fn of(key: &'a CostKey, request: &v1::GetCostsRequest) -> RowKey<'a> {
        let is_by = |group: v1::CostGroup| request.groups.contains(&group.into());
        let month = || is_by(v1::CostGroup::Month).then(|| BudgetPeriod::Month.days(key.day).start);
        RowKey {
            first_day: is_by(v1::CostGroup::Day).then_some(key.day).or_else(month),
            pool: if is_by(v1::CostGroup::Pool) { &key.pool } else { "" },
            workspace: if is_by(v1::CostGroup::Workspace) { &key.workspace } else { "" },
        }
    }
}
