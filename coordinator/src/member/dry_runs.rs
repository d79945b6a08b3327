//! Limits the number of concurrent dry runs of the scheduler. Both `yard why` and `yard submit
//! --dry-run` cause one.
//!
//! A dry run may take as long as a whole scheduling round, on a blocking thread. A request waits
//! briefly for a semaphore permit, so that a few simultaneous requests are served but a flood is
//! refused.

use crate::limits::DRY_RUNS_MAX;
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// How long a dry run waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Issues the permits for dry runs.
pub(crate) struct DryRunLimiter(Arc<Semaphore>);

/// The permit for one dry run, released on drop. The thread of the dry run must own it, because the
/// client may disconnect long before the run finishes.
pub(crate) struct DryRunPermit {
    _permit: OwnedSemaphorePermit,
}

/// No permit became available in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("too many concurrent explanations and dry runs (limit: {DRY_RUNS_MAX}); try again")]
pub(crate) struct TooManyDryRuns;

impl Default for DryRunLimiter {
    fn default() -> DryRunLimiter {
        DryRunLimiter(Arc::new(Semaphore::new(DRY_RUNS_MAX)))
    }
}

impl DryRunLimiter {
    /// Waits for a permit, for at most [`PERMIT_TIMEOUT`].
    pub(crate) async fn acquire(&self) -> Result<DryRunPermit, TooManyDryRuns> {
        match timeout(PERMIT_TIMEOUT, Arc::clone(&self.0).acquire_owned()).await {
            Ok(Ok(permit)) => Ok(DryRunPermit { _permit: permit }),
            Ok(Err(_)) | Err(_) => Err(TooManyDryRuns),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_dry_runs_are_limited() {
        let limiter = DryRunLimiter::default();
        let mut permits = Vec::new();
        for _ in 0..DRY_RUNS_MAX {
            permits.push(limiter.acquire().await.unwrap());
        }
        assert_eq!(limiter.acquire().await.err(), Some(TooManyDryRuns));
        permits.pop();
        assert!(limiter.acquire().await.is_ok());
    }
}
