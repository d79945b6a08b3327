//! Watches events through a stream that resumes at its position after a failure.

use crate::error::{RetryDecision, decide_retry};
use crate::reopen::ReopenPacer;
use crate::{Client, ClientError};
use tonic::{Status, Streaming};
use yard_proto::v1::cluster_service_client::ClusterServiceClient;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_proto::v1::watch_response::What as Payload;
use yard_proto::v1::{Event, EventsRequest, WatchJobsRequest, WatchResponse};

/// One item of a watch.
#[derive(Clone, Debug, PartialEq)]
pub enum WatchItem {
    /// An event of the cluster.
    Event(Event),
    /// The watch has advanced without events: there are no further ones up to and including this
    /// Raft log index.
    Progress(u64),
    /// The requested events are no longer stored, and the watch has ended. List the objects again,
    /// and start a new watch from the list's index.
    Compacted {
        /// The oldest index from which a watch can still start.
        first_index: u64,
    },
}

#[derive(Debug)]
enum WatchRequest {
    Jobs(WatchJobsRequest),
    All(EventsRequest),
}

/// A stream of events that reconnects automatically.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    request: WatchRequest,
    resume_point: ResumePoint,
    stream: Option<Streaming<WatchResponse>>,
    has_ended: bool,
    /// Whether the current stream has sent a progress message.
    has_received_progress: bool,
    reopen_pacer: ReopenPacer,
}

impl Watch {
    pub(crate) fn for_job_events(client: Client, request: WatchJobsRequest) -> Watch {
        let from_index = request.from_index;
        Watch::new(client, WatchRequest::Jobs(request), from_index)
    }

    pub(crate) fn for_all_events(client: Client, request: EventsRequest) -> Watch {
        let from_index = request.from_index;
        Watch::new(client, WatchRequest::All(request), from_index)
    }

    fn new(client: Client, request: WatchRequest, from_index: u64) -> Watch {
        let reopen_pacer = ReopenPacer::new(client.on_wait());
        Watch {
            client,
            request,
            resume_point: ResumePoint::new(from_index),
            stream: None,
            has_ended: false,
            has_received_progress: false,
            reopen_pacer,
        }
    }

    /// The next item. Returns `None` only after [`WatchItem::Compacted`]. This method is cancel
    /// safe.
    ///
    /// # Errors
    /// If the watch is refused, or no coordinator is reachable within the client's retry timeout.
    pub async fn next(&mut self) -> Result<Option<WatchItem>, ClientError> {
        while !self.has_ended {
            if self.stream.is_none() {
                self.reopen_pacer.wait().await;
                self.stream = Some(self.open().await?);
            }
            let Some(stream) = &mut self.stream else { continue };
            match stream.message().await {
                Ok(Some(WatchResponse { what: Some(payload) })) => {
                    if let Some(item) = self.resume_point.advance(payload) {
                        self.record_item(&item);
                        return Ok(Some(item));
                    }
                }
                // A message type that this version does not know.
                Ok(Some(WatchResponse { what: None })) => {}
                // The coordinator is shutting down, so resume at another one.
                Ok(None) => {
                    self.record_failure(&Status::unavailable("the coordinator closed the watch"))
                }
                Err(status) if decide_retry(&status) == RetryDecision::Fail => {
                    return Err(status.into());
                }
                Err(status) => self.record_failure(&status),
            }
        }
        Ok(None)
    }

    fn record_item(&mut self, item: &WatchItem) {
        match item {
            // Even a coordinator that is shutting down sends one progress message, so the first one
            // does not show that the stream works.
            WatchItem::Progress(_) if !self.has_received_progress => {
                self.has_received_progress = true;
            }
            WatchItem::Progress(_) | WatchItem::Event(_) => self.reopen_pacer.record_success(),
            WatchItem::Compacted { .. } => self.has_ended = true,
        }
    }

    /// Drops the stream, so that it is reopened. Repeated failures delay the reopening.
    fn record_failure(&mut self, status: &Status) {
        self.reopen_pacer.record_failure(status);
        self.stream = None;
        self.has_received_progress = false;
    }

    async fn open(&self) -> Result<Streaming<WatchResponse>, ClientError> {
        let from_index = self.resume_point.from_index;
        match &self.request {
            WatchRequest::Jobs(request) => {
                let request = WatchJobsRequest { from_index, ..request.clone() };
                let open = |channel| {
                    let request = request.clone();
                    async move { JobServiceClient::new(channel).watch(request).await }
                };
                self.client.call_with_retries(open).await
            }
            WatchRequest::All(request) => {
                let request = EventsRequest { from_index, ..request.clone() };
                let open = |channel| {
                    let request = request.clone();
                    async move { ClusterServiceClient::new(channel).events(request).await }
                };
                self.client.call_with_retries(open).await
            }
        }
    }
}

/// The position that a watch has reached.
#[derive(Debug)]
struct ResumePoint {
    /// The Raft log index from which a reopened stream starts.
    from_index: u64,
    /// The last event that was returned, as its log index and its position within that log entry.
    /// One entry may have several events, so a reopened stream repeats that entry, and duplicates
    /// are dropped.
    last_event_key: Option<(u64, u32)>,
}

impl ResumePoint {
    fn new(from_index: u64) -> ResumePoint {
        ResumePoint { from_index, last_event_key: None }
    }

    /// Advances the position past a message. Returns `None` for a duplicate event.
    fn advance(&mut self, payload: Payload) -> Option<WatchItem> {
        match payload {
            Payload::Event(event) => {
                let event_key = (event.index, event.position);
                if self.last_event_key.is_some_and(|last_key| event_key <= last_key)
                    || event.index < self.from_index
                {
                    return None;
                }
                self.last_event_key = Some(event_key);
                self.from_index = event.index;
                Some(WatchItem::Event(event))
            }
            Payload::Progress(progress) => {
                let next_index = progress.applied_index.saturating_add(1);
                self.from_index = self.from_index.max(next_index);
                Some(WatchItem::Progress(progress.applied_index))
            }
            Payload::Compacted(compacted) => {
                Some(WatchItem::Compacted { first_index: compacted.first_index })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1::{Compacted, Progress};

    fn event(index: u64, position: u32) -> Payload {
        Payload::Event(Event { index, position, ..Event::default() })
    }

    #[test]
    fn resumed_watch_neither_repeats_nor_skips_events() {
        let mut resume_point = ResumePoint::new(10);
        assert!(resume_point.advance(event(10, 0)).is_some());
        assert!(resume_point.advance(event(12, 0)).is_some());
        assert!(resume_point.advance(event(12, 1)).is_some());
        // The stream breaks here: the rest of index 12 is still to come.
        assert_eq!(resume_point.from_index, 12);
        for duplicate in [event(12, 0), event(12, 1)] {
            assert_eq!(resume_point.advance(duplicate), None);
        }
        assert!(resume_point.advance(event(12, 2)).is_some());
        assert!(resume_point.advance(event(13, 0)).is_some());
    }

    #[test]
    fn progress_advances_a_watch_without_events() {
        let mut resume_point = ResumePoint::new(0);
        let progress = Payload::Progress(Progress { applied_index: 40 });
        assert_eq!(resume_point.advance(progress), Some(WatchItem::Progress(40)));
        assert_eq!(resume_point.from_index, 41);
        assert_eq!(resume_point.advance(event(40, 3)), None);
        let compacted = Payload::Compacted(Compacted { first_index: 90 });
        assert_eq!(resume_point.advance(compacted), Some(WatchItem::Compacted { first_index: 90 }));
    }
}
