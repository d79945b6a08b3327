//! A segment in memory.

use bytes::Bytes;
use std::ops::Range;
use tokio::sync::{Notify, OnceCell, watch};
use yard_runtime::archive::{ContentHasher, Segment};

/// A segment that is in use. One of its users fills it, and the next continues if that one stops.
#[derive(Default)]
pub(super) struct SegmentBuffer {
    pub(super) data: watch::Sender<SegmentData>,
    /// Set once `data` is complete and verified.
    pub(super) verified: OnceCell<()>,
    /// Notified when another node requests the segment.
    pub(super) requested: Notify,
}

/// The first bytes of a segment, or all. They stay in the pieces in which they have arrived, which
/// saves a copy.
#[derive(Clone, Default)]
pub(crate) struct SegmentData {
    /// Each with its offset.
    pieces: Vec<(u64, Bytes)>,
    /// Whether the next bytes are to come from a peer, or wait for a slot. A reader must then not
    /// conclude that this node is slow.
    pub(super) is_waiting: bool,
}

impl SegmentBuffer {
    pub(super) fn len(&self) -> u64 {
        self.data.borrow().len()
    }

    pub(super) fn push(&self, piece: Bytes) {
        if !piece.is_empty() {
            self.data.send_modify(|data| data.pieces.push((data.len(), piece)));
        }
    }
}

impl From<Vec<u8>> for SegmentData {
    fn from(bytes: Vec<u8>) -> SegmentData {
        SegmentData { pieces: vec![(0, bytes.into())], is_waiting: false }
    }
}

impl SegmentData {
    pub(super) fn len(&self) -> u64 {
        self.pieces.last().map_or(0, |(offset, piece)| offset + piece.len() as u64)
    }

    /// The bytes in a range, as far as they have arrived.
    pub(super) fn slices(&self, range: Range<u64>) -> Vec<Bytes> {
        let first = self.pieces.partition_point(|(at, it)| at + it.len() as u64 <= range.start);
        let pieces = self.pieces[first..].iter().take_while(|(offset, _)| *offset < range.end);
        let slice = |(offset, piece): &(u64, Bytes)| {
            let end = (range.end - offset).min(piece.len() as u64);
            piece.slice(range.start.saturating_sub(*offset) as usize..end as usize)
        };
        pieces.map(slice).collect()
    }

    /// Like [`SegmentData::slices`], in one piece.
    pub(crate) fn bytes(&self, range: Range<u64>) -> Bytes {
        match &self.slices(range)[..] {
            [slice] => slice.clone(),
            slices => slices.concat().into(),
        }
    }

    /// Whether this is all of `segment`.
    pub(super) fn verify(&self, segment: &Segment) -> bool {
        let (mut hasher, mut offset) = (ContentHasher::default(), 0);
        self.len() == segment.len
            && segment.parts.iter().all(|part| {
                for slice in self.slices(offset..offset + part.len) {
                    hasher.update(&part.sha256, &slice);
                }
                offset += part.len;
                hasher.verify(&part.sha256)
            })
    }
}
