//! Reuses bidirectional gRPC streams for frequent calls, so that a call needs no headers and no
//! routing of its own.
//!
//! **Invariant.** A stream carries one call at a time, and returns to the pool only after its
//! response was read. So a cancelled call resets its stream, and no caller gets another caller's
//! response.

use crate::limits::{IDLE_STREAMS_MAX, REUSED_STREAM_BYTES_MAX};
use futures_util::stream::{self, BoxStream, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tonic::{Response, Status};

/// The idle streams of one gRPC method on one connection.
#[derive(Default)]
pub(super) struct StreamPool<Req, Resp>(Mutex<Vec<OpenStream<Req, Resp>>>);

struct OpenStream<Req, Resp> {
    request_tx: mpsc::Sender<Req>,
    responses: BoxStream<'static, Result<Resp, Status>>,
}

/// The stream of requests that is passed to the gRPC method.
pub(super) type RequestStream<Req> = tokio_stream::wrappers::ReceiverStream<Req>;

impl<Req: Message + Clone, Resp> StreamPool<Req, Resp> {
    /// Makes a call, which must be idempotent: if an idle stream fails, the request is sent again
    /// on a new stream from `open`. Returns `None` if the request is too large; the caller must
    /// then use the unary method.
    pub(super) async fn call<F, S>(
        &self,
        request: &Req,
        open: impl FnOnce(RequestStream<Req>) -> F,
    ) -> Option<Result<Response<Resp>, Status>>
    where
        F: Future<Output = Result<Response<S>, Status>>,
        S: stream::Stream<Item = Result<Resp, Status>> + Send + 'static,
    {
        if request.encoded_len() > REUSED_STREAM_BYTES_MAX {
            return None;
        }
        let idle_stream = self.0.lock().pop();
        if let Some(stream) = idle_stream
            && stream.request_tx.try_send(request.clone()).is_ok()
            && let Ok(response) = self.receive_and_return_to_pool(stream).await
        {
            return Some(Ok(Response::new(response)));
        }
        let (request_tx, request_rx) = mpsc::channel(1);
        request_tx.try_send(request.clone()).ok()?;
        match open(RequestStream::new(request_rx)).await.map(Response::into_parts) {
            Ok((headers, responses, extensions)) => {
                let stream = OpenStream { request_tx, responses: responses.boxed() };
                let response = self.receive_and_return_to_pool(stream).await;
                Some(response.map(|message| Response::from_parts(headers, message, extensions)))
            }
            Err(status) => Some(Err(status)),
        }
    }

    async fn receive_and_return_to_pool(
        &self,
        mut stream: OpenStream<Req, Resp>,
    ) -> Result<Resp, Status> {
        let closed_error = || Status::unavailable("the coordinator is stopping");
        let response = stream.responses.next().await.ok_or_else(closed_error)??;
        let mut idle = self.0.lock();
        if idle.len() < IDLE_STREAMS_MAX {
            idle.push(stream);
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::future::join_all;
    use std::cell::Cell;
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    /// A fake peer that echoes each request after a second, and closes each stream after three
    /// calls.
    #[derive(Default)]
    struct FakePeer {
        pool: StreamPool<String, String>,
        streams_opened: Cell<usize>,
    }

    impl FakePeer {
        async fn call(&self, text: &str) -> Option<String> {
            let open = |requests: RequestStream<String>| async {
                self.streams_opened.update(|count| count + 1);
                Ok(Response::new(requests.take(3).then(|request| async {
                    sleep(Duration::from_secs(1)).await;
                    Ok(request)
                })))
            };
            Some(self.pool.call(&text.into(), open).await?.unwrap().into_inner())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_is_reused_until_it_closes() {
        let peer = FakePeer::default();
        for (text, expected_streams) in [("a", 1), ("b", 1), ("c", 1), ("d", 2)] {
            assert_eq!(
                (peer.call(text).await.unwrap(), peer.streams_opened.get()),
                (text.into(), expected_streams)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn response_to_a_cancelled_call_reaches_no_other_caller() {
        let peer = FakePeer::default();
        peer.call("first").await.unwrap();
        timeout(Duration::from_millis(1), peer.call("cancelled")).await.unwrap_err();
        assert_eq!(peer.call("next").await.unwrap(), "next");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_streams_and_their_buffers_are_limited() {
        let peer = FakePeer::default();
        assert_eq!(peer.call(&"x".repeat(REUSED_STREAM_BYTES_MAX)).await, None);
        join_all((0..=IDLE_STREAMS_MAX).map(|_| peer.call("a"))).await;
        assert_eq!(peer.pool.0.lock().len(), IDLE_STREAMS_MAX);
    }
}
