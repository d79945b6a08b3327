//! Paces the reopening of a stream that the server accepts and then closes without data, as it does
//! while a node's request limit is reached.

use crate::error::cause_of;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

/// The delay after each consecutive failure except the first.
const PAUSE: Duration = Duration::from_millis(500);

/// Counts the failures of a stream since it last delivered data, and delays its reopening.
#[derive(Debug)]
pub(crate) struct Reopen {
    /// Receives the reason at the third consecutive failure.
    pub(crate) on_wait: fn(&str),
    failures: u32,
    /// The earliest time at which the stream may be reopened, if there is a delay.
    at: Option<Instant>,
}

impl Reopen {
    pub(crate) fn new(on_wait: fn(&str)) -> Reopen {
        Reopen { on_wait, failures: 0, at: None }
    }

    /// Records that the stream has delivered data.
    pub(crate) fn succeeded(&mut self) {
        self.failures = 0;
    }

    /// Records a failure. A single one is normal when a coordinator stops.
    pub(crate) fn failed(&mut self, status: &Status) {
        self.failures = self.failures.saturating_add(1);
        self.at = (self.failures > 1).then(|| Instant::now() + PAUSE);
        if self.failures == 3 {
            (self.on_wait)(&cause_of(status));
        }
    }

    /// Waits until the stream may be opened again.
    pub(crate) async fn wait(&self) {
        if let Some(reopen_at) = self.at {
            sleep_until(reopen_at).await;
        }
    }
}
