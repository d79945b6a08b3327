//! How the shims of a gang share bytes, and ask each other.
//!
//! ```text
//!   shim 0 === agent 0 <=== mTLS ===> agent 1 === shim 1
//! ```
//!
//! The agent of a node connects it to its parent in the tree, and takes in its children; it carries
//! bytes, and knows nothing of them (`yard_agent::peers`). So agents may come and go while a gang
//! starts. Where all nodes are on one machine, shims connect by themselves (`crate::gang`).
//!
//! **Invariant:** who is at the other end of a connection is said by the agent of this node, which
//! has seen the certificate, and never by the other end.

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

/// Bytes of one message: one piece of a channel, and what is around it.
const MESSAGE_BYTES_MAX: usize = 128 * 1024;
/// Connections that have not said whose they are. Only root and the agent can open any.
const ARRIVING_MAX: usize = 64;
/// The first and the longest wait before the parent is dialled again, on one machine.
const DIAL_MS: (u64, u64) = (10, 1_000);

/// What has come from the other nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GangEvent {
    /// All nodes have handed in their part of a round: here they are, in the order of nodes.
    Shared {
        /// The number of the round.
        round: u32,
        /// What each node contributed.
        parts: Vec<Vec<u8>>,
    },
    /// A node asks something. It waits for [`Gang::answer`] with its number.
    Asked {
        /// The node that asks.
        node: u32,
        /// Identifies the request.
        number: u64,
        /// The request.
        body: Vec<u8>,
    },
    /// The answer to [`Gang::ask`] of this number, or why there is none.
    Answered {
        /// Identifies the request.
        number: u64,
        /// The reply, or why there is none.
        body: Result<Vec<u8>, String>,
    },
    /// The parts of a round have so many bytes together, which is too much: nobody gets them.
    TooLong(usize),
}

/// The gang as one of its shims sees it.
#[derive(Debug)]
pub struct Gang {
    own: u32,
    protocol: Protocol,
    /// Where connections arrive; none: there is nobody else.
    listener: Option<UnixListener>,
    /// Connections to neighbours.
    wires: BTreeMap<u32, Wire>,
    /// Connections that have not said whose they are.
    arriving: Vec<Wire>,
    /// Present where all nodes are on this machine: this one dials its parent by itself.
    local: Option<LocalGang>,
    dial_at_ms: u64,
    dial_wait_ms: u64,
    /// Why the agent of the parent is not reached, and since when, by the boot clock.
    unreached: Option<(u64, String)>,
}

impl Gang {
    /// Node `own` of `len`, whose connections arrive at a listener.
    pub fn new(
        (own, len): (u32, u32),
        listener: Option<UnixListener>,
        local: Option<LocalGang>,
    ) -> Gang {
        Gang {
            own,
            protocol: Protocol::new(own, len),
            listener,
            wires: BTreeMap::new(),
            arriving: Vec::new(),
            local,
            dial_at_ms: 0,
            dial_wait_ms: DIAL_MS.0,
            unreached: None,
        }
    }

    /// Hands in this node's part of a round, counted from 0. Said again for the same round, it
    /// changes nothing.
    pub fn share(&mut self, round: u32, part: Vec<u8>) {
        self.protocol.with_tree(|tree| tree.share(round, part));
        self.say();
    }

    /// Asks another node, once; the answer comes with this number, which is of this question alone.
    pub fn ask(&mut self, node: u32, number: u64, body: Vec<u8>) {
        self.protocol.with_tree(|tree| tree.ask(node, number, body));
        self.say();
    }

    /// Answers what a node has asked.
    pub fn answer(&mut self, node: u32, number: u64, body: Vec<u8>) {
        self.protocol.with_tree(|tree| tree.answer(node, number, body));
        self.say();
    }

    /// What has come since this was asked last.
    pub fn take(&mut self) -> Vec<GangEvent> {
        self.protocol.take()
    }

    /// There is a new agent, which tries anew.
    pub(crate) fn begin_again(&mut self) {
        self.unreached = None;
    }

    /// Why the agent of the parent has not been reached for so many milliseconds; none: it has.
    pub(crate) fn unreached_for(&self, ms: u64) -> Option<&str> {
        let (since_ms, why) = self.unreached.as_ref()?;
        (since_ms + ms <= sys::boot_ms()).then_some(why)
    }

    /// Adds what to poll.
    pub(crate) fn add_to<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(listener) = &self.listener {
            fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        }
        for wire in self.wires.values().chain(&self.arriving) {
            let out = if wire.is_waiting() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(wire.fd(), PollFlags::POLLIN | out));
        }
    }

    /// When it is to be looked at by itself.
    pub fn due_ms(&self) -> Option<u64> {
        self.must_dial().map(|_| self.dial_at_ms)
    }

    /// Takes in what has come, and says what can be said.
    pub fn poll_peers(&mut self) {
        self.dial();
        self.accept();
        self.hear_arriving();
        let nodes: Vec<u32> = self.wires.keys().copied().collect();
        for node in nodes {
            let Some(wire) = self.wires.get_mut(&node) else { continue };
            match wire.flush().and_then(|()| wire.receive::<Message>()) {
                Ok(messages) => self.hear_neighbour(node, messages),
                Err(_) => drop(self.wires.remove(&node)),
            }
        }
        self.say();
    }

    /// Nothing arrives any more.
    pub(crate) fn close(&mut self) {
        if let Some(local) = &self.local {
            local.close(self.own);
        }
        self.wires.clear();
        self.arriving.clear();
    }

    fn must_dial(&self) -> Option<(&LocalGang, u32)> {
        let parent = parent(self.own).filter(|parent| !self.wires.contains_key(parent));
        self.local.as_ref().zip(parent)
    }

    /// Dials the parent, if it is on this machine.
    fn dial(&mut self) {
        let now_ms = sys::boot_ms();
        let due = self.must_dial().filter(|_| now_ms >= self.dial_at_ms);
        let Some((local, parent)) = due else { return };
        let dialled = local.dial(parent).and_then(|stream| {
            let mut wire = Wire::bounded(stream, MESSAGE_BYTES_MAX)?;
            wire.send(&Message::Neighbour(self.own)).map_err(std::io::Error::other)?;
            Ok(wire)
        });
        match dialled {
            Ok(wire) => {
                self.dial_wait_ms = DIAL_MS.0;
                self.connect(parent, wire);
            }
            // Its shim is not there yet, or has gone.
            Err(_) => self.dial_wait_ms = (2 * self.dial_wait_ms).min(DIAL_MS.1),
        }
        self.dial_at_ms = now_ms + self.dial_wait_ms;
    }

    fn accept(&mut self) {
        let Some(listener) = &self.listener else { return };
        let streams: Vec<UnixStream> =
            std::iter::from_fn(|| Some(listener.accept().ok()?.0)).take(ARRIVING_MAX).collect();
        for stream in streams.into_iter().filter(|stream| is_trusted(stream, None)) {
            if self.arriving.len() >= ARRIVING_MAX {
                self.arriving.remove(0);
            }
            self.arriving.extend(Wire::bounded(stream, MESSAGE_BYTES_MAX));
        }
    }

    /// Hears whose the new connections are.
    fn hear_arriving(&mut self) {
        for mut wire in std::mem::take(&mut self.arriving) {
            let Ok(messages) = wire.receive::<Message>() else { continue };
            let mut messages = messages.into_iter();
            match messages.next() {
                None => self.arriving.push(wire),
                Some(Message::Neighbour(node)) => {
                    self.connect(node, wire);
                    self.hear_neighbour(node, messages.collect());
                }
                Some(Message::Unreached(why)) => {
                    let since_ms = self.unreached.take().map_or(sys::boot_ms(), |before| before.0);
                    self.unreached = why.map(|why| (since_ms, why));
                }
                Some(_) => {
                    log(format_args!("gang: an incoming connection did not identify its node"))
                }
            }
        }
    }

    /// Goes on with a neighbour over a new connection.
    fn connect(&mut self, node: u32, mut wire: Wire) {
        let Some(first) = self.protocol.begin(node) else {
            log(format_args!(
                "gang: rejected a connection from node rank {node}: not a neighbor of node \
                 rank {}",
                self.own
            ));
            return;
        };
        if parent(self.own) == Some(node) {
            self.unreached = None;
        }
        if wire.send(&first).is_ok() {
            self.wires.insert(node, wire);
        }
    }

    fn hear_neighbour(&mut self, node: u32, messages: Vec<Message>) {
        for message in messages {
            if let Err(error) = self.protocol.on_message(node, message) {
                log(format_args!("gang: closing the connection to node rank {node}: {error}"));
                self.wires.remove(&node);
                return;
            }
        }
    }

    /// Says what there is to say, as far as the neighbours take it.
    fn say(&mut self) {
        let protocol = &mut self.protocol;
        self.wires.retain(|node, wire| {
            while !wire.is_waiting() {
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
        let shim = |own| {
            let listener = local.listen(own).unwrap();
            Gang::new((own, len), Some(listener), Some(local.clone()))
        };
        (0..len).map(shim).collect()
    }

    /// Lets all go on until each has had an event.
    fn events(gang: &mut [Gang]) -> Vec<GangEvent> {
        let mut events = vec![None; gang.len()];
        let end = Instant::now() + Duration::from_secs(30);
        while events.iter().any(Option::is_none) {
            assert!(Instant::now() < end, "only {events:?}");
            for (shim, event) in gang.iter_mut().zip(&mut events) {
                shim.poll_peers();
                *event = event.take().or_else(|| shim.take().pop());
            }
        }
        events.into_iter().flatten().collect()
    }

    #[test]
    fn shims_of_one_machine_find_each_other_and_go_on_after_a_break() {
        let directory = tempfile::tempdir().unwrap();
        let mut gang = shims(directory.path(), 3);
        let parts: Vec<Vec<u8>> = (0..3u8).map(|node| vec![node; 200_000]).collect();
        for round in 0..2 {
            for (shim, part) in gang.iter_mut().zip(&parts) {
                shim.share(round, part.clone());
            }
            let shared = GangEvent::Shared { round, parts: parts.clone() };
            assert_eq!(events(&mut gang), vec![shared; 3]);
            // Both ends notice.
            gang[0].wires.clear();
        }
    }

    #[test]
    fn a_shim_says_why_it_does_not_reach_its_parent() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut gang = Gang::new((1, 2), None, None);
        let mut agent = Wire::new(theirs).unwrap();
        agent.send(&Message::Unreached(Some("connection refused".into()))).unwrap();
        gang.arriving.push(Wire::new(ours).unwrap());
        gang.poll_peers();
        assert_eq!(gang.unreached_for(0), Some("connection refused"));
        assert_eq!(gang.unreached_for(60_000), None, "its agent may be back in a moment");
        assert!(gang.arriving.is_empty());
    }

    #[test]
    fn an_offer_that_knows_more_can_be_read() {
        let kind = Some(MpiKind::Openmpi);
        let ports = vec![20_000, 20_001];
        let offer = Offer { ports, mpi: kind, pmix: Some(7), all_reduce: true };
        let bytes = minicbor::to_vec(&offer).unwrap();
        assert_eq!(minicbor::decode::<Offer>(&bytes).unwrap(), offer);
        // As the version before tells it.
        let bytes = minicbor::to_vec((&offer.ports, offer.mpi)).unwrap();
        let then = Offer { pmix: None, all_reduce: false, ..offer };
        assert_eq!(minicbor::decode::<Offer>(&bytes).unwrap(), then);
    }
}
