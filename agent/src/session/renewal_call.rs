//! Sends lease renewals on a long-lived stream, or as unary calls to a coordinator that does not
//! support the stream.

use crate::cluster::link::Client;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};
use yard_proto::internal::{RenewRequest, RenewResponse};

/// The renewal client for one connection. It must be dropped after an error or a cancelled call.
pub(super) struct RenewalCall {
    client: Client,
    stream: Option<(mpsc::Sender<RenewRequest>, Streaming<RenewResponse>)>,
    is_unary: bool,
}

impl RenewalCall {
    pub(super) fn new(client: Client) -> RenewalCall {
        RenewalCall { client, stream: None, is_unary: false }
    }

    /// Sends one renewal. With `reconnects`, a closed stream is reopened immediately, in case the
    /// coordinator has restarted.
    pub(super) async fn renew(
        &mut self,
        request: RenewRequest,
        reconnects: bool,
    ) -> Result<RenewResponse, Status> {
        if let Some((requests, responses)) = &mut self.stream
            && requests.try_send(request.clone()).is_ok()
            && let Ok(Some(response)) = responses.message().await
        {
            return Ok(response);
        }
        if self.stream.is_some() && !reconnects {
            return Err(closed());
        }
        if !self.is_unary {
            match Box::pin(self.open(request.clone())).await {
                Err(status) if status.code() == Code::Unimplemented => self.is_unary = true,
                response => return response,
            }
        }
        Ok(Box::pin(self.client.renew(request)).await?.into_inner())
    }

    async fn open(&mut self, first: RenewRequest) -> Result<RenewResponse, Status> {
        self.stream = None;
        let (requests, queue) = mpsc::channel(1);
        requests.try_send(first).expect("a new channel is open and empty");
        let responses = self.client.renew_stream(ReceiverStream::new(queue)).await?.into_inner();
        let (_, responses) = self.stream.insert((requests, responses));
        responses.message().await?.ok_or_else(closed)
    }
}

fn closed() -> Status {
    Status::unavailable("the stream was closed")
}
