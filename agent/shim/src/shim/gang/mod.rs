//! Communication between the shims of a gang: all-gather rounds, and requests to single nodes.
//!
//! ```text
//!   shim 0 === agent 0 <=== mTLS ===> agent 1 === shim 1
//! ```
//!
//! A node's agent connects its shim to the parent in the tree, and accepts the connections of its
//! children. It relays the bytes without interpreting them (`yard_agent::peers`), so agents may
//! restart while a gang starts. If all nodes run on one host, the shims connect directly
//! (`crate::gang`).
//!
//! **Invariant:** the identity of a peer comes from this node's agent, which has verified the
//! certificate, and never from the peer.

mod barrier;
mod channel;
mod protocol;
mod tree;

pub(super) use barrier::Barrier;
pub use channel::Message;
pub(super) use protocol::FRAME_BYTES_MAX;

use crate::gang::LocalGang;
use crate::gang_tree::parent;
use nix::poll::{PollFd, PollFlags};
use protocol::Protocol;
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use yard_agent_base::shim_dir::log;
use yard_agent_base::wire::{Wire, is_trusted};
use yard_agent_sys as sys;

/// The size of one message: a channel's chunk and its envelope.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;
/// Connections whose peer has not been identified yet. Only root and the agent can open them.
const UNIDENTIFIED_MAX: usize = 64;
/// The initial and the maximum backoff between dials of a parent on the same host.
const DIAL_BACKOFF_MS: (u64, u64) = (10, 1_000);

/// An event caused by the other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GangEvent {
    /// All nodes have contributed their part of a round. The parts are in the order of node ranks.
    Shared {
        /// The number of the round.
        round: u32,
        /// What each node contributed.
        parts: Vec<Vec<u8>>,
    },
    /// A request from a node, which waits for [`Gang::answer`] with the same number.
    Request {
        /// The node that asks.
        node: u32,
        /// Identifies the request.
        number: u64,
        /// The request.
        body: Vec<u8>,
    },
    /// The reply to the [`Gang::ask`] with this number.
    Reply {
        /// Identifies the request.
        number: u64,
        /// The reply, or why there is none.
        body: Result<Vec<u8>, String>,
    },
    /// The parts of a round total this many bytes, which exceeds the limit. No node receives them.
    TooLong(usize),
}

/// One shim's view of its gang.
#[derive(Debug)]
pub struct Gang {
    own_rank: u32,
    protocol: Protocol,
    /// Accepts the connections of neighbours, if there are any.
    listener: Option<UnixListener>,
    /// Connections to neighbours.
    wires: BTreeMap<u32, Wire>,
    /// Connections whose peer has not been identified yet.
    unidentified: Vec<Wire>,
    /// Present if all nodes run on this host. The shim then dials its parent directly.
    local: Option<LocalGang>,
    dial_at_ms: u64,
    dial_backoff_ms: u64,
    /// Since when the parent's agent has been unreachable, by the boot clock, and why.
    unreachable: Option<(u64, String)>,
}

impl Gang {
    /// Creates the view of node `own_rank` in a gang of `len` nodes.
    pub fn new(
        (own_rank, len): (u32, u32),
        listener: Option<UnixListener>,
        local: Option<LocalGang>,
    ) -> Gang {
        Gang {
            own_rank,
            protocol: Protocol::new(own_rank, len),
            listener,
            wires: BTreeMap::new(),
            unidentified: Vec::new(),
            local,
            dial_at_ms: 0,
            dial_backoff_ms: DIAL_BACKOFF_MS.0,
            unreachable: None,
        }
    }

    /// Contributes this node's part of a round. Rounds count from 0. A repeated call for the same
    /// round has no effect.
    pub fn share(&mut self, round: u32, part: Vec<u8>) {
        self.protocol.with_tree(|tree| tree.share(round, part));
        self.send_queued();
    }

    /// Sends a request to another node, once. `number` must be unique, and identifies the reply.
    pub fn ask(&mut self, node: u32, number: u64, body: Vec<u8>) {
        self.protocol.with_tree(|tree| tree.ask(node, number, body));
        self.send_queued();
    }

    /// Replies to a node's request.
    pub fn answer(&mut self, node: u32, number: u64, body: Vec<u8>) {
        self.protocol.with_tree(|tree| tree.answer(node, number, body));
        self.send_queued();
    }

    /// Takes the events since the last call.
    pub fn take_events(&mut self) -> Vec<GangEvent> {
        self.protocol.take()
    }

    /// Forgets that the parent was unreachable, because a new agent tries again.
    pub(crate) fn reset_unreachable(&mut self) {
        self.unreachable = None;
    }

    /// Why the parent's agent is unreachable, if it has been for at least `ms` milliseconds.
    pub(crate) fn unreachable_for(&self, ms: u64) -> Option<&str> {
        let (since_ms, reason) = self.unreachable.as_ref()?;
        (since_ms + ms <= sys::boot_ms()).then_some(reason)
    }

    /// Adds the descriptors to poll.
    pub(crate) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(listener) = &self.listener {
            fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        }
        for wire in self.wires.values().chain(&self.unidentified) {
            let writable =
                if wire.has_pending_output() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(wire.fd(), PollFlags::POLLIN | writable));
        }
    }

    /// When the parent must be dialled again.
    pub fn due_ms(&self) -> Option<u64> {
        self.parent_to_dial().map(|_| self.dial_at_ms)
    }

    /// Connects to neighbours, handles their messages, and sends the queued ones.
    pub fn poll_peers(&mut self) {
        self.dial();
        self.accept();
        self.identify_connections();
        let nodes: Vec<u32> = self.wires.keys().copied().collect();
        for node in nodes {
            let Some(wire) = self.wires.get_mut(&node) else { continue };
            match wire.flush().and_then(|()| wire.receive::<Message>()) {
                Ok(messages) => self.handle_neighbour_messages(node, messages),
                Err(_) => drop(self.wires.remove(&node)),
            }
        }
        self.send_queued();
    }

    /// Closes all connections, and removes the local socket.
    pub(crate) fn close(&mut self) {
        if let Some(local) = &self.local {
            local.close(self.own_rank);
        }
        self.wires.clear();
        self.unidentified.clear();
    }

    fn parent_to_dial(&self) -> Option<(&LocalGang, u32)> {
        let parent = parent(self.own_rank).filter(|parent| !self.wires.contains_key(parent));
        self.local.as_ref().zip(parent)
    }

    /// Dials the parent, if it runs on this host.
    fn dial(&mut self) {
        let now_ms = sys::boot_ms();
        let due = self.parent_to_dial().filter(|_| now_ms >= self.dial_at_ms);
        let Some((local, parent)) = due else { return };
        let dialled = local.dial(parent).and_then(|stream| {
            let mut wire = Wire::with_receive_limit(stream, MESSAGE_BYTES_MAX)?;
            wire.send(&Message::Neighbour(self.own_rank)).map_err(std::io::Error::other)?;
            Ok(wire)
        });
        match dialled {
            Ok(wire) => {
                self.dial_backoff_ms = DIAL_BACKOFF_MS.0;
                self.connect(parent, wire);
            }
            // The parent's shim has not started yet, or has exited.
            Err(_) => self.dial_backoff_ms = (2 * self.dial_backoff_ms).min(DIAL_BACKOFF_MS.1),
        }
        self.dial_at_ms = now_ms + self.dial_backoff_ms;
    }

    fn accept(&mut self) {
        let Some(listener) = &self.listener else { return };
        let streams: Vec<UnixStream> =
            std::iter::from_fn(|| Some(listener.accept().ok()?.0)).take(UNIDENTIFIED_MAX).collect();
        for stream in streams.into_iter().filter(|stream| is_trusted(stream, None)) {
            if self.unidentified.len() >= UNIDENTIFIED_MAX {
                self.unidentified.remove(0);
            }
            self.unidentified.extend(Wire::with_receive_limit(stream, MESSAGE_BYTES_MAX));
        }
    }

    /// Reads the first message of each new connection, which identifies its peer.
    fn identify_connections(&mut self) {
        for mut wire in std::mem::take(&mut self.unidentified) {
            let Ok(messages) = wire.receive::<Message>() else { continue };
            let mut messages = messages.into_iter();
            match messages.next() {
                None => self.unidentified.push(wire),
                Some(Message::Neighbour(node)) => {
                    self.connect(node, wire);
                    self.handle_neighbour_messages(node, messages.collect());
                }
                Some(Message::ParentUnreachable(reason)) => {
                    let since_ms =
                        self.unreachable.take().map_or(sys::boot_ms(), |previous| previous.0);
                    self.unreachable = reason.map(|reason| (since_ms, reason));
                }
                Some(_) => {
                    log(format_args!("gang: an incoming connection did not identify its node"))
                }
            }
        }
    }

    /// Resumes the channel to a neighbour on a new connection.
    fn connect(&mut self, node: u32, mut wire: Wire) {
        let Some(first) = self.protocol.begin(node) else {
            log(format_args!(
                "gang: rejected a connection from node rank {node}: not a neighbor of node \
                 rank {}",
                self.own_rank
            ));
            return;
        };
        if parent(self.own_rank) == Some(node) {
            self.unreachable = None;
        }
        if wire.send(&first).is_ok() {
            self.wires.insert(node, wire);
        }
    }

    fn handle_neighbour_messages(&mut self, node: u32, messages: Vec<Message>) {
        for message in messages {
            if let Err(error) = self.protocol.on_message(node, message) {
                log(format_args!("gang: closing the connection to node rank {node}: {error}"));
                self.wires.remove(&node);
                return;
            }
        }
    }

    /// Sends queued messages until the sockets' buffers are full.
    fn send_queued(&mut self) {
        let protocol = &mut self.protocol;
        self.wires.retain(|node, wire| {
            while !wire.has_pending_output() {
                let Some(message) = protocol.outgoing(*node) else { break };
                if wire.send(&message).is_err() {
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
    use crate::launch::Offer;
    use std::time::{Duration, Instant};
    use yard_common::id::AllocationId;
    use yard_core::launch::MpiKind;

    fn shims(directory: &std::path::Path, len: u32) -> Vec<Gang> {
        let local = LocalGang::new(directory.into(), AllocationId(7));
        let shim = |own_rank| {
            let listener = local.listen(own_rank).unwrap();
            Gang::new((own_rank, len), Some(listener), Some(local.clone()))
        };
        (0..len).map(shim).collect()
    }

    /// Polls all shims until each has had an event.
    fn events(gang: &mut [Gang]) -> Vec<GangEvent> {
        let mut events = vec![None; gang.len()];
        let deadline = Instant::now() + Duration::from_secs(30);
        while events.iter().any(Option::is_none) {
            assert!(Instant::now() < deadline, "only {events:?}");
            for (shim, event) in gang.iter_mut().zip(&mut events) {
                shim.poll_peers();
                *event = event.take().or_else(|| shim.take_events().pop());
            }
        }
        events.into_iter().flatten().collect()
    }

    #[test]
    fn shims_on_one_host_connect_and_resume_after_a_disconnect() {
        let directory = tempfile::tempdir().unwrap();
        let mut gang = shims(directory.path(), 3);
        let parts: Vec<Vec<u8>> = (0..3u8).map(|node| vec![node; 200_000]).collect();
        for round in 0..2 {
            for (shim, part) in gang.iter_mut().zip(&parts) {
                shim.share(round, part.clone());
            }
            let shared = GangEvent::Shared { round, parts: parts.clone() };
            assert_eq!(events(&mut gang), vec![shared; 3]);
            // Break the connections. Both ends must recover.
            gang[0].wires.clear();
        }
    }

    #[test]
    fn a_shim_reports_why_its_parent_is_unreachable() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut gang = Gang::new((1, 2), None, None);
        let mut agent = Wire::new(theirs).unwrap();
        agent.send(&Message::ParentUnreachable(Some("connection refused".into()))).unwrap();
        gang.unidentified.push(Wire::new(ours).unwrap());
        gang.poll_peers();
        assert_eq!(gang.unreachable_for(0), Some("connection refused"));
        assert_eq!(gang.unreachable_for(60_000), None, "its agent may be back in a moment");
        assert!(gang.unidentified.is_empty());
    }

    #[test]
    fn offers_of_this_and_the_previous_version_are_decoded() {
        let kind = Some(MpiKind::Openmpi);
        let ports = vec![20_000, 20_001];
        let offer = Offer { ports, mpi: kind, pmix: Some(7), all_reduce: true };
        let bytes = minicbor::to_vec(&offer).unwrap();
        assert_eq!(minicbor::decode::<Offer>(&bytes).unwrap(), offer);
        // The encoding of the previous version.
        let bytes = minicbor::to_vec((&offer.ports, offer.mpi)).unwrap();
        let older_offer = Offer { pmix: None, all_reduce: false, ..offer };
        assert_eq!(minicbor::decode::<Offer>(&bytes).unwrap(), older_offer);
    }
}
