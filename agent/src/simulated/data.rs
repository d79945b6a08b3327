//! The answers of a simulated agent to data requests. It connects as a real agent does, but has no
//! samples, logs or files.

use super::Error;
use crate::cluster::link;
use futures_util::stream;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::{AgentDataMessage, DataCall, DataError, DataErrorKind};

pub(super) async fn answer(mut client: link::Client, call: DataCall) -> Result<(), Error> {
    let not_found = DataError {
        kind: DataErrorKind::NotFound.into(),
        message: "a simulated node has no data".into(),
    };
    let replies = [Reply::Ticket(call.ticket), Reply::Error(not_found)];
    let messages = replies.map(|reply| AgentDataMessage { payload: Some(reply) });
    let mut requests = client.data(stream::iter(messages)).await?.into_inner();
    // The coordinator closes the stream once it has read the replies.
    while requests.message().await?.is_some() {}
    Ok(())
}
