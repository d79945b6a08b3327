//! Reads an archive stream, and verifies the hash of each *content*: the data of a file. Identical
//! files share one content.

use super::build::copy_hashed;
use super::manifest::{ContentId, Manifest};
use super::{ArchiveError, HEADER_BYTES, MAGIC};
use crate::digest::Hash;
use std::io::{Read, Write};
use std::ops::Range;

/// Returns the byte range of the manifest in a stream that starts with `prefix`, or `None` if
/// `prefix` is shorter than the header.
///
/// # Errors
/// [`ArchiveError::InvalidHeader`] if the stream is not an archive, and also if its manifest is
/// larger than `manifest_bytes_max`.
pub fn manifest_byte_range(
    prefix: &[u8],
    manifest_bytes_max: usize,
) -> Result<Option<Range<usize>>, ArchiveError> {
    let Some(header) = prefix.get(..HEADER_BYTES) else { return Ok(None) };
    let (magic, len_bytes) = header.split_at(MAGIC.len());
    // The length is little-endian.
    let manifest_len = len_bytes.iter().rev().fold(0, |len, byte| len << 8 | usize::from(*byte));
    if magic != MAGIC || manifest_len > manifest_bytes_max {
        return Err(ArchiveError::InvalidHeader);
    }
    Ok(Some(HEADER_BYTES..HEADER_BYTES + manifest_len))
}

/// Reads the file contents of an archive stream, after its manifest.
pub struct StreamReader<R> {
    reader: R,
    manifest: Manifest,
    manifest_hash: Hash,
    /// The contents that have not been read yet, in stream order.
    remaining_contents: std::vec::IntoIter<ContentId>,
}

impl<R: Read> StreamReader<R> {
    /// Reads the header and a manifest of at most `manifest_bytes_max` bytes.
    ///
    /// # Errors
    /// If the stream ends early, or is not a valid archive.
    pub fn open(mut reader: R, manifest_bytes_max: usize) -> Result<StreamReader<R>, ArchiveError> {
        let mut header = [0; HEADER_BYTES];
        reader.read_exact(&mut header).map_err(ArchiveError::Stream)?;
        let manifest_range =
            manifest_byte_range(&header, manifest_bytes_max)?.ok_or(ArchiveError::InvalidHeader)?;
        let mut manifest_bytes = vec![0; manifest_range.len()];
        reader.read_exact(&mut manifest_bytes).map_err(ArchiveError::Stream)?;
        let manifest = Manifest::from_bytes(&manifest_bytes)?;
        let remaining_contents = manifest.contents().into_iter();
        Ok(StreamReader {
            reader,
            manifest_hash: Manifest::hash_of(&manifest_bytes),
            manifest,
            remaining_contents,
        })
    }

    /// The manifest of the archive.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The hash of the manifest, which identifies the file tree that the archive holds.
    #[must_use]
    pub fn manifest_hash(&self) -> Hash {
        self.manifest_hash
    }

    /// Copies the next content to `writer`, and returns its id. Returns `None` after the last
    /// content.
    ///
    /// # Errors
    /// If the stream ends early, or the hash does not match. The caller must then discard the bytes
    /// that were written.
    pub fn copy_next_content(
        &mut self,
        writer: &mut dyn Write,
    ) -> Result<Option<ContentId>, ArchiveError> {
        let Some(expected_id) = self.remaining_contents.next() else { return Ok(None) };
        let mut content_reader = (&mut self.reader).take(expected_id.len);
        let actual_id = copy_hashed(&mut content_reader, writer, &expected_id.sha256)
            .map_err(ArchiveError::Stream)?;
        if actual_id.len < expected_id.len {
            return Err(ArchiveError::Stream(std::io::ErrorKind::UnexpectedEof.into()));
        }
        if actual_id != expected_id {
            return Err(ArchiveError::Damaged(expected_id.sha256));
        }
        Ok(Some(expected_id))
    }

    /// Reads the rest of the stream only to verify its hashes, and returns the manifest.
    ///
    /// # Errors
    /// As [`StreamReader::copy_next_content`].
    pub fn verify_remaining(mut self) -> Result<Manifest, ArchiveError> {
        while self.copy_next_content(&mut std::io::sink())?.is_some() {}
        Ok(self.manifest)
    }
}
