//! The model's parameters, and the construction of the real automata from a model state.
//!
//! Real time advances in steps of [`STEP_MS`]. A state holds ages in steps, capped at
//! [`World::expired_age`], at which all waits and leases have expired. The real [`LeaseGrantor`]
//! and [`LeaseHolder`] are rebuilt from a state through their public functions, by replaying the
//! events at those ages. Their decisions determine the next state. Since ages are capped, the
//! number of states is finite although time is not.

use std::collections::BTreeSet;
use yard_common::id::{LeaseId, LogIndex, MemberId, NodeId};
use yard_core::lease::{
    Ack, Deadline, LeaseTimes, Membership, MembershipId, Promise, PromiseRecord, Renewal,
};
use yard_core::lease::{Intent, Judgement, LeaseGrantor, LeaseHolder, LossVote};

pub(crate) const STEP_MS: u64 = 2_000;
pub(crate) const MEMBERS: usize = 3;
/// The maximum number of memberships: old, joint and new.
pub(crate) const CONFIGS: usize = 3;
const NODE: NodeId = NodeId(7);
/// The step that is "now" whenever an automaton is built.
const NOW: u64 = 100;

/// A deliberately unsafe variant of a rule. The model produces it by altering the automata's
/// inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weakening {
    /// The holder counts the lease from the arrival of the ack.
    TimeAtReply,
    /// The holder accepts one ack in place of a majority.
    OneAck,
    /// A restarted member skips the wait after its start.
    NoRestartWait,
    /// A restarted member loses its promises.
    PromiseForgotten,
    /// Members report a promise, but keep acknowledging renewals.
    NoPromise,
    /// The members and the holder ignore membership changes.
    MembershipIgnored,
    /// A member does not wait after a change of the membership.
    NoMembershipWait,
    /// A member answers under a membership that it has only appended.
    AnswersUnapplied,
    /// Members wait only 98% of the lease duration.
    ShortWait,
}

/// How acks are delivered to the holder. An ack can only extend the holder's deadline, so immediate
/// delivery of all acks hides no violation. It shrinks the state space, which allows more events of
/// other kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Acks {
    Immediate,
    ImmediateOrLost,
    DelayedOrLost,
}

/// The state of one member: its process, its disk and its messages in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemberState {
    /// The ages of its last ack, of its start, and of the application of its membership.
    pub(crate) answered: u8,
    pub(crate) started: u8,
    pub(crate) settled: u8,
    /// The highest lease that it promised not to renew (0: none), the highest such promise on disk,
    /// and the membership under which it made the promise that is not yet on disk.
    pub(crate) promised: u8,
    pub(crate) promised_on_disk: u8,
    pub(crate) pending_config: u8,
    /// Memberships under which the leader has its promise of the current lease, as bits.
    pub(crate) votes_received: u8,
    /// Per membership, the age of the newest renewal whose ack the holder has received.
    pub(crate) acked_age: [u8; CONFIGS],
    /// The age of the renewal whose ack is in flight.
    pub(crate) ack_in_flight: u8,
    /// The numbers of log entries that it has appended and applied.
    pub(crate) appended: u8,
    pub(crate) applied: u8,
}

/// An entry of the replicated log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    /// The next membership.
    Change,
    /// `Lift` of the lease that is current there.
    Lift,
    /// `Lost` of the lease that is current there, voted under the membership of this number.
    Lost(u8),
}

/// The result of applying a prefix of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Applied {
    pub(crate) lease: LeaseId,
    pub(crate) config: u8,
    /// The lease that was lost, if one was.
    pub(crate) lost: Option<LeaseId>,
}

/// The parameters of one exploration.
#[derive(Clone, Debug)]
pub(crate) struct World {
    pub(crate) name: &'static str,
    /// The lease duration in steps.
    pub(crate) lease_steps: u64,
    /// The memberships in the order in which the log goes through them.
    pub(crate) configs: Vec<Membership>,
    /// Clock drift, in milliseconds per [`STEP_MS`].
    pub(crate) holder_drift_ms: i64,
    pub(crate) member_drift_ms: i64,
    pub(crate) crashes: bool,
    pub(crate) lifts: u8,
    pub(crate) acks: Acks,
    /// Whether disk writes complete, and members apply committed entries, immediately.
    pub(crate) instant_disks: bool,
    /// The number of leading members that have the same role in every membership.
    pub(crate) symmetric_members: usize,
    pub(crate) weakening: Option<Weakening>,
}

pub(crate) fn membership(index: u64, voters: &[u64], joint: Option<&[u64]>) -> Membership {
    let set = |ids: &[u64]| -> BTreeSet<MemberId> { ids.iter().copied().map(MemberId).collect() };
    Membership { id: MembershipId(LogIndex(index)), voters: set(voters), joint: joint.map(set) }
}

impl World {
    /// The age at which all waits and leases have expired.
    pub(crate) fn expired_age(&self) -> u8 {
        self.lease_steps as u8 + 1
    }

    /// Whether the member ever votes.
    pub(crate) fn takes_part(&self, member: u8) -> bool {
        self.configs.iter().any(|config| config.is_voter(MemberId(u64::from(member) + 1)))
    }

    pub(crate) fn is(&self, weakening: Weakening) -> bool {
        self.weakening == Some(weakening)
    }

    /// The age that a member assigns to a membership that it has just applied.
    pub(crate) fn age_of_new_membership(&self) -> u8 {
        let no_wait = self.is(Weakening::NoMembershipWait) || self.is(Weakening::MembershipIgnored);
        if no_wait { self.expired_age() } else { 0 }
    }

    fn times(&self) -> LeaseTimes {
        let lease_ms = self.lease_steps * STEP_MS;
        LeaseTimes::new(lease_ms, lease_ms / 6, 200).unwrap()
    }

    /// The lease times that the members use.
    fn member_times(&self) -> LeaseTimes {
        if !self.is(Weakening::ShortWait) {
            return self.times();
        }
        let wait_ms = self.lease_steps * STEP_MS * 98 / 100;
        let short = (1..wait_ms).rev().find_map(|lease_ms| {
            let times = LeaseTimes::new(lease_ms, lease_ms / 6, 1).ok()?;
            (times.promise_wait_ms() == wait_ms).then_some(times)
        });
        short.unwrap()
    }

    fn clock_ms(drift_ms: i64, age: u8) -> u64 {
        (NOW - u64::from(age)) * (STEP_MS.checked_add_signed(drift_ms).unwrap())
    }

    fn member_ms(&self, age: u8) -> u64 {
        Self::clock_ms(self.member_drift_ms, age)
    }

    fn holder_ms(&self, age: u8) -> u64 {
        Self::clock_ms(self.holder_drift_ms, age)
    }

    /// Applies a log, or the first part of one.
    pub(crate) fn apply(&self, log: &[Entry]) -> Applied {
        let mut applied = Applied { lease: LeaseId(1), config: 0, lost: None };
        for entry in log {
            match entry {
                Entry::Change => applied.config += 1,
                Entry::Lift => {
                    let lift = yard_core::lease::Lift { node: NODE, lease: applied.lease };
                    applied.lease = lift.next_lease(applied.lease).unwrap();
                }
                Entry::Lost(config) => {
                    let voted = self.configs[usize::from(*config)].id;
                    let lost = yard_core::lease::Lost {
                        node: NODE,
                        lease: applied.lease,
                        membership: voted,
                    };
                    let in_force = self.configs[usize::from(applied.config)].id;
                    if let Some(next) = lost.next_lease(applied.lease, in_force) {
                        applied.lost = Some(applied.lease);
                        applied.lease = next;
                    }
                }
            }
        }
        applied
    }

    /// Rebuilds the member's automaton. Also returns its promise if that is not yet on disk.
    pub(crate) fn grantor(
        &self,
        member_state: &MemberState,
        log: &[Entry],
    ) -> (LeaseGrantor, Option<Intent>) {
        let applied = self.apply(&log[..usize::from(member_state.applied)]);
        let appended = self.apply(&log[..usize::from(member_state.appended)]).config;
        let (config, latest) = match self.weakening {
            Some(Weakening::MembershipIgnored) => (0, 0),
            Some(Weakening::AnswersUnapplied) => (appended, appended),
            Some(_) | None => (applied.config, appended),
        };
        let pending = (member_state.promised > member_state.promised_on_disk)
            .then_some(LeaseId(member_state.promised.into()));
        let first = match pending {
            Some(_) => member_state.pending_config,
            None if member_state.settled < member_state.started => 0,
            None => config,
        };
        let first = self.configs[usize::from(first)].clone();
        let started_ms = self.member_ms(member_state.started);
        let mut grantor = LeaseGrantor::new(MemberId(1), first, self.member_times(), started_ms);
        if pending.is_none_or(|lease| lease == applied.lease) {
            self.replay_lease(&mut grantor, member_state, applied.lease);
        }
        if member_state.promised_on_disk > 0 {
            let lease = LeaseId(member_state.promised_on_disk.into());
            grantor.restore([PromiseRecord { node: NODE, lease }]);
        }
        let intent = pending.map(|lease| {
            grantor.lease_applied(NODE, lease);
            // Use a much later time: the intent exists, so the member's wait had elapsed.
            match grantor.ask(NODE, lease, 2 * self.member_ms(0)) {
                Judgement::Persist(intent) => intent,
                other => panic!("no intent in {member_state:?}: {other:?}"),
            }
        });
        if pending.is_some_and(|lease| lease != applied.lease) {
            self.replay_lease(&mut grantor, member_state, applied.lease);
        }
        let settled_ms = self.member_ms(member_state.settled);
        grantor.membership_applied(self.configs[usize::from(config)].clone(), settled_ms);
        grantor.membership_appended(self.configs[usize::from(latest)].id);
        (grantor, intent)
    }

    /// Replays the application of the lease, and the last ack if it is recent.
    fn replay_lease(&self, grantor: &mut LeaseGrantor, member_state: &MemberState, lease: LeaseId) {
        grantor.lease_applied(NODE, lease);
        if member_state.answered < self.expired_age() {
            let renewal = self.renewal(lease, member_state.answered);
            let ack = grantor.on_renewal(&renewal, self.member_ms(member_state.answered));
            assert!(ack.is_ok(), "{ack:?} in {member_state:?}");
        }
    }

    /// A renewal as it was sent at this age.
    pub(crate) fn renewal(&self, lease: LeaseId, age: u8) -> Renewal {
        let lease_ms = self.member_times().lease_ms();
        Renewal { node: NODE, lease, sent_ms: self.holder_ms(age), lease_ms }
    }

    /// Delivers a renewal to the member. Returns the index of the membership in its ack, if any.
    pub(crate) fn answer(
        &self,
        member_state: &MemberState,
        log: &[Entry],
        lease: u64,
        age: u8,
    ) -> Option<u8> {
        let (mut grantor, _) = self.grantor(member_state, log);
        let renewal = self.renewal(LeaseId(lease), age);
        let ack = grantor.on_renewal(&renewal, self.member_ms(0)).ok()?;
        assert_eq!(ack.sent_ms, renewal.sent_ms);
        self.configs.iter().position(|config| *config == ack.membership).map(|index| index as u8)
    }

    /// Requests a promise from the member. Returns `Ok` if the promise is on disk, `Err(true)` if
    /// it must be written first, and `Err(false)` otherwise.
    pub(crate) fn ask(
        &self,
        member_state: &MemberState,
        log: &[Entry],
        lease: LeaseId,
    ) -> Result<Promise, bool> {
        let (mut grantor, _) = self.grantor(member_state, log);
        match grantor.ask(NODE, lease, self.member_ms(0)) {
            Judgement::Promised(promise) => Ok(promise),
            Judgement::Persist(_) => Err(true),
            Judgement::Pending | Judgement::Heard { .. } | Judgement::OtherLease { .. } => {
                Err(false)
            }
        }
    }

    /// The number of the membership that a promise names.
    pub(crate) fn config_of(&self, promise: &Promise) -> u8 {
        let index = self.configs.iter().position(|config| config.id == promise.membership);
        index.unwrap() as u8
    }

    /// The leader's vote under one membership.
    pub(crate) fn vote(
        &self,
        members: &[MemberState; MEMBERS],
        lease: LeaseId,
        config: u8,
    ) -> LossVote {
        let membership = self.configs[usize::from(config)].clone();
        let id = membership.id;
        let mut vote = LossVote::new(NODE, lease, membership);
        for (index, member_state) in members.iter().enumerate() {
            let member = MemberId(index as u64 + 1);
            if member_state.votes_received & (1 << config) != 0 {
                vote.on_promise(&Promise { member, node: NODE, lease, membership: id });
            } else {
                vote.on_heard(member, 0);
            }
        }
        vote
    }

    /// Rebuilds the node's automaton. `floor` is the age of the renewal that a majority had
    /// acknowledged when the node switched from lease 1 to lease 2.
    pub(crate) fn holder(
        &self,
        members: &[MemberState; MEMBERS],
        lease: u8,
        floor: u8,
    ) -> LeaseHolder {
        let mut holder = LeaseHolder::new(NODE, LeaseId(1), self.times());
        if lease > 1 {
            if floor < self.expired_age() {
                let sent_ms = holder.renewal(self.holder_ms(floor)).sent_ms;
                for member in 1..=MEMBERS as u64 {
                    let ack = self.ack(member, 1, sent_ms, 0);
                    holder.on_ack(&ack, sent_ms);
                }
            }
            holder.succeed(LeaseId(u64::from(lease)), self.times());
        }
        for age in (0..self.expired_age()).rev() {
            let sent_ms = holder.renewal(self.holder_ms(age)).sent_ms;
            for (index, member_state) in members.iter().enumerate() {
                for config in 0..CONFIGS {
                    if member_state.acked_age[config] == age {
                        let ack = self.ack(index as u64 + 1, u64::from(lease), sent_ms, config);
                        // Deliver it at its send time: at the current time, an older ack would be
                        // too late.
                        let votes = ack.membership.is_voter(ack.member);
                        assert_eq!(holder.on_ack(&ack, sent_ms), votes, "{ack:?}");
                    }
                }
            }
        }
        holder
    }

    fn ack(&self, member: u64, lease: u64, sent_ms: u64, config: usize) -> Ack {
        let membership = if self.is(Weakening::OneAck) {
            membership(100 + member, &[member], None)
        } else {
            self.configs[config].clone()
        };
        Ack { member: MemberId(member), node: NODE, lease: LeaseId(lease), sent_ms, membership }
    }

    /// Whether the holder may act on its lease now.
    pub(crate) fn held(&self, holder: &LeaseHolder) -> bool {
        holder.may_start(self.holder_ms(0))
    }

    /// Whether all processes under the lease are dead: the deadline and the kill time have passed.
    pub(crate) fn killed(&self, holder: &LeaseHolder) -> bool {
        let deadline_ms = holder.deadline_ms(Deadline::Strict);
        deadline_ms.is_none_or(|ms| self.holder_ms(0) >= ms + 200)
    }

    /// The age of the renewal from which the holder counts, capped at [`World::expired_age`].
    pub(crate) fn held_age(&self, holder: &LeaseHolder) -> u8 {
        let sent_ms = holder.deadline_ms(Deadline::Strict).map(|ms| ms - self.times().lease_ms());
        (0..self.expired_age())
            .find(|&age| sent_ms == Some(self.holder_ms(age)))
            .unwrap_or(self.expired_age())
    }
}
