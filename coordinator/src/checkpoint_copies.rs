//! The durable copies of managed checkpoints (docs/adr/checkpoints.md).
//!
//! Each part of a checkpoint is stored like an evacuated output of the node that wrote it. So it
//! is verified, replicated, backed up and limited by the same mechanism. It differs in one respect:
//! it does not expire, but is deleted once the state no longer lists it. The exception is a *lost*
//! job: one that was submitted after the backup from which the cluster was restored. Its copies
//! expire, as its outputs do. A copy that a restored state has never listed is kept until it is
//! obsolete (docs/adr/backups.md). A shared archive is a copy of its own, which is kept for as long
//! as any part needs it.

use crate::bundles::{BundleError, CopyLabel, EvacuatedCopy};
use crate::member::LocalCoordinator;
use crate::survivors;
use std::collections::BTreeSet;
use yard_core::checkpoints::{Part, PartId, SharedArchiveId};
use yard_core::state::State;

/// The label of the part's shared archive with this hash, or else of its own archive.
pub(crate) fn label_of(id: PartId, part: &Part, hash: &[u8]) -> CopyLabel {
    match part.shared_archives().iter().find(|shared| shared.hash.0 == *hash) {
        Some(shared) => CopyLabel::of_shared_archive(SharedArchiveId::new(id.task, shared.hash)),
        None => CopyLabel::of_checkpoint_part(id, part.origin),
    }
}

/// Whether the label names a checkpoint's archive that the state no longer lists, although its job
/// still exists.
pub(crate) fn is_dropped(state: &State, label: &CopyLabel) -> bool {
    let catalog = &state.checkpoints;
    state.jobs.contains(label.job)
        && (label.checkpoint_part().is_some_and(|id| catalog.part(id).is_none())
            || label.shared_archive().is_some_and(|id| !catalog.lists_shared_archive(id)))
}

/// Deletes this coordinator's copies of dropped checkpoints.
pub(crate) async fn delete_dropped(coordinator: &LocalCoordinator) {
    // A coordinator that is still replaying its log does not know the newest checkpoints.
    if !coordinator.catch_up.is_done() {
        return;
    }
    let store = &coordinator.output_copies;
    let deletion = async {
        // Read the state after the labels. A copy is accepted only while the state lists it. So a
        // copy that a later state lacks has been dropped, and is not merely newer than that state.
        let copies = store.labels_with_times(CopyLabel::is_of_checkpoint).await?;
        let (_, state) = coordinator.raft.state();

        let parts = copies.iter().filter_map(|(label, _)| label.checkpoint_part());
        let once_listed = coordinator.survivors.update_once_listed(&state, parts);
        let mut labels = Vec::new();
        // The shared archives of the parts that are kept although the state does not list them.
        let mut needed_labels = BTreeSet::new();
        for (label, _) in copies {
            let was_listed = label.checkpoint_part().is_some_and(|id| once_listed.contains(&id));
            let is_unneeded = is_dropped(&state, &label)
                && (was_listed || !is_needed_survivor(coordinator, &state, &label).await?);
            if is_unneeded {
                labels.push(label);
            } else if label.checkpoint_part().is_some_and(|id| state.checkpoints.part(id).is_none())
                && let Some(copy) = describe(coordinator, &label).await?
            {
                needed_labels.extend(copy.shared_labels());
            }
        }
        labels.retain(|label| !needed_labels.contains(label));
        store.remove_copies(labels).await
    };
    if let Err(error) = deletion.await {
        tracing::warn!(%error, "cannot delete the copies of old checkpoints");
    }
}

/// Whether a copy that the state does not list is from before a restore, and may be newer than the
/// task's checkpoints.
async fn is_needed_survivor(
    coordinator: &LocalCoordinator,
    state: &State,
    label: &CopyLabel,
) -> Result<bool, BundleError> {
    if coordinator.env.wall_ms() > survivors::expiry_wall_ms(state.incarnation)
        || !label.checkpoint_part().is_some_and(|id| state.may_need_part_from_before_restore(id))
    {
        return Ok(false);
    }
    let record = describe(coordinator, label).await?.and_then(|copy| copy.part_record());
    Ok(!record.is_some_and(|record| state.is_survivor_obsolete(&record)))
}

async fn describe(
    coordinator: &LocalCoordinator,
    label: &CopyLabel,
) -> Result<Option<EvacuatedCopy>, BundleError> {
    let copy = coordinator.output_copies.describe_copy(label.clone()).await?;
    Ok(copy.and_then(|(owner, retention, _)| {
        Some(EvacuatedCopy { label: label.clone(), owner, retention: retention? })
    }))
}
