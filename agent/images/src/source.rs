//! The sources of an image's bytes: another node of the gang, a registry, or a file.

use crate::manifest::Blob;
use crate::reader::{Answer, OnVolume, RegistryAccess, Request, Setup};
use crate::{Blame, Failure, Images, Login, blocking, store};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};
use yard_agent_sys::Identity;
use yard_common::image::{Digest, Reference};
use yard_core::launch::Pull;
use yard_runtime::backoff::Backoff;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::images::source";

/// The uid and gid of a registry reader: `nobody`, rather than any job's user.
const NOBODY: u32 = 65_534;
/// How long to wait for a peer's next message. A peer sends at least one per second.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// How many consecutive tries may fail without progress. After that, the job's `retry` applies.
const TRIES_MAX: u32 = 5;
/// The shortest pause between tries.
const BACKOFF_MIN_MS: u64 = 200;
/// The longest pause between tries.
const BACKOFF_MAX_MS: u64 = 3_000;

/// The requester of an image: its identity, credentials and pull policy.
pub struct Requester<'a> {
    /// The name of the login or the account in the node's records.
    pub name: String,
    /// The name of the job's workspace in those records, if the job has no credentials of its own.
    /// Another node may then have used a credential helper, which serves only that workspace.
    pub workspace: Option<String>,
    /// Fetches the credentials. It is called only if the registry is contacted.
    pub login: Box<dyn Fn() -> BoxFuture<'a, Result<Option<Login>, Failure>> + Send + Sync + 'a>,
    /// The user who reads image files. If `None`, the agent's user.
    pub identity: Option<Identity>,
    /// The volume that holds the image file, if the file is on one.
    pub volume: Option<OnVolume>,
    /// When the registry is contacted.
    pub pull: Pull,
    /// The peer to download from before falling back to the registry.
    pub peer: Option<PeerSource>,
}

impl Requester<'_> {
    /// The node itself, with credentials that all jobs may use, if there are any.
    pub(crate) fn of_node(login: Option<Login>, pull: Pull) -> Self {
        let name = crate::Pull::SHARED_LOGIN_NAMES[usize::from(login.is_some())].to_string();
        Requester {
            name,
            workspace: None,
            login: Box::new(move || Box::pin(std::future::ready(Ok(login.clone())))),
            identity: None,
            volume: None,
            pull,
            peer: None,
        }
    }

    /// The names under which its grants are recorded, that of its login first.
    pub(crate) fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.name).chain(&self.workspace)
    }
}

/// Reads from a node that fetches the same image for the same gang: opens the blob with this cache
/// key at this offset. Errors are text for the log.
pub type PeerSource =
    Box<dyn Fn(String, u64) -> BoxFuture<'static, Result<BlobStream, String>> + Send + Sync>;

/// A blob as another node sends it.
pub type BlobStream =
    Pin<Box<dyn futures_util::Stream<Item = Result<BlobPiece, String>> + Send + Sync>>;

/// One message of a [`BlobStream`].
pub struct BlobPiece {
    /// The next bytes; empty in a keepalive.
    pub data: Bytes,
    /// The size of the whole blob; 0 if it is not known yet.
    pub size_bytes: u64,
}

/// The source of one image, for one requester.
pub(crate) struct Source<'a> {
    images: &'a Arc<Images>,
    pub(crate) reference: Reference,
    pub(crate) requester: Requester<'a>,
    setup: OnceCell<Setup>,
    /// Whether peer downloads are off, because there is no parent or it has failed.
    peers_disabled: AtomicBool,
}

/// The role of a blob in an image.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// A manifest or an index.
    Manifest,
    Config,
    Layer,
}

/// An open blob: from a peer, with its size once that is known, or from a reader process.
pub(crate) enum Stream {
    Node(BlobStream, Option<u64>),
    Reader(Box<Answer>),
}

/// A limited number of retries, with backoff.
pub(crate) struct RetryBudget(Backoff);

impl RetryBudget {
    pub(crate) fn new() -> RetryBudget {
        RetryBudget(Backoff::new(BACKOFF_MIN_MS, BACKOFF_MAX_MS))
    }

    /// Waits before the next try. Returns the failure if it is permanent, or no tries remain.
    pub(crate) async fn wait_or_fail(&mut self, failure: Failure) -> Result<(), Failure> {
        if failure.blame != Blame::Source || self.0.tries() + 1 >= TRIES_MAX {
            return Err(failure);
        }
        sleep(self.0.next(rand::random())).await;
        Ok(())
    }
}

/// The setup of a reader that reads files as this user.
pub(crate) fn as_user(identity: Option<&Identity>) -> Setup {
    let identity = identity.map(|user| (user.uid, user.gid, user.groups.clone()));
    Setup { identity, registry: None, volume: None }
}

impl<'a> Source<'a> {
    pub(crate) fn new(
        images: &'a Arc<Images>,
        reference: Reference,
        requester: Requester<'a>,
    ) -> Self {
        let peers_disabled = AtomicBool::new(requester.peer.is_none() || !is_remote(&reference));
        Source { images, reference, requester, setup: OnceCell::new(), peers_disabled }
    }

    pub(crate) fn images(&self) -> &'a Arc<Images> {
        self.images
    }

    /// Whether the source is a registry.
    pub(crate) fn is_remote(&self) -> bool {
        is_remote(&self.reference)
    }

    /// The scope of its cache keys: the registry's host, or the account that reads the file.
    pub(crate) fn scope(&self) -> &str {
        match &self.reference {
            Reference::Registry(remote) => &remote.host,
            Reference::File(_) => &self.requester.name,
        }
    }

    /// The cache key of a blob. Documents and layers have distinct keys: otherwise an image that
    /// names a layer as its configuration would mark that layer complete, without its files.
    pub(crate) fn key(&self, part: Part, digest: Digest) -> String {
        match part {
            Part::Layer => store::key(self.scope(), digest),
            Part::Manifest | Part::Config => store::key(&format!("{}\n", self.scope()), digest),
        }
    }

    /// The setup of this source's readers, computed on first use.
    pub(crate) async fn setup(&self) -> Result<&Setup, Failure> {
        let make = async || {
            let Reference::Registry(remote) = &self.reference else {
                let volume = self.requester.volume.clone();
                return Ok(Setup { volume, ..as_user(self.requester.identity.as_ref()) });
            };
            if self.requester.pull == Pull::Never {
                let why = "the image is not cached on the node, and image.pull is never; run `yard \
                     image pull`, or add the image to the pool's --preload";
                return Err(Failure::of_job(why));
            }
            let login = (self.requester.login)().await?;
            let settings = self.images().settings.clone();
            let host = remote.host.clone();
            let access = move || {
                let authorities = settings.authorities(&host).map_err(Failure::of_node)?;
                let is_plain = settings.plain_http.contains(&host);
                let proxy = (settings.proxy, settings.no_proxy);
                Ok(RegistryAccess { host, login, authorities, proxy, is_plain })
            };
            let identity = nix::unistd::geteuid().is_root().then(|| (NOBODY, NOBODY, Vec::new()));
            Ok(Setup { identity, registry: Some(blocking(access).await?), volume: None })
        };
        self.setup.get_or_try_init(make).await
    }

    /// Sends a request to a reader.
    pub(crate) async fn ask(&self, request: &Request) -> Result<Answer, Failure> {
        self.images().readers.ask(self.setup().await?, request).await
    }

    /// Opens a blob at `offset`, from the parent if possible. The offset is 0 for files and
    /// manifests.
    pub(crate) async fn open(
        &self,
        blob: &Blob,
        part: Part,
        offset: u64,
    ) -> Result<Stream, Failure> {
        if let Some(parent) = self.parent() {
            match parent(self.key(part, blob.digest), offset).await {
                Ok(pieces) => return Ok(Stream::Node(pieces, None)),
                Err(why) => self.disable_peers(&why),
            }
        }
        self.open_direct(blob, part, offset).await
    }

    /// Like [`Source::open`], but never from another node.
    pub(crate) async fn open_direct(
        &self,
        blob: &Blob,
        part: Part,
        offset: u64,
    ) -> Result<Stream, Failure> {
        let digest = blob.digest.to_string();
        let request = match &self.reference {
            Reference::Registry(remote) if part == Part::Manifest => {
                Request::Manifest(remote.repository.clone(), digest)
            }
            Reference::Registry(remote) => Request::Blob(remote.repository.clone(), digest, offset),
            Reference::File(file) => {
                let layout_path = || format!("blobs/sha256/{}", blob.digest.hex());
                Request::File(
                    file.path.clone(),
                    Some(blob.member.clone().unwrap_or_else(layout_path)),
                )
            }
        };
        Ok(Stream::Reader(Box::new(self.ask(&request).await?)))
    }

    /// The peer to download from, unless there is none or it has failed.
    pub(crate) fn parent(&self) -> Option<&PeerSource> {
        self.requester.peer.as_ref().filter(|_| !self.peers_disabled.load(Ordering::Relaxed))
    }

    /// Disables peer downloads, so that all remaining blobs come from the registry.
    pub(crate) fn disable_peers(&self, why: &str) {
        if !self.peers_disabled.swap(true, Ordering::Relaxed) {
            tracing::info!(
                target: LOG_TARGET,
                image = %self.reference,
                why,
                "peer download disabled for this image pull"
            );
        }
    }

    /// The next bytes of a stream, which are empty for a keepalive. Returns `None` at its end.
    pub(crate) async fn next(&self, stream: &mut Stream) -> Result<Option<Bytes>, Failure> {
        match stream {
            Stream::Reader(answer) => Ok(answer.next().await?.map(Bytes::from)),
            Stream::Node(pieces, size) => {
                let piece = timeout(PEER_TIMEOUT, pieces.next()).await;
                let piece =
                    piece.map_err(|_| "timed out waiting for data from the peer node".to_string());
                let piece = piece.and_then(Option::transpose);
                let piece = piece.inspect_err(|why| self.disable_peers(why));
                Ok(piece.map_err(Failure::of_source)?.map(|piece| {
                    *size = Some(piece.size_bytes).filter(|bytes| *bytes > 0).or(*size);
                    piece.data
                }))
            }
        }
    }
}

impl Stream {
    /// The total size, if the source has reported it. It arrives with the first bytes.
    pub(crate) fn size(&self) -> Option<u64> {
        match self {
            Stream::Node(_, size) => *size,
            Stream::Reader(answer) => answer.size,
        }
    }
}

fn is_remote(reference: &Reference) -> bool {
    matches!(reference, Reference::Registry(_))
}
