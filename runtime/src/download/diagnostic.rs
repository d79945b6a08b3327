//! Downloads whose calls fail with a [`Diagnostic`], as those of the SDK do.

use super::{DownloadError, RemoteError};
use yard_common::diagnostic::{Diagnostic, ErrorKind, format_error_chain};

impl RemoteError for Diagnostic {
    fn is_not_found(&self) -> bool {
        self.kind == ErrorKind::NotFound
    }

    fn is_unreachable(&self) -> bool {
        self.kind == ErrorKind::Unreachable
    }

    fn cause(&self) -> &str {
        &self.message
    }
}

impl From<DownloadError<Diagnostic>> for Diagnostic {
    fn from(error: DownloadError<Diagnostic>) -> Diagnostic {
        match error {
            DownloadError::Remote(error) => error,
            DownloadError::NotFound(message) => Diagnostic::new(ErrorKind::NotFound, message, ""),
            DownloadError::NotAllowed(message) => Diagnostic::new(ErrorKind::Denied, message, ""),
            DownloadError::NoSpace(message) => Diagnostic::new(ErrorKind::Local, message, ""),
            DownloadError::TooMany(message) => {
                Diagnostic::invalid(message, "download its subdirectories one by one")
            }
            DownloadError::Local(path, error) => {
                let message =
                    format!("cannot write {}: {}", path.display(), format_error_chain(&error));
                Diagnostic::new(ErrorKind::Local, message, "")
            }
        }
    }
}
