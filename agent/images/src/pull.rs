//! Pulls an image: resolves its reference to a digest, and then fetches its layers and its
//! documents (indexes, manifest and configuration). A *blob* is a layer or a document in the form
//! in which it is downloaded. A `Blob` value describes one, and a cache entry may store its bytes.
//!
//! A *reader* is the helper process that accesses a registry or an image file. A *peer* is another
//! node of the gang. A *record* stores the image that a reference resolved to on this node. It is
//! also a *grant*: it shows that the registry gave one party, the *grantee*, access to that image.

use crate::layer::{self, FetchState, PullProgress};
use crate::limits::IMAGE_DOCUMENT_BYTES_MAX;
use crate::manifest::{self, Blob, Document, ImageConfig, node_architecture};
use crate::pulled::PulledImage;
use crate::reader::ReaderRequest;
use crate::records::ImageRecord;
use crate::source::{BlobRole, Requester, RetryBudget, Source, file_reader_setup};
use crate::unpack::{create_patches, patch_keys};
use crate::{Blame, ImageFailure, ImageManager, run_blocking};
use futures_util::future::try_join_all;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use yard_agent_base::disk;
use yard_agent_sys::UnixIdentity;
use yard_common::image::{Digest, FileImage, Format, Reference, RegistryImage};
use yard_core::agent::AssignmentId;
use yard_core::launch::PullPolicy;
use yard_runtime::digest::Sha256;

/// How many nested indexes may lead to a manifest.
const NESTED_INDEXES_MAX: usize = 3;

/// The pull of one image for one requester.
pub struct ImagePull<'a> {
    source: Source<'a>,
    /// The file that lists the cache entries in use, which protects them from eviction. Only the
    /// pull of an assignment has one.
    claims_file: Option<PathBuf>,
    /// The keys of the cache entries in use. A pull without an assignment has no claims file, so
    /// this list protects its entries from eviction instead.
    claimed_keys: Arc<Mutex<Vec<String>>>,
    pub(crate) progress: Arc<PullProgress>,
    /// For an image file: its size, inode and timestamps, by which changes are detected.
    file_fingerprint: String,
    /// For a squashfs file: the shared state with the file's digest. This field keeps that state
    /// alive until the digest is recorded, so that concurrent pulls do not hash the file again.
    file_hash_state: Option<Arc<FetchState>>,
    /// Whether peers must be bypassed: they are waiting for this node to resolve the image, so they
    /// have nothing to serve yet.
    should_bypass_peers: bool,
    /// The cache keys of the documents that were read so far.
    document_keys: Vec<String>,
    /// Whether the node's copy is used although the registry has not confirmed the requester's
    /// access. If so, no grant of access is recorded.
    is_access_unconfirmed: bool,
    /// Whether this node resolved the reference, rather than another node or an earlier attempt.
    is_resolved_locally: bool,
    /// A note for the user on why the digest may differ from the registry's current one.
    pub note: Option<String>,
}

/// An image's manifest for this node's platform.
struct PlatformManifest {
    /// The digests of the documents below the image's top-level index, ending with this manifest.
    /// Empty if the image has no index.
    nested_digests: Vec<Digest>,
    config: Blob,
    layers: Vec<Blob>,
}

impl ImageManager {
    /// Reads a small file with the permissions of a user.
    pub async fn read_file_as(
        &self,
        identity: Option<&UnixIdentity>,
        path: String,
    ) -> Result<Vec<u8>, ImageFailure> {
        let archive_member = None;
        let request = ReaderRequest::ReadFile(path, archive_member);
        let replies = self.readers.send_request(&file_reader_setup(identity), &request).await?;
        replies.read_to_end(IMAGE_DOCUMENT_BYTES_MAX).await
    }
}

impl<'a> ImagePull<'a> {
    /// The grantees whose access to an image applies to all jobs: the anonymous requester (the
    /// empty name), and the cluster's credentials.
    pub const SHARED_GRANTEE_NAMES: [&'static str; 2] = ["", "cluster"];

    /// Prepares a pull; nothing is fetched yet.
    pub fn new(
        images: &'a Arc<ImageManager>,
        reference: Reference,
        requester: Requester<'a>,
    ) -> ImagePull<'a> {
        let source = Source::new(images, reference, requester);
        let progress = Arc::default();
        ImagePull {
            source,
            claims_file: None,
            claimed_keys: Arc::default(),
            progress,
            file_fingerprint: String::new(),
            file_hash_state: None,
            should_bypass_peers: false,
            document_keys: Vec::new(),
            is_access_unconfirmed: false,
            is_resolved_locally: false,
            note: None,
        }
    }

    /// Makes this the pull of an assignment, which lists the cache entries that it uses in
    /// `claims_file`.
    pub fn for_assignment(self, id: AssignmentId, claims_file: PathBuf) -> ImagePull<'a> {
        let mut pull_progress = self.source.images().progress_by_assignment.lock();
        pull_progress.retain(|_, progress| progress.strong_count() > 0);
        pull_progress.insert(id, Arc::downgrade(&self.progress));
        drop(pull_progress);
        ImagePull { claims_file: Some(claims_file), ..self }
    }

    /// Makes this a pull for an operator or for the pool's preload list. Its finished layers are
    /// protected from eviction while the others download.
    pub(crate) fn without_assignment(self) -> ImagePull<'a> {
        let mut keys_by_pull = self.source.images().unassigned_pull_keys.lock();
        keys_by_pull.retain(|keys| keys.strong_count() > 0);
        keys_by_pull.push(Arc::downgrade(&self.claimed_keys));
        drop(keys_by_pull);
        self
    }

    /// Adds `digest`, which the tag resolved to earlier, to the reference if the node's record for
    /// the tag has another digest. `fetch` stores its record under the reference's text, so it
    /// would otherwise overwrite the tag's newer record with the old digest.
    pub fn pin_digest_if_tag_moved(&mut self, digest: Digest) {
        let has_tag_moved = self.read_record().is_some_and(|record| record.image.digest != digest);
        if has_tag_moved && let Reference::Registry(registry_image) = &mut self.source.reference {
            registry_image.digest = Some(digest);
        }
    }

    /// The node's record of this reference for the requester, if there is one.
    fn read_record(&self) -> Option<ImageRecord> {
        let Source { reference, requester, .. } = &self.source;
        let records = &self.source.images().records;
        let reference = reference.to_string();
        requester.grantee_names().find_map(|name| records.get(&reference, name))
    }

    /// The name under which the grant of access is recorded. If another node resolved the digest,
    /// this requester's own access is unproven. The grant is then recorded only for the job's
    /// workspace, because a grant to an anonymous requester would apply to all jobs.
    fn grantee_to_record(&self, previous_record: Option<&ImageRecord>) -> String {
        let requester = &self.source.requester;
        let has_proven_access = self.is_resolved_locally
            || previous_record.is_some_and(|record| record.grantee == requester.grantee_name);
        requester
            .workspace_grantee_name
            .as_ref()
            .filter(|_| !has_proven_access)
            .unwrap_or(&requester.grantee_name)
            .clone()
    }

    /// Sends a request to the reader, and returns the reply as text.
    async fn request_text(&self, request: &ReaderRequest) -> Result<String, ImageFailure> {
        let bytes = self
            .source
            .request_from_reader(request)
            .await?
            .read_to_end(IMAGE_DOCUMENT_BYTES_MAX)
            .await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn request_digest(&self, request: &ReaderRequest) -> Result<Digest, ImageFailure> {
        let digest = Digest::parse(&self.request_text(request).await?);
        digest.ok_or_else(|| ImageFailure::job_error("the image digest is not SHA-256"))
    }

    /// Resolves the reference to its current digest, with the requester's credentials.
    pub async fn resolve(&mut self) -> Result<Digest, ImageFailure> {
        self.is_resolved_locally = true;
        match self.source.reference.clone() {
            Reference::Registry(registry_image) => self.resolve_in_registry(&registry_image).await,
            Reference::File(file) => self.resolve_file(&file).await,
        }
    }

    /// Replaces `resolve` for a job whose previous attempt ran `previous_digest`. That attempt's
    /// access to the image remains valid, so the registry is contacted only if the node lacks the
    /// image.
    pub async fn resolve_for_later_attempt(
        &mut self,
        previous_digest: Digest,
    ) -> Result<Digest, ImageFailure> {
        let Reference::Registry(registry_image) = self.source.reference.clone() else {
            return self.resolve().await;
        };
        if registry_image.digest.is_some() {
            return Ok(previous_digest);
        }
        let request =
            ReaderRequest::ResolveDigest(registry_image.repository, previous_digest.to_string());
        // Registries delete images that have lost their tag. Any other failure is ignored here, and
        // reported by `fetch`.
        let is_deleted = !self.is_cached(previous_digest).await
            && self
                .request_digest(&request)
                .await
                .is_err_and(|failure| failure.blame == Blame::Job);
        if is_deleted {
            let digest = self.resolve().await?;
            self.note = Some(format!(
                "{previous_digest} of the previous attempt is no longer available; using {digest}"
            ));
            return Ok(digest);
        }
        let note = "keeping the digest of the previous attempt; to resolve the tag for each \
                    attempt, set image.pull: always";
        self.note = Some(note.into());
        Ok(previous_digest)
    }

    /// Call this before `fetch` if the chosen digest is that of the previous attempt, whichever
    /// node resolved it. If the image is cached, the registry does not confirm the access, so no
    /// grant is recorded for other jobs.
    pub async fn reuse_previous_digest(&mut self, digest: Digest) {
        self.is_access_unconfirmed = self.is_cached(digest).await;
        self.pin_digest_if_tag_moved(digest);
    }

    /// Whether the node has all of an image. Contacts neither the registry nor another node.
    async fn is_cached(&self, digest: Digest) -> bool {
        let images = self.source.images();
        let reference = self.source.reference.clone();
        let credentials = None;
        let requester = Requester::of_node(credentials, PullPolicy::Never);
        let mut offline_pull = ImagePull::new(images, reference, requester);
        let Ok(PlatformManifest { config, layers, .. }) = offline_pull.load_manifest(digest).await
        else {
            return false;
        };
        let is_stored = |role, blob: &Blob| {
            images.store.is_complete(&offline_pull.source.cache_key(role, blob.digest))
        };
        is_stored(BlobRole::Config, &config)
            && layers.iter().all(|layer| is_stored(BlobRole::Layer, layer))
    }

    async fn resolve_in_registry(
        &mut self,
        registry_image: &RegistryImage,
    ) -> Result<Digest, ImageFailure> {
        let policy = self.source.requester.pull_policy;
        if policy == PullPolicy::Never
            && let Some(digest) = self.previously_granted_digest(registry_image).await?
        {
            return Ok(digest);
        }
        let tag_or_digest =
            registry_image.digest.map_or(registry_image.tag.clone(), |digest| digest.to_string());
        let request =
            ReaderRequest::ResolveDigest(registry_image.repository.clone(), tag_or_digest);
        let mut retries = RetryBudget::new();
        loop {
            let failure = match self.request_digest(&request).await {
                Ok(digest) => {
                    let digest = registry_image.digest.unwrap_or(digest);
                    return match self.verify_access(registry_image, digest).await {
                        // Docker Hub still resolves tags while its rate limit blocks pulls, so the
                        // access check alone may fail.
                        Err(failure) => {
                            self.fall_back_to_cache(registry_image, &failure).await?.ok_or(failure)
                        }
                        verified => verified,
                    };
                }
                Err(failure) => failure,
            };
            if failure.blame.is_refusal() && policy != PullPolicy::Never {
                // Forget the grant, so that revoked access stays revoked during a registry outage.
                let Source { reference, requester, .. } = &self.source;
                let records = &self.source.images().records;
                requester
                    .grantee_names()
                    .for_each(|grantee| records.remove(&reference.to_string(), grantee));
            } else if let Some(digest) = self.fall_back_to_cache(registry_image, &failure).await? {
                return Ok(digest);
            }
            retries.wait_or_fail(failure).await?;
        }
    }

    /// Falls back to the node's cached copy, if the failure and the pull policy allow that.
    async fn fall_back_to_cache(
        &mut self,
        registry_image: &RegistryImage,
        failure: &ImageFailure,
    ) -> Result<Option<Digest>, ImageFailure> {
        if (failure.blame, self.source.requester.pull_policy)
            != (Blame::Source, PullPolicy::PreferRegistry)
        {
            return Ok(None);
        }
        let cached_digest = self.previously_granted_digest(registry_image).await?;
        self.is_access_unconfirmed = cached_digest.is_some();
        self.note = cached_digest.map(|_| format!("{}; using the node's copy", failure.message));
        Ok(cached_digest)
    }

    /// Verifies, once per set of credentials, that the repository grants access to every blob of an
    /// image. A registry may accept a pushed manifest without checking it, so a manifest could name
    /// another user's private layers that nodes have cached.
    async fn verify_access(
        &mut self,
        registry_image: &RegistryImage,
        digest: Digest,
    ) -> Result<Digest, ImageFailure> {
        if self.read_record().is_some_and(|record| record.image.digest == digest) {
            return Ok(digest);
        }
        self.should_bypass_peers = true;
        let PlatformManifest { nested_digests, config, layers } =
            self.load_manifest(digest).await?;
        self.should_bypass_peers = false;
        let repository = || registry_image.repository.clone();
        let blob_digests =
            layers.iter().chain([&config]).map(|blob| blob.digest.to_string()).collect();
        let manifest_requests = nested_digests.iter().map(|nested_digest| {
            ReaderRequest::ResolveDigest(repository(), nested_digest.to_string())
        });
        let blobs_request =
            ReaderRequest::CheckBlobs(repository(), digest.to_string(), blob_digests);
        for request in manifest_requests.chain([blobs_request]) {
            let mut retries = RetryBudget::new();
            while let Err(failure) = self.request_text(&request).await {
                retries.wait_or_fail(failure).await?;
            }
        }
        Ok(digest)
    }

    /// The digest of a fully cached image for this reference, to which the registry has granted
    /// access: either to this requester, or to credentials that all jobs may use.
    async fn previously_granted_digest(
        &self,
        registry_image: &RegistryImage,
    ) -> Result<Option<Digest>, ImageFailure> {
        let images = Arc::clone(self.source.images());
        let registry_image = registry_image.clone();
        let grantee_names: Vec<String> = self.source.requester.grantee_names().cloned().collect();
        run_blocking(move || {
            let is_granted = |record: &&ImageRecord| {
                let Ok(Reference::Registry(recorded_image)) = record.reference.parse() else {
                    return false;
                };
                let matches_reference = match registry_image.digest {
                    Some(digest) => record.image.digest == digest,
                    None => {
                        recorded_image.digest.is_none() && recorded_image.tag == registry_image.tag
                    }
                };
                matches_reference
                    && (&recorded_image.host, &recorded_image.repository)
                        == (&registry_image.host, &registry_image.repository)
                    && (grantee_names.contains(&record.grantee)
                        || ImagePull::SHARED_GRANTEE_NAMES.contains(&&*record.grantee))
                    && record.image.cache_keys().iter().all(|key| images.store.is_complete(key))
            };
            let records = images.records.read_all();
            // The first name is that of the requester's own credentials, whose record is preferred.
            let best_record = records
                .iter()
                .filter(is_granted)
                .max_by_key(|record| record.grantee == grantee_names[0]);
            Ok(best_record.map(|record| record.image.digest))
        })
        .await
    }

    async fn resolve_file(&mut self, file: &FileImage) -> Result<Digest, ImageFailure> {
        self.file_fingerprint =
            self.request_text(&ReaderRequest::ReadFileFingerprint(file.path.clone())).await?;
        if let Some(record) =
            self.read_record().filter(|record| record.file_fingerprint == self.file_fingerprint)
        {
            return Ok(record.image.digest);
        }
        match file.format {
            Format::Squashfs => {
                // Hash the file only once for all tasks of an array, which start concurrently.
                let hash_key = format!(
                    "{} {} {}",
                    self.source.cache_scope(),
                    self.file_fingerprint,
                    file.path
                );
                let fetch_state = self.source.images().fetch_states.get_or_create(&hash_key);
                self.file_hash_state = Some(Arc::clone(&fetch_state));
                let request = ReaderRequest::HashFile(file.path.clone());
                fetch_state.digest.get_or_try_init(|| self.request_digest(&request)).await.copied()
            }
            Format::DockerArchive => Ok(self.read_archive_image(file).await?.config_blob()?.digest),
            Format::Oci => {
                let index_request =
                    ReaderRequest::ReadFile(file.path.clone(), Some("index.json".into()));
                manifest::select_in_layout(
                    self.request_text(&index_request).await?.as_bytes(),
                    file.name.as_deref(),
                )
            }
        }
    }

    /// Selects the requested image from the `manifest.json` of a `docker save` archive.
    async fn read_archive_image(
        &self,
        file: &FileImage,
    ) -> Result<manifest::ArchiveImage, ImageFailure> {
        let request = ReaderRequest::ReadFile(file.path.clone(), Some("manifest.json".into()));
        manifest::select_in_archive(
            self.request_text(&request).await?.as_bytes(),
            file.name.as_deref(),
        )
    }

    /// Fetches the missing parts of an image that the requester is allowed to use.
    pub async fn fetch(&mut self, digest: Digest) -> Result<PulledImage, ImageFailure> {
        let previous_record = self.read_record();
        let recorded_image = previous_record
            .clone()
            .map(|record| record.image)
            .filter(|image| image.digest == digest);
        // Use the recorded image if `claim_entries` reports none of its entries as missing.
        let image = match recorded_image {
            Some(image) if self.claim_entries(image.cache_keys()).await?.is_empty() => image,
            _ => self.fetch_missing(digest).await?,
        };
        let Source { reference, requester, .. } = &self.source;
        let reference = reference.to_string();
        let grantee = self.grantee_to_record(previous_record.as_ref());
        let record = ImageRecord {
            reference,
            grantee,
            file_fingerprint: self.file_fingerprint.clone(),
            image: image.clone(),
        };
        // If the registry was not contacted, there is no new grant to record.
        let has_contacted_source =
            !self.source.is_registry() || requester.pull_policy != PullPolicy::Never;
        if previous_record.as_ref() != Some(&record)
            && has_contacted_source
            && !self.is_access_unconfirmed
        {
            let images = Arc::clone(self.source.images());
            run_blocking(move || Ok(images.records.put(&record)?)).await?;
        }
        Ok(image)
    }

    async fn fetch_missing(&mut self, digest: Digest) -> Result<PulledImage, ImageFailure> {
        self.document_keys.clear();
        let image = match self.source.reference.clone() {
            Reference::File(file) if file.format == Format::Squashfs => {
                self.unsquash(&file, digest).await?
            }
            Reference::File(file) if file.format == Format::DockerArchive => {
                let archive_image = self.read_archive_image(&file).await?;
                let config_bytes =
                    self.load_document(&archive_image.config_blob()?, BlobRole::Config).await?;
                self.fetch_layers(digest, &config_bytes, archive_image.layer_blobs(&config_bytes)?)
                    .await?
            }
            Reference::File(_) | Reference::Registry(_) => {
                let PlatformManifest { config, layers, .. } = self.load_manifest(digest).await?;
                let config_bytes = self.load_document(&config, BlobRole::Config).await?;
                self.fetch_layers(digest, &config_bytes, layers).await?
            }
        };
        self.source.images().store.flush_in_background(image.cache_keys());
        Ok(image)
    }

    /// Follows indexes to the manifest for this node's platform.
    async fn load_manifest(&mut self, digest: Digest) -> Result<PlatformManifest, ImageFailure> {
        let mut next_document = Blob::from_digest(digest);
        let mut nested_digests = Vec::new();
        for _ in 0..=NESTED_INDEXES_MAX {
            match manifest::parse_document(
                &self.load_document(&next_document, BlobRole::Manifest).await?,
                node_architecture(),
            )? {
                Document::Index(platform_entry) => next_document = platform_entry,
                Document::Manifest { config, layers } => {
                    return Ok(PlatformManifest { nested_digests, config, layers });
                }
            }
            nested_digests.push(next_document.digest);
        }
        Err(ImageFailure::job_error(format!(
            "the image has more than {NESTED_INDEXES_MAX} nested indexes"
        )))
    }

    /// Marks cache entries as in use, which protects them from eviction. Returns the keys of those
    /// that are missing.
    async fn claim_entries(&self, keys: Vec<String>) -> Result<BTreeSet<String>, ImageFailure> {
        let store = self.source.images().store.clone();
        let claims_file = self.claims_file.clone();
        self.claimed_keys.lock().extend(keys.iter().cloned());
        run_blocking(move || {
            if let Some(path) = claims_file {
                let mut file =
                    OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
                file.write_all((keys.join("\n") + "\n").as_bytes())?;
            }
            Ok(keys.into_iter().filter(|key| !store.touch_if_complete(key)).collect())
        })
        .await
    }

    /// Reads a document from the cache, or else fetches and caches it.
    async fn load_document(
        &mut self,
        blob: &Blob,
        role: BlobRole,
    ) -> Result<Vec<u8>, ImageFailure> {
        let images = self.source.images();
        let key = self.source.cache_key(role, blob.digest);
        self.document_keys.push(key.clone());
        let fetch_state = images.fetch_states.get_or_create(&key);
        let _fetch_guard = fetch_state.fetch_lock.lock().await;
        self.claim_entries(vec![key.clone()]).await?;
        if let Some(mut file) = images.store.open_blob(&key) {
            let mut bytes = Vec::new();
            return run_blocking(move || Ok(file.read_to_end(&mut bytes).map(|_| bytes)?)).await;
        }
        let mut retries = RetryBudget::new();
        let bytes = loop {
            match self.fetch_document(blob, role).await {
                Ok(bytes) => break bytes,
                Err(failure) => retries.wait_or_fail(failure).await?,
            }
        };
        let store = images.store.clone();
        run_blocking(move || {
            let entry = store.lock_entry(&key)?;
            let should_keep_old_blob = false;
            entry.clear(should_keep_old_blob)?;
            entry.open_blob()?.write_all(&bytes)?;
            let should_keep_new_blob = true;
            Ok(entry.mark_complete(None, should_keep_new_blob).map(|()| bytes)?)
        })
        .await
    }

    async fn fetch_document(&self, blob: &Blob, role: BlobRole) -> Result<Vec<u8>, ImageFailure> {
        let offset = 0;
        let mut stream = if self.should_bypass_peers {
            self.source.open_without_peer(blob, role, offset).await?
        } else {
            self.source.open(blob, role, offset).await?
        };
        let mut bytes = Vec::new();
        while let Some(data) = self.source.read_next(&mut stream).await? {
            bytes.extend_from_slice(&data);
            if bytes.len() > IMAGE_DOCUMENT_BYTES_MAX {
                let message = format!(
                    "{} exceeds the limit of {IMAGE_DOCUMENT_BYTES_MAX} bytes",
                    blob.digest
                );
                return Err(ImageFailure::job_error(message));
            }
        }
        let mut hash = Sha256::default();
        hash.update(&bytes);
        if Digest(hash.finish()) == blob.digest {
            return Ok(bytes);
        }
        let message = format!("the content of {} does not match its digest", blob.digest);
        self.source.disable_peer(&message);
        Err(ImageFailure {
            blame: if self.source.is_registry() { Blame::Source } else { Blame::Job },
            message,
        })
    }

    /// Fetches the missing layers of an image, and creates their patch layers.
    async fn fetch_layers(
        &mut self,
        digest: Digest,
        config_bytes: &[u8],
        mut blobs: Vec<Blob>,
    ) -> Result<PulledImage, ImageFailure> {
        let source = &self.source;
        let config = manifest::parse_config(config_bytes, node_architecture())?;
        // overlayfs rejects duplicate directories. If a layer is repeated, keep only its topmost
        // copy, which hides the lower ones.
        let mut seen_digests = BTreeSet::new();
        blobs.reverse();
        blobs.retain(|blob| seen_digests.insert(blob.digest));
        blobs.reverse();
        let key_of = |blob: &Blob| source.cache_key(BlobRole::Layer, blob.digest);
        let layer_keys: Vec<String> = blobs.iter().map(key_of).collect();
        let largest_layer = blobs.iter().zip(&layer_keys).rev().max_by_key(|(blob, _)| blob.size);
        let largest_layer_key = largest_layer.map(|(_, key)| key.clone()).unwrap_or_default();
        let missing_keys = self.claim_entries(layer_keys.clone()).await?;
        let sum_sizes =
            |blobs: &[Blob]| blobs.iter().filter_map(|blob| blob.size).fold(0, u64::saturating_add);
        let total_bytes = sum_sizes(&blobs);
        blobs.retain(|blob| missing_keys.contains(&key_of(blob)));
        // Start with the largest layer, which determines when the pull finishes.
        blobs.sort_by_key(|blob| std::cmp::Reverse(blob.size));
        let fetch_state_of =
            |blob: &Blob| source.images().fetch_states.get_or_create(&key_of(blob));
        let fetch_states: Vec<_> = blobs.iter().map(fetch_state_of).collect();
        // A `docker save` archive does not list the sizes of its layers. The archive's own size,
        // the first field of `file_fingerprint`, is a close estimate of their sum.
        let file_size = self.file_fingerprint.split(' ').next().and_then(|size| size.parse().ok());
        let cached_bytes = total_bytes.saturating_sub(sum_sizes(&blobs));
        self.progress.start_tracking(
            file_size.filter(|_| total_bytes == 0).unwrap_or(total_bytes),
            cached_bytes,
            fetch_states.clone(),
        );
        let fetches = blobs
            .iter()
            .zip(&fetch_states)
            .map(|(blob, fetch_state)| layer::fetch_layer(source, blob, fetch_state));
        try_join_all(fetches).await?;
        self.claim_entries(patch_keys(&layer_keys)).await?;
        let store = source.images().store.clone();
        let keys = layer_keys.clone();
        let patched_mount_keys = Some(run_blocking(move || create_patches(&store, &keys)).await?);
        let document_keys = std::mem::take(&mut self.document_keys);
        Ok(PulledImage {
            digest,
            layer_keys,
            document_keys,
            config,
            is_squashfs: false,
            largest_layer_key,
            patched_mount_keys,
        })
    }

    /// Unpacks a squashfs as the job's user, so that neither the kernel nor a process running as
    /// root parses a user's file.
    async fn unsquash(
        &self,
        file: &FileImage,
        digest: Digest,
    ) -> Result<PulledImage, ImageFailure> {
        let images = self.source.images();
        let key = self.source.cache_key(BlobRole::Layer, digest);
        let fetch_state = images.fetch_states.get_or_create(&key);
        let _fetch_guard = fetch_state.fetch_lock.lock().await;
        self.claim_entries(vec![key.clone()]).await?;
        let store = images.store.clone();
        let entry_key = key.clone();
        let identity = self.source.requester.identity.as_ref();
        let (uid, gid) = identity.map(|identity| (identity.uid, identity.gid)).unzip();
        let should_keep_blob = false;
        let prepare = move || {
            // Check under the lock before clearing the entry: running jobs may have it mounted.
            let entry = store.lock_entry(&entry_key)?;
            if entry.is_complete() {
                return Ok(None);
            }
            let unpack_directory =
                entry.clear(should_keep_blob).and_then(|()| entry.create_unpack_directory())?;
            std::os::unix::fs::chown(&unpack_directory, uid, gid)?;
            Ok(Some((entry, unpack_directory)))
        };
        if let Some((entry, unpack_directory)) = run_blocking(prepare).await? {
            let unpack_result = self.unsquash_into(file, &unpack_directory).await;
            let finish = move || match unpack_result {
                Ok(()) => Ok(entry.mark_complete(Some(&unpack_directory), should_keep_blob)?),
                Err(failure) => {
                    entry.discard();
                    Err(failure)
                }
            };
            run_blocking(finish).await?;
        }
        Ok(PulledImage {
            digest,
            layer_keys: vec![key.clone()],
            document_keys: Vec::new(),
            config: ImageConfig::default(),
            is_squashfs: true,
            largest_layer_key: key,
            patched_mount_keys: None,
        })
    }

    async fn unsquash_into(
        &self,
        file: &FileImage,
        unpack_directory: &std::path::Path,
    ) -> Result<(), ImageFailure> {
        let readers = &self.source.images().readers;
        let request = ReaderRequest::Unsquash(file.path.clone());
        let mut replies = readers
            .send_request_in_directory(
                unpack_directory,
                self.source.reader_setup().await?,
                &request,
            )
            .await?;
        while replies.next_bytes().await?.is_some() {
            if disk::detect_shortage(unpack_directory).is_some() {
                return Err(io::Error::from_raw_os_error(nix::libc::ENOSPC).into());
            }
        }
        // Check that the file is unchanged, or its contents would be cached under the wrong digest.
        if self.request_text(&ReaderRequest::ReadFileFingerprint(file.path.clone())).await?
            == self.file_fingerprint
        {
            Ok(())
        } else {
            Err(ImageFailure::source_error("the image file changed while it was being read"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ImageSettings;
    use serde_json::json;
    use yard_agent_base::cgroup::CgroupSupport;
    use yard_agent_base::paths::Paths;

    const MANIFEST_DIGEST: Digest = Digest([1; 32]);

    /// A pull for a job without credentials.
    fn anonymous_pull<'a>(
        images: &'a Arc<ImageManager>,
        workspace: &str,
        policy: PullPolicy,
    ) -> ImagePull<'a> {
        let requester = Requester {
            workspace_grantee_name: Some(workspace.into()),
            ..Requester::of_node(None, policy)
        };
        ImagePull::new(images, "registry.example/app:1".parse().unwrap(), requester)
    }

    /// Stores all parts of the image, as if another node of the gang had sent them.
    fn store_image_from_peer(source: &Source<'_>) {
        let config = Digest([2; 32]);
        let layer = Digest([3; 32]);
        let descriptor = |digest: Digest| json!({"digest": digest.to_string(), "size": 1});
        for (role, digest, content) in [
            (
                BlobRole::Manifest,
                MANIFEST_DIGEST,
                json!({"config": descriptor(config), "layers": [descriptor(layer)]}),
            ),
            (BlobRole::Config, config, json!({"os": "linux", "architecture": node_architecture()})),
            (BlobRole::Layer, layer, json!({})),
        ] {
            let entry = source.images().store.lock_entry(&source.cache_key(role, digest)).unwrap();
            entry.open_blob().unwrap().write_all(content.to_string().as_bytes()).unwrap();
            let should_keep_blob = true;
            entry
                .mark_complete(Some(&entry.create_unpack_directory().unwrap()), should_keep_blob)
                .unwrap();
        }
    }

    #[tokio::test]
    async fn an_image_that_another_node_has_resolved_is_granted_only_to_the_jobs_workspace() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let program = directory.path().join("absent");
        let images =
            ImageManager::new(&paths, program, ImageSettings::default(), CgroupSupport::none());
        let mut gang_pull = anonymous_pull(&images, "vision", PullPolicy::PreferRegistry);
        store_image_from_peer(&gang_pull.source);
        gang_pull.fetch(MANIFEST_DIGEST).await.unwrap();
        assert_eq!(
            anonymous_pull(&images, "vision", PullPolicy::Never).resolve().await.unwrap(),
            MANIFEST_DIGEST
        );
        let failure =
            anonymous_pull(&images, "speech", PullPolicy::Never).resolve().await.unwrap_err();
        assert!(failure.message.contains("image.pull is never"), "{}", failure.message);
    }
}
