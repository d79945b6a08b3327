//! The arguments of the commands for costs and budgets.

use super::PastTime;
use clap::{Args, Subcommand, ValueEnum};

#[derive(Debug, Args)]
pub struct CostArgs {
    /// Group the costs by these columns, e.g. day,pool
    #[arg(
        long,
        value_enum,
        value_name = "GROUP,...",
        value_delimiter = ',',
        default_value = "pool"
    )]
    pub by: Vec<CostGroup>,
    /// First day of the report: a date in UTC (2027-01-31), or a duration before now
    #[arg(long, value_name = "TIME", default_value = "30d")]
    pub since: PastTime,
    /// End of the report, which is not included [default: now]
    #[arg(long, value_name = "TIME")]
    pub until: Option<PastTime>,
    /// Count only the machines of this pool, even if it was removed
    #[arg(long)]
    pub pool: Option<String>,
    /// Count only the costs of this workspace's jobs
    #[arg(long)]
    pub workspace: Option<String>,
}

/// A dimension by which a cost report is grouped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CostGroup {
    Day,
    Month,
    Pool,
    Workspace,
}

#[derive(Debug, Subcommand)]
pub enum BudgetCommand {
    /// List budgets with what was spent in the current period
    Ls,
    /// Create or change the daily or monthly budget of a pool or a workspace
    Set(BudgetSetArgs),
    /// Remove the budgets of a pool or a workspace
    Rm {
        #[command(flatten)]
        scope: BudgetScopeArgs,
        /// Remove only the budget of this period [default: both]
        #[arg(long, value_enum)]
        period: Option<BudgetPeriod>,
    },
}

#[derive(Debug, Args)]
pub struct BudgetSetArgs {
    #[command(flatten)]
    pub scope: BudgetScopeArgs,
    /// Limit in the currency of the pools' prices, with its period in UTC, e.g. 200/day or
    /// 5000/month
    #[arg(value_name = "AMOUNT/PERIOD")]
    pub limit: String,
    /// Percentage of the limit at which to warn, e.g. 90% [new budget: 80%]
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub warn_at: Option<u32>,
    /// Action for jobs that run on paid VMs when the limit is reached [new budget: wait]
    #[arg(long, value_enum, value_name = "ACTION")]
    pub running: Option<OverBudgetAction>,
    /// Webhook of the portal that is notified at the warning and at the limit; '' removes it
    #[arg(long, value_name = "NAME")]
    pub webhook: Option<String>,
}

/// Whose spending a budget limits.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct BudgetScopeArgs {
    /// Managed pool whose machines count toward the budget
    #[arg(long)]
    pub pool: Option<String>,
    /// Workspace whose jobs count toward the budget, in all managed pools
    #[arg(long)]
    pub workspace: Option<String>,
}

/// The period of a budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BudgetPeriod {
    Day,
    Month,
}

/// What happens to running jobs when a budget is exhausted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OverBudgetAction {
    /// Let the jobs finish, even if that exceeds the limit
    Wait,
    /// Request a checkpoint, stop the jobs, and queue them again
    Requeue,
}

fn parse_percent(text: &str) -> Result<u32, String> {
    let number = text.trim().trim_end_matches('%').trim_end().parse().ok();
    let valid_number = number.filter(|percent| (1..=100).contains(percent));
    valid_number.ok_or_else(|| "write a whole percentage from 1 to 100, such as 80%".into())
}
