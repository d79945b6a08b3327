//! The link of one assignment to the agent of its parent in the gang.

use super::{Links, connect_soon, orders, say};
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

/// The first and the longest wait before the next try.
const WAIT_MS: (u64, u64) = (50, 2_000);
/// How long the other agent may take to answer: it waits for its own shim.
const ANSWER: Duration = Duration::from_secs(10);

/// Where the link of an assignment leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Parent {
    /// The call that opens it.
    pub(super) call: LinkCall,
    /// The position of the parent in the gang.
    pub(super) node_rank: u32,
    name: String,
    /// Host and port of its agent.
    pub(super) address: String,
}

impl Parent {
    /// That of an assignment; none: it needs no link, or there is no way.
    pub(super) fn of(allocation: AllocationId, assignment: &Assignment) -> Option<Parent> {
        let node_rank = parent(assignment.node_rank).filter(|_| assignment.is_linked(false))?;
        let node = assignment.nodes.get(node_rank as usize)?;
        let id = AssignmentId { allocation, group: node.group };
        // Coordinators of before tell none.
        let own = Some(&node.agent_address).filter(|own| !own.is_empty());
        Some(Parent {
            call: LinkCall { id, node: node.node?, node_rank: assignment.node_rank },
            node_rank,
            name: node.name.clone(),
            address: at(own.unwrap_or(&node.address), node.port)?,
        })
    }
}

/// Host and port in one; none: it has no port.
pub(super) fn at(host: &str, port: u16) -> Option<String> {
    let is_v6 = host.contains(':') && !host.starts_with('[');
    let text = if is_v6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    (port > 0).then_some(text)
}

/// Keeps the link of an assignment for as long as there is its shim.
pub(super) async fn keep(links: &Links, id: AssignmentId) {
    let home = links.paths.shim(id);
    let mut backoff = Backoff::new(WAIT_MS.0, WAIT_MS.1);
    while let Some(orders) = orders(&home).await {
        let Some(parent) = Parent::of(id.allocation, &orders.assignment) else { return };
        if let Ok(mut shim) = connect_soon(&home).await {
            match call(links, &parent).await {
                Ok(mut far) => {
                    backoff.reset();
                    tracing::debug!(assignment = %id, to = parent.name, "gang link established");
                    // It ends with either side; what was lost is said again.
                    if say(&mut shim, &Message::Neighbour(parent.node_rank)).await.is_ok() {
                        let _ = copy_bidirectional(&mut shim, &mut far).await;
                    }
                }
                Err(why) => {
                    let (node, Parent { name, address, .. }) = (&links.node, &parent);
                    let text = |why| format!("{node} cannot reach {name} at {address}: {why}");
                    let why = why.map(text);
                    tracing::debug!(assignment = %id, ?why, "gang link not established yet");
                    let _ = say(&mut shim, &Message::Unreached(why)).await;
                }
            }
        }
        sleep(backoff.next(rand::random())).await;
    }
}

/// What carries a link: pieces in, and a queue of those that go out.
type Pieces = (Streaming<RelayPiece>, mpsc::Sender<Bytes>);

/// Opens the link, or says why the agent is not reached; none: it is, and has no such shim yet.
async fn call(
    links: &Links,
    parent: &Parent,
) -> Result<impl AsyncRead + AsyncWrite + Unpin, Option<String>> {
    let (inbound, out) = match call_directly(links, parent).await {
        Err(Some(why)) => call_through_member(links, parent).await.map_err(|relay| {
            relay.map(|relay| format!("{why}; relaying through a coordinator also failed: {relay}"))
        })?,
        called => called?,
    };
    Ok(Tunnel::new(inbound.map(|piece| piece.map(|piece| piece.data)), out))
}

/// A request to link, and the queue of its pieces.
fn request(
    parent: &Parent,
) -> (Request<impl Stream<Item = RelayPiece> + Send + use<>>, mpsc::Sender<Bytes>) {
    let (out, queue) = mpsc::channel(STREAM_QUEUE_LEN_MAX);
    let mut request = Request::new(ReceiverStream::new(queue).map(|data| RelayPiece { data }));
    parent.call.write(request.metadata_mut());
    (request, out)
}

fn answered(
    answered: Result<Result<Response<Streaming<RelayPiece>>, Status>, Elapsed>,
    out: mpsc::Sender<Bytes>,
) -> Result<Pieces, Option<String>> {
    let answered = answered.map_err(|_| Some("the connection timed out".to_string()))?;
    let refused =
        |status: Status| (status.code() != Code::NotFound).then(|| describe_status(&status));
    Ok((answered.map_err(refused)?.into_inner(), out))
}

/// By a way that a member has.
async fn call_through_member(links: &Links, parent: &Parent) -> Result<Pieces, Option<String>> {
    let members: Vec<String> =
        links.members.borrow().members.iter().map(|(_, at)| at.clone()).collect();
    let mut last = Some("no coordinator is known".to_string());
    for at in members {
        let member = client(&at, &links.tls, Expect::Any(PrincipalKind::Member));
        let mut member = member.map_err(|error| Some(error.to_string()))?;
        let (request, out) = request(parent);
        match answered(timeout(ANSWER, member.reach(request)).await, out) {
            Err(Some(why)) => last = Some(why),
            called => return called,
        }
    }
    Err(last)
}

async fn call_directly(links: &Links, parent: &Parent) -> Result<Pieces, Option<String>> {
    let expect = Expect::Only(Principal::Node(parent.call.node));
    let channel = channel(&parent.address, &links.tls, expect);
    let channel = channel.map_err(|error| Some(error.to_string()))?;
    let (request, out) = request(parent);
    answered(timeout(ANSWER, PeerServiceClient::new(channel).link(request)).await, out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_port_leads_nowhere() {
        assert_eq!(at("n1.lan", 7101).as_deref(), Some("n1.lan:7101"));
        assert_eq!(at("fd00::1", 7101).as_deref(), Some("[fd00::1]:7101"));
        assert_eq!(at("n1.lan", 0), None);
    }
}
