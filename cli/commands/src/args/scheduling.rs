//! The arguments for queue policies, fair share, reservations and scheduler settings.

use clap::{Args, Subcommand, value_parser};
use yard_common::spec::time::{DurationMs, NotBefore};
use yard_proto::v1::DurationLimit;

#[derive(Debug, Args)]
#[command(next_help_heading = "Scheduling")]
pub struct QueuePolicyArgs {
    /// How jobs may start ahead of a waiting job without delaying it [default: easy]
    #[arg(long, value_name = "MODE", value_parser = ["easy", "shortest-first", "off"])]
    pub backfill: Option<String>,
    /// Number of waiting tasks per pool and GPU model that backfill must not delay [default: 16]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1_024))]
    pub backfill_depth: Option<u32>,
    /// Order jobs of equal priority by their workspace's and user's usage [default: false]
    #[arg(long, value_name = "true|false")]
    pub fair_share: Option<bool>,
    /// Waiting time until a user's oldest job goes first, or none [default: 1d with fair share]
    #[arg(long, value_name = "DURATION", value_parser = parse_positive_duration_ms_or_none)]
    pub aging: Option<u64>,
    /// Let this queue's jobs preempt preemptible jobs of any queue [default: false]
    #[arg(long, value_name = "true|false")]
    pub preemption: Option<bool>,
    /// Make this queue's jobs preemptible unless they set preemptible: false [default: false]
    #[arg(long, value_name = "true|false")]
    pub preemptible: Option<bool>,
    /// Run time before this queue's jobs may be preempted, or none [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms_or_none)]
    pub min_run: Option<u64>,
    /// Utilization below which a job's GPUs count as idle [default: 5]
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    pub idle_gpu_below: Option<u32>,
    /// Idle time until a warning, or none [default: half of --idle-gpu-stop]
    #[arg(long, value_name = "DURATION", value_parser = parse_positive_duration_ms_or_none)]
    pub idle_gpu_warn: Option<u64>,
    /// Idle time until the job is checkpointed, stopped and held for `yard release`, or none
    /// [default: none]
    #[arg(long, value_name = "DURATION", value_parser = parse_positive_duration_ms_or_none)]
    pub idle_gpu_stop: Option<u64>,
    /// Restart new jobs after hangs and transient errors, unless they opt out [default: false]
    #[arg(long, value_name = "true|false")]
    pub auto_resume: Option<bool>,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Rules")]
pub struct QueueRulesArgs {
    /// Limit on a job's checkpoint wait plus its grace period, or unlimited; a duration is capped
    /// by --time-limit-max [recommended: 15m]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_limit)]
    pub stop_max: Option<DurationLimit>,
    /// Limit on a job's prepare_timeout, or unlimited; a duration is capped by
    /// --time-limit-max [recommended: 2h]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_limit)]
    pub prepare_max: Option<DurationLimit>,
    /// How long the outputs and managed checkpoints of new jobs are stored, unless a job sets that
    /// itself [default: unlimited, until `yard rm`]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_limit)]
    pub keep_default: Option<DurationLimit>,
    /// When jobs are preemptible even if they opt out; with `always`, they use up no guarantee
    /// [recommended: beyond-guarantee]
    #[arg(long, value_name = "WHEN", value_parser = ["never", "beyond-guarantee", "always"])]
    pub force_preemptible: Option<String>,
    /// Keep owners from undoing an operator's changes, and from extending a time limit into another
    /// job's hold [recommended: true]
    #[arg(long, value_name = "true|false")]
    pub restrict_owners: Option<bool>,
    /// Count a job's largest share of a node's GPUs, CPUs, memory or disk in guarantees and fair
    /// share [recommended: true]
    #[arg(long, value_name = "true|false")]
    pub charge_largest_share: Option<bool>,
    /// Whether jobs may request a fraction of a GPU [new queue: true]
    #[arg(long, value_name = "true|false")]
    pub fractional_gpus: Option<bool>,
    /// Accept jobs only from these workspaces and from --allow-users; replaces the list, and ''
    /// clears it
    #[arg(long, value_name = "WORKSPACE,...", value_delimiter = ',')]
    pub allow_workspaces: Option<Vec<String>>,
    /// Accept jobs only from these users and from --allow-workspaces; replaces the list, and ''
    /// clears it
    #[arg(long, value_name = "USER,...", value_delimiter = ',')]
    pub allow_users: Option<Vec<String>>,
}

#[derive(Debug, Subcommand)]
pub enum FairShareCommand {
    /// List the usage of workspaces and users, in GPUs; 16 CPUs count as one GPU
    Ls,
    /// Set a workspace's weight and guaranteed quota
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// Workspace name
        workspace: String,
        /// Share relative to other workspaces [default: 1]
        #[arg(long, group = "change", value_parser = parse_weight)]
        weight: Option<u32>,
        /// Number of guaranteed GPUs, or none
        #[arg(long, group = "change", value_parser = parse_guarantee)]
        gpus: Option<u32>,
        /// Apply --gpus to this GPU model, e.g. h100; the guarantee on other GPUs is kept
        #[arg(long, value_name = "MODEL", requires = "gpus")]
        gpu_model: Option<String>,
        /// Number of guaranteed CPUs, or none
        #[arg(long, group = "change", value_parser = parse_guarantee)]
        cpus: Option<u32>,
    },
}

#[derive(Debug, Args)]
pub struct ReserveArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub nodes: u32,
    /// Start time, in your time zone: "mon 09:00", "tomorrow 9am", "2027-01-31 09:00", +2h or now
    #[arg(long, value_name = "TIME", value_parser = super::parse_start_time)]
    pub from: NotBefore,
    /// Duration of the reservation, e.g. 4h
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_positive_duration)]
    pub length: DurationMs,
    /// Number of weeks in a row, at the same local time, including the first [default: 1]
    #[arg(long, value_name = "WEEKS", value_parser = value_parser!(u32).range(1..=105))]
    pub weekly: Option<u32>,
    /// Workspace whose jobs may use the nodes
    #[arg(long)]
    pub workspace: String,
    /// Pool of the nodes [default: the only pool that has nodes]
    #[arg(long)]
    pub pool: Option<String>,
    /// Label that the nodes must have; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    pub label: Vec<String>,
    /// Reservation name [default: the workspace and the start]
    #[arg(long)]
    pub name: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum ReservationCommand {
    /// List current and future reservations
    Ls,
    /// Show a reservation's nodes and occurrences
    Show {
        /// Reservation name
        name: String,
    },
    /// Reserve nodes for a workspace, as `yard reserve` does
    Create(ReserveArgs),
    /// Remove a reservation with all of its occurrences; running jobs continue
    Rm {
        /// Reservation name
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum SchedulerCommand {
    /// Show the settings that apply to all queues
    Show,
    /// Change the settings that apply to all queues
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// Half-life of past usage, for fair share [default: 7d]
        #[arg(long, group = "change", value_name = "DURATION")]
        #[arg(value_parser = parse_positive_duration)]
        half_life: Option<DurationMs>,
        /// Up to four node labels, tightest level first, or none [default: nvlink,rack,block]
        #[arg(long, group = "change", value_name = "LABELS", value_delimiter = ',')]
        topology: Option<Vec<String>>,
        /// Turn on the recommended rules in all present and future queues, as in a new cluster;
        /// this shortens the stops (15m) and preparations (2h) of existing jobs; see
        /// `yard queue set --help`
        #[arg(long, group = "change")]
        recommended_rules: bool,
    },
}

/// Parses a duration into milliseconds. Zero is allowed, and `none` and its synonyms also yield 0.
fn parse_duration_ms_or_none(text: &str) -> Result<u64, String> {
    match text {
        "none" | "off" | "never" | "0" | "0s" => Ok(0),
        _ => text.parse().map(DurationMs::ms).map_err(|error| format!("{error}, or none")),
    }
}

/// Parses a duration of at least 1s into milliseconds. `none` and its synonyms yield 0, which
/// disables the setting. A literal 0 is rejected, because the user could mean "immediately".
fn parse_positive_duration_ms_or_none(text: &str) -> Result<u64, String> {
    match text {
        "none" | "off" | "never" => Ok(0),
        _ => parse_positive_duration(text)
            .map(DurationMs::ms)
            .map_err(|error| format!("{error}, or none")),
    }
}

/// Parses a duration, which may be 0, or `unlimited`.
fn parse_duration_limit(text: &str) -> Result<DurationLimit, String> {
    let limit_ms = match text {
        "unlimited" | "none" => None,
        "0" | "0s" => Some(0),
        _ => {
            Some(text.parse::<DurationMs>().map_err(|error| format!("{error}, or unlimited"))?.ms())
        }
    };
    Ok(DurationLimit { limit_ms })
}

/// Parses a duration of at least 1s.
fn parse_positive_duration(text: &str) -> Result<DurationMs, String> {
    let duration: DurationMs = text.parse()?;
    if duration.ms() < 1_000 { Err("write a duration of at least 1s".into()) } else { Ok(duration) }
}

fn parse_weight(text: &str) -> Result<u32, &'static str> {
    let number = text.parse().ok().filter(|number| (1..=10_000).contains(number));
    number.ok_or("write a whole number from 1 to 10000; for half a share, double the others")
}

/// Parses a guaranteed number of GPUs or CPUs. `none` yields 0.
fn parse_guarantee(text: &str) -> Result<u32, &'static str> {
    let number = if text == "none" { Ok(0) } else { text.parse() };
    number.map_err(|_| "write a whole number or none; to name a GPU model, add --gpu-model")
}

fn parse_percent(text: &str) -> Result<u32, &'static str> {
    let number = text.trim_end_matches('%').trim().parse().ok();
    number.filter(|number| (1..=100).contains(number)).ok_or("write a whole number from 1 to 100")
}
