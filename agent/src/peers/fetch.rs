//! Transfers *content* between nodes, as a stream of *pieces*. Content is a segment of a tree, an
//! image blob or a part of a managed checkpoint. An agent fetches content from other agents, and
//! serves content to them. It serves segments and blobs even while it is still downloading them.

use super::link::host_and_port;
use crate::cluster::link::describe_status;
use bytes::Bytes;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use thiserror::Error;
use tokio::io::BufReader;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Response, Status, Streaming};
use yard_agent_base::download::{DownloadProgress, SharedDownload};
use yard_common::id::NodeId;
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_proto::internal::peer_service_client::PeerServiceClient;
use yard_proto::internal::{
    ContentPiece, ContentSource, FetchBlobRequest, FetchSegmentRequest, ReadCheckpointPartRequest,
};
use yard_runtime::identity::Principal;
use yard_runtime::tls::{ClientTls, ExpectedServer, channel_over, dial_tcp};

/// How long the other node may take to accept the connection. It is short, because the content can
/// be fetched elsewhere.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a connected node may take to respond, in addition to `CONNECT_TIMEOUT`. Its ranks may
/// saturate its CPUs.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size limit of a piece. Logs are read in pieces of the same size.
const PIECE_BYTES_MAX: usize = LOG_READ_BYTES_MAX;
/// rustls reads 4 KiB at a time, which would cost more in system calls than this buffer in copies.
const SOCKET_BUFFER_BYTES: usize = 128 * 1024;
/// How many pieces may be queued for the fetching node.
pub(crate) const READ_AHEAD_PIECES: usize = 2;
/// How often an empty piece is sent while no new data is available.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Why content cannot be fetched from another node.
#[derive(Debug, Error)]
pub(crate) enum FetchError {
    /// No connection could be opened, perhaps because of a firewall.
    #[error("the node is unreachable")]
    Unreachable,
    /// The node does not have the content.
    #[error("{0}")]
    NotFound(String),
    /// The node serves too many others.
    #[error("{0}")]
    Busy(String),
    /// The call failed for any other reason: for example, the node denies access or does not
    /// respond.
    #[error("{0}")]
    CallFailed(String),
}

/// Fetches an image blob from another node of the gang.
pub(crate) async fn fetch_blob(
    tls: &Arc<ClientTls>,
    source: &ContentSource,
    request: FetchBlobRequest,
) -> Result<Streaming<ContentPiece>, FetchError> {
    PeerConnection::new(tls, source)?
        .open_stream(|mut client| async move { client.fetch_blob(request).await })
        .await
}

/// A connection to another node. It is opened on first use.
pub(crate) struct PeerConnection {
    client: PeerServiceClient<Channel>,
    is_connected: Arc<AtomicBool>,
}

impl PeerConnection {
    pub(crate) fn new(tls: &Arc<ClientTls>, source: &ContentSource) -> Result<Self, FetchError> {
        let port = u16::try_from(source.port).unwrap_or(0);
        let address = host_and_port(&source.address, port).ok_or(FetchError::Unreachable)?;
        let expected_server = ExpectedServer::Only(Principal::Node(NodeId(source.node_id)));
        let is_connected = Arc::new(AtomicBool::new(false));
        let connected_flag = Arc::clone(&is_connected);
        let dial_and_set_flag = move |host, port| {
            let connected_flag = Arc::clone(&connected_flag);
            async move {
                let socket = dial_tcp(host, port).await?;
                connected_flag.store(true, Ordering::Relaxed);
                Ok(BufReader::with_capacity(SOCKET_BUFFER_BYTES, socket))
            }
        };
        let channel = channel_over(&address, tls, expected_server, dial_and_set_flag);
        let channel = channel.map_err(|error| FetchError::CallFailed(error.to_string()))?;
        Ok(PeerConnection { client: PeerServiceClient::new(channel), is_connected })
    }

    /// Fetches a range of the archive of a managed checkpoint.
    pub(crate) async fn fetch_checkpoint_part(
        &self,
        request: ReadCheckpointPartRequest,
    ) -> Result<Streaming<ContentPiece>, FetchError> {
        self.open_stream(|mut client| async move { client.fetch_checkpoint_part(request).await })
            .await
    }

    /// Fetches a segment of a job's code or input.
    pub(crate) async fn fetch_segment(
        &self,
        request: FetchSegmentRequest,
    ) -> Result<Streaming<ContentPiece>, FetchError> {
        self.open_stream(|mut client| async move { client.fetch_segment(request).await }).await
    }

    async fn open_stream<T, F: Future<Output = Result<Response<Streaming<T>>, Status>>>(
        &self,
        call: impl FnOnce(PeerServiceClient<Channel>) -> F,
    ) -> Result<Streaming<T>, FetchError> {
        let mut pending_call = pin!(call(self.client.clone()));
        let response = match timeout(CONNECT_TIMEOUT, &mut pending_call).await {
            Err(_) if !self.is_connected.load(Ordering::Relaxed) => {
                return Err(FetchError::Unreachable);
            }
            // The node is reachable, but may be too busy with its ranks to respond quickly.
            Err(_) => timeout(RESPONSE_TIMEOUT, pending_call).await,
            result => result,
        };
        let response =
            response.map_err(|_| FetchError::CallFailed("the node does not respond".into()))?;
        response.map(Response::into_inner).map_err(|status| match status.code() {
            Code::NotFound => FetchError::NotFound(status.message().into()),
            Code::ResourceExhausted => FetchError::Busy(describe_status(&status)),
            _ => FetchError::CallFailed(describe_status(&status)),
        })
    }
}

/// Sends content to another node.
pub(super) struct ContentSender {
    pub(super) content: SharedDownload,
    pub(super) offset: u64,
    /// Counts against the limit on concurrent transfers to other nodes.
    pub(super) _permit: OwnedSemaphorePermit,
}

impl ContentSender {
    /// Returns the next piece, an empty one as a keepalive, or `None` at the end.
    pub(super) async fn next_piece(&mut self) -> Option<Result<ContentPiece, Status>> {
        loop {
            let DownloadProgress { downloaded_bytes, total_bytes } =
                *self.content.progress.borrow_and_update();
            if downloaded_bytes > self.offset {
                let data = match self.read_piece(downloaded_bytes).await {
                    Ok(data) => data,
                    Err(error) => return Some(Err(Status::unavailable(error.to_string()))),
                };
                self.offset += data.len() as u64;
                return Some(Ok(ContentPiece { data, size_bytes: total_bytes }));
            }
            // The size is 0 until it is known.
            if total_bytes > 0 && self.offset >= total_bytes {
                return None;
            }
            match timeout(KEEPALIVE_INTERVAL, self.content.progress.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => {
                    return Some(Err(Status::aborted("this node aborted its own download")));
                }
                Err(_) => return Some(Ok(ContentPiece::default())),
            }
        }
    }

    /// Reads one piece at the current offset, without passing `downloaded_bytes`.
    async fn read_piece(&self, downloaded_bytes: u64) -> io::Result<Bytes> {
        let file = Arc::clone(&self.content.file);
        let offset = self.offset;
        let len =
            usize::try_from(downloaded_bytes - offset).unwrap_or(usize::MAX).min(PIECE_BYTES_MAX);
        let read_blocking = move || {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes.into())
        };
        tokio::task::spawn_blocking(read_blocking).await.map_err(io::Error::other)?
    }
}
