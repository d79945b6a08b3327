//! Validates a user's changes to a pool's budgets, and converts them for the API.

use super::changes::{PoolChanges, invalid_field, parse_micros};
use crate::error::Result;
use schemars::JsonSchema;
use serde::Deserialize;
use yard_common::name::is_name;
use yard_proto::v1::{self, BudgetPeriod};
use yard_sdk::money;

/// Each budget period, with the name of the field of `PoolChanges` that changes its budget.
pub(crate) const PERIODS: [(BudgetPeriod, &str); 2] =
    [(BudgetPeriod::Day, "daily_budget"), (BudgetPeriod::Month, "monthly_budget")];

/// A new budget, or changes to an existing one. An absent field keeps its value.
#[derive(Debug, Default, PartialEq, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct BudgetChanges {
    /// The limit in the currency of the pool's prices, such as `200`. Empty removes the budget.
    pub(crate) limit: Option<String>,
    /// The percentage of the limit at which to warn; 80 by default.
    #[schemars(range(min = 1, max = 100))]
    pub(crate) warn_percent: Option<u32>,
    /// Whether running jobs are stopped and requeued at the limit. By default, they finish.
    pub(crate) stops_jobs: Option<bool>,
    /// The portal's webhook that is notified at the warning and at the limit; empty for none.
    pub(crate) webhook: Option<String>,
}

pub(crate) fn budget_of(pool: &v1::Pool, period: BudgetPeriod) -> Option<&v1::Budget> {
    let mut budgets = pool.managed.iter().flat_map(|managed| &managed.budgets);
    budgets.find(|budget| budget.key.as_ref().is_some_and(|key| key.period() == period))
}

fn has_any_price(settings: &v1::Provisioning) -> bool {
    let has_price =
        |shape: &v1::ShapeChoice| shape.price_micros() > 0 || shape.fallback_price_micros() > 0;
    settings.shapes.iter().any(has_price)
}

/// The update of each budget in [`PERIODS`], if it changes. `provisioning` has the pool's new
/// settings.
pub(super) fn updates(
    pool: &v1::Pool,
    changes: &PoolChanges,
    provisioning: Option<&v1::Provisioning>,
) -> Result<[Option<v1::BudgetUpdate>; 2]> {
    let mut updates = [None, None];
    for (index, changes) in [&changes.daily_budget, &changes.monthly_budget].into_iter().enumerate()
    {
        let Some(changes) = changes else { continue };
        let (period, field) = PERIODS[index];
        let current = budget_of(pool, period).and_then(|budget| budget.settings.as_ref());
        let settings = changes.apply(field, current)?;
        updates[index] = (settings.as_ref() != current).then_some(v1::BudgetUpdate { settings });
    }
    let sets_budget = updates.iter().flatten().any(|update| update.settings.is_some());
    if sets_budget && !provisioning.is_some_and(has_any_price) {
        let reason = "without a price, the pool would never reach its budget";
        let fix = "give the price of one VM-hour";
        return Err(invalid_field("price", /* value */ "", reason, fix));
    }
    Ok(updates)
}

impl BudgetChanges {
    /// The budget's new settings; `None` if the budget is to be removed. `field` is the name of the
    /// budget's field, for errors.
    fn apply(
        &self,
        field: &str,
        current: Option<&v1::BudgetSettings>,
    ) -> Result<Option<v1::BudgetSettings>> {
        let limit_field = format!("{field}.limit");
        let limit_micros = match (self.limit.as_deref().map(str::trim), current) {
            (Some("" | "none"), _) => return Ok(None),
            (Some(text), _) => parse_limit_micros(&limit_field, text)?,
            (None, Some(current)) => current.limit_micros,
            (None, None) => {
                let reason = "a new budget needs a limit";
                let fix = "write one, such as 200";
                return Err(invalid_field(&limit_field, /* value */ "", reason, fix));
            }
        };
        if let Some(percent) = self.warn_percent.filter(|percent| !(1..=100).contains(percent)) {
            let field = format!("{field}.warn_percent");
            let fix = "write a whole percentage from 1 to 100";
            return Err(invalid_field(&field, &percent.to_string(), "out of range", fix));
        }
        if let Some(name) = self.webhook.as_ref().filter(|name| !name.is_empty() && !is_name(name))
        {
            let fix = "write the name of a webhook in the portal's configuration, not its URL";
            return Err(invalid_field(&format!("{field}.webhook"), name, "not a name", fix));
        }
        let current = current.cloned().unwrap_or_default();
        Ok(Some(v1::BudgetSettings {
            limit_micros,
            warn_percent: self.warn_percent.unwrap_or(current.warn_percent),
            stops_jobs: self.stops_jobs.unwrap_or(current.stops_jobs),
            webhook: self.webhook.clone().unwrap_or(current.webhook),
        }))
    }
}

fn parse_limit_micros(field: &str, text: &str) -> Result<u64> {
    // The field's whole text is the amount.
    let micros = parse_micros(field, text, /* amount */ text)?;
    if money::may_separate_thousands(text, micros) {
        let fix = "omit the dot if it separates thousands, or write two decimal places";
        return Err(invalid_field(field, text, "the amount is ambiguous", fix));
    }
    Ok(micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_changed_removed_or_rejected() {
        let current =
            v1::BudgetSettings { limit_micros: 1, stops_jobs: true, ..Default::default() };
        let with_limit = |limit: &str| {
            BudgetChanges { limit: Some(limit.into()), ..Default::default() }
                .apply("daily_budget", Some(&current))
        };
        let raised = v1::BudgetSettings { limit_micros: 5_000_000, ..current.clone() };
        assert_eq!(with_limit("$5").unwrap(), Some(raised));
        assert_eq!(with_limit("").unwrap(), None);
        for limit in ["5.000", "5,000", "5k", "-1"] {
            assert_eq!(with_limit(limit).unwrap_err().problems[0].field, "daily_budget.limit");
        }
        assert!(BudgetChanges::default().apply("daily_budget", None).is_err());
    }
}
