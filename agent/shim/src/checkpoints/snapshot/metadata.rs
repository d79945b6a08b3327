//! The file `.yard-snapshot-POSITION` in each part of a snapshot, with everything that an archive
//! cannot express. This is a stored format: add fields, but never change one.

use super::history::History;
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(super) struct PartMetadata {
    /// The part's entries, by name.
    #[n(0)]
    pub(super) entries: BTreeMap<String, EntryMetadata>,
    /// The files that the job has deleted on this node, although its code or another part has them.
    /// A file of another part has its modification time, since a newer version must be restored.
    #[n(1)]
    pub(super) deleted: BTreeMap<String, Option<i64>>,
    #[n(2)]
    pub(super) history: History,
    /// The size of the gang that saved the snapshot.
    #[n(3)]
    pub(super) node_count: u32,
}

#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(super) struct EntryMetadata {
    /// The permission bits.
    #[n(0)]
    pub(super) mode: u32,
    /// The modification time, in nanoseconds since 1970.
    #[n(1)]
    pub(super) modified_ns: i64,
    #[n(2)]
    pub(super) is_binary: bool,
}
