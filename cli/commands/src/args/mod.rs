//! The commands and flags of `yard`. This module parses them, and the module `command` runs them.
//!
//! Clap derives the names of commands and flags from the names of variants and fields. Released
//! names cannot change, even where the glossary has another term: `Share` manages fair share, and
//! `Mount` manages volumes.
#![expect(missing_docs, reason = "clap turns doc comments into help text")]
#![allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags, reason = "help text")]

mod admin;
mod daemon;
mod data;
mod deploy;
mod fast_path;
mod files;
mod help;
mod history;
mod images;
mod interactive;
mod job;
mod machines;
mod man;
mod portal;
#[cfg(test)]
mod reference;
mod scheduling;
mod services;
mod spending;
mod ssh_tunnel;
mod steps;
pub mod typos;
mod users;

pub use admin::*;
pub use daemon::*;
pub use data::*;
pub use deploy::*;
pub use files::*;
pub use history::*;
pub use images::*;
pub use interactive::{IdleLimit, NotebookArgs, SshArgs, StacksArgs};
pub use job::*;
pub use machines::*;
pub use man::{ManPage, man_pages};
pub use portal::*;
pub use scheduling::*;
pub use services::*;
pub use spending::*;
pub use ssh_tunnel::SshTunnelArgs;
pub use steps::*;
pub use users::*;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use std::ffi::OsString;
use std::path::PathBuf;
use yard_present::output::Format;

/// Trainyard schedules machine learning jobs on your own machines
#[derive(Debug, Parser)]
#[command(name = "yard", version = "")]
pub struct Cli {
    #[command(flatten)]
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses the command line, which starts with the program's name. `-V` prints `version`, and
    /// `--version` prints `long_version`.
    ///
    /// # Errors
    /// If the arguments are invalid, or request the help or the version.
    pub fn parse_arguments(
        version: &'static str,
        long_version: &'static str,
        arguments: impl IntoIterator<Item = OsString>,
    ) -> Result<Cli, clap::Error> {
        let arguments = typos::normalize_flags(arguments);
        if let Some(cli) = fast_path::parse(&arguments) {
            return Ok(cli);
        }
        let parse = |definition: clap::Command| {
            definition.version(version).long_version(long_version).try_get_matches_from(&arguments)
        };
        // Tools run `yard --version` often, so answer it without building the definitions of the
        // commands. Clap returns the version text as an error, so the `?` always returns.
        if matches!(&arguments[..], [_, flag] if flag == "--version") {
            parse(clap::Command::new("yard"))?;
        }
        // The examples and the help categories are added only when help is about to be printed.
        let matches = parse(command()).or_else(|error| match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
                parse(help::command_with_help(&arguments))
            }
            _ => Err(error),
        })?;
        Cli::from_arg_matches(&matches)
    }
}

/// Flags of every command.
#[derive(Clone, Debug, Default, Args)]
pub struct GlobalArgs {
    /// Output format: table, wide, json, jsonl, yaml, csv or name [default: table]
    #[arg(
        short,
        long,
        global = true,
        value_parser = format_parser(),
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    pub output: Option<Format>,
    /// Context (saved cluster login) to use [default: the current context] [env: YARD_CONTEXT]
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Coordinator addresses, as HOST:PORT,... [default: from the context] [env: YARD_ADDR]
    #[arg(long, global = true, value_name = "ADDRESSES")]
    pub address: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Submit a job, stream its logs, and exit with its exit code
    Run(RunArgs),
    /// Submit a job and print its id
    Submit(SubmitArgs),
    /// Show where and when a job would start, and what it would preempt
    Plan(JobSourceArgs),
    /// List your queued, running and recently finished jobs
    Ls(LsArgs),
    /// Show a job's state, placement, timeline and spec
    Show(ShowArgs),
    /// Explain why a job is waiting, has failed, or is in its current state
    Why(WhyArgs),
    /// Print or follow a job's logs (stdout and stderr)
    Logs(LogsArgs),
    /// List, download, upload and follow files of jobs and volumes
    #[command(subcommand)]
    Files(FilesCommand),
    /// Store datasets and models in the cluster under a name, and show your storage usage
    #[command(subcommand)]
    Data(DataCommand),
    /// Show the CPU, memory, GPU, disk and network usage of running jobs
    Top(TopArgs),
    /// Show what every rank of a job is doing, with equal stacks folded
    Stacks(StacksArgs),
    /// Run a command or an interactive shell inside a running job
    Exec(ExecArgs),
    /// Start ranks on the nodes of a running job that has `launch: steps`
    Step(StepArgs),
    /// Forward local ports to a running job, e.g. for TensorBoard or Jupyter
    Forward(ForwardArgs),
    /// Start JupyterLab on a node, and open it in your browser
    Notebook(NotebookArgs),
    /// Connect ssh, scp, rsync or VS Code to a running job, as an OpenSSH ProxyCommand
    Ssh(SshArgs),
    /// Ask running jobs to save a checkpoint
    Checkpoint(JobSelectionArgs),
    /// Start a copy of a job from its checkpoint, and check that training continues
    Rehearse(RehearseArgs),
    /// Report metrics or a checkpoint from inside a job
    Report(ReportArgs),
    /// Cancel jobs or array tasks
    Cancel(CancelArgs),
    /// Keep jobs from starting until they are released; running tasks continue
    Hold(HoldOrSuspendArgs),
    /// Allow held jobs to start
    Release(JobSelectionArgs),
    /// Checkpoint and stop jobs, and keep them queued until they are resumed
    Suspend(HoldOrSuspendArgs),
    /// Allow suspended jobs to start again
    Resume(JobSelectionArgs),
    /// Checkpoint and stop running jobs, and queue them again
    Requeue(RequeueArgs),
    /// Change the time limit, priority, concurrency or checkpoints of an unfinished job
    Set(SetArgs),
    /// Wait for jobs to finish, and exit with their exit code
    Wait(WaitArgs),
    /// Resubmit a finished job or only its failed tasks, with other fields or code
    Retry(RetryArgs),
    /// Show the parameters, result and metrics of each task of an array or sweep
    Results(ResultsArgs),
    /// Chart a job's training metrics, or print them as CSV or JSON
    Metrics(MetricsArgs),
    /// Compare the spec, code, packages, image and result of two jobs
    Diff(DiffArgs),
    /// View the metrics of jobs or experiments in TensorBoard
    Tensorboard(TensorboardArgs),
    /// Open the web portal in your browser, served from this machine with your own login
    Ui(UiArgs),
    /// List, compare and delete groups of related jobs
    #[command(subcommand)]
    Experiment(ExperimentCommand),
    /// Show GPU-hours, CPU-hours and cost, and the share lost to failures and idle GPUs
    Usage(UsageArgs),
    /// Show what the VMs of managed pools have cost, including idle and booting time
    Cost(CostArgs),
    /// Limit what a pool or a workspace spends on VMs per day or month
    #[command(subcommand)]
    Budget(BudgetCommand),
    /// Show who changed what in the cluster
    Audit(AuditArgs),
    /// Delete finished jobs, with their logs, outputs, checkpoints and metrics
    Rm(JobSelectionArgs),
    /// List, inspect, drain, invite and remove nodes
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage pools: groups of nodes with shared settings, and their autoscaling
    #[command(subcommand)]
    Pool(PoolCommand),
    /// List, inspect and remove the VMs of managed pools
    #[command(subcommand)]
    Machine(MachineCommand),
    /// Manage queues: priorities, time limits, quotas and allowed pools
    #[command(subcommand)]
    Queue(QueueCommand),
    /// Show fair-share usage, and set the weights and guaranteed quotas of workspaces
    #[command(subcommand)]
    Share(FairShareCommand),
    /// Reserve nodes for a workspace for a period
    Reserve(ReserveArgs),
    /// List and remove reservations
    #[command(subcommand)]
    Reservation(ReservationCommand),
    /// Show and set the topology levels and the fair-share half-life
    #[command(subcommand)]
    Scheduler(SchedulerCommand),
    /// Manage workspaces, which separate teams, and their quotas
    #[command(subcommand)]
    Workspace(WorkspaceCommand),
    /// Manage the named volumes that jobs can mount
    #[command(subcommand, visible_alias = "volume")]
    Mount(VolumeCommand),
    /// Export a node's directory to all nodes as a volume
    #[command(subcommand)]
    Fileserver(FileserverCommand),
    /// Manage the secrets that a workspace's jobs can use
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Manage cached container images and registry credentials
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage users, roles, quotas and login tokens
    #[command(subcommand)]
    User(UserCommand),
    /// Manage services, such as the providers that create VMs for pools
    #[command(subcommand)]
    Service(ServiceCommand),
    /// Log in to a cluster with a token, and save the login as a context
    Login(LoginArgs),
    /// Show cluster status; manage coordinators, upgrades and backups
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Install, extend, upgrade or remove a cluster on your hosts, over SSH
    Deploy(DeployArgs),
    /// Start a development cluster on this machine
    Dev(DevArgs),
    /// Create a cluster; install, run or recover a coordinator
    #[command(subcommand)]
    Coordinator(CoordinatorCommand),
    /// Join this machine to a cluster as a node; install or run its agent
    #[command(subcommand)]
    Agent(AgentCommand),
    /// Run or install the service that creates and deletes the VMs of managed pools
    Provider(ProviderArgs),
    /// Run or install the shared web portal, or get a sign-in link or an API token for it
    Portal(PortalArgs),
    /// Diagnose problems with your login and the cluster, and suggest fixes
    Doctor(DoctorArgs),
    /// Write a template job file
    Init(InitArgs),
    /// Translate the job files of another system
    #[command(subcommand)]
    Import(ImportCommand),
    /// Provide Slurm's commands, such as sbatch and srun
    #[command(subcommand)]
    Slurm(SlurmCommand),
    /// Print every job file field with its default
    Schema {
        /// Print a JSON Schema of the job file, for editors that use yaml-language-server
        #[arg(long)]
        json_schema: bool,
    },
    /// Print the items of a batch scoring manifest, one line of JSON each
    Items {
        /// Local CSV, TSV, JSON, JSON Lines or text file
        #[arg(value_name = "FILE")]
        file: PathBuf,
    },
    /// Explain an error code and how to fix the error
    Explain {
        /// Error code, e.g. Y2001
        #[arg(value_name = "CODE")]
        code: String,
    },
    /// List, switch and remove contexts (saved cluster logins)
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print or follow the cluster's events
    Events(EventsArgs),
    /// Print a shell completion script
    Completion(CompletionArgs),
}

impl Command {
    /// Whether the command runs a coordinator, an agent or a service.
    pub fn is_daemon(&self) -> bool {
        matches!(
            self,
            Command::Coordinator(CoordinatorCommand::Run(_))
                | Command::Agent(AgentCommand::Run(_))
                | Command::Provider(ProviderArgs { command: None, .. })
                | Command::Portal(PortalArgs { command: None, .. })
        )
    }
}

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// HOST:PORT of a coordinator, or the URL of a portal with single sign-on
    pub address: String,
    /// For a coordinator: a token from `yard user invite`; `-` reads it from stdin, unseen by `ps`
    pub token: Option<String>,
    /// Name of the context to save [default: derived from the host name]
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
    #[command(flatten)]
    pub ssh: SshTunnelArgs,
}

#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Also run small jobs that test whether training works; needs an administrator, and starts no
    /// VM
    #[arg(long)]
    pub deep: bool,
}

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Path of the job file to create
    #[arg(default_value = "job.yaml")]
    pub file: PathBuf,
}

#[derive(Debug, Args)]
pub struct CompletionArgs {
    /// Shell to generate completions for
    #[arg(value_enum)]
    pub shell: clap_complete::Shell,
}

/// Returns the value parser of `--output`.
fn format_parser() -> impl TypedValueParser<Value = Format> {
    const FORMATS: [(&str, Format, &str); 7] = [
        ("table", Format::Table, "Human-readable table"),
        ("wide", Format::Wide, "More columns"),
        ("json", Format::Json, "One JSON document"),
        ("jsonl", Format::Jsonl, "One JSON object per line"),
        ("yaml", Format::Yaml, "YAML"),
        ("csv", Format::Csv, "Comma-separated, with a header"),
        ("name", Format::Name, "Only names or ids, one per line"),
    ];
    let values = FORMATS.map(|(name, _, help)| PossibleValue::new(name).help(help));
    PossibleValuesParser::new(values).map(|value| {
        let entry = FORMATS.iter().find(|(name, ..)| *name == value);
        let (_, format, _) = entry.expect("the parser accepts only these names");
        *format
    })
}

/// Returns the clap definition of all commands, without the help's examples and categories.
pub fn command() -> clap::Command {
    Cli::command()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn clap_definition_passes_its_debug_assertions() {
        command().debug_assert();
    }

    #[test]
    fn fast_and_complete_parsers_agree_on_submit() {
        for line in [
            "yard submit -o json --wait -- true -o x",
            "yard submit a.yaml --context b",
            "yard submit",
        ] {
            let arguments = line.split(' ').map(OsString::from);
            let version = "1";
            let result_with_fast_path = Cli::parse_arguments(version, version, arguments).ok();
            let complete_result = parse(line).ok();
            assert_eq!(
                format!("{result_with_fast_path:?}"),
                format!("{complete_result:?}"),
                "{line}"
            );
        }
    }

    #[test]
    fn volume_is_an_alias_of_mount() {
        let command = parse("yard volume ls").unwrap().command;
        assert!(matches!(command, Command::Mount(VolumeCommand::Ls { .. })), "{command:?}");
    }

    #[test]
    fn the_workspace_flag_sets_the_job_field() {
        let cli = parse("yard submit --workspace vision -- true").unwrap();
        let Command::Submit(args) = cli.command else { panic!("submit") };
        assert_eq!(args.source.to_job_source().fields.workspace.as_deref(), Some("vision"));
    }

    #[test]
    fn the_help_states_the_maximum_token_lifetime() {
        let lifetime_max = yard_present::text::duration(yard_common::limits::TOKEN_LIFETIME_MS_MAX);
        for line in ["yard node invite --help", "yard user invite ann --help"] {
            let help = parse(line).unwrap_err().to_string();
            assert!(help.contains(&format!("at most {lifetime_max}")), "{help}");
        }
    }

    #[test]
    fn arguments_after_two_dashes_are_passed_unchanged() {
        let cli = parse("yard run --nodes 2 -- python3 train.py --lr 3 -o x").unwrap();
        let Command::Run(args) = cli.command else { panic!("run") };
        assert_eq!(args.source.command, ["python3", "train.py", "--lr", "3", "-o", "x"]);
        assert_eq!(args.source.file, None);
        assert_eq!(args.source.fields.nodes.as_deref(), Some("2"));
        assert_eq!(cli.global.output, None);
    }

    #[test]
    fn a_file_may_be_followed_by_arguments() {
        let cli = parse("yard submit job.yaml --array 0-9%2 --set env.A=b -- --lr 3").unwrap();
        let Command::Submit(args) = cli.command else { panic!("submit") };
        assert_eq!(args.source.file.as_deref(), Some(std::path::Path::new("job.yaml")));
        assert_eq!(args.source.command, ["--lr", "3"]);
        assert_eq!(args.source.set, ["env.A=b"]);
    }

    #[test]
    fn version_flags_print_the_short_and_the_long_version() {
        let version_output = |flag: &str| {
            let arguments = ["yard", flag].map(OsString::from);
            Cli::parse_arguments("9.0.0", "9.0.0 (feature level 12)", arguments)
                .unwrap_err()
                .to_string()
        };
        assert_eq!(version_output("-V"), "yard 9.0.0\n");
        assert_eq!(version_output("--version"), "yard 9.0.0 (feature level 12)\n");
    }

    #[test]
    fn global_flags_are_accepted_before_and_after_the_command() {
        for line in ["yard -o json ls", "yard ls -o json", "yard ls --output json"] {
            assert_eq!(parse(line).unwrap().global.output, Some(Format::Json), "{line}");
        }
    }

    #[test]
    fn typos_get_suggestions() {
        let error = parse("yard sumbit job.yaml").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSubcommand);
        assert!(error.to_string().contains("'submit'"), "{error}");
        let error = parse("yard ls --al-users").unwrap_err();
        assert!(error.to_string().contains("'--all-users'"), "{error}");
        let error = parse("yard ls -o xml").unwrap_err();
        assert!(error.to_string().contains("jsonl"), "{error}");
    }

    #[test]
    fn invalid_combinations_are_rejected() {
        for line in [
            "yard logs 8 --attempt 2 --previous",
            "yard set 8",
            "yard node drain n1 --in 1h --at 2027-01-31T08:00:00Z",
            "yard node drain n1 --evict --deadline 1h",
            "yard node drain n1 --evict --gpu GPU-1",
            "yard run",
            "yard submit",
            "yard show",
            "yard wait",
            // `--renew` does not exist, because coordinators do not support it.
            "yard node invite --renew n1",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
