//! The items of a backup, and its summary.

use super::losses::{Data, Losses};
use crate::log_replicas::End;
use crate::packs::{Label, Pin};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use std::collections::{BTreeSet, VecDeque};
use yard_common::id::{JobId, PrincipalId};
use yard_runtime::archive::Content;
use yard_runtime::digest::{Hash, Sha256};

/// Identifies an item.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Key {
    /// Code, by its owner and the hash of its file list.
    #[n(0)]
    Code(#[n(0)] PrincipalId, #[cbor(n(1), with = "minicbor::bytes")] Hash),
    /// The copy of an output, or of evacuated logs.
    #[n(1)]
    Copy(#[n(0)] Label),
    /// A log replica, by its job and the name of its stream.
    #[n(2)]
    Log(#[n(0)] JobId, #[n(1)] String),
}

impl Key {
    /// The kind of data.
    #[must_use]
    pub fn data(&self) -> Data {
        match self {
            Key::Code(..) => Data::Code,
            Key::Copy(label) if label.name != yard_proto::EVACUATED_LOGS => Data::Outputs,
            Key::Copy(_) | Key::Log(..) => Data::Logs,
        }
    }

    /// The job of a copy or replica. Code can belong to many jobs.
    #[must_use]
    pub fn job(&self) -> Option<JobId> {
        match self {
            Key::Code(..) => None,
            Key::Copy(label) => Some(label.job),
            Key::Log(job, _) => Some(*job),
        }
    }
}

/// What the writer of a backup put into it. Readers compare it with the items that they find.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Summary {
    /// The items that were written completely.
    #[n(0)]
    pub items: BTreeSet<Key>,
    /// The pages of the attempt history.
    #[n(1)]
    pub history_pages: u32,
    /// Whether code was left out on request.
    #[n(2)]
    pub omits_code: bool,
    /// Data that should be in the backup, and could not be read.
    #[n(3)]
    pub missing: Losses,
    /// Data that was left out on request, or that the coordinators were free to evict.
    #[n(4)]
    pub omitted: Losses,
    /// The items behind `missing`, as far as they are known.
    #[n(5)]
    pub missing_items: BTreeSet<Key>,
    /// Whether a coordinator was too old to list all of its copies.
    #[n(6)]
    #[cbor(default)]
    pub is_partly_listed: bool,
    /// The pages of the history database.
    #[n(7)]
    #[cbor(default)]
    pub database_pages: u32,
}

/// Announces contents: first the file list, then those of its files. Code lists only the files
/// that no earlier item of its owner has.
#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct PackHead {
    #[n(0)]
    pub(super) owner: PrincipalId,
    #[n(1)]
    pub(super) contents: Vec<Content>,
    #[n(2)]
    pub(super) label: Option<Label>,
    #[n(3)]
    pub(super) pin: Option<Pin>,
}

/// The replica of one log stream.
#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct LogPart {
    #[n(0)]
    pub(super) stream: String,
    /// Each with its offset in the stream.
    #[n(1)]
    pub(super) pieces: Vec<(u64, ByteVec)>,
    /// Present if they are known to reach the end of the stream.
    #[n(2)]
    pub(super) end: Option<End>,
}

/// Checks the hashes of contents that arrive in order.
pub(super) struct Checker {
    left: VecDeque<Content>,
    /// The bytes of the first of them that have arrived.
    begun: u64,
    hash: Sha256,
}

impl Checker {
    pub(super) fn new(contents: &[Content]) -> Checker {
        let left = contents.iter().filter(|content| content.len > 0).copied().collect();
        Checker { left, begun: 0, hash: Sha256::default() }
    }

    /// False: a content has another hash, or there are too many bytes.
    pub(super) fn take(&mut self, mut data: &[u8]) -> bool {
        while !data.is_empty() {
            let Some(content) = self.left.front().copied() else { return false };
            let wanted = usize::try_from(content.len - self.begun).unwrap_or(usize::MAX);
            let (part, rest) = data.split_at(wanted.min(data.len()));
            self.hash.update(part);
            self.begun += part.len() as u64;
            if self.begun == content.len {
                if std::mem::take(&mut self.hash).finish() != content.sha256 {
                    return false;
                }
                self.left.pop_front();
                self.begun = 0;
            }
            data = rest;
        }
        true
    }

    pub(super) fn is_done(&self) -> bool {
        self.left.is_empty()
    }
}
