//! Serves image blobs to the other nodes of a gang. Each blob that this node downloads for that
//! gang is available as soon as its download starts.

use super::fetch::{ContentSender, KEEPALIVE_INTERVAL, READ_AHEAD_PIECES};
use super::read_shim_input;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use yard_agent_base::cache::{self, CacheKind};
use yard_agent_base::download::SharedDownload;
use yard_agent_images::ImageManager;
use yard_common::id::NodeId;
use yard_proto::internal::ContentPiece;
use yard_runtime::shutdown::CancellationToken;

/// How long a request waits until this node's own pull of the gang's image lists the blob. That may
/// never happen: with a different CPU architecture, this node needs other blobs.
const BLOB_LISTING_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the download has started.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The queue of a response stream, which carries a blob in pieces.
type PieceSender = mpsc::Sender<Result<ContentPiece, Status>>;

/// Another node's request for a blob.
pub(super) struct BlobRequest {
    pub(super) images: Arc<ImageManager>,
    pub(super) caller: NodeId,
    /// The shim directory of this node's assignment in the gang.
    pub(super) shim_dir: PathBuf,
    /// Identifies the blob in the image store.
    pub(super) blob_key: String,
    pub(super) offset: u64,
}

impl BlobRequest {
    /// Streams the blob from `offset`, until it is complete or `stop` is cancelled.
    /// `permit` counts against the limit of concurrent readers.
    pub(super) fn into_stream(
        self,
        permit: OwnedSemaphorePermit,
        stop: CancellationToken,
    ) -> ReceiverStream<Result<ContentPiece, Status>> {
        let (piece_tx, piece_rx) = mpsc::channel(READ_AHEAD_PIECES);
        let send_pieces = async move {
            let content = match self.wait_for_download(&piece_tx).await {
                Ok(content) => content,
                Err(status) => return drop(piece_tx.send(Err(status)).await),
            };
            let mut sender = ContentSender { content, offset: self.offset, _permit: permit };
            while let Some(piece) = sender.next_piece().await {
                let is_error = piece.is_err();
                if piece_tx.send(piece).await.is_err() || is_error {
                    return;
                }
            }
        };
        tokio::spawn(stop.run_until_cancelled_owned(send_pieces));
        ReceiverStream::new(piece_rx)
    }

    /// Checks that the caller is in the gang, and waits until this node's download of the blob has
    /// started. Meanwhile sends an empty piece every second as a keepalive.
    async fn wait_for_download(&self, piece_tx: &PieceSender) -> Result<SharedDownload, Status> {
        let started_at = Instant::now();
        let mut last_keepalive_at = Instant::now();
        let mut is_caller_in_gang = false;
        loop {
            if !is_caller_in_gang && let Some(shim_input) = read_shim_input(&self.shim_dir).await {
                is_caller_in_gang = shim_input
                    .assignment
                    .nodes
                    .iter()
                    .any(|gang_node| gang_node.node_id == Some(self.caller));
                if !is_caller_in_gang {
                    return Err(Status::permission_denied("the caller is not part of this gang"));
                }
            }
            // Only the blobs of the assignment's image may be served to this gang. The pull of that
            // image writes their keys to a file in the shim directory.
            let image_blob_keys = || cache::read_response(&self.shim_dir, CacheKind::Images);
            let is_gang_blob = is_caller_in_gang && image_blob_keys().contains(&self.blob_key);
            if is_gang_blob {
                if let Some(download) = self.images.open_blob(&self.blob_key) {
                    return Ok(download);
                }
            } else if started_at.elapsed() > BLOB_LISTING_TIMEOUT {
                return Err(Status::not_found("this node is not downloading that blob"));
            }
            sleep(POLL_INTERVAL).await;
            if last_keepalive_at.elapsed() >= KEEPALIVE_INTERVAL {
                last_keepalive_at = Instant::now();
                piece_tx
                    .send(Ok(ContentPiece::default()))
                    .await
                    .map_err(|_| Status::cancelled(""))?;
            }
        }
    }
}
