//! Output of several machines as one, in the order in which it was written.
//!
//! **Invariant.** A machine that says nothing holds the others up for a moment only, and then no
//! more until it speaks again.

use crate::sessions::Answers;
use futures_util::{StreamExt, stream};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Status;
use yard_proto::v1::{LogsResponse, logs_response};

/// How long a machine is waited for that may have something older: it has, or says that it is done.
const PATIENCE: Duration = Duration::from_secs(2);
/// The same while its output is followed: it may be silent for hours.
const PATIENCE_FOLLOWING: Duration = Duration::from_millis(100);

/// What comes from one machine.
struct NodeStream {
    answers: Answers<LogsResponse>,
    head: Option<Result<LogsResponse, Status>>,
    /// When its last piece was written.
    wall_ms: u64,
    /// It is not waited for.
    quiet: bool,
    over: bool,
}

/// All parts as one.
pub(crate) fn in_order(parts: Vec<Answers<LogsResponse>>, follow: bool) -> Answers<LogsResponse> {
    let patience = if follow { PATIENCE_FOLLOWING } else { PATIENCE };
    let part = |answers| NodeStream { answers, head: None, wall_ms: 0, quiet: false, over: false };
    let parts: Vec<NodeStream> = parts.into_iter().map(part).collect();
    Box::pin(stream::unfold(parts, move |mut parts| async move {
        if timeout(patience, heads(&mut parts, true)).await.is_err() {
            let silent = parts.iter_mut().filter(|part| part.head.is_none());
            silent.for_each(|part| part.quiet = true);
            heads(&mut parts, false).await;
        }
        let first = parts.iter_mut().filter(|part| part.head.is_some());
        let first = first.min_by_key(|part| part.wall_ms)?;
        Some((first.head.take()?, parts))
    }))
}

/// Waits for the next piece of every part that is waited for, or of any.
async fn heads(parts: &mut [NodeStream], all: bool) {
    poll_fn(|cx| {
        let mut has_one = false;
        let mut lacks_one = false;
        for part in parts.iter_mut() {
            if part.head.is_none() && !part.over {
                match part.answers.poll_next_unpin(cx) {
                    Poll::Ready(Some(head)) => part.take(head),
                    Poll::Ready(None) => part.over = true,
                    Poll::Pending => lacks_one |= !part.quiet,
                }
            }
            has_one |= part.head.is_some();
        }
        let is_over = parts.iter().all(|part| part.over);
        if is_over || (has_one && !(all && lacks_one)) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
}

impl NodeStream {
    fn take(&mut self, head: Result<LogsResponse, Status>) {
        if let Ok(LogsResponse { what: Some(logs_response::What::Chunk(chunk)) }) = &head {
            // Whatever has no time follows what came before it.
            self.wall_ms = self.wall_ms.max(chunk.written_wall_ms);
        }
        (self.head, self.quiet) = (Some(head), false);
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
        let whole = |rank, times: &[u64]| {
            let pieces: Vec<_> = times.iter().map(|ms| piece(rank, *ms)).collect();
            Box::pin(stream::iter(pieces)) as Answers<LogsResponse>
        };
        let mut logs = in_order(vec![whole(0, &[10, 30, 0]), whole(1, &[20, 40])], false);
        for expected in [(0, 10), (1, 20), (0, 30), (0, 0), (1, 40)] {
            assert_eq!(next(&mut logs).await, Some(expected));
        }
        assert_eq!(next(&mut logs).await, None);

        let (say, said) = tokio::sync::mpsc::channel(8);
        let slow = Box::pin(tokio_stream::wrappers::ReceiverStream::new(said));
        let mut logs = in_order(vec![slow, whole(1, &[20, 40, 50])], true);
        let begun = tokio::time::Instant::now();
        assert_eq!(next(&mut logs).await, Some((1, 20)));
        assert_eq!(next(&mut logs).await, Some((1, 40)));
        assert_eq!(begun.elapsed(), PATIENCE_FOLLOWING, "it was waited for once");
        say.send(piece(0, 45)).await.unwrap();
        assert_eq!(next(&mut logs).await, Some((0, 45)));
        drop(say);
        assert_eq!(next(&mut logs).await, Some((1, 50)));
        assert_eq!(next(&mut logs).await, None);
    }
}
