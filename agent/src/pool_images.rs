//! Preloads the images that the node's pool lists, checks the pool's default image, and reports the
//! results.

use crate::cluster::Cluster;
use crate::node_images::{pull_shared_image, shared_credentials};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use yard_agent_images::{self as images, Blame, ImageFailure, ImageManager};
use yard_agent_sys::wall_ms;
use yard_common::condition::ConditionKind;
use yard_common::image::Reference;
use yard_common::limits::CONDITION_BYTES_MAX;
use yard_proto::v1;
use yard_runtime::backoff::Backoff;
use yard_runtime::shutdown::CancellationToken;

/// The `tracing` target. It differs from the module path so that existing log filters keep
/// matching.
const LOG_TARGET: &str = "yard_agent::images::operator";
/// How often the tags of the pool's images are resolved again, in milliseconds.
const REFRESH_INTERVAL_MS: u64 = 600_000;
/// The delay before the first retry after a failure, in milliseconds.
const FIRST_RETRY_DELAY_MS: u64 = 5_000;
/// How often the default image is checked if it is a local file, in milliseconds.
const FILE_CHECK_INTERVAL_MS: u64 = 30_000;

/// Preloads and checks the images of the pool.
pub(crate) struct PoolImagePreloader {
    pub(crate) images: Arc<ImageManager>,
    pub(crate) cluster: Arc<Cluster>,
    /// The last result for each image.
    pub(crate) results_tx: watch::Sender<Vec<v1::PoolImageCheck>>,
}

/// One health condition for each failed check. The node accepts jobs despite these conditions.
pub(crate) fn health_conditions(results: &[v1::PoolImageCheck]) -> Vec<v1::HealthCondition> {
    // An unusable image is reported like a missing path, whatever the cause.
    let kind = ConditionKind::MissingPath;
    let to_condition = |result: &v1::PoolImageCheck| v1::HealthCondition {
        kind: v1::ConditionKind::from(kind).into(),
        // `bars` is the API's name for the kind of work that the condition blocks.
        bars: v1::Bars::from(kind.block_scope()).into(),
        since_wall_ms: result.since_wall_ms,
        why: format!("the pool's image {}: {}", result.reference, result.problem),
        ..v1::HealthCondition::default()
    };
    results.iter().filter(|result| !result.problem.is_empty()).map(to_condition).collect()
}

impl PoolImagePreloader {
    /// Runs until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut preload_rx = self.images.watch_preload_list();
        let mut default_image_rx = self.images.watch_default_image();
        loop {
            let preload_list = preload_rx.borrow_and_update().clone().unwrap_or_default();
            let default_image = default_image_rx.borrow_and_update().clone();
            self.results_tx.send_modify(|results| {
                results.retain(|result| {
                    result.reference == default_image || preload_list.contains(&result.reference)
                });
            });
            // A preloaded image needs no separate check, since the pull checks it.
            let should_check_default =
                !default_image.is_empty() && !preload_list.contains(&default_image);
            tokio::select! {
                () = stop.cancelled() => return,
                _ = preload_rx.changed() => {}
                _ = default_image_rx.changed() => {}
                () = self.preload_periodically(&preload_list) => {}
                () = self.check_periodically(&default_image), if should_check_default => {}
            }
        }
    }

    /// Pulls the images periodically. Never returns.
    async fn preload_periodically(&self, references: &[String]) {
        let mut backoff = Backoff::new(FIRST_RETRY_DELAY_MS, REFRESH_INTERVAL_MS);
        loop {
            let mut are_all_pulled = true;
            for image in references {
                let ignore_progress = |_, _| {};
                let pull_result =
                    pull_shared_image(&self.images, &self.cluster, image, ignore_progress).await;
                are_all_pulled &= pull_result.is_ok();
                self.publish_result(image, pull_result.err());
            }
            sleep(advance_backoff(&mut backoff, are_all_pulled)).await;
        }
    }

    /// Checks the image periodically. Never returns.
    async fn check_periodically(&self, image: &str) {
        let mut backoff = Backoff::new(FIRST_RETRY_DELAY_MS, REFRESH_INTERVAL_MS);
        let Ok(reference) = image.parse::<Reference>() else { return std::future::pending().await };
        loop {
            let check_result = self.check_image(&reference).await;
            let delay = match reference {
                Reference::File(_) => Duration::from_millis(FILE_CHECK_INTERVAL_MS),
                Reference::Registry(_) => advance_backoff(&mut backoff, check_result.is_ok()),
            };
            self.publish_result(image, check_result.err());
            sleep(delay).await;
        }
    }

    async fn check_image(&self, reference: &Reference) -> Result<(), ImageFailure> {
        let registry_image = match reference {
            Reference::File(file) => {
                return images::check_image_file_exists(&self.images, file).await;
            }
            Reference::Registry(registry_image) => registry_image,
        };
        let credentials = shared_credentials(&self.images, &self.cluster, registry_image).await?;
        match images::check_registry_has_image(&self.images, registry_image, credentials).await {
            // The credentials that all workspaces share were refused, but the workspaces that use
            // the pool may have access through their own credential helpers.
            Err(ImageFailure { blame: Blame::Credentials, .. })
                if self.images.settings.has_helper(registry_image) =>
            {
                Ok(())
            }
            result => result,
        }
    }

    /// Publishes the result for an image, if it has changed.
    fn publish_result(&self, image: &str, failure: Option<ImageFailure>) {
        let mut problem = failure.map(|failure| failure.message).unwrap_or_default();
        problem.truncate(problem.floor_char_boundary(CONDITION_BYTES_MAX));
        self.results_tx.send_if_modified(|results| {
            if results.iter().any(|result| result.reference == image && result.problem == problem) {
                return false;
            }
            if !problem.is_empty() {
                tracing::warn!(target: LOG_TARGET, image, problem, "unusable pool image");
            }
            results.retain(|result| result.reference != image);
            let reference = image.to_string();
            let since_wall_ms = wall_ms();
            results.push(v1::PoolImageCheck { reference, problem, since_wall_ms });
            true
        });
    }
}

/// Returns the delay before the next request to a registry, and updates the backoff.
fn advance_backoff(backoff: &mut Backoff, has_succeeded: bool) -> Duration {
    if has_succeeded {
        backoff.reset();
        return Duration::from_millis(REFRESH_INTERVAL_MS);
    }
    backoff.next_delay(rand::random())
}
