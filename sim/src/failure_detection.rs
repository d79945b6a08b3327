//! The leader's failure detection: it queries all coordinators about the nodes' heartbeats, and
//! commits the decisions that a majority supports.

use crate::member::Role;
use crate::message::{Message, Party, PendingWrite};
use crate::world::World;
use yard_common::id::{LeaderId, LeaseId, MemberId, NodeId};
use yard_core::command::Command;
use yard_core::lease::LeaseVote;
use yard_core::lease::{DetectorVerdict, PromiseResponse};

impl World {
    /// Acts on the responses to earlier liveness queries, and then sends a new query to every
    /// coordinator.
    pub fn run_failure_detection(&mut self, member_index: usize) {
        if !self.members[member_index].is_active_leader() {
            return;
        }
        self.propose_detector_commands(member_index);
        for peer_index in 0..self.members.len() {
            let peer_id = self.members[peer_index].id;
            let is_in_cluster = self.members[peer_index].is_in_cluster;
            let Some(leadership) = self.members[member_index].leadership_mut() else { return };
            if is_in_cluster || peer_index == member_index {
                let query = Message::LivenessQuery {
                    leader: leadership.id,
                    promise_requests: leadership.detector.promise_requests(peer_id),
                };
                self.send(Party::Member(member_index), Party::Member(peer_index), query);
            }
        }
    }

    /// Answers the leader's liveness query with the heartbeat age of every node. For each current
    /// lease in `promise_requests`, the response also says whether this coordinator promises never
    /// to renew it. A new promise is reported only by a later response, once it is durable.
    pub fn on_liveness_query(
        &mut self,
        member_index: usize,
        from: Party,
        querying_leader: LeaderId,
        promise_requests: &[(NodeId, LeaseId)],
    ) {
        let now_us = self.now_us;
        let member = &mut self.members[member_index];
        // Ignore a deposed leader: this coordinator has already voted for a later one.
        if querying_leader < member.disk.vote {
            return;
        }
        let local_now_ms = member.local_now_ms(now_us);
        let nodes = member.state.nodes.iter();
        let heartbeat_ages_ms = nodes
            .map(|(id, _)| (id, member.grantor.adjusted_heartbeat_age_ms(id, local_now_ms)))
            .collect();
        let mut lease_votes = Vec::new();
        let mut writes = Vec::new();
        for (node, lease) in promise_requests {
            match member.grantor.on_promise_request(*node, *lease, local_now_ms) {
                PromiseResponse::MustPersist(pending_promise) => {
                    member.disk.promises.push(pending_promise.record());
                    let promise_count = member.disk.promises.len();
                    writes.push(PendingWrite::Promise { promise_count, pending_promise });
                }
                PromiseResponse::Promised(promise) => {
                    lease_votes.push(LeaseVote::Promised(promise));
                }
                PromiseResponse::Waiting { heartbeat_age_ms, .. } => {
                    lease_votes.push(LeaseVote::NotPromised { node: *node, heartbeat_age_ms });
                }
                PromiseResponse::Persisting | PromiseResponse::OtherLease { .. } => {}
            }
        }
        let response = Message::LivenessResponse {
            leader: querying_leader,
            member: member.id,
            heartbeat_ages_ms,
            lease_votes,
        };
        for write in writes {
            self.start_flush(member_index, write);
        }
        self.send(Party::Member(member_index), from, response);
    }

    /// Passes a coordinator's liveness response to the leader's failure detector.
    pub fn on_liveness_response(
        &mut self,
        member_index: usize,
        leader: LeaderId,
        responder: MemberId,
        heartbeat_ages_ms: Vec<(NodeId, u64)>,
        lease_votes: &[LeaseVote],
    ) {
        let local_now_ms = self.members[member_index].local_now_ms(self.now_us);
        let Some(leadership) = self.members[member_index]
            .leadership_mut()
            .filter(|leadership| leadership.id == leader)
        else {
            return;
        };
        leadership.detector.record_reply(responder, &heartbeat_ages_ms, lease_votes, local_now_ms);
    }

    /// Proposes the commands that the failure detector derives from the responses so far.
    fn propose_detector_commands(&mut self, member_index: usize) {
        let local_now_ms = self.members[member_index].local_now_ms(self.now_us);
        let member = &mut self.members[member_index];
        let Role::Leader(leadership) = &mut member.role else { return };
        leadership.detector.sync_with_state(&member.state);
        let reported_lease = |node| leadership.reported_leases.get(&node).copied();
        let DetectorVerdict {
            commands,
            nodes_deferred_by_eviction_limit,
            nodes_awaiting_arbiters,
            requests_to_arbiters,
            next_arbiter_set_command,
            is_loss_imminent: _,
        } = leadership.detector.evaluate(&member.state, reported_lease, local_now_ms);
        leadership.requests_to_arbiters = requests_to_arbiters;
        if !nodes_awaiting_arbiters.is_empty() {
            self.record_coverage("node loss waited for arbiters");
        }
        if !nodes_deferred_by_eviction_limit.is_empty() {
            self.record_coverage("eviction limit delayed a node loss");
        }
        for command in commands
            .into_iter()
            .map(Command::Node)
            .chain(next_arbiter_set_command.map(Command::Cluster))
        {
            self.propose_as_leader(member_index, command);
        }
    }
}
