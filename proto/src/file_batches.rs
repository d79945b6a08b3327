//! Builds the responses of `FileService`, which agents and coordinators both produce.

use crate::v1::{DirectoryPage, FileEntry, FileOutcome, FileResult};
use bytes::Bytes;
use prost::Message;

/// A message is sent once it has this size.
pub const MESSAGE_BYTES_TARGET: usize = 256 * 1024;
/// The most entries of a [`DirectoryPage`]. Even with the longest symlink targets, a page is then
/// smaller than 1 MiB.
pub const PAGE_ENTRIES_MAX: usize = 200;

/// Collects the items of one response message.
#[derive(Debug, Default)]
pub struct MessageItems<T> {
    /// The items so far.
    pub items: Vec<T>,
    encoded_bytes: usize,
}

impl<T: Message> MessageItems<T> {
    /// Adds an item.
    pub fn push(&mut self, item: T) {
        self.encoded_bytes += item.encoded_len();
        self.items.push(item);
    }

    /// Whether the message should be sent now.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.encoded_bytes >= MESSAGE_BYTES_TARGET
    }
}

/// Splits the entries of a directory into pages. An empty directory has one page.
pub fn directory_pages(
    path: String,
    entries: impl Iterator<Item = FileEntry>,
) -> impl Iterator<Item = DirectoryPage> {
    let mut entries = entries.peekable();
    let mut is_last = false;
    std::iter::from_fn(move || {
        if is_last {
            return None;
        }
        let page_entries = entries.by_ref().take(PAGE_ENTRIES_MAX).collect();
        is_last = entries.peek().is_none();
        Some(DirectoryPage { path: path.clone(), entries: page_entries, is_last })
    })
}

impl FileResult {
    /// The result with the content of the file at `index` in the request.
    #[must_use]
    pub fn read(index: u32, data: Bytes) -> FileResult {
        FileResult { index, outcome: FileOutcome::Read.into(), data }
    }

    /// The result for a file that the client already has: its hash is the request's `known_sha256`.
    #[must_use]
    pub fn unchanged(index: u32) -> FileResult {
        FileResult { index, outcome: FileOutcome::Unchanged.into(), data: Bytes::new() }
    }

    /// The result for a file that is too large, or cannot be read.
    #[must_use]
    pub fn omitted(index: u32) -> FileResult {
        FileResult { index, outcome: FileOutcome::Omitted.into(), data: Bytes::new() }
    }
}
