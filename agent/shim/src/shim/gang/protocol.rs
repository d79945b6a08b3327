//! The gang protocol of one node. The nodes of a gang form a tree, over which they route requests
//! and run all-gather rounds. In a round, each node contributes some data, its *part*, and receives
//! all parts.
//!
//! Each node keeps its routing and all-gather state (a [`Tree`]), and a channel to each neighbour
//! (its parent and its children). Neighbours exchange *frames*. A channel carries them as a byte
//! stream, which it splits into *messages*. This module does no I/O.

use super::GangEvent;
use super::channel::{Channel, ChannelError, ChannelMessage, encode_frame};
use super::tree::{Frame, Tree};
use std::collections::BTreeMap;

/// The maximum size of a frame, and thus of the data that all nodes together may contribute to one
/// all-gather round. Every shim briefly keeps a round's data in memory.
pub(in crate::shim) const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The state of one node.
#[derive(Debug)]
pub(super) struct GangProtocol {
    tree: Tree,
    /// The channels, by the neighbour's node rank.
    channels: BTreeMap<u32, Channel>,
    /// The size of a frame that exceeded the limit and was dropped.
    oversized_frame_bytes: Option<usize>,
}

impl GangProtocol {
    /// Creates the state of the node with `own_node_rank` in a gang of `node_count` nodes.
    pub(super) fn new(own_node_rank: u32, node_count: u32) -> GangProtocol {
        let tree = Tree::new(own_node_rank, node_count);
        let channels = tree.neighbours().map(|neighbour| (neighbour, Channel::default())).collect();
        GangProtocol { tree, channels, oversized_frame_bytes: None }
    }

    /// Applies `change` to this node's [`Tree`], and queues the frames that it produces.
    pub(super) fn update_tree<T>(&mut self, change: impl FnOnce(&mut Tree) -> T) -> T {
        let result = change(&mut self.tree);
        for (recipients, frame) in self.tree.take_outgoing() {
            let body = minicbor::to_vec(&frame).expect("writing to memory does not fail");
            if body.len() > FRAME_BYTES_MAX {
                self.oversized_frame_bytes = Some(body.len());
                continue;
            }
            let encoded_frame = encode_frame(&body);
            for neighbour in recipients {
                if let Some(channel) = self.channels.get_mut(&neighbour) {
                    channel.queue_frame(encoded_frame.clone());
                }
            }
        }
        result
    }

    /// Takes the events since the last call.
    pub(super) fn take_events(&mut self) -> Vec<GangEvent> {
        let mut events = self.tree.take_events();
        events.extend(self.oversized_frame_bytes.take().map(GangEvent::FrameTooLarge));
        events
    }

    /// The bytes that the neighbours have not acknowledged.
    pub(super) fn backlog_bytes(&self) -> u64 {
        self.channels.values().map(Channel::unacknowledged_bytes).sum()
    }

    /// Starts a new connection to a neighbour. Returns the first message to send on it, or `None`
    /// if that node is not a neighbour.
    pub(super) fn begin_connection(&mut self, neighbour: u32) -> Option<ChannelMessage> {
        self.channels.get_mut(&neighbour).map(Channel::begin_connection)
    }

    /// Returns the next message to send to a neighbour, if any, and counts it as sent.
    pub(super) fn take_outgoing(&mut self, neighbour: u32) -> Option<ChannelMessage> {
        self.channels.get_mut(&neighbour)?.take_outgoing()
    }

    /// Handles a message from a neighbour.
    ///
    /// # Errors
    /// If the message violates the protocol. The connection must then be closed.
    pub(super) fn on_message(
        &mut self,
        neighbour: u32,
        message: ChannelMessage,
    ) -> Result<(), ChannelError> {
        let Some(channel) = self.channels.get_mut(&neighbour) else { return Ok(()) };
        for body in channel.on_message(message, FRAME_BYTES_MAX)? {
            // Unknown frames, from a later version, are skipped.
            if let Ok(frame) = minicbor::decode::<Frame>(&body) {
                self.update_tree(|tree| tree.on_frame(neighbour, frame));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gang_tree::parent_node_rank;
    use std::collections::VecDeque;

    const ROUND_COUNT: u32 = 3;
    /// The id of the one request that each node sends.
    const REQUEST_ID: u64 = 9;

    /// A deterministic random number generator.
    struct Rng {
        state: u64,
    }

    impl Rng {
        fn next_below(&mut self, bound: usize) -> usize {
            self.state =
                self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_041);
            (self.state >> 33) as usize % bound
        }
    }

    /// The messages in flight from a node to its parent, and in the opposite direction; `None`
    /// while they are disconnected.
    type ParentLink = Option<[VecDeque<ChannelMessage>; 2]>;

    /// A gang whose connections break at any moment.
    struct SimulatedGang {
        nodes: Vec<GangProtocol>,
        /// Indexed by the child's node rank. The root's entry is unused.
        parent_links: Vec<ParentLink>,
        /// For each node, the parts of each round that it has completed.
        completed_rounds: Vec<Vec<Vec<Vec<u8>>>>,
        /// For each node, the replies that it has received.
        replies: Vec<Vec<GangEvent>>,
    }

    /// The data that a node contributes to a round.
    fn part_for(node_rank: usize, round: usize) -> Vec<u8> {
        format!("{round}/{node_rank}").repeat(1 + node_rank % 3).into_bytes()
    }

    impl SimulatedGang {
        fn new(node_count: usize) -> SimulatedGang {
            let new_node = |node| GangProtocol::new(node as u32, node_count as u32);
            SimulatedGang {
                nodes: (0..node_count).map(new_node).collect(),
                parent_links: vec![None; node_count],
                completed_rounds: vec![Vec::new(); node_count],
                replies: vec![Vec::new(); node_count],
            }
        }

        /// Handles a node's events as its shim would: contributes the next part, replies to
        /// requests, and records the results.
        fn run_node(&mut self, node_rank: usize) {
            let mut events = VecDeque::from(self.nodes[node_rank].take_events());
            while let Some(event) = events.pop_front() {
                let node = &mut self.nodes[node_rank];
                let completed_rounds = &mut self.completed_rounds[node_rank];
                match event {
                    GangEvent::RoundComplete { round, parts } => {
                        assert_eq!(
                            round as usize,
                            completed_rounds.len(),
                            "each round once, in order"
                        );
                        completed_rounds.push(parts);
                        if round + 1 < ROUND_COUNT {
                            let next_part = part_for(node_rank, completed_rounds.len());
                            node.update_tree(|tree| tree.contribute(round + 1, next_part));
                        }
                    }
                    GangEvent::Request { node_rank: requester, request_id, body } => {
                        let body = [body, node_rank.to_string().into_bytes()].concat();
                        node.update_tree(|tree| tree.send_reply(requester, request_id, body));
                    }
                    GangEvent::Reply { .. } => self.replies[node_rank].push(event),
                    GangEvent::FrameTooLarge(_) | GangEvent::Message { .. } => panic!("{event:?}"),
                }
                events.extend(node.take_events());
            }
        }

        /// Simulates one random event on the link between a node and its parent: a reconnect, a
        /// disconnect, a send or a delivery.
        fn simulate_link_event(&mut self, child_node_rank: usize, rng: &mut Rng) {
            let parent = parent_node_rank(child_node_rank as u32).unwrap() as usize;
            let Some(link) = &mut self.parent_links[child_node_rank] else {
                let begin_connection = |node: &mut GangProtocol, neighbour: usize| {
                    node.begin_connection(neighbour as u32).into_iter()
                };
                let to_parent =
                    begin_connection(&mut self.nodes[child_node_rank], parent).collect();
                let to_child = begin_connection(&mut self.nodes[parent], child_node_rank).collect();
                self.parent_links[child_node_rank] = Some([to_parent, to_child]);
                return;
            };
            // `direction` is the index of the sender's queue in the link.
            let (sender, receiver, direction) = match rng.next_below(2) {
                0 => (child_node_rank, parent, 0),
                _ => (parent, child_node_rank, 1),
            };
            // Of 20 events, 1 is a disconnect, 9 are sends, and 10 are deliveries.
            match rng.next_below(20) {
                0 => self.parent_links[child_node_rank] = None,
                1..10 => link[direction].extend(self.nodes[sender].take_outgoing(receiver as u32)),
                _ => {
                    if let Some(message) = link[direction].pop_front() {
                        self.nodes[receiver].on_message(sender as u32, message).unwrap();
                    }
                }
            }
            self.run_node(receiver);
            self.run_node(sender);
        }

        fn is_done(&self) -> bool {
            let has_all_rounds = |rounds: &Vec<_>| rounds.len() == ROUND_COUNT as usize;
            self.completed_rounds.iter().all(has_all_rounds)
                && self.replies.iter().all(|replies| replies.len() == 1)
        }
    }

    #[test]
    fn every_node_gets_every_round_and_reply_once_despite_disconnects() {
        for (node_count, seed) in
            [(1, 1), (2, 1), (2, 2), (2, 3), (33, 1), (34, 1), (34, 2), (1_000, 1)]
        {
            let mut gang = SimulatedGang::new(node_count);
            let mut rng = Rng { state: seed };
            let target_of = |node_rank: usize| (node_rank * 7 + 1) % node_count;
            for node_rank in 0..node_count {
                gang.nodes[node_rank]
                    .update_tree(|tree| tree.contribute(0, part_for(node_rank, 0)));
                // A second contribution to the same round must be ignored.
                gang.nodes[node_rank]
                    .update_tree(|tree| tree.contribute(0, b"said again".to_vec()));
                gang.nodes[node_rank].update_tree(|tree| {
                    tree.send_request(target_of(node_rank) as u32, REQUEST_ID, b"who: ".to_vec())
                });
                gang.run_node(node_rank);
            }
            let mut step_count = 0;
            while !gang.is_done() {
                assert!(step_count < 10_000, "{node_count} nodes did not finish, seed {seed}");
                step_count += 1;
                for _ in 0..node_count {
                    let child = 1 + rng.next_below(node_count - 1);
                    gang.simulate_link_event(child, &mut rng);
                }
            }
            for node_rank in 0..node_count {
                for (round, parts) in gang.completed_rounds[node_rank].iter().enumerate() {
                    assert!(
                        parts.iter().cloned().eq((0..node_count).map(|node| part_for(node, round)))
                    );
                }
                let body = Ok(format!("who: {}", target_of(node_rank)).into_bytes());
                assert_eq!(
                    gang.replies[node_rank],
                    [GangEvent::Reply { request_id: REQUEST_ID, body }]
                );
            }
        }
    }
}
