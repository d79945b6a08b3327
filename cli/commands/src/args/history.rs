//! The arguments of the commands for metrics, experiments, usage and audit.

use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::str::FromStr;
use yard_common::spec::time::{Direction, Time};

/// A time in the past. A date or a time without an offset is in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PastTime {
    /// This many milliseconds before now.
    Ago(u64),
    /// Wall-clock time, in milliseconds since the Unix epoch.
    At(u64),
}

impl PastTime {
    /// Returns the time in milliseconds since the Unix epoch. `Ago` counts back from the local
    /// clock.
    pub(crate) fn wall_ms(self) -> u64 {
        match self {
            PastTime::Ago(age_ms) => yard_sdk::now_wall_ms().saturating_sub(age_ms),
            PastTime::At(wall_ms) => wall_ms,
        }
    }
}

impl FromStr for PastTime {
    type Err = String;

    fn from_str(text: &str) -> Result<PastTime, String> {
        match Time::parse(text, Direction::Past)? {
            // `Civil` is a date or time without an offset, which is taken as UTC.
            Time::At(wall_ms) | Time::Civil(wall_ms) => Ok(PastTime::At(wall_ms)),
            Time::Ago(age_ms) => Ok(PastTime::Ago(age_ms)),
            // A delay of zero means now.
            Time::After(delay) if delay.ms() == 0 => Ok(PastTime::Ago(0)),
            Time::After(_) | Time::OfDay { .. } => Err(Direction::Past.accepted_forms().into()),
        }
    }
}

#[derive(Debug, Args)]
pub struct MetricsArgs {
    /// Job id, name, `last` or `@N` (Nth most recent), or tasks such as '812[3-7]'
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Metric names, or prefixes such as 'val/*' [default: all that the job reported]
    #[arg(value_name = "METRIC")]
    pub names: Vec<String>,
    /// Show the job's CPU, memory and GPU use
    #[arg(long)]
    pub system: bool,
    /// Keep showing new values until the job finishes
    #[arg(long, short)]
    pub follow: bool,
    /// Show only this attempt, including the steps that a later one repeated
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub attempt: Option<u32>,
    /// Show the values of this rank [default: the lowest rank that reported the metric]
    #[arg(long, value_name = "N")]
    pub rank: Option<u32>,
    /// First step to show
    #[arg(long, value_name = "STEP")]
    pub from: Option<u64>,
    /// Last step to show
    #[arg(long, value_name = "STEP")]
    pub to: Option<u64>,
}

#[derive(Debug, Default, Args)]
pub struct SortArgs {
    /// Sort by the last value of this metric, lowest first
    #[arg(long, value_name = "METRIC")]
    pub sort: Option<String>,
    /// Sort the highest value first
    #[arg(long, requires = "sort")]
    pub desc: bool,
}

#[derive(Debug, Args)]
pub struct DiffArgs {
    /// Job id, name, `last` or `@N` (Nth most recent), or one task such as '812[3]'
    #[arg(value_name = "JOB")]
    pub first: String,
    /// Job or task to compare it with
    #[arg(value_name = "OTHER")]
    pub second: String,
    /// Compare only the hashes of the uploaded code, without downloading its files
    #[arg(long)]
    pub no_code: bool,
}

#[derive(Debug, Args)]
pub struct TensorboardArgs {
    /// Experiments, jobs, or tasks such as '812[3-7]'
    #[arg(value_name = "JOB|EXPERIMENT", required = true)]
    pub runs: Vec<String>,
    /// Write the event files to this new directory and exit, instead of starting TensorBoard
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "arguments")]
    pub export: Option<PathBuf>,
    /// Arguments for the `tensorboard` program, e.g. --port 6007
    #[arg(last = true, value_name = "ARGUMENT")]
    pub arguments: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum ExperimentCommand {
    /// List experiments with their numbers of jobs
    Ls {
        /// List only the experiments of this workspace
        #[arg(long)]
        workspace: Option<String>,
    },
    /// Compare the final metrics of an experiment's jobs
    Show {
        #[command(flatten)]
        experiment: ExperimentArgs,
        #[command(flatten)]
        sort: SortArgs,
    },
    /// Delete an experiment's jobs, with their logs, outputs and metrics
    Rm {
        #[command(flatten)]
        experiment: ExperimentArgs,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct ExperimentArgs {
    /// Experiment name
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: String,
    /// Workspace of the experiment, if several have one of this name
    #[arg(long)]
    pub workspace: Option<String>,
}

#[derive(Debug, Args)]
pub struct UsageArgs {
    /// Keys by which usage is grouped, separated by commas; `user` is an alias of `owner`
    #[arg(long, default_value = "owner", value_name = "KEYS", value_delimiter = ',')]
    #[arg(value_parser = yard_sdk::usage::KEYS)]
    pub by: Vec<String>,
    /// Start of the period: a date (2027-01-31), a time, or a duration before now
    #[arg(long, value_name = "TIME", default_value = "30d")]
    #[arg(value_parser = |text: &str| Time::parse(text, Direction::Past))]
    pub since: Time,
    /// End of the period, which is not included [default: now]
    #[arg(long, value_name = "TIME")]
    #[arg(value_parser = |text: &str| Time::parse(text, Direction::Past))]
    pub until: Option<Time>,
    /// Time zone of days, and of times without an offset, e.g. Europe/Berlin or `local`
    #[arg(long, value_name = "NAME", default_value = "UTC")]
    pub time_zone: String,
    /// Count only the jobs of this workspace
    #[arg(long)]
    pub workspace: Option<String>,
    /// Show the shares of training, waiting, repeated steps, hangs and other phases instead
    #[arg(long)]
    pub goodput: bool,
}

#[derive(Debug, Args)]
pub struct AuditArgs {
    /// Show only actions on this object, e.g. job 812 or node n1
    #[arg(value_names = ["KIND", "NAME"], num_args = 2)]
    pub object: Vec<String>,
    /// Show only the actions of this user
    #[arg(long)]
    pub user: Option<String>,
    /// Start of the period: a date in UTC (2027-01-31), or a duration before now (7d)
    #[arg(long, value_name = "TIME")]
    pub since: Option<PastTime>,
    /// End of the period, which is not included [default: now]
    #[arg(long, value_name = "TIME")]
    pub until: Option<PastTime>,
    /// Show only this many of the newest records
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub limit: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;
    const DAY_MS: u64 = 24 * HOUR_MS;

    #[test]
    fn past_time_parses_months_dates_timestamps_and_durations() {
        for text in ["1971-01", "1971-01-01", "1971-01-01T00:00:00", "1971-01-01T02:00:00+02:00"] {
            assert_eq!(text.parse(), Ok(PastTime::At(365 * DAY_MS)), "{text}");
        }
        // Slurm's DAYS-HOURS format.
        assert_eq!("1-12".parse(), Ok(PastTime::Ago(36 * HOUR_MS)));
        for text in ["2027-02-30", "2027-13", "yesterday", ""] {
            assert!(text.parse::<PastTime>().unwrap_err().contains("valid date"), "{text}");
        }
    }

    #[test]
    fn past_time_accepts_durations_of_many_years() {
        for (text, days) in
            [("3650d", 3_650), ("3650 days ago", 3_650), ("100w", 700), ("1d24h", 2)]
        {
            assert_eq!(text.parse(), Ok(PastTime::Ago(days * DAY_MS)), "{text}");
        }
        assert_eq!("99999999999999d".parse::<PastTime>().unwrap().wall_ms(), 0);
        assert!("2y".parse::<PastTime>().unwrap_err().contains("write days: 365d"));
        assert!("30".parse::<PastTime>().unwrap_err().contains("the unit is missing"));
    }
}
