//! Reads stored file data, which may be spread over several bundles, as one stream.

use super::Packs;
use super::pack::Place;
use super::pack_file::PackFile;
use crate::env::{Env, run_blocking};
use crate::limits::LOG_READ_BYTES_MAX;
use bytes::Bytes;
use std::io;
use std::sync::Arc;

/// Reads a stream from any offset, and verifies the data.
pub struct Reader {
    pub(super) packs: Packs,
    pub(super) layout: Arc<Layout>,
}

/// Maps a stream to storage: a head in memory, followed by ranges of bundles.
pub(super) struct Layout {
    head: Bytes,
    parts: Vec<Part>,
    len: u64,
}

/// A part of the stream that is contiguous in one bundle.
struct Part {
    /// The offset of the part in the stream.
    from: u64,
    pack: Arc<PackFile>,
    place: Place,
}

impl Layout {
    pub(super) fn new(head: Vec<u8>) -> Layout {
        Layout { len: head.len() as u64, head: head.into(), parts: Vec::new() }
    }

    /// Appends a range of a bundle to the stream.
    pub(super) fn push(&mut self, bundle: &Arc<PackFile>, range: Place) {
        match self.parts.last_mut() {
            _ if range.len == 0 => {}
            // Merge adjacent ranges: most files are stored in the order in which they are read.
            Some(Part { pack: last_bundle, place: last_range, .. })
                if last_bundle.number == bundle.number
                    && last_range.at + last_range.len == range.at =>
            {
                last_range.len += range.len;
            }
            _ => self.parts.push(Part { from: self.len, pack: Arc::clone(bundle), place: range }),
        }
        self.len += range.len;
    }
}

impl Reader {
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
    pub async fn piece(self: &Arc<Self>, env: &dyn Env, offset: u64) -> io::Result<Bytes> {
        if let Some(bytes) = self.in_memory(offset) {
            return Ok(bytes);
        }
        let reader = Arc::clone(self);
        run_blocking(env, move || reader.read(offset)).await
    }

    /// Like [`ContentReader::read_piece`], but blocks.
    pub fn read(&self, offset: u64) -> io::Result<Bytes> {
        if let Some(bytes) = self.in_memory(offset) {
            return Ok(bytes);
        }
        let parts = &self.layout.parts;
        let part_index = parts.partition_point(|part| part.from + part.place.len <= offset);
        let part = parts.get(part_index).ok_or(io::ErrorKind::UnexpectedEof)?;
        let offset_in_part = offset - part.from;
        let len = (part.place.len - offset_in_part).min(LOG_READ_BYTES_MAX as u64);
        let result = part.pack.read(Place { at: part.place.at + offset_in_part, len });
        result.map_err(|fault| self.packs.on_fault(&part.pack, fault))
    }

    /// Serves a read that needs no disk access: in the head, or at the end of the stream.
    fn in_memory(&self, offset: u64) -> Option<Bytes> {
        if offset >= self.len() {
            return Some(Bytes::new());
        }
        let head = &self.layout.head;
        let start = usize::try_from(offset).ok().filter(|start| *start < head.len())?;
        Some(head.slice(start..head.len().min(start + LOG_READ_BYTES_MAX)))
    }
}
