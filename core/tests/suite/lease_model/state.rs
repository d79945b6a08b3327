//! A state of the model, and its transitions. Ages are in steps of time, as `world.rs` explains.

use super::oracle::{Oracle, PromiseReply};
use super::world::{Acks, Applied, CONFIGS, Entry, MEMBERS, MemberState, Weakening, World};
use std::collections::BTreeSet;
use yard_common::id::MemberId;
use yard_core::lease::Outcome;

/// The state of the members, the log and the lease holder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct State {
    pub(crate) members: [MemberState; MEMBERS],
    pub(crate) log: Vec<Entry>,
    /// The number of committed log entries.
    pub(crate) committed: u8,
    /// The lease that the holder renews.
    pub(crate) holder_lease: u8,
    /// The age of the last majority-acknowledged renewal of the previous lease.
    pub(crate) floor: u8,
}

/// A transition. `member` is an index into the state's members.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// Time advances by one step.
    Tick,
    /// A member acknowledges a renewal of this lease that was sent `age` steps ago. The ack is lost
    /// unless `ack_arrives` is set.
    Renewal { member: u8, lease: u8, age: u8, arrives: bool },
    /// An ack in flight reaches the holder.
    Ack { member: u8 },
    /// The leader requests a promise from a member.
    Ask { member: u8 },
    /// A member's promise becomes durable.
    Synced { member: u8 },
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

impl State {
    /// The initial state: the log is empty, and all waits and leases have expired.
    pub(crate) fn first(world: &World) -> State {
        let expired_age = world.expired_age();
        let member_state = MemberState {
            answered: expired_age,
            started: expired_age,
            settled: expired_age,
            promised: 0,
            promised_on_disk: 0,
            pending_config: 0,
            votes_received: 0,
            acked_age: [expired_age; CONFIGS],
            ack_in_flight: expired_age,
            appended: 0,
            applied: 0,
        };
        State {
            members: [member_state; MEMBERS],
            log: vec![],
            committed: 0,
            holder_lease: 1,
            floor: expired_age,
        }
    }

    /// Lets every member apply all committed entries that it has, and sync its pending promise.
    pub(crate) fn complete_disk_steps(&mut self, world: &World) {
        for member in 0..MEMBERS as u8 {
            while let Some(next_state) =
                self.applied_one(world, member).or(self.synced(world, member))
            {
                *self = next_state;
            }
        }
    }

    /// Maps states with indistinguishable futures to one representative.
    pub(crate) fn normalize(&mut self, world: &World) {
        for member_state in &mut self.members {
            if member_state.promised == member_state.promised_on_disk {
                member_state.pending_config = 0;
            }
            // An ack in flight has no effect unless it is newer than the last one that the holder
            // received.
            if member_state.ack_in_flight >= member_state.acked_age[0] {
                member_state.ack_in_flight = world.expired_age();
            }
        }
        // The holder ignores the acks of members that are not voters.
        for (index, member_state) in self.members.iter_mut().enumerate() {
            for (acked_age, membership) in member_state.acked_age.iter_mut().zip(&world.configs) {
                if !membership.is_voter(MemberId(index as u64 + 1)) && !world.is(Weakening::OneAck)
                {
                    *acked_age = world.expired_age();
                }
            }
        }
        // The model has only one loss, so promises no longer matter once it is proposed.
        if self.log.iter().any(|entry| matches!(entry, Entry::Lost(_))) {
            self.members.iter_mut().for_each(|member_state| member_state.votes_received = 0);
        }
        self.members[..world.symmetric_members].sort_unstable();
    }

    /// Packs the state into one integer, which identifies it in the search. Ages are at most 3.
    pub(crate) fn pack(&self) -> u128 {
        let mut bits = 0u128;
        let mut push_bits = |value: u8, width: u32| {
            assert!(u32::from(value) < 1 << width, "{value} needs more than {width} bits");
            bits = bits << width | u128::from(value);
        };
        for member_state in &self.members {
            for age in [
                member_state.answered,
                member_state.started,
                member_state.settled,
                member_state.ack_in_flight,
            ] {
                push_bits(age, 2);
            }
            member_state.acked_age.iter().for_each(|&age| push_bits(age, 2));
            for value in
                [member_state.promised, member_state.promised_on_disk, member_state.pending_config]
            {
                push_bits(value, 2);
            }
            for value in [member_state.votes_received, member_state.appended, member_state.applied]
            {
                push_bits(value, 3);
            }
        }
        let log_len_max = 4;
        for index in 0..log_len_max {
            let entry_code = match self.log.get(index) {
                None => 0,
                Some(Entry::Change) => 1,
                Some(Entry::Lift) => 2,
                Some(Entry::Lost(membership_index)) => 3 + membership_index,
            };
            push_bits(entry_code, 3);
        }
        push_bits(self.committed, 3);
        push_bits(self.holder_lease, 2);
        push_bits(self.floor, 2);
        bits
    }

    /// Whether the state violates the safety property. Also adds the names of the states of
    /// interest that it matches to `reached_states`.
    pub(crate) fn is_violation(
        &self,
        world: &World,
        decisions: &mut Oracle,
        reached_states: &mut BTreeSet<&'static str>,
    ) -> bool {
        let holder_status = decisions.holding(world, self);
        let committed = self.committed(world);
        let has_just_acked = |member_state: &MemberState| member_state.acked_age.contains(&0);
        if let Some(lost_lease) = committed.lost {
            let is_holders_lease = u64::from(self.holder_lease) <= lost_lease.0;
            if self.members.iter().any(has_just_acked) {
                reached_states.insert("lost while a member still answers");
            }
            if self.holder_lease == 1 && lost_lease.0 == 2 {
                reached_states.insert("lost under a lease that the holder never heard of");
            }
            reached_states.insert("lost");
            return is_holders_lease && (holder_status.held || !holder_status.killed);
        }
        if holder_status.held {
            let has_promised =
                |member_state: &MemberState| member_state.promised >= self.holder_lease;
            if self.holder_lease == 2 {
                reached_states.insert("held under a lifted lease");
            }
            if self.members.iter().any(has_promised) {
                reached_states.insert("held while a member has promised");
            }
            let has_just_started = |member_state: &MemberState| member_state.started == 0;
            if self.members.iter().any(has_just_started) && holder_status.age == 0 {
                reached_states.insert("renewed while a member restarts");
            }
            for membership_index in 0..world.configs.len() {
                let has_just_acked_under_membership = |member: MemberId| {
                    self.members[member.0 as usize - 1].acked_age[membership_index] == 0
                };
                if world.configs[membership_index].is_majority(has_just_acked_under_membership) {
                    reached_states
                        .insert(["under old", "under joint", "under new"][membership_index]);
                }
            }
        }
        if self.log.iter().any(|entry| matches!(entry, Entry::Lost(_)))
            && usize::from(self.committed) == self.log.len()
        {
            reached_states.insert("a loss overtaken by a change");
        }
        false
    }

    /// Adds every possible transition, with the state that it leads to.
    pub(crate) fn successors(
        &self,
        world: &World,
        decisions: &mut Oracle,
        successors: &mut Vec<(Step, State)>,
    ) {
        successors.push((Step::Tick, self.ticked(world.expired_age())));
        for member in (0..MEMBERS as u8).filter(|&member| world.takes_part(member)) {
            self.member_steps(world, decisions, member, successors);
            self.disk_steps(world, member, successors);
        }
        self.leader_steps(world, decisions, successors);
    }

    /// The state one step of time later.
    fn ticked(&self, expired_age: u8) -> State {
        let mut state = self.clone();
        let increment_age = |age: &mut u8| *age = expired_age.min(*age + 1);
        increment_age(&mut state.floor);
        for member_state in &mut state.members {
            increment_age(&mut member_state.answered);
            increment_age(&mut member_state.started);
            increment_age(&mut member_state.settled);
            increment_age(&mut member_state.ack_in_flight);
            member_state.acked_age.iter_mut().for_each(increment_age);
        }
        state
    }

    /// The same state with one member changed.
    fn with(&self, member: u8, change: impl FnOnce(&mut MemberState)) -> State {
        let mut state = self.clone();
        change(&mut state.members[usize::from(member)]);
        state
    }

    /// Adds the transitions in which a member handles a message.
    fn member_steps(
        &self,
        world: &World,
        decisions: &mut Oracle,
        member: u8,
        successors: &mut Vec<(Step, State)>,
    ) {
        let member_state = &self.members[usize::from(member)];
        let expired_age = world.expired_age();
        for lease in 1..=self.holder_lease {
            // Acks for an earlier lease have no effect, so the age of such a renewal is irrelevant.
            let age_max = if lease == self.holder_lease { expired_age } else { 0 };
            for age in 0..=age_max {
                let Some(membership_index) =
                    decisions.answer(world, member_state, &self.log, (lease, age))
                else {
                    continue;
                };
                let membership_index = usize::from(membership_index);
                let can_extend_lease = lease == self.holder_lease && age < expired_age;
                let counts_from_arrival = world.is(Weakening::TimeAtReply);
                for ack_arrives in [false, true] {
                    // An ack that cannot extend the lease is modeled as lost. Any other ack may be
                    // lost too, unless delivery is immediate.
                    let is_modeled = if ack_arrives {
                        can_extend_lease
                    } else {
                        !can_extend_lease || world.acks != Acks::Immediate
                    };
                    if !is_modeled {
                        continue;
                    }
                    let transition = Step::Renewal { member, lease, age, arrives: ack_arrives };
                    let state = self.with(member, |member_state| {
                        member_state.answered = 0;
                        if ack_arrives && world.acks == Acks::DelayedOrLost {
                            member_state.ack_in_flight = member_state.ack_in_flight.min(age);
                        } else if ack_arrives {
                            let age = if counts_from_arrival { 0 } else { age };
                            member_state.acked_age[membership_index] =
                                member_state.acked_age[membership_index].min(age);
                        }
                    });
                    successors.push((transition, state));
                }
            }
        }
        if member_state.ack_in_flight < expired_age {
            let age = if world.is(Weakening::TimeAtReply) { 0 } else { member_state.ack_in_flight };
            let state = self.with(member, |member_state| {
                member_state.ack_in_flight = expired_age;
                // Acks are delayed only in worlds with a single membership.
                member_state.acked_age[0] = member_state.acked_age[0].min(age);
            });
            successors.push((Step::Ack { member }, state));
        }
        self.promise_steps(world, decisions, member, successors);
    }

    /// Adds the transitions in which the leader requests a promise from a member, or the member
    /// syncs its promise.
    fn promise_steps(
        &self,
        world: &World,
        decisions: &mut Oracle,
        member: u8,
        successors: &mut Vec<(Step, State)>,
    ) {
        let member_state = &self.members[usize::from(member)];
        let committed = self.committed(world);
        let vote_bit = |membership_index: u8| self.vote_bit(world, membership_index);
        let ignores_membership = world.is(Weakening::MembershipIgnored);
        let applied_membership_index =
            world.apply(&self.log[..usize::from(member_state.applied)]).config;
        if committed.lost.is_none() {
            match decisions.ask(world, member_state, &self.log, committed.lease.0) {
                PromiseReply::Promised(membership_index) => {
                    let state = self.with(member, |member_state| {
                        member_state.votes_received |= vote_bit(membership_index)
                    });
                    successors.push((Step::Ask { member }, state));
                }
                PromiseReply::MustPersist if world.is(Weakening::NoPromise) => {
                    let state = self.with(member, |member_state| {
                        member_state.votes_received |= vote_bit(applied_membership_index)
                    });
                    successors.push((Step::Ask { member }, state));
                }
                PromiseReply::MustPersist => {
                    let state = self.with(member, |member_state| {
                        member_state.promised = committed.lease.0 as u8;
                        member_state.pending_config =
                            if ignores_membership { 0 } else { applied_membership_index };
                    });
                    successors.push((Step::Ask { member }, state));
                }
                PromiseReply::Refused => {}
            }
        }
        successors.extend(self.synced(world, member).map(|state| (Step::Synced { member }, state)));
    }

    /// The state after the member's pending promise is flushed and sent, if it has one.
    fn synced(&self, world: &World, member: u8) -> Option<State> {
        let member_state = &self.members[usize::from(member)];
        if member_state.promised == member_state.promised_on_disk {
            return None;
        }
        let committed = self.committed(world);
        let (mut grantor, pending_promise) = world.grantor(member_state, &self.log);
        let promise = grantor.confirm(pending_promise.unwrap());
        let is_for_current_lease = promise.lease == committed.lease && committed.lost.is_none();
        let vote_bits =
            if is_for_current_lease { self.vote_bit(world, world.config_of(&promise)) } else { 0 };
        Some(self.with(member, |member_state| {
            member_state.promised_on_disk = member_state.promised;
            member_state.votes_received |= vote_bits;
        }))
    }

    /// The state after the member applies its next entry, if it can.
    fn applied_one(&self, world: &World, member: u8) -> Option<State> {
        let member_state = &self.members[usize::from(member)];
        if member_state.applied >= member_state.appended.min(self.committed) {
            return None;
        }
        let is_membership_change = self.log[usize::from(member_state.applied)] == Entry::Change;
        Some(self.with(member, |member_state| {
            member_state.applied += 1;
            if is_membership_change && !world.is(Weakening::AnswersUnapplied) {
                member_state.settled = world.age_of_new_membership();
            }
        }))
    }

    /// The result of applying the committed entries.
    fn committed(&self, world: &World) -> Applied {
        world.apply(&self.log[..usize::from(self.committed)])
    }

    /// The bit with which the leader records a promise under this membership.
    fn vote_bit(&self, world: &World, membership_index: u8) -> u8 {
        let ignores_membership = world.is(Weakening::MembershipIgnored);
        1 << if ignores_membership { world.apply(&self.log).config } else { membership_index }
    }

    /// Adds the transitions in which a member appends, applies or crashes.
    fn disk_steps(&self, world: &World, member: u8, successors: &mut Vec<(Step, State)>) {
        let member_state = &self.members[usize::from(member)];
        let expired_age = world.expired_age();
        if let Some(entry) = self.log.get(usize::from(member_state.appended)) {
            let state = self.with(member, |member_state| {
                member_state.appended += 1;
                if *entry == Entry::Change && world.is(Weakening::AnswersUnapplied) {
                    member_state.settled = world.age_of_new_membership();
                }
            });
            successors.push((Step::Append { member }, state));
        }
        let state_after_apply = self.applied_one(world, member);
        successors.extend(state_after_apply.map(|state| (Step::Apply { member }, state)));
        if world.crashes {
            let restart_age = if world.is(Weakening::NoRestartWait) { expired_age } else { 0 };
            let forgets_promises = world.is(Weakening::PromiseForgotten);
            let state = self.with(member, |member_state| {
                member_state.answered = expired_age;
                member_state.started = restart_age;
                member_state.settled = restart_age;
                member_state.promised_on_disk =
                    if forgets_promises { 0 } else { member_state.promised_on_disk };
                member_state.promised = member_state.promised_on_disk;
                member_state.applied = 0;
            });
            successors.push((Step::Crash { member }, state));
        }
    }

    /// Adds the transitions in which the leader proposes, commits, or sends the holder a new lease.
    fn leader_steps(
        &self,
        world: &World,
        decisions: &mut Oracle,
        successors: &mut Vec<(Step, State)>,
    ) {
        let committed = self.committed(world);
        let latest_membership_index = world.apply(&self.log).config;
        let mut propose = |entry: Entry| {
            let mut state = self.clone();
            state.log.push(entry);
            successors.push((Step::Propose(entry), state));
        };
        let is_membership_committed = committed.config == latest_membership_index;
        if is_membership_committed && usize::from(latest_membership_index) + 1 < world.configs.len()
        {
            propose(Entry::Change);
        }
        let lift_count = self.log.iter().filter(|entry| **entry == Entry::Lift).count();
        let is_loss_proposed = self.log.iter().any(|entry| matches!(entry, Entry::Lost(_)));
        // The first lease is 1, and each committed lift adds one.
        let is_lift_uncommitted = lift_count as u64 + 1 > committed.lease.0;
        let may_lift = lift_count < usize::from(world.lifts);
        for membership_index in 0..=latest_membership_index {
            if is_loss_proposed || is_lift_uncommitted {
                break;
            }
            match world.vote(&self.members, committed.lease, membership_index).outcome() {
                Outcome::Lost(_) => propose(Entry::Lost(membership_index)),
                Outcome::Lift(_) if membership_index == latest_membership_index && may_lift => {
                    propose(Entry::Lift);
                }
                Outcome::Lift(_) | Outcome::Open => {}
            }
        }
        let has_next_entry =
            |member: MemberId| self.members[member.0 as usize - 1].appended > self.committed;
        if usize::from(self.committed) < self.log.len()
            && world.configs[usize::from(latest_membership_index)].is_majority(has_next_entry)
        {
            let mut state = self.clone();
            state.committed += 1;
            let newly_committed = world.apply(&self.log[..usize::from(state.committed)]);
            if newly_committed.lease != committed.lease {
                state.members.iter_mut().for_each(|member_state| member_state.votes_received = 0);
            }
            successors.push((Step::Commit, state));
        }
        if committed.lost.is_none() && u64::from(self.holder_lease) < committed.lease.0 {
            let mut state = self.clone();
            state.floor = decisions.holding(world, self).age;
            state.holder_lease = committed.lease.0 as u8;
            for member_state in &mut state.members {
                member_state.acked_age = [world.expired_age(); CONFIGS];
                member_state.ack_in_flight = world.expired_age();
            }
            successors.push((Step::SwitchLease, state));
        }
    }
}
