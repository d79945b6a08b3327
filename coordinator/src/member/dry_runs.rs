//! Dry runs of the scheduler, to explain jobs and to try them out: how many run beside its own
//! work.
//!
//! Each may take as long as a whole round, on a thread that blocks. What waits for its turn waits
//! for a short while, so that people who ask at the same moment are served, and a flood is not.

use crate::limits::EXPLAINS_MAX;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// How long one waits for its turn.
const TURN: Duration = Duration::from_secs(1);

/// The turns of dry runs.
pub(crate) struct DryRuns(Arc<Semaphore>);

/// The turn of one. It is over when this is dropped, which its thread does: whoever asked may be
/// gone long before.
pub(crate) struct DryRun {
    _turn: OwnedSemaphorePermit,
}

/// There are too many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("too many concurrent explanations and dry runs (limit: {EXPLAINS_MAX}); try again")]
pub(crate) struct TooManyDryRuns;

impl Default for DryRuns {
    fn default() -> DryRuns {
        DryRuns(Arc::new(Semaphore::new(EXPLAINS_MAX)))
    }
}

impl DryRuns {
    /// Waits for a turn, but not for long.
    pub(crate) async fn enter(&self) -> Result<DryRun, TooManyDryRuns> {
        match timeout(TURN, Arc::clone(&self.0).acquire_owned()).await {
            Ok(Ok(turn)) => Ok(DryRun { _turn: turn }),
            Ok(Err(_)) | Err(_) => Err(TooManyDryRuns),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_few_play_at_a_time() {
        let dry_runs = DryRuns::default();
        let mut playing = Vec::new();
        for _ in 0..EXPLAINS_MAX {
            playing.push(dry_runs.enter().await.unwrap());
        }
        assert_eq!(dry_runs.enter().await.err(), Some(TooManyDryRuns));
        playing.pop();
        assert!(dry_runs.enter().await.is_ok());
    }
}
