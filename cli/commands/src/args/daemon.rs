//! Arguments of `coordinator`, `agent` and `dev`.

use clap::{Args, Subcommand};
use std::net::SocketAddr;
use std::path::PathBuf;
use yard_common::limits::NODE_DEVICES_MAX;
use yard_common::spec::time::DurationMs;

#[derive(Debug, Subcommand)]
pub enum CoordinatorCommand {
    /// Make a new cluster: its keys, its first coordinator, its first administrator
    Init(CoordinatorInitArgs),
    /// Make this machine a further coordinator of a cluster
    Join(CoordinatorJoinArgs),
    /// Run a coordinator
    Run(CoordinatorRunArgs),
    /// Log in as an administrator with the keys of this machine's coordinator, when no other login
    /// is good any more
    Login(CoordinatorLoginArgs),
    /// Show where the coordinators are, as this one knows while it is stopped, or say where they
    /// are now: when all of them got new addresses, none finds the others
    Address(CoordinatorAddressArgs),
    /// Bring a cluster back from a backup, or from what one of its coordinators has left, with this
    /// machine as its only coordinator
    Restore(CoordinatorRestoreArgs),
    /// Remove what a coordinator keeps on this machine
    Reset(CoordinatorResetArgs),
    /// Make a coordinator a service of this machine: program, account, settings, systemd unit
    Install(CoordinatorInstallArgs),
    /// Remove the service again
    Uninstall(UninstallArgs),
}

#[derive(Clone, Debug, Args)]
pub struct InstallArgs {
    /// The file with its settings, which is written if there is none [default: in /etc/yard]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Install into the files of another machine, such as an image, below this directory
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub root: PathBuf,
    /// Print what would be done, with every file, and do nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Start the service, or start it again if something has changed
    #[arg(long)]
    pub start: bool,
}

#[derive(Debug, Args)]
pub struct CoordinatorInstallArgs {
    #[command(flatten)]
    pub install: InstallArgs,
    /// The account that it runs as; it is made if there is none [default: yard]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
}

#[derive(Debug, Args)]
pub struct UninstallArgs {
    /// The file with its settings [default: in /etc/yard]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Remove settings and data as well, for good
    #[arg(long)]
    pub purge: bool,
    /// Do not ask
    #[arg(long, short)]
    pub yes: bool,
}

/// Where a coordinator keeps what it has.
#[derive(Debug, Args)]
pub struct SettingsArgs {
    /// The file with its settings [default: /etc/yard/coordinator.toml, if there is one]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Its folder, instead of the one of the file
    #[arg(long, value_name = "DIR")]
    pub folder: Option<PathBuf>,
}

/// Where a new coordinator is, on this machine and for all others.
#[derive(Debug, Args)]
pub struct PlaceArgs {
    /// Host and port by which everybody is to reach this coordinator; after a restore, where a
    /// former one was [default: the host name, and the port where it listens]
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Option<String>,
    #[command(flatten)]
    pub settings: SettingsArgs,
}

#[derive(Debug, Args)]
pub struct CoordinatorJoinArgs {
    /// Coordinators, as HOST:PORT,...
    #[arg(value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub members: Vec<String>,
    /// The token of `yard cluster token`; `-` reads it from standard input, out of sight of `ps`
    pub token: String,
    #[command(flatten)]
    pub place: PlaceArgs,
    /// How long to try while no coordinator answers
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    pub patience: DurationMs,
}

#[derive(Debug, Args)]
pub struct CoordinatorLoginArgs {
    /// Where to ask [default: the coordinator of this machine]
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Option<String>,
    /// As which administrator [default: the first who is enabled]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// What the cluster is called among the contexts here
    #[arg(long, default_value = "default", value_name = "NAME")]
    pub name: String,
    #[command(flatten)]
    pub settings: SettingsArgs,
}

#[derive(Debug, Args)]
pub struct CoordinatorAddressArgs {
    /// The new address of this coordinator as HOST:PORT, and those of others as ID=HOST:PORT
    #[arg(value_name = "[ID=]HOST:PORT", value_parser = new_address)]
    pub addresses: Vec<(Option<u64>, String)>,
    #[command(flatten)]
    pub settings: SettingsArgs,
}

/// Reads the new address of a coordinator.
fn new_address(text: &str) -> Result<(Option<u64>, String), String> {
    match text.split_once('=') {
        None => Ok((None, text.into())),
        Some((id, address)) => match id.parse() {
            Ok(id) => Ok((Some(id), address.into())),
            Err(_) => Err(format!("{id} is not the number of a coordinator; write 2=HOST:PORT")),
        },
    }
}

#[derive(Debug, Args)]
pub struct CoordinatorRestoreArgs {
    /// The backup, as `yard cluster snapshot save` wrote it; or the folder of a coordinator that is
    /// stopped, when most of the others are lost for good
    pub file: PathBuf,
    #[command(flatten)]
    pub place: PlaceArgs,
    /// Do not ask
    #[arg(long, short)]
    pub yes: bool,
    /// Read the passphrase of the keys of secrets from the first line of a file, such as /dev/fd/3;
    /// `-` is standard input
    #[arg(long, value_name = "FILE", conflicts_with = "no_keys")]
    pub passphrase_file: Option<PathBuf>,
    /// Leave the keys of secrets that are in the backup there
    #[arg(long)]
    pub no_keys: bool,
}

#[derive(Debug, Args)]
pub struct CoordinatorResetArgs {
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Do not ask
    #[arg(long, short)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct CoordinatorInitArgs {
    /// Host and port by which agents and users reach this coordinator
    #[arg(value_name = "HOST:PORT")]
    pub address: String,
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Name of the first administrator
    #[arg(long, default_value = "admin")]
    pub admin: String,
    /// The administrator's login on the machines; without it, jobs of theirs cannot run where
    /// agents are root
    #[arg(long, value_name = "LOGIN")]
    pub unix: Option<String>,
    /// What the cluster is called among the contexts here
    #[arg(long, default_value = "default", value_name = "NAME")]
    pub name: String,
}

#[derive(Debug, Args)]
pub struct CoordinatorRunArgs {
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Where it listens, instead of what the file says
    #[arg(long, value_name = "ADDRESS:PORT")]
    pub listen: Option<SocketAddr>,
    /// Write the log as JSON lines
    #[arg(long)]
    pub log_json: bool,
}

#[derive(Debug, Subcommand)]
pub enum AgentCommand {
    /// Make this machine a node of a cluster
    Join(AgentJoinArgs),
    /// Run the agent of this machine
    Run(AgentRunArgs),
    /// Make the agent a service of this machine: program, settings, systemd unit
    Install(InstallArgs),
    /// Remove the service again
    Uninstall(AgentUninstallArgs),
}

#[derive(Debug, Args)]
pub struct AgentUninstallArgs {
    #[command(flatten)]
    pub uninstall: UninstallArgs,
    /// End what runs on the node; it is refused otherwise
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct AgentJoinArgs {
    /// Coordinators, as HOST:PORT,...
    #[arg(value_name = "HOST:PORT", value_delimiter = ',', required = true)]
    pub addresses: Vec<String>,
    /// The token of `yard node invite`; `-` reads it from standard input, out of sight of `ps`
    pub token: String,
    /// Name of the node [default: the host name]
    #[arg(long)]
    pub name: Option<String>,
    /// The file with its settings [default: /etc/yard/agent.toml, if there is one]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Its directory, instead of the one of the file
    #[arg(long, value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// How long to try while no coordinator answers
    #[arg(long, value_name = "DURATION", default_value = "1m")]
    pub patience: DurationMs,
}

#[derive(Debug, Args)]
pub struct AgentRunArgs {
    /// The file with its settings [default: /etc/yard/agent.toml, if there is one]
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Its directory, instead of the one of the file
    #[arg(long, value_name = "DIR")]
    pub directory: Option<PathBuf>,
    /// Write the log as JSON lines
    #[arg(long)]
    pub log_json: bool,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct DevArgs {
    #[command(subcommand)]
    pub command: Option<DevCommand>,
    /// How many nodes; those that there are stay [default: 2, or as many as there are]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub nodes: Option<u16>,
    /// How many coordinators: 1, 3 or 5; those that there are stay [default: 1, or as many as
    /// there are]
    #[arg(long, value_name = "N", value_parser = odd)]
    pub coordinators: Option<u16>,
    /// Return when the cluster is up, and leave it running
    #[arg(long)]
    pub detach: bool,
    /// Pretend that each node has so many GPUs; they are shown as `fake`
    #[arg(
        long,
        value_name = "K",
        value_parser = clap::value_parser!(u16).range(0..=NODE_DEVICES_MAX as i64)
    )]
    pub gpus_fake: Option<u16>,
}

/// Reads a number of coordinators.
fn odd(text: &str) -> Result<u16, String> {
    match text {
        "1" => Ok(1),
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("write 1, 3 or 5".into()),
    }
}

#[derive(Debug, Subcommand)]
pub enum DevCommand {
    /// Show the processes of the cluster
    Status,
    /// Stop the cluster, and what runs on it; `yard dev` starts it again
    Stop,
    /// Stop the cluster, and remove it with all of its jobs
    Reset {
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
}
