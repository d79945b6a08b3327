//! The command line: commands, flags, and their help.
//!
//! Flags are only read here. What they mean is decided by the commands.
#![expect(missing_docs, reason = "clap turns doc comments into help text")]
#![allow(rustdoc::broken_intra_doc_links, rustdoc::invalid_html_tags, reason = "help text")]

mod admin;
mod daemon;
mod files;
mod images;
mod job;
pub mod typos;

pub use admin::*;
pub use daemon::*;
pub use files::*;
pub use images::*;
pub use job::*;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use std::ffi::OsString;
use std::path::PathBuf;
use yard_present::output::Format;

/// Runs training jobs on your machines.
#[derive(Debug, Parser)]
#[command(
    name = "yard",
    version = "",
    disable_help_subcommand = true,
    after_help = "A job is named by its id (812), tasks of it (812[3-7]), `last`, `@2` for the \
                  second last,\nits name, or `-` for a list on standard input.\n\
                  Exit codes: 0 done, 1 refused, 64 usage or bad job file, 66 not found, 69 no \
                  coordinator\nreachable, 77 denied; `run` and `wait` give the job's own."
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Command,
}

impl Cli {
    /// Parses the arguments. `-V` prints `version`, and `--version` prints `long_version`.
    ///
    /// # Errors
    /// If the arguments are invalid, or ask for the help or the version.
    pub fn of(
        version: &'static str,
        long_version: &'static str,
        words: impl IntoIterator<Item = OsString>,
    ) -> Result<Cli, clap::Error> {
        let versioned = command().version(version).long_version(long_version);
        let found = versioned.try_get_matches_from(typos::spelt(words))?;
        Cli::from_arg_matches(&found)
    }
}

/// Flags of every command.
#[derive(Clone, Debug, Default, Args)]
pub struct Global {
    /// How results are written: table, wide, json, jsonl, yaml, csv or name
    #[arg(
        short,
        long,
        global = true,
        value_parser = format_parser(),
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    pub output: Option<Format>,
    /// The cluster to use [env: YARD_CONTEXT]
    #[arg(long, global = true, value_name = "NAME")]
    pub context: Option<String>,
    /// Coordinators to ask instead of those of the context, as HOST:PORT,... [env: YARD_ADDR]
    #[arg(long, global = true, value_name = "ADDRESSES")]
    pub address: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Submit a job, show its phases and its output, and end as it ends
    Run(RunArgs),
    /// Submit a job and print its id
    Submit(SubmitArgs),
    /// List jobs: queued, running, and ended in the last day
    Ls(LsArgs),
    /// Show a job: spec, placement, attempts
    Show(ShowArgs),
    /// Explain why a job waits, failed, or is as it is
    Why(WhyArgs),
    /// Print what the ranks of a job wrote
    Logs(LogsArgs),
    /// Files of jobs, and on volumes: list, copy, print, follow
    #[command(subcommand)]
    Files(FilesCommand),
    /// What running jobs use: CPU, memory, disk, output, silence
    Top(TopArgs),
    /// Run a program beside a rank of a job that runs, as its user; a shell by default
    Exec(ExecArgs),
    /// Reach ports of a job that runs, such as TensorBoard or Jupyter
    Forward(ForwardArgs),
    /// Ask jobs that run for a checkpoint
    Checkpoint(JobsArgs),
    /// Inside a job: report a checkpoint, from which its next attempt goes on
    Report(ReportArgs),
    /// End jobs, or tasks of them
    Cancel(CancelArgs),
    /// Start nothing more of a job until it is released
    Hold(HoldArgs),
    /// Let a held job start
    Release(JobsArgs),
    /// Stop jobs after a checkpoint, and keep them queued until they are resumed
    Suspend(HoldArgs),
    /// Let a suspended job start again
    Resume(JobsArgs),
    /// Stop what runs of jobs after a checkpoint, and queue it again at its place
    Requeue(JobsArgs),
    /// Change a job that is queued or running
    Set(SetArgs),
    /// Wait until jobs have ended, and end as they ended
    Wait(WaitArgs),
    /// Submit a job that has ended once more, or what failed of it
    Retry(RetryArgs),
    /// One row for each task of an array
    Results(ResultsArgs),
    /// Remove jobs that have ended, with their logs and outputs
    Rm(JobsArgs),
    /// Machines: list, show, drain, invite
    #[command(subcommand)]
    Node(NodeCommand),
    /// Sets of machines of one shape
    #[command(subcommand)]
    Pool(PoolCommand),
    /// Queues: order, limits, who may use which pool
    #[command(subcommand)]
    Queue(QueueCommand),
    /// Workspaces: whose jobs are kept apart, and what they may have together
    #[command(subcommand)]
    Workspace(WorkspaceCommand),
    /// Volumes that jobs mount by name
    #[command(subcommand)]
    Mount(MountCommand),
    /// Directories of nodes that they serve to the others, as volumes
    #[command(subcommand)]
    Fileserver(FileserverCommand),
    /// Secrets that only jobs of a workspace get
    #[command(subcommand)]
    Secret(SecretCommand),
    /// Container images on nodes, and logins of registries
    #[command(subcommand)]
    Image(ImageCommand),
    /// People: roles, logins, invitations
    #[command(subcommand)]
    User(UserCommand),
    /// Log in at a cluster with a token
    Login(LoginArgs),
    /// The coordinators
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// A cluster of your own, on this machine
    Dev(DevArgs),
    /// Make a cluster; run a coordinator
    #[command(subcommand)]
    Coordinator(CoordinatorCommand),
    /// Make a machine a node; run its agent
    #[command(subcommand)]
    Agent(AgentCommand),
    /// Find what is wrong here, and how to put it right
    Doctor,
    /// Write a job file to start from
    Init(InitArgs),
    /// Print every field of a job file with its default
    Schema,
    /// Say what an error code means, and what to do
    Explain {
        /// The code, such as Y2001
        #[arg(value_name = "CODE")]
        code: String,
    },
    /// Settings of the cluster, and contexts of this machine
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Print what happens in the cluster
    Events(EventsArgs),
    /// Print completions for a shell
    Completion(CompletionArgs),
}

impl Command {
    /// Whether the process stays, and serves others.
    pub fn is_daemon(&self) -> bool {
        matches!(
            self,
            Command::Coordinator(CoordinatorCommand::Run(_)) | Command::Agent(AgentCommand::Run(_))
        )
    }
}

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// A coordinator, as HOST:PORT
    #[arg(value_name = "HOST:PORT")]
    pub address: String,
    /// The token of `yard user invite`; `-` reads it from standard input, out of sight of `ps`
    pub token: String,
    /// What the cluster is called here
    #[arg(long, value_name = "NAME")]
    pub name: Option<String>,
}

#[derive(Debug, Args)]
pub struct InitArgs {
    /// The file to write
    #[arg(default_value = "job.yaml")]
    pub file: PathBuf,
}

#[derive(Debug, Args)]
pub struct CompletionArgs {
    /// The shell
    #[arg(value_enum)]
    pub shell: clap_complete::Shell,
}

/// Parses the value of `--output`.
fn format_parser() -> impl TypedValueParser<Value = Format> {
    const FORMATS: [(&str, Format, &str); 7] = [
        ("table", Format::Table, "Columns for people"),
        ("wide", Format::Wide, "More columns"),
        ("json", Format::Json, "One JSON document"),
        ("jsonl", Format::Jsonl, "One JSON object per line"),
        ("yaml", Format::Yaml, "YAML"),
        ("csv", Format::Csv, "Comma-separated, with a header"),
        ("name", Format::Name, "Names or ids alone, one per line"),
    ];
    let values = FORMATS.map(|(name, _, help)| PossibleValue::new(name).help(help));
    PossibleValuesParser::new(values).map(|value| {
        let entry = FORMATS.iter().find(|(name, ..)| *name == value);
        entry.expect("the parser accepts only these names").1
    })
}

/// The whole command line, for completions.
pub fn command() -> clap::Command {
    Cli::command()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::error::ErrorKind;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(line.split_whitespace())
    }

    #[test]
    fn the_tree_is_consistent() {
        command().debug_assert();
    }

    #[test]
    fn help_names_every_command_in_one_line_each() {
        let help = command().render_help().to_string();
        let commands: Vec<String> =
            command().get_subcommands().map(|command| command.get_name().to_string()).collect();
        assert_eq!(
            commands.join(" "),
            "run submit ls show why logs files top exec forward checkpoint report cancel hold \
             release suspend resume requeue set wait retry results rm node pool queue workspace \
             mount fileserver secret image user login cluster dev coordinator agent doctor init \
             schema explain config events completion"
        );
        for command in commands {
            let line = help.lines().find(|line| line.trim().starts_with(&format!("{command} ")));
            let line = line.unwrap_or_else(|| panic!("{command} is not in the help"));
            assert!(line.len() <= 100, "{line}");
        }
    }

    #[test]
    fn the_life_of_a_token_says_its_bound() {
        let bound = yard_present::text::duration(yard_common::limits::TOKEN_LIFE_MS_MAX);
        for line in ["yard node invite --help", "yard user invite ann --help"] {
            let help = parse(line).unwrap_err().to_string();
            assert!(help.contains(&format!("at most {bound}")), "{help}");
        }
    }

    #[test]
    fn a_command_follows_two_dashes_untouched() {
        let cli = parse("yard run --nodes 2 -- python3 train.py --lr 3 -o x").unwrap();
        let Command::Run(run) = cli.command else { panic!("run") };
        assert_eq!(run.submit.words, ["python3", "train.py", "--lr", "3", "-o", "x"]);
        assert_eq!(run.submit.file, None);
        assert_eq!(run.submit.fields.nodes.as_deref(), Some("2"));
        assert_eq!(cli.global.output, None);
    }

    #[test]
    fn a_file_may_be_followed_by_words() {
        let cli = parse("yard submit job.yaml --array 0-9%2 --set env.A=b -- --lr 3").unwrap();
        let Command::Submit(submit) = cli.command else { panic!("submit") };
        assert_eq!(submit.submit.file.as_deref(), Some(std::path::Path::new("job.yaml")));
        assert_eq!(submit.submit.words, ["--lr", "3"]);
        assert_eq!(submit.submit.set, ["env.A=b"]);
    }

    #[test]
    fn the_version_is_that_of_the_program() {
        let printed = |flag: &str| {
            let words = ["yard", flag].map(OsString::from);
            Cli::of("9.0.0", "9.0.0\nfeature level 12", words).unwrap_err().to_string()
        };
        assert_eq!(printed("-V"), "yard 9.0.0\n");
        assert_eq!(printed("--version"), "yard 9.0.0\nfeature level 12\n");
    }

    #[test]
    fn global_flags_go_anywhere() {
        for line in ["yard -o json ls", "yard ls -o json", "yard ls --output json"] {
            assert_eq!(parse(line).unwrap().global.output, Some(Format::Json), "{line}");
        }
    }

    #[test]
    fn slips_are_recognised() {
        let error = parse("yard sumbit job.yaml").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidSubcommand);
        assert!(error.to_string().contains("'submit'"), "{error}");
        let error = parse("yard ls --al-users").unwrap_err();
        assert!(error.to_string().contains("'--all-users'"), "{error}");
        let error = parse("yard ls -o xml").unwrap_err();
        assert!(error.to_string().contains("jsonl"), "{error}");
    }

    #[test]
    fn what_excludes_each_other_is_refused() {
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
            // The server has none of these yet.
            "yard node invite --renew n1",
            "yard queue set night --preemptible true",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
