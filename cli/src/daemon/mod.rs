//! The commands that set up and run the daemons. Each daemon is implemented in its own crate.

pub(crate) mod address;
pub(crate) mod agent;
pub(crate) mod bucket_credentials;
pub(crate) mod coordinator;
pub(crate) mod extract;
mod extract_bucket;
pub(crate) mod login;
pub(crate) mod portal;
pub(crate) mod provider;
pub(crate) mod restore;
mod restored_keys;

use std::path::{Path, PathBuf};
use yard_cli::failure::Failure;
use yard_runtime::logging::{self, LogFormat};

/// Starts logging for this process, as JSON or as text.
fn init_logging(use_json: bool) -> Result<(), Failure> {
    let format = if use_json { LogFormat::Json } else { LogFormat::Text };
    let options = logging::LoggingOptions { format, filter: None };
    let hint = format!("set {} to a filter such as info", logging::FILTER_VARIABLE);
    logging::init(&options).map_err(|error| Failure::local(&error, hint))
}

/// The configuration file to read: `explicit_path`, or else `default_path` if that file exists.
fn find_config_file(explicit_path: Option<&Path>, default_path: &str) -> Option<PathBuf> {
    let default_path = Path::new(default_path);
    explicit_path.or_else(|| default_path.exists().then_some(default_path)).map(Path::to_path_buf)
}

/// The command that starts a daemon: `systemctl start` if its unit is installed, or else `command`.
fn command_to_start(unit: &str, command: &str) -> String {
    if crate::install::has_unit(unit) {
        format!("systemctl start {unit}")
    } else {
        command.to_string()
    }
}

/// Makes a path absolute, so that it does not depend on the working directory.
fn absolute_path(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path).map_err(|error| Failure::local(&error, "give an absolute path"))
}
