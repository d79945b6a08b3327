//! Downloads a directory that is spread over the nodes of an attempt, and merges it into one tree.
//! `yard files get`, `yard run --fetch` and inputs that name another job's output all use it.
//!
//! - `locate` finds a path on the nodes, and follows symlinks that stay inside the root.
//! - `scan` lists the directory of each node, and `crate::links` decides which symlinks are kept.
//! - `merge` decides where each entry is stored, and `local_tree` writes to the local disk.
//! - `batches` transfers many small files per call, and `progress` measures the transfer.
//! - `attributes` sets modes and modification times.
//!
//! **Invariants.** Names and link targets come from a job, so they are not trusted: nothing is
//! written outside the local directory, and no symlink that is created leads out of it. Every entry
//! that is not downloaded is named in the [`DownloadReport`].

mod attributes;
mod batches;
mod diagnostic;
mod local_tree;
mod locate;
mod merge;
mod progress;
mod scan;

pub use crate::links::make_target_relative;
pub use attributes::FileAttributes;
pub use local_tree::{PARTIAL_SUFFIX, download_file, flush_file_system, partial_file_path};
pub use locate::{LocatedEntry, locate};
pub use merge::{download, download_and_list};
pub use progress::DownloadProgress;

use crate::digest::Hash;
use crate::links::split_parent;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};
use std::io;
use std::path::PathBuf;

/// A root directory, such as an output, that exists on one or more nodes. Paths are relative to the
/// root, and a `node` is an index into [`RemoteDirectory::nodes`].
pub trait RemoteDirectory {
    /// Why a call failed.
    type Error: RemoteError;

    /// The names of the nodes, in rank order. There is at least one.
    fn nodes(&self) -> &[String];

    /// Lists about `count_max` entries of the directory `path`, beginning with the first name that
    /// sorts after `start_after`.
    fn list(
        &self,
        node: usize,
        path: &str,
        start_after: &str,
        count_max: u32,
    ) -> impl Future<Output = Result<ListingPage, Self::Error>>;

    /// Reads a file from an offset to its end.
    fn read(
        &self,
        node: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, Self::Error>>;

    /// Lists the directory `path` and those below it in one call. Each item is the path of a
    /// directory, relative to `path`, and the next page of its listing.
    ///
    /// The stream may omit directories, or end early; by default it is empty. A download then uses
    /// [`RemoteDirectory::list`] for the rest.
    fn list_tree(
        &self,
        _node: usize,
        _path: &str,
    ) -> impl Future<Output = Result<LocalBoxStream<'_, (String, ListingPage)>, Self::Error>> {
        async { Ok(stream::empty().boxed_local()) }
    }

    /// Reads many files in one call. Each item has the results for some of the files, each with
    /// its index in `files`.
    ///
    /// The stream may end early; by default it is empty. A download then calls again for the rest,
    /// and uses [`RemoteDirectory::read`] once a call returns nothing.
    fn read_files(
        &self,
        _node: usize,
        _files: Vec<FileRequest>,
    ) -> impl Future<Output = Result<FileContents<'_>, Self::Error>> {
        async { Ok(stream::empty().boxed_local()) }
    }

    /// Receives the progress of a download from this directory, up to five times per second.
    fn report_progress(&self, _progress: &DownloadProgress) {}
}

/// A file that [`RemoteDirectory::read_files`] is to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileRequest {
    /// The path, relative to the root.
    pub path: String,
    /// The hash of an existing local file that may equal the remote file. If the hashes match, the
    /// result is [`FileContent::Unchanged`] instead of the data.
    pub known_sha256: Option<Hash>,
}

/// The response of [`RemoteDirectory::read_files`].
pub type FileContents<'a> = LocalBoxStream<'a, Vec<(usize, FileContent)>>;

/// The result for one [`FileRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FileContent {
    /// The whole file.
    Data(Bytes),
    /// The file has the hash in the request.
    Unchanged,
    /// The file is too large for a batch, or cannot be read.
    Omitted,
}

/// The error of a failed call to a node.
pub trait RemoteError {
    /// Whether the path does not exist.
    fn is_not_found(&self) -> bool;
    /// Whether the node cannot be reached, so that calls for its other files would fail too.
    fn is_unreachable(&self) -> bool;
    /// The cause, as a human-readable message.
    fn cause(&self) -> &str;
}

/// A part of a directory listing, sorted by name.
#[derive(Clone, Debug, Default)]
pub struct ListingPage {
    /// The entries.
    pub entries: Vec<RemoteEntry>,
    /// Whether more entries follow.
    pub more: bool,
}

/// An entry of a directory.
#[derive(Clone, Debug)]
pub struct RemoteEntry {
    /// The name, without the directory.
    pub name: String,
    /// The type.
    pub kind: RemoteEntryKind,
    /// The mode and the modification time.
    pub attributes: FileAttributes,
}

/// The type of a directory entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemoteEntryKind {
    /// A directory.
    Directory,
    /// A regular file.
    File {
        /// The size in bytes.
        len: u64,
        /// Whether the file is executable. `None` if no listing shows the file.
        executable: Option<bool>,
    },
    /// A symlink and its target.
    Link(String),
    /// A socket, a named pipe or a device.
    Special,
    /// An entry whose name or link target is not valid UTF-8, so that the API cannot address it.
    NotUtf8,
}

/// Options for writing a download to the local disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct DownloadOptions {
    /// Whether the files are a job's input. They are then world-readable regardless of the umask,
    /// and are not synced to disk.
    pub is_job_input: bool,
    /// The free disk space in bytes, or `None` to skip the check. A larger download is refused
    /// before it starts.
    pub free_bytes: Option<u64>,
    /// Whether the caller flushes the files, with [`flush_file_system`] after many downloads.
    pub skips_flush: bool,
}

/// The result of a download.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DownloadReport {
    /// The number of files and symlinks that were downloaded. A file that is identical on several
    /// nodes counts once.
    pub files: u64,
    /// The total size of the downloaded files, in bytes.
    pub bytes: u64,
    /// The name of each node, and the number of files and symlinks that it has in the directory.
    pub by_node: Vec<(String, u64)>,
    /// Warnings that do not involve missing data. One line each.
    pub notes: Vec<String>,
    /// Data that could not be downloaded, with the cause. One line each.
    pub missing: Vec<String>,
}

/// Why a download failed as a whole.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError<E> {
    /// No node answered, or a node failed during the download.
    #[error("cannot read the files")]
    Remote(E),
    /// No node has the path.
    #[error("{0}")]
    NotFound(String),
    /// The path leaves the root, or is neither a file nor a directory.
    #[error("{0}")]
    NotAllowed(String),
    /// There are too many files.
    #[error("{0}")]
    TooMany(String),
    /// The files need more than [`DownloadOptions::free_bytes`].
    #[error("{0}")]
    NoSpace(String),
    /// Writing to the local disk failed.
    #[error("cannot write {}", .0.display())]
    Local(PathBuf, #[source] io::Error),
}

/// Joins two relative paths, either of which may be empty.
#[must_use]
pub fn join_relative(directory: &str, path: &str) -> String {
    match (directory, path) {
        ("", other_path) | (other_path, "") => other_path.to_string(),
        _ => format!("{directory}/{path}"),
    }
}

#[cfg(test)]
mod batch_tests;
#[cfg(test)]
mod tests;
