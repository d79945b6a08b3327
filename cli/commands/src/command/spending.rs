//! `yard cost` and `yard budget`.

use super::{history, pools};
use crate::args::{
    BudgetCommand, BudgetPeriod, BudgetScopeArgs, BudgetSetArgs, CostArgs, CostGroup,
    OverBudgetAction,
};
use crate::failure::{Failure, exit};
use crate::output::{print_message, print_warnings};
use crate::session::Session;
use yard_common::Diagnostic;
use yard_present::view::{budget, cost};
use yard_proto::v1;
use yard_sdk::money;
use yard_sdk::pools::{MissingPrice, missing_price};

/// Runs `yard cost`.
pub(super) async fn cost(session: &Session, args: &CostArgs) -> Result<u8, Failure> {
    let (since_wall_ms, until_wall_ms) = history::resolve_period(Some(args.since), args.until)?;
    if since_wall_ms > yard_sdk::now_wall_ms() {
        let since = yard_present::text::timestamp(since_wall_ms);
        let message = format!("--since ({since}) is in the future");
        return Err(Failure::usage(message, "give an earlier --since"));
    }
    let mut groups = Vec::new();
    for group in args.by.iter().map(|group| cost_group_to_proto(*group)) {
        if !groups.contains(&group) {
            groups.push(group);
        }
    }
    let request = v1::GetCostsRequest {
        since_wall_ms,
        until_wall_ms,
        pool: args.pool.clone().unwrap_or_default(),
        workspace: args.workspace.clone().unwrap_or_default(),
        groups: groups.iter().map(|group| (*group).into()).collect(),
    };
    let report = session.client.costs(request).await?;
    session.print_list(&cost::listing(&groups, &report.rows, session.format))?;
    cost::notes(&report).iter().for_each(|note| print_message(note));
    // The report is still useful if this call fails, for example for lack of permission.
    let services = session.client.services(v1::ListServicesRequest {}).await;
    print_warnings(&unknown_vms_warning(services.map_err(Failure::from)));
    Ok(0)
}

/// Runs a subcommand of `yard budget`.
pub(super) async fn budget(session: &Session, command: &BudgetCommand) -> Result<u8, Failure> {
    match command {
        BudgetCommand::Ls => {
            let response = list_budgets(session).await?;
            session.print_list(&budget::listing(&response.budgets, session.format))?;
            response
                .budgets
                .iter()
                .for_each(|listed_budget| print_budget_warnings(listed_budget, &response));
        }
        BudgetCommand::Set(args) => set_budget(session, args).await?,
        BudgetCommand::Rm { scope, period } => remove_budgets(session, scope, *period).await?,
    }
    Ok(0)
}

/// Creates or updates a budget, and prints the warnings for its scope.
async fn set_budget(session: &Session, args: &BudgetSetArgs) -> Result<(), Failure> {
    let (limit_micros, period) = parse_limit(&args.limit)?;
    let key = budget_key(&args.scope, period);
    let has_key = |candidate: &&v1::Budget| candidate.key.as_ref() == Some(&key);
    let old_budgets = list_budgets(session).await?.budgets;
    let old_settings =
        old_budgets.iter().find(has_key).and_then(|candidate| candidate.settings.clone());
    let old_settings = old_settings.unwrap_or_default();
    let settings = v1::BudgetSettings {
        limit_micros,
        warn_percent: args.warn_at.unwrap_or(old_settings.warn_percent),
        // `--running` selects what happens to running jobs once the budget is exhausted.
        stops_jobs: args
            .running
            .map_or(old_settings.stops_jobs, |action| action == OverBudgetAction::Requeue),
        webhook: args.webhook.clone().unwrap_or(old_settings.webhook),
    };
    write_budget(session, &key, Some(settings)).await?;
    let response = list_budgets(session).await?;
    if let Some(new_budget) = response.budgets.iter().find(has_key) {
        print_message(&format!(
            "budget set: {} has spent {}",
            budget::describe_scope(&key),
            budget::summary(new_budget)
        ));
    }
    // A pool or workspace can have both a daily and a monthly budget. Check both, because the one
    // that was not changed may still be exhausted.
    let has_same_scope =
        |other: &v1::BudgetKey| *other == v1::BudgetKey { period: other.period, ..key.clone() };
    for budget in
        response.budgets.iter().filter(|budget| budget.key.as_ref().is_some_and(has_same_scope))
    {
        print_budget_warnings(budget, &response);
    }
    for warning in missing_price_warnings(&key, &pools::list_pools(&session.client).await?) {
        print_message(&warning);
    }
    Ok(())
}

/// Removes a scope's budget for `period`, or else for both periods.
async fn remove_budgets(
    session: &Session,
    scope: &BudgetScopeArgs,
    period: Option<BudgetPeriod>,
) -> Result<(), Failure> {
    let periods =
        period.map_or(vec![BudgetPeriod::Day, BudgetPeriod::Month], |period| vec![period]);
    let mut keys: Vec<_> = periods.into_iter().map(|period| budget_key(scope, period)).collect();
    let not_found_message = match keys.as_slice() {
        [key] => format!("{} does not exist", budget::describe_budget(key)),
        both_keys => format!("{} has no budget", budget::describe_scope(&both_keys[0])),
    };
    let existing_budgets = list_budgets(session).await?.budgets;
    keys.retain(|key| existing_budgets.iter().any(|existing| existing.key.as_ref() == Some(key)));
    if keys.is_empty() {
        return Err(Failure::new(
            exit::NOT_FOUND,
            not_found_message,
            "`yard budget ls` lists the budgets",
        ));
    }
    for key in &keys {
        write_budget(session, key, None).await?;
        print_message(&format!("removed {}", budget::describe_budget(key)));
    }
    Ok(())
}

async fn list_budgets(session: &Session) -> Result<v1::ListBudgetsResponse, Failure> {
    Ok(session.client.budgets(v1::ListBudgetsRequest {}).await?)
}

/// Whether a pool has a budget.
pub(super) async fn pool_has_budget(session: &Session, pool: &str) -> Result<bool, Failure> {
    let budgets = list_budgets(session).await?.budgets;
    Ok(budgets.iter().any(|budget| budget.key.as_ref().is_some_and(|key| key.pool == pool)))
}

/// The note about the budget of a removed pool, if any, given the result of [`pool_has_budget`].
pub(super) fn removed_budget_note(had_budget: Result<bool, Failure>) -> Option<String> {
    match had_budget {
        Ok(had_budget) => had_budget
            .then(|| "note: its budget was removed too, and will not apply to a new pool".into()),
        Err(Failure { diagnostic: Diagnostic { message, .. }, .. }) => Some(format!(
            "warning: cannot check whether the pool had a budget, which is removed with it: \
             {message}"
        )),
    }
}

/// A warning if a cost report omits VMs, or may do so.
fn unknown_vms_warning(services: Result<v1::ListServicesResponse, Failure>) -> Option<String> {
    match services {
        Ok(response) => cost::unknown_vms_warning(&response.services),
        Err(Failure { diagnostic: Diagnostic { message, .. }, .. }) => Some(format!(
            "cannot check whether the cost omits VMs that the cluster has no record of: {message}"
        )),
    }
}

/// Stores the settings of a budget; `None` removes the budget.
async fn write_budget(
    session: &Session,
    key: &v1::BudgetKey,
    settings: Option<v1::BudgetSettings>,
) -> Result<(), Failure> {
    let request = v1::SetBudgetRequest { key: Some(key.clone()), settings, ..Default::default() };
    session.client.set_budget(request).await?;
    Ok(())
}

fn print_budget_warnings(listed_budget: &v1::Budget, response: &v1::ListBudgetsResponse) {
    for warning in budget::findings(listed_budget, response.now.unwrap_or_default().wall_ms) {
        print_message(&format!("warning: {}\n  fix: {}", warning.problem, warning.fix));
    }
}

/// A warning for each pool in a budget's scope whose VMs have no price, and so are not counted.
fn missing_price_warnings(key: &v1::BudgetKey, pools: &[v1::Pool]) -> Vec<String> {
    let pools_in_scope = pools.iter().filter(|pool| key.pool.is_empty() || pool.name == key.pool);
    let to_warning = |pool: &v1::Pool| {
        let settings = pool.managed.as_ref()?.settings.as_ref()?;
        let flag = match missing_price(settings)? {
            MissingPrice::Regular => "--price",
            MissingPrice::Fallback => "--fallback-price",
        };
        Some(format!(
            "warning: the budget does not count VMs of pool {0} that have no price\n  fix: yard \
             pool set {0} {flag} SHAPE=PRICE",
            pool.name
        ))
    };
    pools_in_scope.filter_map(to_warning).collect()
}

/// Parses a limit such as `5000/month` into millionths of the currency unit, and a period.
fn parse_limit(text: &str) -> Result<(u64, BudgetPeriod), Failure> {
    let invalid_limit =
        |reason: &str, fix: &str| Failure::usage(format!("budget {text:?}: {reason}"), fix);
    let example = "write for example 200/day or 5000/month";
    let parts = text.split_once('/').or_else(|| text.split_once(" per "));
    let (amount, period) = parts.ok_or_else(|| invalid_limit("the period is missing", example))?;
    let period = match period.trim().to_lowercase().as_str() {
        "d" | "day" | "daily" => BudgetPeriod::Day,
        "mo" | "month" | "monthly" => BudgetPeriod::Month,
        _ => return Err(invalid_limit("the period must be day or month", example)),
    };
    let micros = money::parse_micros(amount).map_err(|error| match error {
        money::ParseAmountError::Comma => {
            invalid_limit("not an amount", "omit the comma, or use a decimal point")
        }
        money::ParseAmountError::Malformed => invalid_limit(
            "not an amount",
            &format!("{example}; omit the $, which your shell expands"),
        ),
        money::ParseAmountError::TooPrecise => {
            invalid_limit("more than six decimal places", "round the amount")
        }
        money::ParseAmountError::TooLarge => invalid_limit("too large", "give a smaller amount"),
    })?;
    // The shell turns an unquoted `$500/day` into `00/day`, which would stop all spending.
    if amount.starts_with('0') && amount.len() > 1 && !amount.starts_with("0.") {
        return Err(invalid_limit(
            "the amount starts with 0",
            "omit the $, which your shell expands",
        ));
    }
    if money::may_separate_thousands(amount, micros) {
        let fix = "omit the dot if it separates thousands, or write two decimal places";
        return Err(invalid_limit("the amount is ambiguous", fix));
    }
    Ok((micros, period))
}

fn budget_key(scope: &BudgetScopeArgs, period: BudgetPeriod) -> v1::BudgetKey {
    let period = match period {
        BudgetPeriod::Day => v1::BudgetPeriod::Day,
        BudgetPeriod::Month => v1::BudgetPeriod::Month,
    };
    v1::BudgetKey {
        pool: scope.pool.clone().unwrap_or_default(),
        workspace: scope.workspace.clone().unwrap_or_default(),
        period: period.into(),
    }
}

fn cost_group_to_proto(group: CostGroup) -> v1::CostGroup {
    match group {
        CostGroup::Day => v1::CostGroup::Day,
        CostGroup::Month => v1::CostGroup::Month,
        CostGroup::Pool => v1::CostGroup::Pool,
        CostGroup::Workspace => v1::CostGroup::Workspace,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_check_is_reported_with_its_cause() {
        let failure = || Failure::new(exit::UNREACHABLE, "no coordinator answers", "");
        for warning in [removed_budget_note(Err(failure())), unknown_vms_warning(Err(failure()))] {
            let text = warning.unwrap();
            assert!(text.contains("cannot check") && text.ends_with("no coordinator answers"));
        }
        assert_eq!(removed_budget_note(Ok(false)), None);
        assert_eq!(unknown_vms_warning(Ok(v1::ListServicesResponse::default())), None);
    }

    #[test]
    fn limit_parses_in_common_notations() {
        for text in ["5000/month", "$5000/month", "5000 EUR / Month", "5000.00 per month"] {
            assert_eq!(parse_limit(text).unwrap(), (5_000_000_000, BudgetPeriod::Month), "{text}");
        }
        assert_eq!(parse_limit("0/day").unwrap(), (0, BudgetPeriod::Day));
        assert_eq!(parse_limit("0.50/d").unwrap(), (500_000, BudgetPeriod::Day));
    }

    #[test]
    fn malformed_or_ambiguous_limit_is_rejected() {
        for (text, reason) in [
            ("5000", "the period is missing"),
            ("5000/week", "must be day or month"),
            ("5000/m", "must be day or month"),
            ("5,000/month", "not an amount"),
            ("5.000/month", "ambiguous"),
            ("5k/month", "not an amount"),
            ("000/month", "starts with 0"),
            ("/month", "not an amount"),
        ] {
            let failure = parse_limit(text).unwrap_err();
            assert!(failure.message.contains(reason), "{text}: {}", failure.message);
        }
    }
}
