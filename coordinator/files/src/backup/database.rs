//! The history database in a backup. Its pages are opaque here.
//!
//! A page is a byte string in a `History` part. Clients of version 0.5.0 skip such a part, so they
//! can still save and verify backups.

/// The pages of a database.
pub type DatabasePages = Box<dyn Iterator<Item = DatabasePage> + Send + Sync>;

/// A result of reading a database.
pub enum DatabasePage {
    /// Encoded records.
    Records(Vec<u8>),
    /// Describes damaged records that were skipped. The backup continues, with a warning.
    Skipped(String),
    /// Why the rest of the database cannot be read.
    Unreadable(String),
}

/// Stores a page.
pub type DatabaseSink = Box<dyn FnMut(&[u8]) -> Result<(), String> + Send + Sync>;

/// Words a loss for a report.
pub(super) fn loss(why: &str) -> String {
    format!("part of the job history, metrics, usage and audit records: {why}")
}
