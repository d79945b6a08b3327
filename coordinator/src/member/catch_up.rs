//! Tracks whether this coordinator has caught up with the cluster since it started.
//!
//! **Invariant.** A coordinator starts with the state of its last snapshot, or with none, and
//! already accepts calls while it applies its log. Until it has applied every write that was
//! acknowledged before its start, its state may lack a valid caller's record. So during that time,
//! it does not reject a caller as unknown, but returns a retryable error. Once it has caught up, it
//! counts as caught up forever. If it lags later, `api/auth/denials.rs` protects the callers that
//! were added since.

use super::LocalCoordinator;
use std::sync::Arc;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use yard_runtime::backoff::Backoff;

/// Whether this coordinator has applied every write that was acknowledged before it started.
pub(crate) struct CatchUp {
    done_tx: watch::Sender<bool>,
}

impl Default for CatchUp {
    fn default() -> CatchUp {
        CatchUp { done_tx: watch::Sender::new(false) }
    }
}

impl CatchUp {
    /// Whether the coordinator has caught up.
    pub(crate) fn is_done(&self) -> bool {
        *self.done_tx.borrow()
    }

    /// A receiver whose value becomes true when the coordinator has caught up.
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        self.done_tx.subscribe()
    }
}

/// Waits until the coordinator has caught up, records that, and then idles until `stop` is
/// cancelled.
pub(crate) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let catch_up = async {
        let delay_ms_min = 10;
        let delay_ms_max = 500;
        let mut backoff = Backoff::new(delay_ms_min, delay_ms_max);
        loop {
            match coordinator.read_index.fetch().await {
                Ok(read_index) => {
                    // Wait until the entry at the read index is not only applied, but also
                    // dispatched to the consumers of the state, such as the lease grantor. An entry
                    // is added to `recent_events` only after those consumers have received it.
                    let mut dispatched_index_rx =
                        coordinator.recent_events.subscribe_to_last_index();
                    let result =
                        dispatched_index_rx.wait_for(|dispatched| *dispatched >= read_index).await;
                    return result.is_ok();
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot determine the cluster's commit index yet")
                }
            }
            tokio::time::sleep(backoff.next_delay(coordinator.env.random())).await;
        }
    };
    let is_caught_up = tokio::select! {
        () = stop.cancelled() => false,
        is_caught_up = catch_up => is_caught_up,
    };
    if is_caught_up {
        tracing::info!(member = %coordinator.id, "coordinator is up to date");
        coordinator.catch_up.done_tx.send_replace(true);
    }
    // Returning early would stop the coordinator, which treats a finished Tokio task as a failure.
    stop.cancelled().await;
}
