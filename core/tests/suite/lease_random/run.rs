//! One random schedule: a node, up to five members, a leader, and the links between them.
//!
//! Links fail for whole phases, separately in each direction, since independent short failures
//! rarely cause a violation. The automata persist through the schedule, as in their processes. The
//! log and the leader are abstract: there is one log, which each member follows at its own pace.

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
const KILL_MS: u64 = 200;
const RUN_MS: u64 = 24_000;
const TICK_MS: u64 = 50;
/// How long the node is watched after it was lost.
const WATCH_MS: u64 = 4_000;

/// A rule that is weaker than the real one; see the model check for each.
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

#[derive(Clone, Copy, PartialEq, Eq)]
enum Entry {
    Change,
    Lift(Lift),
    Lost(Lost),
}

enum Event {
    Renewal(usize, Renewal),
    Ack(Ack),
    Synced(usize, u32, Intent),
    Promised(Promise),
    Heard(usize, u64),
    Up(usize),
}

/// A member: its process while it is up, and its disk.
struct Machine {
    clock: Clock,
    grantor: Option<LeaseGrantor>,
    /// The number of times that the process has started.
    generation: u32,
    records: BTreeSet<PromiseRecord>,
    appended: usize,
    applied: usize,
    snapshot: usize,
}

/// What happened in a run.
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

pub(crate) struct Run {
    random: Random,
    weakening: Option<Weakening>,
    now_ms: u64,
    events: BTreeMap<(u64, u64), Event>,
    sequence: u64,
    clock: Clock,
    holder: LeaseHolder,
    received_acks: ReceivedAcks,
    machines: Vec<Machine>,
    phase: Phase,
    configs: Vec<Membership>,
    log: Vec<Entry>,
    committed: usize,
    vote: LossVote,
    restarts_left: u64,
    changes_left: u64,
    lost: Option<(LeaseId, u64)>,
    summary: Summary,
}

/// Applies a log prefix. Returns the lease, the membership's index, and the first lost lease.
fn apply(log: &[Entry], configs: &[Membership]) -> (LeaseId, usize, Option<LeaseId>) {
    let mut lease = LeaseId(1);
    let mut config = 0;
    let mut lost_lease = None;
    for entry in log {
        let next = match entry {
            Entry::Change => {
                config += 1;
                None
            }
            Entry::Lift(lift) => lift.next_lease(lease),
            Entry::Lost(lost) => {
                let next = lost.next_lease(lease, configs[config].id);
                lost_lease = lost_lease.or(next.map(|_| lease));
                next
            }
        };
        lease = next.unwrap_or(lease);
    }
    (lease, config, lost_lease)
}

impl Run {
    pub(crate) fn new(seed: u64, weakening: Option<Weakening>) -> Run {
        let mut random = Random(seed);
        let first = match random.below(4) {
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
            vote: LossVote::new(NODE, LeaseId(1), first.clone()),
            configs: vec![first],
            log: Vec::new(),
            committed: 0,
            restarts_left: random.below(6),
            changes_left: random.below(3),
            lost: None,
            summary: Summary::default(),
            random,
        };
        for index in 0..MACHINES {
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
            run.start(index);
        }
        run
    }

    /// Runs the schedule to its end, or to the first violation.
    pub(crate) fn play(mut self) -> Summary {
        while self.now_ms < RUN_MS && !self.summary.violation {
            if self.now_ms.is_multiple_of(TICK_MS) {
                self.tick();
            }
            while let Some(first) = self.events.first_entry() {
                if first.key().0 > self.now_ms {
                    break;
                }
                let event = first.remove();
                self.handle(event);
            }
            self.check();
            if self.lost.is_some_and(|(_, at_ms)| self.now_ms > at_ms + WATCH_MS) {
                break;
            }
            let tick_ms = (self.now_ms / TICK_MS + 1) * TICK_MS;
            let event_ms = self.events.first_key_value().map_or(u64::MAX, |(key, _)| key.0);
            self.now_ms = tick_ms.min(event_ms.max(self.now_ms + 1));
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

    /// A delay on the network, or none if the message is lost.
    fn network_delay(&mut self, is_partitioned: bool) -> Option<u64> {
        let lost = is_partitioned || self.random.chance(self.phase.loss_percent);
        (!lost).then(|| 1 + self.random.below(self.phase.delay_ms))
    }

    /// The lease times that the members use.
    fn member_times(&self) -> LeaseTimes {
        if self.is(Weakening::ShortWait) {
            // 2,930 + 9 + 1 is 98% of the lease duration.
            return LeaseTimes::new(2_930, 500, 1).unwrap();
        }
        LeaseTimes::new(3_000, 500, KILL_MS).unwrap()
    }

    /// Checks that the holder's ranks are dead when its lease is lost, and that it never holds that
    /// lease again.
    fn check(&mut self) {
        let now_ms = self.clock.at(self.now_ms);
        let fenced_ms = self.holder.deadline_ms(Deadline::Fenced);
        self.summary.late |= fenced_ms > Some(self.received_acks.latest_kill_ms(now_ms));
        if self.holder.may_start(now_ms) {
            self.summary.held = true;
            self.summary.held_after_fault |= self.summary.restarts + self.summary.changes > 0
                && self.holder.deadline_ms(Deadline::Strict) > Some(now_ms + 2_000);
        }
        let Some((lease, at_ms)) = self.lost else { return };
        if self.holder.lease() > lease {
            return;
        }
        let dead_ms = self.clock.at(at_ms.saturating_sub(KILL_MS));
        let deadline_ms = self.holder.deadline_ms(Deadline::Strict);
        self.summary.violation |= deadline_ms > Some(dead_ms);
    }

    fn tick(&mut self) {
        if self.now_ms >= self.phase.until_ms {
            self.phase = Phase::random(&mut self.random, self.now_ms);
        }
        if self.now_ms.is_multiple_of(500) {
            self.renew();
        }
        if self.restarts_left > 0 && self.random.chance(1) {
            let index = self.random.below(MACHINES as u64) as usize;
            self.crash(index);
        }
        if self.changes_left > 0 && self.random.chance(1) {
            self.start_change();
        }
        self.replicate();
        if self.now_ms.is_multiple_of(100) {
            self.lead();
        }
    }

    fn renew(&mut self) {
        let mut renewal = self.holder.renewal(self.clock.at(self.now_ms));
        renewal.lease_ms = self.member_times().lease_ms();
        for index in 0..MACHINES {
            let copies = if self.random.chance(5) { 2 } else { 1 };
            for _ in 0..copies {
                if let Some(delay_ms) = self.network_delay(self.phase.to_member[index]) {
                    self.schedule(delay_ms, Event::Renewal(index, renewal));
                }
            }
        }
    }

    fn crash(&mut self, index: usize) {
        if self.machines[index].grantor.take().is_some() {
            self.restarts_left -= 1;
            self.summary.restarts += 1;
            let down_ms = self.random.pick(&[1, 100, 1_000, 3_000]);
            self.schedule(down_ms, Event::Up(index));
        }
    }

    /// Starts a member's process from its disk.
    fn start(&mut self, index: usize) {
        let times = self.member_times();
        let ignored = self.is(Weakening::MembershipIgnored);
        let machine = &self.machines[index];
        let mut now_ms = machine.clock.at(self.now_ms);
        if self.is(Weakening::NoRestartWait) && machine.generation > 0 {
            now_ms -= BOOT_MS / 2;
        }
        let (lease, config, _) = apply(&self.log[..machine.snapshot], &self.configs);
        let latest = apply(&self.log[..machine.appended], &self.configs).1;
        let membership = self.configs[if ignored { 0 } else { config }].clone();
        let mut grantor = LeaseGrantor::new(MemberId(index as u64), membership, times, now_ms);
        if !self.is(Weakening::PromiseForgotten) {
            grantor.restore(machine.records.iter().copied());
        }
        grantor.lease_applied(NODE, lease);
        if !ignored {
            grantor.membership_appended(self.configs[latest].id);
        }
        let machine = &mut self.machines[index];
        machine.grantor = Some(grantor);
        machine.generation += 1;
        machine.applied = machine.snapshot;
    }

    /// Starts a change to a random set of members.
    fn start_change(&mut self) {
        let latest = apply(&self.log, &self.configs).1;
        if latest + 1 != self.configs.len() || self.configs[latest].joint.is_some() {
            return;
        }
        let all_members: BTreeSet<_> = (0..MACHINES as u64).map(MemberId).collect();
        let mut wanted = all_members.clone();
        wanted.retain(|_| self.random.chance(50));
        if wanted.is_empty() {
            wanted = all_members;
        }
        self.changes_left -= 1;
        self.summary.changes += 1;
        let id_at = |offset: usize| MembershipId(LogIndex(latest as u64 + offset as u64));
        let voters = self.configs[latest].voters.clone();
        let joint = Membership { id: id_at(1), voters, joint: Some(wanted.clone()) };
        self.configs.extend([joint, Membership { id: id_at(2), voters: wanted, joint: None }]);
        self.log.push(Entry::Change);
    }

    /// Members append and apply, and the leader commits.
    fn replicate(&mut self) {
        for index in 0..MACHINES {
            let reachable = !self.phase.leader[index] && self.machines[index].grantor.is_some();
            if reachable && self.random.chance(60) {
                self.append(index);
            }
        }
        let latest = apply(&self.log, &self.configs).1;
        let machines = &self.machines;
        while self.committed < self.log.len()
            && self.configs[latest]
                .is_majority(|member| machines[member.0 as usize].appended > self.committed)
        {
            self.committed += 1;
        }
        let (_, config, lost) = apply(&self.log[..self.committed], &self.configs);
        if let (Some(lease), None) = (lost, self.lost) {
            self.lost = Some((lease, self.now_ms));
            self.summary.lost = true;
        }
        if self.configs[config].joint.is_some() && config == latest {
            self.log.push(Entry::Change);
        }
    }

    fn append(&mut self, index: usize) {
        let no_wait = self.is(Weakening::NoMembershipWait);
        let ignored = self.is(Weakening::MembershipIgnored);
        let lag = self.random.chance(40);
        let machine = &mut self.machines[index];
        let Some(grantor) = machine.grantor.as_mut() else { return };
        machine.appended = self.log.len();
        let latest = apply(&self.log, &self.configs).1;
        if !ignored {
            grantor.membership_appended(self.configs[latest].id);
        }
        let applicable = self.committed.min(machine.appended);
        if lag || applicable <= machine.applied {
            return;
        }
        machine.applied = applicable;
        let (lease, config, _) = apply(&self.log[..applicable], &self.configs);
        grantor.lease_applied(NODE, lease);
        if !ignored {
            let now_ms = if no_wait { 0 } else { machine.clock.at(self.now_ms) };
            grantor.membership_applied(self.configs[config].clone(), now_ms);
        }
        if self.random.chance(20) {
            machine.snapshot = applicable;
        }
    }

    /// Acts as the leader: sends the node its lease, proposes, and requests promises.
    fn lead(&mut self) {
        let (lease, _, lost) = apply(&self.log[..self.committed], &self.configs);
        if lost.is_none() && lease > self.holder.lease() && !self.phase.leader[0] {
            self.holder.succeed(lease, LeaseTimes::DEFAULT);
            self.received_acks.switch_lease();
            self.summary.lifted = true;
        }
        let latest = self.configs[apply(&self.log, &self.configs).1].clone();
        let wanted = LossVote::new(NODE, lease, latest.clone());
        let restart_vote = self.random.chance(1);
        if restart_vote || !self.vote.is_on(NODE, lease, latest.id) {
            self.vote = wanted;
        }
        let busy = self.log[self.committed..].iter().any(|entry| *entry != Entry::Change);
        if lost.is_none() && !busy {
            match self.vote.outcome() {
                Outcome::Open => {}
                Outcome::Lost(lost) => self.log.push(Entry::Lost(lost)),
                Outcome::Lift(lift) => self.log.push(Entry::Lift(lift)),
            }
        }
        for index in 0..MACHINES {
            if !self.phase.leader[index] {
                self.ask(index, lease);
            }
        }
    }

    fn ask(&mut self, index: usize, lease: LeaseId) {
        let machine = &mut self.machines[index];
        let now_ms = machine.clock.at(self.now_ms);
        let Some(grantor) = machine.grantor.as_mut() else { return };
        let before = grantor.clone();
        let generation = machine.generation;
        let judgement = grantor.ask(NODE, lease, now_ms);
        let reply = match judgement {
            Judgement::Persist(intent) if self.is(Weakening::NoPromise) => {
                let promise = before.clone().confirm(intent);
                self.machines[index].grantor = Some(before);
                Event::Promised(promise)
            }
            Judgement::Persist(intent) => {
                let disk_ms = 1 + self.random.below(30);
                self.schedule(disk_ms, Event::Synced(index, generation, intent));
                return;
            }
            Judgement::Promised(promise) => Event::Promised(promise),
            Judgement::Heard { silent_ms, .. } => Event::Heard(index, silent_ms),
            Judgement::Pending | Judgement::OtherLease { .. } => return,
        };
        if let Some(delay_ms) = self.network_delay(false) {
            self.schedule(delay_ms, reply);
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Renewal(index, renewal) => self.answer(index, &renewal),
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
            Event::Synced(index, generation, intent) => {
                let machine = &mut self.machines[index];
                let died = machine.generation != generation || machine.grantor.is_none();
                // A write under way when the process dies may or may not be on disk.
                if died && self.random.chance(50) {
                    return;
                }
                machine.records.insert(intent.record());
                let Some(grantor) = machine.grantor.as_mut().filter(|_| !died) else { return };
                let promise = grantor.confirm(intent);
                if let Some(delay_ms) = self.network_delay(self.phase.leader[index]) {
                    self.schedule(delay_ms, Event::Promised(promise));
                }
                // Correlate the faults: a crash right after a promise is the most likely to expose
                // a bug.
                if self.restarts_left > 0 && self.random.chance(20) {
                    self.crash(index);
                }
            }
            Event::Promised(mut promise) => {
                if self.is(Weakening::MembershipIgnored) {
                    promise.membership = self.configs[apply(&self.log, &self.configs).1].id;
                }
                self.vote.on_promise(&promise);
            }
            Event::Heard(index, silent_ms) => self.vote.on_heard(MemberId(index as u64), silent_ms),
            Event::Up(index) => self.start(index),
        }
    }

    fn answer(&mut self, index: usize, renewal: &Renewal) {
        let machine = &mut self.machines[index];
        let now_ms = machine.clock.at(self.now_ms);
        let Some(grantor) = machine.grantor.as_mut() else { return };
        let Ok(ack) = grantor.on_renewal(renewal, now_ms) else { return };
        if let Some(delay_ms) = self.network_delay(self.phase.from_member[index]) {
            self.schedule(delay_ms, Event::Ack(ack));
        }
    }
}
