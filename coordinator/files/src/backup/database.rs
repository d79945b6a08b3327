//! The history database in a backup. This crate treats its pages as opaque bytes.
//!
//! A page is stored as a byte string in a part of the kind `History`. Clients of version 0.5.0 skip
//! such a part, so they can still save and verify backups.

/// An iterator over the pages of the history database.
pub type DatabasePages = Box<dyn Iterator<Item = DatabasePage> + Send + Sync>;

/// The result of reading one page of the history database.
pub enum DatabasePage {
    /// Encoded records.
    Records(Vec<u8>),
    /// Describes damaged records that were skipped. The backup continues, with a warning.
    Skipped(String),
    /// Why the rest of the database cannot be read.
    Unreadable(String),
}

/// A callback that stores one page during a restore, or returns the cause of its failure.
pub type DatabaseSink = Box<dyn FnMut(&[u8]) -> Result<(), String> + Send + Sync>;

/// The report's description of database records that were lost because of `cause`.
pub(super) fn describe_loss(cause: &str) -> String {
    format!("part of the job history, metrics, usage and audit records: {cause}")
}
