//! A cache of the decisions of the real lease automata.

use super::state::State;
use super::world::{CONFIGS, Entry, MEMBERS, MemberState, World};
use std::collections::BTreeMap;
use yard_common::id::LeaseId;

/// A member's state, the log entries that it has appended, and a renewal's lease and age.
type RenewalKey = (MemberState, Vec<Entry>, u8, u8);
/// A member's state, the log entries that it has appended, and the lease of a promise request.
type PromiseKey = (MemberState, Vec<Entry>, u64);
/// The ages of the holder's acks per member and membership, its lease, and the age of its previous
/// lease.
type HolderKey = ([[u8; CONFIGS]; MEMBERS], u8, u8);

/// Caches decisions by their inputs, which many states share.
#[derive(Default)]
pub(crate) struct Oracle {
    answers: BTreeMap<RenewalKey, Option<u8>>,
    asks: BTreeMap<PromiseKey, PromiseReply>,
    holders: BTreeMap<HolderKey, Holding>,
}

/// A member's reply when the leader requests a promise.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PromiseReply {
    /// The promise is on disk, under the membership with this index.
    Promised(u8),
    /// The member must first write the promise to disk.
    MustPersist,
    /// The member cannot promise now, or is still writing its promise.
    Refused,
}

/// The status of the lease according to the holder's automaton.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holding {
    pub(crate) held: bool,
    /// Whether all processes under the lease are dead by now.
    pub(crate) killed: bool,
    /// The age, in steps, of the renewal from which the holder counts its deadline.
    pub(crate) age: u8,
}

impl Oracle {
    /// The cached result of [`World::deliver_renewal`].
    pub(crate) fn answer(
        &mut self,
        world: &World,
        member_state: &MemberState,
        log: &[Entry],
        (lease, renewal_age): (u8, u8),
    ) -> Option<u8> {
        let key_state = without_sent_messages(member_state);
        let appended_log = &log[..usize::from(member_state.appended)];
        let key = (key_state, appended_log.to_vec(), lease, renewal_age);
        let deliver = || world.answer(member_state, appended_log, lease.into(), renewal_age);
        *self.answers.entry(key).or_insert_with(deliver)
    }

    /// The cached result of [`World::request_promise`].
    pub(crate) fn ask(
        &mut self,
        world: &World,
        member_state: &MemberState,
        log: &[Entry],
        lease: u64,
    ) -> PromiseReply {
        let key_state = without_sent_messages(member_state);
        let appended_log = &log[..usize::from(member_state.appended)];
        let key = (key_state, appended_log.to_vec(), lease);
        let request = || world.ask(member_state, appended_log, LeaseId(lease));
        *self.asks.entry(key).or_insert_with(request)
    }

    /// The status of the holder's lease in `state`.
    pub(crate) fn holding(&mut self, world: &World, state: &State) -> Holding {
        let acked_ages = state.members.map(|member_state| member_state.acked_age);
        let key = (acked_ages, state.holder_lease, state.floor);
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

/// The member's state without the messages that it has already sent. Those do not affect its
/// decisions, so they are left out of cache keys.
fn without_sent_messages(member_state: &MemberState) -> MemberState {
    MemberState { votes_received: 0, acked_age: [0; CONFIGS], ack_in_flight: 0, ..*member_state }
}
