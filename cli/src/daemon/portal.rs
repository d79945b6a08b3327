//! `yard portal`: the shared web portal.

use super::{absolute_path, find_config_file, init_logging};
use std::path::Path;
use yard_cli::args::PortalArgs;
use yard_cli::failure::Failure;
use yard_coordinator::BuildInfo;
use yard_portal::config::Config;
use yard_sdk::error::format_error_chain;

/// The default path of the configuration file.
pub(crate) const DEFAULT_CONFIG_PATH: &str = "/etc/yard/portal.toml";

/// Runs the portal until it is stopped, or the cluster rejects its identity. Returns the exit code.
pub(crate) async fn run(args: &PortalArgs, build: BuildInfo) -> Result<u8, Failure> {
    init_logging(args.log_json)?;
    let file = find_config_file(args.config.as_deref(), DEFAULT_CONFIG_PATH).ok_or_else(|| {
        let hint = "pass --config FILE, or run `yard portal install`; `yard ui` needs no setup";
        Failure::usage(format!("the configuration file {DEFAULT_CONFIG_PATH} does not exist"), hint)
    })?;
    let mut config = read_config(&file)?;
    let coordinator_addresses = &args.server;
    if !coordinator_addresses.is_empty() {
        config.coordinators.clone_from(coordinator_addresses);
    }
    config.token_file =
        args.token_file.as_deref().map(absolute_path).transpose()?.or(config.token_file);
    yard_runtime::fd_limit::raise_soft_limit();
    let result = yard_portal::service::run(config, build.version).await;
    result
        .map(|()| 0)
        .map_err(|error| Failure::new(error.exit_code(), error.to_string(), /* fix */ ""))
}

/// Reads the portal's configuration file.
pub(crate) fn read_config(file: &Path) -> Result<Config, Failure> {
    Config::read(file)
        .map_err(|error| Failure::usage(format_error_chain(&error), /* fix */ ""))
}
