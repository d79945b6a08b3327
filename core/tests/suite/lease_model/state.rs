//! A state of the lease model, and its transitions.
//!
//! An *age* is the number of time steps since an event. The *holder* is the node that holds the
//! lease, and a [`World`] has the parameters of one exploration. A [`Weakening`] is a deliberately
//! unsafe variant of a rule. The leader *lifts* the members' promises by giving a live node its
//! next lease, which those promises do not cover. That next lease is called the *lifted lease*.

use super::decision_cache::{DecisionCache, ModelPromiseReply};
use super::world::{
    AckDelivery, AppliedLog, Entry, MEMBER_COUNT, MEMBERSHIPS_MAX, MemberState, Weakening, World,
};
use std::collections::BTreeSet;
use yard_common::id::MemberId;
use yard_core::lease::VoteOutcome;

/// The state of the members (coordinators), the log, and the node that holds the lease.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ModelState {
    pub(crate) members: [MemberState; MEMBER_COUNT],
    pub(crate) log: Vec<Entry>,
    /// The number of committed log entries.
    pub(crate) committed_len: u8,
    /// The lease that the holder renews.
    pub(crate) holder_lease: u8,
    /// The age of the last majority-acknowledged renewal of the previous lease.
    pub(crate) previous_lease_age: u8,
}

/// A transition. `member` is an index into the state's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Transition {
    /// Time advances by one step.
    Tick,
    /// A member acknowledges a renewal of `lease` that was sent `age` steps ago. The ack is lost
    /// unless `ack_arrives` is set.
    Renewal { member: u8, lease: u8, age: u8, ack_arrives: bool },
    /// An ack in flight reaches the holder.
    Ack { member: u8 },
    /// The leader requests a promise from a member.
    RequestPromise { member: u8 },
    /// A member's promise becomes durable.
    SyncPromise { member: u8 },
    /// A member crashes and restarts immediately, from its disk and an old snapshot.
    Crash { member: u8 },
    /// A member appends one entry.
    Append { member: u8 },
    /// A member applies one entry.
    Apply { member: u8 },
    /// The leader proposes an entry.
    Propose(Entry),
    /// The next entry is on a majority of the disks, and is committed.
    Commit,
    /// The holder switches to the committed lease.
    SwitchLease,
}

impl ModelState {
    /// The initial state: the log is empty, and every age is so high that all timeouts and leases
    /// have expired.
    pub(crate) fn initial(world: &World) -> ModelState {
        let expired_age = world.expired_age();
        let member_state = MemberState {
            last_ack_age: expired_age,
            process_age: expired_age,
            membership_age: expired_age,
            promised_lease: 0,
            promised_lease_on_disk: 0,
            pending_promise_membership_index: 0,
            delivered_promise_bits: 0,
            acked_renewal_ages: [expired_age; MEMBERSHIPS_MAX],
            in_flight_ack_age: expired_age,
            appended_len: 0,
            applied_len: 0,
        };
        ModelState {
            members: [member_state; MEMBER_COUNT],
            log: vec![],
            committed_len: 0,
            holder_lease: 1,
            previous_lease_age: expired_age,
        }
    }

    /// Lets every member apply all committed entries that it has appended, and sync its pending
    /// promise.
    pub(crate) fn apply_entries_and_sync_promises(&mut self, world: &World) {
        for member in 0..MEMBER_COUNT as u8 {
            while let Some(next_state) = self
                .after_applying_next_entry(world, member)
                .or(self.after_promise_sync(world, member))
            {
                *self = next_state;
            }
        }
    }

    /// Replaces the state by a canonical one that behaves the same, so that equivalent states are
    /// explored only once.
    pub(crate) fn normalize(&mut self, world: &World) {
        for member_state in &mut self.members {
            if member_state.promised_lease == member_state.promised_lease_on_disk {
                member_state.pending_promise_membership_index = 0;
            }
            // An ack in flight has no effect unless it is newer than the last one that the holder
            // received.
            if member_state.in_flight_ack_age >= member_state.acked_renewal_ages[0] {
                member_state.in_flight_ack_age = world.expired_age();
            }
        }
        // The holder ignores the acks of members that are not voters.
        for (index, member_state) in self.members.iter_mut().enumerate() {
            for (acked_age, membership) in
                member_state.acked_renewal_ages.iter_mut().zip(&world.memberships)
            {
                // Member ids start at 1, and indexes at 0.
                if !membership.is_voter(MemberId(index as u64 + 1))
                    && !world.has_weakening(Weakening::OneAckSuffices)
                {
                    *acked_age = world.expired_age();
                }
            }
        }
        // The model marks the node `Lost` at most once, so promises no longer matter once that is
        // proposed.
        if self.log.iter().any(|entry| matches!(entry, Entry::MarkLost(_))) {
            self.members
                .iter_mut()
                .for_each(|member_state| member_state.delivered_promise_bits = 0);
        }
        // The first `symmetric_member_count` members are interchangeable, so their order does not
        // matter.
        self.members[..world.symmetric_member_count].sort_unstable();
    }

    /// Packs the state into one integer that identifies it. Each age is at most 3, so it fits in
    /// two bits.
    pub(crate) fn to_key(&self) -> u128 {
        let mut bits = 0u128;
        let mut push_bits = |value: u8, width: u32| {
            assert!(u32::from(value) < 1 << width, "{value} needs more than {width} bits");
            bits = bits << width | u128::from(value);
        };
        for member_state in &self.members {
            for age in [
                member_state.last_ack_age,
                member_state.process_age,
                member_state.membership_age,
                member_state.in_flight_ack_age,
            ] {
                push_bits(age, 2);
            }
            member_state.acked_renewal_ages.iter().for_each(|&age| push_bits(age, 2));
            for value in [
                member_state.promised_lease,
                member_state.promised_lease_on_disk,
                member_state.pending_promise_membership_index,
            ] {
                push_bits(value, 2);
            }
            for value in [
                member_state.delivered_promise_bits,
                member_state.appended_len,
                member_state.applied_len,
            ] {
                push_bits(value, 3);
            }
        }
        let log_len_max = 4;
        for index in 0..log_len_max {
            let entry_code = match self.log.get(index) {
                None => 0,
                Some(Entry::MembershipChange) => 1,
                Some(Entry::LiftPromises) => 2,
                Some(Entry::MarkLost(membership_index)) => 3 + membership_index,
            };
            push_bits(entry_code, 3);
        }
        push_bits(self.committed_len, 3);
        push_bits(self.holder_lease, 2);
        push_bits(self.previous_lease_age, 2);
        bits
    }

    /// Whether the state violates the safety property: once the node's loss is committed, its lease
    /// is not held, and its processes are dead. Also adds to `coverage_points` the names of the
    /// noteworthy situations that hold in this state.
    pub(crate) fn violates_safety(
        &self,
        world: &World,
        decision_cache: &mut DecisionCache,
        coverage_points: &mut BTreeSet<&'static str>,
    ) -> bool {
        let holder_status = decision_cache.holder_status(world, self);
        let committed_state = self.committed_state(world);
        let has_just_acked =
            |member_state: &MemberState| member_state.acked_renewal_ages.contains(&0);
        if let Some(lost_lease) = committed_state.lost_lease {
            let is_holder_lease_lost = u64::from(self.holder_lease) <= lost_lease.0;
            if self.members.iter().any(has_just_acked) {
                coverage_points.insert("lost while a member still answers");
            }
            if self.holder_lease == 1 && lost_lease.0 == 2 {
                coverage_points.insert("lost under a lease that the holder never received");
            }
            coverage_points.insert("lost");
            return is_holder_lease_lost
                && (holder_status.is_held || !holder_status.are_processes_dead);
        }
        if holder_status.is_held {
            let has_promised =
                |member_state: &MemberState| member_state.promised_lease >= self.holder_lease;
            if self.holder_lease == 2 {
                coverage_points.insert("held under a lifted lease");
            }
            if self.members.iter().any(has_promised) {
                coverage_points.insert("held while a member has promised");
            }
            let has_just_started = |member_state: &MemberState| member_state.process_age == 0;
            if self.members.iter().any(has_just_started) && holder_status.renewal_age == 0 {
                coverage_points.insert("renewed while a member restarts");
            }
            for membership_index in 0..world.memberships.len() {
                let has_just_acked_under_membership = |member: MemberId| {
                    self.members[member.0 as usize - 1].acked_renewal_ages[membership_index] == 0
                };
                if world.memberships[membership_index].is_majority(has_just_acked_under_membership)
                {
                    coverage_points
                        .insert(["under old", "under joint", "under new"][membership_index]);
                }
            }
        }
        if self.log.iter().any(|entry| matches!(entry, Entry::MarkLost(_)))
            && usize::from(self.committed_len) == self.log.len()
        {
            // No lease is lost at this point. So a committed `MarkLost` has had no effect, because
            // a membership change or a lift came before it.
            coverage_points.insert("a loss overtaken by a change");
        }
        false
    }

    /// Adds every possible transition, with the state that it leads to.
    pub(crate) fn add_successors(
        &self,
        world: &World,
        decision_cache: &mut DecisionCache,
        successors: &mut Vec<(Transition, ModelState)>,
    ) {
        successors.push((Transition::Tick, self.after_tick(world.expired_age())));
        for member in (0..MEMBER_COUNT as u8).filter(|&member| world.is_ever_voter(member)) {
            self.add_message_transitions(world, decision_cache, member, successors);
            self.add_disk_transitions(world, member, successors);
        }
        self.add_leader_transitions(world, decision_cache, successors);
    }

    /// The state one step of time later.
    fn after_tick(&self, expired_age: u8) -> ModelState {
        let mut state = self.clone();
        let increment_age = |age: &mut u8| *age = expired_age.min(*age + 1);
        increment_age(&mut state.previous_lease_age);
        for member_state in &mut state.members {
            increment_age(&mut member_state.last_ack_age);
            increment_age(&mut member_state.process_age);
            increment_age(&mut member_state.membership_age);
            increment_age(&mut member_state.in_flight_ack_age);
            member_state.acked_renewal_ages.iter_mut().for_each(increment_age);
        }
        state
    }

    /// The same state with one member changed.
    fn with_member_changed(&self, member: u8, change: impl FnOnce(&mut MemberState)) -> ModelState {
        let mut state = self.clone();
        change(&mut state.members[usize::from(member)]);
        state
    }

    /// Adds the transitions in which a member handles a message.
    fn add_message_transitions(
        &self,
        world: &World,
        decision_cache: &mut DecisionCache,
        member: u8,
        successors: &mut Vec<(Transition, ModelState)>,
    ) {
        let member_state = &self.members[usize::from(member)];
        let expired_age = world.expired_age();
        for lease in 1..=self.holder_lease {
            // Acks for an earlier lease have no effect, so the age of such a renewal is irrelevant.
            let age_max = if lease == self.holder_lease { expired_age } else { 0 };
            for age in 0..=age_max {
                let Some(membership_index) =
                    decision_cache.renewal_result(world, member_state, &self.log, lease, age)
                else {
                    continue;
                };
                let membership_index = usize::from(membership_index);
                let can_extend_lease = lease == self.holder_lease && age < expired_age;
                let counts_from_arrival = world.has_weakening(Weakening::LeaseStartsAtAckArrival);
                for ack_arrives in [false, true] {
                    // An ack that cannot extend the lease is modeled as lost. Any other ack may be
                    // lost too, unless delivery is immediate.
                    let is_modeled = if ack_arrives {
                        can_extend_lease
                    } else {
                        !can_extend_lease || world.ack_delivery != AckDelivery::Immediate
                    };
                    if !is_modeled {
                        continue;
                    }
                    let transition = Transition::Renewal { member, lease, age, ack_arrives };
                    let state = self.with_member_changed(member, |member_state| {
                        member_state.last_ack_age = 0;
                        if ack_arrives && world.ack_delivery == AckDelivery::DelayedOrLost {
                            member_state.in_flight_ack_age =
                                member_state.in_flight_ack_age.min(age);
                        } else if ack_arrives {
                            let age = if counts_from_arrival { 0 } else { age };
                            member_state.acked_renewal_ages[membership_index] =
                                member_state.acked_renewal_ages[membership_index].min(age);
                        }
                    });
                    successors.push((transition, state));
                }
            }
        }
        if member_state.in_flight_ack_age < expired_age {
            let age = if world.has_weakening(Weakening::LeaseStartsAtAckArrival) {
                0
            } else {
                member_state.in_flight_ack_age
            };
            let state = self.with_member_changed(member, |member_state| {
                member_state.in_flight_ack_age = expired_age;
                // Acks are delayed only in worlds with a single membership.
                member_state.acked_renewal_ages[0] = member_state.acked_renewal_ages[0].min(age);
            });
            successors.push((Transition::Ack { member }, state));
        }
        self.add_promise_transitions(world, decision_cache, member, successors);
    }

    /// Adds the transitions in which the leader requests a promise from a member, or the member
    /// syncs its promise.
    fn add_promise_transitions(
        &self,
        world: &World,
        decision_cache: &mut DecisionCache,
        member: u8,
        successors: &mut Vec<(Transition, ModelState)>,
    ) {
        let member_state = &self.members[usize::from(member)];
        let committed_state = self.committed_state(world);
        let promise_bit = |membership_index: u8| self.promise_bit(world, membership_index);
        let ignores_membership = world.has_weakening(Weakening::MembershipIgnored);
        let applied_membership_index =
            world.apply_log(&self.log[..usize::from(member_state.applied_len)]).membership_index;
        if committed_state.lost_lease.is_none() {
            match decision_cache.promise_reply(
                world,
                member_state,
                &self.log,
                committed_state.lease.0,
            ) {
                ModelPromiseReply::Promised(membership_index) => {
                    let state = self.with_member_changed(member, |member_state| {
                        member_state.delivered_promise_bits |= promise_bit(membership_index)
                    });
                    successors.push((Transition::RequestPromise { member }, state));
                }
                ModelPromiseReply::MustPersist
                    if world.has_weakening(Weakening::RenewalDespitePromise) =>
                {
                    let state = self.with_member_changed(member, |member_state| {
                        member_state.delivered_promise_bits |= promise_bit(applied_membership_index)
                    });
                    successors.push((Transition::RequestPromise { member }, state));
                }
                ModelPromiseReply::MustPersist => {
                    let state = self.with_member_changed(member, |member_state| {
                        member_state.promised_lease = committed_state.lease.0 as u8;
                        member_state.pending_promise_membership_index =
                            if ignores_membership { 0 } else { applied_membership_index };
                    });
                    successors.push((Transition::RequestPromise { member }, state));
                }
                ModelPromiseReply::Refused => {}
            }
        }
        successors.extend(
            self.after_promise_sync(world, member)
                .map(|state| (Transition::SyncPromise { member }, state)),
        );
    }

    /// The state after the member's pending promise is flushed and sent, if it has one.
    fn after_promise_sync(&self, world: &World, member: u8) -> Option<ModelState> {
        let member_state = &self.members[usize::from(member)];
        if member_state.promised_lease == member_state.promised_lease_on_disk {
            return None;
        }
        let committed_state = self.committed_state(world);
        let (mut grantor, pending_promise) = world.build_grantor(member_state, &self.log);
        let promise = grantor.confirm_durable(pending_promise.unwrap());
        let is_for_current_lease =
            promise.lease == committed_state.lease && committed_state.lost_lease.is_none();
        let promise_bits = if is_for_current_lease {
            self.promise_bit(world, world.membership_index_of(&promise))
        } else {
            0
        };
        Some(self.with_member_changed(member, |member_state| {
            member_state.promised_lease_on_disk = member_state.promised_lease;
            member_state.delivered_promise_bits |= promise_bits;
        }))
    }

    /// The state after the member applies its next entry, if it can.
    fn after_applying_next_entry(&self, world: &World, member: u8) -> Option<ModelState> {
        let member_state = &self.members[usize::from(member)];
        if member_state.applied_len >= member_state.appended_len.min(self.committed_len) {
            return None;
        }
        let is_membership_change =
            self.log[usize::from(member_state.applied_len)] == Entry::MembershipChange;
        Some(self.with_member_changed(member, |member_state| {
            member_state.applied_len += 1;
            if is_membership_change && !world.has_weakening(Weakening::AcksUnderUnappliedMembership)
            {
                member_state.membership_age = world.age_of_new_membership();
            }
        }))
    }

    /// The result of applying the committed entries.
    fn committed_state(&self, world: &World) -> AppliedLog {
        world.apply_log(&self.log[..usize::from(self.committed_len)])
    }

    /// The bit in `delivered_promise_bits` with which the leader records a promise under this
    /// membership.
    fn promise_bit(&self, world: &World, membership_index: u8) -> u8 {
        let ignores_membership = world.has_weakening(Weakening::MembershipIgnored);
        1 << if ignores_membership {
            world.apply_log(&self.log).membership_index
        } else {
            membership_index
        }
    }

    /// Adds the transitions in which a member appends, applies or crashes.
    fn add_disk_transitions(
        &self,
        world: &World,
        member: u8,
        successors: &mut Vec<(Transition, ModelState)>,
    ) {
        let member_state = &self.members[usize::from(member)];
        let expired_age = world.expired_age();
        if let Some(entry) = self.log.get(usize::from(member_state.appended_len)) {
            let state = self.with_member_changed(member, |member_state| {
                member_state.appended_len += 1;
                if *entry == Entry::MembershipChange
                    && world.has_weakening(Weakening::AcksUnderUnappliedMembership)
                {
                    member_state.membership_age = world.age_of_new_membership();
                }
            });
            successors.push((Transition::Append { member }, state));
        }
        let state_after_apply = self.after_applying_next_entry(world, member);
        successors.extend(state_after_apply.map(|state| (Transition::Apply { member }, state)));
        if world.allows_crashes {
            let restart_age =
                if world.has_weakening(Weakening::NoRestartWait) { expired_age } else { 0 };
            let forgets_promises = world.has_weakening(Weakening::PromiseLostOnRestart);
            let state = self.with_member_changed(member, |member_state| {
                member_state.last_ack_age = expired_age;
                member_state.process_age = restart_age;
                member_state.membership_age = restart_age;
                member_state.promised_lease_on_disk =
                    if forgets_promises { 0 } else { member_state.promised_lease_on_disk };
                member_state.promised_lease = member_state.promised_lease_on_disk;
                member_state.applied_len = 0;
            });
            successors.push((Transition::Crash { member }, state));
        }
    }

    /// Adds the transitions in which the leader proposes, commits, or sends the holder a new lease.
    fn add_leader_transitions(
        &self,
        world: &World,
        decision_cache: &mut DecisionCache,
        successors: &mut Vec<(Transition, ModelState)>,
    ) {
        let committed_state = self.committed_state(world);
        let latest_membership_index = world.apply_log(&self.log).membership_index;
        let mut propose = |entry: Entry| {
            let mut state = self.clone();
            state.log.push(entry);
            successors.push((Transition::Propose(entry), state));
        };
        let is_membership_committed = committed_state.membership_index == latest_membership_index;
        if is_membership_committed
            && usize::from(latest_membership_index) + 1 < world.memberships.len()
        {
            propose(Entry::MembershipChange);
        }
        let lift_count = self.log.iter().filter(|entry| **entry == Entry::LiftPromises).count();
        let is_loss_proposed = self.log.iter().any(|entry| matches!(entry, Entry::MarkLost(_)));
        // The first lease is 1, and each committed lift adds one.
        let is_lift_uncommitted = lift_count as u64 + 1 > committed_state.lease.0;
        let may_lift = lift_count < usize::from(world.promise_lifts_max);
        for membership_index in 0..=latest_membership_index {
            if is_loss_proposed || is_lift_uncommitted {
                break;
            }
            match world.build_vote(&self.members, committed_state.lease, membership_index).outcome()
            {
                VoteOutcome::Lost(_) => propose(Entry::MarkLost(membership_index)),
                VoteOutcome::LiftPromises(_)
                    if membership_index == latest_membership_index && may_lift =>
                {
                    propose(Entry::LiftPromises);
                }
                VoteOutcome::LiftPromises(_) | VoteOutcome::Undecided => {}
            }
        }
        let has_next_entry = |member: MemberId| {
            self.members[member.0 as usize - 1].appended_len > self.committed_len
        };
        if usize::from(self.committed_len) < self.log.len()
            && world.memberships[usize::from(latest_membership_index)].is_majority(has_next_entry)
        {
            let mut state = self.clone();
            state.committed_len += 1;
            let new_committed_state =
                world.apply_log(&self.log[..usize::from(state.committed_len)]);
            if new_committed_state.lease != committed_state.lease {
                state
                    .members
                    .iter_mut()
                    .for_each(|member_state| member_state.delivered_promise_bits = 0);
            }
            successors.push((Transition::Commit, state));
        }
        if committed_state.lost_lease.is_none()
            && u64::from(self.holder_lease) < committed_state.lease.0
        {
            let mut state = self.clone();
            state.previous_lease_age = decision_cache.holder_status(world, self).renewal_age;
            state.holder_lease = committed_state.lease.0 as u8;
            for member_state in &mut state.members {
                member_state.acked_renewal_ages = [world.expired_age(); MEMBERSHIPS_MAX];
                member_state.in_flight_ack_age = world.expired_age();
            }
            successors.push((Transition::SwitchLease, state));
        }
    }
}
