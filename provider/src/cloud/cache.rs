//! A value that expires, and that concurrent calls fetch only once.

use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;
use yard_core::provision::ProviderError;

#[derive(Default)]
pub(crate) struct Cache<T>(Mutex<Option<(T, Instant)>>);

impl<T: Clone> Cache<T> {
    /// The value. `fetch` returns a new one with its lifetime.
    pub(crate) async fn get(
        &self,
        fetch: impl Future<Output = Result<(T, Duration), ProviderError>>,
    ) -> Result<T, ProviderError> {
        let mut entry = self.0.lock().await;
        if let Some((value, _)) = entry.as_ref().filter(|(_, until)| Instant::now() < *until) {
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
