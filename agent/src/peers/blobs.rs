//! Blobs of an image for the other nodes of a gang: each that this node fetches for the same gang,
//! as soon as it begins to come in.

use super::fetch::{AHEAD, NOTHING, Sending};
use super::orders;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use yard_agent_base::cache::{self, Kind};
use yard_agent_base::download::Readable;
use yard_agent_images::Images;
use yard_common::id::NodeId;
use yard_proto::internal::TreePiece;
use yard_runtime::shutdown::CancellationToken;

/// How long a caller may be ahead of this node. A node with another processor never wants the same.
const AHEAD_OF_US: Duration = Duration::from_secs(10);
/// Between two looks whether the blob has begun to come.
const LOOK: Duration = Duration::from_millis(20);

type Out = mpsc::Sender<Result<TreePiece, Status>>;

/// What another node asks for.
pub(super) struct Wanted {
    pub(super) images: Arc<Images>,
    pub(super) caller: NodeId,
    /// The directory of the assignment that both have a part in.
    pub(super) home: PathBuf,
    pub(super) key: String,
    pub(super) offset: u64,
}

impl Wanted {
    /// All of it, until it is stopped.
    pub(super) fn pieces(
        self,
        permit: OwnedSemaphorePermit,
        stop: CancellationToken,
    ) -> ReceiverStream<Result<TreePiece, Status>> {
        let (out, queue) = mpsc::channel(AHEAD);
        let send = async move {
            let from = match self.open(&out).await {
                Ok(from) => from,
                Err(status) => return drop(out.send(Err(status)).await),
            };
            let mut sending = Sending { from, offset: self.offset, _permit: permit };
            while let Some(piece) = sending.next().await {
                let is_last = piece.is_err();
                if out.send(piece).await.is_err() || is_last {
                    return;
                }
            }
        };
        tokio::spawn(stop.run_until_cancelled_owned(send));
        ReceiverStream::new(queue)
    }

    /// Waits for it, and says each second that there is nothing yet.
    async fn open(&self, out: &Out) -> Result<Readable, Status> {
        let (since, mut told, mut is_admitted) = (Instant::now(), Instant::now(), false);
        loop {
            if !is_admitted && let Some(orders) = orders(&self.home).await {
                is_admitted = orders.assignment.nodes.iter().any(|it| it.node == Some(self.caller));
                if !is_admitted {
                    return Err(Status::permission_denied("the caller is not part of this gang"));
                }
            }
            let is_ours =
                is_admitted && cache::answers(&self.home, Kind::Images).contains(&self.key);
            match is_ours.then(|| self.images.open(&self.key)) {
                Some(Some(readable)) => return Ok(readable),
                None if since.elapsed() > AHEAD_OF_US => {
                    return Err(Status::not_found("this node is not downloading that blob"));
                }
                Some(None) | None => sleep(LOOK).await,
            }
            if told.elapsed() >= NOTHING {
                told = Instant::now();
                out.send(Ok(TreePiece::default())).await.map_err(|_| Status::cancelled(""))?;
            }
        }
    }
}
