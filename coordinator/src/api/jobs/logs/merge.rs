//! Merges the log streams of several nodes, in the order in which the logs were written.
//!
//! **Invariant.** An idle stream delays the others only once, for a short timeout. It is then not
//! waited for until it sends again.

use crate::sessions::Answers;
use futures_util::{StreamExt, stream};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use yard_proto::v1::{LogsResponse, logs_response};

/// How long to wait for a node that may still send an older chunk. Without `follow`, a node
/// promptly sends either a chunk or the end of its stream.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same with `follow`, where a node may send nothing for hours.
const PATIENCE_FOLLOWING: Duration = Duration::from_millis(100);

/// The log stream of one node.
struct NodeStream {
    answers: Answers<LogsResponse>,
    /// The next message, which has been received but not emitted yet.
    head: Option<Result<LogsResponse, Status>>,
    /// When the latest chunk was written. The merge sorts by this.
    wall_ms: u64,
    /// The stream has timed out, and is not waited for until it sends again.
    quiet: bool,
    over: bool,
}

/// Which streams [`fill_heads`] waits for.
#[derive(Clone, Copy, PartialEq)]
enum WaitFor {
    /// All that are not idle, and at least one.
    AllActive,
    /// Any one.
    Any,
}

/// Merges `streams` by the time at which their chunks were written.
pub(crate) fn in_order(streams: Vec<Answers<LogsResponse>>, follow: bool) -> Answers<LogsResponse> {
    let merge_timeout = if follow { PATIENCE_FOLLOWING } else { PATIENCE };
    let new_stream = |responses| NodeStream {
        answers: responses,
        head: None,
        wall_ms: 0,
        quiet: false,
        over: false,
    };
    let nodes: Vec<NodeStream> = streams.into_iter().map(new_stream).collect();
    Box::pin(stream::unfold(nodes, move |mut nodes| async move {
        if timeout(merge_timeout, heads(&mut nodes, WaitFor::AllActive)).await.is_err() {
            let timed_out = nodes.iter_mut().filter(|node| node.head.is_none());
            timed_out.for_each(|node| node.quiet = true);
            heads(&mut nodes, WaitFor::Any).await;
        }
        let ready = nodes.iter_mut().filter(|node| node.head.is_some());
        let oldest = ready.min_by_key(|node| node.wall_ms)?;
        Some((oldest.head.take()?, nodes))
    }))
}

/// Polls the streams until those that `wait_for` selects have a head, or until all have finished.
async fn heads(nodes: &mut [NodeStream], wait_for: WaitFor) {
    poll_fn(|cx| {
        let mut has_head = false;
        let mut has_pending_active = false;
        for node in nodes.iter_mut() {
            if node.head.is_none() && !node.over {
                match node.answers.poll_next_unpin(cx) {
                    Poll::Ready(Some(head)) => node.take(head),
                    Poll::Ready(None) => node.over = true,
                    Poll::Pending => has_pending_active |= !node.quiet,
                }
            }
            has_head |= node.head.is_some();
        }
        let are_all_finished = nodes.iter().all(|node| node.over);
        let must_wait = wait_for == WaitFor::AllActive && has_pending_active;
        if are_all_finished || (has_head && !must_wait) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl NodeStream {
    fn take(&mut self, head: Result<LogsResponse, Status>) {
        if let Ok(LogsResponse { what: Some(logs_response::What::Chunk(chunk)) }) = &head {
            // A chunk without a time keeps the time of the previous one.
            self.wall_ms = self.wall_ms.max(chunk.written_wall_ms);
        }
        self.head = Some(head);
        self.quiet = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1::LogChunk;

    fn piece(rank: u32, written_wall_ms: u64) -> Result<LogsResponse, Status> {
        let chunk = LogChunk { rank, written_wall_ms, ..LogChunk::default() };
        Ok(LogsResponse { what: Some(logs_response::What::Chunk(chunk)) })
    }

    async fn next(logs: &mut Answers<LogsResponse>) -> Option<(u32, u64)> {
        match logs.next().await?.unwrap().what.unwrap() {
            logs_response::What::Chunk(chunk) => Some((chunk.rank, chunk.written_wall_ms)),
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_oldest_piece_comes_first_and_silence_holds_nothing_up() {
        let finished_stream = |rank, times: &[u64]| {
            let chunks: Vec<_> = times.iter().map(|wall_ms| piece(rank, *wall_ms)).collect();
            Box::pin(stream::iter(chunks)) as Answers<LogsResponse>
        };
        let follow = false;
        let mut logs =
            in_order(vec![finished_stream(0, &[10, 30, 0]), finished_stream(1, &[20, 40])], follow);
        for expected in [(0, 10), (1, 20), (0, 30), (0, 0), (1, 40)] {
            assert_eq!(next(&mut logs).await, Some(expected));
        }
        assert_eq!(next(&mut logs).await, None);

        let (sender, receiver) = tokio::sync::mpsc::channel(8);
        let slow = Box::pin(tokio_stream::wrappers::ReceiverStream::new(receiver));
        let follow = true;
        let mut logs = in_order(vec![slow, finished_stream(1, &[20, 40, 50])], follow);
        let started_at = tokio::time::Instant::now();
        assert_eq!(next(&mut logs).await, Some((1, 20)));
        assert_eq!(next(&mut logs).await, Some((1, 40)));
        assert_eq!(started_at.elapsed(), PATIENCE_FOLLOWING, "the idle stream delays only once");
        sender.send(piece(0, 45)).await.unwrap();
        assert_eq!(next(&mut logs).await, Some((0, 45)));
        drop(sender);
        assert_eq!(next(&mut logs).await, Some((1, 50)));
        assert_eq!(next(&mut logs).await, None);
    }
}
