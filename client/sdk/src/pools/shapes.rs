//! Waits for a provider to check a pool's shapes, and reads the result. For each shape, the
//! provider reports either a description of its resources or an error.

use crate::cluster::Cluster;
use crate::error::Error;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_proto::v1;

/// How long to wait for a connected provider to describe the shapes.
const SHAPE_DESCRIPTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces [`SHAPE_DESCRIPTION_TIMEOUT`] while no provider is connected, since one may be
/// starting.
const PROVIDER_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The time between two requests for the pool.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns whether the provider still has to describe a shape.
#[must_use]
pub fn has_undescribed_shape(pool: &v1::ManagedPool) -> bool {
    let configured_shapes = pool.settings.iter().flat_map(|settings| &settings.shapes);
    configured_shapes.zip(&pool.shapes).any(|(configured_shape, status)| {
        configured_shape.resources.is_none() && status.described.is_none() && status.error.is_none()
    })
}

/// The name of the first shape that the provider cannot describe, with the error. Ignores shapes
/// whose resources an operator has declared.
#[must_use]
pub fn rejected_shape(pool: &v1::ManagedPool) -> Option<(&str, &v1::ProviderError)> {
    let configured_shapes = pool.settings.iter().flat_map(|settings| &settings.shapes);
    configured_shapes
        .zip(&pool.shapes)
        .filter(|(shape, _)| shape.resources.is_none())
        .find_map(|(shape, status)| Some((shape.name.as_str(), status.error.as_ref()?)))
}

/// Returns the pool once its provider has described all shapes, or after a timeout.
///
/// # Errors
/// If a call fails.
pub async fn wait_for_shape_descriptions(
    cluster: &Cluster,
    name: &str,
) -> Result<v1::ManagedPool, Error> {
    let started_at = Instant::now();
    loop {
        let response = cluster.client.pool(v1::GetPoolRequest { pool: name.into() }).await?;
        let pool = response.pool.and_then(|pool| pool.managed).unwrap_or_default();
        let has_connected_provider = pool.instance.is_some();
        let timeout = if has_connected_provider {
            SHAPE_DESCRIPTION_TIMEOUT
        } else {
            PROVIDER_CONNECT_TIMEOUT
        };
        if !has_undescribed_shape(&pool) || started_at.elapsed() >= timeout {
            return Ok(pool);
        }
        sleep(POLL_INTERVAL).await;
    }
}
