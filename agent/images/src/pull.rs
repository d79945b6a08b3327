//! Pulls an image: resolves its reference to a digest, and then fetches its documents and layers.

use crate::layer::{self, PullProgress, Slot};
use crate::limits::IMAGE_DOCUMENT_BYTES_MAX;
use crate::manifest::{self, Blob, Config, Document, architecture};
use crate::pulled::Pulled;
use crate::reader::Request;
use crate::records::Record;
use crate::source::{Part, Requester, RetryBudget, Source, as_user};
use crate::unpack::{patch_keys, patch_layers};
use crate::{Blame, Failure, Images, blocking, lock};
use futures_util::future::try_join_all;
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use yard_agent_base::disk;
use yard_agent_sys::Identity;
use yard_common::image::{Digest, Format, Local, Reference, Remote};
use yard_core::agent::AssignmentId;
use yard_core::launch::Pull as Policy;
use yard_runtime::digest::Sha256;

/// How many nested indexes may lead to a manifest.
const INDEXES_MAX: usize = 3;

/// One request for an image.
pub struct Pull<'a> {
    source: Source<'a>,
    /// The file that lists the cache entries in use, which protects them from eviction. Only the
    /// pull of an assignment has one.
    claims: Option<PathBuf>,
    /// The same list in memory, for a pull without an assignment.
    held: Arc<Mutex<Vec<String>>>,
    pub(crate) progress: Arc<PullProgress>,
    /// For an image file: its size, inode and timestamps, by which changes are detected.
    stamp: String,
    /// Keeps the digest of the image file available to concurrent pulls until it is recorded.
    hashed: Option<Arc<Slot>>,
    /// Whether peers must be bypassed: they are waiting for this node to resolve the image, so they
    /// have nothing to serve yet.
    bypass_peers: bool,
    /// The cache keys of the documents that were read so far.
    documents: Vec<String>,
    /// Whether the node's copy is used without the registry's confirmation, so that no grant is
    /// recorded.
    is_unconfirmed: bool,
    /// Whether this node resolved the reference, rather than another node or an earlier attempt.
    is_resolved: bool,
    /// A note for the user on why the digest may differ from the registry's current one.
    pub note: Option<String>,
}

impl Images {
    /// Reads a small file with the permissions of a user.
    pub async fn read_as(
        &self,
        identity: Option<&Identity>,
        path: String,
    ) -> Result<Vec<u8>, Failure> {
        let answer = self.readers.ask(&as_user(identity), &Request::File(path, None)).await?;
        answer.read_to_end(IMAGE_DOCUMENT_BYTES_MAX).await
    }
}

impl<'a> Pull<'a> {
    /// The login names in records that all jobs may use: the anonymous one, and the cluster's.
    pub const SHARED_LOGIN_NAMES: [&'static str; 2] = ["", "cluster"];

    /// Prepares a pull; nothing is fetched yet.
    pub fn new(
        images: &'a Arc<Images>,
        reference: Reference,
        requester: Requester<'a>,
    ) -> Pull<'a> {
        let source = Source::new(images, reference, requester);
        let progress = Arc::default();
        Pull {
            source,
            claims: None,
            held: Arc::default(),
            progress,
            stamp: String::new(),
            hashed: None,
            bypass_peers: false,
            documents: Vec::new(),
            is_unconfirmed: false,
            is_resolved: false,
            note: None,
        }
    }

    /// Makes this the pull of an assignment, which lists the entries that it uses in the file
    /// `claims`.
    pub fn for_assignment(self, id: AssignmentId, claims: PathBuf) -> Pull<'a> {
        let mut pull_progress = lock(&self.source.images().pull_progress);
        pull_progress.retain(|_, progress| progress.strong_count() > 0);
        pull_progress.insert(id, Arc::downgrade(&self.progress));
        drop(pull_progress);
        Pull { claims: Some(claims), ..self }
    }

    /// Makes this a pull for an operator or a pool. Its first layers are protected from eviction
    /// while the others download.
    pub(crate) fn of_node(self) -> Pull<'a> {
        let mut pulls = lock(&self.source.images().held);
        pulls.retain(|held| held.strong_count() > 0);
        pulls.push(Arc::downgrade(&self.held));
        drop(pulls);
        self
    }

    /// Pins the pull to a digest that the reference resolved to earlier, so that it does not
    /// overwrite a newer record for the tag.
    pub fn pin_digest(&mut self, digest: Digest) {
        let has_moved = self.record().is_some_and(|record| record.image.digest != digest);
        if let (true, Reference::Registry(remote)) = (has_moved, &mut self.source.reference) {
            remote.digest = Some(digest);
        }
    }

    fn record(&self) -> Option<Record> {
        let Source { reference, requester, .. } = &self.source;
        let records = &self.source.images().records;
        let reference = reference.to_string();
        requester.names().find_map(|name| records.get(&reference, name))
    }

    /// The name under which the grant is recorded. A digest from another node proves nothing about
    /// this node's login, which may be anonymous and so stand for all jobs.
    fn grantee(&self, before: Option<&Record>) -> String {
        let requester = &self.source.requester;
        let has_access =
            self.is_resolved || before.is_some_and(|record| record.allowed == requester.name);
        requester.workspace.as_ref().filter(|_| !has_access).unwrap_or(&requester.name).clone()
    }

    async fn request_text(&self, request: &Request) -> Result<String, Failure> {
        let bytes = self.source.ask(request).await?.read_to_end(IMAGE_DOCUMENT_BYTES_MAX).await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    async fn digest(&self, request: &Request) -> Result<Digest, Failure> {
        let digest = Digest::parse(&self.request_text(request).await?);
        digest.ok_or_else(|| Failure::of_job("the image digest is not SHA-256"))
    }

    /// Resolves the reference to its current digest, with the requester's credentials.
    pub async fn resolve(&mut self) -> Result<Digest, Failure> {
        self.is_resolved = true;
        match self.source.reference.clone() {
            Reference::Registry(remote) => self.resolve_remote(&remote).await,
            Reference::File(file) => self.resolve_file(&file).await,
        }
    }

    /// The digest for a later attempt of a job, to which the registry granted `earlier`. That grant
    /// remains valid: the registry is contacted only if the node lacks the image.
    pub async fn resume(&mut self, earlier: Digest) -> Result<Digest, Failure> {
        let Reference::Registry(remote) = self.source.reference.clone() else {
            return self.resolve().await;
        };
        if remote.digest.is_some() {
            return Ok(earlier);
        }
        let request = Request::Digest(remote.repository, earlier.to_string());
        // Registries delete images that have lost their tag. Fetching reports other failures.
        let is_gone = !self.is_cached(earlier).await
            && self.digest(&request).await.is_err_and(|failure| failure.blame == Blame::Job);
        if is_gone {
            let digest = self.resolve().await?;
            self.note = Some(format!(
                "{earlier} of the previous attempt is no longer available; using {digest}"
            ));
            return Ok(digest);
        }
        let note = "keeping the digest of the previous attempt; to resolve the tag for each \
                    attempt, set image.pull: always";
        self.note = Some(note.into());
        Ok(earlier)
    }

    /// Prepares to fetch the digest of a previous attempt, which grants nothing to other jobs.
    pub async fn keep_earlier(&mut self, digest: Digest) {
        self.is_unconfirmed = self.is_cached(digest).await;
        self.pin_digest(digest);
    }

    /// Whether the node has all of an image. Contacts neither the registry nor another node.
    async fn is_cached(&self, digest: Digest) -> bool {
        let images = self.source.images();
        let reference = self.source.reference.clone();
        let mut offline = Pull::new(images, reference, Requester::of_node(None, Policy::Never));
        let Ok((_, config, layers)) = offline.manifest(digest).await else { return false };
        let has = |part, blob: &Blob| images.store.has(&offline.source.key(part, blob.digest));
        has(Part::Config, &config) && layers.iter().all(|layer| has(Part::Layer, layer))
    }

    async fn resolve_remote(&mut self, remote: &Remote) -> Result<Digest, Failure> {
        let policy = self.source.requester.pull;
        if policy == Policy::Never
            && let Some(digest) = self.previously_granted(remote).await?
        {
            return Ok(digest);
        }
        let name = remote.digest.map_or(remote.tag.clone(), |digest| digest.to_string());
        let request = Request::Digest(remote.repository.clone(), name);
        let mut retries = RetryBudget::new();
        loop {
            let failure = match self.digest(&request).await {
                Ok(digest) => {
                    return match self.verify_access(remote, remote.digest.unwrap_or(digest)).await {
                        // Docker Hub still resolves tags when its rate limit blocks pulls.
                        Err(failure) => {
                            self.fall_back_to_cache(remote, &failure).await?.ok_or(failure)
                        }
                        verified => verified,
                    };
                }
                Err(failure) => failure,
            };
            if failure.blame.is_refusal() && policy != Policy::Never {
                // Forget the grant, so that revoked access stays revoked during a registry outage.
                let Source { reference, requester, .. } = &self.source;
                let records = &self.source.images().records;
                requester.names().for_each(|name| records.remove(&reference.to_string(), name));
            } else if let Some(digest) = self.fall_back_to_cache(remote, &failure).await? {
                return Ok(digest);
            }
            retries.wait_or_fail(failure).await?;
        }
    }

    /// Falls back to the node's cached copy, if the failure and the pull policy allow that.
    async fn fall_back_to_cache(
        &mut self,
        remote: &Remote,
        failure: &Failure,
    ) -> Result<Option<Digest>, Failure> {
        if (failure.blame, self.source.requester.pull) != (Blame::Source, Policy::Missing) {
            return Ok(None);
        }
        let cached = self.previously_granted(remote).await?;
        self.is_unconfirmed = cached.is_some();
        self.note = cached.map(|_| format!("{}; using the node's copy", failure.why));
        Ok(cached)
    }

    /// Verifies, once per login, that the repository grants access to every blob of an image. A
    /// registry may accept a manifest unchecked, which could then name private layers that nodes
    /// have cached.
    async fn verify_access(&mut self, remote: &Remote, digest: Digest) -> Result<Digest, Failure> {
        if self.record().is_some_and(|record| record.image.digest == digest) {
            return Ok(digest);
        }
        self.bypass_peers = true;
        let (nested, config, layers) = self.manifest(digest).await?;
        self.bypass_peers = false;
        let repository = || remote.repository.clone();
        let blobs = layers.iter().chain([&config]).map(|blob| blob.digest.to_string()).collect();
        let manifests = nested.iter().map(|child| Request::Digest(repository(), child.to_string()));
        for request in manifests.chain([Request::Has(repository(), digest.to_string(), blobs)]) {
            let mut retries = RetryBudget::new();
            while let Err(failure) = self.request_text(&request).await {
                retries.wait_or_fail(failure).await?;
            }
        }
        Ok(digest)
    }

    /// The digest of a fully cached image that the registry last granted to this login, or to one
    /// that all jobs may use.
    async fn previously_granted(&self, remote: &Remote) -> Result<Option<Digest>, Failure> {
        let images = Arc::clone(self.source.images());
        let remote = remote.clone();
        let login_names: Vec<String> = self.source.requester.names().cloned().collect();
        blocking(move || {
            let is_granted = |record: &&Record| {
                let Ok(Reference::Registry(recorded)) = record.reference.parse() else {
                    return false;
                };
                let is_named = match remote.digest {
                    Some(digest) => record.image.digest == digest,
                    None => recorded.digest.is_none() && recorded.tag == remote.tag,
                };
                is_named
                    && (&recorded.host, &recorded.repository) == (&remote.host, &remote.repository)
                    && (login_names.contains(&record.allowed)
                        || Pull::SHARED_LOGIN_NAMES.contains(&&*record.allowed))
                    && record.image.keys().iter().all(|key| images.store.has(key))
            };
            let records = images.records.all();
            let best = records
                .iter()
                .filter(is_granted)
                .max_by_key(|record| record.allowed == login_names[0]);
            Ok(best.map(|record| record.image.digest))
        })
        .await
    }

    async fn resolve_file(&mut self, file: &Local) -> Result<Digest, Failure> {
        self.stamp = self.request_text(&Request::Stamp(file.path.clone())).await?;
        if let Some(record) = self.record().filter(|record| record.stamp == self.stamp) {
            return Ok(record.image.digest);
        }
        match file.format {
            Format::Squashfs => {
                // The tasks of an array start concurrently, and the file is hashed only once.
                let name = format!("{} {} {}", self.source.scope(), self.stamp, file.path);
                let slot = self.source.images().slots.of(&name);
                self.hashed = Some(Arc::clone(&slot));
                let request = Request::Hash(file.path.clone());
                slot.digest.get_or_try_init(|| self.digest(&request)).await.copied()
            }
            Format::DockerArchive => Ok(self.saved(file).await?.config()?.digest),
            Format::Oci => {
                let index = Request::File(file.path.clone(), Some("index.json".into()));
                manifest::in_layout(
                    self.request_text(&index).await?.as_bytes(),
                    file.name.as_deref(),
                )
            }
        }
    }

    async fn saved(&self, file: &Local) -> Result<manifest::ArchiveImage, Failure> {
        let list = Request::File(file.path.clone(), Some("manifest.json".into()));
        manifest::in_archive(self.request_text(&list).await?.as_bytes(), file.name.as_deref())
    }

    /// Fetches the missing parts of an image that the requester is allowed to use.
    pub async fn fetch(&mut self, digest: Digest) -> Result<Pulled, Failure> {
        let before = self.record();
        let known =
            before.clone().map(|record| record.image).filter(|image| image.digest == digest);
        let image = match known {
            Some(image) if self.claim(image.keys()).await?.is_empty() => image,
            _ => self.fetch_missing(digest).await?,
        };
        let Source { reference, requester, .. } = &self.source;
        let reference = reference.to_string();
        let allowed = self.grantee(before.as_ref());
        let record = Record { reference, allowed, stamp: self.stamp.clone(), image: image.clone() };
        // Without contacting the registry, the node has learned no new grant to record.
        let has_asked = !self.source.is_remote() || requester.pull != Policy::Never;
        if before.as_ref() != Some(&record) && has_asked && !self.is_unconfirmed {
            let images = Arc::clone(self.source.images());
            blocking(move || Ok(images.records.put(&record)?)).await?;
        }
        Ok(image)
    }

    async fn fetch_missing(&mut self, digest: Digest) -> Result<Pulled, Failure> {
        self.documents.clear();
        let image = match self.source.reference.clone() {
            Reference::File(file) if file.format == Format::Squashfs => {
                self.unsquash(&file, digest).await?
            }
            Reference::File(file) if file.format == Format::DockerArchive => {
                let saved = self.saved(&file).await?;
                let config = self.document(&saved.config()?, Part::Config).await?;
                self.layers(digest, &config, saved.layers(&config)?).await?
            }
            Reference::File(_) | Reference::Registry(_) => {
                let (_, config, layers) = self.manifest(digest).await?;
                let config = self.document(&config, Part::Config).await?;
                self.layers(digest, &config, layers).await?
            }
        };
        self.source.images().store.flush_in_background(image.keys());
        Ok(image)
    }

    /// Follows indexes to the manifest for this node's platform. Returns the digests of the nested
    /// documents on the way, the configuration and the layers.
    async fn manifest(
        &mut self,
        digest: Digest,
    ) -> Result<(Vec<Digest>, Blob, Vec<Blob>), Failure> {
        let mut next = Blob::of(digest);
        let mut nested = Vec::new();
        for _ in 0..=INDEXES_MAX {
            match manifest::document(&self.document(&next, Part::Manifest).await?, architecture())?
            {
                Document::Index(chosen) => next = chosen,
                Document::Manifest { config, layers } => return Ok((nested, config, layers)),
            }
            nested.push(next.digest);
        }
        Err(Failure::of_job(format!("the image has more than {INDEXES_MAX} nested indexes")))
    }

    /// Marks cache entries as in use. Returns the keys of those that are missing.
    async fn claim(&self, keys: Vec<String>) -> Result<BTreeSet<String>, Failure> {
        let store = self.source.images().store.clone();
        let claims = self.claims.clone();
        lock(&self.held).extend(keys.iter().cloned());
        blocking(move || {
            if let Some(path) = claims {
                let mut file =
                    OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
                file.write_all((keys.join("\n") + "\n").as_bytes())?;
            }
            Ok(keys.into_iter().filter(|key| !store.touch_if_complete(key)).collect())
        })
        .await
    }

    /// Reads a document from the cache, or else fetches and caches it.
    async fn document(&mut self, blob: &Blob, part: Part) -> Result<Vec<u8>, Failure> {
        let images = self.source.images();
        let key = self.source.key(part, blob.digest);
        self.documents.push(key.clone());
        let slot = images.slots.of(&key);
        let _fetch_guard = slot.fetch_lock.lock().await;
        self.claim(vec![key.clone()]).await?;
        if let Some(mut file) = images.store.blob(&key) {
            let mut bytes = Vec::new();
            return blocking(move || Ok(file.read_to_end(&mut bytes).map(|_| bytes)?)).await;
        }
        let mut retries = RetryBudget::new();
        let bytes = loop {
            match self.fetch_document(blob, part).await {
                Ok(bytes) => break bytes,
                Err(failure) => retries.wait_or_fail(failure).await?,
            }
        };
        let store = images.store.clone();
        blocking(move || {
            let entry = store.take(&key)?;
            entry.clear(false)?;
            entry.blob()?.write_all(&bytes)?;
            Ok(entry.finish(None, true).map(|()| bytes)?)
        })
        .await
    }

    async fn fetch_document(&self, blob: &Blob, part: Part) -> Result<Vec<u8>, Failure> {
        let mut stream = if self.bypass_peers {
            self.source.open_direct(blob, part, 0).await?
        } else {
            self.source.open(blob, part, 0).await?
        };
        let mut bytes = Vec::new();
        while let Some(data) = self.source.next(&mut stream).await? {
            bytes.extend_from_slice(&data);
            if bytes.len() > IMAGE_DOCUMENT_BYTES_MAX {
                let why = format!(
                    "{} exceeds the limit of {IMAGE_DOCUMENT_BYTES_MAX} bytes",
                    blob.digest
                );
                return Err(Failure::of_job(why));
            }
        }
        let mut hash = Sha256::default();
        hash.update(&bytes);
        if Digest(hash.finish()) == blob.digest {
            return Ok(bytes);
        }
        let why = format!("the content of {} does not match its digest", blob.digest);
        self.source.disable_peers(&why);
        Err(Failure {
            blame: if self.source.is_remote() { Blame::Source } else { Blame::Job },
            why,
        })
    }

    async fn layers(
        &mut self,
        digest: Digest,
        config: &[u8],
        mut blobs: Vec<Blob>,
    ) -> Result<Pulled, Failure> {
        let source = &self.source;
        let config = manifest::config(config, architecture())?;
        // overlayfs rejects duplicate directories. Keep the highest copy, which covers the others.
        let mut seen = BTreeSet::new();
        blobs.reverse();
        blobs.retain(|blob| seen.insert(blob.digest));
        blobs.reverse();
        let key = |blob: &Blob| source.key(Part::Layer, blob.digest);
        let layers: Vec<String> = blobs.iter().map(key).collect();
        let sized = blobs.iter().zip(&layers).rev().max_by_key(|(blob, _)| blob.size);
        let largest = sized.map(|(_, key)| key.clone()).unwrap_or_default();
        let missing = self.claim(layers.clone()).await?;
        let bytes =
            |list: &[Blob]| list.iter().filter_map(|blob| blob.size).fold(0, u64::saturating_add);
        let total = bytes(&blobs);
        blobs.retain(|blob| missing.contains(&key(blob)));
        // Start with the largest layer, which determines when the pull finishes.
        blobs.sort_by_key(|blob| std::cmp::Reverse(blob.size));
        let slot = |blob: &Blob| source.images().slots.of(&key(blob));
        let slots: Vec<_> = blobs.iter().map(slot).collect();
        // An archive does not list the sizes of its layers, but its own size is a close estimate.
        let file_size = self.stamp.split(' ').next().and_then(|size| size.parse().ok());
        let cached = total.saturating_sub(bytes(&blobs));
        self.progress.begin(
            file_size.filter(|_| total == 0).unwrap_or(total),
            cached,
            slots.clone(),
        );
        let fetches =
            blobs.iter().zip(&slots).map(|(blob, slot)| layer::fetch_layer(source, blob, slot));
        try_join_all(fetches).await?;
        self.claim(patch_keys(&layers)).await?;
        let store = source.images().store.clone();
        let keys = layers.clone();
        let stack = Some(blocking(move || patch_layers(&store, &keys)).await?);
        let documents = std::mem::take(&mut self.documents);
        Ok(Pulled { digest, layers, documents, config, is_squashed: false, largest, stack })
    }

    /// Unpacks a squashfs as the job's user, so that neither the kernel nor root parses a user's
    /// file.
    async fn unsquash(&self, file: &Local, digest: Digest) -> Result<Pulled, Failure> {
        let images = self.source.images();
        let key = self.source.key(Part::Layer, digest);
        let slot = images.slots.of(&key);
        let _fetch_guard = slot.fetch_lock.lock().await;
        self.claim(vec![key.clone()]).await?;
        let store = images.store.clone();
        let name = key.clone();
        let owner = self
            .source
            .requester
            .identity
            .as_ref()
            .map(|identity| (identity.uid, identity.gid))
            .unzip();
        let prepare = move || {
            // Check under the lock before clearing the entry: other jobs may be running in it.
            let entry = store.take(&name)?;
            if entry.is_complete() {
                return Ok(None);
            }
            let part = entry.clear(false).and_then(|()| entry.part())?;
            std::os::unix::fs::chown(&part, owner.0, owner.1)?;
            Ok(Some((entry, part)))
        };
        if let Some((entry, part)) = blocking(prepare).await? {
            let unpacked = self.unsquash_into(file, &part).await;
            let finish = move || match unpacked {
                Ok(()) => Ok(entry.finish(Some(&part), false)?),
                Err(failure) => {
                    entry.discard();
                    Err(failure)
                }
            };
            blocking(finish).await?;
        }
        let layers = vec![key.clone()];
        let documents = Vec::new();
        let config = Config::default();
        Ok(Pulled {
            digest,
            layers,
            documents,
            config,
            is_squashed: true,
            largest: key,
            stack: None,
        })
    }

    async fn unsquash_into(&self, file: &Local, part: &std::path::Path) -> Result<(), Failure> {
        let readers = &self.source.images().readers;
        let request = Request::Unsquash(file.path.clone());
        let mut answer = readers.ask_in(part, self.source.setup().await?, &request).await?;
        while answer.next().await?.is_some() {
            if disk::shortage(part).is_some() {
                return Err(io::Error::from_raw_os_error(nix::libc::ENOSPC).into());
            }
        }
        // A file that has changed would be cached under the wrong digest.
        if self.request_text(&Request::Stamp(file.path.clone())).await? == self.stamp {
            Ok(())
        } else {
            Err(Failure::of_source("the image file changed while it was being read"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;
    use serde_json::json;
    use yard_agent_base::cgroup::CgroupSupport;
    use yard_agent_base::paths::Paths;

    const MANIFEST: Digest = Digest([1; 32]);

    /// A pull for a job without credentials.
    fn pull<'a>(images: &'a Arc<Images>, workspace: &str, policy: Policy) -> Pull<'a> {
        let requester =
            Requester { workspace: Some(workspace.into()), ..Requester::of_node(None, policy) };
        Pull::new(images, "registry.example/app:1".parse().unwrap(), requester)
    }

    /// Stores all parts of the image, as if another node of the gang had sent them.
    fn receive(source: &Source<'_>) {
        let config = Digest([2; 32]);
        let layer = Digest([3; 32]);
        let named = |digest: Digest| json!({"digest": digest.to_string(), "size": 1});
        for (part, digest, content) in [
            (Part::Manifest, MANIFEST, json!({"config": named(config), "layers": [named(layer)]})),
            (Part::Config, config, json!({"os": "linux", "architecture": architecture()})),
            (Part::Layer, layer, json!({})),
        ] {
            let entry = source.images().store.take(&source.key(part, digest)).unwrap();
            entry.blob().unwrap().write_all(content.to_string().as_bytes()).unwrap();
            entry.finish(Some(&entry.part().unwrap()), true).unwrap();
        }
    }

    #[tokio::test]
    async fn an_image_that_another_node_has_resolved_is_granted_only_to_the_jobs_workspace() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let program = directory.path().join("absent");
        let images = Images::new(&paths, program, Settings::default(), CgroupSupport::none());
        let mut gang_pull = pull(&images, "vision", Policy::Missing);
        receive(&gang_pull.source);
        gang_pull.fetch(MANIFEST).await.unwrap();
        assert_eq!(pull(&images, "vision", Policy::Never).resolve().await.unwrap(), MANIFEST);
        let refused = pull(&images, "speech", Policy::Never).resolve().await.unwrap_err();
        assert!(refused.why.contains("image.pull is never"), "{}", refused.why);
    }
}
