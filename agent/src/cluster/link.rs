//! Opens connections to coordinators: the standing ones, one for each request for logs and files,
//! and a short one for everything else.
//!
//! An agent that does not reach a member, and does reach another one, has its connections to the
//! first carried by the second.

use crate::cluster::Cluster;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;
use yard_common::id::MemberId;
use yard_common::limits::{INTERNAL_MESSAGE_BYTES_MAX, MEMBERS_MAX, STREAM_QUEUE_LEN_MAX};
use yard_proto::RELAY_TO;
use yard_proto::internal::RelayPiece;
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::{Principal, PrincipalKind};
use yard_runtime::tls::{
    ClientTls, ConnectError, Connector, Expect, Tunnel, channel, channel_over, dial, endpoint,
};

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::session::link";

/// How long a member may take for an answer.
const ANSWER: Duration = Duration::from_secs(10);

/// How often an agent looks whether it reaches the leader by itself again.
const LOOK: Duration = Duration::from_secs(10);

/// How an agent speaks to a member.
pub(crate) type Client = AgentServiceClient<Channel>;

/// A route to a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// Where it is.
    pub(crate) address: String,
    /// Where the member is that carries the connection; none: it is a direct one.
    pub(crate) through: Option<String>,
}

impl Route {
    /// The direct one.
    pub(crate) fn to(address: String) -> Route {
        Route { address, through: None }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)?;
        self.through.as_ref().map_or(Ok(()), |through| write!(f, " through {through}"))
    }
}

/// The relay to a leader that is not reached directly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaderRelay {
    /// The leader.
    pub(crate) leader: MemberId,
    /// Where the member is that carries connections to it.
    pub(crate) through: String,
}

/// A connection that opens when it is used. Whoever is not `expect` hears nothing.
pub(crate) fn client(
    address: &str,
    tls: &Arc<ClientTls>,
    expect: Expect,
) -> Result<Client, ConnectError> {
    Ok(bounded(channel(address, tls, expect)?))
}

/// A connection to a member, at this address, that another one carries; `to`: the leader, if it is
/// none. Who is at its end is proved as on one of its own.
pub(crate) fn client_through(
    address: &str,
    carrier: Client,
    to: Option<MemberId>,
    tls: &Arc<ClientTls>,
    expect: Expect,
) -> Result<Client, ConnectError> {
    let dial = move |_host, _port| {
        let mut carrier = carrier.clone();
        async move {
            let (out, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
            let pieces = ReceiverStream::new(queue).map(|data| RelayPiece { data });
            let mut request = tonic::Request::new(pieces);
            if let Some(MemberId(to)) = to {
                request.metadata_mut().insert(RELAY_TO, to.into());
            }
            let opened = carrier.relay(request).await;
            let inbound =
                opened.map_err(|status| io::Error::other(describe_status(&status)))?.into_inner();
            Ok(Tunnel::new(inbound.map(|piece| piece.map(|piece| piece.data)), out))
        }
    };
    Ok(bounded(channel_over(address, tls, expect, dial)?))
}

/// A connection to a member; `by`: the address of the one that carries it, if it is no direct one.
pub(crate) fn client_by(
    by: Option<&str>,
    member: MemberId,
    address: &str,
    tls: &Arc<ClientTls>,
) -> Result<Client, ConnectError> {
    let expect = Expect::Only(Principal::Member(member));
    match by {
        Some(through) => {
            let carrier = client(through, tls, Expect::Any(PrincipalKind::Member))?;
            client_through(address, carrier, Some(member), tls, expect)
        }
        None => client(address, tls, expect),
    }
}

/// Asks whichever member answers. While none does, it asks on: the cluster ends what is not
/// prepared in time, and blames nobody for it. The error is a refusal that every member would give.
pub(crate) async fn ask_any<T, F>(cluster: &Cluster, ask: impl Fn(Client) -> F) -> Result<T, String>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    ask_any_with_status(cluster, ask).await.map_err(|status| status.message().into())
}

/// The same, for a caller that distinguishes the final refusals by their status.
pub(crate) async fn ask_any_with_status<T, F>(
    cluster: &Cluster,
    ask: impl Fn(Client) -> F,
) -> Result<T, tonic::Status>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let mut pause = Backoff::new(100, 5_000);
    loop {
        for address in cluster.rosters.addresses().iter().take(MEMBERS_MAX) {
            let why = match client(address, &cluster.tls, Expect::Any(PrincipalKind::Member)) {
                Ok(client) => match timeout(ANSWER, ask(client)).await {
                    Ok(Ok(answer)) => return Ok(answer.into_inner()),
                    Ok(Err(status))
                        if [Code::NotFound, Code::DataLoss].contains(&status.code()) =>
                    {
                        return Err(status);
                    }
                    Ok(Err(status)) => describe_status(&status),
                    Err(_) => "the request timed out".into(),
                },
                Err(error) => error.to_string(),
            };
            tracing::warn!(
                target: LOG_TARGET,
                address,
                why,
                "cannot fetch job data from a coordinator"
            );
        }
        sleep(pause.next(rand::random())).await;
    }
}

/// The same for a few bytes that a start waits for: the connection of the control stream is tried
/// first, which saves a handshake.
pub(crate) async fn ask_quickly<T, F>(
    cluster: &Cluster,
    ask: impl Fn(Client) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let open = cluster.control.borrow().clone();
    if let Some(client) = open
        && let Ok(Ok(answer)) = timeout(ANSWER, ask(client)).await
    {
        return Ok(answer.into_inner());
    }
    ask_any(cluster, ask).await
}

/// Waits until the member behind a relay is reached directly; for ever if there is none.
pub(crate) async fn reached(route: &Route, tls: &Arc<ClientTls>) {
    if route.through.is_none() {
        return std::future::pending().await;
    }
    loop {
        sleep(LOOK).await;
        let Ok(endpoint) = endpoint(&route.address) else { continue };
        let connector = Connector::new(tls.clone(), Expect::Any(PrincipalKind::Member), dial);
        if endpoint.connect_with_connector(connector).await.is_ok() {
            return;
        }
    }
}

/// The client of a channel, with the bounds of messages.
pub(crate) fn bounded(channel: Channel) -> Client {
    AgentServiceClient::new(channel)
        .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
}

/// The status of a call with what is behind it, for people.
pub(crate) fn describe_status(status: &tonic::Status) -> String {
    let mut text = format!("{}: {}", status.code(), status.message());
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let more = error.to_string();
        if !text.contains(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
        source = error.source();
    }
    text
}
