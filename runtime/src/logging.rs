//! Logging to standard error, as human-readable text or as JSON lines.
//!
//! This module does not redact secrets: the types that hold them hide them in `Debug` output.

use std::io::IsTerminal;
use tracing_subscriber::filter::ParseError;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{EnvFilter, Layer, fmt};

/// The environment variable with a log filter, such as `info` or `yard_agent=debug,info`.
pub const FILTER_VARIABLE: &str = "YARD_LOG";

/// The filter that applies if neither the options nor the environment set one.
const DEFAULT_FILTER: &str = "info,openraft=warn";

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Logging options.
#[derive(Clone, Debug, Default)]
pub struct LoggingOptions {
    /// The format of log lines.
    pub format: LogFormat,
    /// The log filter. Defaults to the value of [`FILTER_VARIABLE`], or else to `info`, with only
    /// warnings and errors from the Raft library.
    pub filter: Option<String>,
}

/// Why logging could not be initialized.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// The filter is invalid.
    #[error("{0:?} is not a valid log filter; write for example info, or yard_agent=debug,info")]
    InvalidFilter(String, #[source] ParseError),
    /// Logging is already initialized.
    #[error("logging is already initialized")]
    AlreadyInitialized(#[source] TryInitError),
}

/// Initializes logging for this process.
///
/// # Errors
/// If the filter is invalid, or logging is already initialized.
pub fn init(options: &LoggingOptions) -> Result<(), LoggingError> {
    let filter_text = options.filter.clone().or_else(|| std::env::var(FILTER_VARIABLE).ok());
    let filter = parse_filter(filter_text.as_deref().unwrap_or(DEFAULT_FILTER))?;
    let output_layer = match options.format {
        LogFormat::Text => {
            let should_use_color = std::io::stderr().is_terminal() && !is_color_disabled();
            fmt::layer().with_writer(std::io::stderr).with_ansi(should_use_color).boxed()
        }
        LogFormat::Json => {
            fmt::layer().json().flatten_event(true).with_writer(std::io::stderr).boxed()
        }
    };
    let registry = tracing_subscriber::registry().with(filter).with(output_layer);
    registry.try_init().map_err(LoggingError::AlreadyInitialized)
}

fn parse_filter(text: &str) -> Result<EnvFilter, LoggingError> {
    EnvFilter::try_new(text).map_err(|error| LoggingError::InvalidFilter(text.to_string(), error))
}

/// Whether the user has disabled colors (no-color.org).
fn is_color_disabled() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_filter_is_rejected_with_a_fix() {
        let error = parse_filter("yard_agent=loud").unwrap_err().to_string();
        assert!(error.contains("yard_agent=loud") && error.contains("write"), "{error}");
        for valid_filter in ["info", "yard_agent=debug,info", "warn,h2=off"] {
            assert!(parse_filter(valid_filter).is_ok(), "{valid_filter}");
        }
    }
}
