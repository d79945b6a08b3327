//! `yard agent`: joins this machine to a cluster as a node, and runs its agent.
//!
//! The imported module `service` is the agent daemon, and `service::Options` is its configuration.

use super::{absolute_path, find_config_file, init_logging};
use std::path::{Path, PathBuf};
use std::time::Duration;
use yard_agent::{join, service};
use yard_cli::args::{AgentJoinArgs, AgentRunArgs};
use yard_cli::failure::{Failure, exit};
use yard_cli::input::read_stdin_text;
use yard_cli::output::print_message;
use yard_coordinator::BuildInfo;
use yard_runtime::identity::{Token, TokenKind};
use yard_sdk::error::format_error_chain;

/// The default path of the configuration file.
pub(crate) const DEFAULT_CONFIG_PATH: &str = "/etc/yard/agent.toml";

/// The path of this executable. Shims and daemons are started from the same file.
pub(crate) fn current_executable() -> Result<PathBuf, Failure> {
    std::env::current_exe().map_err(|error| Failure::local(&error, ""))
}

/// Loads the agent's configuration. `data_dir` overrides its data directory.
fn load_options(
    config_path: Option<&Path>,
    data_dir: Option<&Path>,
) -> Result<service::Options, Failure> {
    let mut options = match find_config_file(config_path, DEFAULT_CONFIG_PATH) {
        Some(file) => service::Options::read(&file, current_executable()?)
            .map_err(|error| Failure::new(exit::USAGE, format_error_chain(&error), ""))?,
        None => service::Options::new(
            PathBuf::from(service::Options::DEFAULT_DATA_DIR),
            current_executable()?,
        ),
    };
    if let Some(data_dir) = data_dir {
        options.data_dir = absolute_path(data_dir)?;
    }
    Ok(options)
}

/// Loads the configuration file at `config_path`, or returns the defaults if it does not exist.
pub(crate) fn load_options_or_defaults(config_path: &Path) -> Result<service::Options, Failure> {
    if config_path.exists() {
        load_options(Some(config_path), None)
    } else {
        Ok(service::Options::new(service::Options::DEFAULT_DATA_DIR.into(), current_executable()?))
    }
}

/// Runs `yard agent join`, which makes this machine a node.
pub(crate) async fn join(args: &AgentJoinArgs) -> Result<u8, Failure> {
    let options = load_options(args.config.as_deref(), args.directory.as_deref())?;
    let token = match args.token.as_str() {
        "-" => read_stdin_text()?.trim().to_string(),
        token => token.to_string(),
    };
    let name = match &args.name {
        Some(name) => name.clone(),
        None => host_name()?,
    };
    // `--patience` is how long to retry while no coordinator is reachable.
    let retry_timeout = Duration::from_millis(args.patience.ms());
    let node = join_cluster(&options, &token, args.addresses.clone(), name, retry_timeout).await?;
    print_message(&format!("this machine is node {} of cluster {}", node.name, node.cluster));
    print_message(&format!("next: {}", super::command_to_start("yard-agent", "yard agent run")));
    Ok(0)
}

/// Joins the cluster as the node `name`, with the agent configuration `options`.
pub(crate) async fn join_cluster(
    options: &service::Options,
    token: &str,
    addresses: Vec<String>,
    name: String,
    retry_timeout: Duration,
) -> Result<join::JoinedNode, Failure> {
    let hint = "ask an operator for a new token: yard node invite";
    let token = Token::parse_for(TokenKind::Join, token);
    let token = token.map_err(|error| Failure::usage(format_error_chain(&error), hint))?;
    let join_options = join::Options {
        data_dir: options.data_dir.clone(),
        token,
        coordinator_addresses: addresses,
        node_name: name,
        node_address: options.address.clone(),
        labels: options.labels.clone(),
        fake_gpu_count: options.fake_gpu_count,
        resource_overrides: options.resource_overrides,
        health: options.health.clone(),
        retry_timeout,
    };
    join::join(join_options).await.map_err(|error| Failure::local(&error, ""))
}

/// The host name of this machine, in lower case as node names require.
pub(crate) fn host_name() -> Result<String, Failure> {
    let hint = "give the node a name: --name NAME";
    let text = std::fs::read_to_string("/proc/sys/kernel/hostname");
    let text = text.map_err(|error| Failure::local(&error, hint))?;
    Ok(text.trim().to_ascii_lowercase())
}

/// Runs the agent until a stop signal or a fatal error. The node's jobs keep running afterwards.
/// `build` describes this version of the program.
pub(crate) async fn run(args: &AgentRunArgs, build: BuildInfo) -> Result<u8, Failure> {
    init_logging(args.log_json)?;
    let mut options = load_options(args.config.as_deref(), args.directory.as_deref())?;
    options.version = build.version.into();
    options.subprogram_executable = "/proc/self/exe".into();
    match service::run(options).await {
        Ok(()) => Ok(0),
        Err(error) => Err(Failure::new(error.exit_code(), format_error_chain(&error), "")),
    }
}
