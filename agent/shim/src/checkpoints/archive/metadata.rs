//! The file `.yard-snapshot-POSITION` in each part of a snapshot, with everything that an archive
//! cannot express. This is a stored format: add fields, but never change one.

use crate::checkpoints::trigger::history::History;
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, Encode, Decode)]
pub(crate) struct PartMetadata {
    /// The part's entries, by name.
    #[n(0)]
    pub(crate) entries: BTreeMap<String, EntryMetadata>,
    /// The files that the job has deleted on this node, although its code or another part has them.
    /// A file of another part has its modification time, since a newer version must be restored.
    #[n(1)]
    pub(crate) deleted: BTreeMap<String, Option<i64>>,
    #[n(2)]
    pub(crate) history: History,
    /// The size of the gang that saved the snapshot.
    #[n(3)]
    pub(crate) node_count: u32,
}

#[derive(Clone, Copy, Debug, Encode, Decode)]
pub(crate) struct EntryMetadata {
    /// The permission bits.
    #[n(0)]
    pub(crate) mode: u32,
    /// The modification time, in nanoseconds since 1970.
    #[n(1)]
    pub(crate) modified_ns: i64,
    #[n(2)]
    pub(crate) is_binary: bool,
    /// Whether the file is a result of the job that `checkpoint.from` names.
    #[n(3)]
    #[cbor(default)]
    pub(crate) is_inherited: bool,
}
