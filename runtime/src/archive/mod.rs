//! Directories as one stream of bytes: what travels of a job, its code and its outputs.
//!
//! ```text
//!   magic | length of the manifest | manifest | each content once, in the order of the manifest
//! ```
//!
//! **Invariants.** The same files are the same bytes wherever they are read: there are no owners
//! and no times. So a stream goes on at any offset, from whoever has it. What is read of it was
//! checked by its hash. What is unpacked lies below its directory, and no link of the stream is
//! followed meanwhile.

mod build;
mod check;
mod manifest;
mod read;
mod unpack;

pub use build::{hash_file, list, write, write_with};
pub use check::StreamChecker;
pub use manifest::{Content, Entry, Kind, Manifest, ManifestError};
pub use read::{StreamReader, list_range};
pub use unpack::unpack;

use crate::digest::Hash;
use std::io;
use std::path::PathBuf;

/// Begins every stream; the last digits are the version of its form.
const MAGIC: [u8; 8] = *b"ydtree01";
/// Magic and length of the manifest.
const HEAD_BYTES: usize = MAGIC.len() + 4;

/// Why a directory was not read or made.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// A file or a directory of the machine.
    #[error("{}", .0.display())]
    File(PathBuf, #[source] io::Error),
    /// The stream broke off, or cannot be written on.
    #[error("the archive stream was interrupted")]
    Stream(#[source] io::Error),
    /// It begins with something else.
    #[error("the data is not an archive, or needs a newer version of Trainyard")]
    Magic,
    /// Its list of files.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A content has another hash than the manifest says.
    #[error("a received file is corrupt: its SHA-256 is not {}", crate::digest::hex(.0))]
    Damaged(Hash),
    /// A file is not what it was when the manifest was made.
    #[error("{} changed while it was being read", .0.display())]
    Changed(PathBuf),
    /// There is more than may travel.
    #[error("{}", .0)]
    TooMuch(String),
}

#[cfg(test)]
mod tests;
