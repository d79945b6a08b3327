//! The Tokio task that writes changed attempt records to the attempt journal.

use super::LocalCoordinator;
use crate::attempts::journal::AttemptJournal;
use crate::env::run_blocking;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How often changes are written. A record that changes several times within one interval is
/// written once.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Writes changed records until `stop` is cancelled, and then one last time.
pub(crate) async fn run(
    coordinator: Arc<LocalCoordinator>,
    mut journal: AttemptJournal,
    stop: CancellationToken,
) {
    loop {
        let is_stopping = tokio::select! {
            () = stop.cancelled() => true,
            () = sleep(WRITE_INTERVAL) => false,
        };
        let changed_records = coordinator.attempts.take_changed();
        if !changed_records.is_empty() {
            let coordinator_for_thread = Arc::clone(&coordinator);
            // The journal moves to the blocking thread, which returns it with the result.
            let write_records = move || {
                let all_records = || coordinator_for_thread.attempts.all_entries();
                let result = journal.write_changes(&changed_records, all_records);
                Ok::<_, io::Error>((journal, result))
            };
            let Ok((returned_journal, result)) =
                run_blocking(&*coordinator.env, write_records).await
            else {
                return;
            };
            journal = returned_journal;
            if let Err(error) = result {
                tracing::debug!(%error, "cannot write the attempt journal");
            }
        }
        if is_stopping {
            return;
        }
    }
}
