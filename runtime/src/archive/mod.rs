//! Archives: a directory encoded as one byte stream. Code, outputs, checkpoints and named data are
//! stored and transferred in this form. An archive's *manifest* lists the directory's entries. A
//! *content* is the bytes of a file; identical files share one content. A [`Segment`] is a range of
//! the contents that archives can share.
//!
//! ```text
//!   magic | length of the manifest | manifest | each content once, in the order of the manifest
//! ```
//!
//! The manifest of a snapshot's part may leave contents to *shared archives*: ordinary archives
//! whose paths have no meaning (docs/adr/checkpoints.md). To unpack such a part, append them to its
//! stream.
//!
//! **Invariants.** A manifest determines its stream, so a transfer can resume at any offset, from
//! any source. All contents that are read are verified by their hashes. Unpacking writes only below
//! the target directory, and follows no symlink from the stream.

mod build;
mod check;
mod chunk;
mod directory;
mod file_hashes;
mod manifest;
mod read;
mod segment;
mod unpack;

pub use build::{build_manifest, hash_file, write_contents, write_contents_with_overrides};
pub use check::StreamChecker;
#[doc(hidden)]
pub use chunk::{CHUNK_BYTES, CHUNKED_BYTES_MIN, Chunk, ContentHasher};
pub use directory::{DirectoryArchive, ScanMode};
#[doc(hidden)]
pub use file_hashes::{FileHash, hash_files};
pub use manifest::{Attributes, ContentId, Entry, EntryKind, Manifest, ManifestError};
pub use read::{StreamReader, manifest_byte_range};
pub use segment::{Segment, SegmentFilter};
pub use unpack::unpack;

use crate::digest::Hash;
use std::io;
use std::path::PathBuf;

/// The first bytes of every stream. The last digits are the format version.
const MAGIC: [u8; 8] = *b"ydtree01";
/// The size of the header: the magic number, and the length of the manifest as a `u32`.
const HEADER_BYTES: usize = MAGIC.len() + size_of::<u32>();

/// Why an archive could not be built, read or unpacked.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// An operation on a local file or directory failed.
    #[error("{}", .0.display())]
    File(PathBuf, #[source] io::Error),
    /// The stream ended early, or reading or writing it failed.
    #[error("the archive stream was interrupted")]
    Stream(#[source] io::Error),
    /// The header is invalid: it has the wrong magic number, or announces an oversized manifest.
    #[error("the data is not an archive, or needs a newer version of Trainyard")]
    InvalidHeader,
    /// The manifest is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A file's content, or the manifest, has the wrong hash. The value is the expected one.
    #[error("a received file is corrupt: its SHA-256 is not {}", crate::digest::hex(.0))]
    Damaged(Hash),
    /// A file has changed since the manifest was built.
    #[error("{} changed while it was being read", .0.display())]
    Changed(PathBuf),
    /// A limit is exceeded: the directory has too many entries, or the stream has more data than
    /// its manifest lists.
    #[error("{}", .0)]
    LimitExceeded(String),
}

#[cfg(test)]
mod tests;
