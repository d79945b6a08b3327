//! The model's parameters, and the construction of the real automata from a model state.
//!
//! Real time advances in steps of [`STEP_MS`]. A state holds *ages*: the number of steps since an
//! event, capped at [`World::expired_age`], at which all waits and leases have expired. The real
//! [`LeaseGrantor`] and [`LeaseHolder`] are rebuilt from a state through their public functions, by
//! replaying the events at those ages. Their decisions determine the next state. Since ages are
//! capped, the number of states is finite although time is not.
//!
//! A *member* is a coordinator, as in Raft. The *holder* is the node that holds the lease.

use super::decision_cache::ModelPromiseReply;
use std::collections::BTreeSet;
use yard_common::id::{LeaseId, LogIndex, MemberId, NodeId};
use yard_core::lease::{
    DeadlineKind, LeaseTimes, Membership, MembershipId, Promise, PromiseRecord, Renewal, RenewalAck,
};
use yard_core::lease::{LeaseGrantor, LeaseHolder, LossVote, PendingPromise, PromiseResponse};

pub(crate) const STEP_MS: u64 = 2_000;
pub(crate) const MEMBER_COUNT: usize = 3;
/// The maximum number of memberships: old, joint and new.
pub(crate) const MEMBERSHIPS_MAX: usize = 3;
const NODE: NodeId = NodeId(7);
/// The number of the step that stands for the current time whenever an automaton is built.
const CURRENT_STEP: u64 = 100;
/// The age of an event that happens now.
const AGE_NOW: u8 = 0;
/// How long after a deadline a kill may take to reach the last process.
const KILL_DURATION_MS: u64 = 200;

/// A deliberately unsafe variant of a rule. The model produces it by altering the automata's
/// inputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Weakening {
    /// The holder counts the lease from the arrival of the ack, not from the sending of the
    /// renewal.
    LeaseStartsAtAckArrival,
    /// The holder accepts one ack in place of a majority.
    OneAckSuffices,
    /// A restarted member does not wait before it promises.
    NoRestartWait,
    /// A restarted member loses its promises.
    PromiseLostOnRestart,
    /// Members report a promise, but keep acknowledging renewals.
    RenewalDespitePromise,
    /// The members and the holder ignore membership changes.
    MembershipIgnored,
    /// A member does not wait after a membership change before it promises.
    NoMembershipWait,
    /// A member acknowledges renewals under a membership that it has appended but not applied.
    AcksUnderUnappliedMembership,
    /// Members wait only 98% of the lease duration before they promise not to renew the lease.
    ShortWaitBeforePromise,
}

/// How acks are delivered to the holder. An ack can only extend the holder's deadline, so immediate
/// delivery of all acks hides no violation. Immediate delivery also shrinks the state space, so
/// that an exploration can cover more events of other kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckDelivery {
    Immediate,
    ImmediateOrLost,
    DelayedOrLost,
}

/// The state of one member: its process, its disk and its messages in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemberState {
    /// The age of its last ack.
    pub(crate) last_ack_age: u8,
    /// The age of the start of its process.
    pub(crate) process_age: u8,
    /// The number of steps since it applied its current membership.
    pub(crate) membership_age: u8,
    /// The highest lease that it has promised not to renew, or 0 for none.
    pub(crate) promised_lease: u8,
    /// The highest lease whose promise is on its disk, or 0 for none.
    pub(crate) promised_lease_on_disk: u8,
    /// The index of the membership under which it made the promise that is not on disk yet.
    pub(crate) pending_promise_membership_index: u8,
    /// One bit per membership: whether the leader has received this member's promise for the
    /// current lease under that membership.
    pub(crate) delivered_promise_bits: u8,
    /// Per membership, the age of the newest renewal whose ack the holder has received.
    pub(crate) acked_renewal_ages: [u8; MEMBERSHIPS_MAX],
    /// The age of the renewal whose ack is in flight; [`World::expired_age`] if there is none.
    pub(crate) in_flight_ack_age: u8,
    /// The number of log entries that it has appended.
    pub(crate) appended_len: u8,
    /// The number of log entries that it has applied.
    pub(crate) applied_len: u8,
}

/// An entry of the replicated log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    /// Switches to the next membership in `World::memberships`.
    MembershipChange,
    /// Replaces the current lease with a new one. The members' promises not to renew apply only to
    /// the old lease, so this ends them.
    LiftPromises,
    /// Marks the node `Lost` under the lease that is current at this entry. The value is the index
    /// of the membership under which the members promised.
    MarkLost(u8),
}

/// The result of applying a prefix of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AppliedLog {
    pub(crate) lease: LeaseId,
    pub(crate) membership_index: u8,
    /// The lease that was lost, if one was.
    pub(crate) lost_lease: Option<LeaseId>,
}

/// The parameters of one exploration.
#[derive(Clone, Debug)]
pub(crate) struct World {
    pub(crate) name: &'static str,
    /// The lease duration in steps.
    pub(crate) lease_steps: u64,
    /// The memberships in the order in which the log goes through them.
    pub(crate) memberships: Vec<Membership>,
    /// The drift of the node's clock, in milliseconds per [`STEP_MS`].
    pub(crate) holder_drift_ms: i64,
    /// The drift of the members' clocks, in milliseconds per [`STEP_MS`].
    pub(crate) member_drift_ms: i64,
    pub(crate) allows_crashes: bool,
    /// The maximum number of `LiftPromises` entries in the log.
    pub(crate) promise_lifts_max: u8,
    pub(crate) ack_delivery: AckDelivery,
    /// Whether disk writes complete, and members apply committed entries, immediately.
    pub(crate) has_instant_disks: bool,
    /// How many members, counted from the first, have the same role in every membership. States
    /// that differ only in the order of these members are treated as equal.
    pub(crate) symmetric_member_count: usize,
    pub(crate) weakening: Option<Weakening>,
}

/// The membership at `log_index`. With `new_voters`, it is a joint membership (Raft's joint
/// consensus).
pub(crate) fn membership(log_index: u64, voters: &[u64], new_voters: Option<&[u64]>) -> Membership {
    let id_set =
        |ids: &[u64]| -> BTreeSet<MemberId> { ids.iter().copied().map(MemberId).collect() };
    Membership {
        id: MembershipId(LogIndex(log_index)),
        voters: id_set(voters),
        new_voters: new_voters.map(id_set),
    }
}

impl World {
    /// The age at which all waits and leases have expired.
    pub(crate) fn expired_age(&self) -> u8 {
        self.lease_steps as u8 + 1
    }

    /// Whether the member is a voter in any membership.
    pub(crate) fn is_ever_voter(&self, member_index: u8) -> bool {
        let member = MemberId(u64::from(member_index) + 1);
        self.memberships.iter().any(|membership| membership.is_voter(member))
    }

    pub(crate) fn has_weakening(&self, weakening: Weakening) -> bool {
        self.weakening == Some(weakening)
    }

    /// The age that a member assigns to a membership that it has just applied.
    pub(crate) fn age_of_new_membership(&self) -> u8 {
        let skips_wait = self.has_weakening(Weakening::NoMembershipWait)
            || self.has_weakening(Weakening::MembershipIgnored);
        if skips_wait { self.expired_age() } else { 0 }
    }

    /// The lease times that the holder uses.
    fn holder_times(&self) -> LeaseTimes {
        let lease_ms = self.lease_steps * STEP_MS;
        let renew_interval_ms = lease_ms / 6;
        LeaseTimes::new(lease_ms, renew_interval_ms, KILL_DURATION_MS).unwrap()
    }

    /// The lease times that the members use.
    fn member_times(&self) -> LeaseTimes {
        if !self.has_weakening(Weakening::ShortWaitBeforePromise) {
            return self.holder_times();
        }
        let wait_ms = self.lease_steps * STEP_MS * 98 / 100;
        // Find a shorter lease duration for which the real rule yields exactly this wait.
        let kill_duration_ms = 1;
        let shortened_times = (1..wait_ms).rev().find_map(|lease_ms| {
            let times = LeaseTimes::new(lease_ms, lease_ms / 6, kill_duration_ms).ok()?;
            (times.promise_wait_ms() == wait_ms).then_some(times)
        });
        shortened_times.unwrap()
    }

    /// The reading of a clock with this drift per step, `age` steps ago.
    fn clock_reading_ms(drift_ms: i64, age: u8) -> u64 {
        (CURRENT_STEP - u64::from(age)) * (STEP_MS.checked_add_signed(drift_ms).unwrap())
    }

    fn member_clock_ms(&self, age: u8) -> u64 {
        Self::clock_reading_ms(self.member_drift_ms, age)
    }

    fn holder_clock_ms(&self, age: u8) -> u64 {
        Self::clock_reading_ms(self.holder_drift_ms, age)
    }

    /// Applies a log or a log prefix, starting from lease 1 and the first membership.
    pub(crate) fn apply_log(&self, log: &[Entry]) -> AppliedLog {
        let mut applied_log =
            AppliedLog { lease: LeaseId(1), membership_index: 0, lost_lease: None };
        for entry in log {
            match entry {
                Entry::MembershipChange => applied_log.membership_index += 1,
                Entry::LiftPromises => {
                    let lift =
                        yard_core::lease::LiftPromises { node: NODE, lease: applied_log.lease };
                    applied_log.lease = lift.next_lease(applied_log.lease).unwrap();
                }
                Entry::MarkLost(membership_index) => {
                    let voted_membership = self.memberships[usize::from(*membership_index)].id;
                    let mark_lost = yard_core::lease::MarkLost {
                        node: NODE,
                        lease: applied_log.lease,
                        membership: voted_membership,
                    };
                    let current_membership =
                        self.memberships[usize::from(applied_log.membership_index)].id;
                    if let Some(next_lease) =
                        mark_lost.next_lease(applied_log.lease, current_membership)
                    {
                        applied_log.lost_lease = Some(applied_log.lease);
                        applied_log.lease = next_lease;
                    }
                }
            }
        }
        applied_log
    }

    /// Rebuilds the member's automaton. Also returns its promise if that is not yet on disk.
    pub(crate) fn build_grantor(
        &self,
        member_state: &MemberState,
        log: &[Entry],
    ) -> (LeaseGrantor, Option<PendingPromise>) {
        let applied_log = self.apply_log(&log[..usize::from(member_state.applied_len)]);
        let latest_membership_index =
            self.apply_log(&log[..usize::from(member_state.appended_len)]).membership_index;
        // The indexes of the memberships that the grantor sees as applied and as appended.
        let (applied_membership_index, appended_membership_index) = match self.weakening {
            Some(Weakening::MembershipIgnored) => (0, 0),
            Some(Weakening::AcksUnderUnappliedMembership) => {
                (latest_membership_index, latest_membership_index)
            }
            Some(_) | None => (applied_log.membership_index, latest_membership_index),
        };
        let pending_lease = (member_state.promised_lease > member_state.promised_lease_on_disk)
            .then_some(LeaseId(member_state.promised_lease.into()));
        let initial_membership_index = match pending_lease {
            Some(_) => member_state.pending_promise_membership_index,
            // The member applied its current membership after its process had started, so the
            // grantor starts with the first membership.
            None if member_state.membership_age < member_state.process_age => 0,
            None => applied_membership_index,
        };
        let initial_membership = self.memberships[usize::from(initial_membership_index)].clone();
        let started_at_ms = self.member_clock_ms(member_state.process_age);
        let mut grantor =
            LeaseGrantor::new(MemberId(1), initial_membership, self.member_times(), started_at_ms);
        // Replay the events in their original order: a lease and its last ack come before a pending
        // promise for that lease, but after a pending promise for an older one.
        if pending_lease.is_none_or(|lease| lease == applied_log.lease) {
            self.replay_lease(&mut grantor, member_state, applied_log.lease);
        }
        if member_state.promised_lease_on_disk > 0 {
            let lease = LeaseId(member_state.promised_lease_on_disk.into());
            grantor.load_promises([PromiseRecord { node: NODE, lease }]);
        }
        let pending_promise = pending_lease.map(|lease| {
            grantor.on_lease_applied(NODE, lease);
            // The member did promise, so its wait before a promise must have elapsed. Replay the
            // request at a time far in the future, when the wait has certainly elapsed.
            let far_future_at_ms = 2 * self.member_clock_ms(AGE_NOW);
            match grantor.on_promise_request(NODE, lease, far_future_at_ms) {
                PromiseResponse::MustPersist(promise) => promise,
                other => panic!("no pending promise in {member_state:?}: {other:?}"),
            }
        });
        if pending_lease.is_some_and(|lease| lease != applied_log.lease) {
            self.replay_lease(&mut grantor, member_state, applied_log.lease);
        }
        let applied_at_ms = self.member_clock_ms(member_state.membership_age);
        let membership = self.memberships[usize::from(applied_membership_index)].clone();
        grantor.on_membership_applied(membership, applied_at_ms);
        grantor.on_membership_appended(self.memberships[usize::from(appended_membership_index)].id);
        (grantor, pending_promise)
    }

    /// Replays two events: the member applied the lease, and sent its last ack (unless that ack has
    /// expired).
    fn replay_lease(&self, grantor: &mut LeaseGrantor, member_state: &MemberState, lease: LeaseId) {
        grantor.on_lease_applied(NODE, lease);
        if member_state.last_ack_age < self.expired_age() {
            let renewal = self.renewal(lease, member_state.last_ack_age);
            let ack = grantor.on_renewal(&renewal, self.member_clock_ms(member_state.last_ack_age));
            assert!(ack.is_ok(), "{ack:?} in {member_state:?}");
        }
    }

    /// The renewal that the holder sent `age` steps ago.
    pub(crate) fn renewal(&self, lease: LeaseId, age: u8) -> Renewal {
        let lease_ms = self.member_times().lease_ms();
        Renewal { node: NODE, lease, sent_at_ms: self.holder_clock_ms(age), lease_ms }
    }

    /// Delivers a renewal to a rebuilt copy of the member. Returns the index of the membership in
    /// its ack; `None` if it sends no ack.
    pub(crate) fn deliver_renewal(
        &self,
        member_state: &MemberState,
        log: &[Entry],
        lease_number: u64,
        age: u8,
    ) -> Option<u8> {
        let (mut grantor, _) = self.build_grantor(member_state, log);
        let renewal = self.renewal(LeaseId(lease_number), age);
        let ack = grantor.on_renewal(&renewal, self.member_clock_ms(AGE_NOW)).ok()?;
        assert_eq!(ack.sent_at_ms, renewal.sent_at_ms);
        let membership_index =
            self.memberships.iter().position(|membership| *membership == ack.membership);
        membership_index.map(|index| index as u8)
    }

    /// Requests a promise from the member. Returns its [`PromiseResponse`], reduced to the cases
    /// that the model distinguishes.
    pub(crate) fn request_promise(
        &self,
        member_state: &MemberState,
        log: &[Entry],
        lease: LeaseId,
    ) -> ModelPromiseReply {
        let (mut grantor, _) = self.build_grantor(member_state, log);
        match grantor.on_promise_request(NODE, lease, self.member_clock_ms(AGE_NOW)) {
            PromiseResponse::Promised(promise) => {
                ModelPromiseReply::Promised(self.membership_index_of(&promise))
            }
            PromiseResponse::MustPersist(_) => ModelPromiseReply::MustPersist,
            PromiseResponse::Persisting
            | PromiseResponse::Waiting { .. }
            | PromiseResponse::OtherLease { .. } => ModelPromiseReply::Refused,
        }
    }

    /// The index of the membership under which a promise was made.
    pub(crate) fn membership_index_of(&self, promise: &Promise) -> u8 {
        let index =
            self.memberships.iter().position(|membership| membership.id == promise.membership);
        index.unwrap() as u8
    }

    /// The leader's vote on the loss of the lease, from the promises that it has received under one
    /// membership.
    pub(crate) fn build_vote(
        &self,
        members: &[MemberState; MEMBER_COUNT],
        lease: LeaseId,
        membership_index: u8,
    ) -> LossVote {
        let membership = self.memberships[usize::from(membership_index)].clone();
        let membership_id = membership.id;
        let mut vote = LossVote::new(NODE, lease, membership);
        for (index, member_state) in members.iter().enumerate() {
            let member = MemberId(index as u64 + 1);
            if member_state.delivered_promise_bits & (1 << membership_index) != 0 {
                vote.on_promise(&Promise { member, node: NODE, lease, membership: membership_id });
            } else {
                let heartbeat_age_ms = 0;
                vote.on_not_promised(member, heartbeat_age_ms);
            }
        }
        vote
    }

    /// Rebuilds the node's automaton, which holds the lease `lease_number`. `previous_lease_age` is
    /// the age of the last renewal that a majority had acknowledged when the node switched from
    /// lease 1 to lease 2.
    pub(crate) fn build_holder(
        &self,
        members: &[MemberState; MEMBER_COUNT],
        lease_number: u8,
        previous_lease_age: u8,
    ) -> LeaseHolder {
        let mut holder = LeaseHolder::new(NODE, LeaseId(1), self.holder_times());
        if lease_number > 1 {
            if previous_lease_age < self.expired_age() {
                let sent_at_ms =
                    holder.create_renewal(self.holder_clock_ms(previous_lease_age)).sent_at_ms;
                let previous_lease = 1;
                let membership_index = 0;
                for member in 1..=MEMBER_COUNT as u64 {
                    let ack = self.ack(member, previous_lease, sent_at_ms, membership_index);
                    holder.on_ack(&ack);
                }
            }
            holder.switch_lease(LeaseId(u64::from(lease_number)), self.holder_times());
        }
        for age in (0..self.expired_age()).rev() {
            let sent_at_ms = holder.create_renewal(self.holder_clock_ms(age)).sent_at_ms;
            for (index, member_state) in members.iter().enumerate() {
                for membership_index in 0..MEMBERSHIPS_MAX {
                    if member_state.acked_renewal_ages[membership_index] == age {
                        let ack = self.ack(
                            index as u64 + 1,
                            u64::from(lease_number),
                            sent_at_ms,
                            membership_index,
                        );
                        // The holder must count exactly the acks of voters.
                        let is_voter = ack.membership.is_voter(ack.member);
                        assert_eq!(holder.on_ack(&ack), is_voter, "{ack:?}");
                    }
                }
            }
        }
        holder
    }

    fn ack(
        &self,
        member: u64,
        lease_number: u64,
        sent_at_ms: u64,
        membership_index: usize,
    ) -> RenewalAck {
        let membership = if self.has_weakening(Weakening::OneAckSuffices) {
            // Each ack names a distinct membership in which its sender is the only voter.
            membership(100 + member, &[member], None)
        } else {
            self.memberships[membership_index].clone()
        };
        RenewalAck {
            member: MemberId(member),
            node: NODE,
            lease: LeaseId(lease_number),
            sent_at_ms,
            membership,
        }
    }

    /// Whether the holder's lease is valid now, so that it may start ranks.
    pub(crate) fn is_lease_held(&self, holder: &LeaseHolder) -> bool {
        holder.has_valid_lease(self.holder_clock_ms(AGE_NOW))
    }

    /// Whether all processes under the lease are dead: the deadline and the kill time have passed.
    pub(crate) fn are_processes_dead(&self, holder: &LeaseHolder) -> bool {
        let deadline_at_ms = holder.deadline_ms(DeadlineKind::Strict);
        deadline_at_ms.is_none_or(|at_ms| self.holder_clock_ms(AGE_NOW) >= at_ms + KILL_DURATION_MS)
    }

    /// The age of the renewal from which the holder counts its deadline, capped at
    /// [`World::expired_age`].
    pub(crate) fn renewal_age(&self, holder: &LeaseHolder) -> u8 {
        let deadline_at_ms = holder.deadline_ms(DeadlineKind::Strict);
        let sent_at_ms = deadline_at_ms.map(|at_ms| at_ms - self.holder_times().lease_ms());
        (0..self.expired_age())
            .find(|&age| sent_at_ms == Some(self.holder_clock_ms(age)))
            .unwrap_or(self.expired_age())
    }
}
