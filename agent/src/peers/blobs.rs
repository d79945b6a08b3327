//! Serves image blobs to the other nodes of a gang. Each blob that this node downloads for that
//! gang is available as soon as its download starts.

use super::fetch::{ContentSender, KEEPALIVE_INTERVAL, READ_AHEAD_PIECES};
use super::read_orders;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use yard_agent_base::cache::{self, Kind};
use yard_agent_base::download::SharedDownload;
use yard_agent_images::Images;
use yard_common::id::NodeId;
use yard_proto::internal::TreePiece;
use yard_runtime::shutdown::CancellationToken;

/// How long a request waits for this node to start the download. A node with a different CPU
/// architecture never downloads the same blob.
const DOWNLOAD_START_TIMEOUT: Duration = Duration::from_secs(10);
/// How often to check whether the download has started.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type PieceSender = mpsc::Sender<Result<TreePiece, Status>>;

/// Another node's request for a blob.
pub(super) struct BlobRequest {
    pub(super) images: Arc<Images>,
    pub(super) caller: NodeId,
    /// The shim directory of this node's assignment in the gang.
    pub(super) shim_dir: PathBuf,
    pub(super) key: String,
    pub(super) offset: u64,
}

impl BlobRequest {
    /// Streams the blob from `offset`, until it is complete or `stop` is cancelled.
    pub(super) fn pieces(
        self,
        permit: OwnedSemaphorePermit,
        stop: CancellationToken,
    ) -> ReceiverStream<Result<TreePiece, Status>> {
        let (outbound, queue) = mpsc::channel(READ_AHEAD_PIECES);
        let send = async move {
            let content = match self.open(&outbound).await {
                Ok(content) => content,
                Err(status) => return drop(outbound.send(Err(status)).await),
            };
            let mut sender = ContentSender { content, offset: self.offset, _permit: permit };
            while let Some(piece) = sender.next().await {
                let is_last = piece.is_err();
                if outbound.send(piece).await.is_err() || is_last {
                    return;
                }
            }
        };
        tokio::spawn(stop.run_until_cancelled_owned(send));
        ReceiverStream::new(queue)
    }

    /// Waits for the download to start, and sends an empty piece every second as a keepalive.
    async fn open(&self, outbound: &PieceSender) -> Result<SharedDownload, Status> {
        let started_at = Instant::now();
        let mut last_keepalive_at = Instant::now();
        let mut is_admitted = false;
        loop {
            if !is_admitted && let Some(orders) = read_orders(&self.shim_dir).await {
                is_admitted =
                    orders.assignment.nodes.iter().any(|peer| peer.node == Some(self.caller));
                if !is_admitted {
                    return Err(Status::permission_denied("the caller is not part of this gang"));
                }
            }
            let is_gang_blob = is_admitted
                && cache::read_response(&self.shim_dir, Kind::Images).contains(&self.key);
            match is_gang_blob.then(|| self.images.open(&self.key)) {
                Some(Some(readable)) => return Ok(readable),
                None if started_at.elapsed() > DOWNLOAD_START_TIMEOUT => {
                    return Err(Status::not_found("this node is not downloading that blob"));
                }
                Some(None) | None => sleep(POLL_INTERVAL).await,
            }
            if last_keepalive_at.elapsed() >= KEEPALIVE_INTERVAL {
                last_keepalive_at = Instant::now();
                outbound.send(Ok(TreePiece::default())).await.map_err(|_| Status::cancelled(""))?;
            }
        }
    }
}
