//! Requests a range of an archive from a node, the bucket or a coordinator. The caller verifies the
//! data.
//!
//! Each request has a TCP connection to itself, since clouds limit the rate of a connection. Later
//! requests reuse it.

use super::sources::Source;
use crate::bucket::BucketClient;
use crate::cluster::{Cluster, link};
use crate::limits::CHUNK_DOWNLOADS_MAX;
use crate::peers::{FetchError, PeerConnection};
use bytes::Bytes;
use futures_util::stream::{BoxStream, FuturesUnordered, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use yard_convert::wire::Payload;
use yard_core::checkpoints::PartLocation;
use yard_proto::BUCKET_CHUNK_BYTES;
use yard_proto::internal::{ContentSource, ReadCheckpointPartRequest};

/// How long a source may take to respond, or to send the next piece.
const PIECE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a coordinator may take to presign a URL.
const PRESIGN_TIMEOUT: Duration = Duration::from_secs(5);

/// The connections of one download.
#[derive(Default)]
pub(super) struct Connections {
    /// Those that no request uses, the oldest first.
    idle: Mutex<VecDeque<(Source, Connection)>>,
    bucket: BucketClient,
    /// The coordinator that has presigned the last URL.
    presigner: Mutex<Option<link::Client>>,
}

enum Connection {
    Peer(PeerConnection),
    Coordinator(link::Client),
}

/// The response to one request. It may cover only the start of the requested range.
pub(super) struct Response {
    pieces: BoxStream<'static, Result<Bytes, Status>>,
    remaining_bytes: u64,
    connection: Option<Connection>,
}

impl Connections {
    pub(super) async fn request(
        &self,
        cluster: &Cluster,
        source: &Source,
        (archive, range): (&PartLocation, Range<u64>),
    ) -> Result<Response, Status> {
        let request = ReadCheckpointPartRequest {
            part: archive.id.to_payload().expect("an id is small"),
            manifest_hash: archive.hash.0.to_vec().into(),
            offset: range.start,
            len: range.end - range.start,
        };
        let response = async {
            match self.connection_to(cluster, source)? {
                Some(connection) => connection.request(request).await,
                None => self.request_from_bucket(cluster, request).await,
            }
        };
        with_timeout(response).await
    }

    /// Keeps the connection of a finished response for the next request.
    pub(super) fn release(&self, source: &Source, response: Response) {
        let mut idle = self.idle.lock();
        idle.extend(response.connection.map(|connection| (source.clone(), connection)));
        if idle.len() > CHUNK_DOWNLOADS_MAX {
            idle.pop_front();
        }
    }

    /// `None` for the bucket, whose client has its own connections.
    fn connection_to(
        &self,
        cluster: &Cluster,
        source: &Source,
    ) -> Result<Option<Connection>, Status> {
        let mut idle = self.idle.lock();
        if let Some(index) = idle.iter().rposition(|(other, _)| other == source) {
            return Ok(idle.remove(index).map(|(_, connection)| connection));
        }
        Ok(Some(match source {
            Source::Peer(holder) | Source::Relay(holder) => {
                let peer = ContentSource {
                    node_id: holder.node.0,
                    address: holder.address.clone(),
                    port: holder.port.into(),
                    ..ContentSource::default()
                };
                Connection::Peer(PeerConnection::new(&cluster.tls, &peer).map_err(peer_error)?)
            }
            Source::Coordinator(id, address) => {
                Connection::Coordinator(cluster.new_client(*id, address)?)
            }
            Source::Bucket => return Ok(None),
        }))
    }

    /// The bucket stores an archive in objects of equal size. The response ends with the first one.
    async fn request_from_bucket(
        &self,
        cluster: &Cluster,
        request: ReadCheckpointPartRequest,
    ) -> Result<Response, Status> {
        let start = request.offset % BUCKET_CHUNK_BYTES;
        let end = BUCKET_CHUNK_BYTES.min(start + request.len);
        let url = self.presign(cluster, &request).await?;
        let pieces = self.bucket.get(&url, start..end).await?;
        Ok(Response { pieces, remaining_bytes: end - start, connection: None })
    }

    /// Unless the last coordinator works again, asks all and takes the first URL that arrives: only
    /// some have the stub that refers to the bucket's objects.
    async fn presign(
        &self,
        cluster: &Cluster,
        request: &ReadCheckpointPartRequest,
    ) -> Result<String, Status> {
        let last_presigner = self.presigner.lock().clone();
        if let Some(client) = last_presigner
            && let Ok(Ok((url, _))) = timeout(PRESIGN_TIMEOUT, ask_for_url(client, request)).await
        {
            return Ok(url);
        }
        let members = cluster.roster_store.subscribe().borrow().members.clone();
        let mut calls = FuturesUnordered::new();
        for (id, address) in &members {
            if let Ok(client) = cluster.new_client(*id, address) {
                calls.push(ask_for_url(client, request));
            }
        }
        let mut cause = "no coordinator responds".to_string();
        while let Ok(Some(response)) = timeout(PRESIGN_TIMEOUT, calls.next()).await {
            match response {
                Ok((url, client)) => {
                    *self.presigner.lock() = Some(client);
                    return Ok(url);
                }
                Err(status) => cause = link::describe_status(&status),
            }
        }
        Err(Status::unavailable(format!("cannot get a URL from a coordinator: {cause}")))
    }
}

impl Connection {
    async fn request(self, request: ReadCheckpointPartRequest) -> Result<Response, Status> {
        let remaining_bytes = request.len;
        let pieces = match &self {
            Connection::Peer(peer) => {
                peer.fetch_checkpoint_part(request).await.map_err(peer_error)?
            }
            Connection::Coordinator(client) => {
                client.clone().read_checkpoint_part(request).await?.into_inner()
            }
        };
        let pieces = pieces.map_ok(|piece| piece.data).boxed();
        Ok(Response { pieces, remaining_bytes, connection: Some(self) })
    }
}

impl Response {
    /// The next piece; `None` at the end of the response.
    pub(super) async fn next_piece(&mut self) -> Result<Option<Bytes>, Status> {
        if self.remaining_bytes == 0 {
            return Ok(None);
        }
        let truncated = || Err(Status::not_found("its copy is truncated"));
        let pieces = &mut self.pieces;
        let mut piece =
            with_timeout(async { pieces.next().await.unwrap_or_else(truncated) }).await?;
        // Excess data would overwrite the next chunk.
        piece.truncate(usize::try_from(self.remaining_bytes).unwrap_or(usize::MAX));
        self.remaining_bytes -= piece.len() as u64;
        Ok(Some(piece))
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let result = timeout(PIECE_TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("it does not respond")))
}

async fn ask_for_url(
    mut client: link::Client,
    request: &ReadCheckpointPartRequest,
) -> Result<(String, link::Client), Status> {
    let response = client.presign_checkpoint_chunk(request.clone()).await?;
    Ok((response.into_inner().url, client))
}

fn peer_error(error: FetchError) -> Status {
    match error {
        FetchError::NotFound(cause) => Status::not_found(cause),
        FetchError::Busy(cause) => Status::resource_exhausted(cause),
        FetchError::Unreachable | FetchError::CallFailed(_) => {
            Status::unavailable(error.to_string())
        }
    }
}
