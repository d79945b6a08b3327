//! The items of a backup (code bundles, copies and log replicas).
//! A *copy* holds an output, a part of a checkpoint, batch scoring data, or evacuated logs.

use super::losses::DataKind;
use crate::bundles::{CopyLabel, EvacuationMetadata};
use crate::log_replicas::StreamEnd;
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use std::collections::VecDeque;
use yard_common::id::{JobId, PrincipalId};
use yard_runtime::archive::{ContentHasher, ContentId};
use yard_runtime::digest::Hash;

/// Identifies an item.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum ItemKey {
    /// A code bundle, by its owner and the hash of its file list.
    #[n(0)]
    Code(#[n(0)] PrincipalId, #[cbor(n(1), with = "minicbor::bytes")] Hash),
    /// The copy of an output, of a part of a checkpoint, of batch scoring data, or of evacuated
    /// logs.
    #[n(1)]
    Copy(#[n(0)] CopyLabel),
    /// A log replica, by its job and the name of its stream.
    #[n(2)]
    Log(#[n(0)] JobId, #[n(1)] String),
}

impl ItemKey {
    /// The kind of data in the item.
    #[must_use]
    pub fn data_kind(&self) -> DataKind {
        match self {
            ItemKey::Code(..) => DataKind::Code,
            ItemKey::Copy(label) if label.is_output() || label.is_batch_copy() => DataKind::Outputs,
            ItemKey::Copy(label) if label.is_of_checkpoint() => DataKind::Checkpoints,
            ItemKey::Copy(_) | ItemKey::Log(..) => DataKind::Logs,
        }
    }

    /// The job of a copy or a replica. `None` for code, which can belong to many jobs.
    #[must_use]
    pub fn job(&self) -> Option<JobId> {
        match self {
            ItemKey::Code(..) => None,
            ItemKey::Copy(label) => Some(label.job),
            ItemKey::Log(job, _) => Some(*job),
        }
    }
}

/// The header of a code bundle or a copy. The data of its files follows it in the backup.
#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct BundleHeader {
    #[n(0)]
    pub(super) owner: PrincipalId,
    /// The hash and the length of the file list, and then of each file. A code bundle omits files
    /// that an earlier bundle of the same owner has.
    #[n(1)]
    pub(super) contents: Vec<ContentId>,
    /// Identifies a copy. `None` for code.
    #[n(2)]
    pub(super) label: Option<CopyLabel>,
    /// Present for an evacuated copy, which must not be evicted.
    #[n(3)]
    pub(super) retention: Option<EvacuationMetadata>,
}

/// The replica of one log stream, as it is stored in a backup.
#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct BackedUpLogReplica {
    /// The stream's id, as text.
    #[n(0)]
    pub(super) stream: String,
    /// The replica's bytes, as pieces with their offsets in the stream.
    #[n(1)]
    pub(super) pieces: Vec<(u64, ByteVec)>,
    /// Present if the pieces are known to reach the end of the stream.
    #[n(2)]
    pub(super) end: Option<StreamEnd>,
}

/// Verifies the hashes of files whose data arrives as one concatenated stream. A *content* is the
/// data of one file, or a bundle's file list.
pub(super) struct ContentVerifier {
    pending_contents: VecDeque<ContentId>,
    /// How many bytes of the first pending content have arrived.
    received_bytes: u64,
    hasher: ContentHasher,
}

impl ContentVerifier {
    pub(super) fn new(contents: &[ContentId]) -> ContentVerifier {
        let pending_contents = contents.iter().filter(|content| content.len > 0).copied().collect();
        ContentVerifier { pending_contents, received_bytes: 0, hasher: ContentHasher::default() }
    }

    /// Consumes the next bytes. Returns false if a content has the wrong hash, or there are too
    /// many bytes.
    pub(super) fn verify_next(&mut self, mut data: &[u8]) -> bool {
        while !data.is_empty() {
            let Some(content) = self.pending_contents.front().copied() else { return false };
            let missing_len =
                usize::try_from(content.len - self.received_bytes).unwrap_or(usize::MAX);
            let (chunk, rest) = data.split_at(missing_len.min(data.len()));
            self.hasher.update(&content.sha256, chunk);
            self.received_bytes += chunk.len() as u64;
            if self.received_bytes == content.len {
                if !self.hasher.verify(&content.sha256) {
                    return false;
                }
                self.pending_contents.pop_front();
                self.received_bytes = 0;
            }
            data = rest;
        }
        true
    }

    pub(super) fn has_verified_all(&self) -> bool {
        self.pending_contents.is_empty()
    }
}
