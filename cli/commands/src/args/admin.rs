//! Commands for administration: nodes, pools, queues, users, settings.

use clap::{Args, Subcommand};
use std::path::PathBuf;
use yard_common::spec::time::{DurationMs, read_rfc3339};

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List machines
    Ls {
        /// Only of this pool
        #[arg(long)]
        pool: Option<String>,
    },
    /// Show a machine: what it has, what runs on it
    Show {
        /// Its name
        node: String,
    },
    /// Place nothing new on machines, now or from a later time on; move their jobs off
    Drain(DrainArgs),
    /// End a drain or a cordon
    Undrain {
        /// Their names
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Only this GPU, by its UUID; the node then looks at it anew
        #[arg(long, value_name = "UUID")]
        gpu: Option<String>,
    },
    /// Let machines look anew at what they found wrong with themselves
    Check {
        /// Their names
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Show what the setup of its pool wrote on a machine
    Logs {
        /// Its name
        node: String,
        /// Of the run before the last one
        #[arg(long)]
        previous: bool,
    },
    /// Say that machines are off: nothing of them runs any more
    ConfirmDead {
        /// Their names
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Take machines out for good
    Rm {
        /// Their names
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Print a token with which one machine joins
    Invite {
        /// The pool that it joins
        #[arg(long, default_value = "default")]
        pool: String,
        /// How long the token is good; at most 1h
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        life: DurationMs,
    },
}

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Their names
    #[arg(required = true)]
    pub nodes: Vec<String>,
    /// Why, for people
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Only this GPU, by its UUID, and from now on; what runs on it goes on
    #[arg(long, value_name = "UUID", conflicts_with_all = ["after", "at", "deadline"])]
    #[arg(conflicts_with_all = ["evict", "wait"])]
    pub gpu: Option<String>,
    /// From when on, such as 2h; without it, now
    #[arg(long = "in", value_name = "DURATION")]
    pub after: Option<DurationMs>,
    /// The same as a time, such as 2027-01-31T08:00+01:00; until then only what ends before starts
    #[arg(long, value_name = "TIME", conflicts_with = "after", value_parser = moment)]
    pub at: Option<u64>,
    /// How long running attempts may go on after that; without it, to their end
    #[arg(long, value_name = "DURATION")]
    pub deadline: Option<DurationMs>,
    /// Stop what runs there when the drain begins, after a checkpoint, and queue it again
    #[arg(long, conflicts_with = "deadline")]
    pub evict: bool,
    /// Return when the machines are empty
    #[arg(long)]
    pub wait: bool,
}

/// Milliseconds since 1970 of a time.
fn moment(text: &str) -> Result<u64, &'static str> {
    read_rfc3339(text).ok_or(
        "write date, time and offset from UTC, such as 2027-01-31T08:00Z or \
         2027-01-31T09:00+01:00; or a delay: --in 2h",
    )
}

#[derive(Debug, Subcommand)]
pub enum PoolCommand {
    /// List pools
    Ls,
    /// Show a pool
    Show {
        /// Its name
        pool: String,
    },
    /// Add a pool
    Create(PoolArgs),
    /// Change a pool
    Set(PoolArgs),
    /// Remove a pool that has no nodes
    Rm {
        /// Its name
        pool: String,
    },
}

#[derive(Debug, Args)]
pub struct PoolArgs {
    /// Its name
    pub pool: String,
    /// For people
    #[arg(long)]
    pub description: Option<String>,
    /// Lease of its nodes; 0s: the cluster's
    #[arg(long, value_name = "DURATION")]
    pub lease: Option<DurationMs>,
    /// How long fenced ranks go on when their node is cut off, 10s to 1h; 0s: as the cluster has it
    #[arg(long, value_name = "DURATION")]
    pub fence: Option<DurationMs>,
    /// The isolation of its jobs that name none: fenced, strict or tolerant
    #[arg(long, value_name = "CLASS", value_parser = ["fenced", "strict", "tolerant"])]
    pub isolation: Option<String>,
    /// Where its nodes must have something mounted before they take work: /share,/home; '' takes it
    /// away
    #[arg(long, value_name = "PATH,...", value_delimiter = ',')]
    pub needs: Option<Vec<String>>,
    /// Volumes that each job finds on its nodes, in place of all that it had: sets:/data, or
    /// team/sets:/data of workspace team; '' takes them away
    #[arg(long, value_name = "VOLUME:PATH,...", value_delimiter = ',')]
    pub mount: Option<Vec<String>>,
    /// The image of its jobs that name none; '' takes it away
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// Images that its nodes fetch before a job wants them, in place of all that it had; '' takes
    /// them away
    #[arg(long, value_name = "REF,...", value_delimiter = ',')]
    pub preload: Option<Vec<String>>,
    #[command(flatten)]
    pub setup: SetupArgs,
}

/// What machines of a pool do before they take work.
#[derive(Debug, Default, Args)]
pub struct SetupArgs {
    /// A script that each machine runs before it takes work: at join, once a boot, and when it
    /// changes; an empty one takes it away
    #[arg(long, value_name = "FILE", conflicts_with = "setup_command")]
    pub setup: Option<PathBuf>,
    /// The same as a line for bash
    #[arg(long, value_name = "LINE")]
    pub setup_command: Option<String>,
    /// How long it may take [default: 15m]
    #[arg(long, value_name = "DURATION")]
    pub setup_timeout: Option<DurationMs>,
    /// A variable for it, in place of all that it had; not for secrets
    #[arg(long, value_name = "NAME=VALUE")]
    pub setup_env: Vec<String>,
    /// Take it away
    #[arg(long, conflicts_with_all = ["setup", "setup_command", "setup_timeout", "setup_env"])]
    pub no_setup: bool,
}

#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// List queues
    Ls,
    /// Show a queue
    Show {
        /// Its name
        queue: String,
    },
    /// Add a queue
    Create(QueueArgs),
    /// Change a queue; what is not named stays
    Set {
        #[command(flatten)]
        queue: QueueArgs,
        #[command(flatten)]
        limits: LimitArgs,
        /// The bounds are for the jobs of each user there, and not for all of them together
        #[arg(long)]
        each_user: bool,
    },
    /// Remove a queue that has no jobs
    Rm {
        /// Its name
        queue: String,
    },
}

#[derive(Debug, Args)]
pub struct QueueArgs {
    /// Its name
    pub queue: String,
    /// Queues of higher priority are planned first
    #[arg(long, allow_hyphen_values = true)]
    pub priority: Option<i32>,
    /// Pools that it may use, such as a100,h100; `any` for all
    #[arg(long, value_delimiter = ',', value_name = "POOLS")]
    pub pools: Option<Vec<String>>,
    /// Whether it takes jobs
    #[arg(long, value_name = "true|false")]
    pub accepts: Option<bool>,
    /// Whether it starts tasks
    #[arg(long, value_name = "true|false")]
    pub starts: Option<bool>,
    /// Highest priority of its jobs
    #[arg(long, allow_hyphen_values = true, value_name = "PRIORITY")]
    pub job_priority_max: Option<i32>,
    /// Time limit of jobs that name none; `none` for no limit
    #[arg(long, value_name = "DURATION")]
    pub time_limit_default: Option<String>,
    /// Longest time limit; `none` for no bound
    #[arg(long, value_name = "DURATION")]
    pub time_limit_max: Option<String>,
}

/// What all jobs of somebody or something may have together.
#[derive(Debug, Default, Args)]
pub struct LimitArgs {
    /// Jobs that have not ended; `none` for the default
    #[arg(long, value_name = "N")]
    pub jobs_max: Option<String>,
    /// What the files of those jobs take of the memory of coordinators, such as 1GiB; `none` for
    /// the default
    #[arg(long, value_name = "SIZE")]
    pub job_bytes_max: Option<String>,
    /// Tasks that run at a time; `none` for no bound
    #[arg(long, value_name = "N")]
    pub tasks_max: Option<String>,
    /// GPUs that they hold at a time; `none` for no bound
    #[arg(long, value_name = "N")]
    pub gpus_max: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum WorkspaceCommand {
    /// List workspaces
    Ls,
    /// Show a workspace
    Show {
        /// Its name
        workspace: String,
    },
    /// Add a workspace
    Create {
        /// Its name
        workspace: String,
    },
    /// Change what its jobs may have together; what is not named stays
    Set {
        /// Its name
        workspace: String,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Remove a workspace that holds nothing
    Rm {
        /// Its name
        workspace: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum MountCommand {
    /// List the volumes of a workspace
    Ls {
        /// The workspace
        #[arg(long, default_value = "default")]
        workspace: String,
    },
    /// Show a volume
    Show {
        /// Its name
        volume: String,
        /// The workspace
        #[arg(long, default_value = "default")]
        workspace: String,
    },
    /// Describe a volume, so that jobs can name it
    Create(MountArgs),
    /// Describe a volume anew
    Set(MountArgs),
    /// Remove volumes; what is on them stays
    Rm {
        /// Their names
        #[arg(required = true)]
        volumes: Vec<String>,
        /// The workspace
        #[arg(long, default_value = "default")]
        workspace: String,
    },
}

#[derive(Debug, Args)]
pub struct MountArgs {
    /// Its name
    pub volume: String,
    /// What it is, such as nfs, s3, azure-blob or ssh
    pub kind: String,
    /// Where it is, such as 10.0.0.4:/data
    pub source: Option<String>,
    /// The workspace whose jobs may use it
    #[arg(long, default_value = "default")]
    pub workspace: String,
    /// How it is mounted, such as version=4.1
    #[arg(long, short = 'O', value_name = "NAME=VALUE")]
    pub option: Vec<String>,
    /// The secret that holds its credentials
    #[arg(long, value_name = "NAME")]
    pub secret: Option<String>,
    /// Jobs may only read it
    #[arg(long)]
    pub read_only: bool,
    /// Copies of what everybody may read there are for all accounts of a node
    #[arg(long, requires = "read_only")]
    pub public: bool,
}

#[derive(Debug, Subcommand)]
pub enum FileserverCommand {
    /// List file servers: how they are, and who has them
    Ls {
        /// Only those of this workspace
        #[arg(long)]
        workspace: Option<String>,
    },
    /// Show a file server
    Show {
        /// Its name
        volume: String,
        /// The workspace
        #[arg(long, default_value = "default")]
        workspace: String,
    },
    /// Have a node serve a directory to jobs on all nodes, which name it as a volume
    Create(FileserverArgs),
    /// Serve it no more; its files stay where they are
    Rm {
        /// Their names
        #[arg(required = true)]
        volumes: Vec<String>,
        /// The workspace
        #[arg(long, default_value = "default")]
        workspace: String,
    },
}

#[derive(Debug, Args)]
pub struct FileserverArgs {
    /// Its name
    pub volume: String,
    /// The node that serves it
    #[arg(long)]
    pub node: String,
    /// The directory there, which is made if need be [default: /srv/NAME]
    #[arg(long)]
    pub path: Option<String>,
    /// The workspace whose jobs may use it
    #[arg(long, default_value = "default")]
    pub workspace: String,
    /// Jobs may only read it
    #[arg(long)]
    pub read_only: bool,
}

#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// List the secrets of a workspace; nothing shows their values
    Ls {
        /// The workspace
        #[arg(long, default_value = "default")]
        workspace: String,
    },
    /// Set a secret to what standard input holds, or what you type
    Set {
        /// Its name
        secret: String,
        /// The workspace whose jobs may use it
        #[arg(long, default_value = "default")]
        workspace: String,
        /// Store the exact bytes, including a final newline, spaces and a byte-order mark
        #[arg(long)]
        raw: bool,
    },
    /// Remove secrets
    Rm {
        /// Their names
        #[arg(required = true)]
        secrets: Vec<String>,
        /// The workspace
        #[arg(long, default_value = "default")]
        workspace: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// List users
    Ls,
    /// Show a user
    Show {
        /// The name; without it, yourself
        user: Option<String>,
    },
    /// Add a user
    Add(UserArgs),
    /// Change what a user may do and have; what is not named stays
    Set {
        #[command(flatten)]
        user: UserArgs,
        #[command(flatten)]
        limits: LimitArgs,
    },
    /// Refuse a user from now on; running jobs go on
    Disable {
        /// The name
        user: String,
    },
    /// Let a disabled user log in again
    Enable {
        /// The name
        user: String,
    },
    /// Refuse all certificates that a user has; it may log in anew
    Revoke {
        /// The name
        user: String,
    },
    /// Print a token with which a user logs in once
    Invite {
        /// The name
        user: String,
        /// How long the token is good; at most 1h
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        life: DurationMs,
    },
}

#[derive(Debug, Args)]
pub struct UserArgs {
    /// The name
    pub user: String,
    /// The unix account that jobs run as
    #[arg(long, value_name = "LOGIN")]
    pub unix: Option<String>,
    /// viewer, user, operator or admin
    #[arg(long, value_enum)]
    pub role: Option<RoleName>,
}

/// What a user may do, in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RoleName {
    /// Sees jobs and nodes
    Viewer,
    /// Submits jobs, and changes its own
    User,
    /// Changes every job, nodes, queues and pools
    Operator,
    /// Everything
    Admin,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Members, leader, counts; how far behind and how fast the disk of each member is
    Status,
    /// Make a token with which a machine joins as a coordinator: yard coordinator join
    Token {
        /// How long it is good; at most an hour
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        life: DurationMs,
    },
    /// Let a coordinator vote now, also if that makes the number of voters even
    Add {
        /// Its number
        member: u64,
    },
    /// Take a coordinator out for good; the leader hands over first
    Remove {
        /// Its number
        member: u64,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Let another coordinator lead
    TransferLeader {
        /// Its number [default: the one that is furthest]
        member: Option<u64>,
    },
    /// Let the cluster use what all of its coordinators understand now; there is no way back
    RaiseLevel {
        /// The level [default: the next one]
        level: Option<u32>,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Backups of the cluster
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
}

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Write a backup, with the keys of the cluster's CAs in it: keep it as one keeps a key
    Save {
        /// Where to; must not exist
        file: PathBuf,
        /// Leave out the files that travel with jobs
        #[arg(long)]
        no_code: bool,
        /// Also the keys that open secrets, under a passphrase, which is asked for
        #[arg(long)]
        keys: bool,
        /// Read the passphrase from the first line of a file, such as /dev/fd/3; `-` is standard
        /// input
        #[arg(long, value_name = "FILE", requires = "keys")]
        passphrase_file: Option<PathBuf>,
    },
    /// Check a backup, and show what it is of; asks no cluster
    Show {
        /// The backup
        file: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// List the settings of the cluster
    Ls,
    /// Change a setting of the cluster
    Set {
        /// Its name
        name: String,
        /// Its value
        value: String,
    },
    /// Remove a setting: its default is back
    Unset {
        /// Its name
        name: String,
    },
    /// List the clusters that this machine knows
    Contexts,
    /// Use another cluster from now on
    Use {
        /// Its name here
        context: String,
    },
}
