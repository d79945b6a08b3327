//! A cache of the decisions of the real lease automata: the grantors of the members (coordinators),
//! and the node's lease holder. In this file, `lease` is a lease id, and an *age* is the number of
//! time steps since an event.

use super::state::ModelState;
use super::world::{Entry, MEMBER_COUNT, MEMBERSHIPS_MAX, MemberState, World};
use std::collections::BTreeMap;
use yard_common::id::LeaseId;

/// The inputs of a renewal: the member's state and appended log entries, the lease, and the
/// renewal's age.
type RenewalKey = (MemberState, Vec<Entry>, u8, u8);
/// The inputs of a promise request: the member's state and appended log entries, and the lease.
type PromiseKey = (MemberState, Vec<Entry>, u64);
/// The inputs of the holder: the age of the last renewal that each member acknowledged under each
/// membership, the holder's lease, and the age of its previous lease.
type HolderKey = ([[u8; MEMBERSHIPS_MAX]; MEMBER_COUNT], u8, u8);

/// Caches decisions by their inputs, which many states share.
#[derive(Default)]
pub(crate) struct DecisionCache {
    renewal_results: BTreeMap<RenewalKey, Option<u8>>,
    promise_replies: BTreeMap<PromiseKey, ModelPromiseReply>,
    holder_statuses: BTreeMap<HolderKey, HolderStatus>,
}

/// A member's reply when the leader requests a promise.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ModelPromiseReply {
    /// The promise is on disk, under the membership with this index.
    Promised(u8),
    /// The member must first write the promise to disk.
    MustPersist,
    /// The member cannot promise now, or is still writing its promise.
    Refused,
}

/// The status of the lease according to the holder's automaton.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HolderStatus {
    pub(crate) is_held: bool,
    /// Whether all processes under the lease are dead by now.
    pub(crate) are_processes_dead: bool,
    /// The age, in steps, of the renewal from which the holder counts its deadline.
    pub(crate) renewal_age: u8,
}

impl DecisionCache {
    /// The cached result of [`World::deliver_renewal`]: the index of the membership under which the
    /// member acknowledges the renewal, or `None` if it refuses.
    pub(crate) fn renewal_result(
        &mut self,
        world: &World,
        member_state: &MemberState,
        log: &[Entry],
        lease: u8,
        renewal_age: u8,
    ) -> Option<u8> {
        let key_state = without_sent_messages(member_state);
        let appended_log = &log[..usize::from(member_state.appended_len)];
        let key = (key_state, appended_log.to_vec(), lease, renewal_age);
        let compute_result =
            || world.deliver_renewal(member_state, appended_log, lease.into(), renewal_age);
        *self.renewal_results.entry(key).or_insert_with(compute_result)
    }

    /// The cached result of [`World::request_promise`].
    pub(crate) fn promise_reply(
        &mut self,
        world: &World,
        member_state: &MemberState,
        log: &[Entry],
        lease: u64,
    ) -> ModelPromiseReply {
        let key_state = without_sent_messages(member_state);
        let appended_log = &log[..usize::from(member_state.appended_len)];
        let key = (key_state, appended_log.to_vec(), lease);
        let compute_reply = || world.request_promise(member_state, appended_log, LeaseId(lease));
        *self.promise_replies.entry(key).or_insert_with(compute_reply)
    }

    /// The status of the holder's lease in `state`.
    pub(crate) fn holder_status(&mut self, world: &World, state: &ModelState) -> HolderStatus {
        let acked_ages = state.members.map(|member_state| member_state.acked_renewal_ages);
        let key = (acked_ages, state.holder_lease, state.previous_lease_age);
        *self.holder_statuses.entry(key).or_insert_with(|| {
            let holder =
                world.build_holder(&state.members, state.holder_lease, state.previous_lease_age);
            HolderStatus {
                is_held: world.is_lease_held(&holder),
                are_processes_dead: world.are_processes_dead(&holder),
                renewal_age: world.renewal_age(&holder),
            }
        })
    }
}

/// The member's state without the messages that it has already sent. Those do not affect its
/// decisions, so they are left out of cache keys.
fn without_sent_messages(member_state: &MemberState) -> MemberState {
    MemberState {
        delivered_promise_bits: 0,
        acked_renewal_ages: [0; MEMBERSHIPS_MAX],
        in_flight_ack_age: 0,
        ..*member_state
    }
}
