//! One trial: a fleet, its faults, and the rules, in steps of a quarter of a second.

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
/// How long a trial goes on after its last fault.
const AFTER_US: Us = 2 * SECOND;
/// What a slow clock and the kill add to a fence.
const SLACK_US: Us = 250 * MS;
/// A machine that is cut off alone is lost so long after the end of its longest lease.
const LOSS_US: Us = 4 * SECOND;

enum Message {
    Renew(Renewal),
    Ack(Ack),
    /// Of a control stream: the lease that the node holds.
    Ping(Option<LeaseId>),
    /// The terms, and of the desired set the lease and whether it has work.
    Told(Terms, LeaseId, bool),
    Receipt(Receipt),
    Ask(Question, u64),
    Vouch(u64),
}

type Letter = (Party, Party, Message);

pub(super) struct Trial<'a> {
    rng: Rng,
    theme: Theme,
    episodes: Vec<Episode>,
    /// The faults of this step.
    faults: Vec<Fault>,
    cluster: Cluster,
    nodes: Vec<Node>,
    /// Machines that wait for a leader to join.
    joining: usize,
    now_us: Us,
    /// What arrives in this step, and in later ones.
    due: VecDeque<Letter>,
    late: BTreeMap<Us, Vec<Letter>>,
    counts: &'a mut Counts,
    /// The heartbeat interval. In a quarter of the trials, it is that of a large fleet.
    interval_ms: u64,
}

fn clock(rng: &mut Rng) -> Clock {
    Clock::new(0, rng.pick(&[-1_000, 0, 1_000]))
}

impl Trial<'_> {
    pub(super) fn new(seed: u64, counts: &mut Counts) -> Trial<'_> {
        let mut rng = Rng::new(seed, 9);
        let theme = match rng.below(20) {
            0 | 1 => Theme::Outages,
            2 => Theme::Island,
            3 | 4 => Theme::LoneCut,
            _ => Theme::Mixture,
        };
        let joining = if rng.chance(30) { rng.between(14, 30) } else { rng.between(2, 6) } as usize;
        Trial {
            interval_ms: heartbeat::within_lease_ms(
                if seed % 4 == 3 { u64::MAX } else { 0 },
                LeaseTimes::DEFAULT.lease_ms(),
            ),
            episodes: draw(&mut rng, theme, joining),
            cluster: Cluster::new([(); MEMBERS].map(|()| clock(&mut rng))),
            rng,
            theme,
            faults: Vec::new(),
            nodes: Vec::new(),
            joining,
            now_us: 0,
            due: VecDeque::new(),
            late: BTreeMap::new(),
            counts,
        }
    }

    pub(super) fn run(mut self) -> Result<(), Violation> {
        let end_us = self.episodes.iter().map(|one| one.until_us).max().unwrap_or(0) + AFTER_US;
        let steps = self.interval_ms * MS / STEP_US;
        for step in 0..end_us / STEP_US {
            self.now_us = step * STEP_US;
            self.nodes.iter_mut().for_each(|node| node.look_at_deadlines(self.now_us));
            self.disturb();
            self.elect();
            for at in (0..self.nodes.len()).filter(|at| (step + *at as u64).is_multiple_of(steps)) {
                self.renew(at);
            }
            self.due.extend(self.late.remove(&self.now_us).into_iter().flatten());
            while let Some((from, to, message)) = self.due.pop_front() {
                match (from, to) {
                    (Party::Machine(by), Party::Member(at)) => self.member_hears(at, by, message),
                    (_, Party::Machine(at)) => self.node_hears(at, from, message),
                    _ => unreachable!("members speak to machines only"),
                }
            }
            self.judge();
            (0..self.nodes.len()).try_for_each(|at| self.check(at))?;
        }
        Ok(())
    }

    /// Faults begin and end.
    fn disturb(&mut self) {
        let now_us = self.now_us;
        let holds = |one: &&Episode| (one.from_us..one.until_us).contains(&now_us);
        self.faults = self.episodes.iter().filter(holds).map(|one| one.fault.clone()).collect();
        for one in self.episodes.iter().filter(holds).filter(|one| now_us < one.from_us + STEP_US) {
            match &one.fault {
                Fault::Outage(members) => {
                    self.counts.outages += u64::from(members.count_ones() > 1)
                }
                Fault::Join(count) => self.joining += count,
                Fault::Cut(cut) if cut.takes_lease() => {
                    let nodes = self.nodes.iter().enumerate();
                    let hit = nodes.filter(|(at, _)| cut.machines >> at & 1 == 1);
                    let ranks = hit.flat_map(|(_, node)| node.running(now_us));
                    let classes: Vec<_> = ranks.map(|ranks| ranks.isolation.class).collect();
                    self.counts.strict_cuts += u64::from(classes.contains(&IsolationClass::Strict));
                    self.counts.fenced_cuts += u64::from(classes.contains(&IsolationClass::Fenced));
                }
                Fault::Cut(_) | Fault::AgentDown(_) | Fault::Storm => {}
            }
        }
        for at in 0..MEMBERS {
            let hits = |fault: &Fault| matches!(fault, Fault::Outage(all) if all >> at & 1 == 1);
            if self.faults.iter().any(hits) {
                self.cluster.members[at].grantor = None;
            } else if self.cluster.members[at].grantor.is_none() {
                self.cluster.start_member(at, now_us);
            }
        }
        for (at, node) in self.nodes.iter_mut().enumerate() {
            if self.faults.iter().any(|fault| matches!(fault, Fault::AgentDown(one) if *one == at))
            {
                node.holder = None;
            } else if node.holder.is_none() {
                node.start_agent(NodeId(at as u32));
            }
        }
    }

    /// Somebody leads while a majority is up, and lets machines join.
    fn elect(&mut self) {
        let members = &self.cluster.members;
        let up: Vec<usize> = (0..MEMBERS).filter(|at| members[*at].grantor.is_some()).collect();
        if 2 * up.len() <= MEMBERS {
            self.cluster.lead = None;
            return;
        }
        if self.cluster.lead.as_ref().is_none_or(|lead| !up.contains(&lead.member)) {
            self.cluster.lead = Some(Lead { member: self.rng.pick(&up), ..Lead::default() });
        }
        for _ in 0..std::mem::take(&mut self.joining) {
            let strict = IsolationClass::Strict;
            let fenced = IsolationClass::Fenced;
            let classes: [&[_]; 6] =
                [&[strict], &[strict], &[fenced], &[fenced], &[strict, fenced], &[]];
            let isolation = |class: &IsolationClass, rng: &mut Rng| Isolation {
                class: *class,
                lease_ms: rng.chance(150).then(|| rng.between(2_000, 9_000)),
            };
            let work = self.rng.pick(&classes).iter().map(|class| isolation(class, &mut self.rng));
            let work: Vec<Isolation> = work.collect();
            self.cluster.join(&work);
            self.nodes.push(Node::new(clock(&mut self.rng), &work));
        }
    }

    fn send(&mut self, from: Party, to: Party, message: Message) {
        let mut late_us = 0;
        for fault in &self.faults {
            match fault {
                Fault::Cut(cut) if cut.swallows(from, to) => return,
                Fault::Storm if self.rng.chance(200) => return,
                Fault::Storm => late_us = self.rng.below(12) * STEP_US,
                Fault::Cut(_) | Fault::Outage(_) | Fault::AgentDown(_) | Fault::Join(_) => {}
            }
        }
        match late_us {
            0 => self.due.push_back((from, to, message)),
            _ => self.late.entry(self.now_us + late_us).or_default().push((from, to, message)),
        }
    }

    /// An agent renews, says that it is there, and polls its arbiters if it has no lease.
    fn renew(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let from = Party::Machine(at);
        let now_ms = node.clock.now_ms(self.now_us);
        let Some(holder) = &mut node.holder else { return };
        let renewal = holder.renewal(now_ms);
        let every_ms = holder.times().poll_ms();
        let held = holder.may_start(now_ms).then(|| holder.lease());
        let is_due = node.poll.as_ref().is_none_or(|poll| now_ms >= poll.sent_ms + every_ms);
        if let Some(terms) = node.terms.as_ref().filter(|_| held.is_none() && is_due) {
            let question = node.poll.insert(Poll::new(terms, renewal.lease, now_ms)).question;
            for arbiter in terms.arbiters.iter().map(|one| one.node.0).collect::<Vec<u32>>() {
                self.send(from, Party::Machine(arbiter as usize), Message::Ask(question, now_ms));
            }
        }
        for member in 0..MEMBERS {
            self.send(from, Party::Member(member), Message::Renew(renewal));
        }
        if let Some(leader) = self.cluster.lead.as_ref().map(|lead| lead.member) {
            self.send(from, Party::Member(leader), Message::Ping(held));
        }
    }

    fn member_hears(&mut self, at: usize, by: usize, message: Message) {
        let id = NodeId(by as u32);
        let cluster = &mut self.cluster;
        let now_ms = cluster.members[at].clock.now_ms(self.now_us);
        let lead = cluster.lead.as_mut().filter(|lead| lead.member == at);
        let answer = match (message, &mut cluster.members[at].grantor, lead) {
            (Message::Renew(renewal), Some(grantor), _) => {
                grantor.on_interval(renewal.node, self.interval_ms);
                grantor.on_renewal(&renewal, now_ms).ok().map(Message::Ack)
            }
            (Message::Ping(held), _, Some(lead)) => {
                lead.held.extend(held.map(|lease| (id, (lease, now_ms))));
                let given_up = lead.given_up.get(&id).cloned().unwrap_or_default();
                let node = &cluster.state.nodes[id];
                let told = |terms| Message::Told(terms, node.lease, !node.allocations.is_empty());
                cluster.state.terms(id, given_up).map(told)
            }
            (Message::Receipt(receipt), _, Some(lead)) => {
                lead.detector.on_receipt(id, receipt);
                None
            }
            _ => None,
        };
        answer.into_iter().for_each(|said| self.send(Party::Member(at), Party::Machine(by), said));
    }

    fn node_hears(&mut self, at: usize, from: Party, message: Message) {
        let node = &mut self.nodes[at];
        let now_ms = node.clock.now_ms(self.now_us);
        let Some(holder) = &mut node.holder else { return };
        let mut answer = None;
        match (message, from) {
            (Message::Ack(ack), _) => drop(holder.on_ack(&ack, now_ms)),
            (Message::Told(terms, lease, has_work), _) => {
                let kept = terms.after(node.terms.as_ref());
                answer = Some(Message::Receipt(terms.receipt(&kept)));
                holder.on_terms(&kept);
                holder.succeed(lease, LeaseTimes::DEFAULT);
                (node.terms, node.lease_id) = (Some(kept), holder.lease());
                if !has_work {
                    node.end_ranks(self.now_us);
                }
            }
            (Message::Ask(question, sent_ms), Party::Machine(by)) => {
                let by = NodeId(by as u32);
                let holds_lease = holder.may_start(now_ms);
                let vouches = |terms: &Terms| terms.vouches(by, question, holds_lease);
                answer =
                    node.terms.as_ref().is_some_and(vouches).then_some(Message::Vouch(sent_ms));
            }
            (Message::Vouch(sent_ms), Party::Machine(by)) => {
                let poll = node.poll.as_mut().filter(|poll| poll.sent_ms == sent_ms);
                if let Some(poll) = poll
                    && poll.on_vouch(NodeId(by as u32))
                {
                    holder.on_poll_won(poll);
                }
            }
            _ => unreachable!("machines hear nothing else"),
        }
        node.publish();
        answer.into_iter().for_each(|said| self.send(Party::Machine(at), from, said));
    }

    /// The leader asks all members, and commits what follows.
    fn judge(&mut self) {
        let cluster = &mut self.cluster;
        let Some(lead) = &mut cluster.lead else { return };
        lead.detector.prepare(&cluster.state);
        (0..MEMBERS).for_each(|at| cluster.sweep(at, self.now_us));
        let Some(lead) = &mut cluster.lead else { return };
        let now_ms = cluster.members[lead.member].clock.now_ms(self.now_us);
        let verdict = lead.detector.judge(&cluster.state, |id| lead.held.get(&id).copied(), now_ms);
        lead.given_up = verdict.given_up;
        let commands = verdict.commands.into_iter().map(Command::Node);
        for command in commands.chain(verdict.roll.map(Command::Cluster)) {
            if cluster.commit(Actor::Leader, &command).is_some()
                && let Command::Node(NodeCommand::Lost(lost)) = command
            {
                self.nodes[lost.node.0 as usize].lost_us.get_or_insert(self.now_us);
                self.counts.nodes_lost += 1;
            }
        }
    }

    /// Holds a machine against the rules.
    fn check(&mut self, at: usize) -> Result<(), Violation> {
        let node = &self.nodes[at];
        let now_us = self.now_us;
        let broken = |rule, what: &str| {
            let ms = now_us / MS;
            let episodes = &self.episodes;
            Err(Violation { rule, what: format!("node {at} {what} at {ms} ms, in {episodes:?}") })
        };
        let is_fenced = |isolation: Isolation| isolation.class == IsolationClass::Fenced;
        let cut_us = self.episodes.iter().find_map(|one| match &one.fault {
            Fault::Cut(cut) if self.theme == Theme::LoneCut && cut.machines >> at & 1 == 1 => {
                now_us.checked_sub(one.from_us).filter(|_| now_us < one.until_us)
            }
            _ => None,
        });
        for ranks in node.running(now_us) {
            let extra_us = ranks.extra_ms() * MS;
            let bound_us = FENCE_MS * MS + extra_us + SLACK_US;
            if cut_us.is_some_and(|cut_us| cut_us > bound_us) {
                return broken("lone_cut", "runs ranks beyond its fence");
            }
            let Some(overlap_us) = node.lost_us.map(|lost_us| now_us - lost_us) else { continue };
            if !is_fenced(ranks.isolation) {
                return broken("strict_cut", "is lost and runs strict ranks");
            } else if overlap_us > bound_us {
                return broken("fenced_cut", "was lost a fence ago, and runs fenced ranks");
            }
            let overlap_ms = overlap_us.saturating_sub(extra_us) / MS;
            self.counts.overlap_ms_max = self.counts.overlap_ms_max.max(overlap_ms);
        }
        let lease_ms = node.ranks.iter().filter_map(|ranks| ranks.isolation.lease_ms).max();
        let lease_us = lease_ms.unwrap_or(0).max(LeaseTimes::DEFAULT.lease_ms()) * MS;
        if cut_us.is_some_and(|cut_us| cut_us > lease_us + LOSS_US) && node.lost_us.is_none() {
            return broken("lone_cut", "is cut off alone and not given up");
        }
        let mut fenced = node.ranks.iter().filter(|ranks| is_fenced(ranks.isolation));
        let is_ended = fenced.any(|ranks| ranks.dead_us.is_some() || node.lost_us.is_some());
        if is_ended && matches!(self.theme, Theme::Outages | Theme::Island) {
            return broken("outage", "has lost its fenced ranks to an outage");
        }
        Ok(())
    }
}
