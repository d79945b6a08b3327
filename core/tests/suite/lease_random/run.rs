//! One *schedule*: a random sequence of messages and faults. It involves a node, up to five members
//! (coordinators), a leader, and the links between them.
//!
//! The node runs a `LeaseHolder`, and each member a `LeaseGrantor`. Unlike `lease_model`, which
//! rebuilds these automata at each step, a run keeps each one for the lifetime of its process. The
//! log and the leader are abstract: there is one log, which each member follows at its own pace.
//!
//! A link that fails stays down for a whole `NetworkPhase`, since independent short failures rarely
//! cause a violation. The two directions between the node and a member fail separately.
//!
//! The leader *lifts* the members' promises by giving a live node its next lease, which those
//! promises do not cover.

use super::random::{CLOCK_OFFSET_MS_MIN, Clock, MACHINE_COUNT, NetworkPhase, Random};
use super::received_acks::ReceivedAcks;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{LeaseId, LogIndex, MemberId, NodeId};
use yard_core::lease::{
    DeadlineKind, LeaseTimes, LiftPromises, MarkLost, Membership, MembershipId, Promise,
    PromiseRecord, Renewal, RenewalAck,
};
use yard_core::lease::{
    LeaseGrantor, LeaseHolder, LossVote, PendingPromise, PromiseResponse, VoteOutcome,
};

const NODE: NodeId = NodeId(3);
/// How long after a deadline a kill may take to reach the last process.
const KILL_DURATION_MS: u64 = 200;
const RUN_DURATION_MS: u64 = 24_000;
const TICK_INTERVAL_MS: u64 = 50;
/// How long a run continues after the node is marked `Lost`.
const DURATION_AFTER_LOSS_MS: u64 = 4_000;
const RENEW_INTERVAL_MS: u64 = 500;
/// How often the leader acts: see `Run::act_as_leader`.
const LEADER_INTERVAL_MS: u64 = 100;

/// A deliberately unsafe variant of a rule. `lease_model/world.rs` describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weakening {
    LeaseStartsAtAckArrival,
    OneAckSuffices,
    NoRestartWait,
    PromiseLostOnRestart,
    RenewalDespitePromise,
    MembershipIgnored,
    NoMembershipWait,
    ShortWaitBeforePromise,
}

/// An entry of the replicated log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    MembershipChange,
    LiftPromises(LiftPromises),
    MarkLost(MarkLost),
}

/// The arrival of a message, or the completion of a disk write or a restart.
enum Event {
    /// A renewal reaches a member.
    RenewalArrived { machine_index: usize, renewal: Renewal },
    /// An ack reaches the node.
    AckArrived(RenewalAck),
    /// A promise reaches the disk. `start_count` identifies the process that wrote it.
    PromiseSynced { machine_index: usize, start_count: u32, pending_promise: PendingPromise },
    /// A promise reaches the leader.
    PromiseArrived(Promise),
    /// A member's answer that it cannot promise yet reaches the leader.
    RefusalArrived { machine_index: usize, heartbeat_age_ms: u64 },
    /// A crashed member starts again.
    ProcessRestarted { machine_index: usize },
}

/// A coordinator's machine: its process and its disk.
struct MemberMachine {
    clock: Clock,
    /// The grantor of the running process; `None` while the process is down.
    grantor: Option<LeaseGrantor>,
    /// The number of times that the process has started.
    start_count: u32,
    promises_on_disk: BTreeSet<PromiseRecord>,
    /// The number of log entries that the member has appended.
    appended_len: usize,
    /// The number of log entries that the member has applied.
    applied_len: usize,
    /// The number of log entries that its snapshot covers.
    snapshot_len: usize,
}

/// The situations that occurred in a run.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Summary {
    /// The node held a valid lease at some time.
    pub(crate) was_lease_held: bool,
    /// The node was marked `Lost`.
    pub(crate) was_lost: bool,
    /// The node switched to a new lease after the members' promises were lifted.
    pub(crate) were_promises_lifted: bool,
    pub(crate) restart_count: u64,
    pub(crate) membership_change_count: u64,
    /// A majority acknowledged a renewal after a restart or a membership change.
    pub(crate) was_held_after_fault: bool,
    /// The node's `strict` ranks could still run after `MarkLost` was committed for its lease.
    pub(crate) has_violation: bool,
    /// The node's acks came from a single-member cluster, and later from a larger one.
    pub(crate) has_cluster_grown: bool,
    /// The node's deadline for killing `fenced` ranks was more than the fence time in the future.
    /// The fence time depends on whether the node's acks came from one voter or several.
    pub(crate) has_late_fence_deadline: bool,
}

/// The state of one simulated schedule.
pub(crate) struct Run {
    random: Random,
    weakening: Option<Weakening>,
    /// The simulation's true time. Automata see only their own clocks, which differ from it.
    now_ms: u64,
    /// Future events, by their true time and then by their sequence number.
    events: BTreeMap<(u64, u64), Event>,
    last_event_sequence: u64,
    node_clock: Clock,
    holder: LeaseHolder,
    received_acks: ReceivedAcks,
    machines: Vec<MemberMachine>,
    network_phase: NetworkPhase,
    /// All memberships so far. Each `MembershipChange` entry of the log moves to the next one.
    memberships: Vec<Membership>,
    log: Vec<Entry>,
    committed_len: usize,
    /// The leader's current vote on marking the node `Lost`.
    vote: LossVote,
    remaining_restarts: u64,
    remaining_membership_changes: u64,
    /// The lease that was lost, and the true time at which the loss was committed.
    loss: Option<(LeaseId, u64)>,
    summary: Summary,
}

/// The result of applying a prefix of the log.
struct AppliedLog {
    lease: LeaseId,
    membership_index: usize,
    /// The first lease that was lost, if one was.
    lost_lease: Option<LeaseId>,
}

/// Applies a log prefix, starting from lease 1 and the first membership.
fn apply_log(log: &[Entry], memberships: &[Membership]) -> AppliedLog {
    let mut lease = LeaseId(1);
    let mut membership_index = 0;
    let mut lost_lease = None;
    for entry in log {
        let next_lease = match entry {
            Entry::MembershipChange => {
                membership_index += 1;
                None
            }
            Entry::LiftPromises(lift) => lift.next_lease(lease),
            Entry::MarkLost(mark_lost) => {
                let next_lease = mark_lost.next_lease(lease, memberships[membership_index].id);
                lost_lease = lost_lease.or(next_lease.map(|_| lease));
                next_lease
            }
        };
        lease = next_lease.unwrap_or(lease);
    }
    AppliedLog { lease, membership_index, lost_lease }
}

impl Run {
    pub(crate) fn new(seed: u64, weakening: Option<Weakening>) -> Run {
        let mut random = Random(seed);
        let first_membership = match random.number_below(4) {
            0 => Membership::new(MembershipId(LogIndex(0)), [MemberId(0)]),
            1 => Membership::new(MembershipId(LogIndex(0)), (0..5).map(MemberId)),
            _ => Membership::new(MembershipId(LogIndex(0)), (0..3).map(MemberId)),
        };
        let mut run = Run {
            weakening,
            now_ms: 0,
            events: BTreeMap::new(),
            last_event_sequence: 0,
            node_clock: Clock::random(&mut random),
            holder: LeaseHolder::new(NODE, LeaseId(1), LeaseTimes::DEFAULT),
            received_acks: ReceivedAcks::default(),
            machines: Vec::new(),
            network_phase: NetworkPhase::default(),
            vote: LossVote::new(NODE, LeaseId(1), first_membership.clone()),
            memberships: vec![first_membership],
            log: Vec::new(),
            committed_len: 0,
            remaining_restarts: random.number_below(6),
            remaining_membership_changes: random.number_below(3),
            loss: None,
            summary: Summary::default(),
            random,
        };
        for machine_index in 0..MACHINE_COUNT {
            let clock = Clock::random(&mut run.random);
            run.machines.push(MemberMachine {
                clock,
                grantor: None,
                start_count: 0,
                promises_on_disk: BTreeSet::new(),
                appended_len: 0,
                applied_len: 0,
                snapshot_len: 0,
            });
            run.start_process(machine_index);
        }
        run
    }

    /// Runs the schedule to its end, or to the first violation.
    pub(crate) fn simulate(mut self) -> Summary {
        while self.now_ms < RUN_DURATION_MS && !self.summary.has_violation {
            if self.now_ms.is_multiple_of(TICK_INTERVAL_MS) {
                self.tick();
            }
            while let Some(next_event) = self.events.first_entry() {
                let (due_at_ms, _) = *next_event.key();
                if due_at_ms > self.now_ms {
                    break;
                }
                let event = next_event.remove();
                self.handle_event(event);
            }
            self.update_summary();
            if self
                .loss
                .is_some_and(|(_, lost_at_ms)| self.now_ms > lost_at_ms + DURATION_AFTER_LOSS_MS)
            {
                break;
            }
            let next_tick_at_ms = (self.now_ms / TICK_INTERVAL_MS + 1) * TICK_INTERVAL_MS;
            let next_event_at_ms =
                self.events.first_key_value().map_or(u64::MAX, |((due_at_ms, _), _)| *due_at_ms);
            self.now_ms = next_tick_at_ms.min(next_event_at_ms.max(self.now_ms + 1));
        }
        self.summary
    }

    fn has_weakening(&self, weakening: Weakening) -> bool {
        self.weakening == Some(weakening)
    }

    fn schedule_event(&mut self, delay_ms: u64, event: Event) {
        self.last_event_sequence += 1;
        self.events.insert((self.now_ms + delay_ms, self.last_event_sequence), event);
    }

    /// Draws the delay of a message, or `None` if the message is lost.
    fn draw_network_delay_ms(&mut self, is_partitioned: bool) -> Option<u64> {
        let is_lost = is_partitioned || self.random.chance_percent(self.network_phase.loss_percent);
        (!is_lost).then(|| 1 + self.random.number_below(self.network_phase.delay_ms_max))
    }

    /// The lease times that the members use.
    fn member_times(&self) -> LeaseTimes {
        if self.has_weakening(Weakening::ShortWaitBeforePromise) {
            // The wait before a promise is then 2,930 ms of lease, 9 ms for drift and 1 ms for the
            // kill: 98% of the holder's lease of 3,000 ms.
            return LeaseTimes::new(2_930, RENEW_INTERVAL_MS, 1).unwrap();
        }
        LeaseTimes::new(3_000, RENEW_INTERVAL_MS, KILL_DURATION_MS).unwrap()
    }

    /// Updates the summary. Safety requires that the node's ranks are dead when the loss of its
    /// lease is committed, and that the node never holds that lease again. Anything else is a
    /// violation.
    fn update_summary(&mut self) {
        let node_now_ms = self.node_clock.reading_at(self.now_ms);
        let fenced_deadline_at_ms = self.holder.deadline_ms(DeadlineKind::Fenced);
        self.summary.has_late_fence_deadline |= fenced_deadline_at_ms
            > Some(self.received_acks.permitted_kill_deadline_ms(node_now_ms));
        if self.holder.has_valid_lease(node_now_ms) {
            self.summary.was_lease_held = true;
            // More than 2 s of the 3 s lease remain only if a renewal of the last second was
            // acknowledged.
            self.summary.was_held_after_fault |=
                self.summary.restart_count + self.summary.membership_change_count > 0
                    && self.holder.deadline_ms(DeadlineKind::Strict) > Some(node_now_ms + 2_000);
        }
        let Some((lost_lease, lost_at_ms)) = self.loss else { return };
        if self.holder.lease() > lost_lease {
            return;
        }
        let latest_safe_deadline_at_ms =
            self.node_clock.reading_at(lost_at_ms.saturating_sub(KILL_DURATION_MS));
        let deadline_at_ms = self.holder.deadline_ms(DeadlineKind::Strict);
        self.summary.has_violation |= deadline_at_ms > Some(latest_safe_deadline_at_ms);
    }

    fn tick(&mut self) {
        if self.now_ms >= self.network_phase.ends_at_ms {
            self.network_phase = NetworkPhase::random(&mut self.random, self.now_ms);
        }
        if self.now_ms.is_multiple_of(RENEW_INTERVAL_MS) {
            self.send_renewals();
        }
        if self.remaining_restarts > 0 && self.random.chance_percent(1) {
            let machine_index = self.random.number_below(MACHINE_COUNT as u64) as usize;
            self.crash(machine_index);
        }
        if self.remaining_membership_changes > 0 && self.random.chance_percent(1) {
            self.start_membership_change();
        }
        self.replicate();
        if self.now_ms.is_multiple_of(LEADER_INTERVAL_MS) {
            self.act_as_leader();
        }
    }

    /// Sends a renewal to every machine. The network may lose, delay or duplicate it.
    fn send_renewals(&mut self) {
        let mut renewal = self.holder.create_renewal(self.node_clock.reading_at(self.now_ms));
        renewal.lease_ms = self.member_times().lease_ms();
        for machine_index in 0..MACHINE_COUNT {
            let copy_count = if self.random.chance_percent(5) { 2 } else { 1 };
            for _ in 0..copy_count {
                if let Some(delay_ms) = self
                    .draw_network_delay_ms(self.network_phase.is_node_to_member_down[machine_index])
                {
                    self.schedule_event(delay_ms, Event::RenewalArrived { machine_index, renewal });
                }
            }
        }
    }

    fn crash(&mut self, machine_index: usize) {
        if self.machines[machine_index].grantor.take().is_some() {
            self.remaining_restarts -= 1;
            self.summary.restart_count += 1;
            let downtime_ms = self.random.pick(&[1, 100, 1_000, 3_000]);
            self.schedule_event(downtime_ms, Event::ProcessRestarted { machine_index });
        }
    }

    /// Starts a member's process from its disk.
    fn start_process(&mut self, machine_index: usize) {
        let times = self.member_times();
        let ignores_membership = self.has_weakening(Weakening::MembershipIgnored);
        let machine = &self.machines[machine_index];
        let mut started_at_ms = machine.clock.reading_at(self.now_ms);
        if self.has_weakening(Weakening::NoRestartWait) && machine.start_count > 0 {
            // Backdate the start, so that the wait after it has already elapsed.
            started_at_ms -= CLOCK_OFFSET_MS_MIN / 2;
        }
        let snapshot = apply_log(&self.log[..machine.snapshot_len], &self.memberships);
        let latest_membership_index =
            apply_log(&self.log[..machine.appended_len], &self.memberships).membership_index;
        let membership_index = if ignores_membership { 0 } else { snapshot.membership_index };
        let membership = self.memberships[membership_index].clone();
        let mut grantor =
            LeaseGrantor::new(MemberId(machine_index as u64), membership, times, started_at_ms);
        if !self.has_weakening(Weakening::PromiseLostOnRestart) {
            grantor.load_promises(machine.promises_on_disk.iter().copied());
        }
        grantor.on_lease_applied(NODE, snapshot.lease);
        if !ignores_membership {
            grantor.on_membership_appended(self.memberships[latest_membership_index].id);
        }
        let machine = &mut self.machines[machine_index];
        machine.grantor = Some(grantor);
        machine.start_count += 1;
        machine.applied_len = machine.snapshot_len;
    }

    /// Starts a change to a random set of voters, unless a change is in progress.
    fn start_membership_change(&mut self) {
        let latest_membership_index = apply_log(&self.log, &self.memberships).membership_index;
        if latest_membership_index + 1 != self.memberships.len()
            || self.memberships[latest_membership_index].new_voters.is_some()
        {
            return;
        }
        let all_members: BTreeSet<_> = (0..MACHINE_COUNT as u64).map(MemberId).collect();
        let mut new_voters = all_members.clone();
        new_voters.retain(|_| self.random.chance_percent(50));
        if new_voters.is_empty() {
            new_voters = all_members;
        }
        self.remaining_membership_changes -= 1;
        self.summary.membership_change_count += 1;
        let id_at_offset =
            |offset: usize| MembershipId(LogIndex(latest_membership_index as u64 + offset as u64));
        let voters = self.memberships[latest_membership_index].voters.clone();
        let joint_membership =
            Membership { id: id_at_offset(1), voters, new_voters: Some(new_voters.clone()) };
        self.memberships.extend([
            joint_membership,
            Membership { id: id_at_offset(2), voters: new_voters, new_voters: None },
        ]);
        self.log.push(Entry::MembershipChange);
    }

    /// Lets the reachable members append and apply log entries, and commits the entries that a
    /// majority has. Once a joint membership is committed, proposes the final membership.
    fn replicate(&mut self) {
        for machine_index in 0..MACHINE_COUNT {
            let is_reachable = !self.network_phase.is_leader_link_down[machine_index]
                && self.machines[machine_index].grantor.is_some();
            if is_reachable && self.random.chance_percent(60) {
                self.append_and_apply(machine_index);
            }
        }
        let latest_membership_index = apply_log(&self.log, &self.memberships).membership_index;
        let machines = &self.machines;
        while self.committed_len < self.log.len()
            && self.memberships[latest_membership_index]
                .is_majority(|member| machines[member.0 as usize].appended_len > self.committed_len)
        {
            self.committed_len += 1;
        }
        let committed = apply_log(&self.log[..self.committed_len], &self.memberships);
        if let (Some(lease), None) = (committed.lost_lease, self.loss) {
            self.loss = Some((lease, self.now_ms));
            self.summary.was_lost = true;
        }
        let is_joint = self.memberships[committed.membership_index].new_voters.is_some();
        if is_joint && committed.membership_index == latest_membership_index {
            self.log.push(Entry::MembershipChange);
        }
    }

    /// Lets a member append the whole log. It may then apply the committed entries, and take a
    /// snapshot.
    fn append_and_apply(&mut self, machine_index: usize) {
        let skips_wait = self.has_weakening(Weakening::NoMembershipWait);
        let ignores_membership = self.has_weakening(Weakening::MembershipIgnored);
        let is_lagging = self.random.chance_percent(40);
        let machine = &mut self.machines[machine_index];
        let Some(grantor) = machine.grantor.as_mut() else { return };
        machine.appended_len = self.log.len();
        let latest_membership_index = apply_log(&self.log, &self.memberships).membership_index;
        if !ignores_membership {
            grantor.on_membership_appended(self.memberships[latest_membership_index].id);
        }
        let applicable_len = self.committed_len.min(machine.appended_len);
        if is_lagging || applicable_len <= machine.applied_len {
            return;
        }
        machine.applied_len = applicable_len;
        let AppliedLog { lease, membership_index, .. } =
            apply_log(&self.log[..applicable_len], &self.memberships);
        grantor.on_lease_applied(NODE, lease);
        if !ignores_membership {
            // With `skips_wait`, backdate the change, so that the wait after it has elapsed.
            let applied_at_ms = if skips_wait { 0 } else { machine.clock.reading_at(self.now_ms) };
            grantor
                .on_membership_applied(self.memberships[membership_index].clone(), applied_at_ms);
        }
        if self.random.chance_percent(20) {
            machine.snapshot_len = applicable_len;
        }
    }

    /// Acts as the leader: sends the node its current lease, proposes the outcome of the vote, and
    /// requests promises.
    fn act_as_leader(&mut self) {
        let AppliedLog { lease, lost_lease, .. } =
            apply_log(&self.log[..self.committed_len], &self.memberships);
        // The node has no link of its own to the leader: the state of the first machine's link is
        // used instead.
        let is_node_reachable = !self.network_phase.is_leader_link_down[0];
        if lost_lease.is_none() && lease > self.holder.lease() && is_node_reachable {
            self.holder.switch_lease(lease, LeaseTimes::DEFAULT);
            self.received_acks.switch_lease();
            self.summary.were_promises_lifted = true;
        }
        let latest_membership =
            self.memberships[apply_log(&self.log, &self.memberships).membership_index].clone();
        let new_vote = LossVote::new(NODE, lease, latest_membership.clone());
        let should_restart_vote = self.random.chance_percent(1);
        if should_restart_vote || !self.vote.is_about(NODE, lease, latest_membership.id) {
            self.vote = new_vote;
        }
        let has_uncommitted_outcome =
            self.log[self.committed_len..].iter().any(|entry| *entry != Entry::MembershipChange);
        if lost_lease.is_none() && !has_uncommitted_outcome {
            match self.vote.outcome() {
                VoteOutcome::Undecided => {}
                VoteOutcome::Lost(mark_lost) => self.log.push(Entry::MarkLost(mark_lost)),
                VoteOutcome::LiftPromises(lift) => self.log.push(Entry::LiftPromises(lift)),
            }
        }
        for machine_index in 0..MACHINE_COUNT {
            if !self.network_phase.is_leader_link_down[machine_index] {
                self.request_promise(machine_index, lease);
            }
        }
    }

    fn request_promise(&mut self, machine_index: usize, lease: LeaseId) {
        let machine = &mut self.machines[machine_index];
        let member_now_ms = machine.clock.reading_at(self.now_ms);
        let Some(grantor) = machine.grantor.as_mut() else { return };
        let grantor_before_request = grantor.clone();
        let start_count = machine.start_count;
        let response = grantor.on_promise_request(NODE, lease, member_now_ms);
        let reply = match response {
            PromiseResponse::MustPersist(pending_promise)
                if self.has_weakening(Weakening::RenewalDespitePromise) =>
            {
                // Send the promise, but reset the grantor, so that it keeps acknowledging renewals.
                let promise = grantor_before_request.clone().confirm_durable(pending_promise);
                self.machines[machine_index].grantor = Some(grantor_before_request);
                Event::PromiseArrived(promise)
            }
            PromiseResponse::MustPersist(pending_promise) => {
                let sync_duration_ms = 1 + self.random.number_below(30);
                let synced_event =
                    Event::PromiseSynced { machine_index, start_count, pending_promise };
                self.schedule_event(sync_duration_ms, synced_event);
                return;
            }
            PromiseResponse::Promised(promise) => Event::PromiseArrived(promise),
            PromiseResponse::Waiting { heartbeat_age_ms, .. } => {
                Event::RefusalArrived { machine_index, heartbeat_age_ms }
            }
            PromiseResponse::Persisting | PromiseResponse::OtherLease { .. } => return,
        };
        let is_partitioned = false;
        if let Some(delay_ms) = self.draw_network_delay_ms(is_partitioned) {
            self.schedule_event(delay_ms, reply);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::RenewalArrived { machine_index, renewal } => {
                self.handle_renewal(machine_index, &renewal)
            }
            Event::AckArrived(mut ack) => {
                let node_now_ms = self.node_clock.reading_at(self.now_ms);
                if self.has_weakening(Weakening::LeaseStartsAtAckArrival) {
                    ack.sent_at_ms = self.holder.create_renewal(node_now_ms).sent_at_ms;
                }
                if self.has_weakening(Weakening::OneAckSuffices) {
                    // Each ack names a distinct membership in which its sender is the only voter.
                    let id = MembershipId(LogIndex(100 + ack.member.0));
                    ack.membership = Membership::new(id, [ack.member]);
                }
                if self.holder.on_ack(&ack) {
                    self.summary.has_cluster_grown |=
                        self.received_acks.record_and_detect_growth(&ack);
                }
            }
            Event::PromiseSynced { machine_index, start_count, pending_promise } => {
                let machine = &mut self.machines[machine_index];
                let has_crashed = machine.start_count != start_count || machine.grantor.is_none();
                // A write that is in progress during a crash may or may not reach the disk.
                if has_crashed && self.random.chance_percent(50) {
                    return;
                }
                machine.promises_on_disk.insert(pending_promise.record());
                let Some(grantor) = machine.grantor.as_mut().filter(|_| !has_crashed) else {
                    return;
                };
                let promise = grantor.confirm_durable(pending_promise);
                if let Some(delay_ms) = self
                    .draw_network_delay_ms(self.network_phase.is_leader_link_down[machine_index])
                {
                    self.schedule_event(delay_ms, Event::PromiseArrived(promise));
                }
                // Correlate the faults: a crash right after a promise is the most likely to expose
                // a bug.
                if self.remaining_restarts > 0 && self.random.chance_percent(20) {
                    self.crash(machine_index);
                }
            }
            Event::PromiseArrived(mut promise) => {
                if self.has_weakening(Weakening::MembershipIgnored) {
                    let latest_membership_index =
                        apply_log(&self.log, &self.memberships).membership_index;
                    promise.membership = self.memberships[latest_membership_index].id;
                }
                self.vote.on_promise(&promise);
            }
            Event::RefusalArrived { machine_index, heartbeat_age_ms } => {
                self.vote.on_not_promised(MemberId(machine_index as u64), heartbeat_age_ms);
            }
            Event::ProcessRestarted { machine_index } => self.start_process(machine_index),
        }
    }

    fn handle_renewal(&mut self, machine_index: usize, renewal: &Renewal) {
        let machine = &mut self.machines[machine_index];
        let member_now_ms = machine.clock.reading_at(self.now_ms);
        let Some(grantor) = machine.grantor.as_mut() else { return };
        let Ok(ack) = grantor.on_renewal(renewal, member_now_ms) else { return };
        if let Some(delay_ms) =
            self.draw_network_delay_ms(self.network_phase.is_member_to_node_down[machine_index])
        {
            self.schedule_event(delay_ms, Event::AckArrived(ack));
        }
    }
}
