//! Arguments of the commands that submit, inspect and change jobs.

use super::{PastTime, SortArgs};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::str::FromStr;
use yard_common::spec::policy::Priority;
use yard_common::spec::time::{Direction, DurationMs, NotBefore};
use yard_sdk::local_time::WrittenTime;

/// The source of a job, and the flags that override its fields.
#[derive(Clone, Debug, Default, Args)]
#[command(
    group = ArgGroup::new("job_input").args(["file", "command"]).required(true).multiple(true)
)]
pub struct JobSourceArgs {
    /// Job file (YAML or JSON), script with optional `#YARD key=value` lines, or `-` for stdin
    pub file: Option<PathBuf>,
    /// Command to run, or extra arguments for FILE's command. Runs without a shell, unless it is
    /// one quoted argument that contains spaces
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,
    /// Set any job file field, e.g. resources.memory=64GiB; repeatable
    #[arg(long, value_name = "FIELD=VALUE")]
    pub set: Vec<String>,
    /// Run a job array with one task per index, e.g. 0-199, or 0-199%16 for 16 at a time
    #[arg(long, value_name = "INDICES")]
    pub array: Option<String>,
    /// Run one task per row of a parameter file: a table with a header line, or JSON
    #[arg(long, value_name = "FILE")]
    pub each: Option<PathBuf>,
    /// Number of --each rows per task, passed in a file under $YARD_INPUT_ROWS
    #[arg(long, value_name = "COUNT")]
    pub rows_per_task: Option<NonZeroUsize>,
    /// Start only after this job (id, name or `last`) has succeeded; repeatable
    #[arg(long, value_name = "JOB", value_delimiter = ',')]
    pub after: Vec<String>,
    /// Add this file to the uploaded code, under .yard-attached/; repeatable
    #[arg(long, value_name = "FILE")]
    pub attach: Vec<PathBuf>,
    #[command(flatten)]
    pub fields: FieldFlags,
    /// Treat warnings as errors
    #[arg(long)]
    pub strict: bool,
    /// Print the job with all defaults, and the files that --code would upload; do not submit
    #[arg(long)]
    pub dry_run: bool,
}

/// Flags for the most common job fields. `--set` covers the others.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Job fields")]
pub struct FieldFlags {
    /// Job name [default: the name of the file or program]
    #[arg(long)]
    pub name: Option<String>,
    /// Workspace to submit to [default: default, or your only workspace]
    #[arg(long)]
    pub workspace: Option<String>,
    /// Queue to submit to [default: default]
    #[arg(long)]
    pub queue: Option<String>,
    /// Pool of nodes to run on [default: any pool that the queue allows]
    #[arg(long)]
    pub pool: Option<String>,
    /// Priority within the queue: -1000 to 1000, low, normal or high [default: normal]
    #[arg(long, allow_hyphen_values = true)]
    pub priority: Option<String>,
    /// Wall-clock limit per attempt, e.g. 2d [default: the queue's default, else no limit]
    #[arg(long, value_name = "DURATION")]
    pub time_limit: Option<String>,
    /// Number of nodes, or a range such as 4..16 for an elastic job [default: 1]
    #[arg(long)]
    pub nodes: Option<String>,
    /// Processes per node [default: 1, or one per GPU with some launchers]
    #[arg(long, value_name = "COUNT")]
    pub ranks_per_node: Option<String>,
    /// GPUs per node, e.g. 8 or h100:8 [default: 0]
    #[arg(long)]
    pub gpus: Option<String>,
    /// CPUs per node, e.g. 8 or 0.5 [default: 1 per rank; with GPUs, their share of the node]
    #[arg(long)]
    pub cpus: Option<String>,
    /// Memory per node, e.g. 64GiB [default: the same share of the node as the CPUs or GPUs]
    #[arg(long)]
    pub memory: Option<String>,
    /// Launcher that starts the ranks, e.g. torch or mpi [default: plain]
    #[arg(long)]
    pub launch: Option<String>,
    /// Set an environment variable for every rank; repeatable
    #[arg(long, value_name = "NAME=VALUE")]
    pub env: Vec<String>,
    /// Working directory on the nodes [default: the current directory, or the root of --code]
    #[arg(long, value_name = "PATH")]
    pub workdir: Option<String>,
    /// Upload this directory and run the job in the uploaded copy
    #[arg(long, value_name = "DIR")]
    pub code: Option<String>,
    /// Install the Python packages listed in this uploaded file, e.g. requirements.txt
    #[arg(long, value_name = "FILE")]
    pub python: Option<String>,
    /// Declare an output: NAME for the directory `$YARD_OUTPUT_<NAME>`, or ./PATH or NAME=PATH for
    /// a path under the working directory; repeatable
    #[arg(long, value_name = "OUTPUT", value_delimiter = ',')]
    pub outputs: Vec<String>,
    /// Preserve the working directory, or PATH in it, so that the job resumes after a failure
    #[arg(long, value_name = "PATH", num_args = 0..=1)]
    #[arg(require_equals = true, default_missing_value = ".")]
    pub checkpoint: Option<String>,
    /// Read NAME[@VERSION][/PATH] from `yard data put` as the directory `$YARD_INPUT_<ID>`; the
    /// default ID is the name; repeatable
    #[arg(long, value_name = "[ID=]NAME")]
    pub data: Vec<String>,
    /// Set an environment variable to a secret from `yard secret set`, e.g. HF_TOKEN=hub; without
    /// =SECRET, pass the variable's value from your shell, encrypted; repeatable
    #[arg(long, value_name = "VARIABLE[=SECRET]")]
    pub secret: Vec<String>,
    /// Container image, e.g. python:3.12, docker-archive:FILE or FILE.sqsh [default: the pool's
    /// image, else none]
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// Run only on spot VMs [default: any node, in the queue's capacity order]
    #[arg(long, visible_alias = "use-spot", conflicts_with = "no_spot")]
    pub spot: bool,
    /// Never run on spot VMs
    #[arg(long, visible_alias = "on-demand", alias = "no-use-spot")]
    pub no_spot: bool,
    /// Submit the job as held, so that it does not start before `yard release`
    #[arg(long)]
    pub hold: bool,
    /// Let more urgent jobs preempt this one; it restarts later, from its last checkpoint
    #[arg(long)]
    pub preemptible: bool,
}

impl JobSourceArgs {
    /// Converts the arguments to the SDK's description of a job to submit.
    pub(crate) fn to_job_source(&self) -> yard_sdk::JobSource {
        let JobSourceArgs {
            file,
            command,
            set: mut field_overrides,
            array,
            each,
            rows_per_task,
            after,
            attach,
            fields,
            strict,
            dry_run: _,
        } = self.clone();
        if fields.preemptible {
            field_overrides.insert(0, "preemptible=true".into());
        }
        if let Some(path) = &fields.checkpoint {
            field_overrides.insert(0, format!("checkpoint.path={path}"));
        }
        if fields.spot || fields.no_spot {
            field_overrides.insert(0, format!("spot={}", fields.spot));
        }
        let fields = yard_sdk::JobFields {
            name: fields.name,
            workspace: fields.workspace,
            queue: fields.queue,
            pool: fields.pool,
            priority: fields.priority,
            time_limit: fields.time_limit,
            nodes: fields.nodes,
            ranks_per_node: fields.ranks_per_node,
            gpus: fields.gpus,
            cpus: fields.cpus,
            memory: fields.memory,
            launch: fields.launch,
            workdir: fields.workdir,
            code: fields.code,
            python: fields.python,
            image: fields.image,
            env: fields.env,
            outputs: fields.outputs,
            data: fields.data,
            secret: fields.secret,
            hold: fields.hold,
        };
        yard_sdk::JobSource {
            file,
            words: command,
            set: field_overrides,
            array,
            each,
            rows_per_task,
            after,
            attach,
            fields,
            strict,
        }
    }
}

#[derive(Debug, Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub source: JobSourceArgs,
    /// Run the job interactively on this terminal, e.g. for a shell or debugger
    #[arg(long, conflicts_with_all = ["array", "each", "dry_run"])]
    pub pty: bool,
    /// Download the outputs when the job finishes, into DIR or the current directory
    #[arg(
        long,
        value_name = "DIR",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = ".",
        conflicts_with_all = ["pty", "dry_run"]
    )]
    pub fetch: Option<PathBuf>,
    /// With --fetch, write one directory per node instead of one merged tree
    #[arg(long, requires = "fetch")]
    pub per_node: bool,
}

#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Running job or array task, e.g. 812, last or '812[3]'
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Rank whose node and environment to use
    #[arg(long, value_name = "RANK", default_value_t = 0)]
    pub rank: u32,
    /// Connect only to this attempt [default: the running attempt]
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u32>,
    /// Allocate a pseudo-terminal even if stdin or stdout is not a terminal
    #[arg(long, short = 't', conflicts_with = "no_pty")]
    pub pty: bool,
    /// Use pipes even if stdin and stdout are a terminal
    #[arg(long, short = 'T')]
    pub no_pty: bool,
    /// Internal: pid of the parent `yard exec`; this process runs as its child, and exits with it
    #[arg(long = "behind", value_name = "BEHIND", hide = true)]
    pub parent_pid: Option<u32>,
    /// Command to run. Runs without a shell, unless it is one quoted argument that contains spaces
    /// [default: an interactive shell]
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<String>,
}

impl ExecArgs {
    /// Returns whether the remote program gets a pseudo-terminal.
    pub(crate) fn uses_pty(&self) -> bool {
        self.pty || (!self.no_pty && crate::terminal::is_interactive())
    }
}

#[derive(Debug, Args)]
pub struct ForwardArgs {
    /// Job or array task, e.g. 812, last or '812[3]'
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Job ports to forward. Each listens on 127.0.0.1, on the same port or on LOCAL (0 picks a
    /// free port)
    #[arg(value_name = "[LOCAL:]PORT", required = true, num_args = 1..=16)]
    pub ports: Vec<PortPair>,
    /// Rank whose node has the ports
    #[arg(long, value_name = "RANK", default_value_t = 0)]
    pub rank: u32,
    /// Connect only to this attempt [default: the running attempt]
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u32>,
    /// How long to wait for a running job to open each port before exiting with code 66
    #[arg(long, value_name = "DURATION", default_value = "1d")]
    pub timeout: DurationMs,
}

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Jobs to show, by id, name or `last` [default: all your running jobs]
    #[arg(value_name = "JOB")]
    pub jobs: Vec<String>,
    /// Include the jobs of all users
    #[arg(long, short)]
    pub all_users: bool,
    /// Show one row per node
    #[arg(long, short)]
    pub nodes: bool,
    /// Print one sample and exit, even on a terminal
    #[arg(long)]
    pub once: bool,
}

/// A local port and the job's port that it is forwarded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortPair {
    /// The local port; 0 picks a free one.
    pub local: u16,
    /// The port on the job's node.
    pub remote: u16,
}

impl FromStr for PortPair {
    type Err = String;

    fn from_str(text: &str) -> Result<PortPair, String> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        let parse_port = |text: &str| {
            let is_all_digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse::<u16>().ok().filter(|_| is_all_digits)
        };
        match (parse_port(local), parse_port(remote)) {
            (Some(local), Some(remote)) if remote > 0 => Ok(PortPair { local, remote }),
            _ => Err("write PORT or LOCAL:PORT, such as 8888 or 9000:8888".into()),
        }
    }
}

#[derive(Debug, Args)]
pub struct SubmitArgs {
    #[command(flatten)]
    pub source: JobSourceArgs,
    /// Wait for the job to finish, and exit with its exit code
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct LsArgs {
    /// List only these jobs, by id, name or `last`
    #[arg(value_name = "JOB")]
    pub jobs: Vec<String>,
    /// Include the jobs of all users; for older jobs, add --all
    #[arg(long, short)]
    pub all_users: bool,
    /// Include all finished jobs in the history; for other users' jobs, add -a
    #[arg(long)]
    pub all: bool,
    /// List only jobs in these states, e.g. queued,running
    #[arg(long, value_delimiter = ',', value_name = "STATES")]
    pub state: Vec<String>,
    /// Include jobs that finished since a date in UTC (2027-01-31), or within a duration [default:
    /// 1d, unless --all or --until is given]
    #[arg(long, value_name = "TIME")]
    pub since: Option<PastTime>,
    /// List only jobs that finished before this date, or longer ago than this duration
    #[arg(long, value_name = "TIME", conflicts_with = "jobs")]
    pub until: Option<PastTime>,
    /// List only jobs with this label; may be repeated
    #[arg(long, value_name = "KEY=VALUE", conflicts_with = "jobs")]
    pub label: Vec<String>,
    /// List only jobs of this experiment
    #[arg(long, conflicts_with = "jobs", value_parser = NonEmptyStringValueParser::new())]
    pub experiment: Option<String>,
    /// List only this many of the newest matching jobs
    #[arg(long, value_name = "N", conflicts_with = "jobs")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub limit: Option<u32>,
    /// List only jobs in this queue
    #[arg(long)]
    pub queue: Option<String>,
    /// List the jobs of this user instead of your own
    #[arg(long, value_name = "USER", conflicts_with = "jobs")]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub owner: Option<String>,
    /// List only jobs in this workspace
    #[arg(long, conflicts_with = "jobs", value_parser = NonEmptyStringValueParser::new())]
    pub workspace: Option<String>,
    /// Show more columns, like -o wide
    #[arg(long, short)]
    pub wide: bool,
}

#[derive(Debug, Args)]
pub struct ShowArgs {
    /// Job id, name, `last` or `@N` (Nth most recent)
    #[arg(value_name = "JOB")]
    pub job: String,
    /// List the job's attempts, newest first
    #[arg(long, conflicts_with = "tasks")]
    pub attempts: bool,
    /// List the job's tasks
    #[arg(long)]
    pub tasks: bool,
    /// With --tasks, list only failed tasks
    #[arg(long, requires = "tasks")]
    pub failed: bool,
}

#[derive(Debug, Args)]
pub struct WhyArgs {
    /// Job or array task, e.g. 812, last or '812[3]'
    #[arg(value_name = "JOB")]
    pub job: String,
}

#[derive(Debug, Args)]
pub struct LogsArgs {
    /// Job or array tasks, e.g. 812, last or '812[0-5]'
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Stream the logs until the job finishes, including later attempts
    #[arg(long, short)]
    pub follow: bool,
    /// Ranks to show, e.g. 0,3 or `all` [default: all; above 8 ranks, rank 0 and the first to fail]
    #[arg(long, value_name = "RANKS")]
    pub rank: Option<String>,
    /// Show only stderr
    #[arg(long)]
    pub stderr: bool,
    /// Show the logs of the preparation phase: the prepare command and preparation errors
    #[arg(long)]
    pub prepare: bool,
    /// Show the logs of this attempt [default: the latest]
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u32>,
    /// Show the logs of the attempt before the latest
    #[arg(long, conflicts_with = "attempt")]
    pub previous: bool,
    /// Show only this many of each rank's last lines [default: all lines]
    #[arg(long, value_name = "LINES")]
    pub tail: Option<u32>,
    /// Show only logs newer than a duration or a time in UTC, e.g. 10m or '2027-01-31 08:00'
    #[arg(long, value_name = "WHEN")]
    pub since: Option<PastTime>,
    /// Prefix each line with its time in UTC, accurate to about a second
    #[arg(long, short, conflicts_with = "raw")]
    pub timestamps: bool,
    /// Print the exact bytes, without rank prefixes and with terminal control sequences
    #[arg(long)]
    pub raw: bool,
}

#[derive(Debug, Args)]
pub struct RehearseArgs {
    /// Job id, name, `last` or `@N` (Nth most recent); `JOB[INDEX]` for a task of an array
    pub job: String,
    /// Restart the job itself instead of a copy, which needs no further resources
    #[arg(long)]
    pub in_place: bool,
}

#[derive(Debug, Args)]
pub struct JobSelectionArgs {
    /// Job ids, names, `last` or `@N` (Nth most recent); `-` reads a list from stdin
    #[arg(value_name = "JOB", required = true)]
    pub jobs: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("report_content").required(true).multiple(true)
    .args(["values", "total_steps", "checkpoint", "progress"]))]
pub struct ReportArgs {
    /// Metrics to record, e.g. loss=0.31
    #[arg(value_name = "NAME=VALUE")]
    pub values: Vec<String>,
    /// Location of a complete checkpoint: a URI, or a path relative to $YARD_CHECKPOINT_DIR
    #[arg(long, value_name = "URI", requires = "step", conflicts_with = "progress")]
    pub checkpoint: Option<String>,
    /// Training step; for checkpoints, it must not decrease within an attempt [default for a
    /// metric: its previous step plus 1]
    #[arg(long, value_name = "N")]
    pub step: Option<u64>,
    /// Step at which the training will finish, for the progress in `yard show`
    #[arg(long, value_name = "N")]
    pub total_steps: Option<u64>,
    /// Wait until the cluster has recorded the checkpoint, so that older ones can be deleted. With
    /// --progress, wait until this node's volumes have uploaded all closed files
    #[arg(long)]
    pub wait: bool,
    /// Report that a checkpoint is still being written (not training progress), so that a stop
    /// waits for another checkpoint.notice period
    #[arg(long)]
    pub progress: bool,
}

#[derive(Debug, Args)]
pub struct CancelArgs {
    #[command(flatten)]
    pub jobs: JobSelectionArgs,
    /// Reason to record, which the job's owner can see
    #[arg(long, default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Kill the ranks immediately, without a grace period, even if they are already stopping
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct RequeueArgs {
    #[command(flatten)]
    pub jobs: JobSelectionArgs,
    /// Kill the ranks immediately, without a checkpoint or a grace period
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct HoldOrSuspendArgs {
    #[command(flatten)]
    pub jobs: JobSelectionArgs,
    /// Reason to record, which the job's owner can see
    #[arg(long, default_value = "", hide_default_value = true)]
    pub reason: String,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true)
    .args(["time_limit", "priority", "max_running", "checkpoint"]))]
pub struct SetArgs {
    /// Job id, name, `last` or `@N` (Nth most recent)
    #[arg(value_name = "JOB")]
    pub job: String,
    /// New time limit per attempt (2d), a change to the limit (+12h, -1h), or `none`
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true)]
    pub time_limit: Option<String>,
    /// New priority within the queue: -1000 to 1000, low, normal or high
    #[arg(long, allow_hyphen_values = true, value_parser = parse_priority)]
    pub priority: Option<i32>,
    /// Maximum number of array tasks that run concurrently; 0 removes the limit
    #[arg(long, value_name = "COUNT")]
    pub max_running: Option<u32>,
    /// Begin to copy the working directory after each save, as with `checkpoint: true`
    #[arg(long, conflicts_with_all = ["time_limit", "priority", "max_running", "force"])]
    pub checkpoint: bool,
    /// Exceed the queue's maximums, even if that delays waiting jobs; for cluster operators
    #[arg(long)]
    pub force: bool,
}

/// Parses a priority: a number, or a name such as `high` as in a job file. The coordinator checks
/// the range of a number.
pub(super) fn parse_priority(text: &str) -> Result<i32, String> {
    let parse_name = |_not_a_number| text.parse::<Priority>().map(|priority| priority.get().into());
    text.parse().or_else(parse_name)
}

#[derive(Debug, Args)]
pub struct RetryArgs {
    /// Finished job or array tasks, e.g. 812, last or '812[3,7]'
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Repeat only the failed and cancelled tasks of an array, sweep or search, or the failed and
    /// unfinished batch items
    #[arg(long)]
    pub failed: bool,
    /// Upload this directory and run it instead of the job's original code
    #[arg(long, value_name = "DIR")]
    pub code: Option<PathBuf>,
    /// Add or replace this file under .yard-attached/ in the job's code; repeatable
    #[arg(long, value_name = "FILE")]
    pub attach: Vec<PathBuf>,
    /// New memory per node, e.g. 64GiB
    #[arg(long)]
    pub memory: Option<String>,
    /// New wall-clock limit per attempt, e.g. 2d
    #[arg(long, value_name = "DURATION")]
    pub time_limit: Option<String>,
    /// Add or change an environment variable; repeatable
    #[arg(long, value_name = "NAME=VALUE")]
    pub env: Vec<String>,
    /// Change any other job file field, e.g. resources.gpus=2; repeatable
    #[arg(long, value_name = "FIELD=VALUE")]
    pub set: Vec<String>,
    /// Read more values of --set from stdin, as a JSON list. The Python SDK uses this, because
    /// other users can see a command line.
    #[arg(long, hide = true)]
    pub set_from_stdin: bool,
    /// Start only after this job (id, name or `last`) has succeeded; repeatable
    #[arg(long, value_name = "JOB", value_delimiter = ',')]
    pub after: Vec<String>,
    /// Add this many trials to a finished search, in a new job that includes its results
    #[arg(long, value_name = "N", conflicts_with = "failed")]
    pub trials: Option<u32>,
}

#[derive(Debug, Args)]
pub struct WaitArgs {
    /// Job ids, names, `last` or `@N` (Nth most recent); `-` reads a list from stdin
    #[arg(value_name = "JOB", required = true)]
    pub jobs: Vec<String>,
    /// Return as soon as one of the jobs finishes
    #[arg(long)]
    pub any: bool,
    /// Exit with code 124 after this long, e.g. 1h [default: no timeout]
    #[arg(long, value_name = "DURATION")]
    pub timeout: Option<DurationMs>,
}

#[derive(Debug, Args)]
pub struct ResultsArgs {
    /// Job id, name, `last` or `@N` (Nth most recent)
    #[arg(value_name = "JOB")]
    pub job: String,
    #[command(flatten)]
    pub sort: SortArgs,
}

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Print only the events of these jobs, by id, name or `last`
    #[arg(value_name = "JOB")]
    pub jobs: Vec<String>,
    /// Print only events from this time on, in your time zone: 9am, "mon 09:00", 2027-01-31, or an
    /// age such as 2h
    #[arg(long = "since", value_name = "TIME", value_parser = parse_event_wall_ms)]
    pub since_wall_ms: Option<u64>,
    /// Print only events before this time, written as for --since
    #[arg(long = "until", value_name = "TIME", value_parser = parse_event_wall_ms)]
    #[arg(conflicts_with = "follow")]
    pub until_wall_ms: Option<u64>,
    /// Start at this index of the replicated log [default: the oldest retained event; with
    /// --follow and without --since, now]
    #[arg(long, value_name = "INDEX")]
    pub from: Option<u64>,
    /// Stream new events until interrupted
    #[arg(long, short)]
    pub follow: bool,
}

/// Parses a time in the user's time zone into milliseconds since the Unix epoch.
fn parse_event_wall_ms(text: &str) -> Result<u64, String> {
    Ok(match WrittenTime::parse(text, Direction::Past)?.resolve()? {
        NotBefore::At(wall_ms) => wall_ms,
        NotBefore::After(delay) => yard_sdk::now_wall_ms().saturating_add(delay.ms()),
    })
}

#[derive(Debug, clap::Subcommand)]
pub enum ImportCommand {
    /// Print the job file for an Azure Batch AI job, with the commands for its pool and volumes
    Batchai {
        /// The job's JSON file
        job: PathBuf,
        /// The JSON file of its cluster
        cluster: Option<PathBuf>,
        /// Provider service for the pool, from `yard service ls`
        #[arg(long, value_name = "NAME", default_value = "azure")]
        provider: String,
    },
}
