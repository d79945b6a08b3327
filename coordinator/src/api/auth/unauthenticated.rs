//! Limits the number and size of the calls of unauthenticated callers, which have no certificate
//! and present only a token.
//!
//! **Invariant.** Before a token is checked, one connection can make a coordinator buffer at most
//! `UNAUTHENTICATED_CALLS_MAX` calls of `UNAUTHENTICATED_REQUEST_BYTES_MAX` bytes each. A message
//! whose header declares a greater length is refused before any memory is allocated for it.

use crate::limits::{UNAUTHENTICATED_CALLS_MAX, UNAUTHENTICATED_REQUEST_BYTES_MAX};
use bytes::{Buf, Bytes};
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tonic::Status;
use tonic::body::Body;

/// The size of the gRPC header before each message: a compression flag, and the message's length.
const HEADER_BYTES: usize = 5;

/// The number of unauthenticated calls in progress on each connection.
#[derive(Clone, Default)]
pub(crate) struct UnauthenticatedCallLimiter(Arc<Mutex<BTreeMap<SocketAddr, usize>>>);

/// Counts one unauthenticated call toward its connection's limit until it is dropped.
pub(crate) struct CallPermit {
    limiter: UnauthenticatedCallLimiter,
    address: SocketAddr,
}

impl UnauthenticatedCallLimiter {
    /// Acquires a permit for a call. Returns `None` if the connection is at its limit.
    pub(crate) fn try_acquire(&self, address: SocketAddr) -> Option<CallPermit> {
        let mut call_counts = self.0.lock();
        let count = call_counts.entry(address).or_default();
        if *count >= UNAUTHENTICATED_CALLS_MAX {
            return None;
        }
        *count += 1;
        Some(CallPermit { limiter: self.clone(), address })
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        let mut call_counts = self.limiter.0.lock();
        let remaining_count =
            call_counts.get(&self.address).map_or(0, |count| count.saturating_sub(1));
        if remaining_count == 0 {
            call_counts.remove(&self.address);
        } else {
            call_counts.insert(self.address, remaining_count);
        }
    }
}

/// The size-limited body of an unauthenticated request.
pub(crate) struct SizeLimitedBody {
    inner: Body,
    /// How many more bytes the body may have.
    body_remaining_bytes: usize,
    header: [u8; HEADER_BYTES],
    /// How many bytes of the current gRPC header have arrived.
    header_received_bytes: usize,
    /// How many bytes of the current message have not arrived yet.
    message_remaining_bytes: usize,
}

impl SizeLimitedBody {
    pub(crate) fn new(inner: Body) -> SizeLimitedBody {
        let body_remaining_bytes = UNAUTHENTICATED_REQUEST_BYTES_MAX;
        SizeLimitedBody {
            inner,
            body_remaining_bytes,
            header: [0; HEADER_BYTES],
            header_received_bytes: 0,
            message_remaining_bytes: 0,
        }
    }

    /// Counts newly arrived bytes against the limit, and checks the declared length of each
    /// message, before the gRPC decoder buffers them.
    fn count_and_check(&mut self, mut data: &[u8]) -> Result<(), Status> {
        self.body_remaining_bytes =
            self.body_remaining_bytes.checked_sub(data.len()).ok_or_else(size_limit_error)?;
        while data.has_remaining() {
            if self.message_remaining_bytes > 0 {
                let message_bytes = self.message_remaining_bytes.min(data.len());
                data.advance(message_bytes);
                self.message_remaining_bytes -= message_bytes;
                continue;
            }
            self.header[self.header_received_bytes] = data.get_u8();
            self.header_received_bytes += 1;
            if self.header_received_bytes == HEADER_BYTES {
                let [_compression_flag, len_bytes @ ..] = self.header;
                let len = usize::try_from(u32::from_be_bytes(len_bytes)).unwrap_or(usize::MAX);
                if len > UNAUTHENTICATED_REQUEST_BYTES_MAX {
                    return Err(size_limit_error());
                }
                self.header_received_bytes = 0;
                self.message_remaining_bytes = len;
            }
        }
        Ok(())
    }
}

fn size_limit_error() -> Status {
    let message = format!(
        "the request exceeds the limit of {UNAUTHENTICATED_REQUEST_BYTES_MAX} bytes for calls \
         with a token"
    );
    Status::out_of_range(message)
}

impl HttpBody for SizeLimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(frame) = ready!(Pin::new(&mut self.inner).poll_frame(cx)) else {
            return Poll::Ready(None);
        };
        let frame = frame?;
        if let Some(data) = frame.data_ref() {
            self.count_and_check(data)?;
        }
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tonic::Code;

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    #[test]
    fn concurrent_calls_are_limited_per_connection() {
        let limiter = UnauthenticatedCallLimiter::default();
        let permits: Vec<_> =
            (0..UNAUTHENTICATED_CALLS_MAX).map(|_| limiter.try_acquire(address(1))).collect();
        assert!(permits.iter().all(Option::is_some) && limiter.try_acquire(address(1)).is_none());
        assert!(limiter.try_acquire(address(2)).is_some(), "another connection");
        drop(permits);
        assert!(limiter.try_acquire(address(1)).is_some());
        assert!(limiter.0.lock().is_empty(), "finished calls leave no entry");
    }

    #[test]
    fn oversized_message_is_refused_by_its_header_alone() {
        let mut body = SizeLimitedBody::new(Body::empty());
        // Two messages, in pieces that end within a header and within a message.
        body.count_and_check(&[0, 0, 0]).unwrap();
        body.count_and_check(&[0, 3, 7]).unwrap();
        body.count_and_check(&[7, 7, 0, 0xff, 0xff]).unwrap();
        assert_eq!(body.count_and_check(&[0xff, 0xff]).unwrap_err().code(), Code::OutOfRange);
        let mut body = SizeLimitedBody::new(Body::empty());
        let len_bytes = u32::try_from(UNAUTHENTICATED_REQUEST_BYTES_MAX).unwrap().to_be_bytes();
        body.count_and_check(&[0, len_bytes[0], len_bytes[1], len_bytes[2], len_bytes[3]]).unwrap();
        body.count_and_check(&vec![0; UNAUTHENTICATED_REQUEST_BYTES_MAX - HEADER_BYTES]).unwrap();
        assert_eq!(
            body.count_and_check(&[0]).unwrap_err().code(),
            Code::OutOfRange,
            "the total size exceeds the limit"
        );
    }
}
