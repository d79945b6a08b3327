//! The port of an agent, at which other agents call.

use super::admission::{Refused, admit, node_of};
use super::blobs::Wanted;
use super::fetch::Sending;
use super::{Arbiter, SHIM, connect_soon, orders, say};
use crate::limits::{
    IMAGE_LAYERS_AT_ONCE_MAX, PEER_READERS_MAX, STREAM_QUEUE_LEN_MAX, STREAMS_PER_CONNECTION_MAX,
};
use crate::trees::Trees;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};
use yard_agent_base::paths::Paths;
use yard_agent_images::Images;
use yard_agent_shim::shim::gang::Message;
use yard_agent_sys::wall_ms;
use yard_common::id::AllocationId;
use yard_convert::LinkCall;
use yard_convert::wire::Payload;
use yard_core::agent::AssignmentId;
use yard_core::lease::Question;
use yard_proto::internal::peer_service_server::{PeerService, PeerServiceServer};
use yard_proto::internal::{
    FetchBlobRequest, FetchRequest, RelayPiece, TreePiece, VouchRequest, VouchResponse,
};
use yard_runtime::digest::Hash;
use yard_runtime::identity::{Identity, Peer, Principal};
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::{Admit, Caller, Incoming, ServerTls, Sockets, TlsError, Tunnel};

/// Pings when nothing else happens, and how long an answer may take.
const PING: Duration = Duration::from_secs(10);

/// An open port.
#[derive(Debug)]
pub(crate) struct Listener {
    incoming: Incoming<Sockets, TcpStream>,
    tls: Arc<ServerTls>,
}

/// Why there is none.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ListenError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The address is taken, or not one of this machine.
    #[error(transparent)]
    Bind(#[from] io::Error),
}

impl Listener {
    /// Opens it.
    pub(crate) async fn bind(at: SocketAddr, own: &Identity) -> Result<Listener, ListenError> {
        let tls = ServerTls::new(own, Admit::Known)?;
        let incoming = Incoming::bind(at, tls.clone()).await?;
        Ok(Listener { incoming, tls })
    }

    /// Its port.
    pub(crate) fn port(&self) -> u16 {
        self.incoming.local_addr().map_or(0, |address| address.port())
    }

    /// Serves until it is stopped. The certificate is read anew from a folder when it is replaced.
    pub(crate) async fn run(
        self,
        paths: Paths,
        trees: Arc<Trees>,
        images: Arc<Images>,
        arbiter: Arbiter,
        (folder, replaced): (PathBuf, watch::Receiver<u64>),
        stop: CancellationToken,
    ) {
        let Listener { incoming, tls } = self;
        let readers = Arc::new(Semaphore::new(PEER_READERS_MAX));
        let blob_readers = Arc::new(Semaphore::new(PEER_READERS_MAX * IMAGE_LAYERS_AT_ONCE_MAX));
        let gate =
            Gate { paths, trees, images, arbiter, readers, blob_readers, stop: stop.clone() };
        let server = Server::builder()
            .http2_keepalive_interval(Some(PING))
            .http2_keepalive_timeout(Some(PING))
            .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
            .add_service(PeerServiceServer::new(gate))
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        tokio::select! {
            ended = server => if let Err(error) = ended {
                let error: &(dyn std::error::Error + 'static) = &error;
                tracing::error!(error, "the listener for other nodes failed");
            },
            () = renew(&tls, folder, replaced) => {}
        }
        stop.cancelled().await;
    }
}

/// Uses each new certificate of the node.
async fn renew(tls: &ServerTls, folder: PathBuf, mut replaced: watch::Receiver<u64>) {
    while replaced.changed().await.is_ok() {
        let folder = folder.clone();
        let read = tokio::task::spawn_blocking(move || Identity::load(&folder)).await;
        let used = read.ok().and_then(Result::ok).map(|identity| tls.replace(&identity));
        if !matches!(used, Some(Ok(()))) {
            tracing::warn!("cannot use the new certificate for connections from other nodes yet");
        }
    }
    std::future::pending().await
}

/// Lets calls through to shims, gives out contents, and vouches.
struct Gate {
    paths: Paths,
    trees: Arc<Trees>,
    images: Arc<Images>,
    arbiter: Arbiter,
    /// Places of those that read contents.
    readers: Arc<Semaphore>,
    /// The same for blobs of images, of which each node reads several at a time.
    blob_readers: Arc<Semaphore>,
    stop: CancellationToken,
}

impl Gate {
    /// The shim that a call is for, as soon as it listens: the other node may be quicker.
    async fn find(&self, call: &LinkCall, caller: &Peer) -> Result<UnixStream, Status> {
        let (home, until) = (self.paths.shim(call.id), Instant::now() + SHIM.0);
        let nothing =
            || Status::not_found(format!("assignment {} is not running on this node", call.id));
        let orders = loop {
            match orders(&home).await {
                Some(orders) => break orders,
                None if Instant::now() >= until => return Err(nothing()),
                None => sleep(SHIM.1).await,
            }
        };
        let admitted = admit(caller, wall_ms(), call.node_rank, &orders.assignment);
        admitted.map_err(|refused| Status::permission_denied(refused.to_string()))?;
        connect_soon(&home).await.map_err(|_| nothing())
    }
}

/// A place among those that read.
fn place(places: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Status> {
    let busy =
        |_| Status::resource_exhausted("too many nodes are already downloading from this node");
    Arc::clone(places).try_acquire_owned().map_err(busy)
}

/// The node behind a call.
fn caller_of<T>(request: &Request<T>) -> Result<Arc<Peer>, Status> {
    let caller = request.extensions().get::<Caller>().and_then(|caller| caller.peer.clone());
    // Before anything is looked for: users and members have certificates too.
    let caller = caller.filter(|caller| matches!(caller.principal, Principal::Node(_)));
    caller.ok_or_else(|| Status::unauthenticated("a node certificate is required"))
}

#[tonic::async_trait]
impl PeerService for Gate {
    type LinkStream = Pin<Box<dyn Stream<Item = Result<RelayPiece, Status>> + Send>>;
    type FetchStream = ReceiverStream<Result<TreePiece, Status>>;
    type FetchBlobStream = Self::FetchStream;

    async fn fetch(
        &self,
        request: Request<FetchRequest>,
    ) -> Result<Response<Self::FetchStream>, Status> {
        let refused = |refused: Refused| Status::permission_denied(refused.to_string());
        let node = node_of(&*caller_of(&request)?, wall_ms()).map_err(refused)?;
        let FetchRequest { content, offset } = request.into_inner();
        let name = Hash::try_from(content.as_ref());
        let name =
            name.map_err(|_| Status::invalid_argument("a content hash must be 32 bytes long"))?;
        let from = self
            .trees
            .open(name)
            .ok_or_else(|| Status::not_found("the content is not on this node"))?;
        let sending = Sending { from, offset, _permit: place(&self.readers)? };
        // The name is a secret.
        tracing::debug!(%node, offset, "serving content to another node");
        Ok(Response::new(sending.pieces(self.stop.clone())))
    }

    async fn fetch_blob(
        &self,
        request: Request<FetchBlobRequest>,
    ) -> Result<Response<Self::FetchBlobStream>, Status> {
        let refused = |refused: Refused| Status::permission_denied(refused.to_string());
        let caller = node_of(&*caller_of(&request)?, wall_ms()).map_err(refused)?;
        let FetchBlobRequest { allocation_id, group, key, offset } = request.into_inner();
        let group = u8::try_from(group).map_err(|_| Status::invalid_argument("no such group"))?;
        let home = self.paths.shim(AssignmentId { allocation: AllocationId(allocation_id), group });
        let wanted = Wanted { images: Arc::clone(&self.images), caller, home, key, offset };
        Ok(Response::new(wanted.pieces(place(&self.blob_readers)?, self.stop.clone())))
    }

    async fn vouch(
        &self,
        request: Request<VouchRequest>,
    ) -> Result<Response<VouchResponse>, Status> {
        let refused = |refused: Refused| Status::permission_denied(refused.to_string());
        let node = node_of(&*caller_of(&request)?, wall_ms()).map_err(refused)?;
        let question = Question::from_payload(&request.get_ref().question);
        let question = question.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(VouchResponse { vouches: self.arbiter.vouches(node, question) }))
    }

    async fn link(
        &self,
        request: Request<Streaming<RelayPiece>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let caller = caller_of(&request)?;
        let call = LinkCall::read(request.metadata());
        let call = call.ok_or_else(|| {
            Status::invalid_argument("the request does not specify an assignment")
        })?;
        let mut shim = self.find(&call, &caller).await?;
        let gone = |error: io::Error| Status::unavailable(error.to_string());
        say(&mut shim, &Message::Neighbour(call.node_rank)).await.map_err(gone)?;
        let (out, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
        let inbound = request.into_inner().map(|piece| piece.map(|piece| piece.data));
        let (mut far, stop) = (Tunnel::new(inbound, out), self.stop.clone());
        // It ends with either side.
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = copy_bidirectional(&mut shim, &mut far) => {}
            }
        });
        let pieces = ReceiverStream::new(queue).map(|data| Ok(RelayPiece { data }));
        let pieces: Self::LinkStream = Box::pin(pieces);
        Ok(Response::new(pieces))
    }
}
