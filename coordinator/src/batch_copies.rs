//! The item lists and finished batches of batch scoring jobs without `batch.output`
//! (docs/adr/0090). They are stored like evacuated outputs. They do not expire, but are deleted
//! once their job has finished.

use crate::bundles::CopyLabel;
use crate::member::LocalCoordinator;
use crate::raft::AppliedEntry;
use yard_core::event::Event;
use yard_core::state::State;

/// Whether a label is that of an item list or a batch whose job has finished or no longer exists.
pub(crate) fn is_obsolete(state: &State, label: &CopyLabel) -> bool {
    // A job with a later id may exist, and be unknown only because this state is outdated.
    label.is_batch_copy()
        && label.job < state.jobs.next_id()
        && state.jobs.get(label.job).is_none_or(|job| job.finished_at.is_some())
}

/// Whether an entry has changed the state of a batch scoring job that is now finished.
pub(crate) fn has_finished_batch_job(coordinator: &LocalCoordinator, entry: &AppliedEntry) -> bool {
    let mut events = entry.commands.iter().flat_map(|(_, _, result)| &result.events);
    events.any(|event| {
        let Event::JobStateChanged { job, .. } = event else { return false };
        let (_, state) = coordinator.raft.state();
        state
            .jobs
            .get(*job)
            .is_some_and(|job| job.work_queue.is_some() && job.finished_at.is_some())
    })
}

/// Deletes this coordinator's obsolete copies.
pub(crate) async fn delete_obsolete(coordinator: &LocalCoordinator) {
    let store = &coordinator.output_copies;
    let deletion = async {
        let mut labels = store.labels_matching(CopyLabel::is_batch_copy).await?;
        let (_, state) = coordinator.raft.state();
        labels.retain(|label| is_obsolete(&state, label));
        store.remove_copies(labels).await
    };
    if let Err(error) = deletion.await {
        tracing::warn!(%error, "cannot delete the batches of finished batch scoring jobs");
    }
}
