//! One random schedule: a node, up to five members, a leader, and the links between them.
//!
//! Links fail for whole phases, separately in each direction, since independent short failures
//! rarely cause a violation. Unlike in `lease_model`, each automaton lives as long as its process.
//! The log and the leader are abstract: there is one log, which each member follows at its own
//! pace.

use super::chance::{BOOT_MS, Clock, MACHINES, Phase, Random};
use super::told::ReceivedAcks;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{LeaseId, LogIndex, MemberId, NodeId};
use yard_core::lease::{
    Ack, Deadline, LeaseTimes, Lift, Lost, Membership, MembershipId, Promise, PromiseRecord,
    Renewal,
};
use yard_core::lease::{Intent, Judgement, LeaseGrantor, LeaseHolder, LossVote, Outcome};

const NODE: NodeId = NodeId(3);
/// How long after a deadline a kill may take to reach the last process.
const KILL_MS: u64 = 200;
const RUN_MS: u64 = 24_000;
const TICK_MS: u64 = 50;
/// How long a run continues after the node is marked `Lost`.
const WATCH_MS: u64 = 4_000;
const RENEW_INTERVAL_MS: u64 = 500;
const LEADER_INTERVAL_MS: u64 = 100;

/// A deliberately unsafe variant of a rule. `lease_model/world.rs` describes each one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weakening {
    TimeAtReply,
    OneAck,
    NoRestartWait,
    PromiseForgotten,
    NoPromise,
    MembershipIgnored,
    NoMembershipWait,
    ShortWait,
}

/// An entry of the replicated log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    Change,
    Lift(Lift),
    Lost(Lost),
}

/// The arrival of a message, or the completion of a disk write or a restart.
enum Event {
    /// A renewal reaches a member.
    Renewal { machine_index: usize, renewal: Renewal },
    /// An ack reaches the node.
    Ack(Ack),
    /// A promise reaches the disk. `start_count` identifies the process that wrote it.
    Synced { machine_index: usize, start_count: u32, pending_promise: Intent },
    /// A promise reaches the leader.
    Promised(Promise),
    /// A member's reply that it cannot promise yet reaches the leader.
    Heard { machine_index: usize, heartbeat_age_ms: u64 },
    /// A crashed member starts again.
    Up { machine_index: usize },
}

/// A coordinator's machine: its process and its disk.
struct Machine {
    clock: Clock,
    /// The grantor of the running process; `None` while the process is down.
    grantor: Option<LeaseGrantor>,
    /// The number of times that the process has started.
    generation: u32,
    records: BTreeSet<PromiseRecord>,
    /// The numbers of log entries that are appended, applied, and covered by the snapshot.
    appended: usize,
    applied: usize,
    snapshot: usize,
}

/// The situations that occurred in a run.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct Summary {
    pub(crate) held: bool,
    pub(crate) lost: bool,
    pub(crate) lifted: bool,
    pub(crate) restarts: u64,
    pub(crate) changes: u64,
    /// A majority acknowledged a renewal after a restart or a membership change.
    pub(crate) held_after_fault: bool,
    pub(crate) violation: bool,
    /// The node's acks came from a single-member cluster, and later from a larger one.
    pub(crate) grown: bool,
    /// The node's `fenced` ranks could outlive the fence time that its acks imply.
    pub(crate) late: bool,
}

/// The state of one simulated schedule.
pub(crate) struct Run {
    random: Random,
    weakening: Option<Weakening>,
    /// The real time, which no automaton can read.
    now_ms: u64,
    /// Future events, by their real time and then by their sequence number.
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    clock: Clock,
    holder: LeaseHolder,
    received_acks: ReceivedAcks,
    machines: Vec<Machine>,
    phase: Phase,
    /// All memberships so far. Each `MembershipChange` entry of the log moves to the next one.
    configs: Vec<Membership>,
    log: Vec<Entry>,
    committed: usize,
    vote: LossVote,
    restarts_left: u64,
    changes_left: u64,
    /// The lease that was lost, and the real time at which the loss was committed.
    lost: Option<(LeaseId, u64)>,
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
fn apply(log: &[Entry], memberships: &[Membership]) -> AppliedLog {
    let mut lease = LeaseId(1);
    let mut membership_index = 0;
    let mut lost_lease = None;
    for entry in log {
        let next_lease = match entry {
            Entry::Change => {
                membership_index += 1;
                None
            }
            Entry::Lift(lift) => lift.next_lease(lease),
            Entry::Lost(mark_lost) => {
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
        let first_membership = match random.below(4) {
            0 => Membership::of(MembershipId(LogIndex(0)), [MemberId(0)]),
            1 => Membership::of(MembershipId(LogIndex(0)), (0..5).map(MemberId)),
            _ => Membership::of(MembershipId(LogIndex(0)), (0..3).map(MemberId)),
        };
        let mut run = Run {
            weakening,
            now_ms: 0,
            events: BTreeMap::new(),
            sequence: 0,
            clock: Clock::random(&mut random),
            holder: LeaseHolder::new(NODE, LeaseId(1), LeaseTimes::DEFAULT),
            received_acks: ReceivedAcks::default(),
            machines: Vec::new(),
            phase: Phase::default(),
            vote: LossVote::new(NODE, LeaseId(1), first_membership.clone()),
            configs: vec![first_membership],
            log: Vec::new(),
            committed: 0,
            restarts_left: random.below(6),
            changes_left: random.below(3),
            lost: None,
            summary: Summary::default(),
            random,
        };
        for machine_index in 0..MACHINES {
            let clock = Clock::random(&mut run.random);
            run.machines.push(Machine {
                clock,
                grantor: None,
                generation: 0,
                records: BTreeSet::new(),
                appended: 0,
                applied: 0,
                snapshot: 0,
            });
            run.start(machine_index);
        }
        run
    }

    /// Runs the schedule to its end, or to the first violation.
    pub(crate) fn play(mut self) -> Summary {
        while self.now_ms < RUN_MS && !self.summary.violation {
            if self.now_ms.is_multiple_of(TICK_MS) {
                self.tick();
            }
            while let Some(next_event) = self.events.first_entry() {
                let (due_at_ms, _) = *next_event.key();
                if due_at_ms > self.now_ms {
                    break;
                }
                let event = next_event.remove();
                self.handle(event);
            }
            self.check();
            if self.lost.is_some_and(|(_, lost_at_ms)| self.now_ms > lost_at_ms + WATCH_MS) {
                break;
            }
            let next_tick_at_ms = (self.now_ms / TICK_MS + 1) * TICK_MS;
            let next_event_at_ms =
                self.events.first_key_value().map_or(u64::MAX, |((due_at_ms, _), _)| *due_at_ms);
            self.now_ms = next_tick_at_ms.min(next_event_at_ms.max(self.now_ms + 1));
        }
        self.summary
    }

    fn is(&self, weakening: Weakening) -> bool {
        self.weakening == Some(weakening)
    }

    fn schedule(&mut self, delay_ms: u64, event: Event) {
        self.sequence += 1;
        self.events.insert((self.now_ms + delay_ms, self.sequence), event);
    }

    /// Draws the delay of a message, or `None` if the message is lost.
    fn network_delay(&mut self, is_partitioned: bool) -> Option<u64> {
        let is_lost = is_partitioned || self.random.chance(self.phase.loss_percent);
        (!is_lost).then(|| 1 + self.random.below(self.phase.delay_ms))
    }

    /// The lease times that the members use.
    fn member_times(&self) -> LeaseTimes {
        if self.is(Weakening::ShortWait) {
            // The wait before a promise is then 2,930 ms of lease, 9 ms for drift and 1 ms for the
            // kill: 98% of the holder's lease of 3,000 ms.
            return LeaseTimes::new(2_930, RENEW_INTERVAL_MS, 1).unwrap();
        }
        LeaseTimes::new(3_000, RENEW_INTERVAL_MS, KILL_MS).unwrap()
    }

    /// Updates the summary. It records a violation unless the holder's ranks are dead when its
    /// lease is lost, and it never holds that lease again.
    fn check(&mut self) {
        let now_ms = self.clock.at(self.now_ms);
        let fenced_until_ms = self.holder.deadline_ms(Deadline::Fenced);
        self.summary.late |= fenced_until_ms > Some(self.received_acks.latest_kill_ms(now_ms));
        if self.holder.may_start(now_ms) {
            self.summary.held = true;
            // More than 2 s of the 3 s lease remain only if a renewal of the last second was
            // acknowledged.
            self.summary.held_after_fault |= self.summary.restarts + self.summary.changes > 0
                && self.holder.deadline_ms(Deadline::Strict) > Some(now_ms + 2_000);
        }
        let Some((lost_lease, lost_at_ms)) = self.lost else { return };
        if self.holder.lease() > lost_lease {
            return;
        }
        let latest_safe_deadline_at_ms = self.clock.at(lost_at_ms.saturating_sub(KILL_MS));
        let deadline_at_ms = self.holder.deadline_ms(Deadline::Strict);
        self.summary.violation |= deadline_at_ms > Some(latest_safe_deadline_at_ms);
    }

    fn tick(&mut self) {
        if self.now_ms >= self.phase.until_ms {
            self.phase = Phase::random(&mut self.random, self.now_ms);
        }
        if self.now_ms.is_multiple_of(RENEW_INTERVAL_MS) {
            self.renew();
        }
        if self.restarts_left > 0 && self.random.chance(1) {
            let machine_index = self.random.below(MACHINES as u64) as usize;
            self.crash(machine_index);
        }
        if self.changes_left > 0 && self.random.chance(1) {
            self.start_change();
        }
        self.replicate();
        if self.now_ms.is_multiple_of(LEADER_INTERVAL_MS) {
            self.lead();
        }
    }

    /// Sends a renewal to every machine. The network may lose, delay or duplicate it.
    fn renew(&mut self) {
        let mut renewal = self.holder.renewal(self.clock.at(self.now_ms));
        renewal.lease_ms = self.member_times().lease_ms();
        for machine_index in 0..MACHINES {
            let copies = if self.random.chance(5) { 2 } else { 1 };
            for _ in 0..copies {
                if let Some(delay_ms) = self.network_delay(self.phase.to_member[machine_index]) {
                    self.schedule(delay_ms, Event::Renewal { machine_index, renewal });
                }
            }
        }
    }

    fn crash(&mut self, machine_index: usize) {
        if self.machines[machine_index].grantor.take().is_some() {
            self.restarts_left -= 1;
            self.summary.restarts += 1;
            let downtime_ms = self.random.pick(&[1, 100, 1_000, 3_000]);
            self.schedule(downtime_ms, Event::Up { machine_index });
        }
    }

    /// Starts a member's process from its disk.
    fn start(&mut self, machine_index: usize) {
        let times = self.member_times();
        let ignores_membership = self.is(Weakening::MembershipIgnored);
        let machine = &self.machines[machine_index];
        let mut now_ms = machine.clock.at(self.now_ms);
        if self.is(Weakening::NoRestartWait) && machine.generation > 0 {
            // Backdate the start, so that the wait after it has already elapsed.
            now_ms -= BOOT_MS / 2;
        }
        let snapshot = apply(&self.log[..machine.snapshot], &self.configs);
        let latest_membership_index =
            apply(&self.log[..machine.appended], &self.configs).membership_index;
        let membership_index = if ignores_membership { 0 } else { snapshot.membership_index };
        let membership = self.configs[membership_index].clone();
        let mut grantor =
            LeaseGrantor::new(MemberId(machine_index as u64), membership, times, now_ms);
        if !self.is(Weakening::PromiseForgotten) {
            grantor.restore(machine.records.iter().copied());
        }
        grantor.lease_applied(NODE, snapshot.lease);
        if !ignores_membership {
            grantor.membership_appended(self.configs[latest_membership_index].id);
        }
        let machine = &mut self.machines[machine_index];
        machine.grantor = Some(grantor);
        machine.generation += 1;
        machine.applied = machine.snapshot;
    }

    /// Starts a change to a random set of voters, unless a change is in progress.
    fn start_change(&mut self) {
        let latest_membership_index = apply(&self.log, &self.configs).membership_index;
        if latest_membership_index + 1 != self.configs.len()
            || self.configs[latest_membership_index].joint.is_some()
        {
            return;
        }
        let all_members: BTreeSet<_> = (0..MACHINES as u64).map(MemberId).collect();
        let mut new_voters = all_members.clone();
        new_voters.retain(|_| self.random.chance(50));
        if new_voters.is_empty() {
            new_voters = all_members;
        }
        self.changes_left -= 1;
        self.summary.changes += 1;
        let id_at =
            |offset: usize| MembershipId(LogIndex(latest_membership_index as u64 + offset as u64));
        let voters = self.configs[latest_membership_index].voters.clone();
        let joint_membership = Membership { id: id_at(1), voters, joint: Some(new_voters.clone()) };
        self.configs.extend([
            joint_membership,
            Membership { id: id_at(2), voters: new_voters, joint: None },
        ]);
        self.log.push(Entry::Change);
    }

    /// Lets the reachable members append and apply, and commits the entries that a majority has.
    /// Once a joint membership is committed, proposes the final one.
    fn replicate(&mut self) {
        for machine_index in 0..MACHINES {
            let is_reachable =
                !self.phase.leader[machine_index] && self.machines[machine_index].grantor.is_some();
            if is_reachable && self.random.chance(60) {
                self.append(machine_index);
            }
        }
        let latest_membership_index = apply(&self.log, &self.configs).membership_index;
        let machines = &self.machines;
        while self.committed < self.log.len()
            && self.configs[latest_membership_index]
                .is_majority(|member| machines[member.0 as usize].appended > self.committed)
        {
            self.committed += 1;
        }
        let committed = apply(&self.log[..self.committed], &self.configs);
        if let (Some(lease), None) = (committed.lost_lease, self.lost) {
            self.lost = Some((lease, self.now_ms));
            self.summary.lost = true;
        }
        let is_joint = self.configs[committed.membership_index].joint.is_some();
        if is_joint && committed.membership_index == latest_membership_index {
            self.log.push(Entry::Change);
        }
    }

    /// Lets a member append the whole log. It may then apply the committed entries, and take a
    /// snapshot.
    fn append(&mut self, machine_index: usize) {
        let skips_wait = self.is(Weakening::NoMembershipWait);
        let ignores_membership = self.is(Weakening::MembershipIgnored);
        let is_lagging = self.random.chance(40);
        let machine = &mut self.machines[machine_index];
        let Some(grantor) = machine.grantor.as_mut() else { return };
        machine.appended = self.log.len();
        let latest_membership_index = apply(&self.log, &self.configs).membership_index;
        if !ignores_membership {
            grantor.membership_appended(self.configs[latest_membership_index].id);
        }
        let applicable_len = self.committed.min(machine.appended);
        if is_lagging || applicable_len <= machine.applied {
            return;
        }
        machine.applied = applicable_len;
        let AppliedLog { lease, membership_index, .. } =
            apply(&self.log[..applicable_len], &self.configs);
        grantor.lease_applied(NODE, lease);
        if !ignores_membership {
            let applied_at_ms = if skips_wait { 0 } else { machine.clock.at(self.now_ms) };
            grantor.membership_applied(self.configs[membership_index].clone(), applied_at_ms);
        }
        if self.random.chance(20) {
            machine.snapshot = applicable_len;
        }
    }

    /// Acts as the leader: sends the node its lease, proposes, and requests promises.
    fn lead(&mut self) {
        let AppliedLog { lease, lost_lease, .. } =
            apply(&self.log[..self.committed], &self.configs);
        // The leader's link to the first machine also stands for its link to the node.
        let is_node_reachable = !self.phase.leader[0];
        if lost_lease.is_none() && lease > self.holder.lease() && is_node_reachable {
            self.holder.succeed(lease, LeaseTimes::DEFAULT);
            self.received_acks.switch_lease();
            self.summary.lifted = true;
        }
        let latest_membership =
            self.configs[apply(&self.log, &self.configs).membership_index].clone();
        let new_vote = LossVote::new(NODE, lease, latest_membership.clone());
        let should_restart_vote = self.random.chance(1);
        if should_restart_vote || !self.vote.is_on(NODE, lease, latest_membership.id) {
            self.vote = new_vote;
        }
        let has_uncommitted_outcome =
            self.log[self.committed..].iter().any(|entry| *entry != Entry::Change);
        if lost_lease.is_none() && !has_uncommitted_outcome {
            match self.vote.outcome() {
                Outcome::Open => {}
                Outcome::Lost(mark_lost) => self.log.push(Entry::Lost(mark_lost)),
                Outcome::Lift(lift) => self.log.push(Entry::Lift(lift)),
            }
        }
        for machine_index in 0..MACHINES {
            if !self.phase.leader[machine_index] {
                self.ask(machine_index, lease);
            }
        }
    }

    fn ask(&mut self, machine_index: usize, lease: LeaseId) {
        let machine = &mut self.machines[machine_index];
        let now_ms = machine.clock.at(self.now_ms);
        let Some(grantor) = machine.grantor.as_mut() else { return };
        let grantor_before_request = grantor.clone();
        let start_count = machine.generation;
        let response = grantor.ask(NODE, lease, now_ms);
        let reply = match response {
            Judgement::Persist(pending_promise) if self.is(Weakening::NoPromise) => {
                // Send the promise, but reset the grantor, so that it keeps acknowledging renewals.
                let promise = grantor_before_request.clone().confirm(pending_promise);
                self.machines[machine_index].grantor = Some(grantor_before_request);
                Event::Promised(promise)
            }
            Judgement::Persist(pending_promise) => {
                let sync_duration_ms = 1 + self.random.below(30);
                let synced = Event::Synced { machine_index, start_count, pending_promise };
                self.schedule(sync_duration_ms, synced);
                return;
            }
            Judgement::Promised(promise) => Event::Promised(promise),
            Judgement::Heard { silent_ms: heartbeat_age_ms, .. } => {
                Event::Heard { machine_index, heartbeat_age_ms }
            }
            Judgement::Pending | Judgement::OtherLease { .. } => return,
        };
        let is_partitioned = false;
        if let Some(delay_ms) = self.network_delay(is_partitioned) {
            self.schedule(delay_ms, reply);
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Renewal { machine_index, renewal } => self.answer(machine_index, &renewal),
            Event::Ack(mut ack) => {
                let now_ms = self.clock.at(self.now_ms);
                if self.is(Weakening::TimeAtReply) {
                    ack.sent_ms = self.holder.renewal(now_ms).sent_ms;
                }
                if self.is(Weakening::OneAck) {
                    let id = MembershipId(LogIndex(100 + ack.member.0));
                    ack.membership = Membership::of(id, [ack.member]);
                }
                if self.holder.on_ack(&ack, now_ms) {
                    self.summary.grown |= self.received_acks.record_ack(&ack);
                }
            }
            Event::Synced { machine_index, start_count, pending_promise } => {
                let machine = &mut self.machines[machine_index];
                let has_crashed = machine.generation != start_count || machine.grantor.is_none();
                // A write that is in progress during a crash may or may not reach the disk.
                if has_crashed && self.random.chance(50) {
                    return;
                }
                machine.records.insert(pending_promise.record());
                let Some(grantor) = machine.grantor.as_mut().filter(|_| !has_crashed) else {
                    return;
                };
                let promise = grantor.confirm(pending_promise);
                if let Some(delay_ms) = self.network_delay(self.phase.leader[machine_index]) {
                    self.schedule(delay_ms, Event::Promised(promise));
                }
                // Correlate the faults: a crash right after a promise is the most likely to expose
                // a bug.
                if self.restarts_left > 0 && self.random.chance(20) {
                    self.crash(machine_index);
                }
            }
            Event::Promised(mut promise) => {
                if self.is(Weakening::MembershipIgnored) {
                    promise.membership =
                        self.configs[apply(&self.log, &self.configs).membership_index].id;
                }
                self.vote.on_promise(&promise);
            }
            Event::Heard { machine_index, heartbeat_age_ms } => {
                self.vote.on_heard(MemberId(machine_index as u64), heartbeat_age_ms);
            }
            Event::Up { machine_index } => self.start(machine_index),
        }
    }

    fn answer(&mut self, machine_index: usize, renewal: &Renewal) {
        let machine = &mut self.machines[machine_index];
        let now_ms = machine.clock.at(self.now_ms);
        let Some(grantor) = machine.grantor.as_mut() else { return };
        let Ok(ack) = grantor.on_renewal(renewal, now_ms) else { return };
        if let Some(delay_ms) = self.network_delay(self.phase.from_member[machine_index]) {
            self.schedule(delay_ms, Event::Ack(ack));
        }
    }
}
