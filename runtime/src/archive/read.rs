//! Reads an archive stream, and verifies the hash of each content.

use super::build::copy_hashed;
use super::manifest::{Content, Manifest};
use super::{ArchiveError, HEADER_BYTES, MAGIC};
use crate::digest::Hash;
use std::io::{Read, Write};
use std::ops::Range;

/// Returns the byte range of the manifest in a stream that starts with `prefix`, or `None` if
/// `prefix` is shorter than the header.
///
/// # Errors
/// If the stream is not an archive, or its manifest is larger than `bytes_max`.
pub fn list_range(prefix: &[u8], bytes_max: usize) -> Result<Option<Range<usize>>, ArchiveError> {
    let Some((magic, len)) = prefix.get(..HEADER_BYTES).map(|header| header.split_at(MAGIC.len()))
    else {
        return Ok(None);
    };
    let len = len.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte));
    if magic != MAGIC || len > bytes_max {
        return Err(ArchiveError::Magic);
    }
    Ok(Some(HEADER_BYTES..HEADER_BYTES + len))
}

/// An archive stream whose manifest has been read.
pub struct StreamReader<R> {
    from: R,
    manifest: Manifest,
    /// The hash of the manifest.
    tree: Hash,
    contents: std::vec::IntoIter<Content>,
}

impl<R: Read> StreamReader<R> {
    /// Reads the header and a manifest of at most `manifest_bytes_max` bytes.
    ///
    /// # Errors
    /// If the stream ends early, or is not a valid archive.
    pub fn open(mut from: R, manifest_bytes_max: usize) -> Result<StreamReader<R>, ArchiveError> {
        let mut header = [0; HEADER_BYTES];
        from.read_exact(&mut header).map_err(ArchiveError::Stream)?;
        let range = list_range(&header, manifest_bytes_max)?.ok_or(ArchiveError::Magic)?;
        let mut bytes = vec![0; range.len()];
        from.read_exact(&mut bytes).map_err(ArchiveError::Stream)?;
        let manifest = Manifest::from_bytes(&bytes)?;
        let contents = manifest.contents().into_iter();
        Ok(StreamReader { from, tree: Manifest::hash_of(&bytes), manifest, contents })
    }

    /// The manifest of the archive.
    #[must_use]
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The hash of the manifest, which identifies the tree.
    #[must_use]
    pub fn tree(&self) -> Hash {
        self.tree
    }

    /// Copies the next content to `to`. Returns `None` after the last content.
    ///
    /// # Errors
    /// If the stream ends early, or the hash does not match. The caller must then discard the bytes
    /// that were written.
    pub fn next(&mut self, to: &mut dyn Write) -> Result<Option<Content>, ArchiveError> {
        let Some(content) = self.contents.next() else { return Ok(None) };
        let mut content_reader = (&mut self.from).take(content.len);
        let actual = copy_hashed(&mut content_reader, to).map_err(ArchiveError::Stream)?;
        if actual.len < content.len {
            return Err(ArchiveError::Stream(std::io::ErrorKind::UnexpectedEof.into()));
        }
        if actual != content {
            return Err(ArchiveError::Damaged(content.sha256));
        }
        Ok(Some(content))
    }

    /// Reads the rest of the stream only to verify its hashes.
    ///
    /// # Errors
    /// Those of [`StreamReader::next`].
    pub fn check(mut self) -> Result<Manifest, ArchiveError> {
        while self.next(&mut std::io::sink())?.is_some() {}
        Ok(self.manifest)
    }
}
