//! The flags of `yard deploy`.

use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub struct DeployArgs {
    /// Cluster file (YAML), or a list with one `[user@]host[:port]` per line
    pub file: PathBuf,
    /// Check the hosts and print the plan, without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Linux program, release archive or wheel to install; repeatable, once per CPU architecture
    /// [default: this program]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rollback", "destroy"])]
    pub program: Vec<PathBuf>,
    /// Create the users' Unix accounts on the nodes that lack them
    #[arg(long, conflicts_with_all = ["rollback", "destroy"])]
    pub create_accounts: bool,
    /// Upgrade without saving a backup first
    #[arg(long, conflicts_with_all = ["rollback", "destroy"])]
    pub no_backup: bool,
    /// Encrypt future backups to this machine's backup key, which is created if necessary
    #[arg(long, conflicts_with_all = ["rollback", "destroy"])]
    pub replace_backup_key: bool,
    /// Upgrade without running a test job on the canary
    #[arg(long, conflicts_with_all = ["rollback", "destroy"])]
    pub no_canary_test: bool,
    /// Restore the cluster from a backup: `latest`, a local file, HOST:/PATH, or a bucket URL
    #[arg(long, value_name = "BACKUP", group = "replacing", conflicts_with = "rollback")]
    pub restore: Option<String>,
    /// With --restore, the private key that decrypts the backup
    /// [default: ~/.config/yard/backup-keys/NAME.key, with the cluster file's name]
    #[arg(long, value_name = "FILE", requires = "restore")]
    pub identity_file: Option<PathBuf>,
    /// With --restore, a file with the backup's passphrase, if it has one
    #[arg(long, value_name = "FILE", requires = "restore")]
    pub passphrase_file: Option<PathBuf>,
    /// Go back to the program that the hosts had before the last upgrade
    #[arg(long, conflicts_with = "destroy")]
    pub rollback: bool,
    /// Delete the pools' VMs, and remove the cluster with all its data from the hosts
    #[arg(long, group = "replacing")]
    pub destroy: bool,
    /// With --destroy, continue even if hosts are unreachable or VMs may remain; with --restore,
    /// even if the cluster is still running
    #[arg(long, requires = "replacing")]
    pub force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Number of hosts to work on concurrently, 1 to 128
    #[arg(long, value_name = "N", default_value_t = 16)]
    #[arg(value_parser = clap::value_parser!(u8).range(1..=128))]
    pub parallel: u8,
}
