//! The durable copies of managed checkpoints (docs/adr/0088).
//!
//! Each part of a checkpoint is stored like an evacuated output of the node that wrote it. So it
//! is verified, replicated, backed up and limited by the same mechanism. It differs in one respect:
//! it does not expire, but is deleted once the state no longer lists it.

use crate::bundles::CopyLabel;
use crate::member::LocalCoordinator;
use yard_core::state::State;

/// Whether a label is that of a part whose checkpoint an existing job has dropped. The copies of
/// absent jobs are left to `member::removed_jobs`, which knows about restores.
pub(crate) fn is_dropped(state: &State, label: &CopyLabel) -> bool {
    state.jobs.contains(label.job)
        && label.checkpoint_part().is_some_and(|id| state.checkpoints.part(id).is_none())
}

/// Deletes this coordinator's copies of dropped checkpoints.
pub(crate) async fn delete_dropped(coordinator: &LocalCoordinator) {
    // A coordinator that is still replaying its log does not know the newest checkpoints.
    if !coordinator.catch_up.is_done() {
        return;
    }
    let store = &coordinator.output_copies;
    let deletion = async {
        // Read the state after the labels. A copy is accepted only while the state lists it, so a
        // later state cannot lack it for being outdated.
        let mut labels = store.checkpoint_labels().await?;
        let (_, state) = coordinator.raft.state();
        labels.retain(|label| is_dropped(&state, label));
        store.remove_copies(labels).await
    };
    if let Err(error) = deletion.await {
        tracing::warn!(%error, "cannot delete the copies of old checkpoints");
    }
}
