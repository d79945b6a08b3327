//! The gang protocol of one node: the tree, and a channel to each neighbour. Without I/O.

use super::GangEvent;
use super::channel::{Channel, ChannelError, Message, packed};
use super::tree::{Frame, Tree};
use std::collections::BTreeMap;

/// The bytes that all nodes together may share in one round. Every shim briefly holds them.
pub(in crate::shim) const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The state of one node.
#[derive(Debug)]
pub(super) struct Protocol {
    tree: Tree,
    /// The channels, by the neighbour's node rank.
    channels: BTreeMap<u32, Channel>,
    /// The size of a frame that exceeded the limit and was dropped.
    too_long: Option<usize>,
}

impl Protocol {
    /// Creates the state of node `own_rank` in a gang of `len` nodes.
    pub(super) fn new(own_rank: u32, len: u32) -> Protocol {
        let tree = Tree::new(own_rank, len);
        let channels = tree.neighbours().map(|node| (node, Channel::default())).collect();
        Protocol { tree, channels, too_long: None }
    }

    /// Changes the tree, and queues the frames that the change produces.
    pub(super) fn with_tree<T>(&mut self, change: impl FnOnce(&mut Tree) -> T) -> T {
        let result = change(&mut self.tree);
        for (recipients, frame) in self.tree.take_outgoing() {
            let body = minicbor::to_vec(&frame).expect("writing to memory does not fail");
            if body.len() > FRAME_BYTES_MAX {
                self.too_long = Some(body.len());
                continue;
            }
            let packed = packed(&body);
            for neighbour in recipients {
                if let Some(channel) = self.channels.get_mut(&neighbour) {
                    channel.push(packed.clone());
                }
            }
        }
        result
    }

    /// Takes the events since the last call.
    pub(super) fn take(&mut self) -> Vec<GangEvent> {
        let mut events = self.tree.take_events();
        events.extend(self.too_long.take().map(GangEvent::TooLong));
        events
    }

    /// Starts a new connection to a neighbour. Returns its first message, or `None` if that node is
    /// not a neighbour.
    pub(super) fn begin(&mut self, neighbour: u32) -> Option<Message> {
        self.channels.get_mut(&neighbour).map(Channel::begin)
    }

    /// The next message to send to a neighbour, if any.
    pub(super) fn outgoing(&mut self, neighbour: u32) -> Option<Message> {
        self.channels.get_mut(&neighbour)?.outgoing()
    }

    /// Handles a message from a neighbour.
    ///
    /// # Errors
    /// If the message violates the protocol. The connection must then be closed.
    pub(super) fn on_message(
        &mut self,
        neighbour: u32,
        message: Message,
    ) -> Result<(), ChannelError> {
        let Some(channel) = self.channels.get_mut(&neighbour) else { return Ok(()) };
        for frame in channel.on_message(message, FRAME_BYTES_MAX)? {
            // Unknown frames, from a later version, are skipped.
            if let Ok(frame) = minicbor::decode::<Frame>(&frame) {
                self.with_tree(|tree| tree.on_message(neighbour, frame));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gang_tree::parent;
    use std::collections::VecDeque;

    const ROUNDS: u32 = 3;

    /// A deterministic random number generator.
    struct Rng(u64);

    impl Rng {
        fn below(&mut self, bound: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_041);
            (self.0 >> 33) as usize % bound
        }
    }

    /// The messages in flight between a node and its parent; `None` while disconnected.
    type Wire = Option<[VecDeque<Message>; 2]>;

    /// A gang whose connections break at any moment.
    struct Gang {
        nodes: Vec<Protocol>,
        /// Indexed by the child. The root's entry is unused.
        wires: Vec<Wire>,
        shared: Vec<Vec<Vec<Vec<u8>>>>,
        answers: Vec<Vec<GangEvent>>,
    }

    fn part(node: usize, round: usize) -> Vec<u8> {
        format!("{round}/{node}").repeat(1 + node % 3).into_bytes()
    }

    impl Gang {
        fn new(len: usize) -> Gang {
            let new_node = |node| Protocol::new(node as u32, len as u32);
            Gang {
                nodes: (0..len).map(new_node).collect(),
                wires: vec![None; len],
                shared: vec![Vec::new(); len],
                answers: vec![Vec::new(); len],
            }
        }

        /// Acts as a node's launcher: contributes the next part, replies, and records the events.
        fn run_node(&mut self, index: usize) {
            let mut events = VecDeque::from(self.nodes[index].take());
            while let Some(event) = events.pop_front() {
                let node = &mut self.nodes[index];
                let shared = &mut self.shared[index];
                match event {
                    GangEvent::Shared { round, parts } => {
                        assert_eq!(round as usize, shared.len(), "each round once, in order");
                        shared.push(parts);
                        if round + 1 < ROUNDS {
                            let part = part(index, shared.len());
                            node.with_tree(|tree| tree.share(round + 1, part));
                        }
                    }
                    GangEvent::Request { node: asker, number, body } => {
                        let body = [body, index.to_string().into_bytes()].concat();
                        node.with_tree(|tree| tree.answer(asker, number, body));
                    }
                    GangEvent::Reply { .. } => self.answers[index].push(event),
                    GangEvent::TooLong(bytes) => panic!("{bytes} bytes"),
                }
                events.extend(node.take());
            }
        }

        /// Simulates one random event on the link between a node and its parent.
        fn step(&mut self, child: usize, rng: &mut Rng) {
            let parent_index = parent(child as u32).unwrap() as usize;
            let Some(wire) = &mut self.wires[child] else {
                let first =
                    |node: &mut Protocol, other: usize| node.begin(other as u32).into_iter();
                let up = first(&mut self.nodes[child], parent_index).collect();
                let down = first(&mut self.nodes[parent_index], child).collect();
                self.wires[child] = Some([up, down]);
                return;
            };
            let (from, to, direction) = match rng.below(2) {
                0 => (child, parent_index, 0),
                _ => (parent_index, child, 1),
            };
            match rng.below(20) {
                0 => self.wires[child] = None,
                1..10 => wire[direction].extend(self.nodes[from].outgoing(to as u32)),
                _ => {
                    if let Some(message) = wire[direction].pop_front() {
                        self.nodes[to].on_message(from as u32, message).unwrap();
                    }
                }
            }
            self.run_node(to);
            self.run_node(from);
        }

        fn is_done(&self) -> bool {
            let done = |shared: &Vec<_>| shared.len() == ROUNDS as usize;
            self.shared.iter().all(done) && self.answers.iter().all(|answers| answers.len() == 1)
        }
    }

    #[test]
    fn every_node_gets_every_round_and_reply_once_despite_disconnects() {
        for (len, seed) in [(1, 1), (2, 1), (2, 2), (2, 3), (33, 1), (34, 1), (34, 2), (1_000, 1)] {
            let mut gang = Gang::new(len);
            let mut rng = Rng(seed);
            let target_of = |index: usize| (index * 7 + 1) % len;
            for index in 0..len {
                gang.nodes[index].with_tree(|tree| tree.share(0, part(index, 0)));
                gang.nodes[index].with_tree(|tree| tree.share(0, b"said again".to_vec()));
                gang.nodes[index]
                    .with_tree(|tree| tree.ask(target_of(index) as u32, 9, b"who: ".to_vec()));
                gang.run_node(index);
            }
            let mut steps = 0;
            while !gang.is_done() {
                assert!(steps < 10_000, "{len} nodes do not finish, seed {seed}");
                steps += 1;
                for _ in 0..len {
                    let child = 1 + rng.below(len - 1);
                    gang.step(child, &mut rng);
                }
            }
            for index in 0..len {
                for (round, parts) in gang.shared[index].iter().enumerate() {
                    assert!(parts.iter().cloned().eq((0..len).map(|node| part(node, round))));
                }
                let body = Ok(format!("who: {}", target_of(index)).into_bytes());
                assert_eq!(gang.answers[index], [GangEvent::Reply { number: 9, body }]);
            }
        }
    }
}
