//! The history database in a backup. The database is read in *pages*: batches of encoded records,
//! which this crate treats as opaque bytes.
//!
//! A backup file is a sequence of *parts*, and a page is a byte string in a part of the kind
//! `History`.

/// An iterator over the pages of the history database.
pub type DatabasePages = Box<dyn Iterator<Item = DatabasePage> + Send + Sync>;

/// The result of reading one page of the history database.
pub enum DatabasePage {
    /// Encoded records.
    Records(Vec<u8>),
    /// Some records were damaged and skipped; the text describes them. The backup continues, with a
    /// warning.
    Skipped(String),
    /// The rest of the database cannot be read; the text gives the cause.
    Unreadable(String),
}

/// A callback that stores one page during a restore, or returns the cause of its failure.
pub type DatabaseSink = Box<dyn FnMut(&[u8]) -> Result<(), String> + Send + Sync>;

/// Describes, for the report of a backup or restore, database records that were lost because of
/// `cause`.
pub(super) fn describe_loss(cause: &str) -> String {
    format!("part of the job history, metrics, usage and audit records: {cause}")
}
