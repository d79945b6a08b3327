//! A cache for a single value with an expiry time. Concurrent callers share one fetch.

use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use yard_core::provision::ProviderError;

/// The cached value, if any, and the instant at which it expires.
#[derive(Default)]
pub(crate) struct Cache<T>(Mutex<Option<(T, Instant)>>);

impl<T: Clone> Cache<T> {
    /// Returns the cached value. If there is none or it has expired, awaits `fetch`, which returns
    /// a new value and its lifetime.
    pub(crate) async fn get_or_fetch(
        &self,
        fetch: impl Future<Output = Result<(T, Duration), ProviderError>>,
    ) -> Result<T, ProviderError> {
        let mut entry = self.0.lock().await;
        if let Some((value, expires_at)) = entry.as_ref()
            && Instant::now() < *expires_at
        {
            return Ok(value.clone());
        }
        let (value, lifetime) = fetch.await?;
        *entry = Some((value.clone(), Instant::now() + lifetime));
        Ok(value)
    }

    pub(crate) async fn clear(&self) {
        *self.0.lock().await = None;
    }
}
