//! Sends lease renewals on a long-lived stream.

use crate::cluster::link::Client;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use yard_proto::internal::{RenewRequest, RenewResponse};

/// The renewal client for one connection. It must be dropped after an error or a cancelled call.
pub(super) struct RenewalClient {
    client: Client,
    stream: Option<(mpsc::Sender<RenewRequest>, Streaming<RenewResponse>)>,
}

impl RenewalClient {
    pub(super) fn new(client: Client) -> RenewalClient {
        RenewalClient { client, stream: None }
    }

    /// Sends one renewal. If the stream has closed, the call fails unless `should_reopen` is set.
    /// With that flag, the stream is reopened immediately, in case the coordinator has restarted.
    pub(super) async fn renew(
        &mut self,
        request: RenewRequest,
        should_reopen: bool,
    ) -> Result<RenewResponse, Status> {
        if let Some((request_tx, responses)) = &mut self.stream
            && request_tx.try_send(request.clone()).is_ok()
            && let Ok(Some(response)) = responses.message().await
        {
            return Ok(response);
        }
        if self.stream.is_some() && !should_reopen {
            return Err(stream_closed_status());
        }
        Box::pin(self.open_stream(request)).await
    }

    /// Opens the stream with its first renewal, and returns the response.
    async fn open_stream(&mut self, first_request: RenewRequest) -> Result<RenewResponse, Status> {
        self.stream = None;
        let (request_tx, request_rx) = mpsc::channel(1);
        request_tx.try_send(first_request).expect("a new channel is open and empty");
        let responses =
            self.client.renew_stream(ReceiverStream::new(request_rx)).await?.into_inner();
        let (_, responses) = self.stream.insert((request_tx, responses));
        responses.message().await?.ok_or_else(stream_closed_status)
    }
}

fn stream_closed_status() -> Status {
    Status::unavailable("the stream was closed")
}
