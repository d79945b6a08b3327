//! The errors that drivers return, and their constructors.

use std::io;
use std::path::Path;
pub use yard_core::provision::ProviderError;
use yard_core::provision::ProviderFailureKind;
pub use yard_service::format_error_chain;

/// The error of a call to a cloud's API, for callers that handle certain error codes.
pub(crate) struct CloudError {
    /// The cloud's error code; empty if the cloud has reported none.
    pub(crate) code: String,
    pub(crate) error: ProviderError,
}

impl From<ProviderError> for CloudError {
    fn from(error: ProviderError) -> CloudError {
        CloudError { code: String::new(), error }
    }
}

impl From<CloudError> for ProviderError {
    fn from(CloudError { error, .. }: CloudError) -> ProviderError {
        error
    }
}

/// An error that a retry cannot fix: an operator must correct the settings or the request.
pub fn invalid_request_error(message: impl Into<Box<str>>) -> ProviderError {
    ProviderError { kind: ProviderFailureKind::Invalid, message: message.into() }
}

/// A temporary error, after which the call is retried.
pub fn transient_error(message: impl Into<Box<str>>) -> ProviderError {
    ProviderError { kind: ProviderFailureKind::Transient, message: message.into() }
}

/// An error that means that there is no capacity for another machine.
pub fn no_capacity_error(message: impl Into<Box<str>>) -> ProviderError {
    ProviderError { kind: ProviderFailureKind::Capacity, message: message.into() }
}

/// The error of a failed file operation: `cannot ACTION PATH: CAUSE`.
#[must_use]
pub fn file_error(action: &str, path: &Path, error: &io::Error) -> ProviderError {
    let message = format!("cannot {action} {}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            invalid_request_error(message)
        }
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => no_capacity_error(message),
        _ => transient_error(message),
    }
}
