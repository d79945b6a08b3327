//! Finds the parts of managed checkpoints in an agent's data directory, for an extraction.

use super::directory::ScannedDirectory;
use crate::bundles::CopyLabel;
use std::path::Path;
use yard_core::checkpoints::NodeIndex;
use yard_runtime::digest::hex;

impl ScannedDirectory {
    /// Scans an agent's directory of checkpoint archives. Returns `None` unless that directory has
    /// an intact index. Does blocking I/O.
    #[must_use]
    pub fn scan_node_archives(directory: &Path) -> Option<ScannedDirectory> {
        let bytes = std::fs::read(directory.join(NodeIndex::FILE_NAME)).ok()?;
        let index: NodeIndex = minicbor::decode(&bytes).ok()?;
        let mut scanned = ScannedDirectory::default();
        for record in index.survivors.iter().chain(&index.listed) {
            let hashes = record.archive.hashes();
            let paths: Vec<_> = hashes.map(|hash| directory.join(hex(&hash.0))).collect();
            // The index also lists the replicas that the node has not fetched yet.
            if paths.iter().all(|path| path.exists()) {
                let label = CopyLabel::of_checkpoint_part(record.id, record.origin);
                scanned.node_archives.push((label, paths));
            }
        }
        Some(scanned)
    }
}
