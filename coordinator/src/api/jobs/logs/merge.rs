//! Merges the log streams of several nodes, in the order in which the logs were written.
//!
//! **Invariant.** An idle stream delays the others only once, for a short timeout. After that, the
//! merge does not wait for the stream until it sends again.

use crate::sessions::ResponseStream;
use futures_util::{StreamExt, stream};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use yard_proto::v1::{LogsResponse, logs_response};

/// How long to wait for a node that may still send an older chunk. Without `follow`, a node
/// promptly sends either a chunk or the end of its stream.
const MERGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Like [`MERGE_TIMEOUT`], but with `follow`, where a node may send nothing for hours.
const FOLLOW_MERGE_TIMEOUT: Duration = Duration::from_millis(100);

/// The log stream of one node.
struct NodeStream {
    responses: ResponseStream<LogsResponse>,
    /// The message that has been received but not emitted yet.
    next_message: Option<Result<LogsResponse, Status>>,
    /// When the latest received chunk was written. The merge sorts by this time.
    written_wall_ms: u64,
    /// Whether the stream has timed out. The merge does not wait for it until it sends again.
    is_idle: bool,
    is_finished: bool,
}

/// Which streams [`receive_next_messages`] waits for.
#[derive(Clone, Copy, PartialEq)]
enum WaitFor {
    /// All streams that are not idle. If all are idle, any one.
    AllActive,
    /// Any one stream.
    Any,
}

/// Merges `streams` by the time at which their chunks were written.
pub(crate) fn merge_by_time(
    streams: Vec<ResponseStream<LogsResponse>>,
    follow: bool,
) -> ResponseStream<LogsResponse> {
    let merge_timeout = if follow { FOLLOW_MERGE_TIMEOUT } else { MERGE_TIMEOUT };
    let new_stream = |responses| NodeStream {
        responses,
        next_message: None,
        written_wall_ms: 0,
        is_idle: false,
        is_finished: false,
    };
    let node_streams: Vec<NodeStream> = streams.into_iter().map(new_stream).collect();
    Box::pin(stream::unfold(node_streams, move |mut node_streams| async move {
        if timeout(merge_timeout, receive_next_messages(&mut node_streams, WaitFor::AllActive))
            .await
            .is_err()
        {
            let timed_out_streams =
                node_streams.iter_mut().filter(|stream| stream.next_message.is_none());
            timed_out_streams.for_each(|stream| stream.is_idle = true);
            receive_next_messages(&mut node_streams, WaitFor::Any).await;
        }
        let ready_streams = node_streams.iter_mut().filter(|stream| stream.next_message.is_some());
        let oldest_stream = ready_streams.min_by_key(|stream| stream.written_wall_ms)?;
        Some((oldest_stream.next_message.take()?, node_streams))
    }))
}

/// Polls the streams until those that `wait_for` selects have a `next_message`, or until all have
/// finished.
async fn receive_next_messages(node_streams: &mut [NodeStream], wait_for: WaitFor) {
    poll_fn(|cx| {
        let mut has_any_message = false;
        let mut is_active_stream_pending = false;
        for stream in node_streams.iter_mut() {
            if stream.next_message.is_none() && !stream.is_finished {
                match stream.responses.poll_next_unpin(cx) {
                    Poll::Ready(Some(message)) => stream.set_next_message(message),
                    Poll::Ready(None) => stream.is_finished = true,
                    Poll::Pending => is_active_stream_pending |= !stream.is_idle,
                }
            }
            has_any_message |= stream.next_message.is_some();
        }
        let are_all_finished = node_streams.iter().all(|stream| stream.is_finished);
        let must_wait = wait_for == WaitFor::AllActive && is_active_stream_pending;
        if are_all_finished || (has_any_message && !must_wait) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

impl NodeStream {
    fn set_next_message(&mut self, message: Result<LogsResponse, Status>) {
        if let Ok(LogsResponse { what: Some(logs_response::What::Chunk(chunk)) }) = &message {
            // A chunk without a time keeps the time of the previous one.
            self.written_wall_ms = self.written_wall_ms.max(chunk.written_wall_ms);
        }
        self.next_message = Some(message);
        self.is_idle = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1::LogChunk;

    fn chunk_response(rank: u32, written_wall_ms: u64) -> Result<LogsResponse, Status> {
        let chunk = LogChunk { rank, written_wall_ms, ..LogChunk::default() };
        Ok(LogsResponse { what: Some(logs_response::What::Chunk(chunk)) })
    }

    async fn next_rank_and_time(logs: &mut ResponseStream<LogsResponse>) -> Option<(u32, u64)> {
        match logs.next().await?.unwrap().what.unwrap() {
            logs_response::What::Chunk(chunk) => Some((chunk.rank, chunk.written_wall_ms)),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn oldest_chunk_comes_first_and_idle_stream_delays_only_once() {
        let finished_stream = |rank, times: &[u64]| {
            let chunks: Vec<_> =
                times.iter().map(|wall_ms| chunk_response(rank, *wall_ms)).collect();
            Box::pin(stream::iter(chunks)) as ResponseStream<LogsResponse>
        };
        let follow = false;
        let mut logs = merge_by_time(
            vec![finished_stream(0, &[10, 30, 0]), finished_stream(1, &[20, 40])],
            follow,
        );
        for expected in [(0, 10), (1, 20), (0, 30), (0, 0), (1, 40)] {
            assert_eq!(next_rank_and_time(&mut logs).await, Some(expected));
        }
        assert_eq!(next_rank_and_time(&mut logs).await, None);

        let (sender, receiver) = tokio::sync::mpsc::channel(8);
        let idle_stream = Box::pin(tokio_stream::wrappers::ReceiverStream::new(receiver));
        let follow = true;
        let mut logs = merge_by_time(vec![idle_stream, finished_stream(1, &[20, 40, 50])], follow);
        let started_at = tokio::time::Instant::now();
        assert_eq!(next_rank_and_time(&mut logs).await, Some((1, 20)));
        assert_eq!(next_rank_and_time(&mut logs).await, Some((1, 40)));
        assert_eq!(started_at.elapsed(), FOLLOW_MERGE_TIMEOUT, "the idle stream delays only once");
        sender.send(chunk_response(0, 45)).await.unwrap();
        assert_eq!(next_rank_and_time(&mut logs).await, Some((0, 45)));
        drop(sender);
        assert_eq!(next_rank_and_time(&mut logs).await, Some((1, 50)));
        assert_eq!(next_rank_and_time(&mut logs).await, None);
    }
}
