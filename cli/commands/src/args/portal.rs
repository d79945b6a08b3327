//! The arguments of `yard ui` and `yard portal`.

use super::{ServiceInstallArgs, UninstallArgs};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use yard_common::spec::time::DurationMs;
use yard_portal::PublicUrl;

#[derive(Debug, Args)]
pub struct UiArgs {
    /// Port on 127.0.0.1; 0 picks a free one [default: 7180 if it is free]
    #[arg(long)]
    pub port: Option<u16>,
    /// Public URL of the portal behind a reverse proxy, including any path prefix
    #[arg(long)]
    pub url: Option<PublicUrl>,
    /// Only print the URL
    #[arg(long)]
    pub no_browser: bool,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct PortalArgs {
    #[command(subcommand)]
    pub command: Option<PortalCommand>,
    /// Configuration file [default: /etc/yard/portal.toml]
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
pub enum PortalCommand {
    /// Print a one-time link that signs you in to the shared portal
    Link,
    /// Print a bearer token for the REST API of the shared portal
    Token {
        // The field is named after its flag, `--life`.
        /// Token lifetime, from 1m to 30d [default: 1d; with single sign-on, that of your login]
        #[arg(long, value_name = "DURATION")]
        life: Option<DurationMs>,
    },
    /// Install the portal as a systemd service: binary, account, configuration and unit
    Install(Box<PortalInstallArgs>),
    /// Remove the portal's systemd service
    Uninstall(UninstallArgs),
}

#[derive(Debug, Args)]
pub struct PortalInstallArgs {
    /// Public URL of the portal, to write into a new configuration file
    #[arg(long)]
    pub url: Option<PublicUrl>,
    #[command(flatten)]
    pub service: ServiceInstallArgs,
}
