//! Paces the reopening of a stream that the server accepts and then closes without data, as it does
//! while a node's request limit is reached.

use crate::error::describe_status;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

/// The delay after each consecutive failure except the first.
const REOPEN_DELAY: Duration = Duration::from_millis(500);
/// The number of consecutive failures at which the caller is notified.
const FAILURES_BEFORE_NOTIFYING: u32 = 3;

/// Counts the failures of a stream since it last delivered data, and delays its reopening.
#[derive(Debug)]
pub(crate) struct ReopenPacer {
    /// Notifies the caller that the stream is delayed. Called with the reason when the consecutive
    /// failures reach [`FAILURES_BEFORE_NOTIFYING`].
    pub(crate) on_repeated_failure: fn(&str),
    consecutive_failures: u32,
    /// The earliest time at which the stream may be reopened, if there is a delay.
    reopen_at: Option<Instant>,
}

impl ReopenPacer {
    pub(crate) fn new(on_repeated_failure: fn(&str)) -> ReopenPacer {
        ReopenPacer { on_repeated_failure, consecutive_failures: 0, reopen_at: None }
    }

    /// Records that the stream has delivered data.
    pub(crate) fn record_success(&mut self) {
        self.consecutive_failures = 0;
    }

    /// Records a failure. The first one causes no delay, since it is normal when a coordinator
    /// stops.
    pub(crate) fn record_failure(&mut self, status: &Status) {
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        self.reopen_at = (self.consecutive_failures > 1).then(|| Instant::now() + REOPEN_DELAY);
        if self.consecutive_failures == FAILURES_BEFORE_NOTIFYING {
            (self.on_repeated_failure)(&describe_status(status));
        }
    }

    /// Waits until the stream may be opened again.
    pub(crate) async fn wait(&self) {
        if let Some(reopen_at) = self.reopen_at {
            sleep_until(reopen_at).await;
        }
    }
}
