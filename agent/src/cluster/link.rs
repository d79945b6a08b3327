//! Opens the agent's connections to coordinators. Some connections are persistent, each log or file
//! request has one to itself, and other calls use short-lived ones.
//!
//! If the agent cannot reach a coordinator directly, another coordinator relays the connection.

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
use yard_proto::RELAY_TO_HEADER;
use yard_proto::internal::TunnelChunk;
use yard_proto::internal::agent_service_client::AgentServiceClient;
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::{Principal, PrincipalKind};
use yard_runtime::tls::{
    ClientTls, ConnectError, Connector, ExpectedServer, Tunnel, channel, channel_over, dial_tcp,
    endpoint,
};

/// The `tracing` target. It differs from the module path so that existing log filters keep
/// matching.
const LOG_TARGET: &str = "yard_agent::session::link";

/// How long a coordinator may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The first delay before all coordinators are tried again.
const RETRY_DELAY_MS_MIN: u64 = 100;
/// The longest delay before all coordinators are tried again.
const RETRY_DELAY_MS_MAX: u64 = 5_000;

/// How often an agent that uses a relay checks whether the direct route works again.
const DIRECT_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The gRPC client with which an agent calls a coordinator.
pub(crate) type Client = AgentServiceClient<Channel>;

/// A direct or relayed route to a coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Route {
    /// The address of the destination.
    pub(crate) address: String,
    /// The address of the coordinator that relays the connection; `None` for a direct route.
    pub(crate) relay_address: Option<String>,
}

impl Route {
    /// The direct route to `address`.
    pub(crate) fn direct(address: String) -> Route {
        Route { address, relay_address: None }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.address)?;
        self.relay_address
            .as_ref()
            .map_or(Ok(()), |relay_address| write!(f, " through {relay_address}"))
    }
}

/// The relay to a leader that is not directly reachable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaderRelay {
    pub(crate) leader: MemberId,
    /// The address of the coordinator that relays connections to the leader.
    pub(crate) relay_address: String,
}

/// Creates a client that connects on first use. It sends no request to a server that does not match
/// `expected_server`.
pub(crate) fn direct_client(
    address: &str,
    tls: &Arc<ClientTls>,
    expected_server: ExpectedServer,
) -> Result<Client, ConnectError> {
    Ok(client_with_limits(channel(address, tls, expected_server)?))
}

/// Creates a client whose connection is relayed to the coordinator `destination`, or to the leader
/// if that is `None`. TLS runs end to end, so the server is authenticated as on a direct
/// connection.
pub(crate) fn relayed_client(
    destination_address: &str,
    relay_client: Client,
    destination: Option<MemberId>,
    tls: &Arc<ClientTls>,
    expected_server: ExpectedServer,
) -> Result<Client, ConnectError> {
    let dial_relay = move |_host, _port| {
        let mut relay_client = relay_client.clone();
        async move {
            let (outbound_tx, outbound_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
            let chunks = ReceiverStream::new(outbound_rx).map(|data| TunnelChunk { data });
            let mut request = tonic::Request::new(chunks);
            if let Some(MemberId(destination)) = destination {
                request.metadata_mut().insert(RELAY_TO_HEADER, destination.into());
            }
            let response = relay_client.relay(request).await;
            let inbound =
                response.map_err(|status| io::Error::other(describe_status(&status)))?.into_inner();
            Ok(Tunnel::new(inbound.map(|chunk| chunk.map(|chunk| chunk.data)), outbound_tx))
        }
    };
    Ok(client_with_limits(channel_over(destination_address, tls, expected_server, dial_relay)?))
}

/// Creates a client for one coordinator. It connects through `relay_address`, or directly if that
/// is `None`.
pub(crate) fn client_for_member(
    relay_address: Option<&str>,
    member: MemberId,
    address: &str,
    tls: &Arc<ClientTls>,
) -> Result<Client, ConnectError> {
    let expected_server = ExpectedServer::Only(Principal::Member(member));
    match relay_address {
        Some(relay_address) => {
            let relay_client =
                direct_client(relay_address, tls, ExpectedServer::Any(PrincipalKind::Member))?;
            relayed_client(address, relay_client, Some(member), tls, expected_server)
        }
        None => direct_client(address, tls, expected_server),
    }
}

/// Calls the coordinators in turn until one responds, without a retry limit. If this delays the
/// preparation of an assignment for too long, the cluster stops the attempt, without blaming the
/// job or the node.
///
/// Returns an error only for a rejection that every coordinator would give.
pub(crate) async fn call_any_coordinator<T, F>(
    cluster: &Cluster,
    call: impl Fn(Client) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    call_any_coordinator_with_status(cluster, call).await.map_err(|status| status.message().into())
}

/// Like [`call_any_coordinator`], but returns the gRPC status of a rejection.
pub(crate) async fn call_any_coordinator_with_status<T, F>(
    cluster: &Cluster,
    call: impl Fn(Client) -> F,
) -> Result<T, tonic::Status>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    loop {
        let coordinator_addresses = cluster.roster_store.addresses();
        for address in coordinator_addresses.iter().take(MEMBERS_MAX) {
            let reason = match direct_client(
                address,
                &cluster.tls,
                ExpectedServer::Any(PrincipalKind::Member),
            ) {
                Ok(client) => match timeout(RESPONSE_TIMEOUT, call(client)).await {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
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
                why = reason,
                "cannot fetch job data from a coordinator"
            );
        }
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// Like [`call_any_coordinator`], but tries the connection of the control stream first, which saves
/// a handshake. Use it only for small requests.
pub(crate) async fn call_any_coordinator_leader_first<T, F>(
    cluster: &Cluster,
    call: impl Fn(Client) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
{
    let control_client = cluster.control_client.borrow().clone();
    if let Some(client) = control_client
        && let Ok(Ok(response)) = timeout(RESPONSE_TIMEOUT, call(client)).await
    {
        return Ok(response.into_inner());
    }
    call_any_coordinator(cluster, call).await
}

/// Waits until the destination of a relayed route is directly reachable. Never returns for a direct
/// route.
pub(crate) async fn wait_for_direct_route(route: &Route, tls: &Arc<ClientTls>) {
    if route.relay_address.is_none() {
        return std::future::pending().await;
    }
    loop {
        sleep(DIRECT_PROBE_INTERVAL).await;
        let Ok(endpoint) = endpoint(&route.address) else { continue };
        let connector =
            Connector::new(tls.clone(), ExpectedServer::Any(PrincipalKind::Member), dial_tcp);
        if endpoint.connect_with_connector(connector).await.is_ok() {
            return;
        }
    }
}

/// Wraps a channel in a client that enforces the message size limits.
pub(crate) fn client_with_limits(channel: Channel) -> Client {
    AgentServiceClient::new(channel)
        .max_decoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(INTERNAL_MESSAGE_BYTES_MAX)
}

/// Formats a gRPC status with its chain of causes.
pub(crate) fn describe_status(status: &tonic::Status) -> String {
    let mut text = format!("{}: {}", status.code(), status.message());
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        let cause = error.to_string();
        if !text.contains(&cause) {
            text.push_str(": ");
            text.push_str(&cause);
        }
        source = error.source();
    }
    text
}
