//! Reads stored file data, which may be spread over several bundles, as one stream.

use super::BundleStore;
use super::bundle_file::BundleFile;
use super::format::ByteRange;
use super::stub::RemoteData;
use crate::env::{Env, run_blocking};
use crate::limits::BUNDLE_READ_BYTES_MAX;
use bytes::Bytes;
use std::io;
use std::sync::Arc;

/// Reads a stream from any offset, and verifies the data.
pub struct ContentReader {
    pub(super) store: BundleStore,
    pub(super) layout: Arc<StreamLayout>,
}

/// Maps a stream to storage. The stream is a prefix in memory, such as an archive header, followed
/// by ranges of bundles, or by data in the bucket.
pub(super) struct StreamLayout {
    prefix: Bytes,
    parts: Vec<StreamPart>,
    remote: Option<RemoteData>,
    len: u64,
}

/// A part of the stream that is contiguous in one bundle.
struct StreamPart {
    /// The offset of the part in the stream.
    stream_offset: u64,
    bundle: Arc<BundleFile>,
    range: ByteRange,
}

impl StreamLayout {
    pub(super) fn new(prefix: Vec<u8>) -> StreamLayout {
        StreamLayout {
            len: prefix.len() as u64,
            prefix: prefix.into(),
            parts: Vec::new(),
            remote: None,
        }
    }

    /// The layout of a stream of `len` bytes that is in the bucket.
    pub(super) fn remote(prefix: Vec<u8>, len: u64, data: RemoteData) -> StreamLayout {
        StreamLayout { len, remote: Some(data), ..StreamLayout::new(prefix) }
    }

    /// Appends bytes that no bundle has, and whose reads fail.
    pub(super) fn push_gap(&mut self, len: u64) {
        self.len += len;
    }

    /// Appends a range of a bundle to the stream.
    pub(super) fn push(&mut self, bundle: &Arc<BundleFile>, range: ByteRange) {
        match self.parts.last_mut() {
            _ if range.len == 0 => {}
            // Merge adjacent ranges: most files are stored in the order in which they are read.
            Some(StreamPart { bundle: last_bundle, range: last_range, .. })
                if last_bundle.number == bundle.number
                    && last_range.offset + last_range.len == range.offset =>
            {
                last_range.len += range.len;
            }
            _ => self.parts.push(StreamPart {
                stream_offset: self.len,
                bundle: Arc::clone(bundle),
                range,
            }),
        }
        self.len += range.len;
    }
}

impl ContentReader {
    /// The length of the stream.
    pub fn len(&self) -> u64 {
        self.layout.len
    }

    /// Whether there is nothing to read.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Reads the next bytes at `offset`. The result is empty at the end of the stream.
    ///
    /// # Errors
    /// `InvalidData` if the bytes are damaged: they count as missing from then on. `NotFound` if
    /// their bundle was removed or rewritten since the reader was created.
    pub async fn read_piece(self: &Arc<Self>, env: &dyn Env, offset: u64) -> io::Result<Bytes> {
        if let Some(bytes) = self.read_from_memory(offset) {
            return Ok(bytes);
        }
        if let Some(remote) = &self.layout.remote {
            return remote.read_piece(&self.store, offset).await;
        }
        let reader = Arc::clone(self);
        run_blocking(env, move || reader.read_piece_blocking(offset)).await
    }

    /// Like [`ContentReader::read_piece`], but blocks, and cannot read from the bucket.
    pub fn read_piece_blocking(&self, offset: u64) -> io::Result<Bytes> {
        if let Some(bytes) = self.read_from_memory(offset) {
            return Ok(bytes);
        }
        let parts = &self.layout.parts;
        let part_index =
            parts.partition_point(|part| part.stream_offset + part.range.len <= offset);
        let part = parts.get(part_index).filter(|part| part.stream_offset <= offset);
        let part = part.ok_or(io::ErrorKind::InvalidData)?;
        let offset_in_part = offset - part.stream_offset;
        let len = (part.range.len - offset_in_part).min(BUNDLE_READ_BYTES_MAX as u64);
        let result =
            part.bundle.read(ByteRange { offset: part.range.offset + offset_in_part, len });
        result.map_err(|fault| self.store.handle_read_fault(&part.bundle, fault))
    }

    /// Serves a read that needs no disk access: in the prefix, or at the end of the stream.
    fn read_from_memory(&self, offset: u64) -> Option<Bytes> {
        if offset >= self.len() {
            return Some(Bytes::new());
        }
        let prefix = &self.layout.prefix;
        let start = usize::try_from(offset).ok().filter(|start| *start < prefix.len())?;
        Some(prefix.slice(start..prefix.len().min(start + BUNDLE_READ_BYTES_MAX)))
    }
}
