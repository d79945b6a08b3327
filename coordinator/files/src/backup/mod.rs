//! Backups: a cluster's state, its CA keys and its stored files, in one file.
//!
//! ```text
//! prefix    the magic (7 bytes) and the format number (1 byte)
//! header    the cluster, its incarnation, the log position, the time and the `yard` version
//! CA keys   the CA certificates and their private keys
//! keys      optional: the sealing keys; encrypted with a passphrase, unless the whole file is
//! state     the encoded state, in chunks
//! items     each starts with a mark, and is one of: job code, an output copy, a log replica,
//!           a page of the attempt history, a page of the history database
//! summary   starts with a mark; lists the items that were written, and the data that is missing
//! end       the length of the state, and the SHA-256 of all preceding bytes
//! ```
//!
//! This is format 4. A *mark* is a point at which a reader can resume after damage. The *attempt
//! history* records where attempts ran and how they ended. Formats 1 to 3 are only read. They
//! have no marks and no summary, and code is their only kind of item.
//!
//! **Invariants.** A truncated file is never mistaken for a complete one. An item counts as present
//! in the backup only after both the writer and the reader have verified all of its hashes. In
//! format 4, damage affects only the items that it touches. The [`Report`] of a backup or a restore
//! lists all data that is missing; it is derived from the items that were actually read.

mod database;
mod directory;
mod encryption;
mod extract;
mod frame;
mod header;
mod item;
mod losses;
mod node_archives;
mod read;
mod receive;
mod report;
pub(crate) mod retention;
mod send;
mod summary;
#[cfg(test)]
mod tests;
mod write;

pub use database::{DatabasePage, DatabasePages, DatabaseSink};
pub use directory::ScannedDirectory;
pub use encryption::{BackupBytes, Encryption, INNER_PASSPHRASE, PublicKey, decrypt_if_needed};
pub use extract::ExtractionReport;
pub(crate) use extract::relative_path_of;
pub use frame::{FORMAT_CURRENT, MAGIC};
pub use header::{BackupError, BackupHeader, EncryptedSealingKeys};
pub use item::ItemKey;
pub use losses::{DataKind, KEPT_IN_BUCKET_CAUSE_PREFIX, Loss, Losses, format_job_list};
pub use read::{
    ItemReader, RestoreContents, RestoreSource, open, submitted_secret_key_ids,
    undecryptable_secrets, verify,
};
pub use receive::{ItemOutcomes, ItemReceiver, Stores};
pub use report::{JobsUsingCode, Report, SourceReadResult, code_bundles_by_priority};
pub use retention::{StoredBackup, obsolete_backups, scheduled_file_name, scheduled_file_time};
pub use send::{FetchError, FetchFn, FetchedChunk, PlannedItem};
pub use summary::BackupSummary;
pub use write::{Backup, BackupPlan};
