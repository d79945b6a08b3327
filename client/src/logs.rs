//! Reads the logs of an attempt's ranks. After a failure, each rank's stream resumes at its offset.

use crate::error::{RetryDecision, decide_retry};
use crate::reopen::ReopenPacer;
use crate::{Client, ClientError};
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::Streaming;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::logs_response::What as Payload;
use yard_proto::v1::{LogChunk, LogEnd, LogGap, LogHead, LogPosition, LogsRequest, LogsResponse};

/// One item of an attempt's logs.
#[derive(Clone, Debug, PartialEq)]
pub enum LogItem {
    /// The header, which identifies the attempt. It is the first item, and occurs only once.
    Head(LogHead),
    /// Log bytes. Within one stream of a rank, they arrive in order and without duplicates.
    Chunk(LogChunk),
    /// A range of bytes that is not available.
    Gap(LogGap),
    /// The current or final end of one stream of a rank.
    End(LogEnd),
}

/// The logs of an attempt.
#[derive(Debug)]
pub struct Logs {
    client: Client,
    request: LogsRequest,
    resume_point: ResumePoint,
    /// The open gRPC stream, which carries the log streams (stdout and stderr) of all ranks.
    stream: Option<Streaming<LogsResponse>>,
    has_ended: bool,
    reopen_pacer: ReopenPacer,
}

impl Logs {
    pub(crate) fn new(client: Client, request: LogsRequest) -> Logs {
        let reopen_pacer = ReopenPacer::new(client.on_wait());
        Logs {
            client,
            request,
            reopen_pacer,
            resume_point: ResumePoint::default(),
            stream: None,
            has_ended: false,
        }
    }

    /// Sets the callback that is called when the gRPC stream keeps failing without delivering data.
    /// Its argument is the reason, for example that the user has too many requests open on the
    /// node. The default is the client's `on_wait`.
    #[must_use]
    pub fn on_wait(mut self, callback: fn(&str)) -> Logs {
        self.reopen_pacer.on_repeated_failure = callback;
        self
    }

    /// Sets the retry timeout to zero: opening the gRPC stream fails once each coordinator has been
    /// tried.
    #[must_use]
    pub fn without_retries(mut self) -> Logs {
        self.client.retry_timeout = Duration::ZERO;
        self
    }

    /// The next item, or `None` at the end of the logs. This method is cancel safe.
    ///
    /// # Errors
    /// If the read is refused, or no coordinator is reachable within the client's retry timeout.
    pub async fn next(&mut self) -> Result<Option<LogItem>, ClientError> {
        while !self.has_ended {
            if self.stream.is_none() {
                self.reopen_pacer.wait().await;
                self.stream = Some(self.open().await?);
            }
            let Some(stream) = &mut self.stream else { continue };
            match stream.message().await {
                Ok(Some(LogsResponse { what: Some(payload) })) => {
                    if !matches!(payload, Payload::Head(_)) {
                        self.reopen_pacer.record_success();
                    }
                    if let Some(item) = self.resume_point.advance(payload) {
                        return Ok(Some(item));
                    }
                }
                Ok(Some(LogsResponse { what: None })) => {}
                Ok(None) => self.has_ended = true,
                Err(status) if decide_retry(&status) == RetryDecision::Fail => {
                    return Err(status.into());
                }
                Err(status) => {
                    self.reopen_pacer.record_failure(&status);
                    self.stream = None;
                }
            }
        }
        Ok(None)
    }

    async fn open(&self) -> Result<Streaming<LogsResponse>, ClientError> {
        let request = self.resume_point.resume_request(&self.request);
        let open = |channel| {
            let request = request.clone();
            async move { JobServiceClient::new(channel).logs(request).await }
        };
        self.client.call_with_retries(open).await
    }
}

/// The position that each log stream has reached.
#[derive(Debug, Default)]
struct ResumePoint {
    /// Identifies the attempt being read. A reopened gRPC stream must not switch to a later
    /// attempt.
    head: Option<LogHead>,
    /// The offset of the next byte, by rank and stream (stdout or stderr).
    next_offsets: BTreeMap<(u32, i32), u64>,
}

impl ResumePoint {
    /// The request that resumes each log stream at its position.
    fn resume_request(&self, request: &LogsRequest) -> LogsRequest {
        let mut request = request.clone();
        if let Some(head) = &self.head {
            request.attempt = head.attempt;
        }
        let initial_positions = std::mem::take(&mut request.positions);
        let is_unread = |position: &LogPosition| {
            !self.next_offsets.contains_key(&(position.rank, position.stream))
        };
        request.positions.extend(initial_positions.into_iter().filter(is_unread));
        let next_offsets = self.next_offsets.iter();
        request.positions.extend(next_offsets.map(|(&(rank, stream), &offset)| LogPosition {
            rank,
            stream,
            offset,
        }));
        request
    }

    /// Advances the position past a message. Returns the part of the message that was not returned
    /// before, if any.
    fn advance(&mut self, payload: Payload) -> Option<LogItem> {
        match payload {
            Payload::Head(head) => {
                let is_first = self.head.is_none();
                self.head = Some(head);
                is_first.then_some(LogItem::Head(head))
            }
            Payload::Chunk(mut chunk) => {
                let next_offset =
                    self.next_offsets.entry((chunk.rank, chunk.stream)).or_insert(chunk.offset);
                let duplicate_len = next_offset.saturating_sub(chunk.offset);
                let duplicate_len =
                    usize::try_from(duplicate_len).unwrap_or(usize::MAX).min(chunk.data.len());
                chunk.data = chunk.data.slice(duplicate_len..);
                chunk.offset += duplicate_len as u64;
                if chunk.data.is_empty() {
                    return None;
                }
                *next_offset = chunk.offset + chunk.data.len() as u64;
                Some(LogItem::Chunk(chunk))
            }
            Payload::Gap(gap) => {
                // A `len` of 0 means that the gap's length is unknown, so there is no range to
                // skip. Such a gap only explains why no data arrives.
                if gap.len == 0 {
                    return Some(LogItem::Gap(gap));
                }
                let end = gap.offset.saturating_add(gap.len);
                let next_offset =
                    self.next_offsets.entry((gap.rank, gap.stream)).or_insert(gap.offset);
                if end <= *next_offset {
                    return None;
                }
                *next_offset = end;
                Some(LogItem::Gap(gap))
            }
            Payload::End(end) => Some(LogItem::End(end)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(rank: u32, offset: u64, content: &str) -> Payload {
        let data = content.to_string().into();
        Payload::Chunk(LogChunk { rank, stream: 1, offset, data, written_wall_ms: 0 })
    }

    fn offset_and_text(item: Option<LogItem>) -> Option<(u64, String)> {
        match item? {
            LogItem::Chunk(chunk) => {
                Some((chunk.offset, String::from_utf8(chunk.data.to_vec()).unwrap()))
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn repeated_bytes_and_headers_are_dropped() {
        let mut resume_point = ResumePoint::default();
        assert_eq!(
            offset_and_text(resume_point.advance(chunk(0, 5, "abc"))),
            Some((5, "abc".into()))
        );
        assert_eq!(offset_and_text(resume_point.advance(chunk(0, 5, "abc"))), None);
        assert_eq!(
            offset_and_text(resume_point.advance(chunk(0, 6, "bcde"))),
            Some((8, "de".into()))
        );
        assert_eq!(
            offset_and_text(resume_point.advance(chunk(1, 0, "xy"))),
            Some((0, "xy".into()))
        );
        let head = LogHead { attempt: 3, ranks: 2 };
        assert_eq!(resume_point.advance(Payload::Head(head)), Some(LogItem::Head(head)));
        assert_eq!(resume_point.advance(Payload::Head(head)), None);
    }

    #[test]
    fn broken_stream_resumes_at_the_offset_of_each_rank() {
        let mut resume_point = ResumePoint::default();
        resume_point.advance(Payload::Head(LogHead { attempt: 3, ranks: 4 }));
        resume_point.advance(chunk(0, 0, "abc"));
        let gap = LogGap { rank: 1, stream: 1, offset: 0, len: 90, reason: "rotated".into() };
        assert!(resume_point.advance(Payload::Gap(gap.clone())).is_some());
        assert!(resume_point.advance(Payload::Gap(gap.clone())).is_none());
        let gap_of_unknown_length =
            LogGap { len: 0, reason: "the node is unreachable".into(), ..gap };
        assert!(
            resume_point.advance(Payload::Gap(gap_of_unknown_length)).is_some(),
            "the gap explains the missing data"
        );
        let position = |rank, offset| LogPosition { rank, stream: 1, offset };
        let initial_request = LogsRequest {
            job_id: 8,
            positions: vec![position(0, 1), position(2, 7)],
            ..LogsRequest::default()
        };
        let resumed = resume_point.resume_request(&initial_request);
        assert_eq!((resumed.job_id, resumed.attempt), (8, 3));
        assert_eq!(resumed.positions, [position(2, 7), position(0, 3), position(1, 90)]);
    }
}
