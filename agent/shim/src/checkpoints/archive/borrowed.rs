//! An archive with *borrowed* files: it has holes in place of their contents, which are read from
//! the job's own files (docs/adr/checkpoints.md).
//!
//! ```text
//!   the archive, with holes | a list of `BorrowedFile`, in CBOR | the archive's size, as a `u64`
//! ```

use minicbor::{Decode, Encode};
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

/// Precedes the hash in the name of such an archive.
pub const BORROWED_PREFIX: &str = "borrowed-";
/// An upper bound on the size of the list.
const LIST_BYTES_MAX: u64 = 1 << 20;

/// One version of a job's file, and the place of its content in an archive.
#[derive(Clone, Debug, Encode, Decode)]
pub struct BorrowedFile {
    /// The offset of the content.
    #[n(0)]
    pub offset: u64,
    /// The length of the content.
    #[n(1)]
    pub len: u64,
    #[cbor(n(2), with = "minicbor::bytes")]
    path: Vec<u8>,
    /// The device, the inode and the owner.
    #[n(3)]
    identity: (u64, u64, u32),
    /// In seconds and nanoseconds.
    #[n(4)]
    modified_at: (i64, i64),
}

impl BorrowedFile {
    /// Describes an open file as it was when `metadata` was read.
    pub(crate) fn new(file: &File, metadata: &Metadata, offset: u64) -> io::Result<BorrowedFile> {
        let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        Ok(BorrowedFile {
            offset,
            len: metadata.len(),
            path: path.into_os_string().into_vec(),
            identity: (metadata.dev(), metadata.ino(), metadata.uid()),
            modified_at: (metadata.mtime(), metadata.mtime_nsec()),
        })
    }

    /// Where the file was, without any symlink.
    #[must_use]
    pub fn path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.path))
    }

    /// Whether `file` is this file, in this version.
    #[must_use]
    pub fn is(&self, file: &File) -> bool {
        file.metadata().is_ok_and(|it| {
            (it.dev(), it.ino(), it.uid()) == self.identity
                && (it.mtime(), it.mtime_nsec()) == self.modified_at
                && it.len() == self.len
        })
    }
}

/// Appends the list to an archive of `size_bytes`.
pub(crate) fn write_list(
    archive: &File,
    size_bytes: u64,
    files: &[BorrowedFile],
) -> io::Result<()> {
    let mut bytes = minicbor::to_vec(files).map_err(io::Error::other)?;
    bytes.extend(size_bytes.to_le_bytes());
    archive.write_all_at(&bytes, size_bytes)
}

/// Reads an archive's size and its list, which is in the order of the offsets.
///
/// # Errors
/// If the file cannot be read, or does not end with a list.
pub fn read_list(archive: &File) -> io::Result<(u64, Vec<BorrowedFile>)> {
    let mut size_bytes = [0; size_of::<u64>()];
    let list_end = archive.metadata()?.len().saturating_sub(size_bytes.len() as u64);
    archive.read_exact_at(&mut size_bytes, list_end)?;
    let size_bytes = u64::from_le_bytes(size_bytes);
    let mut list = vec![0; list_end.saturating_sub(size_bytes).min(LIST_BYTES_MAX) as usize];
    archive.read_exact_at(&mut list, size_bytes)?;
    Ok((size_bytes, minicbor::decode(&list).map_err(io::Error::other)?))
}
