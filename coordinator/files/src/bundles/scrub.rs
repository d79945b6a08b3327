//! The scrub: a slow background pass that verifies all stored bundles, so that damaged data is
//! found, and can be replaced, before it is needed.

use super::bundle_file::{BundleFile, BundleScan, ReadFault};
use super::{BundleError, BundleStore};
use crate::limits::SCRUB_BYTES_PER_SECOND;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// The delay before the first pass, so that it does not slow down the start of the process.
pub(crate) const INITIAL_DELAY: Duration = Duration::from_secs(60);
/// The pause between two passes.
pub(crate) const PASS_PAUSE: Duration = Duration::from_secs(6 * 3_600);
/// The pause after each step, which verifies up to `STEP_BYTES` of one bundle.
pub(crate) const STEP_PAUSE_MS: u64 = 50;
const STEP_BYTES: u64 = SCRUB_BYTES_PER_SECOND * STEP_PAUSE_MS / 1_000;

impl BundleStore {
    /// Verifies all bundles in an endless loop. Damaged job code is discarded, and a damaged output
    /// copy is marked as such.
    pub async fn scrub(&self) {
        sleep(INITIAL_DELAY).await;
        loop {
            if let Err(error) = self.scrub_once().await {
                tracing::warn!(%error, "cannot verify the stored files");
            }
            sleep(PASS_PAUSE).await;
        }
    }

    /// Makes one pass over the bundles that currently exist.
    async fn scrub_once(&self) -> Result<(), BundleError> {
        let list_bundle_numbers = |store: &BundleStore| {
            Ok(store.with_index(|index, _| index.bundles.keys().copied().collect::<Vec<u64>>())?)
        };
        for bundle_number in self.on_blocking_thread(list_bundle_numbers).await? {
            let mut scan = None;
            loop {
                let step_result = self
                    .on_blocking_thread(move |store| store.scrub_step(bundle_number, scan))
                    .await;
                scan = step_result.unwrap_or_else(|error| {
                    tracing::warn!(number = bundle_number, %error, "cannot verify a bundle");
                    None
                });
                sleep(Duration::from_millis(STEP_PAUSE_MS)).await;
                if scan.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Begins or continues the scan of a bundle. Returns `None` if the scan is complete, if it has
    /// found damage, or if the bundle is gone.
    fn scrub_step(
        &self,
        bundle_number: u64,
        scan: Option<BundleScan>,
    ) -> Result<Option<BundleScan>, BundleError> {
        let bundle =
            self.with_index(|index, _| Some(Arc::clone(&index.bundles.get(&bundle_number)?.file)))?;
        let Some(bundle) = bundle else { return Ok(None) };
        let scan = scan.map_or_else(|| BundleScan::begin(Arc::clone(&bundle)), Ok);
        let step_result = scan.and_then(|mut scan| {
            let is_complete = scan.verify_next(STEP_BYTES)?;
            Ok((!is_complete).then_some(scan))
        });
        Ok(self.value_or_handle_damage(&bundle, step_result)?.flatten())
    }
}

/// Verifies a whole bundle without pauses, with blocking I/O.
pub(super) fn verify_bundle(bundle: &Arc<BundleFile>) -> Result<(), ReadFault> {
    let mut scan = BundleScan::begin(Arc::clone(bundle))?;
    while !scan.verify_next(STEP_BYTES)? {}
    Ok(())
}
