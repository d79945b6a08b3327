//! Buffers a user's request before the call waits for a permit from the per-user call limit. A
//! second per-user limit, with its own *buffer permits*, counts the buffered bytes.
//!
//! **Invariant.** No call holds a permit of the call limit, or waits for one, while its request is
//! still arriving. Otherwise all calls of a user could deadlock: the calls on a connection share
//! one HTTP/2 flow control window, so the unread requests of waiting calls would fill the window
//! and block the requests of the calls that hold the permits.

use crate::api::shared::refusal::Refusal;
use crate::limits::PUBLIC_REQUEST_BYTES_MAX;
use crate::member::user_limits::UserPermit;
use bytes::{Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;

/// A request body whose beginning, usually all of it, is already in memory.
struct BufferedRequest {
    buffered: Option<Bytes>,
    unread_body: Body,
    /// Accounts for the buffered bytes until this body is dropped.
    _buffer_permit: UserPermit,
}

/// Reads a request into memory, and charges its bytes to `buffer_permit`. Fails if that would
/// exceed the user's limit on buffered bytes.
pub(crate) async fn buffer_request(
    mut body: Body,
    mut buffer_permit: UserPermit,
) -> Result<Body, Refusal> {
    let mut buffered = BytesMut::new();
    // Stop at the size limit: the gRPC decoder needs only the beginning of an oversized request to
    // refuse it.
    while buffered.len() <= PUBLIC_REQUEST_BYTES_MAX {
        let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await else { break };
        let frame =
            frame.map_err(|status| Refusal::without_error_code(status.code(), status.message()))?;
        let Ok(data) = frame.into_data() else { continue };
        if !buffer_permit.try_grow(data.len()) {
            return Err(buffer_limit_refusal());
        }
        buffered.extend_from_slice(&data);
    }
    Ok(Body::new(BufferedRequest {
        buffered: Some(buffered.freeze()),
        unread_body: body,
        _buffer_permit: buffer_permit,
    }))
}

/// The refusal for a user whose buffered requests exceed their limit.
pub(crate) fn buffer_limit_refusal() -> Refusal {
    Refusal::unavailable("too many of your requests are pending at this coordinator; try again")
}

impl HttpBody for BufferedRequest {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.buffered.take() {
            Some(buffered) => Poll::Ready(Some(Ok(Frame::data(buffered)))),
            None => Pin::new(&mut self.unread_body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.is_none() && self.unread_body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::user_limits::PerUserLimit;
    use tonic::Code;
    use yard_common::id::PrincipalId;

    const USER: PrincipalId = PrincipalId(1);

    async fn collect_body(mut body: Body) -> Vec<u8> {
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            bytes.extend_from_slice(&frame.unwrap().into_data().unwrap());
        }
        bytes
    }

    #[tokio::test]
    async fn buffered_bytes_are_limited_and_released_when_the_body_is_consumed() {
        // A request counts as its length plus one, for the permit itself.
        let limit = PerUserLimit::new(10);
        let body = |len: usize| Body::new("x".repeat(len));
        let new_permit = || limit.try_acquire(USER).unwrap();
        let first_request = buffer_request(body(6), new_permit()).await.unwrap();
        let refusal = buffer_request(body(6), new_permit()).await.err().unwrap();
        assert_eq!(Status::from(refusal).code(), Code::Unavailable);
        let second_request = buffer_request(body(2), new_permit()).await.unwrap();
        assert_eq!(
            (collect_body(first_request).await.len(), collect_body(second_request).await.len()),
            (6, 2)
        );
        assert!(buffer_request(body(9), new_permit()).await.is_ok());
    }

    #[tokio::test]
    async fn oversized_request_is_passed_on_completely() {
        let limit = PerUserLimit::new(4 * PUBLIC_REQUEST_BYTES_MAX);
        let oversized = Body::new("x".repeat(2 * PUBLIC_REQUEST_BYTES_MAX));
        let body = buffer_request(oversized, limit.try_acquire(USER).unwrap()).await.unwrap();
        assert_eq!(collect_body(body).await.len(), 2 * PUBLIC_REQUEST_BYTES_MAX, "nothing is lost");
    }
}
