//! The simulated arbiter protocol. A node without a lease polls its arbiters. An arbiter *vouches*
//! for that node if the arbiter has no lease either, which indicates an outage of the coordinators.
//!
//! The leader sends each node its *terms*: the node's arbiters, its fence times, and the promises
//! that it must make as an arbiter. Each promise is not to vouch for one lease of another node.
//!
//! A *machine* is the simulated host of a node. Its index equals the node's id.

use crate::message::{Message, Party};
use crate::world::World;
use std::rc::Rc;
use yard_common::id::NodeId;
use yard_core::lease::{ArbiterPoll, ArbiterTerms, VouchQuery};

impl World {
    /// The terms that a leader must send to a node. `None` if the node has already acknowledged
    /// them, has no control stream to this leader, or does not support arbiters.
    pub fn terms_to_send(
        &mut self,
        member_index: usize,
        machine_index: usize,
    ) -> Option<Rc<ArbiterTerms>> {
        let node_id = NodeId(machine_index as u32);
        let arbiter_set_id = self.members[member_index].state.arbiter_set_id();
        let leadership = self.members[member_index].leadership_mut()?;
        let requested_promises =
            leadership.requests_to_arbiters.get(&node_id).cloned().unwrap_or_default();
        let terms_ack = leadership.sessions.get(&machine_index)?.arbiter_terms_ack.as_ref();
        if terms_ack.is_some_and(|terms_ack| {
            terms_ack.arbiter_set == arbiter_set_id && terms_ack.promises == requested_promises
        }) {
            return None;
        }
        let state = &self.members[member_index].state;
        state.nodes.get(node_id).filter(|node| node.supports_arbiters())?;
        state.arbiter_terms(node_id, requested_promises).map(Rc::new)
    }

    /// Stores the terms that an agent has received. The agent acknowledges them in its next hello.
    pub fn on_arbiter_terms(&mut self, machine_index: usize, received_terms: &ArbiterTerms) {
        let machine = &mut self.machines[machine_index];
        let Some(agent) = &mut machine.agent else { return };
        let merged_terms = received_terms.merged_with(machine.arbiter_terms.as_ref());
        agent.arbiter_terms_ack = Some(received_terms.acknowledgment(&merged_terms));
        machine.arbiter_terms = Some(merged_terms);
    }

    /// Polls a node's arbiters, if the node has no valid lease and a poll is due.
    pub fn poll_arbiters(&mut self, machine_index: usize) {
        let machine = &mut self.machines[machine_index];
        let now_ms = machine.clock.boot_ms(self.now_us);
        let (Some(agent), Some(terms)) = (&mut machine.agent, &machine.arbiter_terms) else {
            return;
        };
        let poll_interval_ms = agent.lease_holder.times().poll_interval_ms();
        let is_due = agent
            .arbiter_poll
            .as_ref()
            .is_none_or(|poll| now_ms >= poll.sent_at_ms + poll_interval_ms);
        let holds_lease = agent.lease_holder.has_valid_lease(now_ms);
        if holds_lease || !is_due {
            return;
        }
        let poll = ArbiterPoll::new(terms, agent.lease_holder.lease(), now_ms);
        let query = Message::ArbiterQuery { query: poll.query, sent_at_ms: now_ms };
        let arbiter_indexes: Vec<usize> =
            terms.arbiters.iter().map(|arbiter| arbiter.node.0 as usize).collect();
        agent.arbiter_poll = Some(poll);
        for arbiter_index in arbiter_indexes {
            self.send(Party::Machine(machine_index), Party::Machine(arbiter_index), query.clone());
        }
    }

    /// Handles a query that an arbiter has received. The arbiter either vouches for the asking
    /// node, or does not answer.
    pub fn on_arbiter_query(
        &mut self,
        arbiter_index: usize,
        asker_index: usize,
        query: VouchQuery,
        poll_sent_at_ms: u64,
    ) {
        let machine = &self.machines[arbiter_index];
        let (Some(agent), Some(terms)) = (&machine.agent, &machine.arbiter_terms) else { return };
        let holds_lease = agent.lease_holder.has_valid_lease(machine.clock.boot_ms(self.now_us));
        if terms.vouches_for(NodeId(asker_index as u32), query, holds_lease) {
            self.send(
                Party::Machine(arbiter_index),
                Party::Machine(asker_index),
                Message::Vouch { sent_at_ms: poll_sent_at_ms },
            );
        }
    }

    /// Records that an arbiter has vouched for the polling node, `machine_index`. Once enough
    /// arbiters have vouched, postpones the deadlines at which that node kills its ranks.
    pub fn on_vouch(&mut self, machine_index: usize, arbiter_index: usize, poll_sent_at_ms: u64) {
        let Some(agent) = &mut self.machines[machine_index].agent else { return };
        let Some(poll) =
            agent.arbiter_poll.as_mut().filter(|poll| poll.sent_at_ms == poll_sent_at_ms)
        else {
            return;
        };
        if poll.on_vouch(NodeId(arbiter_index as u32)) {
            agent.lease_holder.on_poll_won(poll);
            let deadlines = agent.lease_holder.deadlines();
            self.record_coverage("arbiters vouched for a node");
            self.publish_lease_deadlines(machine_index, deadlines);
        }
    }
}
