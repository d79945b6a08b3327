//! Communication between the shims of a gang: all-gather *rounds*, to which each node contributes a
//! *part*, and requests and messages to single nodes.
//!
//! ```text
//!   shim 0 === agent 0 <=== mTLS ===> agent 1 === shim 1
//! ```
//!
//! The nodes form a tree. A node's agent connects its shim to the parent, and accepts the
//! connections of its children. The agent relays the bytes without interpreting them
//! (`yard_agent::peers`), so agents may restart while a gang starts. If all nodes run on one host,
//! the shims connect directly (`crate::local_gang`).
//!
//! A *channel* is the reliable byte stream between two neighbours in the tree. It outlives its
//! connections: when one breaks, the channel resumes on the next.
//!
//! **Invariant:** the identity of a peer on another host comes from this node's agent, which has
//! verified the certificate, and never from the peer.

mod barrier;
mod channel;
mod protocol;
mod tree;

pub(super) use barrier::Barrier;
pub use channel::ChannelMessage;
pub(super) use protocol::FRAME_BYTES_MAX;

use crate::gang_tree::parent_node_rank;
use crate::local_gang::LocalGang;
use nix::poll::{PollFd, PollFlags};
use protocol::GangProtocol;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use yard_agent_base::shim_dir::log;
use yard_agent_base::wire::{FramedConnection, is_peer_trusted};
use yard_agent_sys as sys;

/// The maximum size of a [`ChannelMessage`]: a chunk of a channel's stream, plus encoding overhead.
const CHANNEL_MESSAGE_BYTES_MAX: usize = 128 * 1024;
/// The most connections whose peer has not been identified yet. Only root and the shim's own user
/// can open them.
const UNIDENTIFIED_CONNECTIONS_MAX: usize = 64;
/// The initial and the maximum backoff between dials of a parent on the same host.
const DIAL_BACKOFF_MS_MIN: u64 = 10;
const DIAL_BACKOFF_MS_MAX: u64 = 1_000;

/// An event caused by the other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GangEvent {
    /// All nodes have contributed their part of a round. The parts are in the order of node ranks.
    RoundComplete {
        /// The number of the round.
        round: u32,
        /// The part of each node.
        parts: Vec<Vec<u8>>,
    },
    /// A request from a node, which waits for a [`GangNetwork::send_reply`] with the same id.
    Request {
        /// The node rank of the requesting node.
        node_rank: u32,
        /// The id that the requesting node has chosen.
        request_id: u64,
        /// The request.
        body: Vec<u8>,
    },
    /// The reply to a [`GangNetwork::send_request`].
    Reply {
        /// The id of the request.
        request_id: u64,
        /// The reply, or why there is none.
        body: Result<Vec<u8>, String>,
    },
    /// A node's [`GangNetwork::send_message`].
    Message {
        /// The node rank of the sender.
        node_rank: u32,
        /// The message.
        body: Vec<u8>,
    },
    /// Outgoing data of this many bytes exceeded `FRAME_BYTES_MAX`, and was dropped. The limit
    /// applies to the parts of a round together, and also to each request, reply and message.
    FrameTooLarge(usize),
}

/// One shim's connections to the other nodes of its gang.
#[derive(Debug)]
pub struct GangNetwork {
    own_node_rank: u32,
    protocol: GangProtocol,
    /// Accepts the connections of neighbours; `None` if this node expects none.
    listener: Option<UnixListener>,
    /// The connections to the parent and the children, by node rank.
    neighbour_connections: BTreeMap<u32, FramedConnection>,
    /// Connections whose peer has not been identified yet.
    unidentified_connections: Vec<FramedConnection>,
    /// Present if all nodes run on this host. The shim then dials its parent directly.
    local_gang: Option<LocalGang>,
    next_dial_at_ms: u64,
    dial_backoff_ms: u64,
    /// Present while the parent's agent is unreachable.
    parent_unreachable: Option<Unreachable>,
}

/// Since when and why the parent's agent is unreachable.
#[derive(Debug)]
struct Unreachable {
    /// By the boot clock.
    first_failed_at_ms: u64,
    reason: String,
}

impl GangNetwork {
    /// Creates the network of the node with `own_node_rank` in a gang of `node_count` nodes.
    /// Nothing is connected yet.
    pub fn new(
        (own_node_rank, node_count): (u32, u32),
        listener: Option<UnixListener>,
        local_gang: Option<LocalGang>,
    ) -> GangNetwork {
        GangNetwork {
            own_node_rank,
            protocol: GangProtocol::new(own_node_rank, node_count),
            listener,
            neighbour_connections: BTreeMap::new(),
            unidentified_connections: Vec::new(),
            local_gang,
            next_dial_at_ms: 0,
            dial_backoff_ms: DIAL_BACKOFF_MS_MIN,
            parent_unreachable: None,
        }
    }

    /// Contributes this node's part of a round. Rounds count from 0. A repeated call for the same
    /// round has no effect.
    pub fn contribute(&mut self, round: u32, part: Vec<u8>) {
        self.protocol.update_tree(|tree| tree.contribute(round, part));
        self.send_queued();
    }

    /// Sends a request to another node, which receives it once. `request_id` must be unique, and
    /// identifies the reply.
    pub fn send_request(&mut self, node_rank: u32, request_id: u64, body: Vec<u8>) {
        self.protocol.update_tree(|tree| tree.send_request(node_rank, request_id, body));
        self.send_queued();
    }

    /// Replies to a node's request.
    pub fn send_reply(&mut self, node_rank: u32, request_id: u64, body: Vec<u8>) {
        self.protocol.update_tree(|tree| tree.send_reply(node_rank, request_id, body));
        self.send_queued();
    }

    /// Sends a message to another node, which receives it once, and after all earlier ones.
    pub fn send_message(&mut self, node_rank: u32, body: Vec<u8>) {
        self.protocol.update_tree(|tree| tree.send_message(node_rank, body));
        self.send_queued();
    }

    /// The bytes that the neighbours have not acknowledged.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        self.protocol.backlog_bytes()
    }

    /// Takes the events since the last call.
    pub fn take_events(&mut self) -> Vec<GangEvent> {
        self.protocol.take_events()
    }

    /// Forgets that the parent was unreachable. Called when a new agent has connected, which dials
    /// the parent again.
    pub(crate) fn reset_parent_unreachable(&mut self) {
        self.parent_unreachable = None;
    }

    /// Why the parent's agent is unreachable, if it has been for at least `duration_ms`.
    pub(crate) fn parent_unreachable_reason(&self, duration_ms: u64) -> Option<&str> {
        let Unreachable { first_failed_at_ms, reason } = self.parent_unreachable.as_ref()?;
        (first_failed_at_ms + duration_ms <= sys::boot_clock_ms()).then_some(reason)
    }

    /// Adds the descriptors to poll.
    pub(crate) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(listener) = &self.listener {
            fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        }
        for connection in self.neighbour_connections.values().chain(&self.unidentified_connections)
        {
            let write_flags =
                if connection.has_unsent_bytes() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(connection.fd(), PollFlags::POLLIN | write_flags));
        }
    }

    /// When the parent must be dialled again; `None` if the parent is connected, or does not run on
    /// this host.
    pub fn dial_due_at_ms(&self) -> Option<u64> {
        self.parent_to_dial().map(|_| self.next_dial_at_ms)
    }

    /// Connects to neighbours, handles their messages, and sends the queued ones.
    pub fn poll_peers(&mut self) {
        self.dial_parent();
        self.accept_connections();
        self.identify_connections();
        let node_ranks: Vec<u32> = self.neighbour_connections.keys().copied().collect();
        for node_rank in node_ranks {
            let Some(connection) = self.neighbour_connections.get_mut(&node_rank) else { continue };
            match connection.flush().and_then(|()| connection.receive::<ChannelMessage>()) {
                Ok(messages) => self.handle_neighbour_messages(node_rank, messages),
                Err(_) => drop(self.neighbour_connections.remove(&node_rank)),
            }
        }
        self.send_queued();
    }

    /// Closes all connections, and removes the local socket.
    pub(crate) fn close(&mut self) {
        if let Some(local_gang) = &self.local_gang {
            local_gang.remove_socket(self.own_node_rank);
        }
        self.neighbour_connections.clear();
        self.unidentified_connections.clear();
    }

    /// If the parent runs on this host and is not connected, returns the `LocalGang` through which
    /// to dial it, and its node rank.
    fn parent_to_dial(&self) -> Option<(&LocalGang, u32)> {
        let parent = parent_node_rank(self.own_node_rank)
            .filter(|parent| !self.neighbour_connections.contains_key(parent));
        self.local_gang.as_ref().zip(parent)
    }

    /// Dials the parent, if it runs on this host.
    fn dial_parent(&mut self) {
        let now_ms = sys::boot_clock_ms();
        let due_dial = self.parent_to_dial().filter(|_| now_ms >= self.next_dial_at_ms);
        let Some((local_gang, parent)) = due_dial else { return };
        let dial_result = local_gang.connect(parent).and_then(|stream| {
            let mut connection =
                FramedConnection::with_receive_limit(stream, CHANNEL_MESSAGE_BYTES_MAX)?;
            connection
                .send(&ChannelMessage::PeerNodeRank(self.own_node_rank))
                .map_err(std::io::Error::other)?;
            Ok(connection)
        });
        match dial_result {
            Ok(connection) => {
                self.dial_backoff_ms = DIAL_BACKOFF_MS_MIN;
                self.resume_channel(parent, connection);
            }
            // The parent's shim has not started yet, or has exited.
            Err(_) => self.dial_backoff_ms = (2 * self.dial_backoff_ms).min(DIAL_BACKOFF_MS_MAX),
        }
        self.next_dial_at_ms = now_ms + self.dial_backoff_ms;
    }

    fn accept_connections(&mut self) {
        let Some(listener) = &self.listener else { return };
        let accept_one = || listener.accept().ok().map(|(stream, _)| stream);
        let streams: Vec<UnixStream> =
            std::iter::from_fn(accept_one).take(UNIDENTIFIED_CONNECTIONS_MAX).collect();
        for stream in streams
            .into_iter()
            .filter(|stream| is_peer_trusted(stream, /* trusted_uid */ None))
        {
            if self.unidentified_connections.len() >= UNIDENTIFIED_CONNECTIONS_MAX {
                self.unidentified_connections.remove(0);
            }
            self.unidentified_connections
                .extend(FramedConnection::with_receive_limit(stream, CHANNEL_MESSAGE_BYTES_MAX));
        }
    }

    /// Reads the first message of each new connection. It either identifies a neighbour, or is the
    /// agent's report on whether the parent is reachable.
    fn identify_connections(&mut self) {
        for mut connection in std::mem::take(&mut self.unidentified_connections) {
            let Ok(messages) = connection.receive::<ChannelMessage>() else { continue };
            let mut messages = messages.into_iter();
            match messages.next() {
                None => self.unidentified_connections.push(connection),
                Some(ChannelMessage::PeerNodeRank(node_rank)) => {
                    self.resume_channel(node_rank, connection);
                    self.handle_neighbour_messages(node_rank, messages.collect());
                }
                Some(ChannelMessage::ParentUnavailable(reason)) => {
                    let first_failed_at_ms = self
                        .parent_unreachable
                        .take()
                        .map_or(sys::boot_clock_ms(), |earlier| earlier.first_failed_at_ms);
                    // Without a reason, the parent's agent is reachable, and only its shim has not
                    // started yet. That clears an earlier failure.
                    self.parent_unreachable =
                        reason.map(|reason| Unreachable { first_failed_at_ms, reason });
                }
                Some(_) => {
                    log(format_args!("gang: an incoming connection did not identify its node"))
                }
            }
        }
    }

    /// Resumes the channel to a neighbour on a new connection.
    fn resume_channel(&mut self, node_rank: u32, mut connection: FramedConnection) {
        let Some(resume_message) = self.protocol.begin_connection(node_rank) else {
            log(format_args!(
                "gang: rejected a connection from node rank {node_rank}: not a neighbor of node \
                 rank {}",
                self.own_node_rank
            ));
            return;
        };
        if parent_node_rank(self.own_node_rank) == Some(node_rank) {
            self.parent_unreachable = None;
        }
        if connection.send(&resume_message).is_ok() {
            self.neighbour_connections.insert(node_rank, connection);
        }
    }

    fn handle_neighbour_messages(&mut self, node_rank: u32, messages: Vec<ChannelMessage>) {
        for message in messages {
            if let Err(error) = self.protocol.on_message(node_rank, message) {
                log(format_args!("gang: closing the connection to node rank {node_rank}: {error}"));
                self.neighbour_connections.remove(&node_rank);
                return;
            }
        }
    }

    /// Sends queued messages until the sockets' buffers are full.
    fn send_queued(&mut self) {
        let protocol = &mut self.protocol;
        self.neighbour_connections.retain(|node_rank, connection| {
            while !connection.has_unsent_bytes() {
                let Some(message) = protocol.take_outgoing(*node_rank) else { break };
                if connection.send(&message).is_err() {
                    return false;
                }
            }
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::launch::GangOffer;
    use std::time::{Duration, Instant};
    use yard_common::id::AllocationId;
    use yard_core::launch::MpiKind;

    fn local_networks(directory: &std::path::Path, node_count: u32) -> Vec<GangNetwork> {
        let local_gang = LocalGang::new(directory.into(), AllocationId(7));
        let create_network = |node_rank| {
            let listener = local_gang.listen(node_rank).unwrap();
            GangNetwork::new((node_rank, node_count), Some(listener), Some(local_gang.clone()))
        };
        (0..node_count).map(create_network).collect()
    }

    /// Polls the network of each node until each has had an event, and returns one event per node.
    fn poll_until_events(networks: &mut [GangNetwork]) -> Vec<GangEvent> {
        let mut events = vec![None; networks.len()];
        let deadline = Instant::now() + Duration::from_secs(30);
        while events.iter().any(Option::is_none) {
            assert!(Instant::now() < deadline, "only {events:?}");
            for (network, event) in networks.iter_mut().zip(&mut events) {
                network.poll_peers();
                *event = event.take().or_else(|| network.take_events().pop());
            }
        }
        events.into_iter().flatten().collect()
    }

    #[test]
    fn shims_on_one_host_connect_and_resume_after_a_disconnect() {
        let directory = tempfile::tempdir().unwrap();
        let mut networks = local_networks(directory.path(), 3);
        let parts: Vec<Vec<u8>> = (0..3u8).map(|node| vec![node; 200_000]).collect();
        for round in 0..2 {
            for (network, part) in networks.iter_mut().zip(&parts) {
                network.contribute(round, part.clone());
            }
            let round_complete = GangEvent::RoundComplete { round, parts: parts.clone() };
            assert_eq!(poll_until_events(&mut networks), vec![round_complete; 3]);
            // Break the connections. Both ends must recover.
            networks[0].neighbour_connections.clear();
        }
    }

    #[test]
    fn a_shim_reports_why_its_parent_is_unreachable() {
        let (shim_socket, agent_socket) = UnixStream::pair().unwrap();
        let mut network = GangNetwork::new((1, 2), None, None);
        let mut agent_connection = FramedConnection::new(agent_socket).unwrap();
        agent_connection
            .send(&ChannelMessage::ParentUnavailable(Some("connection refused".into())))
            .unwrap();
        network.unidentified_connections.push(FramedConnection::new(shim_socket).unwrap());
        network.poll_peers();
        assert_eq!(network.parent_unreachable_reason(0), Some("connection refused"));
        assert_eq!(
            network.parent_unreachable_reason(60_000),
            None,
            "the parent's agent may only be restarting"
        );
        assert!(network.unidentified_connections.is_empty());
    }

    #[test]
    fn gang_offers_of_this_and_the_previous_version_are_decoded() {
        // A `GangOffer` is a node's part of the first round, which is the barrier before the start.
        let mpi_kind = Some(MpiKind::Openmpi);
        let ports = vec![20_000, 20_001];
        let offer = GangOffer {
            preflight_ports: ports,
            mpi_kind,
            pmix_nonce: Some(7),
            can_all_reduce: true,
            ..GangOffer::default()
        };
        let bytes = minicbor::to_vec(&offer).unwrap();
        assert_eq!(minicbor::decode::<GangOffer>(&bytes).unwrap(), offer);
    }
}
