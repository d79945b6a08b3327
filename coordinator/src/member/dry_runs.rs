//! Limits the number of concurrent dry runs of the scheduler, for `yard why` and `submit
//! --dry-run`.
//!
//! A dry run may take as long as a whole scheduling round, on a blocking thread. A request waits
//! briefly for a permit, so that simultaneous requests are served but a flood is refused.

use crate::limits::EXPLAINS_MAX;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// How long a dry run waits for a permit.
const TURN: Duration = Duration::from_secs(1);

/// Issues the permits for dry runs.
pub(crate) struct DryRuns(Arc<Semaphore>);

/// The permit for one dry run, released on drop. The thread of the dry run must own it, because the
/// client may disconnect long before the run finishes.
pub(crate) struct DryRun {
    _turn: OwnedSemaphorePermit,
}

/// No permit became available in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("too many concurrent explanations and dry runs (limit: {EXPLAINS_MAX}); try again")]
pub(crate) struct TooManyDryRuns;

impl Default for DryRuns {
    fn default() -> DryRuns {
        DryRuns(Arc::new(Semaphore::new(EXPLAINS_MAX)))
    }
}

impl DryRuns {
    /// Waits for a permit, for at most [`PERMIT_TIMEOUT`].
    pub(crate) async fn enter(&self) -> Result<DryRun, TooManyDryRuns> {
        match timeout(TURN, Arc::clone(&self.0).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(DryRun { _turn: permit }),
            Ok(Err(_)) | Err(_) => Err(TooManyDryRuns),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_few_play_at_a_time() {
        let limiter = DryRuns::default();
        let mut permits = Vec::new();
        for _ in 0..EXPLAINS_MAX {
            permits.push(limiter.enter().await.unwrap());
        }
        assert_eq!(limiter.enter().await.err(), Some(TooManyDryRuns));
        permits.pop();
        assert!(limiter.enter().await.is_ok());
    }
}
