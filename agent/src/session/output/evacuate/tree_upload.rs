//! Sends one archive to one coordinator: its manifest, and then only the segments that the
//! coordinator lacks. So a repeated upload resumes, and unchanged data is not sent again.

use super::run_blocking;
use crate::cluster::link;
use bytes::{Bytes, BytesMut};
use std::io;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use yard_common::limits::EVACUATED_LIST_BYTES_MAX;
use yard_proto::internal::put_output_request::Payload;
use yard_proto::internal::{PutOutputRequest, PutOutputResponse};
use yard_runtime::archive::{Manifest, SegmentFilter, manifest_byte_range};

/// How long a coordinator may send nothing. It shows progress every few seconds, so an upload has
/// no other time limit, however slow its link is.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of messages that are queued for the connection.
const QUEUED_MESSAGES_MAX: usize = 4;

/// Uploads the archive that arrives in `pieces`. `header_message` identifies the copy.
pub(super) async fn upload_tree(
    mut client: link::Client,
    header_message: PutOutputRequest,
    mut pieces: mpsc::Receiver<Bytes>,
) -> Result<PutOutputResponse, Status> {
    // Start the call only once the files are hashed: the coordinator would time out meanwhile.
    let first_piece = pieces.recv().await.ok_or_else(|| Status::aborted("the archive is empty"))?;
    let (request_tx, request_rx) = mpsc::channel(QUEUED_MESSAGES_MAX);
    let _ = request_tx.try_send(header_message);
    let (missing_tx, missing_rx) = oneshot::channel();
    let receive = async {
        let silence = |_| Status::deadline_exceeded("it does not respond");
        let call = timeout(SILENCE_TIMEOUT, client.put_tree(ReceiverStream::new(request_rx)));
        let mut responses = call.await.map_err(silence)??.into_inner();
        let mut missing_tx = Some(missing_tx);
        loop {
            let response =
                timeout(SILENCE_TIMEOUT, responses.message()).await.map_err(silence)??;
            let mut response =
                response.ok_or_else(|| Status::unavailable("the call ended early"))?;
            if response.is_stored || response.is_job_removed {
                return Ok(response);
            }
            if let Some(missing) = response.missing.take()
                && let Some(missing_tx) = missing_tx.take()
            {
                let _ = missing_tx.send(missing.positions);
            }
        }
    };
    let send = async {
        // If the archive ends early or the call fails, the response has the cause.
        let _ = send_archive(first_piece, pieces, request_tx, missing_rx).await;
        std::future::pending().await
    };
    tokio::select! {
        response = receive => response,
        never = send => never,
    }
}

async fn send_archive(
    first_piece: Bytes,
    mut pieces: mpsc::Receiver<Bytes>,
    request_tx: mpsc::Sender<PutOutputRequest>,
    missing_rx: oneshot::Receiver<Vec<u32>>,
) -> Option<()> {
    let send = |data| request_tx.send(PutOutputRequest { payload: Some(Payload::Data(data)) });
    let mut prefix = BytesMut::new();
    let mut piece = first_piece;
    let manifest_range = loop {
        let sent_len = prefix.len();
        prefix.extend_from_slice(&piece);
        let range = manifest_byte_range(&prefix, EVACUATED_LIST_BYTES_MAX).ok()?;
        if let Some(range) = range.filter(|range| range.end <= prefix.len()) {
            send(piece.split_to(range.end - sent_len)).await.ok()?;
            break range;
        }
        send(piece).await.ok()?;
        piece = pieces.recv().await?;
    };
    let parse = move || Manifest::from_bytes(&prefix[manifest_range]).map_err(io::Error::other);
    let segments = run_blocking(move || Ok(parse()?.segments())).await.ok()?;
    let mut filter = SegmentFilter::new(&segments, &missing_rx.await.ok()?);
    loop {
        let mut selected = filter.select(&piece);
        if selected.is_empty() && !filter.is_finished() {
            // The coordinator must not time out while much data is skipped.
            selected.push(Bytes::new());
        }
        for data in selected {
            send(data).await.ok()?;
        }
        if filter.is_finished() {
            return Some(());
        }
        piece = pieces.recv().await?;
    }
}
