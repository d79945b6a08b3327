//! Constructors of the errors that drivers return.

use std::io;
use std::path::Path;
use yard_core::provision::ErrorKind;
pub use yard_core::provision::ProviderError;
pub use yard_service::chain;

/// An error that an operator must fix.
pub fn invalid(message: impl Into<Box<str>>) -> ProviderError {
    ProviderError { kind: ErrorKind::Invalid, message: message.into() }
}

/// An error after which the call is repeated.
pub fn transient(message: impl Into<Box<str>>) -> ProviderError {
    ProviderError { kind: ErrorKind::Transient, message: message.into() }
}

/// An error that means that there is no capacity for another machine.
pub fn capacity(message: impl Into<Box<str>>) -> ProviderError {
    ProviderError { kind: ErrorKind::Capacity, message: message.into() }
}

/// The error of a failed file operation: `cannot ACTION PATH: CAUSE`.
#[must_use]
pub fn file_error(action: &str, path: &Path, error: &io::Error) -> ProviderError {
    let message = format!("cannot {action} {}: {error}", path.display());
    match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => invalid(message),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => capacity(message),
        _ => transient(message),
    }
}
