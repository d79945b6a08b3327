//! Operator actions on a node's images: `yard image`, and preloading for the pool.

use crate::limits::IMAGE_DOCUMENT_BYTES_MAX;
use crate::reader::ReaderRequest;
use crate::records::ImageRecord;
use crate::source::{Source, file_reader_setup};
use crate::{ImageFailure, ImageManager, ImagePull, RegistryCredentials, Requester, run_blocking};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, UNIX_EPOCH};
use tokio::time::interval;
use yard_agent_base::cache;
use yard_common::image::{Digest, FileImage, Reference, RegistryImage};
use yard_core::launch::PullPolicy;
use yard_core::locality::LocalityKey;

/// The interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest digest prefix that may identify an image, in hex digits.
const DIGEST_PREFIX_DIGITS_MIN: usize = 6;

/// An image on the node.
#[derive(Debug)]
pub struct ImageInfo {
    /// The full reference by which it was pulled.
    pub reference: String,
    /// The digest that the reference resolved to.
    pub digest: String,
    /// The number of its layers.
    pub layer_count: u32,
    /// Its size on disk, including layers that it shares with other images.
    pub size_bytes: u64,
    /// When it was last used, in milliseconds since 1970; 0 if unknown.
    pub last_used_wall_ms: u64,
    /// Whether a job on the node uses it.
    pub is_in_use: bool,
    /// Whether it is on the pool's preload list.
    pub is_preloaded: bool,
}

/// Pulls an image into the node's cache, where any job may use it. The pull belongs to no job, and
/// uses the cluster's credentials for the registry. `report_progress` receives the completed and
/// the total bytes.
pub async fn pull_into_cache(
    images: &Arc<ImageManager>,
    registry_image: RegistryImage,
    credentials: Option<RegistryCredentials>,
    report_progress: impl Fn(u64, u64),
) -> Result<Digest, ImageFailure> {
    let requester = Requester::of_node(credentials, PullPolicy::Always);
    let reference = Reference::Registry(registry_image);
    let mut pull = ImagePull::new(images, reference.clone(), requester).without_assignment();
    let progress = Arc::clone(&pull.progress);
    let mut ticks = interval(REPORT_INTERVAL);
    let mut pulling = std::pin::pin!(async {
        let digest = pull.resolve().await?;
        pull.fetch(digest).await
    });
    let image = loop {
        tokio::select! {
            result = &mut pulling => break result?,
            _ = ticks.tick() => {
                let (completed_bytes, total_bytes) = progress.completed_and_total_bytes();
                report_progress(completed_bytes, total_bytes);
            }
        }
    };
    // A locality key refers to a single cache entry, so the largest layer represents the image.
    let largest_layer_path = images.store.entry_path(&image.largest_layer_key);
    // The locality key of an image file includes the Unix account that read it. This image is from
    // a registry, so its key has none.
    let no_unix_account = "";
    let locality_key = LocalityKey::of_image(&reference, no_unix_account);
    cache::record_locality_key(&images.paths, locality_key, &largest_layer_path)?;
    Ok(image.digest)
}

/// Checks that a registry has an image, with a single request.
///
/// # Errors
/// If the registry lacks the image, rejects the credentials or does not respond.
pub async fn check_registry_has_image(
    images: &Arc<ImageManager>,
    registry_image: &RegistryImage,
    credentials: Option<RegistryCredentials>,
) -> Result<(), ImageFailure> {
    let tag_or_digest =
        registry_image.digest.map_or(registry_image.tag.clone(), |digest| digest.to_string());
    let requester = Requester::of_node(credentials, PullPolicy::Always);
    let source = Source::new(images, Reference::Registry(registry_image.clone()), requester);
    let replies = source
        .request_from_reader(&ReaderRequest::ResolveDigest(
            registry_image.repository.clone(),
            tag_or_digest,
        ))
        .await?;
    replies.read_to_end(IMAGE_DOCUMENT_BYTES_MAX).await.map(drop)
}

/// Checks that an image file exists. The check runs in a helper process (a *reader*), because the
/// file's storage may hang.
///
/// # Errors
/// If the file is missing, or its storage fails.
pub async fn check_image_file_exists(
    images: &ImageManager,
    file: &FileImage,
) -> Result<(), ImageFailure> {
    let no_job_user = None;
    let request = ReaderRequest::CheckFileExists(file.path.clone());
    let replies = images.readers.send_request(&file_reader_setup(no_job_user), &request).await?;
    replies.read_to_end(IMAGE_DOCUMENT_BYTES_MAX).await.map(drop)
}

impl ImageManager {
    /// The records of the images that are completely cached.
    fn complete_records(&self) -> Vec<ImageRecord> {
        let mut records = self.records.read_all();
        records.retain(|record| {
            record.image.cache_keys().iter().all(|key| self.store.is_complete(key))
        });
        records
    }

    /// The cache entries that must not be evicted, since they would be fetched again immediately:
    /// those of preloaded images, and of running pulls without an assignment. Does blocking I/O.
    pub fn protected_entries(&self) -> Vec<PathBuf> {
        // Read the keys of the running pulls first, and then the records. If a pull finishes in
        // between, its record is already written, so its entries are not missed.
        let keys_by_pull: Vec<_> =
            self.unassigned_pull_keys.lock().iter().filter_map(Weak::upgrade).collect();
        let mut keys: Vec<String> =
            keys_by_pull.iter().flat_map(|keys| keys.lock().clone()).collect();
        let preloaded_references = self.preload_list.qualified_references();
        if !preloaded_references.is_empty() {
            let records = self.records.read_all().into_iter();
            let records = records.filter(|record| preloaded_references.contains(&record.reference));
            keys.extend(records.flat_map(|record| record.image.cache_keys()));
        }
        keys.iter().map(|key| self.store.entry_path(key)).collect()
    }

    fn is_preloaded(&self, record: &ImageRecord) -> bool {
        self.preload_list.qualified_references().contains(&record.reference)
    }
}

/// The images that the node has.
pub async fn list_images(
    images: Arc<ImageManager>,
    cache: Arc<cache::CacheManager>,
) -> Result<Vec<ImageInfo>, ImageFailure> {
    run_blocking(move || {
        let keys_in_use = cache::keys_in_use(&images.paths)?;
        let entry_bytes = |key: &String| cache.entry_bytes(&images.store.entry_path(key));
        let describe = |record: ImageRecord| {
            let keys = record.image.cache_keys();
            // The image's first cache entry belongs to it alone, whereas layers may be shared.
            let unshared_key = &keys[0];
            let last_used = images
                .store
                .last_used_at(unshared_key)
                .and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            let image = ImageInfo {
                digest: record.image.digest.to_string(),
                layer_count: u32::try_from(record.image.layer_keys.len()).unwrap_or(u32::MAX),
                size_bytes: keys.iter().map(entry_bytes).sum(),
                last_used_wall_ms: last_used.map_or(0, |since_epoch| since_epoch.as_secs() * 1_000),
                is_in_use: keys_in_use.contains(unshared_key),
                is_preloaded: images.is_preloaded(&record),
                reference: record.reference,
            };
            // Use the reference and the digest as the map key. This sorts the images, and merges
            // the records that one image has for different credentials.
            ((image.reference.clone(), image.digest.clone()), image)
        };
        let infos: BTreeMap<_, _> = images.complete_records().into_iter().map(describe).collect();
        Ok(infos.into_values().collect())
    })
    .await
}

/// Removes an image from the node. `name` is a reference or a digest prefix, and `node_name` is for
/// error messages. Returns the number of bytes freed.
pub async fn remove_image(
    images: Arc<ImageManager>,
    cache: Arc<cache::CacheManager>,
    node_name: String,
    name: String,
) -> Result<u64, ImageFailure> {
    run_blocking(move || {
        let full_reference = name.parse::<Reference>().ok().map(|reference| reference.to_string());
        let digest_prefix = Some(name.trim_start_matches("sha256:"))
            .filter(|digest_prefix| digest_prefix.len() >= DIGEST_PREFIX_DIGITS_MIN);
        let matches_name = |record: &ImageRecord| {
            full_reference.as_ref() == Some(&record.reference)
                || digest_prefix.is_some_and(|digest_prefix| {
                    record.image.digest.hex().starts_with(digest_prefix)
                })
        };
        let (selected_records, other_records): (Vec<_>, Vec<_>) =
            images.complete_records().into_iter().partition(matches_name);
        let keys_in_use = cache::keys_in_use(&images.paths)?;
        if selected_records.is_empty() {
            let message =
                format!("not cached on {node_name}; see `yard image ls --node {node_name}`");
            return Err(ImageFailure::job_error(message));
        }
        // An image's first cache entry belongs to it alone, whereas layers may be shared.
        if selected_records.iter().any(|record| keys_in_use.contains(&record.image.cache_keys()[0]))
        {
            let message = format!("in use by a job on {node_name}; wait for the job to finish");
            return Err(ImageFailure::node_error(message));
        }
        if selected_records.iter().any(|record| images.is_preloaded(record)) {
            let message =
                format!("preloaded by the pool of {node_name}; change the pool's --preload first");
            return Err(ImageFailure::node_error(message));
        }
        let keys_of = |records: &[ImageRecord]| -> BTreeSet<String> {
            records.iter().flat_map(|record| record.image.cache_keys()).collect()
        };
        // An image has one record for each *grantee*: the credentials, workspace or Unix account
        // that was granted access to it.
        selected_records
            .iter()
            .for_each(|record| images.records.remove(&record.reference, &record.grantee));
        let mut freed_bytes = 0;
        let should_continue = || true;
        // The store's background flush rewrites the completion markers of entries. Block that:
        // during a rewrite, an entry appears to be in use, and would not be removed.
        let _marker_guard = images.store.lock_marker_rewrites();
        for key in keys_of(&selected_records).difference(&keys_of(&other_records)) {
            let path = images.store.entry_path(key);
            let bytes = cache.entry_bytes(&path);
            freed_bytes += if cache.evict_if_unused(&path, &should_continue)? { bytes } else { 0 };
        }
        Ok(freed_bytes)
    })
    .await
}
