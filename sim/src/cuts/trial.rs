//! One trial: simulates a fleet and its faults in steps of 250 ms, and checks the rules after each
//! step.

use super::Counts;
use super::cluster::{Cluster, FENCE_MS, Lead, MEMBERS};
use super::faults::{Episode, Fault, Theme, draw};
use super::node::Node;
use crate::clock::{Clock, MS, SECOND, Us};
use crate::invariants::Violation;
use crate::message::Party;
use crate::rng::Rng;
use std::collections::{BTreeMap, VecDeque};
use yard_common::heartbeat;
use yard_common::id::{LeaseId, NodeId};
use yard_core::command::{Actor, Command, NodeCommand};
use yard_core::job::{Isolation, IsolationClass};
use yard_core::lease::{Ack, LeaseTimes, Poll, Question, Receipt, Renewal, Terms};

const STEP_US: Us = 250 * MS;
/// How long a trial continues after its last fault has healed.
const AFTER_US: Us = 2 * SECOND;
/// The time that a slow clock and the kill may add to the fence time.
const SLACK_US: Us = 250 * MS;
/// A single partitioned node must be marked `Lost` within this time after its longest lease has
/// expired.
const LOSS_US: Us = 4 * SECOND;

enum Message {
    Renew(Renewal),
    Ack(Ack),
    /// A heartbeat on the control stream, with the node's lease if that is valid.
    Ping(Option<LeaseId>),
    /// The leader's answer to a ping: the arbiter terms, and a summary of the desired set.
    Told {
        terms: Terms,
        lease: LeaseId,
        has_work: bool,
    },
    Receipt(Receipt),
    /// A node without a lease polls an arbiter.
    Ask {
        question: Question,
        sent_at_ms: u64,
    },
    /// An arbiter vouches for the node that polled it at `sent_at_ms`.
    Vouch {
        sent_at_ms: u64,
    },
}

/// A message in transit: sender, recipient and content.
type Letter = (Party, Party, Message);

pub(super) struct Trial<'a> {
    rng: Rng,
    theme: Theme,
    episodes: Vec<Episode>,
    /// The faults that are active in the current step.
    faults: Vec<Fault>,
    cluster: Cluster,
    nodes: Vec<Node>,
    /// The number of nodes that will join as soon as there is a leader.
    joining: usize,
    now_us: Us,
    /// The messages that arrive in the current step.
    due: VecDeque<Letter>,
    /// The messages that arrive in later steps, by arrival time.
    late: BTreeMap<Us, Vec<Letter>>,
    counts: &'a mut Counts,
    /// The heartbeat interval. In a quarter of the trials, it is that of a large fleet.
    interval_ms: u64,
}

/// Draws a clock that is exact, or drifts by the tolerated maximum in either direction.
fn clock(rng: &mut Rng) -> Clock {
    Clock::new(0, rng.pick(&[-1_000, 0, 1_000]))
}

impl Trial<'_> {
    pub(super) fn new(seed: u64, totals: &mut Counts) -> Trial<'_> {
        let rng_stream = 9;
        let mut rng = Rng::new(seed, rng_stream);
        let fault_profile = match rng.below(20) {
            0 | 1 => Theme::Outages,
            2 => Theme::Island,
            3 | 4 => Theme::LoneCut,
            _ => Theme::Mixture,
        };
        let node_count =
            if rng.chance(30) { rng.between(14, 30) } else { rng.between(2, 6) } as usize;
        let requested_interval_ms = if seed % 4 == 3 { u64::MAX } else { 0 };
        Trial {
            interval_ms: heartbeat::within_lease_ms(
                requested_interval_ms,
                LeaseTimes::DEFAULT.lease_ms(),
            ),
            episodes: draw(&mut rng, fault_profile, node_count),
            cluster: Cluster::new([(); MEMBERS].map(|()| clock(&mut rng))),
            rng,
            theme: fault_profile,
            faults: Vec::new(),
            nodes: Vec::new(),
            joining: node_count,
            now_us: 0,
            due: VecDeque::new(),
            late: BTreeMap::new(),
            counts: totals,
        }
    }

    pub(super) fn run(mut self) -> Result<(), Violation> {
        let ends_at_us =
            self.episodes.iter().map(|episode| episode.until_us).max().unwrap_or(0) + AFTER_US;
        let steps_per_heartbeat = self.interval_ms * MS / STEP_US;
        for step in 0..ends_at_us / STEP_US {
            self.now_us = step * STEP_US;
            self.nodes.iter_mut().for_each(|node| node.look_at_deadlines(self.now_us));
            self.disturb();
            self.elect();
            for node_index in 0..self.nodes.len() {
                if (step + node_index as u64).is_multiple_of(steps_per_heartbeat) {
                    self.renew(node_index);
                }
            }
            self.due.extend(self.late.remove(&self.now_us).into_iter().flatten());
            while let Some((from, to, message)) = self.due.pop_front() {
                match (from, to) {
                    (Party::Machine(node_index), Party::Member(member_index)) => {
                        self.member_hears(member_index, node_index, message)
                    }
                    (_, Party::Machine(node_index)) => self.node_hears(node_index, from, message),
                    _ => unreachable!("members speak to machines only"),
                }
            }
            self.judge();
            (0..self.nodes.len()).try_for_each(|node_index| self.check(node_index))?;
        }
        Ok(())
    }

    /// Applies the faults that are active now: counts those that have just started, and stops or
    /// restarts coordinators and agents.
    fn disturb(&mut self) {
        let now_us = self.now_us;
        let is_active = |episode: &&Episode| (episode.from_us..episode.until_us).contains(&now_us);
        let is_new = |episode: &&Episode| now_us < episode.from_us + STEP_US;
        self.faults =
            self.episodes.iter().filter(is_active).map(|episode| episode.fault.clone()).collect();
        for episode in self.episodes.iter().filter(is_active).filter(is_new) {
            match &episode.fault {
                Fault::Outage(member_mask) => {
                    self.counts.outages += u64::from(member_mask.count_ones() > 1)
                }
                Fault::Join(count) => self.joining += count,
                Fault::Cut(partition) if partition.takes_lease() => {
                    let nodes = self.nodes.iter().enumerate();
                    let isolated_nodes =
                        nodes.filter(|(node_index, _)| partition.machines >> node_index & 1 == 1);
                    let ranks = isolated_nodes.flat_map(|(_, node)| node.running(now_us));
                    let classes: Vec<_> = ranks.map(|ranks| ranks.isolation.class).collect();
                    self.counts.strict_cuts += u64::from(classes.contains(&IsolationClass::Strict));
                    self.counts.fenced_cuts += u64::from(classes.contains(&IsolationClass::Fenced));
                }
                Fault::Cut(_) | Fault::AgentDown(_) | Fault::Storm => {}
            }
        }
        for member_index in 0..MEMBERS {
            let stops_member = |fault: &Fault| match fault {
                Fault::Outage(member_mask) => member_mask >> member_index & 1 == 1,
                Fault::Cut(_) | Fault::AgentDown(_) | Fault::Join(_) | Fault::Storm => false,
            };
            if self.faults.iter().any(stops_member) {
                self.cluster.members[member_index].grantor = None;
            } else if self.cluster.members[member_index].grantor.is_none() {
                self.cluster.start_member(member_index, now_us);
            }
        }
        for (node_index, node) in self.nodes.iter_mut().enumerate() {
            let stops_agent =
                |fault: &Fault| matches!(fault, Fault::AgentDown(index) if *index == node_index);
            if self.faults.iter().any(stops_agent) {
                node.holder = None;
            } else if node.holder.is_none() {
                node.start_agent(NodeId(node_index as u32));
            }
        }
    }

    /// Keeps a leader in place while a majority of the coordinators is up, and lets the pending
    /// nodes join.
    fn elect(&mut self) {
        let members = &self.cluster.members;
        let running_members: Vec<usize> =
            (0..MEMBERS).filter(|index| members[*index].grantor.is_some()).collect();
        if 2 * running_members.len() <= MEMBERS {
            self.cluster.lead = None;
            return;
        }
        if self
            .cluster
            .lead
            .as_ref()
            .is_none_or(|leadership| !running_members.contains(&leadership.member))
        {
            self.cluster.lead =
                Some(Lead { member: self.rng.pick(&running_members), ..Lead::default() });
        }
        for _ in 0..std::mem::take(&mut self.joining) {
            let strict = IsolationClass::Strict;
            let fenced = IsolationClass::Fenced;
            let class_choices: [&[_]; 6] =
                [&[strict], &[strict], &[fenced], &[fenced], &[strict, fenced], &[]];
            let draw_isolation = |class: &IsolationClass, rng: &mut Rng| Isolation {
                class: *class,
                lease_ms: rng.chance(150).then(|| rng.between(2_000, 9_000)),
            };
            let isolations = self
                .rng
                .pick(&class_choices)
                .iter()
                .map(|class| draw_isolation(class, &mut self.rng));
            let isolations: Vec<Isolation> = isolations.collect();
            self.cluster.join(&isolations);
            self.nodes.push(Node::new(clock(&mut self.rng), &isolations));
        }
    }

    fn send(&mut self, from: Party, to: Party, message: Message) {
        let mut delay_us = 0;
        for fault in &self.faults {
            match fault {
                Fault::Cut(partition) if partition.swallows(from, to) => return,
                Fault::Storm if self.rng.chance(200) => return,
                Fault::Storm => delay_us = self.rng.below(12) * STEP_US,
                Fault::Cut(_) | Fault::Outage(_) | Fault::AgentDown(_) | Fault::Join(_) => {}
            }
        }
        match delay_us {
            0 => self.due.push_back((from, to, message)),
            _ => self.late.entry(self.now_us + delay_us).or_default().push((from, to, message)),
        }
    }

    /// Lets an agent renew its lease, ping the leader, and poll its arbiters if it has no valid
    /// lease.
    fn renew(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let from = Party::Machine(node_index);
        let now_ms = node.clock.now_ms(self.now_us);
        let Some(holder) = &mut node.holder else { return };
        let renewal = holder.renewal(now_ms);
        let poll_interval_ms = holder.times().poll_ms();
        let held_lease = holder.may_start(now_ms).then(|| holder.lease());
        let is_poll_due =
            node.poll.as_ref().is_none_or(|poll| now_ms >= poll.sent_ms + poll_interval_ms);
        if let Some(terms) = node.terms.as_ref().filter(|_| held_lease.is_none() && is_poll_due) {
            let question = node.poll.insert(Poll::new(terms, renewal.lease, now_ms)).question;
            let arbiter_ids: Vec<NodeId> =
                terms.arbiters.iter().map(|arbiter| arbiter.node).collect();
            for arbiter_id in arbiter_ids {
                let query = Message::Ask { question, sent_at_ms: now_ms };
                self.send(from, Party::Machine(arbiter_id.0 as usize), query);
            }
        }
        for member_index in 0..MEMBERS {
            self.send(from, Party::Member(member_index), Message::Renew(renewal));
        }
        if let Some(leader_index) = self.cluster.lead.as_ref().map(|leadership| leadership.member) {
            self.send(from, Party::Member(leader_index), Message::Ping(held_lease));
        }
    }

    fn member_hears(&mut self, member_index: usize, node_index: usize, message: Message) {
        let node_id = NodeId(node_index as u32);
        let cluster = &mut self.cluster;
        let now_ms = cluster.members[member_index].clock.now_ms(self.now_us);
        let leadership =
            cluster.lead.as_mut().filter(|leadership| leadership.member == member_index);
        let response = match (message, &mut cluster.members[member_index].grantor, leadership) {
            (Message::Renew(renewal), Some(grantor), _) => {
                grantor.on_interval(renewal.node, self.interval_ms);
                grantor.on_renewal(&renewal, now_ms).ok().map(Message::Ack)
            }
            (Message::Ping(held_lease), _, Some(leadership)) => {
                leadership.held.extend(held_lease.map(|lease| (node_id, (lease, now_ms))));
                let promises = leadership.given_up.get(&node_id).cloned().unwrap_or_default();
                let node = &cluster.state.nodes[node_id];
                let has_work = !node.allocations.is_empty();
                let pong = |terms| Message::Told { terms, lease: node.lease, has_work };
                cluster.state.terms(node_id, promises).map(pong)
            }
            (Message::Receipt(receipt), _, Some(leadership)) => {
                leadership.detector.on_receipt(node_id, receipt);
                None
            }
            _ => None,
        };
        if let Some(response) = response {
            self.send(Party::Member(member_index), Party::Machine(node_index), response);
        }
    }

    fn node_hears(&mut self, node_index: usize, from: Party, message: Message) {
        let node = &mut self.nodes[node_index];
        let now_ms = node.clock.now_ms(self.now_us);
        let Some(holder) = &mut node.holder else { return };
        let mut response = None;
        match (message, from) {
            (Message::Ack(ack), _) => drop(holder.on_ack(&ack, now_ms)),
            (Message::Told { terms, lease, has_work }, _) => {
                let merged_terms = terms.after(node.terms.as_ref());
                response = Some(Message::Receipt(terms.receipt(&merged_terms)));
                holder.on_terms(&merged_terms);
                holder.succeed(lease, LeaseTimes::DEFAULT);
                node.terms = Some(merged_terms);
                node.lease_id = holder.lease();
                if !has_work {
                    node.end_ranks(self.now_us);
                }
            }
            (Message::Ask { question, sent_at_ms }, Party::Machine(sender_index)) => {
                let requester = NodeId(sender_index as u32);
                let holds_lease = holder.may_start(now_ms);
                let vouches = |terms: &Terms| terms.vouches(requester, question, holds_lease);
                response = node
                    .terms
                    .as_ref()
                    .is_some_and(vouches)
                    .then_some(Message::Vouch { sent_at_ms });
            }
            (Message::Vouch { sent_at_ms }, Party::Machine(sender_index)) => {
                let poll = node.poll.as_mut().filter(|poll| poll.sent_ms == sent_at_ms);
                if let Some(poll) = poll
                    && poll.on_vouch(NodeId(sender_index as u32))
                {
                    holder.on_poll_won(poll);
                }
            }
            _ => unreachable!("machines hear nothing else"),
        }
        node.publish();
        if let Some(response) = response {
            self.send(Party::Machine(node_index), from, response);
        }
    }

    /// Lets the leader query all coordinators, and commits the failure detector's commands.
    fn judge(&mut self) {
        let cluster = &mut self.cluster;
        let Some(leadership) = &mut cluster.lead else { return };
        leadership.detector.prepare(&cluster.state);
        (0..MEMBERS).for_each(|member_index| cluster.sweep(member_index, self.now_us));
        let Some(leadership) = &mut cluster.lead else { return };
        let now_ms = cluster.members[leadership.member].clock.now_ms(self.now_us);
        let verdict = leadership.detector.judge(
            &cluster.state,
            |node_id| leadership.held.get(&node_id).copied(),
            now_ms,
        );
        leadership.given_up = verdict.given_up;
        let commands = verdict.commands.into_iter().map(Command::Node);
        for command in commands.chain(verdict.roll.map(Command::Cluster)) {
            if cluster.commit(Actor::Leader, &command).is_some()
                && let Command::Node(NodeCommand::Lost(loss)) = command
            {
                self.nodes[loss.node.0 as usize].lost_us.get_or_insert(self.now_us);
                self.counts.nodes_lost += 1;
            }
        }
    }

    /// Checks the rules for one node, and updates the longest overlap in the totals.
    fn check(&mut self, node_index: usize) -> Result<(), Violation> {
        let node = &self.nodes[node_index];
        let now_us = self.now_us;
        let violation = |rule, problem: &str| {
            let now_ms = now_us / MS;
            let episodes = &self.episodes;
            Err(Violation {
                rule,
                what: format!("node {node_index} {problem} at {now_ms} ms, in {episodes:?}"),
            })
        };
        let is_fenced = |isolation: Isolation| isolation.class == IsolationClass::Fenced;
        // How long the node has been partitioned, if it is the single isolated node of this trial.
        let isolated_for_us = self.episodes.iter().find_map(|episode| match &episode.fault {
            Fault::Cut(partition)
                if self.theme == Theme::LoneCut && partition.machines >> node_index & 1 == 1 =>
            {
                now_us.checked_sub(episode.from_us).filter(|_| now_us < episode.until_us)
            }
            _ => None,
        });
        for ranks in node.running(now_us) {
            let extra_us = ranks.extra_ms() * MS;
            let limit_us = FENCE_MS * MS + extra_us + SLACK_US;
            if isolated_for_us.is_some_and(|isolated_for_us| isolated_for_us > limit_us) {
                return violation("lone_cut", "runs ranks beyond its fence");
            }
            let Some(overlap_us) = node.lost_us.map(|lost_at_us| now_us - lost_at_us) else {
                continue;
            };
            if !is_fenced(ranks.isolation) {
                return violation("strict_cut", "is lost and runs strict ranks");
            } else if overlap_us > limit_us {
                return violation("fenced_cut", "was lost a fence ago, and runs fenced ranks");
            }
            let overlap_ms = overlap_us.saturating_sub(extra_us) / MS;
            self.counts.overlap_ms_max = self.counts.overlap_ms_max.max(overlap_ms);
        }
        let lease_ms = node.ranks.iter().filter_map(|ranks| ranks.isolation.lease_ms).max();
        let lease_us = lease_ms.unwrap_or(0).max(LeaseTimes::DEFAULT.lease_ms()) * MS;
        if isolated_for_us.is_some_and(|isolated_for_us| isolated_for_us > lease_us + LOSS_US)
            && node.lost_us.is_none()
        {
            return violation("lone_cut", "is cut off alone and not given up");
        }
        let mut fenced_ranks = node.ranks.iter().filter(|ranks| is_fenced(ranks.isolation));
        let has_lost_fenced_ranks =
            fenced_ranks.any(|ranks| ranks.dead_us.is_some() || node.lost_us.is_some());
        if has_lost_fenced_ranks && matches!(self.theme, Theme::Outages | Theme::Island) {
            return violation("outage", "has lost its fenced ranks to an outage");
        }
        Ok(())
    }
}
