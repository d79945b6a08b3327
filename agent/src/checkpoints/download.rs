//! Reads the archive of one part of a checkpoint directly from the cluster's bucket. The bucket
//! stores the archive in *chunks*, of which several are downloaded concurrently. The caller
//! verifies the data.

use crate::bucket::BucketClient;
use crate::cluster::{Cluster, link};
use crate::limits::BUCKET_CONCURRENT_CHUNKS_MAX;
use futures_util::future::ready;
use futures_util::stream::{self, BoxStream, StreamExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use yard_proto::BUCKET_CHUNK_BYTES;
use yard_proto::internal::{ContentPiece, ReadCheckpointPartRequest};

/// How long a coordinator may take to presign a URL.
const PRESIGN_TIMEOUT: Duration = Duration::from_secs(5);

type PieceSender = mpsc::UnboundedSender<Result<ContentPiece, Status>>;

struct Download {
    coordinators: Vec<link::Client>,
    bucket: BucketClient,
    request: ReadCheckpointPartRequest,
    size_bytes: u64,
}

/// Streams an archive of `size_bytes`, starting at `request.offset`.
pub(super) fn stream_from_bucket(
    cluster: &Cluster,
    request: ReadCheckpointPartRequest,
    size_bytes: u64,
) -> BoxStream<'static, Result<ContentPiece, Status>> {
    let members = cluster.roster_store.subscribe().borrow().members.clone();
    let coordinators = members.iter().filter_map(|(id, address)| {
        let relay = cluster.relay_address_for(address);
        link::client_for_member(relay.as_deref(), *id, address, &cluster.tls).ok()
    });
    let chunk_indexes =
        request.offset / BUCKET_CHUNK_BYTES..size_bytes.div_ceil(BUCKET_CHUNK_BYTES);
    let download = Arc::new(Download {
        coordinators: coordinators.collect(),
        bucket: BucketClient::default(),
        request,
        size_bytes,
    });
    let start_chunk = move |chunk_index: u64| {
        // The channel needs no limit, because it receives the pieces of only one chunk.
        let (piece_tx, piece_rx) = mpsc::unbounded_channel();
        let download = Arc::clone(&download);
        tokio::spawn(async move {
            tokio::select! {
                () = piece_tx.closed() => {}
                result = download.fetch_chunk(chunk_index, &piece_tx) => {
                    if let Err(cause) = result {
                        let _ = piece_tx.send(Err(Status::unavailable(cause)));
                    }
                }
            }
        });
        ready(UnboundedReceiverStream::new(piece_rx))
    };
    let chunks = stream::iter(chunk_indexes).map(start_chunk);
    // `buffered` starts the downloads of later chunks before the receiver reaches them.
    chunks.buffered(BUCKET_CONCURRENT_CHUNKS_MAX).flatten().boxed()
}

impl Download {
    async fn fetch_chunk(&self, chunk_index: u64, piece_tx: &PieceSender) -> Result<(), String> {
        let chunk_start = chunk_index * BUCKET_CHUNK_BYTES;
        let mut position = chunk_start.max(self.request.offset);
        let end = self.size_bytes.min(chunk_start + BUCKET_CHUNK_BYTES);
        let url = self.presign(position).await?;
        let offset_in_chunk = position - chunk_start;
        // Returns whether the download should continue.
        let forward_piece = |data: bytes::Bytes| {
            position += data.len() as u64;
            position <= end
                && piece_tx.send(Ok(ContentPiece { data, ..Default::default() })).is_ok()
        };
        self.bucket.get(&url, offset_in_chunk, forward_piece).await?;
        if position == end { Ok(()) } else { Err("a chunk has the wrong size".into()) }
    }

    /// Requests the URL of the chunk at `offset`, and returns the first URL that arrives. All
    /// coordinators are asked, since only some have the stub that refers to the bucket's objects.
    async fn presign(&self, offset: u64) -> Result<String, String> {
        let mut calls = stream::FuturesUnordered::new();
        for mut client in self.coordinators.iter().cloned() {
            let request = ReadCheckpointPartRequest { offset, ..self.request.clone() };
            calls.push(async move { client.presign_checkpoint_chunk(request).await });
        }
        let mut cause = "no coordinator responds".to_string();
        while let Ok(Some(response)) = timeout(PRESIGN_TIMEOUT, calls.next()).await {
            match response {
                Ok(response) => return Ok(response.into_inner().url),
                Err(status) => cause = link::describe_status(&status),
            }
        }
        Err(format!("cannot get a URL from a coordinator: {cause}"))
    }
}
