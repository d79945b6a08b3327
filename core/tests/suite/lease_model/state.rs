//! A state of the model, and its transitions.

use super::oracle::{Oracle, PromiseReply};
use super::world::{Acks, Applied, CONFIGS, Entry, MEMBERS, MemberState, Weakening, World};
use std::collections::BTreeSet;
use yard_common::id::MemberId;
use yard_core::lease::Outcome;

/// A state of the whole world.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct State {
    pub(crate) members: [MemberState; MEMBERS],
    pub(crate) log: Vec<Entry>,
    pub(crate) committed: u8,
    /// The lease that the holder renews.
    pub(crate) holder_lease: u8,
    /// The age of the last majority-acknowledged renewal of the previous lease.
    pub(crate) floor: u8,
}

/// A transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// Time advances by one step.
    Tick,
    /// A member gets a renewal of this lease, sent at this age.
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
    /// The leader proposes.
    Propose(Entry),
    /// The next entry is on enough disks.
    Commit,
    /// The holder switches to the committed lease.
    SwitchLease,
}

impl State {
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

    /// Completes all steps of members that wait only for their disks.
    pub(crate) fn complete_disk_steps(&mut self, world: &World) {
        for member in 0..MEMBERS as u8 {
            while let Some(state) = self.applied_one(world, member).or(self.synced(world, member)) {
                *self = state;
            }
        }
    }

    /// Maps states with indistinguishable futures to one representative.
    pub(crate) fn normalize(&mut self, world: &World) {
        for member_state in &mut self.members {
            if member_state.promised == member_state.promised_on_disk {
                member_state.pending_config = 0;
            }
            if member_state.ack_in_flight >= member_state.acked_age[0] {
                member_state.ack_in_flight = world.expired_age();
            }
        }
        for (index, member_state) in self.members.iter_mut().enumerate() {
            for (acked_age, config) in member_state.acked_age.iter_mut().zip(&world.configs) {
                if !config.is_voter(MemberId(index as u64 + 1)) && !world.is(Weakening::OneAck) {
                    *acked_age = world.expired_age();
                }
            }
        }
        if self.log.iter().any(|entry| matches!(entry, Entry::Lost(_))) {
            self.members.iter_mut().for_each(|member_state| member_state.votes_received = 0);
        }
        self.members[..world.symmetric_members].sort_unstable();
    }

    /// Packs the state into one integer. Ages are at most 3.
    pub(crate) fn pack(&self) -> u128 {
        let mut bits = 0u128;
        let mut push = |value: u8, width: u32| {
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
                push(age, 2);
            }
            member_state.acked_age.iter().for_each(|&age| push(age, 2));
            for value in
                [member_state.promised, member_state.promised_on_disk, member_state.pending_config]
            {
                push(value, 2);
            }
            for value in [member_state.votes_received, member_state.appended, member_state.applied]
            {
                push(value, 3);
            }
        }
        for index in 0..4 {
            push(
                match self.log.get(index) {
                    None => 0,
                    Some(Entry::Change) => 1,
                    Some(Entry::Lift) => 2,
                    Some(Entry::Lost(config)) => 3 + config,
                },
                3,
            );
        }
        push(self.committed, 3);
        push(self.holder_lease, 2);
        push(self.floor, 2);
        bits
    }

    /// Whether the state violates the property. Adds the states of interest to `reached`.
    pub(crate) fn is_violation(
        &self,
        world: &World,
        oracle: &mut Oracle,
        reached: &mut BTreeSet<&'static str>,
    ) -> bool {
        let holding = oracle.holding(world, self);
        let committed = self.committed(world);
        let is_just_acked = |member_state: &&MemberState| member_state.acked_age.contains(&0);
        if let Some(lost) = committed.lost {
            let is_holders_lease = u64::from(self.holder_lease) <= lost.0;
            if self.members.iter().any(|member_state| is_just_acked(&member_state)) {
                reached.insert("lost while a member still answers");
            }
            if self.holder_lease == 1 && lost.0 == 2 {
                reached.insert("lost under a lease that the holder never heard of");
            }
            reached.insert("lost");
            return is_holders_lease && (holding.held || !holding.killed);
        }
        if holding.held {
            let promised = |member_state: &MemberState| member_state.promised >= self.holder_lease;
            if self.holder_lease == 2 {
                reached.insert("held under a lifted lease");
            }
            if self.members.iter().any(promised) {
                reached.insert("held while a member has promised");
            }
            if self.members.iter().any(|member_state| member_state.started == 0) && holding.age == 0
            {
                reached.insert("renewed while a member restarts");
            }
            for config in 0..world.configs.len() {
                let is_just_acked =
                    |member: MemberId| self.members[member.0 as usize - 1].acked_age[config] == 0;
                if world.configs[config].is_majority(is_just_acked) {
                    reached.insert(["under old", "under joint", "under new"][config]);
                }
            }
        }
        if self.log.iter().any(|entry| matches!(entry, Entry::Lost(_)))
            && usize::from(self.committed) == self.log.len()
        {
            reached.insert("a loss overtaken by a change");
        }
        false
    }

    pub(crate) fn successors(
        &self,
        world: &World,
        oracle: &mut Oracle,
        successors: &mut Vec<(Step, State)>,
    ) {
        successors.push((Step::Tick, self.ticked(world.expired_age())));
        for member in (0..MEMBERS as u8).filter(|&member| world.takes_part(member)) {
            self.member_steps(world, oracle, member, successors);
            self.disk_steps(world, member, successors);
        }
        self.leader_steps(world, oracle, successors);
    }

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
        oracle: &mut Oracle,
        member: u8,
        successors: &mut Vec<(Step, State)>,
    ) {
        let member_state = &self.members[usize::from(member)];
        let expired_age = world.expired_age();
        for lease in 1..=self.holder_lease {
            // Acks for an earlier lease have no effect, so the age of such a renewal is irrelevant.
            let oldest = if lease == self.holder_lease { expired_age } else { 0 };
            for age in 0..=oldest {
                let Some(config) = oracle.answer(world, member_state, &self.log, (lease, age))
                else {
                    continue;
                };
                let config = usize::from(config);
                let counts = lease == self.holder_lease && age < expired_age;
                let at_reply = world.is(Weakening::TimeAtReply);
                for arrives in [false, true] {
                    if arrives != counts && (arrives || world.acks == Acks::Immediate) {
                        continue;
                    }
                    let step = Step::Renewal { member, lease, age, arrives };
                    let state = self.with(member, |member_state| {
                        member_state.answered = 0;
                        if arrives && world.acks == Acks::DelayedOrLost {
                            member_state.ack_in_flight = member_state.ack_in_flight.min(age);
                        } else if arrives {
                            let age = if at_reply { 0 } else { age };
                            member_state.acked_age[config] =
                                member_state.acked_age[config].min(age);
                        }
                    });
                    successors.push((step, state));
                }
            }
        }
        if member_state.ack_in_flight < expired_age {
            let age = if world.is(Weakening::TimeAtReply) { 0 } else { member_state.ack_in_flight };
            let state = self.with(member, |member_state| {
                member_state.ack_in_flight = expired_age;
                member_state.acked_age[0] = member_state.acked_age[0].min(age);
            });
            successors.push((Step::Ack { member }, state));
        }
        self.promise_steps(world, oracle, member, successors);
    }

    fn promise_steps(
        &self,
        world: &World,
        oracle: &mut Oracle,
        member: u8,
        successors: &mut Vec<(Step, State)>,
    ) {
        let member_state = &self.members[usize::from(member)];
        let committed = self.committed(world);
        let bit = |config: u8| self.vote_bit(world, config);
        let ignored = world.is(Weakening::MembershipIgnored);
        let applied = world.apply(&self.log[..usize::from(member_state.applied)]).config;
        if committed.lost.is_none() {
            match oracle.ask(world, member_state, &self.log, committed.lease.0) {
                PromiseReply::Promised(config) => {
                    let state = self
                        .with(member, |member_state| member_state.votes_received |= bit(config));
                    successors.push((Step::Ask { member }, state));
                }
                PromiseReply::MustPersist if world.is(Weakening::NoPromise) => {
                    let state = self
                        .with(member, |member_state| member_state.votes_received |= bit(applied));
                    successors.push((Step::Ask { member }, state));
                }
                PromiseReply::MustPersist => {
                    let state = self.with(member, |member_state| {
                        member_state.promised = committed.lease.0 as u8;
                        member_state.pending_config = if ignored { 0 } else { applied };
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
        let (mut grantor, intent) = world.grantor(member_state, &self.log);
        let promise = grantor.confirm(intent.unwrap());
        let counts = promise.lease == committed.lease && committed.lost.is_none();
        let vote_bits = if counts { self.vote_bit(world, world.config_of(&promise)) } else { 0 };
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
        let change = self.log[usize::from(member_state.applied)] == Entry::Change;
        Some(self.with(member, |member_state| {
            member_state.applied += 1;
            if change && !world.is(Weakening::AnswersUnapplied) {
                member_state.settled = world.age_of_new_membership();
            }
        }))
    }

    /// The result of applying the committed entries.
    fn committed(&self, world: &World) -> Applied {
        world.apply(&self.log[..usize::from(self.committed)])
    }

    /// The bit with which the leader records a promise under this membership.
    fn vote_bit(&self, world: &World, config: u8) -> u8 {
        let ignored = world.is(Weakening::MembershipIgnored);
        1 << if ignored { world.apply(&self.log).config } else { config }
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
        let applied = self.applied_one(world, member);
        successors.extend(applied.map(|state| (Step::Apply { member }, state)));
        if world.crashes {
            let age = if world.is(Weakening::NoRestartWait) { expired_age } else { 0 };
            let forgets = world.is(Weakening::PromiseForgotten);
            let state = self.with(member, |member_state| {
                member_state.answered = expired_age;
                member_state.started = age;
                member_state.settled = age;
                member_state.promised_on_disk =
                    if forgets { 0 } else { member_state.promised_on_disk };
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
        oracle: &mut Oracle,
        successors: &mut Vec<(Step, State)>,
    ) {
        let committed = self.committed(world);
        let latest = world.apply(&self.log).config;
        let mut propose = |entry: Entry| {
            let mut state = self.clone();
            state.log.push(entry);
            successors.push((Step::Propose(entry), state));
        };
        let settled = committed.config == latest;
        if settled && usize::from(latest) + 1 < world.configs.len() {
            propose(Entry::Change);
        }
        let count = |wanted: Entry| self.log.iter().filter(|entry| **entry == wanted).count();
        let lost = self.log.iter().any(|entry| matches!(entry, Entry::Lost(_)));
        let lifting = count(Entry::Lift) as u64 + 1 > committed.lease.0;
        for config in 0..=latest {
            if lost || lifting {
                break;
            }
            match world.vote(&self.members, committed.lease, config).outcome() {
                Outcome::Lost(_) => propose(Entry::Lost(config)),
                Outcome::Lift(_) if config == latest && count(Entry::Lift) < world.lifts.into() => {
                    propose(Entry::Lift);
                }
                Outcome::Lift(_) | Outcome::Open => {}
            }
        }
        let on_disk =
            |member: MemberId| self.members[member.0 as usize - 1].appended > self.committed;
        if usize::from(self.committed) < self.log.len()
            && world.configs[usize::from(latest)].is_majority(on_disk)
        {
            let mut state = self.clone();
            state.committed += 1;
            let after = world.apply(&self.log[..usize::from(state.committed)]);
            if after.lease != committed.lease {
                state.members.iter_mut().for_each(|member_state| member_state.votes_received = 0);
            }
            successors.push((Step::Commit, state));
        }
        if committed.lost.is_none() && u64::from(self.holder_lease) < committed.lease.0 {
            let mut state = self.clone();
            state.floor = oracle.holding(world, self).age;
            state.holder_lease = committed.lease.0 as u8;
            for member_state in &mut state.members {
                member_state.acked_age = [world.expired_age(); CONFIGS];
                member_state.ack_in_flight = world.expired_age();
            }
            successors.push((Step::SwitchLease, state));
        }
    }
}
