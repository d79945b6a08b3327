//! Renews an attempt's `prepare_timeout` while a large download advances.

use super::StagedAssignment;
use crate::checkpoints::{self, download::Progress};
use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;
use yard_core::checkpoints::CheckpointEvent;

/// The shortest interval at which a download reports that it advances.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_secs(15);

/// Runs a download that updates `progress`.
pub(super) async fn renewing_timeout<T>(
    staged: &StagedAssignment,
    progress: &Progress,
    download: impl Future<Output = T>,
) -> T {
    tokio::select! {
        result = download => result,
        never = report_progress(staged, progress) => match never {},
    }
}

async fn report_progress(staged: &StagedAssignment, progress: &Progress) -> Infallible {
    let timeout = Duration::from_millis(staged.launch.prepare_timeout_ms.unwrap_or(0));
    let (mut total_bytes, mut reported_bytes) = (0, 0);
    loop {
        sleep(PROGRESS_INTERVAL_MIN.max(timeout / 4)).await;
        // A download may have several phases, each with its own total.
        let new_total_bytes = progress.total_bytes.load(Ordering::Relaxed);
        if std::mem::replace(&mut total_bytes, new_total_bytes) != new_total_bytes {
            reported_bytes = 0;
        }
        let done_bytes = progress.done_bytes.load(Ordering::Relaxed);
        if done_bytes > reported_bytes {
            reported_bytes = done_bytes;
            let allocation = staged.shim_input.id.allocation;
            let event = CheckpointEvent::RestoreAdvanced { allocation };
            checkpoints::report(&staged.context.cluster, event).await;
        }
    }
}
