//! The sources of an image's bytes: a peer (another node of the gang), a registry, or a file. The
//! agent accesses registries and files through a helper, the *reader process*.

use crate::manifest::Blob;
use crate::reader::{ImageVolume, ReaderRequest, ReaderSetup, RegistryAccess, ResponseStream};
use crate::{Blame, ImageFailure, ImageManager, RegistryCredentials, run_blocking, store};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};
use yard_agent_sys::UnixIdentity;
use yard_common::image::{Digest, Reference};
use yard_core::launch::PullPolicy;
use yard_runtime::backoff::Backoff;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::images::source";

/// The uid and gid of a reader process that accesses a registry: `nobody`, rather than any job's
/// user.
const NOBODY_UID_AND_GID: u32 = 65_534;
/// How long to wait for a peer's next message. A peer sends at least one per second.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// How many consecutive tries may fail without receiving data. After that, the pull fails, and the
/// job's `retry` policy applies.
const TRIES_MAX: u32 = 5;
/// The shortest pause between tries.
const BACKOFF_MIN_MS: u64 = 200;
/// The longest pause between tries.
const BACKOFF_MAX_MS: u64 = 3_000;

/// The requester of an image: its identity, credentials and pull policy.
pub struct Requester<'a> {
    /// The node records who has proved access to each cached image, and this is the requester's
    /// name in that record. It names the registry credentials or, for an image file, the Unix
    /// account.
    pub grantee_name: String,
    /// A name for the job's workspace; `None` if the job has credentials of its own.
    ///
    /// If only a peer has proved access to the image, this name is recorded instead of
    /// `grantee_name`. The peer may have used a credential helper that serves only this workspace,
    /// so other workspaces must not gain access.
    pub workspace_grantee_name: Option<String>,
    /// Fetches the credentials. It is called only if the registry is contacted.
    pub fetch_credentials: Box<
        dyn Fn() -> BoxFuture<'a, Result<Option<RegistryCredentials>, ImageFailure>>
            + Send
            + Sync
            + 'a,
    >,
    /// The user who reads image files. If `None`, the agent's user.
    pub identity: Option<UnixIdentity>,
    /// The volume that holds the image file, if the file is on one.
    pub volume: Option<ImageVolume>,
    /// When the registry is contacted.
    pub pull_policy: PullPolicy,
    /// The peer to download from before falling back to the registry.
    pub peer: Option<PeerSource>,
}

impl Requester<'_> {
    /// The node itself as a requester. `credentials`, if given, must be usable by all jobs.
    pub(crate) fn of_node(
        credentials: Option<RegistryCredentials>,
        pull_policy: PullPolicy,
    ) -> Self {
        let [anonymous_name, shared_credentials_name] = crate::ImagePull::SHARED_GRANTEE_NAMES;
        let name = if credentials.is_some() { shared_credentials_name } else { anonymous_name };
        Requester {
            grantee_name: name.to_string(),
            workspace_grantee_name: None,
            fetch_credentials: Box::new(move || {
                Box::pin(std::future::ready(Ok(credentials.clone())))
            }),
            identity: None,
            volume: None,
            pull_policy,
            peer: None,
        }
    }

    /// The names under which the requester's access to images is recorded, `grantee_name` first.
    pub(crate) fn grantee_names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.grantee_name).chain(&self.workspace_grantee_name)
    }
}

/// Opens a blob on a peer that fetches the same image for the same gang. The arguments are the
/// blob's cache key and the offset to start at. Errors are text for the log.
pub type PeerSource =
    Box<dyn Fn(String, u64) -> BoxFuture<'static, Result<BlobStream, String>> + Send + Sync>;

/// A blob as a peer sends it.
pub type BlobStream =
    Pin<Box<dyn futures_util::Stream<Item = Result<BlobPiece, String>> + Send + Sync>>;

/// One message of a [`BlobStream`].
pub struct BlobPiece {
    /// The next bytes; empty in a keepalive.
    pub data: Bytes,
    /// The size of the whole blob; 0 if it is not known yet.
    pub total_bytes: u64,
}

/// The source of one image, for one requester.
pub(crate) struct Source<'a> {
    images: &'a Arc<ImageManager>,
    pub(crate) reference: Reference,
    pub(crate) requester: Requester<'a>,
    reader_setup: OnceCell<ReaderSetup>,
    /// Whether peer downloads are off, because there is no peer, the peer has failed, or the image
    /// is a file.
    is_peer_disabled: AtomicBool,
}

/// The role of a blob in an image.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlobRole {
    /// A manifest or an index.
    Manifest,
    Config,
    Layer,
}

/// An open blob.
pub(crate) enum OpenBlob {
    /// From a peer, with the blob's total size once that is known.
    Peer(BlobStream, Option<u64>),
    /// From a reader process.
    Reader(Box<ResponseStream>),
}

/// A limited number of retries, with backoff.
pub(crate) struct RetryBudget {
    backoff: Backoff,
}

impl RetryBudget {
    pub(crate) fn new() -> RetryBudget {
        RetryBudget { backoff: Backoff::new(BACKOFF_MIN_MS, BACKOFF_MAX_MS) }
    }

    /// Waits before the next try. Returns the failure instead if no tries remain, or if it is
    /// permanent. Only [`Blame::Source`] is retried: a missing response or an interrupted transfer.
    pub(crate) async fn wait_or_fail(&mut self, failure: ImageFailure) -> Result<(), ImageFailure> {
        if failure.blame != Blame::Source || self.backoff.retry_count() + 1 >= TRIES_MAX {
            return Err(failure);
        }
        sleep(self.backoff.next_delay(rand::random())).await;
        Ok(())
    }
}

/// The setup of a reader process that reads files as this user.
pub(crate) fn file_reader_setup(identity: Option<&UnixIdentity>) -> ReaderSetup {
    let run_as = identity.map(|user| (user.uid, user.gid, user.groups.clone()));
    ReaderSetup { run_as, registry: None, volume: None }
}

impl<'a> Source<'a> {
    pub(crate) fn new(
        images: &'a Arc<ImageManager>,
        reference: Reference,
        requester: Requester<'a>,
    ) -> Self {
        let is_peer_disabled =
            AtomicBool::new(requester.peer.is_none() || !is_registry_reference(&reference));
        Source { images, reference, requester, reader_setup: OnceCell::new(), is_peer_disabled }
    }

    pub(crate) fn images(&self) -> &'a Arc<ImageManager> {
        self.images
    }

    /// Whether the source is a registry.
    pub(crate) fn is_registry(&self) -> bool {
        is_registry_reference(&self.reference)
    }

    /// The scope of the image's cache keys, within which blobs are shared: the registry's host, or
    /// the account that reads the file.
    pub(crate) fn cache_scope(&self) -> &str {
        match &self.reference {
            Reference::Registry(registry_image) => &registry_image.host,
            Reference::File(_) => &self.requester.grantee_name,
        }
    }

    /// The cache key of a blob. Manifests and configurations have a scope of their own: that of the
    /// layers, with a newline appended. With a common scope, an image could give a layer's digest
    /// as that of its configuration. The layer's cache entry would then be marked complete,
    /// although its files were never unpacked.
    pub(crate) fn cache_key(&self, role: BlobRole, digest: Digest) -> String {
        match role {
            BlobRole::Layer => store::cache_key(self.cache_scope(), digest),
            BlobRole::Manifest | BlobRole::Config => {
                store::cache_key(&format!("{}\n", self.cache_scope()), digest)
            }
        }
    }

    /// The setup of this source's reader processes, computed on first use.
    pub(crate) async fn reader_setup(&self) -> Result<&ReaderSetup, ImageFailure> {
        let create_setup = async || {
            let Reference::Registry(registry_image) = &self.reference else {
                let volume = self.requester.volume.clone();
                return Ok(ReaderSetup {
                    volume,
                    ..file_reader_setup(self.requester.identity.as_ref())
                });
            };
            if self.requester.pull_policy == PullPolicy::Never {
                let message = "the image is not cached on the node, and image.pull is never; \
                     run `yard image pull`, or add the image to the pool's --preload";
                return Err(ImageFailure::job_error(message));
            }
            let credentials = (self.requester.fetch_credentials)().await?;
            let settings = self.images().settings.clone();
            let host = registry_image.host.clone();
            let load_registry_access = move || {
                let ca_certificates =
                    settings.read_ca_certificates(&host).map_err(ImageFailure::node_error)?;
                let is_plain_http = settings.plain_http_hosts.contains(&host);
                let proxy_and_no_proxy = (settings.proxy, settings.no_proxy);
                Ok(RegistryAccess {
                    host,
                    credentials,
                    ca_certificates,
                    proxy_and_no_proxy,
                    is_plain_http,
                })
            };
            let run_as = nix::unistd::geteuid()
                .is_root()
                .then(|| (NOBODY_UID_AND_GID, NOBODY_UID_AND_GID, Vec::new()));
            Ok(ReaderSetup {
                run_as,
                registry: Some(run_blocking(load_registry_access).await?),
                volume: None,
            })
        };
        self.reader_setup.get_or_try_init(create_setup).await
    }

    /// Sends a request to a reader process.
    pub(crate) async fn request_from_reader(
        &self,
        request: &ReaderRequest,
    ) -> Result<ResponseStream, ImageFailure> {
        self.images().readers.send_request(self.reader_setup().await?, request).await
    }

    /// Opens a blob at `offset`, from the peer if possible. The offset must be 0 for image files
    /// and manifests.
    pub(crate) async fn open(
        &self,
        blob: &Blob,
        role: BlobRole,
        offset: u64,
    ) -> Result<OpenBlob, ImageFailure> {
        if let Some(open_on_peer) = self.usable_peer() {
            match open_on_peer(self.cache_key(role, blob.digest), offset).await {
                Ok(pieces) => return Ok(OpenBlob::Peer(pieces, None)),
                Err(error) => self.disable_peer(&error),
            }
        }
        self.open_without_peer(blob, role, offset).await
    }

    /// Like [`Source::open`], but never from a peer.
    pub(crate) async fn open_without_peer(
        &self,
        blob: &Blob,
        role: BlobRole,
        offset: u64,
    ) -> Result<OpenBlob, ImageFailure> {
        let digest = blob.digest.to_string();
        let request = match &self.reference {
            Reference::Registry(registry_image) if role == BlobRole::Manifest => {
                ReaderRequest::ReadManifest(registry_image.repository.clone(), digest)
            }
            Reference::Registry(registry_image) => {
                ReaderRequest::ReadBlob(registry_image.repository.clone(), digest, offset)
            }
            Reference::File(file) => {
                let layout_path = || format!("blobs/sha256/{}", blob.digest.hex());
                let path_in_archive = blob.archive_member.clone().unwrap_or_else(layout_path);
                ReaderRequest::ReadFile(file.path.clone(), Some(path_in_archive))
            }
        };
        Ok(OpenBlob::Reader(Box::new(self.request_from_reader(&request).await?)))
    }

    /// The peer to download from, unless peer downloads are off.
    pub(crate) fn usable_peer(&self) -> Option<&PeerSource> {
        self.requester.peer.as_ref().filter(|_| !self.is_peer_disabled.load(Ordering::Relaxed))
    }

    /// Disables peer downloads, so that all remaining blobs come from the registry.
    pub(crate) fn disable_peer(&self, reason: &str) {
        if !self.is_peer_disabled.swap(true, Ordering::Relaxed) {
            tracing::info!(
                target: LOG_TARGET,
                image = %self.reference,
                why = reason,
                "peer download disabled for this image pull"
            );
        }
    }

    /// Reads the next bytes of a blob, which are empty for a keepalive. Returns `None` at its end.
    pub(crate) async fn read_next(
        &self,
        blob: &mut OpenBlob,
    ) -> Result<Option<Bytes>, ImageFailure> {
        match blob {
            OpenBlob::Reader(responses) => Ok(responses.next_bytes().await?.map(Bytes::from)),
            OpenBlob::Peer(pieces, total_bytes) => {
                let received = match timeout(PEER_TIMEOUT, pieces.next()).await {
                    Ok(message) => message.transpose(),
                    Err(_) => Err("timed out waiting for data from the peer node".to_string()),
                };
                let received = received.inspect_err(|error| self.disable_peer(error));
                let Some(piece) = received.map_err(ImageFailure::source_error)? else {
                    return Ok(None);
                };
                if piece.total_bytes > 0 {
                    *total_bytes = Some(piece.total_bytes);
                }
                Ok(Some(piece.data))
            }
        }
    }
}

impl OpenBlob {
    /// The blob's total size in bytes, if the source has reported it. The size arrives with the
    /// first bytes.
    pub(crate) fn total_bytes(&self) -> Option<u64> {
        match self {
            OpenBlob::Peer(_, total_bytes) => *total_bytes,
            OpenBlob::Reader(responses) => responses.total_bytes,
        }
    }
}

fn is_registry_reference(reference: &Reference) -> bool {
    matches!(reference, Reference::Registry(_))
}
