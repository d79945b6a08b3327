//! Idempotency: stores the replies to requests, so that a retry gets the original reply.
//!
//! A request that created a job is kept as long as the job. Other requests are kept for
//! `DEDUP_RETENTION_MS`, up to `DEDUP_ENTRIES_MAX` in total. Beyond that limit, the actor with the
//! most requests loses its oldest one. So a flood of requests from one actor cannot make another
//! actor's retry take effect twice.

use super::by_owner::OwnerIndex;
use crate::command::{Actor, Reply};
use crate::limits::{DEDUP_ENTRIES_MAX, DEDUP_RETENTION_MS};
use crate::table::OrderedMap;
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, RequestId};

/// Limits the work that eviction adds to one command.
const EVICTIONS_PER_CALL_MAX: usize = 8;
/// All requests count equally toward an actor's total in the [`OwnerIndex`].
const REQUEST_WEIGHT: u64 = 1;

/// The deduplication table: the outcomes of earlier requests.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct DedupTable {
    /// Keyed by actor and request id, so equal ids of two actors do not collide.
    #[n(0)]
    records: OrderedMap<(Actor, RequestId), RequestRecord>,
    /// The requests that created no job, ordered by the cluster time at which they were applied.
    #[n(1)]
    by_age: OrderedMap<(u64, Actor, RequestId), ()>,
    /// The same requests, by actor. `None` until the cluster reaches the feature level
    /// `USER_QUOTAS`.
    #[n(2)]
    by_actor: Option<OwnerIndex<Actor, RequestId>>,
}

/// The record of a request that was applied.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct RequestRecord {
    /// The hash of the command, to detect the reuse of an id for another command.
    #[n(0)]
    pub command_hash: u64,
    /// The outcome of the request.
    #[n(1)]
    pub outcome: RequestOutcome,
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum RequestOutcome {
    /// The request created this job.
    #[n(0)]
    Job(#[n(0)] JobId),
    /// The request created no job. The fields are the cluster time at which it was applied, and its
    /// reply.
    #[n(1)]
    NoNewJob(#[n(0)] u64, #[n(1)] Reply),
}

impl DedupTable {
    /// The record of an actor's request.
    #[must_use]
    pub fn get(&self, actor: Actor, request: RequestId) -> Option<&RequestRecord> {
        self.records.get(&(actor, request))
    }

    /// The number of stored requests.
    #[must_use]
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether no request is stored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// All records, by actor and request id.
    pub fn iter(&self) -> impl Iterator<Item = (&(Actor, RequestId), &RequestRecord)> {
        self.records.iter()
    }

    /// The requests that created no job, oldest first.
    pub(super) fn by_age(&self) -> impl Iterator<Item = &(u64, Actor, RequestId)> {
        self.by_age.iter().map(|(key, ())| key)
    }

    /// The requests that created no job, by actor.
    pub(super) fn by_actor(&self) -> Option<&OwnerIndex<Actor, RequestId>> {
        self.by_actor.as_ref()
    }

    /// Builds the index by actor, and maintains it from now on.
    pub(crate) fn enable_actor_index(&mut self) {
        let mut by_actor = OwnerIndex::default();
        for (at_ms, actor, request) in self.by_age() {
            by_actor.insert(*actor, *at_ms, *request, REQUEST_WEIGHT);
        }
        self.by_actor = Some(by_actor);
    }

    /// Stores the record of a request.
    pub(crate) fn insert(&mut self, actor: Actor, request: RequestId, record: RequestRecord) {
        if let RequestOutcome::NoNewJob(at_ms, _) = record.outcome {
            self.by_age.insert((at_ms, actor, request), ());
            if let Some(by_actor) = &mut self.by_actor {
                by_actor.insert(actor, at_ms, request, REQUEST_WEIGHT);
            }
        }
        self.records.insert((actor, request), record);
    }

    /// Removes the record of a request that created a job.
    pub(crate) fn remove_job_request(&mut self, actor: Actor, request: RequestId) {
        self.records.remove(&(actor, request));
    }

    /// Evicts requests that have expired or exceed the limit, at most `EVICTIONS_PER_CALL_MAX`.
    pub(crate) fn evict_due(&mut self, now_ms: u64) {
        for _ in 0..EVICTIONS_PER_CALL_MAX {
            let Some((at_ms, actor, request)) = self.next_to_evict(now_ms) else { return };
            self.by_age.remove(&(at_ms, actor, request));
            self.records.remove(&(actor, request));
            if let Some(by_actor) = &mut self.by_actor {
                by_actor.remove(actor, at_ms, request);
            }
        }
    }

    /// The time, actor and id of the next request to evict, if one is due.
    fn next_to_evict(&self, now_ms: u64) -> Option<(u64, Actor, RequestId)> {
        let (oldest_request, ()) = self.by_age.first()?;
        let (oldest_at_ms, _, _) = *oldest_request;
        if oldest_at_ms.saturating_add(DEDUP_RETENTION_MS) <= now_ms {
            return Some(*oldest_request);
        }
        if self.by_age.len() <= DEDUP_ENTRIES_MAX {
            return None;
        }
        let oldest_of_busiest_actor = self.by_actor.as_ref().and_then(OwnerIndex::next_to_evict);
        oldest_of_busiest_actor.map_or(Some(*oldest_request), |(actor, at_ms, request)| {
            Some((*at_ms, *actor, *request))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::PrincipalId;

    #[test]
    fn eviction_removes_a_request_of_the_actor_with_the_most_requests() {
        let ann = Actor::User(PrincipalId(1));
        let bob = Actor::User(PrincipalId(2));
        for has_actor_index in [true, false] {
            let mut dedup = DedupTable::default();
            if has_actor_index {
                dedup.enable_actor_index();
            }
            let mut record_request = |actor, request_number: usize| {
                let outcome = RequestOutcome::NoNewJob(request_number as u64, Reply::Done);
                let request = RequestId::from_u128(request_number as u128);
                dedup.insert(actor, request, RequestRecord { command_hash: 0, outcome });
                dedup.evict_due(request_number as u64);
            };
            record_request(bob, 0);
            (1..=DEDUP_ENTRIES_MAX).for_each(|request_number| record_request(ann, request_number));
            let is_stored = |actor, request_number| {
                dedup.get(actor, RequestId::from_u128(request_number)).is_some()
            };
            // Without the index by actor, the oldest request of all is evicted instead.
            assert_eq!((is_stored(bob, 0), is_stored(ann, 1)), (has_actor_index, !has_actor_index));
            assert_eq!(dedup.len(), DEDUP_ENTRIES_MAX);
        }
    }
}
