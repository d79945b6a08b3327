//! The link of one assignment to the agent of its parent in the gang.

use super::{Links, connect_when_ready, read_orders, send_to_shim};
use crate::cluster::link::{client, describe_status};
use bytes::Bytes;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Request, Response, Status, Streaming};
use yard_agent_shim::gang_tree::parent;
use yard_agent_shim::launch::Assignment;
use yard_agent_shim::shim::gang::Message;
use yard_common::id::AllocationId;
use yard_common::limits::STREAM_QUEUE_LEN_MAX;
use yard_convert::LinkCall;
use yard_core::agent::AssignmentId;
use yard_proto::internal::RelayPiece;
use yard_proto::internal::peer_service_client::PeerServiceClient;
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::{Principal, PrincipalKind};
use yard_runtime::tls::{Expect, Tunnel, channel};

/// The shortest and the longest delay between connection attempts.
const RETRY_BACKOFF_MS: (u64, u64) = (50, 2_000);
/// How long the other agent may take to respond. It first waits for its own shim.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The target of an assignment's link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Parent {
    /// The request that opens the link.
    pub(super) call: LinkCall,
    /// The position of the parent in the gang.
    pub(super) node_rank: u32,
    name: String,
    /// Host and port of its agent.
    pub(super) address: String,
}

impl Parent {
    /// Returns an assignment's parent, or `None` if no link is needed or the parent has no address.
    pub(super) fn of(allocation: AllocationId, assignment: &Assignment) -> Option<Parent> {
        let node_rank =
            parent(assignment.node_rank).filter(|_| assignment.needs_gang_link(false))?;
        let node = assignment.nodes.get(node_rank as usize)?;
        let id = AssignmentId { allocation, group: node.group };
        // Older coordinators send no agent address.
        let agent_address = Some(&node.agent_address).filter(|address| !address.is_empty());
        Some(Parent {
            call: LinkCall { id, node: node.node?, node_rank: assignment.node_rank },
            node_rank,
            name: node.name.clone(),
            address: host_and_port(agent_address.unwrap_or(&node.address), node.port)?,
        })
    }
}

/// Formats `host:port`. Returns `None` for port 0, which means that the agent does not listen.
pub(super) fn host_and_port(host: &str, port: u16) -> Option<String> {
    let is_v6 = host.contains(':') && !host.starts_with('[');
    let text = if is_v6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    (port > 0).then_some(text)
}

/// Keeps an assignment's link open for as long as its shim exists.
pub(super) async fn maintain(links: &Links, id: AssignmentId) {
    let shim_dir = links.paths.shim(id);
    let mut backoff = Backoff::new(RETRY_BACKOFF_MS.0, RETRY_BACKOFF_MS.1);
    while let Some(orders) = read_orders(&shim_dir).await {
        let Some(parent) = Parent::of(id.allocation, &orders.assignment) else { return };
        if let Ok(mut shim) = connect_when_ready(&shim_dir).await {
            match open_link(links, &parent).await {
                Ok(mut tunnel) => {
                    backoff.reset();
                    tracing::debug!(assignment = %id, to = parent.name, "gang link established");
                    // The link closes with either side. The shims resend lost messages.
                    if send_to_shim(&mut shim, &Message::Neighbour(parent.node_rank)).await.is_ok()
                    {
                        let _ = copy_bidirectional(&mut shim, &mut tunnel).await;
                    }
                }
                Err(why) => {
                    let node = &links.node;
                    let Parent { name, address, .. } = &parent;
                    let text = |why| format!("{node} cannot reach {name} at {address}: {why}");
                    let why = why.map(text);
                    tracing::debug!(assignment = %id, ?why, "gang link not established yet");
                    let _ = send_to_shim(&mut shim, &Message::ParentUnreachable(why)).await;
                }
            }
        }
        sleep(backoff.next(rand::random())).await;
    }
}

/// The two directions of a link: the inbound stream and the outbound queue.
type LinkStreams = (Streaming<RelayPiece>, mpsc::Sender<Bytes>);

/// Opens the link, directly or else through a coordinator. The error says why the agent is
/// unreachable; it is `None` if the agent responded, but has no such shim yet.
async fn open_link(
    links: &Links,
    parent: &Parent,
) -> Result<impl AsyncRead + AsyncWrite + Unpin, Option<String>> {
    let (inbound, outbound) = match call_directly(links, parent).await {
        Err(Some(why)) => call_through_coordinator(links, parent).await.map_err(|relay_error| {
            relay_error.map(|relay_error| {
                format!("{why}; relaying through a coordinator also failed: {relay_error}")
            })
        })?,
        result => result?,
    };
    Ok(Tunnel::new(inbound.map(|piece| piece.map(|piece| piece.data)), outbound))
}

/// Builds a link request, and the queue that feeds its stream.
fn link_request(
    parent: &Parent,
) -> (Request<impl Stream<Item = RelayPiece> + Send + use<>>, mpsc::Sender<Bytes>) {
    let (outbound, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let mut request = Request::new(ReceiverStream::new(queue).map(|data| RelayPiece { data }));
    parent.call.write(request.metadata_mut());
    (request, outbound)
}

/// Converts the result of a link request. Errors are as for [`open_link`].
fn into_streams(
    result: Result<Result<Response<Streaming<RelayPiece>>, Status>, Elapsed>,
    outbound: mpsc::Sender<Bytes>,
) -> Result<LinkStreams, Option<String>> {
    let result = result.map_err(|_| Some("the connection timed out".to_string()))?;
    let to_failure =
        |status: Status| (status.code() != Code::NotFound).then(|| describe_status(&status));
    Ok((result.map_err(to_failure)?.into_inner(), outbound))
}

/// Opens the link through the first coordinator that can relay it.
async fn call_through_coordinator(
    links: &Links,
    parent: &Parent,
) -> Result<LinkStreams, Option<String>> {
    let addresses: Vec<String> =
        links.coordinators.borrow().members.iter().map(|(_, address)| address.clone()).collect();
    let mut last_error = Some("no coordinator is known".to_string());
    for address in addresses {
        let coordinator = client(&address, &links.tls, Expect::Any(PrincipalKind::Member));
        let mut coordinator = coordinator.map_err(|error| Some(error.to_string()))?;
        let (request, outbound) = link_request(parent);
        match into_streams(timeout(RESPONSE_TIMEOUT, coordinator.reach(request)).await, outbound) {
            Err(Some(why)) => last_error = Some(why),
            result => return result,
        }
    }
    Err(last_error)
}

async fn call_directly(links: &Links, parent: &Parent) -> Result<LinkStreams, Option<String>> {
    let expect = Expect::Only(Principal::Node(parent.call.node));
    let channel = channel(&parent.address, &links.tls, expect);
    let channel = channel.map_err(|error| Some(error.to_string()))?;
    let (request, outbound) = link_request(parent);
    into_streams(
        timeout(RESPONSE_TIMEOUT, PeerServiceClient::new(channel).link(request)).await,
        outbound,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_zero_yields_no_address() {
        assert_eq!(host_and_port("n1.lan", 7101).as_deref(), Some("n1.lan:7101"));
        assert_eq!(host_and_port("fd00::1", 7101).as_deref(), Some("[fd00::1]:7101"));
        assert_eq!(host_and_port("n1.lan", 0), None);
    }
}
