//! The leader's failure detection: it queries all coordinators about the nodes' heartbeats, and
//! commits the decisions that a majority supports.

use crate::member::Role;
use crate::message::{Done, Message, Party};
use crate::world::World;
use yard_common::id::{LeaderId, LeaseId, MemberId, NodeId};
use yard_core::command::Command;
use yard_core::lease::LeaseVote;
use yard_core::lease::{Judgement, Verdict};

impl World {
    /// Acts on the responses to earlier liveness queries, and then sends a new query to every
    /// coordinator.
    pub fn sweep(&mut self, member_index: usize) {
        if !self.members[member_index].leads() {
            return;
        }
        self.judge_nodes(member_index);
        for peer_index in 0..self.members.len() {
            let peer_id = self.members[peer_index].id;
            let is_enrolled = self.members[peer_index].enrolled;
            let Some(leadership) = self.members[member_index].lead() else { return };
            if is_enrolled || peer_index == member_index {
                let query = Message::Sweep {
                    leader: leadership.id,
                    asks: leadership.detector.asks(peer_id),
                };
                self.send(Party::Member(member_index), Party::Member(peer_index), query);
            }
        }
    }

    /// Answers the leader's liveness query with the heartbeat age of every node, and a vote on each
    /// lease that the leader wants promised away. A new promise is reported only by a later
    /// response, once it is durable.
    pub fn on_sweep(
        &mut self,
        member_index: usize,
        from: Party,
        leader: LeaderId,
        promise_requests: &[(NodeId, LeaseId)],
    ) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        if leader < member.disk.vote {
            return;
        }
        let local_now_ms = member.local_ms(now_us);
        let nodes = member.state.nodes.iter();
        let heartbeat_ages_ms =
            nodes.map(|(id, _)| (id, member.grantor.silent_ms(id, local_now_ms))).collect();
        let mut votes = Vec::new();
        let mut writes = Vec::new();
        for (node, lease) in promise_requests {
            match member.grantor.ask(*node, *lease, local_now_ms) {
                Judgement::Persist(intent) => {
                    member.disk.promises.push(intent.record());
                    let promise_count = member.disk.promises.len();
                    writes.push(Done::Promise { count: promise_count, intent });
                }
                Judgement::Promised(promise) => votes.push(LeaseVote::Promised(promise)),
                Judgement::Heard { silent_ms: heartbeat_age_ms, .. } => {
                    votes.push(LeaseVote::Heard { node: *node, silent_ms: heartbeat_age_ms });
                }
                Judgement::Pending | Judgement::OtherLease { .. } => {}
            }
        }
        let response =
            Message::Swept { leader, member: member.id, silent: heartbeat_ages_ms, said: votes };
        for write in writes {
            self.sync(member_index, write);
        }
        self.send(Party::Member(member_index), from, response);
    }

    /// Passes a coordinator's liveness response to the leader's failure detector.
    pub fn on_swept(
        &mut self,
        member_index: usize,
        leader: LeaderId,
        responder: MemberId,
        heartbeat_ages_ms: Vec<(NodeId, u64)>,
        votes: &[LeaseVote],
    ) {
        let local_now_ms = self.members[member_index].local_ms(self.now_us);
        let Some(leadership) =
            self.members[member_index].lead().filter(|leadership| leadership.id == leader)
        else {
            return;
        };
        leadership.detector.count(responder, &heartbeat_ages_ms, votes, local_now_ms);
    }

    /// Proposes the commands that the failure detector derives from the responses so far.
    fn judge_nodes(&mut self, member_index: usize) {
        let local_now_ms = self.members[member_index].local_ms(self.now_us);
        let member = &mut self.members[member_index];
        let Role::Leader(leadership) = &mut member.role else { return };
        leadership.detector.prepare(&member.state);
        let held_lease = |node| leadership.held.get(&node).copied();
        let Verdict {
            commands,
            held_back,
            undecided,
            given_up: requested_promises,
            roll: arbiter_set_command,
            is_near: _,
        } = leadership.detector.judge(&member.state, held_lease, local_now_ms);
        leadership.given_up = requested_promises;
        if !undecided.is_empty() {
            self.reached("loss waited for arbiters");
        }
        if !held_back.is_empty() {
            self.reached("eviction limit held a node back");
        }
        for command in
            commands.into_iter().map(Command::Node).chain(arbiter_set_command.map(Command::Cluster))
        {
            self.propose_own(member_index, command);
        }
    }
}
