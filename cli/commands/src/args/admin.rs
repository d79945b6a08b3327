//! Arguments of the administrative commands: nodes, pools, queues, workspaces, volumes (`yard
//! mount`), file servers, secrets, the cluster and its contexts.
//!
//! Clap derives flags and arguments from the field names, so these keep their released spelling:
//! `life` is a lifetime, `member` a coordinator's id, and `needs` a list of required mount points.
//! The flag `--in` has the field `after`, because `in` is a Rust keyword. A file server is named by
//! the `volume` that it serves. `cluster add` promotes a coordinator that has already joined, and
//! `cluster snapshot` handles backups, not Raft snapshots.

use super::{ProvisioningArgs, ScaleArgs, StopPoolsArgs};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use yard_common::spec::time::{Direction, DurationMs, NotBefore};
use yard_sdk::local_time::WrittenTime;

#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes with their state and free resources
    Ls {
        /// List only the nodes in this pool
        #[arg(long)]
        pool: Option<String>,
        /// Sort the nodes by this key [default: the order in which they joined]
        #[arg(long, value_name = "KEY")]
        sort: Option<NodeOrder>,
    },
    /// Show a node's resources, capabilities and running jobs
    Show {
        /// Node name
        node: String,
    },
    /// Stop scheduling on nodes, now or at a later time, and optionally evict their jobs
    Drain(DrainArgs),
    /// Resume scheduling on drained or cordoned nodes
    Undrain {
        /// Node names
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Undrain only the GPU with this UUID, which the node then checks again
        #[arg(long, value_name = "UUID")]
        gpu: Option<String>,
    },
    /// Run the nodes' health checks again, including a burn-in test, and clear resolved conditions
    Check {
        /// Node names
        #[arg(required = true)]
        nodes: Vec<String>,
    },
    /// Forget the nodes' incidents or the earlier state of their links, after a hardware change
    #[command(group = clap::ArgGroup::new("history").required(true).multiple(true))]
    Forget {
        /// Node names
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Forget the incidents, so that jobs no longer avoid the nodes
        #[arg(long, group = "history")]
        incidents: bool,
        /// Accept the present state and speed of the network links as normal
        #[arg(long, group = "history")]
        links: bool,
    },
    /// Print the log of the pool's setup script on a node
    Logs {
        /// Node name
        node: String,
        /// Print the log of the script's previous run
        #[arg(long)]
        previous: bool,
    },
    /// Confirm that unreachable nodes are powered off, which frees their allocations immediately
    ConfirmDead {
        /// Node names
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Move the files of drained nodes to the coordinators, and remove drained or lost nodes
    /// permanently
    Rm {
        /// Node names
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Do not ask for confirmation if a node has the only copy of outputs or logs
        #[arg(long, short)]
        yes: bool,
        /// Remove a node even if some of its files cannot be moved
        #[arg(long)]
        force: bool,
    },
    /// Print a single-use token for `yard agent join`
    Invite {
        /// Pool that the new node joins
        #[arg(long, default_value = "default")]
        pool: String,
        /// Token lifetime; at most 1h
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        life: DurationMs,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum NodeOrder {
    /// By name
    Name,
    /// The most incidents of the last 28 days first
    Incidents,
}

#[derive(Debug, Args)]
pub struct DrainArgs {
    /// Node names
    #[arg(required = true)]
    pub nodes: Vec<String>,
    /// Reason to record and show with the node
    #[arg(long, default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Drain only the GPU with this UUID, immediately; a job that is using it continues
    #[arg(long, value_name = "UUID", conflicts_with_all = ["after", "at", "deadline"])]
    #[arg(conflicts_with_all = ["evict", "wait"])]
    pub gpu: Option<String>,
    /// Start the drain after this delay, e.g. 2h [default: now]
    #[arg(long = "in", value_name = "DURATION")]
    pub after: Option<DurationMs>,
    /// Start the drain at this time, in your time zone: 9am, "mon 09:00", "2027-01-31 09:00" or
    /// +2h; until then, only jobs that will finish in time start
    #[arg(long, value_name = "TIME", conflicts_with = "after", value_parser = parse_start_time)]
    pub at: Option<NotBefore>,
    /// Evict jobs that still run this long after the drain starts [default: let them finish]
    #[arg(long, value_name = "DURATION")]
    pub deadline: Option<DurationMs>,
    /// Checkpoint, stop and requeue running jobs when the drain starts
    #[arg(long, conflicts_with = "deadline")]
    pub evict: bool,
    /// Kill the evicted jobs immediately, without a checkpoint or a grace period
    #[arg(long, requires = "evict", conflicts_with_all = ["after", "at", "deadline", "gpu"])]
    pub force: bool,
    /// Wait until no job runs on the nodes
    #[arg(long)]
    pub wait: bool,
}

/// Parses the start time of a drain or a reservation, in the user's time zone.
pub(crate) fn parse_start_time(text: &str) -> Result<NotBefore, String> {
    WrittenTime::parse(text, Direction::Future)?.resolve()
}

#[derive(Debug, Subcommand)]
pub enum PoolCommand {
    /// List pools
    Ls,
    /// Show a pool's settings, and a managed pool's machines, errors and cost
    Show {
        /// Pool name
        pool: String,
    },
    /// Create a pool; with --provider, a managed pool that creates and deletes its own VMs
    Create(Box<PoolArgs>),
    /// Change a pool; settings that you omit are kept
    Set(Box<PoolArgs>),
    /// Check a managed pool's credentials, permissions, image, subnet and quota; creates nothing
    Check {
        /// Pool name
        pool: String,
    },
    /// Resize a managed pool to a fixed number of machines
    Scale(ScaleArgs),
    /// Scale managed pools to zero, wait, and list the VMs that remain, including unknown ones
    Stop(StopPoolsArgs),
    /// Delete a pool that has no nodes or machines
    Rm {
        /// Pool name
        pool: String,
    },
}

#[derive(Debug, Args)]
pub struct PoolArgs {
    /// Pool name
    pub pool: String,
    /// Free-text description of the pool
    #[arg(long)]
    pub description: Option<String>,
    /// Time without a heartbeat after which a node is marked Lost; 0s uses the cluster's value
    #[arg(long, value_name = "DURATION")]
    pub lease: Option<DurationMs>,
    /// How long fenced ranks keep running on a partitioned node, 10s to 1h; 0s uses the cluster's
    /// value
    #[arg(long, value_name = "DURATION")]
    pub fence: Option<DurationMs>,
    /// Isolation class for jobs that specify none
    #[arg(long, value_name = "CLASS", value_parser = ["fenced", "strict", "tolerant"])]
    pub isolation: Option<String>,
    /// Mount points that a node must have before it accepts jobs, e.g. /share,/data; '' clears the
    /// list
    #[arg(long, value_name = "PATH,...", value_delimiter = ',')]
    pub needs: Option<Vec<String>>,
    /// Volumes to mount for every job, e.g. sets:/data, or team/sets:/data from workspace team;
    /// replaces the list, and '' clears it
    #[arg(long, value_name = "VOLUME:PATH,...", value_delimiter = ',')]
    pub mount: Option<Vec<String>>,
    /// Container image for jobs that specify none; '' removes the default image
    #[arg(long, value_name = "REF")]
    pub image: Option<String>,
    /// Images that nodes pull in advance; replaces the list, and '' clears it
    #[arg(long, value_name = "REF,...", value_delimiter = ',')]
    pub preload: Option<Vec<String>>,
    /// The only networks that jobs may reach besides their own nodes, e.g. 10.1.0.0/16; replaces
    /// the list, and '' clears it
    #[arg(long, value_name = "CIDR,...", value_delimiter = ',')]
    pub allow_networks: Option<Vec<String>>,
    /// Networks that jobs may not reach; replaces the list, and '' clears it
    #[arg(long, value_name = "CIDR,...", value_delimiter = ',')]
    pub deny_networks: Option<Vec<String>>,
    #[command(flatten)]
    pub setup: SetupArgs,
    #[command(flatten)]
    pub provisioning: ProvisioningArgs,
}

/// The script that a pool's nodes run before they accept jobs.
#[derive(Debug, Default, Args)]
pub struct SetupArgs {
    /// Setup script that each node runs before it accepts jobs: on joining, once per boot, and when
    /// the script changes; an empty file removes it
    #[arg(long, value_name = "FILE", conflicts_with = "setup_command")]
    pub setup: Option<PathBuf>,
    /// Bash command line to use as the setup script
    #[arg(long, value_name = "LINE")]
    pub setup_command: Option<String>,
    /// Time limit for the setup script [default: 15m]
    #[arg(long, value_name = "DURATION")]
    pub setup_timeout: Option<DurationMs>,
    /// Environment variable for the setup script, not for secrets; repeatable, and replaces all
    /// earlier variables
    #[arg(long, value_name = "NAME=VALUE")]
    pub setup_env: Vec<String>,
    /// Remove the setup script
    #[arg(long, conflicts_with_all = ["setup", "setup_command", "setup_timeout", "setup_env"])]
    pub no_setup: bool,
}

#[derive(Debug, Subcommand)]
pub enum QueueCommand {
    /// List queues
    Ls,
    /// Show a queue's settings, rules, quotas and usage
    Show {
        /// Queue name
        queue: String,
    },
    /// Create a queue
    Create(Box<QueueAndQuotaArgs>),
    /// Change a queue's settings, rules or quotas; settings that you omit are kept
    Set(Box<QueueAndQuotaArgs>),
    /// Delete a queue that has no jobs
    Rm {
        /// Queue name
        queue: String,
    },
}

#[derive(Debug, Args)]
pub struct QueueAndQuotaArgs {
    #[command(flatten)]
    pub queue: QueueArgs,
    #[command(flatten)]
    pub quotas: QuotaArgs,
    /// Apply the quotas to each user's jobs in the queue instead of the whole queue
    #[arg(long, help_heading = "Quotas")]
    pub each_user: bool,
}

#[derive(Debug, Args)]
pub struct QueueArgs {
    /// Queue name
    pub queue: String,
    /// Queue priority; higher is scheduled first [new queue: 0]
    #[arg(long, allow_hyphen_values = true)]
    pub priority: Option<i32>,
    /// Pools that the queue's jobs may use, e.g. a100,h100, or `any` [new queue: any]
    #[arg(long, value_delimiter = ',', value_name = "POOLS")]
    pub pools: Option<Vec<String>>,
    /// Whether the queue accepts new jobs [new queue: true]
    #[arg(long, value_name = "true|false")]
    pub accepts: Option<bool>,
    /// Whether the queue starts pending jobs [new queue: true]
    #[arg(long, value_name = "true|false")]
    pub starts: Option<bool>,
    /// Highest priority that a job in the queue may request: -1000 to 1000, low, normal or high
    /// [new queue: 1000]
    #[arg(long, allow_hyphen_values = true, value_name = "PRIORITY")]
    #[arg(value_parser = super::job::parse_priority)]
    pub job_priority_max: Option<i32>,
    /// Time limit for jobs that specify none, e.g. 1d, or `none` [new queue: none]
    #[arg(long, value_name = "DURATION")]
    pub time_limit_default: Option<String>,
    /// Longest time limit that a job may request, e.g. 2d, or `none` [new queue: none]
    #[arg(long, value_name = "DURATION")]
    pub time_limit_max: Option<String>,
    /// Pools that the queue's jobs use first: dedicated (including reserved) or spot [new queue:
    /// dedicated]
    #[arg(long, value_name = "CAPACITY", value_parser = ["dedicated", "spot"])]
    pub prefer: Option<String>,
    #[command(flatten)]
    pub policy: super::QueuePolicyArgs,
    #[command(flatten)]
    pub rules: super::QueueRulesArgs,
}

/// Quotas of a user, queue or workspace.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Quotas")]
pub struct QuotaArgs {
    /// Quota on the number of unfinished jobs; `none` restores the default
    #[arg(long, value_name = "N")]
    pub jobs_max: Option<String>,
    /// Quota on the total size of unfinished jobs' specs, e.g. 1GiB; `none` restores the default
    #[arg(long, value_name = "SIZE")]
    pub job_bytes_max: Option<String>,
    /// Quota on the number of tasks running concurrently; `none` or `unlimited` removes it
    #[arg(long, value_name = "N")]
    pub tasks_max: Option<String>,
    /// Quota on the number of GPUs in use concurrently; `none` or `unlimited` removes it
    #[arg(long, value_name = "N")]
    pub gpus_max: Option<String>,
    /// Apply --gpus-max only to GPUs of this model, e.g. h100; the quota on all GPUs is kept
    #[arg(long, value_name = "MODEL", requires = "gpus_max")]
    pub gpu_model: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum WorkspaceCommand {
    /// List workspaces
    Ls,
    /// Show a workspace's quotas, guarantee and usage
    Show {
        /// Workspace name [default: default, or your only workspace]
        workspace: Option<String>,
    },
    /// Create a workspace
    Create {
        /// Workspace name
        workspace: String,
        #[command(flatten)]
        quotas: QuotaArgs,
    },
    /// Change a workspace's quotas; quotas that you omit are kept
    Set {
        /// Workspace name
        workspace: String,
        #[command(flatten)]
        quotas: QuotaArgs,
    },
    /// Delete an empty workspace
    Rm {
        /// Workspace name
        workspace: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List a workspace's volumes
    Ls {
        /// Workspace whose volumes to list [default: default, or your only workspace]
        #[arg(long)]
        workspace: Option<String>,
    },
    /// Show a volume's definition
    Show {
        /// Volume name
        volume: String,
        /// Workspace that the volume belongs to [default: default, or your only workspace]
        #[arg(long)]
        workspace: Option<String>,
    },
    /// Define a volume that jobs can mount by name
    Create(VolumeArgs),
    /// Replace a volume's whole definition, for attempts that start from now on
    Set(VolumeArgs),
    /// Delete volume definitions; the data is kept
    Rm {
        /// Volume names
        #[arg(required = true)]
        volumes: Vec<String>,
        /// Workspace that the volume belongs to [default: default, or your only workspace]
        #[arg(long)]
        workspace: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct VolumeArgs {
    /// Volume name
    pub volume: String,
    /// Storage type, e.g. nfs, s3, azure-blob or ssh
    pub kind: String,
    /// Location of the data, e.g. 10.0.0.4:/data for nfs
    pub source: Option<String>,
    /// Workspace whose jobs may use the volume [default: default, or your only workspace]
    #[arg(long)]
    pub workspace: Option<String>,
    /// Mount option, e.g. version=4.1; repeatable
    #[arg(long, short = 'O', value_name = "NAME=VALUE")]
    pub option: Vec<String>,
    /// Name of the secret that holds the storage credentials
    #[arg(long, value_name = "NAME")]
    pub secret: Option<String>,
    /// Allow jobs only to read the volume
    #[arg(long)]
    pub read_only: bool,
    /// Share cached copies of world-readable files between all accounts on a node; requires
    /// --read-only
    #[arg(long, requires = "read_only")]
    pub public: bool,
}

#[derive(Debug, Subcommand)]
pub enum FileserverCommand {
    /// List file servers with their state, free space and the jobs that use them
    Ls {
        /// List only the file servers in this workspace [default: all workspaces]
        #[arg(long)]
        workspace: Option<String>,
    },
    /// Show a file server
    Show {
        /// File server name
        volume: String,
        /// Workspace that the file server belongs to [default: default, or your only workspace]
        #[arg(long)]
        workspace: Option<String>,
    },
    /// Export a node's directory as a volume that jobs on all nodes can mount
    Create(FileserverArgs),
    /// Delete file servers; their files are kept
    Rm {
        /// File server names
        #[arg(required = true)]
        volumes: Vec<String>,
        /// Workspace that the file server belongs to [default: default, or your only workspace]
        #[arg(long)]
        workspace: Option<String>,
    },
}

#[derive(Debug, Args)]
pub struct FileserverArgs {
    /// File server name, which jobs use as the volume name
    pub volume: String,
    /// Node that exports the directory
    #[arg(long)]
    pub node: String,
    /// Directory to export, created if missing [default: /srv/VOLUME]
    #[arg(long)]
    pub path: Option<String>,
    /// Workspace whose jobs may use the volume [default: default, or your only workspace]
    #[arg(long)]
    pub workspace: Option<String>,
    /// Allow jobs only to read the volume
    #[arg(long)]
    pub read_only: bool,
}

#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// List a workspace's secrets or your own, without their values
    Ls {
        /// Workspace whose secrets to list [default: default, or your only workspace]
        #[arg(long)]
        workspace: Option<String>,
        /// List your personal secrets instead
        #[arg(long, conflicts_with = "workspace")]
        personal: bool,
    },
    /// Create or replace a secret; reads the value from stdin or a prompt
    Set {
        /// Secret name
        secret: String,
        /// Share the secret with this workspace: its volumes and all of its users' jobs can use it
        #[arg(long)]
        workspace: Option<String>,
        /// Store a personal secret, which is the default, even if the workspace has one with this
        /// name; your jobs then get yours
        #[arg(long, conflicts_with = "workspace")]
        personal: bool,
        /// Store the exact bytes, including a final newline, spaces and a byte-order mark
        #[arg(long)]
        raw: bool,
    },
    /// Delete secrets, and list the volumes and jobs that still use them
    Rm {
        /// Secret names
        #[arg(required = true)]
        secrets: Vec<String>,
        /// Workspace that the secrets belong to [default: none for your personal secrets, or else
        /// your default workspace]
        #[arg(long)]
        workspace: Option<String>,
        /// Delete your personal secrets instead
        #[arg(long, conflicts_with = "workspace")]
        personal: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the coordinators, the leader, replication lag, disk latency and totals
    Status,
    /// Print a single-use token for `yard coordinator join`
    Token {
        /// Token lifetime; at most 1h
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        life: DurationMs,
    },
    /// Make a coordinator a voter now, even if the number of voters becomes even
    Add {
        /// Coordinator id, from `yard cluster status`
        member: u64,
    },
    /// Move a coordinator's keys, code, outputs and logs to the others, and remove it permanently
    Remove {
        /// Coordinator id, from `yard cluster status`
        member: u64,
        /// Remove it even if that loses the last copy of data that cannot be moved
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Transfer leadership to another coordinator
    TransferLeader {
        /// Id of the new leader [default: the most up-to-date coordinator]
        member: Option<u64>,
    },
    /// Raise the feature level once all coordinators are upgraded; cannot be undone
    RaiseLevel {
        /// New feature level [default: the highest that all coordinators support]
        level: Option<u32>,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
    /// Save and verify backups of the cluster
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
}

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save an encrypted backup, which restores the cluster with its secrets
    Save(SnapshotSaveArgs),
    /// Verify a backup and summarize its contents, without contacting a cluster
    Show(SnapshotShowArgs),
}

#[derive(Debug, Args)]
pub struct SnapshotShowArgs {
    /// Backup to verify: a file, or a bucket URL. The bucket's own URL selects the newest backup
    pub file: PathBuf,
    /// File with the backup's private key [default: those in ~/.config/yard/backup-keys]
    #[arg(long, value_name = "FILE")]
    pub identity_file: Option<PathBuf>,
    /// File whose first line is the passphrase, if the backup has one [default: prompt]
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
    /// Coordinator configuration with the bucket's endpoint and credentials, for a URL [default:
    /// /etc/yard/coordinator.toml]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct SnapshotSaveArgs {
    /// Backup file to create; must not exist
    pub file: PathBuf,
    /// Omit the code that was uploaded with jobs; these jobs cannot start after a restore
    #[arg(long)]
    pub no_code: bool,
    /// Omit the coordinators' copies of outputs and logs; a restore then loses those of deleted
    /// machines and lost nodes
    #[arg(long)]
    pub no_copies: bool,
    /// Save the backup even if stored files are missing or damaged; the backup lists their jobs
    #[arg(long)]
    pub allow_incomplete: bool,
    /// Encrypt to this age public key [default: that of the cluster's scheduled backups, or else
    /// one in ~/.config/yard/backup-keys]
    #[arg(long, value_name = "KEY", conflicts_with_all = ["keys", "passphrase_file"])]
    pub public_key: Option<String>,
    /// Encrypt with a passphrase instead of a key
    #[arg(long)]
    pub keys: bool,
    /// Encrypt with the passphrase on the first line of this file, e.g. /dev/fd/3, or `-` for
    /// stdin [default with --keys: prompt]
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
}

#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// List the contexts (saved cluster logins) on this machine
    Contexts,
    /// Switch the current context
    Use {
        /// Context name, from `yard config contexts`
        context: String,
    },
    /// Remove a context and its private key from this machine; the cluster is not changed
    Rm {
        /// Context name, from `yard config contexts`
        #[arg(value_name = "CONTEXT")]
        name: String,
    },
    /// Deprecated: list the stored cluster settings, which have no effect
    Ls,
    /// Deprecated: refuses every name, because cluster settings have no effect
    Set {
        /// Setting name
        name: String,
        /// New value of the setting
        value: String,
    },
    /// Deprecated: delete a stored cluster setting
    Unset {
        /// Setting name
        name: String,
    },
}
