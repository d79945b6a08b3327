//! A cache of the decisions of the real lease automata.

use super::state::State;
use super::world::{CONFIGS, Entry, MEMBERS, MemberState, World};
use std::collections::BTreeMap;
use yard_common::id::LeaseId;

/// Caches decisions by their inputs, which many states share.
#[derive(Default)]
pub(crate) struct Oracle {
    answers: BTreeMap<(MemberState, Vec<Entry>, u8, u8), Option<u8>>,
    asks: BTreeMap<(MemberState, Vec<Entry>, u64), PromiseReply>,
    holders: BTreeMap<([[u8; CONFIGS]; MEMBERS], u8, u8), Holding>,
}

/// A member's reply when the leader requests a promise.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PromiseReply {
    /// The promise is on disk, under the membership with this index.
    Promised(u8),
    /// The member must first write the promise to disk.
    MustPersist,
    Refused,
}

/// The status of the lease according to the holder's automaton.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holding {
    pub(crate) held: bool,
    pub(crate) killed: bool,
    pub(crate) age: u8,
}

impl Oracle {
    pub(crate) fn answer(
        &mut self,
        world: &World,
        member_state: &MemberState,
        log: &[Entry],
        (lease, age): (u8, u8),
    ) -> Option<u8> {
        // Messages that the member has already sent do not affect its decisions.
        let key_state = MemberState {
            votes_received: 0,
            acked_age: [0; CONFIGS],
            ack_in_flight: 0,
            ..*member_state
        };
        let log = &log[..usize::from(member_state.appended)];
        *self
            .answers
            .entry((key_state, log.to_vec(), lease, age))
            .or_insert_with(|| world.answer(member_state, log, lease.into(), age))
    }

    pub(crate) fn ask(
        &mut self,
        world: &World,
        member_state: &MemberState,
        log: &[Entry],
        lease: u64,
    ) -> PromiseReply {
        let key_state = MemberState {
            votes_received: 0,
            acked_age: [0; CONFIGS],
            ack_in_flight: 0,
            ..*member_state
        };
        let log = &log[..usize::from(member_state.appended)];
        *self.asks.entry((key_state, log.to_vec(), lease)).or_insert_with(|| {
            match world.ask(member_state, log, LeaseId(lease)) {
                Ok(promise) => PromiseReply::Promised(world.config_of(&promise)),
                Err(true) => PromiseReply::MustPersist,
                Err(false) => PromiseReply::Refused,
            }
        })
    }

    pub(crate) fn holding(&mut self, world: &World, state: &State) -> Holding {
        let acked_age = state.members.map(|member_state| member_state.acked_age);
        let key = (acked_age, state.holder_lease, state.floor);
        *self.holders.entry(key).or_insert_with(|| {
            let holder = world.holder(&state.members, state.holder_lease, state.floor);
            Holding {
                held: world.held(&holder),
                killed: world.killed(&holder),
                age: world.held_age(&holder),
            }
        })
    }
}
