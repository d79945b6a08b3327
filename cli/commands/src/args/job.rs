//! Commands about jobs.

use clap::{ArgGroup, Args};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::str::FromStr;
use yard_common::spec::policy::Priority;
use yard_common::spec::time::DurationMs;

/// Where a job comes from, and what is changed of it.
#[derive(Clone, Debug, Default, Args)]
#[command(group = ArgGroup::new("what").args(["file", "words"]).required(true).multiple(true))]
pub struct SubmissionArgs {
    /// A job file (YAML or JSON), a script with `#YARD key=value` lines, or `-` for standard input
    pub file: Option<PathBuf>,
    /// The command, or further words for the command of the file. Words are run as they are,
    /// without a shell; one quoted word with spaces in it is a line for the shell
    #[arg(last = true, value_name = "CMD")]
    pub words: Vec<String>,
    /// Set any field of the job file, such as --set resources.memory=64GiB
    #[arg(long, value_name = "FIELD=VALUE")]
    pub set: Vec<String>,
    /// A task for each index, such as 0-199%16
    #[arg(long, value_name = "INDICES")]
    pub array: Option<String>,
    /// A task for each row of a file: a table whose first line names the parameters, or JSON
    #[arg(long, value_name = "FILE")]
    pub each: Option<PathBuf>,
    /// With --each, give each task this many rows, in a file below $YARD_INPUT_ROWS
    #[arg(long, value_name = "COUNT")]
    pub rows_per_task: Option<NonZeroUsize>,
    /// Start once this job has succeeded: its id, name, or `last`; may be repeated
    #[arg(long, value_name = "JOB", value_delimiter = ',')]
    pub after: Vec<String>,
    #[command(flatten)]
    pub fields: FieldFlags,
    /// Take warnings as errors
    #[arg(long)]
    pub strict: bool,
    /// Print the job with every default and the files that --code uploads; submit nothing
    #[arg(long)]
    pub dry_run: bool,
}

/// Flags for the fields that are set most; the rest goes with --set.
#[derive(Clone, Debug, Default, Args)]
#[command(next_help_heading = "Fields of the job")]
pub struct FieldFlags {
    /// Its name
    #[arg(long)]
    pub name: Option<String>,
    /// Where it waits
    #[arg(long)]
    pub queue: Option<String>,
    /// Where it runs
    #[arg(long)]
    pub pool: Option<String>,
    /// -1000 to 1000, low, normal or high
    #[arg(long, allow_hyphen_values = true)]
    pub priority: Option<String>,
    /// Of each attempt, such as 2d
    #[arg(long, value_name = "DURATION")]
    pub time_limit: Option<String>,
    /// Machines
    #[arg(long)]
    pub nodes: Option<String>,
    /// Processes on each machine
    #[arg(long, value_name = "COUNT")]
    pub ranks_per_node: Option<String>,
    /// Of each machine, such as 8 or h100:8
    #[arg(long)]
    pub gpus: Option<String>,
    /// Of each machine
    #[arg(long)]
    pub cpus: Option<String>,
    /// Of each machine, such as 64GiB
    #[arg(long)]
    pub memory: Option<String>,
    /// plain, torch, mpi and others
    #[arg(long)]
    pub launch: Option<String>,
    /// A variable of every rank; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub env: Vec<String>,
    /// Where ranks start
    #[arg(long, value_name = "PATH")]
    pub workdir: Option<String>,
    /// Upload this directory and run the job in it. To edit a file of a running job:
    /// yard files put FILE JOB:scratch/code/
    #[arg(long, value_name = "DIR")]
    pub code: Option<String>,
    /// Install the Python packages that this file of the code lists, such as requirements.txt
    #[arg(long, value_name = "FILE")]
    pub python: Option<String>,
    /// Keep an output: NAME for the directory $YARD_OUTPUT_<NAME>, or ./PATH or NAME=PATH for a
    /// path below the working directory; may be repeated
    #[arg(long, value_name = "OUTPUT", value_delimiter = ',')]
    pub outputs: Vec<String>,
    /// Set an environment variable to the value of a secret from `yard secret set`, such as
    /// HF_TOKEN=hub; may be repeated
    #[arg(long, value_name = "VARIABLE=SECRET")]
    pub secret: Vec<String>,
    /// The container image that its ranks run in: python:3.12, docker-archive:FILE, FILE.sqsh
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// Start held
    #[arg(long)]
    pub hold: bool,
}

impl SubmissionArgs {
    /// The job as the SDK takes it.
    pub(crate) fn source(&self) -> yard_sdk::JobSource {
        let SubmissionArgs {
            file,
            words,
            set,
            array,
            each,
            rows_per_task,
            after,
            fields,
            strict,
            dry_run: _,
        } = self.clone();
        let fields = yard_sdk::JobFields {
            name: fields.name,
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
            secret: fields.secret,
            hold: fields.hold,
        };
        yard_sdk::JobSource { file, words, set, array, each, rows_per_task, after, fields, strict }
    }
}

#[derive(Debug, Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub submit: SubmissionArgs,
    /// Run the command or script on this terminal, for a shell or debugger: --pty -- bash
    #[arg(long, conflicts_with_all = ["array", "each", "dry_run"])]
    pub pty: bool,
    /// Download the outputs of all nodes and tasks when the job finishes: here, or --fetch=DIR
    #[arg(
        long,
        value_name = "DIR",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = ".",
        conflicts_with_all = ["pty", "dry_run"]
    )]
    pub fetch: Option<PathBuf>,
    /// With --fetch: write one directory for each node that has files, instead of one merged tree
    #[arg(long, requires = "fetch")]
    pub per_node: bool,
}

#[derive(Debug, Args)]
pub struct ExecArgs {
    /// The job, or one task of it
    #[arg(value_name = "JOB")]
    pub job: String,
    /// The rank beside which it runs
    #[arg(long, value_name = "RANK", default_value_t = 0)]
    pub rank: u32,
    /// Only in this attempt
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u32>,
    /// On a terminal, also if this is none
    #[arg(long, short = 't', conflicts_with = "no_pty")]
    pub pty: bool,
    /// On pipes, also if this is a terminal
    #[arg(long, short = 'T')]
    pub no_pty: bool,
    /// The process that has its files and signals
    #[arg(long, hide = true)]
    pub behind: Option<u32>,
    /// Program and words, run without a shell; one quoted word with spaces in it is a line for
    /// the shell; none: a shell
    #[arg(last = true, value_name = "CMD")]
    pub words: Vec<String>,
}

impl ExecArgs {
    /// Whether the program gets a terminal.
    pub(crate) fn is_on_terminal(&self) -> bool {
        self.pty || (!self.no_pty && crate::terminal::is_there())
    }
}

#[derive(Debug, Args)]
pub struct ForwardArgs {
    /// The job, or one task of it
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Ports of the job, each on the same one of 127.0.0.1 here or on LOCAL; 0: on any that is free
    #[arg(value_name = "[LOCAL:]PORT", required = true, num_args = 1..=16)]
    pub ports: Vec<PortPair>,
    /// The rank on whose machine it listens
    #[arg(long, value_name = "RANK", default_value_t = 0)]
    pub rank: u32,
    /// Only of this attempt
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u32>,
    /// How long to wait for a running job to open each port; then the exit code is 66
    #[arg(long, value_name = "DURATION", default_value = "1d")]
    pub timeout: DurationMs,
}

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Only these jobs
    #[arg(value_name = "JOB")]
    pub jobs: Vec<String>,
    /// Jobs of everybody
    #[arg(long, short)]
    pub all_users: bool,
    /// A row for each machine
    #[arg(long, short)]
    pub nodes: bool,
    /// Once, also on a terminal
    #[arg(long)]
    pub once: bool,
}

/// A port here and a port there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PortPair {
    /// On this machine; 0: any.
    pub here: u16,
    /// On the job's machine.
    pub there: u16,
}

impl FromStr for PortPair {
    type Err = String;

    fn from_str(text: &str) -> Result<PortPair, String> {
        let (here, there) = text.split_once(':').unwrap_or((text, text));
        let port = |text: &str| {
            let plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse::<u16>().ok().filter(|_| plain)
        };
        match (port(here), port(there)) {
            (Some(here), Some(there)) if there > 0 => Ok(PortPair { here, there }),
            _ => Err("write PORT or LOCAL:PORT, such as 8888 or 9000:8888".into()),
        }
    }
}

#[derive(Debug, Args)]
pub struct SubmitArgs {
    #[command(flatten)]
    pub submit: SubmissionArgs,
    /// Wait until it has ended, and end as it ended
    #[arg(long)]
    pub wait: bool,
}

#[derive(Debug, Args)]
pub struct LsArgs {
    /// Only these jobs
    #[arg(value_name = "JOB")]
    pub jobs: Vec<String>,
    /// Jobs of everybody
    #[arg(long, short)]
    pub all_users: bool,
    /// Also all that ended, as far back as is known
    #[arg(long)]
    pub all: bool,
    /// Only in these states, such as queued,running
    #[arg(long, value_delimiter = ',', value_name = "STATES")]
    pub state: Vec<String>,
    /// Ended jobs as far back as this
    #[arg(long, value_name = "DURATION", default_value = "1d", conflicts_with = "all")]
    pub since: DurationMs,
    /// Only of this queue
    #[arg(long)]
    pub queue: Option<String>,
    /// More columns, as with -o wide
    #[arg(long, short)]
    pub wide: bool,
}

#[derive(Debug, Args)]
pub struct ShowArgs {
    /// The job
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Its attempts, newest first
    #[arg(long, conflicts_with = "tasks")]
    pub attempts: bool,
    /// Its tasks
    #[arg(long)]
    pub tasks: bool,
    /// Only tasks that failed
    #[arg(long, requires = "tasks")]
    pub failed: bool,
}

#[derive(Debug, Args)]
pub struct WhyArgs {
    /// The job, or one task of it
    #[arg(value_name = "JOB")]
    pub job: String,
}

#[derive(Debug, Args)]
pub struct LogsArgs {
    /// The job, or tasks of it, e.g. 812 or '812[0-5]'
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Go on until the job has ended, over all further attempts
    #[arg(long, short)]
    pub follow: bool,
    /// Ranks such as 0,3, or `all`
    #[arg(long, value_name = "RANKS")]
    pub rank: Option<String>,
    /// Only standard error
    #[arg(long)]
    pub stderr: bool,
    /// What was written before the ranks: by the prepare command, and on what could not be prepared
    #[arg(long)]
    pub prepare: bool,
    /// Of this attempt
    #[arg(long, value_name = "NUMBER")]
    pub attempt: Option<u32>,
    /// Of the attempt before the last
    #[arg(long, conflicts_with = "attempt")]
    pub previous: bool,
    /// Only the last lines of each rank
    #[arg(long, value_name = "LINES")]
    pub tail: Option<u32>,
    /// Only what was written since then: 10m, or a time such as 2027-01-31T08:00:00Z
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Each line with the time at which it was written, to about a second
    #[arg(long, short, conflicts_with = "raw")]
    pub timestamps: bool,
    /// Bytes as they are: without tags, and with what moves the cursor of a terminal
    #[arg(long)]
    pub raw: bool,
}

#[derive(Debug, Args)]
pub struct JobsArgs {
    /// The jobs
    #[arg(value_name = "JOB", required = true)]
    pub jobs: Vec<String>,
    /// Do not ask, however many they are
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("news").required(true).args(["checkpoint", "progress"]))]
pub struct ReportArgs {
    /// A checkpoint that is whole: a URI, or a path from $YARD_CHECKPOINT_DIR
    #[arg(long, value_name = "URI", requires = "step")]
    pub checkpoint: Option<String>,
    /// How far the job has come, as it counts
    #[arg(long, value_name = "N")]
    pub step: Option<u64>,
    /// Wait until the checkpoint is published, so that older ones may be deleted. With --progress,
    /// wait until this node's volumes have uploaded all closed files
    #[arg(long)]
    pub wait: bool,
    /// A checkpoint is still being written: a stop waits for another checkpoint.notice
    #[arg(long)]
    pub progress: bool,
}

#[derive(Debug, Args)]
pub struct CancelArgs {
    #[command(flatten)]
    pub jobs: JobsArgs,
    /// Why; its owner reads it
    #[arg(long, default_value = "")]
    pub reason: String,
}

#[derive(Debug, Args)]
pub struct HoldArgs {
    #[command(flatten)]
    pub jobs: JobsArgs,
    /// Why; its owner reads it
    #[arg(long, default_value = "")]
    pub reason: String,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true)
    .args(["time_limit", "priority", "max_running"]))]
pub struct SetArgs {
    /// The job
    #[arg(value_name = "JOB")]
    pub job: String,
    /// A new limit (2d), more (+12h) or less (-1h) of it, or none
    #[arg(long, value_name = "DURATION", allow_hyphen_values = true)]
    pub time_limit: Option<String>,
    /// -1000 to 1000, low, normal or high
    #[arg(long, allow_hyphen_values = true, value_parser = priority)]
    pub priority: Option<i32>,
    /// Tasks of the array that may run at the same time; 0: as many as fit
    #[arg(long, value_name = "COUNT")]
    pub max_running: Option<u32>,
}

/// A priority as a job file has it. Which numbers are legal, the cluster says.
fn priority(text: &str) -> Result<i32, String> {
    let of_word = |_| text.parse::<Priority>().map(|priority| priority.get().into());
    text.parse().or_else(of_word)
}

#[derive(Debug, Args)]
pub struct RetryArgs {
    /// The job, or tasks of it
    #[arg(value_name = "JOB")]
    pub job: String,
    /// Of an array or a sweep, only the tasks that failed
    #[arg(long)]
    pub failed: bool,
    /// Upload this directory, and run it instead of the job's original code
    #[arg(long, value_name = "DIR")]
    pub code: Option<PathBuf>,
    /// Start once this job has succeeded; may be repeated
    #[arg(long, value_name = "JOB", value_delimiter = ',')]
    pub after: Vec<String>,
}

#[derive(Debug, Args)]
pub struct WaitArgs {
    /// The jobs
    #[arg(value_name = "JOB", required = true)]
    pub jobs: Vec<String>,
    /// Until one of them has ended
    #[arg(long)]
    pub any: bool,
    /// At most so long; then the exit code is 124
    #[arg(long, value_name = "DURATION")]
    pub timeout: Option<DurationMs>,
}

#[derive(Debug, Args)]
pub struct ResultsArgs {
    /// The job
    #[arg(value_name = "JOB")]
    pub job: String,
}

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// From this index of the log on; without it, all that is remembered, or with --follow from now
    /// on
    #[arg(long, value_name = "INDEX")]
    pub from: Option<u64>,
    /// Go on forever; else all up to now
    #[arg(long, short)]
    pub follow: bool,
}
