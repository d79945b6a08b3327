//! Arguments for managed pools and their machines.
//!
//! Each field is named after its flag, which cannot be renamed: `--running` is the action for
//! running jobs, and `--dedicated` selects on-demand VMs.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use std::str::FromStr;
use yard_common::spec::time::DurationMs;

/// How a pool gets its machines.
#[derive(Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Managed pools")]
pub struct ProvisioningArgs {
    /// Provider service that creates and deletes the pool's VMs, from `yard service ls`; a `yard
    /// dev` cluster has `local` and `qemu`
    #[arg(long, value_name = "NAME")]
    pub provider: Option<String>,
    /// Machine types in order of preference, e.g. p5.48xlarge or 2cpu-4gb; replaces the list
    #[arg(long, value_name = "SHAPE,...", value_delimiter = ',')]
    pub shape: Option<Vec<String>>,
    /// Zones in order of preference; replaces the list, and '' clears it [new pool: the provider's
    /// default]
    #[arg(long, value_name = "ZONE,...", value_delimiter = ',')]
    pub zone: Option<Vec<String>>,
    /// Number of machines to keep even if they are idle [new pool: 0]
    #[arg(long, value_name = "N")]
    pub min: Option<u32>,
    /// Largest number of machines [new pool: 4, or --min or --initial if larger]
    #[arg(long, value_name = "N")]
    pub max: Option<u32>,
    /// Number of machines to order now, even without jobs; they are removed when idle [default: 0]
    #[arg(long, value_name = "N")]
    pub initial: Option<u32>,
    /// Idle time after which a machine is removed [new pool: 10m]
    #[arg(long, value_name = "DURATION")]
    pub idle: Option<DurationMs>,
    /// Time that a machine has to boot, join and run the setup script [new pool: 20m]
    #[arg(long, value_name = "DURATION")]
    pub boot_timeout: Option<DurationMs>,
    /// Action for running jobs if --max removes their machines [default: requeue]
    #[arg(long, value_enum, value_name = "ACTION", requires = "max")]
    pub running: Option<RunningJobsAction>,
    /// Use spot VMs, which the cloud may reclaim at any time
    #[arg(long, conflicts_with_all = ["reserved", "dedicated"])]
    pub spot: bool,
    /// Use reserved VMs, which are already paid for
    #[arg(long, conflicts_with = "dedicated")]
    pub reserved: bool,
    /// Use on-demand VMs, as a new pool does by default
    #[arg(long)]
    pub dedicated: bool,
    /// Order on-demand VMs while no spot or reserved ones are available
    #[arg(long, conflicts_with = "no_on_demand_fallback")]
    pub on_demand_fallback: bool,
    /// Wait for spot or reserved VMs instead, as a new pool does by default
    #[arg(long)]
    pub no_on_demand_fallback: bool,
    /// Like --price, for the VMs of --on-demand-fallback
    #[arg(long, value_name = "[SHAPE=]PRICE")]
    pub fallback_price: Vec<String>,
    /// Price per machine-hour in your currency, e.g. 3.06, or SHAPE=3.06 for one shape; repeatable,
    /// and `none` removes it
    #[arg(long, value_name = "[SHAPE=]PRICE")]
    pub price: Vec<String>,
    /// Resources of a shape, instead of the provider's description, e.g.
    /// cpus=96,memory=1TiB,gpus=8,gpu-model=h100; also disk and gpu-memory; repeatable, and `none`
    /// removes them
    #[arg(long, value_name = "[SHAPE:]KEY=VALUE,...")]
    pub resources: Vec<String>,
    /// VM disk image, in the provider's terms; '' clears it [new pool: the provider's default]
    #[arg(long, value_name = "IMAGE")]
    pub vm_image: Option<String>,
    /// Let new nodes create the Unix accounts that their jobs need
    #[arg(long, conflicts_with = "no_create_accounts")]
    pub create_accounts: bool,
    /// Do not let new nodes create Unix accounts, as in a new pool by default
    #[arg(long)]
    pub no_create_accounts: bool,
    /// Delete a machine after this long even if its outputs, logs or checkpoints cannot be saved,
    /// which loses them; or `none` [new pool: none]
    #[arg(long, value_name = "DURATION")]
    pub keep_at_most: Option<MachineRetentionLimit>,
    /// Order machines again now: clear the back-offs, the circuit breaker and the shapes' measured
    /// resources
    #[arg(long)]
    pub reset_backoff: bool,
}

/// The value of `--keep-at-most`: how long a machine that cannot save its data is kept before it is
/// deleted. `None` means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MachineRetentionLimit(pub Option<DurationMs>);

impl FromStr for MachineRetentionLimit {
    type Err = String;

    fn from_str(text: &str) -> Result<MachineRetentionLimit, String> {
        if ["none", "off", "unlimited", ""].contains(&text.trim().to_lowercase().as_str()) {
            return Ok(MachineRetentionLimit(None));
        }
        text.parse().map(Some).map(MachineRetentionLimit)
    }
}

/// What happens to the jobs of a machine that is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RunningJobsAction {
    /// Request a checkpoint, stop the jobs, and queue them again
    Requeue,
    /// Let the jobs finish, and start no new ones on the machine
    Wait,
    /// Request a checkpoint, and cancel the jobs
    Terminate,
}

#[derive(Debug, Args)]
pub struct ScaleArgs {
    /// Pool name
    pub pool: String,
    /// Number of machines; sets the pool's minimum and maximum
    #[arg(value_name = "N")]
    pub count: u32,
    /// Action for jobs that run on the machines to remove
    #[arg(long, value_enum, value_name = "ACTION", default_value = "requeue")]
    pub running: RunningJobsAction,
    #[command(flatten)]
    pub wait_args: MachineWaitArgs,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("which").required(true).args(["pools", "all"]))]
pub struct StopPoolsArgs {
    /// Pool names
    #[arg(value_name = "POOL")]
    pub pools: Vec<String>,
    /// Stop all managed pools, and check all providers
    #[arg(long)]
    pub all: bool,
    /// Action for jobs that run in the pools
    #[arg(long, value_enum, value_name = "ACTION", default_value = "requeue")]
    pub running: RunningJobsAction,
    /// Delete the machines immediately: jobs get no checkpoint request, and outputs, logs and file
    /// server data that exist only there are lost; unknown VMs are only listed
    #[arg(long, conflicts_with = "running")]
    pub force: bool,
    /// Stop waiting after this time, and exit with 124; the pools keep shrinking
    #[arg(long, value_name = "DURATION", default_value = "15m")]
    pub timeout: DurationMs,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

/// Whether and how long to wait for machines.
#[derive(Debug, Args)]
pub struct MachineWaitArgs {
    /// Wait until the change is complete, and print its progress
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, and exit with 124; the change continues [default: no limit]
    #[arg(long, value_name = "DURATION", requires = "wait")]
    pub timeout: Option<DurationMs>,
}

#[derive(Debug, Subcommand)]
pub enum MachineCommand {
    /// List the machines of managed pools, including those that have not joined yet
    Ls {
        /// List only the machines in this pool
        #[arg(long)]
        pool: Option<String>,
        /// Include recently deleted machines
        #[arg(long, short)]
        all: bool,
    },
    /// Show a machine's state, errors and boot log, even after it was deleted
    Show {
        /// Machine name, from `yard machine ls` or `yard pool show`
        machine: String,
    },
    /// Drain machines, save their outputs and logs, and delete their VMs
    Rm(MachineRmArgs),
}

#[derive(Debug, Args)]
pub struct MachineRmArgs {
    /// Machine names; with --force, also names of unknown VMs from `yard service ls`
    #[arg(required = true)]
    pub machines: Vec<String>,
    /// Action for jobs that run on the machines
    #[arg(long, value_enum, value_name = "ACTION", default_value = "requeue")]
    pub running: RunningJobsAction,
    /// Delete the VMs immediately: jobs get no checkpoint request, and outputs and logs that exist
    /// only there are lost
    #[arg(long, conflicts_with = "running")]
    pub force: bool,
    /// Confirm that the VMs of machines in the state Deleting are gone, if their provider cannot;
    /// a VM that still exists may keep costing money
    #[arg(long, conflicts_with_all = ["force", "running", "wait"])]
    pub forget: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub wait_args: MachineWaitArgs,
}
