//! *Segments*: the ranges of an archive that are stored, transferred and verified on their own
//! (docs/adr/storage.md).
//!
//! A segment is one chunk of a large file, or a run of small files. The hashes of the files decide
//! where a run ends, so a changed, added or removed file changes only its own segment.

use super::{CHUNK_BYTES, CHUNKED_BYTES_MIN, ContentHasher, ContentId, Manifest};
use crate::digest::Hash;
use bytes::Bytes;
use std::collections::VecDeque;
use std::mem::take;
use std::ops::Range;

/// The average size of a run of small files.
const RUN_BYTES: u64 = 2 << 20;
/// Each file counts as this much larger, so that a run of tiny files ends too.
const FILE_OVERHEAD_BYTES: u64 = 256;
const RUN_FILES_MAX: usize = 32_768;

/// A range of the contents of an archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// Identifies the data, in any archive.
    pub id: Hash,
    /// The offset among the contents, which begin after the manifest.
    pub offset: u64,
    /// The length, which is not 0. It exceeds [`CHUNK_BYTES`] only for a file without chunks.
    pub len: u64,
    /// The hash and length of each file or chunk, in order.
    pub parts: Vec<ContentId>,
}

/// Selects the data of some segments from the contents of an archive, as they pass.
#[derive(Debug)]
pub struct SegmentFilter {
    wanted_ranges: VecDeque<Range<u64>>,
    offset: u64,
}

impl Segment {
    /// The id of the segment that consists of `parts`.
    #[must_use]
    pub fn id_of(parts: &[ContentId]) -> Hash {
        let mut hasher = blake3::Hasher::new();
        for part in parts {
            hasher.update(&part.sha256).update(&part.len.to_le_bytes());
        }
        hasher.finalize().into()
    }

    /// Whether `data` is this segment.
    #[must_use]
    pub fn verify(&self, mut data: &[u8]) -> bool {
        let mut hasher = ContentHasher::default();
        data.len() as u64 == self.len
            && self.parts.iter().all(|part| {
                let bytes;
                (bytes, data) = data.split_at(part.len as usize);
                hasher.update(&part.sha256, bytes);
                hasher.verify(&part.sha256)
            })
    }
}

impl Manifest {
    /// The segments of the archive, in order. Together they are its contents.
    #[must_use]
    pub fn segments(&self) -> Vec<Segment> {
        let mut segments: Vec<Segment> = Vec::new();
        let mut offset = 0u64;
        let mut is_run_open = false;
        for chunk in self.chunks().into_iter().filter(|chunk| chunk.len > 0) {
            let part = ContentId { sha256: chunk.hash, len: chunk.len };
            let is_small = chunk.content.len < CHUNKED_BYTES_MIN;
            match segments.last_mut().filter(|_| is_run_open && is_small) {
                Some(run)
                    if run.len + part.len <= CHUNK_BYTES && run.parts.len() < RUN_FILES_MAX =>
                {
                    run.len += part.len;
                    run.parts.push(part);
                }
                _ => {
                    segments.push(Segment { id: [0; 32], offset, len: part.len, parts: vec![part] })
                }
            }
            let [.., low, middle, high] = part.sha256;
            let lot = u64::from(u32::from_le_bytes([low, middle, high, 0])) % RUN_BYTES;
            is_run_open = is_small && lot >= part.len + FILE_OVERHEAD_BYTES;
            offset = offset.saturating_add(part.len);
        }
        for segment in &mut segments {
            segment.id = Segment::id_of(&segment.parts);
        }
        segments
    }

    /// Divides the archive into ranges of `range_bytes`, and returns an id for each. Ranges of any
    /// archives have the same data if they have the same id. `encoded` is this manifest.
    #[must_use]
    pub fn range_ids(&self, encoded: &[u8], range_bytes: u64) -> Vec<Hash> {
        let prefix = (Manifest::hash_of(encoded), (super::HEADER_BYTES + encoded.len()) as u64);
        let chunks = self.chunks().into_iter().map(|chunk| (chunk.hash, chunk.len));
        let (mut ids, mut hasher, mut filled_bytes) = (Vec::new(), blake3::Hasher::new(), 0);
        for (hash, len) in [prefix].into_iter().chain(chunks) {
            let mut start = 0;
            while start < len {
                let end = len.min(start.saturating_add(range_bytes - filled_bytes));
                hasher.update(&hash).update(&start.to_le_bytes()).update(&end.to_le_bytes());
                filled_bytes = (filled_bytes + end - start) % range_bytes;
                ids.extend((filled_bytes == 0).then(|| Hash::from(take(&mut hasher).finalize())));
                start = end;
            }
        }
        ids.extend((filled_bytes > 0).then(|| Hash::from(hasher.finalize())));
        ids
    }
}

impl SegmentFilter {
    /// Selects the segments at `positions`, which ascend.
    #[must_use]
    pub fn new(segments: &[Segment], positions: &[u32]) -> SegmentFilter {
        let wanted = positions.iter().filter_map(|position| segments.get(*position as usize));
        let range_of = |segment: &Segment| segment.offset..segment.offset + segment.len;
        SegmentFilter { wanted_ranges: wanted.map(range_of).collect(), offset: 0 }
    }

    /// Whether all selected data has passed.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.wanted_ranges.is_empty()
    }

    /// The selected parts of the next bytes of the contents.
    pub fn select(&mut self, data: &Bytes) -> Vec<Bytes> {
        let start = self.offset;
        self.offset += data.len() as u64;
        let mut pieces = Vec::new();
        while let Some(range) = self.wanted_ranges.front().filter(|it| it.start < self.offset) {
            let from = range.start.saturating_sub(start) as usize;
            let to = range.end.min(self.offset).saturating_sub(start) as usize;
            pieces.push(data.slice(from..to));
            if range.end > self.offset {
                break;
            }
            self.wanted_ranges.pop_front();
        }
        pieces
    }
}
