//! The gang link of one assignment, which carries messages between two shims. The nodes of a gang
//! form a tree, and each node's agent opens this link to the agent of its parent node.

use super::{GangLinks, connect_to_starting_shim, read_shim_input, send_to_shim};
use crate::cluster::link::{describe_status, direct_client};
use bytes::Bytes;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::sync::mpsc;
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Request, Response, Status, Streaming};
use yard_agent_shim::gang_tree::parent_node_rank;
use yard_agent_shim::launch::AssignmentDetails;
use yard_agent_shim::shim::gang::ChannelMessage;
use yard_common::id::AllocationId;
use yard_common::limits::STREAM_QUEUE_LEN_MAX;
use yard_convert::GangLinkEnds;
use yard_core::agent::AssignmentId;
use yard_proto::internal::TunnelChunk;
use yard_proto::internal::peer_service_client::PeerServiceClient;
use yard_runtime::backoff::Backoff;
use yard_runtime::identity::{Principal, PrincipalKind};
use yard_runtime::tls::{ExpectedServer, Tunnel, channel};

/// The shortest delay before a failed connection is retried.
const RETRY_DELAY_MS_MIN: u64 = 50;
/// The longest delay before a failed connection is retried.
const RETRY_DELAY_MS_MAX: u64 = 2_000;
/// How long the parent's agent may take to respond, including its wait for its own shim to start.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The node to which an assignment's link connects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ParentNode {
    /// The two ends of the link, which the request that opens it must name.
    pub(super) link_ends: GangLinkEnds,
    /// The parent's index among the gang's nodes.
    pub(super) node_rank: u32,
    name: String,
    /// Host and port of its agent.
    pub(super) address: String,
}

impl ParentNode {
    /// Returns an assignment's parent, or `None` if no link is needed or the parent has no address.
    pub(super) fn for_assignment(
        allocation: AllocationId,
        assignment: &AssignmentDetails,
    ) -> Option<ParentNode> {
        // Links between agents only serve gangs that span several hosts, so assume that case.
        let is_single_host = false;
        let node_rank = parent_node_rank(assignment.node_rank)
            .filter(|_| assignment.uses_gang_link(is_single_host))?;
        let parent = assignment.nodes.get(node_rank as usize)?;
        let parent_assignment_id = AssignmentId { allocation, group_index: parent.group_index };
        // The address is empty if the coordinator has no inventory of the node.
        let agent_address = Some(&parent.agent_address).filter(|address| !address.is_empty());
        Some(ParentNode {
            link_ends: GangLinkEnds {
                target_assignment: parent_assignment_id,
                target_node: parent.node_id?,
                caller_node_rank: assignment.node_rank,
            },
            node_rank,
            name: parent.name.clone(),
            address: host_and_port(agent_address.unwrap_or(&parent.address), parent.agent_port)?,
        })
    }
}

/// Formats `host:port`. Returns `None` for port 0, which means that the agent does not listen.
pub(super) fn host_and_port(host: &str, port: u16) -> Option<String> {
    let needs_brackets = host.contains(':') && !host.starts_with('[');
    let address =
        if needs_brackets { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    (port > 0).then_some(address)
}

/// Keeps an assignment's link open for as long as its shim exists.
pub(super) async fn maintain_link(links: &GangLinks, id: AssignmentId) {
    let shim_dir = links.paths.shim_dir(id);
    let mut backoff = Backoff::new(RETRY_DELAY_MS_MIN, RETRY_DELAY_MS_MAX);
    while let Some(shim_input) = read_shim_input(&shim_dir).await {
        let Some(parent) = ParentNode::for_assignment(id.allocation, &shim_input.assignment) else {
            return;
        };
        if let Ok(mut shim_socket) = connect_to_starting_shim(&shim_dir).await {
            match open_link(links, &parent).await {
                Ok(mut tunnel) => {
                    backoff.reset();
                    tracing::debug!(assignment = %id, to = parent.name, "gang link established");
                    // First send the shim the node rank of its peer. The link closes when either
                    // side does, and the shims resend lost messages.
                    if send_to_shim(
                        &mut shim_socket,
                        &ChannelMessage::PeerNodeRank(parent.node_rank),
                    )
                    .await
                    .is_ok()
                    {
                        let _ = copy_bidirectional(&mut shim_socket, &mut tunnel).await;
                    }
                }
                Err(error) => {
                    let own_name = &links.node_name;
                    let ParentNode { name, address, .. } = &parent;
                    // No reason is sent if only the parent's shim is missing.
                    let reason = match error {
                        LinkError::Unreachable(cause) => {
                            Some(format!("{own_name} cannot reach {name} at {address}: {cause}"))
                        }
                        LinkError::NoShimYet => None,
                    };
                    tracing::debug!(
                        assignment = %id,
                        why = ?reason,
                        "gang link not established yet"
                    );
                    let _ =
                        send_to_shim(&mut shim_socket, &ChannelMessage::ParentUnavailable(reason))
                            .await;
                }
            }
        }
        sleep(backoff.next_delay(rand::random())).await;
    }
}

/// The two directions of a link: the inbound stream and the outbound queue.
type LinkStreams = (Streaming<TunnelChunk>, mpsc::Sender<Bytes>);

/// Why a link could not be opened.
enum LinkError {
    /// The parent's agent cannot be reached or refuses the link, for the given reason.
    Unreachable(String),
    /// The parent's agent responded, but has no shim for the assignment yet.
    NoShimYet,
}

/// Opens the link, directly or else through a coordinator.
async fn open_link(
    links: &GangLinks,
    parent: &ParentNode,
) -> Result<impl AsyncRead + AsyncWrite + Unpin, LinkError> {
    let (inbound, outbound_tx) = match call_directly(links, parent).await {
        Err(LinkError::Unreachable(direct_error)) => {
            match call_through_coordinator(links, parent).await {
                Err(LinkError::Unreachable(relay_error)) => {
                    return Err(LinkError::Unreachable(format!(
                        "{direct_error}; relaying through a coordinator also failed: {relay_error}"
                    )));
                }
                result => result?,
            }
        }
        result => result?,
    };
    Ok(Tunnel::new(inbound.map(|result| result.map(|chunk| chunk.data)), outbound_tx))
}

/// Builds a link request, and the queue that feeds its stream.
fn link_request(
    parent: &ParentNode,
) -> (Request<impl Stream<Item = TunnelChunk> + Send + use<>>, mpsc::Sender<Bytes>) {
    let (outbound_tx, outbound_rx) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let mut request =
        Request::new(ReceiverStream::new(outbound_rx).map(|data| TunnelChunk { data }));
    parent.link_ends.write_metadata(request.metadata_mut());
    (request, outbound_tx)
}

/// Converts the result of a link request.
fn link_streams_from_response(
    result: Result<Result<Response<Streaming<TunnelChunk>>, Status>, Elapsed>,
    outbound_tx: mpsc::Sender<Bytes>,
) -> Result<LinkStreams, LinkError> {
    match result {
        Ok(Ok(response)) => Ok((response.into_inner(), outbound_tx)),
        Ok(Err(status)) if status.code() == Code::NotFound => Err(LinkError::NoShimYet),
        Ok(Err(status)) => Err(LinkError::Unreachable(describe_status(&status))),
        Err(_) => Err(LinkError::Unreachable("the connection timed out".to_string())),
    }
}

/// Opens the link through the first coordinator that can relay it.
async fn call_through_coordinator(
    links: &GangLinks,
    parent: &ParentNode,
) -> Result<LinkStreams, LinkError> {
    // The roster is the current list of coordinators.
    let addresses: Vec<String> =
        links.roster_rx.borrow().members.iter().map(|(_, address)| address.clone()).collect();
    let mut last_error = "no coordinator is known".to_string();
    for address in addresses {
        let coordinator_client =
            direct_client(&address, &links.tls, ExpectedServer::Any(PrincipalKind::Member));
        let mut coordinator_client =
            coordinator_client.map_err(|error| LinkError::Unreachable(error.to_string()))?;
        let (request, outbound_tx) = link_request(parent);
        match link_streams_from_response(
            // `reach` asks the coordinator to relay the link to the parent's agent.
            timeout(RESPONSE_TIMEOUT, coordinator_client.reach(request)).await,
            outbound_tx,
        ) {
            Err(LinkError::Unreachable(reason)) => last_error = reason,
            result => return result,
        }
    }
    Err(LinkError::Unreachable(last_error))
}

async fn call_directly(links: &GangLinks, parent: &ParentNode) -> Result<LinkStreams, LinkError> {
    let expected_server = ExpectedServer::Only(Principal::Node(parent.link_ends.target_node));
    let channel = channel(&parent.address, &links.tls, expected_server);
    let channel = channel.map_err(|error| LinkError::Unreachable(error.to_string()))?;
    let (request, outbound_tx) = link_request(parent);
    link_streams_from_response(
        timeout(RESPONSE_TIMEOUT, PeerServiceClient::new(channel).link(request)).await,
        outbound_tx,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_hosts_get_brackets_and_port_zero_yields_no_address() {
        assert_eq!(host_and_port("n1.lan", 7101).as_deref(), Some("n1.lan:7101"));
        assert_eq!(host_and_port("fd00::1", 7101).as_deref(), Some("[fd00::1]:7101"));
        assert_eq!(host_and_port("n1.lan", 0), None);
    }
}
