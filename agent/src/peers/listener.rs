//! The agent's gRPC listener for other agents.

use super::admission::{authenticate_node, authorize_link};
use super::blobs::BlobRequest;
use super::{
    Arbiter, SHIM_POLL_INTERVAL, SHIM_START_TIMEOUT, connect_to_starting_shim, read_shim_input,
    send_to_shim,
};
use crate::checkpoint_store::ArchiveStore;
use crate::limits::PEER_CHECKPOINT_DOWNLOADS_MAX;
use crate::limits::{
    CONCURRENT_IMAGE_LAYERS_MAX, PEER_DOWNLOADS_MAX, STREAM_QUEUE_LEN_MAX,
    STREAMS_PER_CONNECTION_MAX,
};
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
use yard_agent_images::ImageManager;
use yard_agent_shim::shim::gang::ChannelMessage;
use yard_agent_sys::wall_ms;
use yard_common::id::{AllocationId, NodeId};
use yard_convert::GangLinkEnds;
use yard_convert::wire::Payload;
use yard_core::agent::AssignmentId;
use yard_core::lease::VouchQuery;
use yard_proto::internal::ReadCheckpointPartRequest;
use yard_proto::internal::peer_service_server::{PeerService, PeerServiceServer};
use yard_proto::internal::{
    ContentPiece, FetchBlobRequest, FetchSegmentRequest, TunnelChunk, VouchRequest, VouchResponse,
};
use yard_runtime::identity::{CertificateInfo, Identity, Principal};
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::{
    ClientPolicy, ConnectionInfo, Incoming, IncomingTcp, ServerTls, TlsError, Tunnel,
};

/// The interval and the timeout of HTTP/2 keepalive pings.
const HTTP2_KEEPALIVE_PERIOD: Duration = Duration::from_secs(10);

/// The listener for other agents. Its port is bound, but not served until [`PeerListener::run`].
#[derive(Debug)]
pub(crate) struct PeerListener {
    incoming: Incoming<IncomingTcp, TcpStream>,
    tls: Arc<ServerTls>,
}

/// The stores from which other nodes download.
pub(crate) struct ServedContent {
    pub(crate) images: Arc<ImageManager>,
    pub(crate) checkpoints: Arc<ArchiveStore>,
    pub(crate) segments: SegmentServer,
}

/// Streams a segment of a tree. The permit counts against the limit of concurrent readers.
type SegmentServer = Box<
    dyn Fn(FetchSegmentRequest, OwnedSemaphorePermit) -> Result<PieceStream, Status> + Send + Sync,
>;
type PieceStream = ReceiverStream<Result<ContentPiece, Status>>;

/// Why the agent cannot listen.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ListenError {
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The address is in use, or does not belong to this machine.
    #[error(transparent)]
    Bind(#[from] io::Error),
}

impl PeerListener {
    /// Binds the address, with the node's identity for TLS.
    pub(crate) async fn bind(
        address: SocketAddr,
        identity: &Identity,
    ) -> Result<PeerListener, ListenError> {
        let tls = ServerTls::new(identity, ClientPolicy::AuthenticatedOnly)?;
        let incoming = Incoming::bind(address, tls.clone()).await?;
        Ok(PeerListener { incoming, tls })
    }

    /// The bound port.
    pub(crate) fn port(&self) -> u16 {
        self.incoming.local_addr().map_or(0, |address| address.port())
    }

    /// Serves until `stop` is cancelled. Reloads the node's certificate from `identity_dir`
    /// whenever `certificate_generation`, which counts its renewals, changes.
    pub(crate) async fn run(
        self,
        paths: Paths,
        content: ServedContent,
        arbiter: Arbiter,
        (identity_dir, certificate_generation): (PathBuf, watch::Receiver<u64>),
        stop: CancellationToken,
    ) {
        let PeerListener { incoming, tls } = self;
        let ServedContent { images, checkpoints, segments } = content;
        let blob_download_permits =
            Arc::new(Semaphore::new(PEER_DOWNLOADS_MAX * CONCURRENT_IMAGE_LAYERS_MAX));
        let service = PeerServer {
            paths,
            images,
            checkpoints,
            segments,
            chunk_download_permits: Arc::new(Semaphore::new(PEER_CHECKPOINT_DOWNLOADS_MAX)),
            arbiter,
            blob_download_permits,
            stop: stop.clone(),
        };
        let server = Server::builder()
            .http2_keepalive_interval(Some(HTTP2_KEEPALIVE_PERIOD))
            .http2_keepalive_timeout(Some(HTTP2_KEEPALIVE_PERIOD))
            .max_frame_size(crate::limits::HTTP2_FRAME_BYTES_MAX)
            .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
            .add_service(PeerServiceServer::new(service))
            .serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned());
        tokio::select! {
            result = server => if let Err(error) = result {
                let error: &(dyn std::error::Error + 'static) = &error;
                tracing::error!(error, "the listener for other nodes failed");
            },
            () = reload_certificates(&tls, identity_dir, certificate_generation) => {}
        }
        // Returning before `stop` is cancelled would stop the whole agent.
        stop.cancelled().await;
    }
}

/// Loads each new certificate of the node into `tls`. Never returns.
async fn reload_certificates(
    tls: &ServerTls,
    identity_dir: PathBuf,
    mut certificate_generation: watch::Receiver<u64>,
) {
    while certificate_generation.changed().await.is_ok() {
        let identity_dir = identity_dir.clone();
        let load_result = tokio::task::spawn_blocking(move || Identity::load(&identity_dir)).await;
        let replace_result =
            load_result.ok().and_then(Result::ok).map(|identity| tls.replace(&identity));
        if !matches!(replace_result, Some(Ok(()))) {
            tracing::warn!("cannot use the new certificate for connections from other nodes yet");
        }
    }
    std::future::pending().await
}

/// The gRPC service: accepts *gang links*, the connections between the shims of a gang, serves
/// code, image blobs, checkpoints and inputs, and answers as an arbiter.
struct PeerServer {
    paths: Paths,
    images: Arc<ImageManager>,
    checkpoints: Arc<ArchiveStore>,
    segments: SegmentServer,
    arbiter: Arbiter,
    /// Limits the concurrent downloads of chunks of checkpoints, code and inputs from this node.
    chunk_download_permits: Arc<Semaphore>,
    /// Limits the concurrent downloads of image blobs from this node.
    blob_download_permits: Arc<Semaphore>,
    stop: CancellationToken,
}

impl PeerServer {
    /// Authorizes the caller and connects to the shim. Waits briefly for the shim, since the caller
    /// may have received its assignment earlier than this node did.
    async fn connect_to_shim(
        &self,
        link_ends: &GangLinkEnds,
        caller: &CertificateInfo,
    ) -> Result<UnixStream, Status> {
        let shim_dir = self.paths.shim_dir(link_ends.target_assignment);
        let deadline = Instant::now() + SHIM_START_TIMEOUT;
        let not_running_error = || {
            Status::not_found(format!(
                "assignment {} is not running on this node",
                link_ends.target_assignment
            ))
        };
        let shim_input = loop {
            match read_shim_input(&shim_dir).await {
                Some(shim_input) => break shim_input,
                None if Instant::now() >= deadline => return Err(not_running_error()),
                None => sleep(SHIM_POLL_INTERVAL).await,
            }
        };
        let authorization =
            authorize_link(caller, wall_ms(), link_ends.caller_node_rank, &shim_input.assignment);
        authorization.map_err(|error| Status::permission_denied(error.to_string()))?;
        connect_to_starting_shim(&shim_dir).await.map_err(|_| not_running_error())
    }
}

fn assignment_id(allocation_id: u64, group_index: u32) -> Result<AssignmentId, Status> {
    let group_index =
        u8::try_from(group_index).map_err(|_| Status::invalid_argument("no such group"))?;
    Ok(AssignmentId { allocation: AllocationId(allocation_id), group_index })
}

/// Acquires a permit for one download, or fails if all are in use.
fn acquire_permit(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Status> {
    let busy_error =
        |_| Status::resource_exhausted("too many nodes are already downloading from this node");
    Arc::clone(permits).try_acquire_owned().map_err(busy_error)
}

/// The certificate of the peer that sent a request. Fails unless that peer is a node.
fn calling_node_certificate<T>(request: &Request<T>) -> Result<Arc<CertificateInfo>, Status> {
    let caller = request
        .extensions()
        .get::<ConnectionInfo>()
        .and_then(|caller| caller.authenticated_peer.clone());
    // Users and coordinators also have valid certificates, so refuse them before anything else.
    let caller = caller.filter(|caller| matches!(caller.principal, Principal::Node(_)));
    caller.ok_or_else(|| Status::unauthenticated("a node certificate is required"))
}

/// Returns the id of the node that sent a request, if its certificate is still valid.
fn authenticate_request<T>(request: &Request<T>) -> Result<NodeId, Status> {
    authenticate_node(&*calling_node_certificate(request)?, wall_ms())
        .map_err(|error| Status::permission_denied(error.to_string()))
}

#[tonic::async_trait]
impl PeerService for PeerServer {
    type LinkStream = Pin<Box<dyn Stream<Item = Result<TunnelChunk, Status>> + Send>>;
    type FetchBlobStream = PieceStream;
    type FetchSegmentStream = PieceStream;
    type FetchCheckpointPartStream =
        Pin<Box<dyn Stream<Item = Result<ContentPiece, Status>> + Send>>;

    async fn fetch_blob(
        &self,
        request: Request<FetchBlobRequest>,
    ) -> Result<Response<Self::FetchBlobStream>, Status> {
        let caller = authenticate_request(&request)?;
        let FetchBlobRequest { allocation_id, group_index, key, offset } = request.into_inner();
        let shim_dir = self.paths.shim_dir(assignment_id(allocation_id, group_index)?);
        let blob_request = BlobRequest {
            images: Arc::clone(&self.images),
            caller,
            shim_dir,
            blob_key: key,
            offset,
        };
        Ok(Response::new(
            blob_request
                .into_stream(acquire_permit(&self.blob_download_permits)?, self.stop.clone()),
        ))
    }

    async fn fetch_checkpoint_part(
        &self,
        request: Request<ReadCheckpointPartRequest>,
    ) -> Result<Response<Self::FetchCheckpointPartStream>, Status> {
        authenticate_request(&request)?;
        let permit = acquire_permit(&self.chunk_download_permits)?;
        let pieces = self.checkpoints.stream(request.get_ref())?;
        let hold_permit = move |piece| {
            let _permit = &permit;
            piece
        };
        Ok(Response::new(Box::pin(pieces.map(hold_permit))))
    }

    async fn fetch_segment(
        &self,
        request: Request<FetchSegmentRequest>,
    ) -> Result<Response<Self::FetchSegmentStream>, Status> {
        authenticate_request(&request)?;
        let permit = acquire_permit(&self.chunk_download_permits)?;
        Ok(Response::new((self.segments)(request.into_inner(), permit)?))
    }

    async fn vouch(
        &self,
        request: Request<VouchRequest>,
    ) -> Result<Response<VouchResponse>, Status> {
        let asking_node = authenticate_request(&request)?;
        let query = VouchQuery::from_payload(&request.get_ref().query);
        let query = query.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(VouchResponse { vouches: self.arbiter.vouches_for(asking_node, query) }))
    }

    async fn link(
        &self,
        request: Request<Streaming<TunnelChunk>>,
    ) -> Result<Response<Self::LinkStream>, Status> {
        let caller = calling_node_certificate(&request)?;
        let link_ends = GangLinkEnds::from_metadata(request.metadata());
        let link_ends = link_ends.ok_or_else(|| {
            Status::invalid_argument("the request does not specify an assignment")
        })?;
        let mut shim_socket = self.connect_to_shim(&link_ends, &caller).await?;
        let unavailable_error = |error: io::Error| Status::unavailable(error.to_string());
        // The nodes of a gang form a tree. Send the shim the node rank of the child at the other
        // end of the link.
        send_to_shim(&mut shim_socket, &ChannelMessage::PeerNodeRank(link_ends.caller_node_rank))
            .await
            .map_err(unavailable_error)?;
        let (outbound_tx, outbound_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
        let inbound = request.into_inner().map(|result| result.map(|chunk| chunk.data));
        let mut tunnel = Tunnel::new(inbound, outbound_tx);
        let stop = self.stop.clone();
        // When one side closes, `copy_bidirectional` passes the end of the stream on to the other.
        // It returns once both sides have closed, or on an error.
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                _ = copy_bidirectional(&mut shim_socket, &mut tunnel) => {}
            }
        });
        let chunks = ReceiverStream::new(outbound_rx).map(|data| Ok(TunnelChunk { data }));
        let chunks: Self::LinkStream = Box::pin(chunks);
        Ok(Response::new(chunks))
    }
}
