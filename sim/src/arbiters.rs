//! Arbiters: what the leader tells machines of them, and polls of machines that have no lease.

use crate::message::{Message, Party};
use crate::world::World;
use std::rc::Rc;
use yard_common::id::NodeId;
use yard_core::lease::{Poll, Question, Terms};

impl World {
    /// The terms that a leader has to tell a machine; none: its last receipt is for these.
    pub fn terms_for(&mut self, at: usize, machine: usize) -> Option<Rc<Terms>> {
        let node = NodeId(machine as u32);
        let roll = self.members[at].state.roll_id();
        let lead = self.members[at].lead()?;
        let given_up = lead.given_up.get(&node).cloned().unwrap_or_default();
        let receipt = lead.sessions.get(&machine)?.receipt.as_ref();
        if receipt.is_some_and(|receipt| receipt.roll == roll && receipt.given_up == given_up) {
            return None;
        }
        let state = &self.members[at].state;
        state.nodes.get(node).filter(|node| node.knows_arbiters())?;
        state.terms(node, given_up).map(Rc::new)
    }

    /// An agent writes terms down. Its next hello has the receipt.
    pub fn on_terms(&mut self, at: usize, told: &Terms) {
        let machine = &mut self.machines[at];
        let Some(host) = &mut machine.agent else { return };
        let kept = told.after(machine.terms.as_ref());
        host.receipt = Some(told.receipt(&kept));
        machine.terms = Some(kept);
    }

    /// An agent without a lease asks its arbiters, now and then.
    pub fn poll_arbiters(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        let now_ms = machine.clock.now_ms(self.now_us);
        let (Some(host), Some(terms)) = (&mut machine.agent, &machine.terms) else { return };
        let every_ms = host.holder.times().poll_ms();
        let is_due = host.poll.as_ref().is_none_or(|poll| now_ms >= poll.sent_ms + every_ms);
        if host.holder.may_start(now_ms) || !is_due {
            return;
        }
        let poll = Poll::new(terms, host.holder.lease(), now_ms);
        let ask = Message::AskArbiter { question: poll.question, sent_ms: now_ms };
        let arbiters: Vec<usize> = terms.arbiters.iter().map(|one| one.node.0 as usize).collect();
        host.poll = Some(poll);
        for arbiter in arbiters {
            self.send(Party::Machine(at), Party::Machine(arbiter), ask.clone());
        }
    }

    /// An arbiter is asked.
    pub fn on_question(&mut self, at: usize, by: usize, question: Question, sent_ms: u64) {
        let machine = &self.machines[at];
        let (Some(host), Some(terms)) = (&machine.agent, &machine.terms) else { return };
        let holds_lease = host.holder.may_start(machine.clock.now_ms(self.now_us));
        if terms.vouches(NodeId(by as u32), question, holds_lease) {
            self.send(Party::Machine(at), Party::Machine(by), Message::Vouch { sent_ms });
        }
    }

    /// An arbiter vouches.
    pub fn on_vouch(&mut self, at: usize, by: usize, sent_ms: u64) {
        let Some(host) = &mut self.machines[at].agent else { return };
        let Some(poll) = host.poll.as_mut().filter(|poll| poll.sent_ms == sent_ms) else { return };
        if poll.on_vouch(NodeId(by as u32)) {
            host.holder.on_poll_won(poll);
            let lease = host.holder.deadlines();
            self.reached("arbiters vouched for a node");
            self.hold_lease(at, lease);
        }
    }
}
