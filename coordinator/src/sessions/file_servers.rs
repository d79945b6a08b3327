//! The directories that file servers export to other nodes. They are computed once for all control
//! streams, whenever volumes or nodes change.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::NodeId;
use yard_core::launch::{Export, file_server_exports_by_node};
use yard_core::state::State;

/// The directories that each node exports over NFS.
#[derive(Default)]
pub(crate) struct FileServerExports(Mutex<ExportTable>);

#[derive(Default)]
struct ExportTable {
    /// Increases whenever the exports or the addresses of client nodes may have changed. It is 0
    /// until the exports are first computed.
    revision: u64,
    exports: BTreeMap<NodeId, Vec<Export>>,
}

impl FileServerExports {
    /// Recomputes the exports after volumes or the set of nodes have changed. Returns the nodes
    /// that had exports before or have them now; the caller must wake their control streams.
    pub(crate) fn recompute(&self, state: &State) -> BTreeSet<NodeId> {
        let exports = file_server_exports_by_node(state);
        let mut table = self.0.lock();
        table.revision += 1;
        let previous_exports = std::mem::replace(&mut table.exports, exports);
        previous_exports.into_keys().chain(table.exports.keys().copied()).collect()
    }

    /// Records that a node's address may have changed. Returns the nodes that have exports, since
    /// their lists of allowed clients must be updated.
    pub(crate) fn on_address_change(&self) -> BTreeSet<NodeId> {
        let mut table = self.0.lock();
        if !table.exports.is_empty() {
            table.revision += 1;
        }
        table.exports.keys().copied().collect()
    }

    /// The current revision, and the exports of a node. Computes the exports on first use.
    pub(crate) fn exports_of(&self, node: NodeId, state: &State) -> (u64, Vec<Export>) {
        if self.0.lock().revision == 0 {
            self.recompute(state);
        }
        let table = self.0.lock();
        (table.revision, table.exports.get(&node).cloned().unwrap_or_default())
    }
}
