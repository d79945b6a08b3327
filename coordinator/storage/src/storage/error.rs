//! Storage errors. They stop the process, unless the caller can recover from a full disk.

use super::record::StorageIdentity;
use std::io;
use std::sync::Arc;
use thiserror::Error;
use yard_common::ErrorCode;
use yard_common::id::LogIndex;

/// Why a storage operation failed.
#[derive(Clone, Debug, Error)]
pub enum StorageError {
    /// A file system operation failed.
    #[error("cannot {operation} {file}")]
    Io {
        /// The operation, as a verb for the message.
        operation: &'static str,
        /// The file that the operation was applied to.
        file: String,
        /// The file system's error.
        #[source]
        source: Arc<io::Error>,
    },
    /// Another process has locked the data directory.
    #[error("another process uses this data directory; stop it first")]
    Locked,
    /// A file is corrupt.
    #[error("{file} is damaged at byte {offset}: {problem}. Nothing was changed")]
    Damaged {
        /// The file's name.
        file: String,
        /// The byte offset of the damage.
        offset: u64,
        /// A description of the damage.
        problem: &'static str,
    },
    /// A required file is missing.
    #[error("{file} is missing. Nothing was changed")]
    Missing {
        /// The missing file's name, or a description of it.
        file: String,
    },
    /// A file belongs to another coordinator, cluster or incarnation.
    #[error("{file} belongs to {actual}, not to {expected}")]
    IdentityMismatch {
        /// The file's name.
        file: String,
        /// The identity that the file records.
        actual: Box<StorageIdentity>,
        /// This coordinator's identity.
        expected: Box<StorageIdentity>,
    },
    /// A file has a format version that this program does not support.
    #[error("{file} has format {actual}; this program supports only format {supported}")]
    UnsupportedFormat {
        /// The file's name.
        file: String,
        /// The file's format version.
        actual: u32,
        /// The format version that this program supports.
        supported: u32,
    },
    /// An appended entry does not directly follow the log's last entry.
    #[error("entry {index} cannot follow entry {last_index}")]
    NonContiguousEntry {
        /// The index of the appended entry.
        index: LogIndex,
        /// The index of the log's last entry.
        last_index: LogIndex,
    },
    /// The log's writer has already stopped.
    #[error("the log is closed")]
    Closed,
}

impl StorageError {
    /// Whether the operation failed cleanly because the disk is full, so that no data was lost.
    ///
    /// Only the operations `create` and `write`, which create or extend a file, can fail cleanly.
    /// If any other operation runs out of space, such as an overwrite of existing bytes, the file's
    /// state is unknown, and this returns `false`.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        let is_out_of_space = |source: &io::Error| {
            matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        };
        let StorageError::Io { operation, source, .. } = self else { return false };
        matches!(*operation, "create" | "write") && is_out_of_space(source)
    }

    /// The error code, which names a page in `docs/errors`.
    #[must_use]
    pub fn code(&self) -> Option<ErrorCode> {
        // In the released names of error codes, `Folder` means the data directory.
        match self {
            StorageError::Damaged { .. } | StorageError::Missing { .. } => {
                Some(ErrorCode::FolderDamaged)
            }
            StorageError::IdentityMismatch { .. } | StorageError::UnsupportedFormat { .. } => {
                Some(ErrorCode::FolderForeign)
            }
            StorageError::Io { .. } if self.is_disk_full() => Some(ErrorCode::DiskFull),
            StorageError::Io { .. }
            | StorageError::Locked
            | StorageError::NonContiguousEntry { .. }
            | StorageError::Closed => None,
        }
    }

    /// Whether restarting the process on this data directory does not help. That is the case if its
    /// files are damaged, missing, in an unsupported format or another coordinator's, or if its log
    /// does not lead up to an appended entry.
    #[must_use]
    pub fn is_data_directory_unusable(&self) -> bool {
        match self {
            StorageError::Damaged { .. }
            | StorageError::Missing { .. }
            | StorageError::IdentityMismatch { .. }
            | StorageError::UnsupportedFormat { .. }
            | StorageError::NonContiguousEntry { .. } => true,
            StorageError::Io { .. } | StorageError::Locked | StorageError::Closed => false,
        }
    }

    /// Returns a function for `map_err` that wraps the I/O error of an operation on `file`.
    pub(super) fn io(
        operation: &'static str,
        file: &str,
    ) -> impl FnOnce(io::Error) -> StorageError {
        let file = file.to_string();
        move |source| StorageError::Io { operation, file, source: Arc::new(source) }
    }
}

impl From<io::Error> for StorageError {
    /// Wraps the error of `run_blocking` for work that did not finish, for example during shutdown.
    fn from(source: io::Error) -> StorageError {
        StorageError::Io {
            operation: "finish",
            file: "a blocking task".into(),
            source: Arc::new(source),
        }
    }
}
