//! The tree by which the nodes of a gang share bytes, and ask each other.
//!
//! A node has a few children, so that a gang of 1,000 has 999 connections and is two hops deep. In
//! each round every node hands in a part. A node sends those of its subtree up once they are all
//! there, the first node sends all of them down. Whoever has round `r` whole knows that everybody
//! has had round `r - 1`: so only one round is kept.
//!
//! Links between neighbours lose nothing and keep the order ([`super::channel`]). Nothing here does
//! I/O.

use super::GangEvent;
use crate::gang_tree::{FAN_OUT, parent};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// The children of a node in a gang of so many.
fn children(node: u32, len: u32) -> std::ops::Range<u32> {
    let first = node.saturating_mul(FAN_OUT).saturating_add(1);
    first.min(len)..first.saturating_add(FAN_OUT).min(len)
}

/// What neighbours say to each other.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) enum Frame {
    /// To the parent: the parts of a whole subtree.
    #[n(0)]
    Up(#[n(0)] u32, #[n(1)] Vec<Part>),
    /// To a child: the parts of the whole gang.
    #[n(1)]
    Down(#[n(0)] u32, #[n(1)] Vec<Part>),
    /// A question, on its way.
    #[n(2)]
    Ask(#[n(0)] Letter),
    /// Its answer.
    #[n(3)]
    Answer(#[n(0)] Letter),
}

/// What a node hands in.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Part {
    #[n(0)]
    node: u32,
    #[n(1)]
    #[cbor(with = "minicbor::bytes")]
    bytes: Vec<u8>,
}

/// Bytes from one node to another.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Letter {
    #[n(0)]
    from: u32,
    #[n(1)]
    to: u32,
    /// Of the question, as its node counts.
    #[n(2)]
    number: u64,
    #[n(3)]
    #[cbor(with = "minicbor::bytes")]
    body: Vec<u8>,
}

/// A frame and the neighbours that get it.
pub(super) type Sent = (Vec<u32>, Frame);

/// What one node knows.
#[derive(Debug)]
pub(super) struct Tree {
    own: u32,
    len: u32,
    /// The first round that is not over.
    round: u32,
    /// Parts of this node for that round and later ones.
    handed_in: BTreeMap<u32, Vec<u8>>,
    /// Parts of subtrees for that round, by the child.
    below: BTreeMap<u32, Vec<Part>>,
    /// Its own subtree has gone up.
    is_sent: bool,
    sent: Vec<Sent>,
    events: Vec<GangEvent>,
}

impl Tree {
    /// Node `own` of `len`.
    pub(super) fn new(own: u32, len: u32) -> Tree {
        Tree {
            own,
            len,
            round: 0,
            handed_in: BTreeMap::new(),
            below: BTreeMap::new(),
            is_sent: false,
            sent: Vec::new(),
            events: Vec::new(),
        }
    }

    /// The nodes that it has a link to.
    pub(super) fn neighbours(&self) -> impl Iterator<Item = u32> + use<> {
        parent(self.own).into_iter().chain(children(self.own, self.len))
    }

    /// What is to be sent since this was asked last.
    pub(super) fn take_sent(&mut self) -> Vec<Sent> {
        std::mem::take(&mut self.sent)
    }

    /// What has come since this was asked last.
    pub(super) fn take_events(&mut self) -> Vec<GangEvent> {
        std::mem::take(&mut self.events)
    }

    /// See [`super::Gang::share`].
    pub(super) fn share(&mut self, round: u32, part: Vec<u8>) {
        let is_over = round < self.round || round == self.round && self.is_sent;
        if !is_over {
            self.handed_in.entry(round).or_insert(part);
            self.go_on();
        }
    }

    /// See [`super::Gang::ask`].
    pub(super) fn ask(&mut self, to: u32, number: u64, body: Vec<u8>) {
        if to >= self.len {
            let body = Err(format!("there is no node {to} in a gang of {}", self.len));
            self.events.push(GangEvent::Answered { number, body });
            return;
        }
        self.pass_on(Frame::Ask(Letter { from: self.own, to, number, body }));
    }

    /// See [`super::Gang::answer`].
    pub(super) fn answer(&mut self, to: u32, number: u64, body: Vec<u8>) {
        self.pass_on(Frame::Answer(Letter { from: self.own, to, number, body }));
    }

    /// Takes in what a neighbour says.
    pub(super) fn on_message(&mut self, from: u32, frame: Frame) {
        match frame {
            // A child begins a round when it has the one before whole, and so has this node.
            Frame::Up(round, parts) if round == self.round && parent(from) == Some(self.own) => {
                self.below.insert(from, parts);
                self.go_on();
            }
            Frame::Down(round, parts) if round == self.round && parent(self.own) == Some(from) => {
                self.finish(parts);
            }
            Frame::Up(..) | Frame::Down(..) => {}
            Frame::Ask(_) | Frame::Answer(_) => self.pass_on(frame),
        }
    }

    /// Sends the subtree up when it is complete; the first node has everything then.
    fn go_on(&mut self) {
        let children = children(self.own, self.len);
        if self.is_sent || self.below.len() < children.len() {
            return;
        }
        let Some(bytes) = self.handed_in.remove(&self.round) else { return };
        let mut parts = vec![Part { node: self.own, bytes }];
        parts.extend(std::mem::take(&mut self.below).into_values().flatten());
        match parent(self.own) {
            Some(parent) => {
                self.is_sent = true;
                self.sent.push((vec![parent], Frame::Up(self.round, parts)));
            }
            None => {
                parts.sort_by_key(|part| part.node);
                self.finish(parts);
            }
        }
    }

    /// Everybody has handed in their part.
    fn finish(&mut self, parts: Vec<Part>) {
        // A node that says anything else holds up its own gang, and nobody reads beyond an end.
        if !parts.iter().map(|part| part.node).eq(0..self.len) {
            return;
        }
        let (round, children) = (self.round, children(self.own, self.len));
        if !children.is_empty() {
            self.sent.push((children.collect(), Frame::Down(round, parts.clone())));
        }
        let parts = parts.into_iter().map(|part| part.bytes).collect();
        self.events.push(GangEvent::Shared { round, parts });
        (self.round, self.is_sent) = (round + 1, false);
        // The part of the next round may be here already.
        self.go_on();
    }

    /// Hands a letter to whom it is for, or sends it on.
    fn pass_on(&mut self, frame: Frame) {
        let (Frame::Ask(letter) | Frame::Answer(letter)) = &frame else { return };
        if letter.to != self.own {
            let next = self.towards(letter.to);
            self.sent.extend(next.map(|next| (vec![next], frame)));
            return;
        }
        self.events.push(match frame {
            Frame::Ask(Letter { from, number, body, .. }) => {
                GangEvent::Asked { node: from, number, body }
            }
            Frame::Answer(Letter { number, body, .. }) => {
                GangEvent::Answered { number, body: Ok(body) }
            }
            Frame::Up(..) | Frame::Down(..) => return,
        });
    }

    /// The neighbour that is next on the way to another node; none: there is no such node.
    fn towards(&self, to: u32) -> Option<u32> {
        let mut at = Some(to).filter(|to| *to < self.len)?;
        while let Some(above) = parent(at) {
            if above == self.own {
                return Some(at);
            }
            at = above;
        }
        parent(self.own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_gang_of_a_thousand_is_two_hops_deep() {
        for len in [1, 2, 33, 34, 1_000, 10_000] {
            let all: BTreeSet<u32> = (0..len).flat_map(|node| children(node, len)).collect();
            assert!(all.into_iter().eq(1..len), "each but the first has one parent, of {len}");
            assert!((0..len).all(|node| children(node, len).all(|c| parent(c) == Some(node))));
        }
        assert_eq!(parent(999).and_then(parent).and_then(parent), None);
    }

    #[test]
    fn letters_take_the_way_through_the_tree() {
        let next = |own, to| Tree::new(own, 1_000).towards(to);
        // 999 is below 31, which is below the first.
        assert_eq!([next(0, 999), next(31, 999), next(32, 999)], [Some(31), Some(999), Some(0)]);
        assert_eq!([next(999, 0), next(5, 1_000)], [Some(31), None]);
    }

    #[test]
    fn a_node_that_is_not_there_answers_at_once() {
        let mut tree = Tree::new(0, 2);
        tree.ask(2, 7, Vec::new());
        let body = Err("there is no node 2 in a gang of 2".to_string());
        assert_eq!(tree.take_events(), [GangEvent::Answered { number: 7, body }]);
    }
}
