//! Why a deployment has stopped.

/// The failure of a deployment. The problems of individual hosts have already been printed.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    /// What has failed.
    pub message: String,
    /// What to do next; may be empty.
    pub fix: String,
}

impl Error {
    pub(crate) fn failed(message: impl Into<String>, fix: impl Into<String>) -> Error {
        Error { message: message.into(), fix: fix.into() }
    }
}

/// The fix for most failures.
pub(crate) const RERUN_FIX: &str =
    "fix the cause, and run the command again; it continues from here";
