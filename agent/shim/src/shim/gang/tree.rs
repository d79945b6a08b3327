//! The tree over which the nodes of a gang run all-gather rounds and route requests. A node is
//! identified by its *node rank*, its position in the gang. Node rank 0 is the root.
//!
//! With [`FAN_OUT`] children per node, a gang of 1,000 nodes has 999 connections and is two hops
//! deep. In each round, every node contributes a part. A node sends its subtree's parts up once it
//! has them all, and the root sends all parts down. A node that has completed round `r` knows that
//! every node has completed round `r - 1`, so it keeps other nodes' parts for one round only.
//!
//! Links between neighbours are reliable and ordered ([`super::channel`]). This module does no I/O.

use super::GangEvent;
use crate::gang_tree::{FAN_OUT, parent_node_rank};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// The children of a node in a gang of `node_count` nodes.
fn children(node_rank: u32, node_count: u32) -> std::ops::Range<u32> {
    let first_child = node_rank.saturating_mul(FAN_OUT).saturating_add(1);
    first_child.min(node_count)..first_child.saturating_add(FAN_OUT).min(node_count)
}

/// A frame between neighbours.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum Frame {
    /// To the parent: a round's number, and the parts of the whole subtree.
    #[n(0)]
    Up(#[n(0)] u32, #[n(1)] Vec<Part>),
    /// To a child: a round's number, and the parts of the whole gang.
    #[n(1)]
    Down(#[n(0)] u32, #[n(1)] Vec<Part>),
    /// A request in transit.
    #[n(2)]
    Request(#[n(0)] Envelope),
    /// A reply in transit.
    #[n(3)]
    Reply(#[n(0)] Envelope),
    /// A message in transit, which gets no reply.
    #[n(4)]
    Message(#[n(0)] Envelope),
}

/// One node's contribution to a round.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Part {
    #[n(0)]
    node_rank: u32,
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    bytes: Vec<u8>,
}

/// A request, a reply or a message from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Envelope {
    #[n(0)]
    sender_node_rank: u32,
    #[n(1)]
    recipient_node_rank: u32,
    /// The id that the requesting node has chosen; 0 for a message.
    #[n(2)]
    request_id: u64,
    #[n(3)]
    #[cbor(with = "minicbor::bytes")]
    body: Vec<u8>,
}

/// The node ranks of the neighbours to which a frame is sent, and the frame.
pub(super) type OutgoingFrame = (Vec<u32>, Frame);

/// One node's state in the tree.
#[derive(Debug)]
pub(super) struct Tree {
    own_node_rank: u32,
    node_count: u32,
    /// The first round that is not complete.
    current_round: u32,
    /// This node's parts for the current round and later ones, by round.
    own_parts: BTreeMap<u32, Vec<u8>>,
    /// The parts of each child's subtree for the current round, by the child's node rank.
    child_parts: BTreeMap<u32, Vec<Part>>,
    /// Whether this node has sent its subtree's parts for the current round to the parent.
    has_sent_up: bool,
    outgoing_frames: Vec<OutgoingFrame>,
    events: Vec<GangEvent>,
}

impl Tree {
    /// Creates the state of the node with `own_node_rank` in a gang of `node_count` nodes.
    pub(super) fn new(own_node_rank: u32, node_count: u32) -> Tree {
        Tree {
            own_node_rank,
            node_count,
            current_round: 0,
            own_parts: BTreeMap::new(),
            child_parts: BTreeMap::new(),
            has_sent_up: false,
            outgoing_frames: Vec::new(),
            events: Vec::new(),
        }
    }

    /// The parent and the children.
    pub(super) fn neighbours(&self) -> impl Iterator<Item = u32> + use<> {
        parent_node_rank(self.own_node_rank)
            .into_iter()
            .chain(children(self.own_node_rank, self.node_count))
    }

    /// Takes the frames that are waiting to be sent.
    pub(super) fn take_outgoing(&mut self) -> Vec<OutgoingFrame> {
        std::mem::take(&mut self.outgoing_frames)
    }

    /// Takes the events since the last call.
    pub(super) fn take_events(&mut self) -> Vec<GangEvent> {
        std::mem::take(&mut self.events)
    }

    /// Contributes this node's part of a round. A repeated call for the same round has no effect.
    pub(super) fn contribute(&mut self, round: u32, part: Vec<u8>) {
        let is_already_sent =
            round < self.current_round || round == self.current_round && self.has_sent_up;
        if !is_already_sent {
            self.own_parts.entry(round).or_insert(part);
            self.advance_round();
        }
    }

    /// Sends a request to a node. If there is no such node, the reply is an error.
    pub(super) fn send_request(
        &mut self,
        recipient_node_rank: u32,
        request_id: u64,
        body: Vec<u8>,
    ) {
        if recipient_node_rank >= self.node_count {
            let body = Err(format!(
                "there is no node {recipient_node_rank} in a gang of {}",
                self.node_count
            ));
            self.events.push(GangEvent::Reply { request_id, body });
            return;
        }
        self.route(Frame::Request(Envelope {
            sender_node_rank: self.own_node_rank,
            recipient_node_rank,
            request_id,
            body,
        }));
    }

    /// Replies to a node's request.
    pub(super) fn send_reply(&mut self, recipient_node_rank: u32, request_id: u64, body: Vec<u8>) {
        self.route(Frame::Reply(Envelope {
            sender_node_rank: self.own_node_rank,
            recipient_node_rank,
            request_id,
            body,
        }));
    }

    /// Sends a message to a node. Messages to one node arrive in order.
    pub(super) fn send_message(&mut self, recipient_node_rank: u32, body: Vec<u8>) {
        self.route(Frame::Message(Envelope {
            sender_node_rank: self.own_node_rank,
            recipient_node_rank,
            request_id: 0,
            body,
        }));
    }

    /// Handles a frame from a neighbour.
    pub(super) fn on_frame(&mut self, neighbour: u32, frame: Frame) {
        match frame {
            // A child never sends parts for a later round: it must complete the current round
            // first, and this node completes each round before its children do.
            Frame::Up(round, parts)
                if round == self.current_round
                    && parent_node_rank(neighbour) == Some(self.own_node_rank) =>
            {
                self.child_parts.insert(neighbour, parts);
                self.advance_round();
            }
            Frame::Down(round, parts)
                if round == self.current_round
                    && parent_node_rank(self.own_node_rank) == Some(neighbour) =>
            {
                self.finish_round(parts);
            }
            Frame::Up(..) | Frame::Down(..) => {}
            Frame::Request(_) | Frame::Reply(_) | Frame::Message(_) => self.route(frame),
        }
    }

    /// Sends the subtree's parts to the parent once they are complete. On the root, that finishes
    /// the round.
    fn advance_round(&mut self) {
        let children = children(self.own_node_rank, self.node_count);
        if self.has_sent_up || self.child_parts.len() < children.len() {
            return;
        }
        let Some(bytes) = self.own_parts.remove(&self.current_round) else { return };
        let mut parts = vec![Part { node_rank: self.own_node_rank, bytes }];
        parts.extend(std::mem::take(&mut self.child_parts).into_values().flatten());
        match parent_node_rank(self.own_node_rank) {
            Some(parent) => {
                self.has_sent_up = true;
                self.outgoing_frames.push((vec![parent], Frame::Up(self.current_round, parts)));
            }
            None => {
                parts.sort_by_key(|part| part.node_rank);
                self.finish_round(parts);
            }
        }
    }

    /// Completes the round with the parts of all nodes.
    fn finish_round(&mut self, parts: Vec<Part>) {
        // Ignore a list that does not have one part per node, in order, since it could cause
        // out-of-range indexing later. The round then never completes, which stalls only this gang.
        if !parts.iter().map(|part| part.node_rank).eq(0..self.node_count) {
            return;
        }
        let round = self.current_round;
        let children = children(self.own_node_rank, self.node_count);
        if !children.is_empty() {
            self.outgoing_frames.push((children.collect(), Frame::Down(round, parts.clone())));
        }
        let parts = parts.into_iter().map(|part| part.bytes).collect();
        self.events.push(GangEvent::RoundComplete { round, parts });
        self.current_round = round + 1;
        self.has_sent_up = false;
        // This node may already have contributed to the next round.
        self.advance_round();
    }

    /// Delivers an envelope to this node, or forwards it.
    fn route(&mut self, frame: Frame) {
        let (Frame::Request(envelope) | Frame::Reply(envelope) | Frame::Message(envelope)) = &frame
        else {
            return;
        };
        if envelope.recipient_node_rank != self.own_node_rank {
            let next_hop = self.next_hop(envelope.recipient_node_rank);
            self.outgoing_frames.extend(next_hop.map(|neighbour| (vec![neighbour], frame)));
            return;
        }
        self.events.push(match frame {
            Frame::Request(Envelope { sender_node_rank, request_id, body, .. }) => {
                GangEvent::Request { node_rank: sender_node_rank, request_id, body }
            }
            Frame::Reply(Envelope { request_id, body, .. }) => {
                GangEvent::Reply { request_id, body: Ok(body) }
            }
            Frame::Message(Envelope { sender_node_rank, body, .. }) => {
                GangEvent::Message { node_rank: sender_node_rank, body }
            }
            Frame::Up(..) | Frame::Down(..) => return,
        });
    }

    /// The next neighbour on the path to another node; `None` if there is no such node.
    fn next_hop(&self, recipient_node_rank: u32) -> Option<u32> {
        // Walk up from the recipient. If the path passes through this node, the next hop is the
        // child on that path; otherwise it is the parent.
        let mut descendant = Some(recipient_node_rank)
            .filter(|recipient_node_rank| *recipient_node_rank < self.node_count)?;
        while let Some(ancestor) = parent_node_rank(descendant) {
            if ancestor == self.own_node_rank {
                return Some(descendant);
            }
            descendant = ancestor;
        }
        parent_node_rank(self.own_node_rank)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_gang_of_a_thousand_is_two_hops_deep() {
        for node_count in [1, 2, 33, 34, 1_000, 10_000] {
            let all_children: BTreeSet<u32> =
                (0..node_count).flat_map(|node| children(node, node_count)).collect();
            assert!(
                all_children.into_iter().eq(1..node_count),
                "every node but the root must have one parent, with {node_count} nodes"
            );
            assert!((0..node_count).all(|node| {
                children(node, node_count).all(|child| parent_node_rank(child) == Some(node))
            }));
        }
        assert_eq!(
            parent_node_rank(999).and_then(parent_node_rank).and_then(parent_node_rank),
            None
        );
    }

    #[test]
    fn requests_are_routed_through_the_tree() {
        let next_hop = |own_node_rank, recipient_node_rank| {
            Tree::new(own_node_rank, 1_000).next_hop(recipient_node_rank)
        };
        // 999 is a child of 31, which is a child of the root.
        assert_eq!(
            [next_hop(0, 999), next_hop(31, 999), next_hop(32, 999)],
            [Some(31), Some(999), Some(0)]
        );
        assert_eq!([next_hop(999, 0), next_hop(5, 1_000)], [Some(31), None]);
    }

    #[test]
    fn a_request_to_an_unknown_node_fails_immediately() {
        let mut tree = Tree::new(0, 2);
        tree.send_request(2, 7, Vec::new());
        let body = Err("there is no node 2 in a gang of 2".to_string());
        assert_eq!(tree.take_events(), [GangEvent::Reply { request_id: 7, body }]);
    }
}
