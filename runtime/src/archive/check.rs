//! Incremental verification of an archive stream.

use super::manifest::{ContentId, Manifest};
use super::read::manifest_byte_range;
use super::{ArchiveError, ContentHasher, HEADER_BYTES};
use crate::digest::Hash;

/// Verifies an archive stream as it arrives, in chunks of any length.
#[derive(Debug)]
pub struct StreamChecker {
    /// The expected hash of the manifest.
    manifest_hash: Hash,
    manifest_bytes_max: usize,
    /// The bytes of the header and manifest received so far. Cleared once the manifest is parsed.
    prefix: Vec<u8>,
    /// The ids of the file contents that are not verified yet, the current one first. `None` until
    /// the manifest is parsed.
    remaining_contents: Option<std::vec::IntoIter<ContentId>>,
    /// Hashes the file content that is being received.
    content_hasher: ContentHasher,
    /// How many bytes of the current content have been received.
    received_len: u64,
}

impl StreamChecker {
    /// Creates a checker for the stream whose manifest has the hash `manifest_hash` and at most
    /// `manifest_bytes_max` bytes.
    #[must_use]
    pub fn new(manifest_hash: Hash, manifest_bytes_max: usize) -> StreamChecker {
        StreamChecker {
            manifest_hash,
            manifest_bytes_max,
            prefix: Vec::new(),
            remaining_contents: None,
            content_hasher: ContentHasher::default(),
            received_len: 0,
        }
    }

    /// Whether the whole stream has been received and verified.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.remaining_contents.as_ref().is_some_and(|contents| contents.as_slice().is_empty())
    }

    /// Verifies the next chunk of the stream.
    ///
    /// # Errors
    /// If the bytes do not belong to the expected stream. The checker is unusable afterwards.
    pub fn update(&mut self, chunk: &[u8]) -> Result<(), ArchiveError> {
        let mut unconsumed = self.consume_prefix(chunk)?;
        let Some(contents) = &mut self.remaining_contents else { return Ok(()) };
        loop {
            // Verify each file content that has arrived completely. An empty file is complete
            // without any bytes.
            while let Some(content) = contents.as_slice().first()
                && content.len == self.received_len
            {
                if !self.content_hasher.verify(&content.sha256) {
                    return Err(ArchiveError::Damaged(content.sha256));
                }
                contents.next();
                self.received_len = 0;
            }
            if unconsumed.is_empty() {
                return Ok(());
            }
            let Some(content) = contents.as_slice().first() else {
                let excess_data_error = ArchiveError::LimitExceeded(
                    "the archive has more data than its manifest lists".into(),
                );
                return Err(excess_data_error);
            };
            let missing_len =
                usize::try_from(content.len - self.received_len).unwrap_or(usize::MAX);
            let (content_bytes, after_content) =
                unconsumed.split_at(missing_len.min(unconsumed.len()));
            self.content_hasher.update(&content.sha256, content_bytes);
            self.received_len += content_bytes.len() as u64;
            unconsumed = after_content;
        }
    }

    /// Consumes the bytes at the start of `chunk` that belong to the header and the manifest, and
    /// parses the manifest once it is complete. Returns the rest of the chunk.
    fn consume_prefix<'a>(&mut self, mut chunk: &'a [u8]) -> Result<&'a [u8], ArchiveError> {
        while self.remaining_contents.is_none() {
            let manifest_range = manifest_byte_range(&self.prefix, self.manifest_bytes_max)?;
            // Only the header is expected at first. The header then gives the manifest's length.
            let expected_prefix_len =
                manifest_range.as_ref().map_or(HEADER_BYTES, |range| range.end);
            if let Some(manifest_range) =
                manifest_range.filter(|_| self.prefix.len() == expected_prefix_len)
            {
                let manifest_bytes = &self.prefix[manifest_range];
                if Manifest::hash_of(manifest_bytes) != self.manifest_hash {
                    return Err(ArchiveError::Damaged(self.manifest_hash));
                }
                self.remaining_contents =
                    Some(Manifest::from_bytes(manifest_bytes)?.contents().into_iter());
                self.prefix = Vec::new();
            } else if chunk.is_empty() {
                break;
            } else {
                let (prefix_bytes, rest) =
                    chunk.split_at(chunk.len().min(expected_prefix_len - self.prefix.len()));
                self.prefix.extend_from_slice(prefix_bytes);
                chunk = rest;
            }
        }
        Ok(chunk)
    }
}
