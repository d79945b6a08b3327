//! Contents that one node has and others need: the files and the images of jobs. An agent reads
//! them from another one, and serves what it has itself, also while it still comes in.

use super::link::at;
use crate::cluster::link::describe_status;
use bytes::Bytes;
use std::io;
use std::os::unix::fs::FileExt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use thiserror::Error;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};
use yard_agent_base::download::{Progress, Readable};
use yard_common::id::NodeId;
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_proto::internal::peer_service_client::PeerServiceClient;
use yard_proto::internal::{FetchBlobRequest, FetchRequest, TreePiece, TreeSource};
use yard_runtime::identity::Principal;
use yard_runtime::shutdown::CancellationToken;
use yard_runtime::tls::{ClientTls, Expect, channel_over, dial};

/// How long a connection to another node may take, and then the answer: machines are busy with
/// their ranks, and a member takes over from one that hangs.
const CONNECTION: Duration = Duration::from_secs(3);
const ANSWER: Duration = Duration::from_secs(10);
/// Pieces that are read before they can be sent.
pub(super) const AHEAD: usize = 2;
/// How often a node says that there is nothing new.
pub(super) const NOTHING: Duration = Duration::from_secs(1);

/// Why another node gives nothing.
#[derive(Debug, Error)]
pub(crate) enum FetchError {
    /// There is no connection: a firewall may be between.
    #[error("the node is unreachable")]
    Unreached,
    /// It is busy, has nothing, or does not let us in.
    #[error("{0}")]
    Refused(String),
}

/// Asks another node for the content that a member has named.
pub(crate) async fn fetch(
    tls: &Arc<ClientTls>,
    source: &TreeSource,
    offset: u64,
) -> Result<Streaming<TreePiece>, FetchError> {
    let request = FetchRequest { content: source.name.clone(), offset };
    ask(tls, source, |mut client| async move { client.fetch(request).await }).await
}

/// Asks another node of a gang for a blob of their image.
pub(crate) async fn fetch_blob(
    tls: &Arc<ClientTls>,
    source: &TreeSource,
    request: FetchBlobRequest,
) -> Result<Streaming<TreePiece>, FetchError> {
    ask(tls, source, |mut client| async move { client.fetch_blob(request).await }).await
}

async fn ask<F: Future<Output = Result<Response<Streaming<TreePiece>>, Status>>>(
    tls: &Arc<ClientTls>,
    source: &TreeSource,
    call: impl FnOnce(PeerServiceClient<Channel>) -> F,
) -> Result<Streaming<TreePiece>, FetchError> {
    let port = u16::try_from(source.port).unwrap_or(0);
    let address = at(&source.address, port).ok_or(FetchError::Unreached)?;
    let expect = Expect::Only(Principal::Node(NodeId(source.node_id)));
    let is_reached = Arc::new(AtomicBool::new(false));
    let reached = Arc::clone(&is_reached);
    let dial = move |host, port| {
        let reached = Arc::clone(&reached);
        async move {
            let socket = dial(host, port).await?;
            reached.store(true, Ordering::Relaxed);
            Ok(socket)
        }
    };
    let channel = channel_over(&address, tls, expect, dial);
    let channel = channel.map_err(|error| FetchError::Refused(error.to_string()))?;
    let mut asked = pin!(call(PeerServiceClient::new(channel)));
    let answer = match timeout(CONNECTION, &mut asked).await {
        Err(_) if !is_reached.load(Ordering::Relaxed) => return Err(FetchError::Unreached),
        // A machine may be too busy with its ranks to answer at once.
        Err(_) => timeout(ANSWER, asked).await,
        answered => answered,
    };
    let answer = answer.map_err(|_| FetchError::Refused("the node does not respond".into()))?;
    Ok(answer.map_err(|status| FetchError::Refused(describe_status(&status)))?.into_inner())
}

/// A content on its way to another node.
pub(super) struct Sending {
    pub(super) from: Readable,
    pub(super) offset: u64,
    /// Its place among those that are sent.
    pub(super) _permit: OwnedSemaphorePermit,
}

impl Sending {
    /// All that is left of it, until it is stopped.
    pub(super) fn pieces(
        mut self,
        stop: CancellationToken,
    ) -> ReceiverStream<Result<TreePiece, Status>> {
        let (out, queue) = mpsc::channel(AHEAD);
        let send = async move {
            while let Some(piece) = self.next().await {
                let is_last = piece.is_err();
                // Whoever reads it may have left.
                if out.send(piece).await.is_err() || is_last {
                    return;
                }
            }
        };
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = send => {}
            }
        });
        ReceiverStream::new(queue)
    }

    /// The next piece; none: that was all.
    pub(super) async fn next(&mut self) -> Option<Result<TreePiece, Status>> {
        loop {
            let Progress { held, size } = *self.from.progress.borrow_and_update();
            if held > self.offset {
                let data = match self.read(held).await {
                    Ok(data) => data,
                    Err(error) => return Some(Err(Status::unavailable(error.to_string()))),
                };
                self.offset += data.len() as u64;
                return Some(Ok(TreePiece { data, size_bytes: size, source: None }));
            }
            if size > 0 && self.offset >= size {
                return None;
            }
            match timeout(NOTHING, self.from.progress.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => {
                    return Some(Err(Status::aborted("this node aborted its own download")));
                }
                Err(_) => return Some(Ok(TreePiece::default())),
            }
        }
    }

    async fn read(&self, held: u64) -> io::Result<Bytes> {
        let (file, offset) = (Arc::clone(&self.from.file), self.offset);
        let len = usize::try_from(held - offset).unwrap_or(usize::MAX).min(LOG_READ_BYTES_MAX);
        let read = move || {
            let mut bytes = vec![0; len];
            file.read_exact_at(&mut bytes, offset).map(|()| bytes.into())
        };
        tokio::task::spawn_blocking(read).await.map_err(io::Error::other)?
    }
}
