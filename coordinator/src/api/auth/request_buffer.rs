//! Buffers the request of a user before the call waits for its turn.
//!
//! **Invariant.** No call has a turn, or waits for one, while its request is on its way. The calls
//! of a connection share what may be on its way: those that wait would keep out the requests of
//! those whose turn it is, and all calls of the user would wait for each other.

use crate::api::shared::refusal::Refusal;
use crate::limits::PUBLIC_BYTES_MAX;
use crate::member::user_limits::UserPermit;
use bytes::{Bytes, BytesMut};
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;

/// A body of which the beginning is here, and mostly all of it.
struct BufferedRequest {
    read: Option<Bytes>,
    rest: Body,
    /// Free again once somebody has taken what was read.
    _room: UserPermit,
}

/// Reads a request. Its bytes count in `room`; there may be none for more of them.
pub(crate) async fn read(mut body: Body, mut room: UserPermit) -> Result<Body, Refusal> {
    let mut read = BytesMut::new();
    // Of what is longer than any request may be the beginning is enough to refuse it.
    while read.len() <= PUBLIC_BYTES_MAX {
        let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await else { break };
        let frame = frame.map_err(|status| Refusal::plain(status.code(), status.message()))?;
        let Ok(data) = frame.into_data() else { continue };
        if !room.grow(data.len()) {
            return Err(no_room());
        }
        read.extend_from_slice(&data);
    }
    Ok(Body::new(BufferedRequest { read: Some(read.freeze()), rest: body, _room: room }))
}

/// Somebody sends more at once than is kept.
pub(crate) fn no_room() -> Refusal {
    Refusal::unavailable("too many of your requests are pending at this coordinator; try again")
}

impl HttpBody for BufferedRequest {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.read.take() {
            Some(read) => Poll::Ready(Some(Ok(Frame::data(read)))),
            None => Pin::new(&mut self.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.read.is_none() && self.rest.is_end_stream()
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

    const ANN: PrincipalId = PrincipalId(1);

    async fn all_of(mut body: Body) -> Vec<u8> {
        let mut all = Vec::new();
        while let Some(frame) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            all.extend_from_slice(&frame.unwrap().into_data().unwrap());
        }
        all
    }

    #[tokio::test]
    async fn what_waits_is_bounded_and_free_again_once_it_is_taken() {
        let places = PerUserLimit::new(10);
        let body = |len: usize| Body::new("x".repeat(len));
        let room = || places.try_enter(ANN).unwrap();
        let waits = read(body(6), room()).await.unwrap();
        let refused = read(body(6), room()).await.err().unwrap();
        assert_eq!(Status::from(refused).code(), Code::Unavailable);
        let other = read(body(2), room()).await.unwrap();
        assert_eq!((all_of(waits).await.len(), all_of(other).await.len()), (6, 2));
        assert!(read(body(9), room()).await.is_ok());
    }

    #[tokio::test]
    async fn what_is_too_long_is_not_read_to_its_end() {
        let places = PerUserLimit::new(4 * PUBLIC_BYTES_MAX);
        let long = Body::new("x".repeat(2 * PUBLIC_BYTES_MAX));
        let body = read(long, places.try_enter(ANN).unwrap()).await.unwrap();
        assert_eq!(all_of(body).await.len(), 2 * PUBLIC_BYTES_MAX, "nothing is lost");
    }
}
