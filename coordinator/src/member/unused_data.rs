//! Deletes the named data that the state no longer lists (docs/adr/storage.md).

use super::LocalCoordinator;
use crate::stored_trees::owner_of;
use std::collections::BTreeSet;
use std::sync::Arc;
use yard_coordinator_files::bundles::{BundleError, CopyLabel};
use yard_coordinator_files::limits::UNFINISHED_UPLOAD_RETENTION_MS;
use yard_core::state::State;

/// Deletes the copies of named data that no version refers to.
///
/// A copy is stored before its version is committed. So one that this process has never seen in the
/// state stays for as long as an unfinished upload. Storing the same files again renews the time.
#[derive(Default)]
pub(super) struct DataSweeper {
    /// The copies that a version referred to, each with the time at which it was stored.
    once_listed: BTreeSet<(CopyLabel, u64)>,
}

impl DataSweeper {
    pub(super) async fn sweep(&mut self, local: &LocalCoordinator) -> Result<(), BundleError> {
        let copies = local.output_copies.labels_with_times(CopyLabel::is_data).await?;
        self.once_listed.retain(|copy| copies.binary_search(copy).is_ok());
        let (_, state) = local.raft.state();
        let now_wall_ms = local.env.wall_ms();
        let mut unused = BTreeSet::new();
        for copy in copies {
            let is_old = now_wall_ms.saturating_sub(copy.1) > UNFINISHED_UPLOAD_RETENTION_MS;
            if owner_of(&state, &copy.0).is_some() {
                self.once_listed.insert(copy);
            } else if is_old || self.once_listed.contains(&copy) {
                unused.insert(copy);
            }
        }
        if unused.is_empty() {
            return Ok(());
        }
        // The state of a partitioned coordinator may lack a version.
        let Ok(index) = local.read_index.fetch().await else { return Ok(()) };
        let (applied_index, state): (_, Arc<State>) = local.raft.state();
        let should_remove = move |label: &CopyLabel, stored_wall_ms| {
            label.is_data()
                && applied_index >= index
                && owner_of(&state, label).is_none()
                && unused.contains(&(label.clone(), stored_wall_ms))
        };
        local.output_copies.remove_copies_if(should_remove).await
    }
}
