//! Formats budgets as table rows, JSON and messages, and describes their problems. A budget's
//! *level* is `Ok`, `Warning` or `Exhausted`, depending on how much is spent. An *alert* is the
//! notification that is sent to a budget's webhook when the level changes.

use super::doctor::{Finding, finding};
use super::proportional_bar;
use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, Tone, column};
use crate::text::{self, NONE};
use serde_json::Value;
use yard_proto::v1::{self, BudgetLevel, BudgetPeriod};

/// An alert is reported as overdue once it has waited this long for delivery to its webhook.
const ALERT_OVERDUE_AFTER_MS: u64 = 60_000;
/// Machine time without a price causes a warning only if it exceeds this duration.
const UNPRICED_WARNING_THRESHOLD_MS: u64 = 10 * 60_000;

/// The listing of budgets. Except in CSV, the last column is a bar that shows the spent fraction.
pub fn listing(budgets: &[v1::Budget], format: Format) -> Listing {
    const STATE_COLUMN: usize = 5;
    const BAR_COLUMN: usize = 10;
    let has_bar = format != Format::Csv;
    let mut columns = vec![column("SCOPE"), column("PERIOD")];
    columns.extend(["LIMIT", "SPENT", "USED"].map(|title| column(title).right()));
    // `RUNNING-JOBS` shows what happens to running jobs when the budget is exhausted.
    columns.extend(["STATE", "RUNNING-JOBS"].map(column));
    columns.extend(["WARN-AT", "WEBHOOK", "RESETS"].map(|title| column(title).wide()));
    columns.extend(has_bar.then(|| column("")));
    let to_row = |budget: &v1::Budget| {
        let key = budget.key.clone().unwrap_or_default();
        let settings = budget.settings.clone().unwrap_or_default();
        let spent_micros = spent_micros(budget);
        let webhook = if settings.webhook.is_empty() { NONE } else { &settings.webhook };
        let mut cells = vec![
            describe_scope(&key),
            period_name(key.period()).into(),
            text::price(settings.limit_micros),
            text::cost(spent_micros),
            format!("{}%", spent_percent(spent_micros, settings.limit_micros)),
            text::budget_level(budget.level),
            if settings.stops_jobs { "requeue" } else { "wait" }.into(),
            format!("{}%", settings.warn_percent),
            webhook.into(),
            text::timestamp(budget.period_end_wall_ms),
        ];
        cells.extend(has_bar.then(|| proportional_bar(spent_micros, settings.limit_micros)));
        let tone = match budget.level() {
            BudgetLevel::Ok | BudgetLevel::Unspecified => Tone::Good,
            // `Busy` is used for its color, as there is no tone for warnings.
            BudgetLevel::Warning => Tone::Busy,
            BudgetLevel::Exhausted => Tone::Bad,
        };
        Row {
            cells,
            value: json_value(budget),
            name: describe_scope(&key),
            tones: vec![(STATE_COLUMN, tone), (BAR_COLUMN, tone)],
        }
    };
    Listing { kind: "Budget", columns, rows: budgets.iter().map(to_row).collect() }
}

/// A budget as JSON.
pub fn json_value(budget: &v1::Budget) -> Value {
    to_value(json::Budget::from(budget))
}

/// Summarizes the spending: `12.50 of 100.00 per day (12%)`.
pub fn summary(budget: &v1::Budget) -> String {
    let period = budget.key.as_ref().map(v1::BudgetKey::period).unwrap_or_default();
    let spent_micros = spent_micros(budget);
    format!(
        "{} of {} per {} ({}%)",
        text::cost(spent_micros),
        text::price(limit_micros(budget)),
        period_name(period),
        spent_percent(spent_micros, limit_micros(budget))
    )
}

/// The problems of a budget that need an operator's attention, each with its fix. The coordinator
/// reports each as a cluster alarm.
pub fn findings(budget: &v1::Budget, now_wall_ms: u64) -> Vec<Finding> {
    let key = budget.key.clone().unwrap_or_default();
    let mut findings = Vec::new();
    match budget.level() {
        BudgetLevel::Ok | BudgetLevel::Unspecified => {}
        BudgetLevel::Warning => findings.push(finding(
            format!("{} has spent {}", describe_scope(&key), summary(budget)),
            format!(
                "it gets no more VMs at 100%; to raise the limit, run `{}`",
                raise_limit_command(&key)
            ),
        )),
        BudgetLevel::Exhausted => {
            findings.push(finding(exhausted_message(budget), raise_limit_hint(&key)))
        }
    }
    let v1::MachineTime { unpriced_ms, total_ms, .. } = budget.spent.unwrap_or_default();
    // VMs often run briefly before their pool gets a price. That should not count as a problem for
    // the rest of the budget's period, so the unpriced time must also exceed 1% of the total.
    let has_significant_unpriced_time =
        unpriced_ms > UNPRICED_WARNING_THRESHOLD_MS.max(total_ms / 100);
    if has_significant_unpriced_time && !key.pool.is_empty() {
        findings.push(finding(
            format!(
                "{} omits {} of VMs without a price",
                describe_budget(&key),
                text::duration(unpriced_ms)
            ),
            format!(
                "a VM keeps the price from the time of its order, so set a price for each shape \
                 of pool {}, and replace older VMs with `yard machine rm`; this warning ends \
                 with the budget's period",
                key.pool
            ),
        ));
    }
    let oldest_alert_queued_wall_ms = budget.undelivered_wall_ms;
    let is_overdue = oldest_alert_queued_wall_ms
        .is_some_and(|queued_wall_ms| queued_wall_ms + ALERT_OVERDUE_AFTER_MS < now_wall_ms);
    if is_overdue || !budget.delivery_failure.is_empty() {
        let reason = if is_overdue { "it is still waiting" } else { &budget.delivery_failure };
        findings.push(finding(
            format!("an alert about {} was not delivered: {reason}", describe_budget(&key)),
            "check that `yard portal` runs and is up to date, and see its log",
        ));
    }
    findings
}

/// The message that a budget is exhausted, with the consequences.
pub fn exhausted_message(budget: &v1::Budget) -> String {
    format!(
        "{} ({}) is exhausted, so no VM is ordered and no job starts on a paid VM until {}",
        describe_budget(&budget.key.clone().unwrap_or_default()),
        text::price(limit_micros(budget)),
        text::timestamp(budget.period_end_wall_ms)
    )
}

/// The hint on how to raise the limit of an exhausted budget.
pub fn raise_limit_hint(key: &v1::BudgetKey) -> String {
    format!("an operator can raise the limit with `{}`", raise_limit_command(key))
}

/// The text of the event or webhook alert for a budget whose level has changed.
pub fn describe_change(change: &v1::BudgetChanged) -> String {
    let state = match change.level() {
        BudgetLevel::Ok | BudgetLevel::Unspecified => "is below its warning threshold",
        BudgetLevel::Warning => "is above its warning threshold",
        BudgetLevel::Exhausted => "is exhausted",
    };
    format!(
        "{} {state}: {} of {} spent",
        describe_budget(&change.key.clone().unwrap_or_default()),
        text::cost(change.spent_micros),
        text::price(change.limit_micros)
    )
}

/// A change of a budget's level, as JSON.
pub fn level_change_json(change: &v1::BudgetChanged) -> Value {
    to_value(json::BudgetChange::from(change))
}

/// Names a budget: `the daily budget of pool gpu`.
pub fn describe_budget(key: &v1::BudgetKey) -> String {
    let adjective = if key.period() == BudgetPeriod::Day { "daily" } else { "monthly" };
    format!("the {adjective} budget of {}", describe_scope(key))
}

/// Names the scope of a budget: `pool gpu`, or `workspace vision`.
pub fn describe_scope(key: &v1::BudgetKey) -> String {
    if key.pool.is_empty() {
        format!("workspace {}", key.workspace)
    } else {
        format!("pool {}", key.pool)
    }
}

fn raise_limit_command(key: &v1::BudgetKey) -> String {
    // The scope's text doubles as a flag with its value: `--pool gpu` or `--workspace vision`.
    format!("yard budget set --{} AMOUNT/{}", describe_scope(key), period_name(key.period()))
}

pub(crate) fn period_name(period: BudgetPeriod) -> &'static str {
    if period == BudgetPeriod::Day { "day" } else { "month" }
}

fn spent_micros(budget: &v1::Budget) -> u64 {
    budget.spent.map_or(0, |spent| spent.cost_micros)
}

fn limit_micros(budget: &v1::Budget) -> u64 {
    budget.settings.as_ref().map_or(0, |settings| settings.limit_micros)
}

/// The spent percentage of a limit, rounded down so that 100% means exhausted. A limit of 0 is
/// always exhausted.
fn spent_percent(spent_micros: u64, limit_micros: u64) -> u128 {
    (u128::from(spent_micros) * 100).checked_div(limit_micros.into()).unwrap_or(100)
}
