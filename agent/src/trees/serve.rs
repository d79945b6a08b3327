//! Serves segments to other nodes.
//!
//! While this node downloads a tree, it also downloads the segments that another node requests
//! first, and passes each on as it arrives. Afterwards it serves what is in its cache.

use super::{NodeTrees, SegmentData, Tree, name_in_scope};
use crate::limits::LOG_READ_BYTES_MAX;
use crate::peers::{KEEPALIVE_INTERVAL, READ_AHEAD_PIECES};
use bytes::Bytes;
use futures_util::TryFutureExt;
use std::sync::{Arc, Weak};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use yard_proto::internal::{ContentPiece, FetchSegmentRequest};
use yard_runtime::digest::Hash;
use yard_runtime::download::RemoteError;

type PieceSender = mpsc::Sender<Result<ContentPiece, Status>>;

impl NodeTrees {
    /// Streams a segment. `permit` counts against the limit of concurrent readers.
    pub(crate) fn serve(
        self: &Arc<Self>,
        request: FetchSegmentRequest,
        permit: OwnedSemaphorePermit,
    ) -> Result<ReceiverStream<Result<ContentPiece, Status>>, Status> {
        let parse = |bytes: &[u8]| Hash::try_from(bytes).map_err(|_| not_found());
        let (hash, id) = (parse(&request.manifest_hash)?, parse(&request.segment_id)?);
        if parse(&request.serving_name)? != self.serving_name(&request.scope, &hash) {
            return Err(not_found());
        }
        let is_requested =
            |tree: &Arc<Tree>| tree.hash == hash && tree.stored.scope == request.scope;
        let download =
            self.downloads.lock().iter().rev().filter_map(Weak::upgrade).find(is_requested);
        let (node, name) = (Arc::clone(self), name_in_scope(request.scope.as_bytes(), &id));
        let (piece_tx, piece_rx) = mpsc::channel(READ_AHEAD_PIECES);
        tokio::spawn(async move {
            let _permit = permit;
            let result = match download {
                Some(tree) => relay(&tree, id, &request, &piece_tx).await,
                None => match spawn_blocking(move || node.cache.read(&hash, &name)).await {
                    Ok(Some(data)) => send(&data, request.skipped_bytes, &piece_tx).await,
                    Ok(None) | Err(_) => Err(not_found()),
                },
            };
            if let Err(status) = result {
                let _ = piece_tx.send(Err(status)).await;
            }
        });
        Ok(ReceiverStream::new(piece_rx))
    }
}

/// Passes on a segment of a download in progress. The reader verifies it.
async fn relay(
    tree: &Arc<Tree>,
    id: Hash,
    request: &FetchSegmentRequest,
    piece_tx: &PieceSender,
) -> Result<(), Status> {
    let to_status = |error: super::CallError| Status::unavailable(error.cause());
    let segment = if id == tree.hash {
        tree.manifest_segment()
    } else {
        let segments = tree.index().await.map_err(to_status)?.segments_from(request.segment_start);
        segments.first().filter(|segment| segment.id == id).cloned().ok_or_else(not_found)?
    };
    let buffer = tree.buffer_of(&segment);
    buffer.requested.notify_one();
    let forward = async {
        let (mut data_rx, mut offset) = (buffer.data.subscribe(), request.skipped_bytes);
        while offset < segment.len && !piece_tx.is_closed() {
            let data = data_rx.borrow_and_update().clone();
            if data.len() > offset {
                send(&data, offset, piece_tx).await?;
                offset = data.len();
                continue;
            }
            if data.is_waiting {
                let _ = piece_tx.try_send(Ok(ContentPiece::default()));
            }
            let _ = timeout(KEEPALIVE_INTERVAL, data_rx.changed()).await;
        }
        Ok(())
    };
    // The download finishes even if the reader leaves, since this node needs the segment too.
    tokio::try_join!(tree.get(&segment).map_err(to_status), forward).map(drop)
}

/// Sends the data from `offset` on. It is no error if the reader has left.
async fn send(data: &SegmentData, offset: u64, piece_tx: &PieceSender) -> Result<(), Status> {
    if offset > data.len() {
        return Err(not_found());
    }
    for mut slice in data.slices(offset..data.len()) {
        while !slice.is_empty() {
            let data: Bytes = slice.split_to(slice.len().min(LOG_READ_BYTES_MAX));
            let _ = piece_tx.send(Ok(ContentPiece { data, size_bytes: 0 })).await;
        }
    }
    Ok(())
}

fn not_found() -> Status {
    Status::not_found("the segment is not on this node")
}
