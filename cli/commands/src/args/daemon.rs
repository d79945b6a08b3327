//! Arguments of the commands for coordinators, agents, the provider and the development cluster.
//!
//! Clap derives the flags from the field names, so these keep their released spelling: `folder` is
//! a data directory, `patience` a retry timeout, and `members` a list of coordinator addresses.

use clap::{Args, Subcommand};
use std::net::SocketAddr;
use std::path::PathBuf;
use yard_common::limits::NODE_DEVICES_MAX;
use yard_common::spec::text::NodeLabel;
use yard_common::spec::time::DurationMs;

#[derive(Debug, Subcommand)]
pub enum CoordinatorCommand {
    /// Create a cluster: its keys, its first coordinator and its first administrator
    Init(CoordinatorInitArgs),
    /// Add this machine to a cluster as another coordinator
    Join(CoordinatorJoinArgs),
    /// Run a coordinator in the foreground
    Run(CoordinatorRunArgs),
    /// Recover administrator access with the keys of this machine's coordinator
    Login(CoordinatorLoginArgs),
    /// Show or change the coordinator addresses stored by this stopped coordinator, e.g. after all
    /// of them changed
    Address(CoordinatorAddressArgs),
    /// Restore a cluster from a backup or a coordinator's data directory, with this machine as the
    /// only coordinator
    Restore(CoordinatorRestoreArgs),
    /// Write the checkpoints, outputs and logs in a data directory or in the cluster's bucket as
    /// ordinary files, without a cluster
    Extract(CoordinatorExtractArgs),
    /// Delete the coordinator's data on this machine
    Reset(CoordinatorResetArgs),
    /// Install the coordinator as a systemd service: binary, account, configuration and unit
    Install(CoordinatorInstallArgs),
    /// Remove the coordinator's systemd service
    Uninstall(UninstallArgs),
}

#[derive(Clone, Debug, Args)]
pub struct InstallArgs {
    /// Configuration file, created if missing [default: agent.toml, coordinator.toml or
    /// provider.toml in /etc/yard]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Root directory to install into, e.g. a mounted machine image
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub root: PathBuf,
    /// Print the planned steps and files without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Start the service, or restart it if the installation changed
    #[arg(long)]
    pub start: bool,
}

#[derive(Debug, Args)]
pub struct CoordinatorInstallArgs {
    #[command(flatten)]
    pub install: InstallArgs,
    /// Unix account that runs the service, created if missing [default: yard]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
}

#[derive(Debug, Args)]
pub struct UninstallArgs {
    /// Configuration file [default: agent.toml, coordinator.toml or provider.toml in /etc/yard]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Also delete the configuration and data permanently
    #[arg(long)]
    pub purge: bool,
    /// With --purge, only list the paths that would be deleted and kept
    #[arg(long, requires = "purge")]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

/// The locations of a coordinator's configuration and data.
#[derive(Debug, Args)]
pub struct CoordinatorPathArgs {
    /// Configuration file [default: /etc/yard/coordinator.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory of the coordinator [default: from the configuration]
    #[arg(long, value_name = "DIR")]
    pub folder: Option<PathBuf>,
}

/// The advertised address and the local files of a new coordinator.
#[derive(Debug, Args)]
pub struct NewCoordinatorArgs {
    /// Address at which other machines reach this coordinator; for a restore, use a former
    /// coordinator's [default: the host name and the listening port]
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Option<String>,
    #[command(flatten)]
    pub paths: CoordinatorPathArgs,
}

#[derive(Debug, Args)]
pub struct CoordinatorJoinArgs {
    /// Addresses of existing coordinators, separated by commas
    #[arg(value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub members: Vec<String>,
    /// Token from `yard cluster token`; `-` reads it from stdin, which hides it from `ps`
    pub token: String,
    #[command(flatten)]
    pub new_coordinator: NewCoordinatorArgs,
    /// How long to retry while no coordinator is reachable
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    pub patience: DurationMs,
}

#[derive(Debug, Args)]
pub struct CoordinatorLoginArgs {
    /// Address of the coordinator to connect to [default: this machine's coordinator]
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Option<String>,
    /// Administrator to log in as [default: the first enabled administrator]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Name of the context to save
    #[arg(long, default_value = "default", value_name = "NAME")]
    pub name: String,
    #[command(flatten)]
    pub paths: CoordinatorPathArgs,
}

#[derive(Debug, Args)]
pub struct CoordinatorAddressArgs {
    /// New addresses: HOST:PORT for this coordinator, ID=HOST:PORT for others [default: print the
    /// stored addresses]
    #[arg(value_name = "[ID=]HOST:PORT", value_parser = parse_coordinator_address)]
    pub addresses: Vec<(Option<u64>, String)>,
    #[command(flatten)]
    pub paths: CoordinatorPathArgs,
}

/// Parses `[ID=]HOST:PORT` into a coordinator id and an address. The id is `None` if it is omitted,
/// which selects the local coordinator.
fn parse_coordinator_address(text: &str) -> Result<(Option<u64>, String), String> {
    match text.split_once('=') {
        None => Ok((None, text.into())),
        Some((id, address)) => match id.parse() {
            Ok(id) => Ok((Some(id), address.into())),
            Err(_) => Err(format!("{id} is not a coordinator id; write e.g. 2=HOST:PORT")),
        },
    }
}

#[derive(Debug, Args)]
pub struct CoordinatorRestoreArgs {
    /// Backup file or bucket URL, or the data directory of a stopped coordinator if the quorum is
    /// permanently lost. The bucket's own URL selects the newest backup
    pub file: PathBuf,
    /// File with the backup's private key [default: those in ~/.config/yard/backup-keys]
    #[arg(long, value_name = "FILE")]
    pub identity_file: Option<PathBuf>,
    #[command(flatten)]
    pub new_coordinator: NewCoordinatorArgs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Read the backup's passphrase, if it has one, from the first line of this file, e.g.
    /// /dev/fd/3, or `-` for stdin [default: prompt]
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
    /// Do not restore the secrets' encryption keys from the backup
    #[arg(long)]
    pub no_keys: bool,
    /// Also restore the code, output copies and logs in this data directory of a previous
    /// coordinator; can be repeated
    #[arg(long, value_name = "DIR")]
    pub copies_from: Vec<PathBuf>,
    /// Restore the intact part of a backup whose end is missing or damaged
    #[arg(long)]
    pub allow_truncated: bool,
}

#[derive(Debug, Args)]
pub struct CoordinatorExtractArgs {
    /// Data directory of a coordinator or an agent; it is only read
    #[arg(value_name = "DIR", required_unless_present = "bucket", conflicts_with = "bucket")]
    pub directory: Option<PathBuf>,
    /// Read the bucket that the `bucket` table in this file describes, e.g. a coordinator.toml
    #[arg(long, value_name = "FILE")]
    pub bucket: Option<PathBuf>,
    /// Id of the cluster, if several have used the bucket's prefix
    #[arg(long, value_name = "ID", conflicts_with = "directory")]
    pub cluster: Option<String>,
    /// List the bucket's checkpoints and outputs, and extract nothing
    #[arg(long, conflicts_with_all = ["directory", "to"])]
    pub list: bool,
    /// Directory to create for the files; must not exist
    #[arg(long, value_name = "DIR", required_unless_present = "list")]
    pub to: Option<PathBuf>,
    /// Select only the bucket's checkpoints of this step [default: the outputs, and the newest
    /// checkpoint of each task]
    #[arg(long, value_name = "STEP", conflicts_with = "directory")]
    pub step: Option<u64>,
    /// Extract only the job with this id; can be repeated [default: all jobs]
    #[arg(long, value_name = "ID")]
    pub job: Vec<u64>,
}

#[derive(Debug, Args)]
pub struct CoordinatorResetArgs {
    #[command(flatten)]
    pub paths: CoordinatorPathArgs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct CoordinatorInitArgs {
    /// Address at which agents and users reach this coordinator
    #[arg(value_name = "HOST:PORT")]
    pub address: String,
    #[command(flatten)]
    pub paths: CoordinatorPathArgs,
    /// User name of the first administrator
    #[arg(long, default_value = "admin")]
    pub admin: String,
    /// Unix account that runs the administrator's jobs; required for jobs on nodes whose agent runs
    /// as root
    #[arg(long, value_name = "LOGIN")]
    pub unix: Option<String>,
    /// Name of the context to save
    #[arg(long, default_value = "default", value_name = "NAME")]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct CoordinatorRunArgs {
    #[command(flatten)]
    pub paths: CoordinatorPathArgs,
    /// IP address and port to listen on [default: from the configuration]
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub listen: Option<SocketAddr>,
    /// Write the log as JSON lines
    #[arg(long)]
    pub log_json: bool,
}

#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Join this machine to a cluster as a node
    Join(AgentJoinArgs),
    /// Run this node's agent in the foreground
    Run(AgentRunArgs),
    /// Install the agent as a systemd service: binary, configuration and unit
    Install(InstallArgs),
    /// Remove the agent's systemd service
    Uninstall(AgentUninstallArgs),
}

#[derive(Debug, Args)]
pub struct AgentUninstallArgs {
    #[command(flatten)]
    pub uninstall: UninstallArgs,
    /// Kill the jobs that are running on this node instead of refusing to uninstall
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct AgentJoinArgs {
    /// Coordinator addresses, separated by commas
    #[arg(value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub addresses: Vec<String>,
    /// Token from `yard node invite`; `-` reads it from stdin, which hides it from `ps`
    pub token: String,
    /// Node name [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// Configuration file [default: /etc/yard/agent.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory of the agent [default: from the configuration]
    #[arg(long, value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// How long to retry while no coordinator is reachable
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    pub patience: DurationMs,
}

#[derive(Debug, Args)]
pub struct AgentRunArgs {
    /// Configuration file [default: /etc/yard/agent.toml, if it exists]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Data directory of the agent [default: from the configuration]
    #[arg(long, value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// Write the log as JSON lines
    #[arg(long)]
    pub log_json: bool,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct ProviderArgs {
    #[command(subcommand)]
    pub command: Option<ProviderCommand>,
    /// Configuration file [default: /etc/yard/provider.toml]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Coordinator addresses, separated by commas [default: from the configuration, or saved by an
    /// earlier run]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub server: Vec<String>,
    /// File with a token from `yard service add` or `yard service token`, for the first start
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Write the log as JSON lines
    #[arg(long)]
    pub log_json: bool,
}

#[derive(Debug, Subcommand)]
pub enum ProviderCommand {
    /// Install the provider as a systemd service: binary, account, configuration and unit
    Install(ProviderInstallArgs),
    /// Remove the provider's systemd service
    Uninstall(UninstallArgs),
    /// Test a configuration by creating, rebooting and deleting one VM, which a cloud will bill
    Test(ProviderTestArgs),
}

#[derive(Debug, Args)]
pub struct ProviderInstallArgs {
    /// Driver of a new configuration file: azure, aws, gcp, qemu, command or local
    #[arg(long, value_name = "NAME")]
    pub driver: Option<String>,
    /// Let only root and the provider reach this VM's metadata service, and so its cloud identity
    #[arg(long)]
    pub restrict_metadata: bool,
    #[command(flatten)]
    pub service: ServiceInstallArgs,
}

/// Flags for installing a provider or a portal.
#[derive(Debug, Args)]
pub struct ServiceInstallArgs {
    /// Coordinator addresses for a configuration file that has none, separated by commas
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub server: Vec<String>,
    /// File with a token from `yard service add` or `yard service token`, for the next start
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Unix account that runs the service, created if missing [default: the installed one, or the
    /// name of the unit]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    #[command(flatten)]
    pub install: InstallArgs,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DevArgs {
    #[command(subcommand)]
    pub command: Option<DevCommand>,
    /// Number of nodes, 1 to 64; existing nodes are kept [default: 2, or the existing number]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: Option<u16>,
    /// Number of coordinators: 1, 3 or 5; existing ones are kept [default: 1, or the existing
    /// number]
    #[arg(long, value_name = "N", value_parser = parse_coordinator_count)]
    pub coordinators: Option<u16>,
    /// Return once the cluster is up, and leave it running in the background
    #[arg(long)]
    pub detach: bool,
    /// Number of fake GPUs per node, shown as model `fake`
    #[arg(
        long,
        value_name = "K",
        value_parser = clap::value_parser!(u16).range(0..=NODE_DEVICES_MAX as i64)
    )]
    pub gpus_fake: Option<u16>,
    /// Utilization that a job's fake GPUs report, 0 to 100; a job overrides it with --env
    /// FAKE_GPU_LOAD=PERCENT [default: none, so no job counts as idle]
    #[arg(long, value_name = "PERCENT", requires = "gpus_fake")]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=100))]
    pub gpus_fake_load: Option<u32>,
    /// Label of these nodes, or of all, e.g. n1,n2:rack=a; may be repeated, and replaces all
    /// earlier labels
    #[arg(long = "label", value_name = "[NODES:]KEY=VALUE", value_parser = parse_dev_label)]
    pub labels: Vec<DevLabel>,
}

/// A label for nodes of the development cluster.
#[derive(Clone, Debug)]
pub struct DevLabel {
    /// The names of the nodes; empty means all nodes.
    pub nodes: Vec<String>,
    pub label: NodeLabel,
}

fn parse_dev_label(text: &str) -> Result<DevLabel, String> {
    // A colon after the `=` is part of the value.
    match text.split_once(':').filter(|(nodes, _)| !nodes.contains('=')) {
        Some((nodes, label)) => Ok(DevLabel {
            nodes: nodes.split(',').map(Into::into).collect(),
            label: label.parse()?,
        }),
        None => Ok(DevLabel { nodes: Vec::new(), label: text.parse()? }),
    }
}

/// Parses the number of coordinators, which must be 1, 3 or 5.
fn parse_coordinator_count(text: &str) -> Result<u16, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("write 1, 3 or 5".into()),
    }
}

#[derive(Debug, Subcommand)]
pub enum DevCommand {
    /// Show the development cluster's processes; exit with code 1 if one is not running
    Status,
    /// Stop the development cluster and its running jobs; `yard dev` starts it again
    Stop,
    /// Stop the development cluster and delete it, with all its jobs
    Reset {
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct ProviderTestArgs {
    /// Configuration file
    #[arg(long, value_name = "FILE", default_value = "/etc/yard/provider.toml")]
    pub config: PathBuf,
    /// Machine type of the VM
    #[arg(long)]
    pub shape: String,
    /// Zone of the VM [default: the provider's default]
    #[arg(long)]
    pub zone: Option<String>,
    /// VM disk image [default: from the configuration]
    #[arg(long, value_name = "IMAGE")]
    pub vm_image: Option<String>,
    /// Use a spot VM
    #[arg(long)]
    pub spot: bool,
    /// Use this pool's section of the configuration file [default: the driver's own settings]
    #[arg(long)]
    pub pool: Option<String>,
    /// Do not wait for the VM to boot, for a driver without cloud-init or a console
    #[arg(long)]
    pub no_boot_check: bool,
    /// Accept GPUs without a driver, for a pool whose setup script installs it
    #[arg(long)]
    pub no_gpu_check: bool,
    /// Address that the VM must be able to connect to, such as pypi.org:443; can be repeated
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "no_boot_check")]
    pub outbound: Vec<String>,
    /// Time limit of each step
    #[arg(long, value_name = "DURATION", default_value = "10m")]
    pub timeout: yard_common::spec::time::DurationMs,
}
