//! Caches a credential, and renews it before it expires.
//!
//! A presigned URL is valid only as long as the credential that signed it. So a credential is
//! renewed after half of its lifetime. A metadata service may return the same credential until a
//! few minutes before its expiry; halving the remaining time then needs only a few requests.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// A node waits only 20 seconds for a coordinator, and should receive the cause of a failure.
const FETCH_TIMEOUT: Duration = Duration::from_secs(16);
/// The pause after a failed fetch, and the shortest one after a successful fetch.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The pause after a failed fetch while the previous credential is still valid.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// No cloud issues credentials for longer.
const LIFETIME_MAX: Duration = Duration::from_secs(48 * 3_600);

/// A value and its lifetime, or the cause of a failure.
pub(super) type Fetched<T> = Result<(T, Duration), String>;

/// A cached credential. Concurrent callers share one fetch.
pub(super) struct Expiring<T> {
    state: Mutex<State<T>>,
    fetch_lock: tokio::sync::Mutex<()>,
}

struct State<T> {
    /// The newest value, and when it expires.
    value: Option<(Arc<T>, Instant)>,
    /// Why there is no valid value.
    problem: String,
    next_fetch_at: Instant,
}

impl<T> Expiring<T> {
    pub(super) fn new() -> Expiring<T> {
        let state = State { value: None, problem: String::new(), next_fetch_at: Instant::now() };
        Expiring { state: Mutex::new(state), fetch_lock: tokio::sync::Mutex::new(()) }
    }

    /// Returns a valid value. Awaits `fetch` only if a renewal is due.
    pub(super) async fn get(
        &self,
        fetch: impl Future<Output = Fetched<T>>,
    ) -> Result<Arc<T>, String> {
        let _guard = match (self.fetch_lock.try_lock(), self.current()) {
            (Ok(guard), _) => guard,
            // A slow renewal must not delay the other callers.
            (Err(_), Ok(value)) => return Ok(value),
            (Err(_), Err(_)) => self.fetch_lock.lock().await,
        };
        let started_at = Instant::now();
        if started_at >= self.state.lock().next_fetch_at {
            let result = timeout(FETCH_TIMEOUT, fetch).await;
            let timed_out = |_| Err("the request for credentials has timed out".into());
            self.record(result.unwrap_or_else(timed_out), started_at);
        }
        self.current()
    }

    fn current(&self) -> Result<Arc<T>, String> {
        let state = self.state.lock();
        let valid = state.value.as_ref().filter(|(_, expires_at)| Instant::now() < *expires_at);
        valid.map(|(value, _)| Arc::clone(value)).ok_or_else(|| state.problem.clone())
    }

    fn record(&self, result: Fetched<T>, started_at: Instant) {
        let now = Instant::now();
        let mut state = self.state.lock();
        let mut pause_max = RENEWAL_RETRY_INTERVAL;
        match result {
            Ok((value, lifetime)) => {
                state.value = Some((Arc::new(value), started_at + lifetime.min(LIFETIME_MAX)));
                state.problem = "the newest credentials have already expired".into();
                pause_max = LIFETIME_MAX;
            }
            Err(cause) => {
                tracing::warn!(cause, "cannot renew the bucket's credentials");
                state.problem = cause;
            }
        }
        let expires_at = state.value.as_ref().map_or(now, |(_, expires_at)| *expires_at);
        let half_of_remaining_time = expires_at.saturating_duration_since(now) / 2;
        state.next_fetch_at = now + half_of_remaining_time.clamp(FETCH_INTERVAL_MIN, pause_max);
    }
}
