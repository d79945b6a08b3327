//! What one node of a gang says to its neighbours, and makes of what they say. Without I/O.

use super::GangEvent;
use super::channel::{Channel, ChannelError, Message, packed};
use super::tree::{Frame, Tree};
use std::collections::BTreeMap;

/// Bytes that all nodes together may share in one round: each shim holds them for a moment.
pub(in crate::shim) const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The state of one node.
#[derive(Debug)]
pub(super) struct Protocol {
    tree: Tree,
    /// By the neighbour.
    channels: BTreeMap<u32, Channel>,
    /// Bytes that were too many to share.
    too_long: Option<usize>,
}

impl Protocol {
    /// Node `own` of `len`.
    pub(super) fn new(own: u32, len: u32) -> Protocol {
        let tree = Tree::new(own, len);
        let channels = tree.neighbours().map(|node| (node, Channel::default())).collect();
        Protocol { tree, channels, too_long: None }
    }

    /// Changes the tree, and queues what that makes it say.
    pub(super) fn with_tree<T>(&mut self, change: impl FnOnce(&mut Tree) -> T) -> T {
        let changed = change(&mut self.tree);
        for (to, frame) in self.tree.take_sent() {
            let body = minicbor::to_vec(&frame).expect("writing to memory does not fail");
            if body.len() > FRAME_BYTES_MAX {
                self.too_long = Some(body.len());
                continue;
            }
            let packed = packed(&body);
            for neighbour in to {
                if let Some(channel) = self.channels.get_mut(&neighbour) {
                    channel.push(packed.clone());
                }
            }
        }
        changed
    }

    /// What has come since this was asked last.
    pub(super) fn take(&mut self) -> Vec<GangEvent> {
        let mut events = self.tree.take_events();
        events.extend(self.too_long.take().map(GangEvent::TooLong));
        events
    }

    /// There is a new connection to a neighbour. Returns the first message on it; none: that node
    /// is no neighbour.
    pub(super) fn begin(&mut self, neighbour: u32) -> Option<Message> {
        self.channels.get_mut(&neighbour).map(Channel::begin)
    }

    /// The next message to a neighbour; none: nothing now.
    pub(super) fn outgoing(&mut self, neighbour: u32) -> Option<Message> {
        self.channels.get_mut(&neighbour)?.outgoing()
    }

    /// Takes a message of a neighbour in.
    ///
    /// # Errors
    /// If its connection is of no use.
    pub(super) fn on_message(
        &mut self,
        neighbour: u32,
        message: Message,
    ) -> Result<(), ChannelError> {
        let Some(channel) = self.channels.get_mut(&neighbour) else { return Ok(()) };
        for frame in channel.on_message(message, FRAME_BYTES_MAX)? {
            // One of a later version is left out.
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

    /// Numbers by chance, the same for a seed.
    struct Chance(u64);

    impl Chance {
        fn below(&mut self, bound: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_041);
            (self.0 >> 33) as usize % bound
        }
    }

    /// Messages between a node and its parent that are on their way; none: there is no connection.
    type Wire = Option<[VecDeque<Message>; 2]>;

    /// A gang whose connections break at any moment.
    struct Gang {
        nodes: Vec<Protocol>,
        /// By the child; that of the first is never used.
        wires: Vec<Wire>,
        shared: Vec<Vec<Vec<Vec<u8>>>>,
        answers: Vec<Vec<GangEvent>>,
    }

    fn part(node: usize, round: usize) -> Vec<u8> {
        format!("{round}/{node}").repeat(1 + node % 3).into_bytes()
    }

    impl Gang {
        fn new(len: usize) -> Gang {
            let of = |node| Protocol::new(node as u32, len as u32);
            Gang {
                nodes: (0..len).map(of).collect(),
                wires: vec![None; len],
                shared: vec![Vec::new(); len],
                answers: vec![Vec::new(); len],
            }
        }

        /// Does what the launcher of a node does: it hands in the next part, answers, and notes.
        fn work(&mut self, at: usize) {
            let mut events = VecDeque::from(self.nodes[at].take());
            while let Some(event) = events.pop_front() {
                let (node, shared) = (&mut self.nodes[at], &mut self.shared[at]);
                match event {
                    GangEvent::Shared { round, parts } => {
                        assert_eq!(round as usize, shared.len(), "each round once, in order");
                        shared.push(parts);
                        if round + 1 < ROUNDS {
                            let part = part(at, shared.len());
                            node.with_tree(|tree| tree.share(round + 1, part));
                        }
                    }
                    GangEvent::Asked { node: asker, number, body } => {
                        let body = [body, at.to_string().into_bytes()].concat();
                        node.with_tree(|tree| tree.answer(asker, number, body));
                    }
                    GangEvent::Answered { .. } => self.answers[at].push(event),
                    GangEvent::TooLong(bytes) => panic!("{bytes} bytes"),
                }
                events.extend(node.take());
            }
        }

        /// One thing happens between a node and its parent.
        fn step(&mut self, child: usize, chance: &mut Chance) {
            let above = parent(child as u32).unwrap() as usize;
            let Some(wire) = &mut self.wires[child] else {
                let first =
                    |node: &mut Protocol, other: usize| node.begin(other as u32).into_iter();
                let up = first(&mut self.nodes[child], above).collect();
                let down = first(&mut self.nodes[above], child).collect();
                self.wires[child] = Some([up, down]);
                return;
            };
            let (from, to, way) = match chance.below(2) {
                0 => (child, above, 0),
                _ => (above, child, 1),
            };
            match chance.below(20) {
                0 => self.wires[child] = None,
                1..10 => wire[way].extend(self.nodes[from].outgoing(to as u32)),
                _ => {
                    if let Some(message) = wire[way].pop_front() {
                        self.nodes[to].on_message(from as u32, message).unwrap();
                    }
                }
            }
            self.work(to);
            self.work(from);
        }

        fn is_done(&self) -> bool {
            let done = |shared: &Vec<_>| shared.len() == ROUNDS as usize;
            self.shared.iter().all(done) && self.answers.iter().all(|heard| heard.len() == 1)
        }
    }

    #[test]
    fn whatever_breaks_every_node_gets_every_round_and_answer_once() {
        for (len, seed) in [(1, 1), (2, 1), (2, 2), (2, 3), (33, 1), (34, 1), (34, 2), (1_000, 1)] {
            let (mut gang, mut chance) = (Gang::new(len), Chance(seed));
            let asked = |at: usize| (at * 7 + 1) % len;
            for at in 0..len {
                gang.nodes[at].with_tree(|tree| tree.share(0, part(at, 0)));
                gang.nodes[at].with_tree(|tree| tree.share(0, b"said again".to_vec()));
                gang.nodes[at].with_tree(|tree| tree.ask(asked(at) as u32, 9, b"who: ".to_vec()));
                gang.work(at);
            }
            let mut steps = 0;
            while !gang.is_done() {
                assert!(steps < 10_000, "{len} nodes do not come to an end, seed {seed}");
                steps += 1;
                for _ in 0..len {
                    let child = 1 + chance.below(len - 1);
                    gang.step(child, &mut chance);
                }
            }
            for at in 0..len {
                for (round, parts) in gang.shared[at].iter().enumerate() {
                    assert!(parts.iter().cloned().eq((0..len).map(|node| part(node, round))));
                }
                let body = Ok(format!("who: {}", asked(at)).into_bytes());
                assert_eq!(gang.answers[at], [GangEvent::Answered { number: 9, body }]);
            }
        }
    }
}
