//! One run of the partition simulation: simulates a fleet and its faults in steps of 250 ms, and
//! checks the rules after each step.

use super::RunTotals;
use super::cluster::{Cluster, FENCE_TIME_MS, Leadership, MEMBER_COUNT};
use super::faults::{Episode, Fault, FaultProfile, draw_episodes};
use super::node::Node;
use crate::clock::{Clock, Micros, US_PER_MS, US_PER_SECOND};
use crate::invariants::Violation;
use crate::message::Party;
use crate::rng::Rng;
use std::collections::{BTreeMap, VecDeque};
use yard_common::heartbeat;
use yard_common::id::{LeaseId, NodeId};
use yard_core::command::{Actor, Command, NodeCommand};
use yard_core::job::{IsolationClass, IsolationPolicy};
use yard_core::lease::{
    ArbiterPoll, ArbiterTerms, ArbiterTermsAck, LeaseTimes, Renewal, RenewalAck, VouchQuery,
};

const STEP_US: Micros = 250 * US_PER_MS;
/// How long a run continues after its last fault has healed.
const COOLDOWN_US: Micros = 2 * US_PER_SECOND;
/// How much longer than the fence time ranks may run, because the node's clock may be slow and
/// killing them takes time.
const FENCE_SLACK_US: Micros = 250 * US_PER_MS;
/// A single partitioned node must be marked `Lost` within this time after its longest lease has
/// expired.
const LOSS_DELAY_US_MAX: Micros = 4 * US_PER_SECOND;

enum Message {
    Renewal(Renewal),
    RenewalAck(RenewalAck),
    /// A heartbeat on the control stream, with the node's lease if that is valid.
    Ping(Option<LeaseId>),
    /// The leader's answer to a ping: the node's arbiter settings ("terms"), its current lease, and
    /// whether its desired set has any assignment.
    Pong {
        terms: ArbiterTerms,
        lease: LeaseId,
        has_work: bool,
    },
    /// A node confirms that it has stored its arbiter terms.
    TermsAck(ArbiterTermsAck),
    /// A node without a lease polls an arbiter.
    ArbiterQuery {
        query: VouchQuery,
        sent_at_ms: u64,
    },
    /// An arbiter vouches for the node that polled it at `sent_at_ms`: it has no lease either, so
    /// the coordinators are probably unavailable, and the node's ranks may keep running.
    Vouch {
        sent_at_ms: u64,
    },
}

/// A message in transit: sender, recipient and content.
type Packet = (Party, Party, Message);

pub(super) struct PartitionRun<'a> {
    rng: Rng,
    fault_profile: FaultProfile,
    /// All faults of the run, each with the period in which it is active.
    episodes: Vec<Episode>,
    /// The faults that are active in the current step.
    active_faults: Vec<Fault>,
    cluster: Cluster,
    nodes: Vec<Node>,
    /// The number of nodes that will join as soon as there is a leader.
    pending_join_count: usize,
    now_us: Micros,
    /// The messages that arrive in the current step.
    due_packets: VecDeque<Packet>,
    /// The messages that arrive in later steps, by arrival time.
    delayed_packets: BTreeMap<Micros, Vec<Packet>>,
    totals: &'a mut RunTotals,
    /// The heartbeat interval. In a quarter of the runs, it is that of a large fleet.
    heartbeat_interval_ms: u64,
}

/// Draws a clock that is exact, or drifts by the tolerated maximum in either direction.
fn draw_clock(rng: &mut Rng) -> Clock {
    let drift_ppm = rng.pick(&[-1_000, 0, 1_000]);
    let booted_at_us = 0;
    Clock::new(booted_at_us, drift_ppm)
}

impl PartitionRun<'_> {
    pub(super) fn new(seed: u64, totals: &mut RunTotals) -> PartitionRun<'_> {
        let rng_stream = 9;
        let mut rng = Rng::new(seed, rng_stream);
        // The width of each range is the weight of its profile.
        let fault_profile = match rng.below(20) {
            0 | 1 => FaultProfile::Outages,
            2 => FaultProfile::CoordinatorsIsolated,
            3 | 4 => FaultProfile::SingleNodeIsolated,
            _ => FaultProfile::Mixed,
        };
        let node_count =
            if rng.chance_permille(30) { rng.between(14, 30) } else { rng.between(2, 6) } as usize;
        // `clamp_interval_ms` turns these extremes into the longest or the shortest valid interval.
        let requested_interval_ms = if seed % 4 == 3 { u64::MAX } else { 0 };
        PartitionRun {
            heartbeat_interval_ms: heartbeat::clamp_interval_ms(
                requested_interval_ms,
                LeaseTimes::DEFAULT.lease_ms(),
            ),
            episodes: draw_episodes(&mut rng, fault_profile, node_count),
            cluster: Cluster::new([(); MEMBER_COUNT].map(|()| draw_clock(&mut rng))),
            rng,
            fault_profile,
            active_faults: Vec::new(),
            nodes: Vec::new(),
            pending_join_count: node_count,
            now_us: 0,
            due_packets: VecDeque::new(),
            delayed_packets: BTreeMap::new(),
            totals,
        }
    }

    pub(super) fn run(mut self) -> Result<(), Violation> {
        let ends_at_us =
            self.episodes.iter().map(|episode| episode.ends_at_us).max().unwrap_or(0) + COOLDOWN_US;
        let steps_per_heartbeat = self.heartbeat_interval_ms * US_PER_MS / STEP_US;
        for step in 0..ends_at_us / STEP_US {
            self.now_us = step * STEP_US;
            self.nodes.iter_mut().for_each(|node| node.enforce_deadlines(self.now_us));
            self.apply_faults();
            self.elect_leader_and_join_nodes();
            for node_index in 0..self.nodes.len() {
                if (step + node_index as u64).is_multiple_of(steps_per_heartbeat) {
                    self.send_heartbeats(node_index);
                }
            }
            self.due_packets
                .extend(self.delayed_packets.remove(&self.now_us).into_iter().flatten());
            while let Some((from, to, message)) = self.due_packets.pop_front() {
                match (from, to) {
                    (Party::Machine(node_index), Party::Member(member_index)) => {
                        self.deliver_to_member(member_index, node_index, message)
                    }
                    (_, Party::Machine(node_index)) => {
                        self.deliver_to_node(node_index, from, message)
                    }
                    _ => unreachable!("only nodes send messages to coordinators"),
                }
            }
            self.run_failure_detector();
            (0..self.nodes.len()).try_for_each(|node_index| self.check_node(node_index))?;
        }
        Ok(())
    }

    /// Applies the faults that are active now: counts those that have just started, and stops or
    /// restarts coordinators and agents.
    fn apply_faults(&mut self) {
        let now_us = self.now_us;
        let is_active =
            |episode: &&Episode| (episode.starts_at_us..episode.ends_at_us).contains(&now_us);
        let is_new = |episode: &&Episode| now_us < episode.starts_at_us + STEP_US;
        self.active_faults =
            self.episodes.iter().filter(is_active).map(|episode| episode.fault.clone()).collect();
        for episode in self.episodes.iter().filter(is_active).filter(is_new) {
            match &episode.fault {
                Fault::Outage(member_mask) => {
                    let stops_several_members = member_mask.count_ones() > 1;
                    self.totals.outage_count += u64::from(stops_several_members)
                }
                Fault::Join(count) => self.pending_join_count += count,
                Fault::Partition(partition) if partition.blocks_lease_renewal() => {
                    let nodes = self.nodes.iter().enumerate();
                    let isolated_nodes =
                        nodes.filter(|(node_index, _)| partition.node_mask >> node_index & 1 == 1);
                    let ranks = isolated_nodes.flat_map(|(_, node)| node.running_ranks(now_us));
                    let classes: Vec<_> = ranks.map(|ranks| ranks.isolation.class).collect();
                    self.totals.strict_partition_count +=
                        u64::from(classes.contains(&IsolationClass::Strict));
                    self.totals.fenced_partition_count +=
                        u64::from(classes.contains(&IsolationClass::Fenced));
                }
                Fault::Partition(_) | Fault::AgentDown(_) | Fault::LossyNetwork => {}
            }
        }
        for member_index in 0..MEMBER_COUNT {
            let stops_member = |fault: &Fault| match fault {
                Fault::Outage(member_mask) => member_mask >> member_index & 1 == 1,
                Fault::Partition(_)
                | Fault::AgentDown(_)
                | Fault::Join(_)
                | Fault::LossyNetwork => false,
            };
            // A coordinator without a lease grantor is down.
            if self.active_faults.iter().any(stops_member) {
                self.cluster.members[member_index].grantor = None;
            } else if self.cluster.members[member_index].grantor.is_none() {
                self.cluster.start_member(member_index, now_us);
            }
        }
        for (node_index, node) in self.nodes.iter_mut().enumerate() {
            let stops_agent =
                |fault: &Fault| matches!(fault, Fault::AgentDown(index) if *index == node_index);
            // An agent without a lease holder is down.
            if self.active_faults.iter().any(stops_agent) {
                node.lease_holder = None;
            } else if node.lease_holder.is_none() {
                node.start_agent(NodeId(node_index as u32));
            }
        }
    }

    /// Elects a leader if a majority of the coordinators is up and none of them leads, and lets the
    /// pending nodes join. Without a majority, removes the leader.
    fn elect_leader_and_join_nodes(&mut self) {
        let members = &self.cluster.members;
        let running_members: Vec<usize> =
            (0..MEMBER_COUNT).filter(|index| members[*index].grantor.is_some()).collect();
        if 2 * running_members.len() <= MEMBER_COUNT {
            self.cluster.leadership = None;
            return;
        }
        let leadership = self.cluster.leadership.as_ref();
        let is_leader_running =
            leadership.is_some_and(|leadership| running_members.contains(&leadership.member_index));
        if !is_leader_running {
            self.cluster.leadership = Some(Leadership {
                member_index: self.rng.pick(&running_members),
                ..Leadership::default()
            });
        }
        for _ in 0..std::mem::take(&mut self.pending_join_count) {
            let strict = IsolationClass::Strict;
            let fenced = IsolationClass::Fenced;
            let class_choices: [&[_]; 6] =
                [&[strict], &[strict], &[fenced], &[fenced], &[strict, fenced], &[]];
            let draw_isolation = |class: &IsolationClass, rng: &mut Rng| IsolationPolicy {
                class: *class,
                lease_ms: rng.chance_permille(150).then(|| rng.between(2_000, 9_000)),
            };
            let isolations = self
                .rng
                .pick(&class_choices)
                .iter()
                .map(|class| draw_isolation(class, &mut self.rng));
            let isolations: Vec<IsolationPolicy> = isolations.collect();
            self.cluster.join_node(&isolations);
            self.nodes.push(Node::new(draw_clock(&mut self.rng), &isolations));
        }
    }

    fn send(&mut self, from: Party, to: Party, message: Message) {
        let mut delay_us = 0;
        for fault in &self.active_faults {
            match fault {
                Fault::Partition(partition) if partition.drops_message(from, to) => return,
                Fault::LossyNetwork if self.rng.chance_permille(200) => return,
                Fault::LossyNetwork => delay_us = self.rng.below(12) * STEP_US,
                Fault::Partition(_) | Fault::Outage(_) | Fault::AgentDown(_) | Fault::Join(_) => {}
            }
        }
        match delay_us {
            0 => self.due_packets.push_back((from, to, message)),
            _ => self
                .delayed_packets
                .entry(self.now_us + delay_us)
                .or_default()
                .push((from, to, message)),
        }
    }

    /// Sends an agent's lease renewals and its ping to the leader. Without a valid lease, the agent
    /// also polls its arbiters.
    fn send_heartbeats(&mut self, node_index: usize) {
        let node = &mut self.nodes[node_index];
        let from = Party::Machine(node_index);
        let now_ms = node.clock.boot_ms(self.now_us);
        let Some(holder) = &mut node.lease_holder else { return };
        let renewal = holder.create_renewal(now_ms);
        let poll_interval_ms = holder.times().poll_interval_ms();
        let held_lease = holder.has_valid_lease(now_ms).then(|| holder.lease());
        let is_poll_due = node
            .arbiter_poll
            .as_ref()
            .is_none_or(|poll| now_ms >= poll.sent_at_ms + poll_interval_ms);
        if let Some(terms) =
            node.arbiter_terms.as_ref().filter(|_| held_lease.is_none() && is_poll_due)
        {
            let query =
                node.arbiter_poll.insert(ArbiterPoll::new(terms, renewal.lease, now_ms)).query;
            let arbiter_ids: Vec<NodeId> =
                terms.arbiters.iter().map(|arbiter| arbiter.node).collect();
            for arbiter_id in arbiter_ids {
                let message = Message::ArbiterQuery { query, sent_at_ms: now_ms };
                self.send(from, Party::Machine(arbiter_id.0 as usize), message);
            }
        }
        for member_index in 0..MEMBER_COUNT {
            self.send(from, Party::Member(member_index), Message::Renewal(renewal));
        }
        if let Some(leader_index) =
            self.cluster.leadership.as_ref().map(|leadership| leadership.member_index)
        {
            self.send(from, Party::Member(leader_index), Message::Ping(held_lease));
        }
    }

    fn deliver_to_member(&mut self, member_index: usize, node_index: usize, message: Message) {
        let node_id = NodeId(node_index as u32);
        let cluster = &mut self.cluster;
        let now_ms = cluster.members[member_index].clock.boot_ms(self.now_us);
        let leadership = cluster
            .leadership
            .as_mut()
            .filter(|leadership| leadership.member_index == member_index);
        let response = match (message, &mut cluster.members[member_index].grantor, leadership) {
            (Message::Renewal(renewal), Some(grantor), _) => {
                grantor.on_heartbeat_interval(renewal.node, self.heartbeat_interval_ms);
                grantor.on_renewal(&renewal, now_ms).ok().map(Message::RenewalAck)
            }
            (Message::Ping(held_lease), _, Some(leadership)) => {
                leadership
                    .reported_leases
                    .extend(held_lease.map(|lease| (node_id, (lease, now_ms))));
                let requested_promises =
                    leadership.requests_to_arbiters.get(&node_id).cloned().unwrap_or_default();
                let node = &cluster.state.nodes[node_id];
                let has_work = !node.allocations.is_empty();
                let pong = |terms| Message::Pong { terms, lease: node.lease, has_work };
                cluster.state.arbiter_terms(node_id, requested_promises).map(pong)
            }
            (Message::TermsAck(terms_ack), _, Some(leadership)) => {
                leadership.detector.on_arbiter_terms_ack(node_id, terms_ack);
                None
            }
            _ => None,
        };
        if let Some(response) = response {
            self.send(Party::Member(member_index), Party::Machine(node_index), response);
        }
    }

    fn deliver_to_node(&mut self, node_index: usize, from: Party, message: Message) {
        let node = &mut self.nodes[node_index];
        let now_ms = node.clock.boot_ms(self.now_us);
        let Some(holder) = &mut node.lease_holder else { return };
        let mut response = None;
        match (message, from) {
            (Message::RenewalAck(ack), _) => drop(holder.on_ack(&ack)),
            (Message::Pong { terms, lease, has_work }, _) => {
                let merged_terms = terms.merged_with(node.arbiter_terms.as_ref());
                response = Some(Message::TermsAck(terms.acknowledgment(&merged_terms)));
                holder.on_terms(&merged_terms);
                holder.switch_lease(lease, LeaseTimes::DEFAULT);
                node.arbiter_terms = Some(merged_terms);
                node.lease_id = holder.lease();
                if !has_work {
                    node.kill_ranks(self.now_us);
                }
            }
            (Message::ArbiterQuery { query, sent_at_ms }, Party::Machine(sender_index)) => {
                let requester = NodeId(sender_index as u32);
                let holds_lease = holder.has_valid_lease(now_ms);
                let vouches =
                    |terms: &ArbiterTerms| terms.vouches_for(requester, query, holds_lease);
                response = node
                    .arbiter_terms
                    .as_ref()
                    .is_some_and(vouches)
                    .then_some(Message::Vouch { sent_at_ms });
            }
            (Message::Vouch { sent_at_ms }, Party::Machine(sender_index)) => {
                let poll = node.arbiter_poll.as_mut().filter(|poll| poll.sent_at_ms == sent_at_ms);
                if let Some(poll) = poll
                    && poll.on_vouch(NodeId(sender_index as u32))
                {
                    holder.on_poll_won(poll);
                }
            }
            _ => unreachable!("nodes receive no other messages"),
        }
        node.publish_deadlines();
        if let Some(response) = response {
            self.send(Party::Machine(node_index), from, response);
        }
    }

    /// Queries all coordinators on behalf of the leader, and commits the failure detector's
    /// commands.
    fn run_failure_detector(&mut self) {
        let cluster = &mut self.cluster;
        let Some(leadership) = &mut cluster.leadership else { return };
        leadership.detector.sync_with_state(&cluster.state);
        (0..MEMBER_COUNT)
            .for_each(|member_index| cluster.query_liveness(member_index, self.now_us));
        let Some(leadership) = &mut cluster.leadership else { return };
        let now_ms = cluster.members[leadership.member_index].clock.boot_ms(self.now_us);
        let verdict = leadership.detector.evaluate(
            &cluster.state,
            |node_id| leadership.reported_leases.get(&node_id).copied(),
            now_ms,
        );
        leadership.requests_to_arbiters = verdict.requests_to_arbiters;
        let commands = verdict.commands.into_iter().map(Command::Node);
        for command in commands.chain(verdict.next_arbiter_set_command.map(Command::Cluster)) {
            if cluster.commit(Actor::Leader, &command).is_some()
                && let Command::Node(NodeCommand::MarkLost(loss)) = command
            {
                self.nodes[loss.node.0 as usize].lost_at_us.get_or_insert(self.now_us);
                self.totals.lost_node_count += 1;
            }
        }
    }

    /// Checks the parent module's rules for one node. Also updates the totals with the longest
    /// *overlap*: how long ranks keep running after their node was marked `Lost`.
    fn check_node(&mut self, node_index: usize) -> Result<(), Violation> {
        let node = &self.nodes[node_index];
        let now_us = self.now_us;
        let violation = |rule, problem: &str| {
            let now_ms = now_us / US_PER_MS;
            let episodes = &self.episodes;
            Err(Violation {
                rule,
                description: format!("node {node_index} {problem} at {now_ms} ms, in {episodes:?}"),
            })
        };
        let is_fenced = |isolation: IsolationPolicy| isolation.class == IsolationClass::Fenced;
        // How long the node has been partitioned, if it is the single isolated node of this run.
        let isolated_for_us = self.episodes.iter().find_map(|episode| match &episode.fault {
            Fault::Partition(partition)
                if self.fault_profile == FaultProfile::SingleNodeIsolated
                    && partition.node_mask >> node_index & 1 == 1 =>
            {
                now_us.checked_sub(episode.starts_at_us).filter(|_| now_us < episode.ends_at_us)
            }
            _ => None,
        });
        for ranks in node.running_ranks(now_us) {
            // How much longer the job's own lease is than the default lease.
            let lease_excess_us = ranks.lease_excess_ms() * US_PER_MS;
            let limit_us = FENCE_TIME_MS * US_PER_MS + lease_excess_us + FENCE_SLACK_US;
            // The rule `lone_cut` applies to a node that is the only one to be partitioned.
            if isolated_for_us.is_some_and(|isolated_for_us| isolated_for_us > limit_us) {
                return violation("lone_cut", "runs ranks beyond its fence time");
            }
            let Some(overlap_us) = node.lost_at_us.map(|lost_at_us| now_us - lost_at_us) else {
                continue;
            };
            if !is_fenced(ranks.isolation) {
                return violation("strict_partition", "is lost and runs strict ranks");
            } else if overlap_us > limit_us {
                return violation(
                    "fenced_partition",
                    "runs fenced ranks a fence time after its loss",
                );
            }
            let overlap_ms = overlap_us.saturating_sub(lease_excess_us) / US_PER_MS;
            self.totals.overlap_ms_max = self.totals.overlap_ms_max.max(overlap_ms);
        }
        let lease_ms = node.job_ranks.iter().filter_map(|ranks| ranks.isolation.lease_ms).max();
        let lease_us = lease_ms.unwrap_or(0).max(LeaseTimes::DEFAULT.lease_ms()) * US_PER_MS;
        if isolated_for_us
            .is_some_and(|isolated_for_us| isolated_for_us > lease_us + LOSS_DELAY_US_MAX)
            && node.lost_at_us.is_none()
        {
            return violation("lone_cut", "is the only partitioned node, but not marked Lost");
        }
        let mut fenced_ranks = node.job_ranks.iter().filter(|ranks| is_fenced(ranks.isolation));
        let has_lost_fenced_ranks =
            fenced_ranks.any(|ranks| ranks.dead_at_us.is_some() || node.lost_at_us.is_some());
        if has_lost_fenced_ranks
            && matches!(
                self.fault_profile,
                FaultProfile::Outages | FaultProfile::CoordinatorsIsolated
            )
        {
            return violation("outage", "has lost its fenced ranks to an outage");
        }
        Ok(())
    }
}
