//! The arguments of `yard service`.

use clap::{Args, Subcommand, ValueEnum};
use std::path::PathBuf;
use yard_common::spec::time::DurationMs;

#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// List services with their active and standby instances
    Ls,
    /// Add a service, and create the token for its first instance
    Add {
        #[command(flatten)]
        token: ServiceTokenArgs,
        /// Kind of service
        #[arg(long, value_enum)]
        kind: ServiceKindName,
    },
    /// Create a single-use token for another instance of a service
    Token(ServiceTokenArgs),
    /// Revoke all certificates and unused tokens of a service, and disconnect its instances
    Revoke {
        /// Service name
        #[arg(value_name = "NAME")]
        service: String,
    },
    /// Remove a service that has no pools and no VMs, and disconnect its instances
    Rm {
        /// Service name
        #[arg(value_name = "NAME")]
        service: String,
        /// Remove a provider even if it has VMs; they keep costing money, and are no longer
        /// reported
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub struct ServiceTokenArgs {
    /// Service name
    #[arg(value_name = "NAME")]
    pub service: String,
    /// Write the token to this file, readable only by you, instead of printing it
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    // The field is named after its released flag, `--life`.
    /// Token lifetime; at most 1h
    #[arg(long, value_name = "DURATION", default_value = "1h")]
    pub life: DurationMs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum ServiceKindName {
    /// Creates and deletes the VMs of managed pools
    Provider,
    /// Serves the web portal and the REST API, and sends notifications
    Portal,
}
