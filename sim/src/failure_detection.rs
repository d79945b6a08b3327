//! Failure detection by a leader: it asks all members about silent nodes, and commits what their
//! majority says.

use crate::member::Role;
use crate::message::{Done, Message, Party};
use crate::world::World;
use yard_common::id::{LeaderId, LeaseId, MemberId, NodeId};
use yard_core::command::Command;
use yard_core::lease::LeaseVote;
use yard_core::lease::{Judgement, Verdict};

impl World {
    /// Asks all members about all nodes, and acts on what they said before.
    pub fn sweep(&mut self, at: usize) {
        if !self.members[at].leads() {
            return;
        }
        self.judge_nodes(at);
        for to in 0..self.members.len() {
            let id = self.members[to].id;
            let enrolled = self.members[to].enrolled;
            let Some(lead) = self.members[at].lead() else { return };
            if enrolled || to == at {
                let ask = Message::Sweep { leader: lead.id, asks: lead.detector.asks(id) };
                self.send(Party::Member(at), Party::Member(to), ask);
            }
        }
    }

    /// A member is asked.
    pub fn on_sweep(
        &mut self,
        at: usize,
        from: Party,
        leader: LeaderId,
        asks: &[(NodeId, LeaseId)],
    ) {
        let now_us = self.now_us;
        let member = &mut self.members[at];
        if leader < member.disk.vote {
            return;
        }
        let local_ms = member.local_ms(now_us);
        let nodes = member.state.nodes.iter();
        let silent = nodes.map(|(id, _)| (id, member.grantor.silent_ms(id, local_ms))).collect();
        let mut said = Vec::new();
        let mut writes = Vec::new();
        for (node, lease) in asks {
            match member.grantor.ask(*node, *lease, local_ms) {
                Judgement::Persist(intent) => {
                    member.disk.promises.push(intent.record());
                    let count = member.disk.promises.len();
                    writes.push(Done::Promise { count, intent });
                }
                Judgement::Promised(promise) => said.push(LeaseVote::Promised(promise)),
                Judgement::Heard { silent_ms, .. } => {
                    said.push(LeaseVote::Heard { node: *node, silent_ms });
                }
                Judgement::Pending | Judgement::OtherLease { .. } => {}
            }
        }
        let swept = Message::Swept { leader, member: member.id, silent, said };
        for done in writes {
            self.sync(at, done);
        }
        self.send(Party::Member(at), from, swept);
    }

    /// A member answers.
    pub fn on_swept(
        &mut self,
        at: usize,
        leader: LeaderId,
        by: MemberId,
        silent: Vec<(NodeId, u64)>,
        said: &[LeaseVote],
    ) {
        let local_ms = self.members[at].local_ms(self.now_us);
        let Some(lead) = self.members[at].lead().filter(|lead| lead.id == leader) else { return };
        lead.detector.count(by, &silent, said, local_ms);
    }

    /// Commits what follows from what the members said.
    fn judge_nodes(&mut self, at: usize) {
        let local_ms = self.members[at].local_ms(self.now_us);
        let member = &mut self.members[at];
        let Role::Leader(lead) = &mut member.role else { return };
        lead.detector.prepare(&member.state);
        let held = |node| lead.held.get(&node).copied();
        let Verdict { commands, held_back, undecided, given_up, roll, is_near: _ } =
            lead.detector.judge(&member.state, held, local_ms);
        lead.given_up = given_up;
        if !undecided.is_empty() {
            self.reached("loss waited for arbiters");
        }
        if !held_back.is_empty() {
            self.reached("eviction limit held a node back");
        }
        for command in commands.into_iter().map(Command::Node).chain(roll.map(Command::Cluster)) {
            self.propose_own(at, command);
        }
    }
}
