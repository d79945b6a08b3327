//! Where the bytes of an image come from: another node of the gang, a registry, a file.

use super::manifest::Blob;
use super::reader::{Access, Answer, OnVolume, Request, Setup};
use super::{Blame, Failure, Images, Login, blocking, store};
use crate::peers;
use crate::session::Shared;
use crate::staging::Waiting;
use crate::sys::Identity;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::OnceCell;
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use yard_common::image::{Digest, Reference};
use yard_core::agent::AssignmentId;
use yard_core::launch::Pull;
use yard_proto::internal::{FetchBlobRequest, TreePiece, TreeSource};
use yard_runtime::backoff::Backoff;

/// Whom a reader becomes that speaks to a registry: `nobody`, and no user of a job.
const NOBODY: u32 = 65_534;
/// How long another node may say nothing; it says something each second.
const NODE_SILENCE: Duration = Duration::from_secs(10);
/// Tries in a row that may bring nothing, and the pauses between them in milliseconds. Later ones
/// are those of the job's `retry`.
const TRIES: (u32, u64, u64) = (5, 200, 3_000);

/// Who wants an image.
pub(crate) struct Asker<'a> {
    /// Names the login, or the account, among the records of the node.
    pub(crate) name: String,
    /// Gets the login. It is awaited only if the registry is asked.
    pub(crate) login:
        Box<dyn Fn() -> Waiting<'a, Result<Option<Login>, Failure>> + Send + Sync + 'a>,
    /// As whom files are read; none: as the agent.
    pub(crate) identity: Option<Identity>,
    /// Where its file lies, if not on the node.
    pub(crate) volume: Option<OnVolume>,
    pub(crate) pull: Pull,
    /// The node that is asked before the registry.
    pub(crate) parent: Option<Parent>,
}

/// A node that fetches the same image for the same gang.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Parent {
    pub(crate) at: TreeSource,
    pub(crate) assignment: AssignmentId,
}

/// The source of one image, for one who wants it.
pub(super) struct Source<'a> {
    pub(super) shared: &'a Arc<Shared>,
    pub(super) reference: Reference,
    pub(super) asker: Asker<'a>,
    setup: OnceCell<Setup>,
    /// Whether the parent has failed, and is asked no more.
    is_alone: AtomicBool,
}

/// What some bytes are to an image.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    /// Or an index.
    Manifest,
    Config,
    Layer,
}

/// Bytes that come.
pub(super) enum Stream {
    Node(Box<Streaming<TreePiece>>, Option<u64>),
    Reader(Box<Answer>),
}

/// Counts tries that have brought nothing.
pub(super) struct Patience(Backoff);

impl Patience {
    pub(super) fn new() -> Patience {
        Patience(Backoff::new(TRIES.1, TRIES.2))
    }

    /// Waits for the next try, if there is one after this failure.
    pub(super) async fn after(&mut self, failure: Failure) -> Result<(), Failure> {
        if failure.blame != Blame::Source || self.0.tries() + 1 >= TRIES.0 {
            return Err(failure);
        }
        sleep(self.0.next(rand::random())).await;
        Ok(())
    }
}

/// A reader of files as somebody.
pub(super) fn as_user(identity: Option<&Identity>) -> Setup {
    let identity = identity.map(|it| (it.uid, it.gid, it.groups.clone()));
    Setup { identity, registry: None, volume: None }
}

impl<'a> Source<'a> {
    pub(super) fn new(shared: &'a Arc<Shared>, reference: Reference, asker: Asker<'a>) -> Self {
        let is_alone = AtomicBool::new(asker.parent.is_none() || !is_remote(&reference));
        Source { shared, reference, asker, setup: OnceCell::new(), is_alone }
    }

    pub(super) fn images(&self) -> &'a Arc<Images> {
        &self.shared.images
    }

    /// Whether it is a registry.
    pub(super) fn is_remote(&self) -> bool {
        is_remote(&self.reference)
    }

    /// Where it comes from: the registry, or the account that reads it.
    pub(super) fn scope(&self) -> &str {
        match &self.reference {
            Reference::Registry(remote) => &remote.host,
            Reference::File(_) => &self.asker.name,
        }
    }

    /// The entry for some bytes of it. An image that calls a layer its configuration must not leave
    /// that layer whole for others, without its files.
    pub(super) fn key(&self, part: Part, digest: Digest) -> String {
        match part {
            Part::Layer => store::key(self.scope(), digest),
            Part::Manifest | Part::Config => store::key(&format!("{}\n", self.scope()), digest),
        }
    }

    /// Who its readers are.
    pub(super) async fn setup(&self) -> Result<&Setup, Failure> {
        let make = async || {
            let Reference::Registry(remote) = &self.reference else {
                let volume = self.asker.volume.clone();
                return Ok(Setup { volume, ..as_user(self.asker.identity.as_ref()) });
            };
            if self.asker.pull == Pull::Never {
                let why = "the node lacks it, and image.pull is never: yard image pull, or a \
                           pool's --preload";
                return Err(Failure::of_job(why));
            }
            let login = (self.asker.login)().await?;
            let (settings, host) = (self.images().settings.clone(), remote.host.clone());
            let access = move || {
                let authorities = settings.authorities(&host).map_err(Failure::of_node)?;
                let (is_plain, proxy) =
                    (settings.plain_http.contains(&host), (settings.proxy, settings.no_proxy));
                Ok(Access { host, login, authorities, proxy, is_plain })
            };
            let identity = nix::unistd::geteuid().is_root().then(|| (NOBODY, NOBODY, Vec::new()));
            Ok(Setup { identity, registry: Some(blocking(access).await?), volume: None })
        };
        self.setup.get_or_try_init(make).await
    }

    /// Asks a reader.
    pub(super) async fn ask(&self, request: &Request) -> Result<Answer, Failure> {
        self.images().readers.ask(self.setup().await?, request).await
    }

    /// A blob from an offset on, which is 0 for files and manifests.
    pub(super) async fn open(
        &self,
        blob: &Blob,
        part: Part,
        offset: u64,
    ) -> Result<Stream, Failure> {
        if let Some(Parent { at, assignment }) = self.parent() {
            let (allocation_id, group) = (assignment.allocation.0, assignment.group.into());
            let key = self.key(part, blob.digest);
            let request = FetchBlobRequest { allocation_id, group, key, offset };
            match peers::fetch_blob(&self.shared.tls, at, request).await {
                Ok(pieces) => return Ok(Stream::Node(Box::new(pieces), None)),
                Err(error) => self.go_alone(&error.to_string()),
            }
        }
        self.open_alone(blob, part, offset).await
    }

    /// The same, from no other node.
    pub(super) async fn open_alone(
        &self,
        blob: &Blob,
        part: Part,
        offset: u64,
    ) -> Result<Stream, Failure> {
        let digest = blob.digest.to_string();
        let request = match &self.reference {
            Reference::Registry(at) if part == Part::Manifest => {
                Request::Manifest(at.repository.clone(), digest)
            }
            Reference::Registry(at) => Request::Blob(at.repository.clone(), digest, offset),
            Reference::File(file) => {
                let usual = || format!("blobs/sha256/{}", blob.digest.hex());
                Request::File(file.path.clone(), Some(blob.member.clone().unwrap_or_else(usual)))
            }
        };
        Ok(Stream::Reader(Box::new(self.ask(&request).await?)))
    }

    /// The node that is asked first; none: there is none, or it has failed.
    pub(super) fn parent(&self) -> Option<&Parent> {
        self.asker.parent.as_ref().filter(|_| !self.is_alone.load(Ordering::Relaxed))
    }

    /// From now on all comes from the registry.
    pub(super) fn go_alone(&self, why: &str) {
        if !self.is_alone.swap(true, Ordering::Relaxed) {
            tracing::info!(image = %self.reference, why, "it comes from no other node any more");
        }
    }

    /// The next bytes of a stream, which may be none at all; none: that was all.
    pub(super) async fn next(&self, stream: &mut Stream) -> Result<Option<Bytes>, Failure> {
        match stream {
            Stream::Reader(answer) => Ok(answer.next().await?.map(Bytes::from)),
            Stream::Node(pieces, size) => {
                let piece = timeout(NODE_SILENCE, pieces.message()).await;
                let piece = piece.map_err(|_| "it says nothing".to_string());
                let piece = piece.and_then(|got| got.map_err(|it| it.message().to_string()));
                let piece = piece.inspect_err(|why| self.go_alone(why));
                Ok(piece.map_err(Failure::of_source)?.map(|piece| {
                    *size = Some(piece.size_bytes).filter(|bytes| *bytes > 0).or(*size);
                    piece.data
                }))
            }
        }
    }
}

impl Stream {
    /// The bytes of the whole, once the first have come, if they are told.
    pub(super) fn size(&self) -> Option<u64> {
        match self {
            Stream::Node(_, size) => *size,
            Stream::Reader(answer) => answer.size,
        }
    }
}

fn is_remote(reference: &Reference) -> bool {
    matches!(reference, Reference::Registry(_))
}
