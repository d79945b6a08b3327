//! Idempotency: stores the replies to requests, so that a retry gets the original reply.
//!
//! A request that created a job is kept as long as the job. Other requests are kept for
//! `DEDUP_LIFE_MS`, and at most `DEDUP_ENTRIES_MAX` of them. Beyond that limit, the actor with the
//! most requests loses its oldest, so it cannot make another actor's retry take effect twice.

use super::by_owner::ByOwner;
use crate::command::{Actor, Reply};
use crate::limits::{DEDUP_ENTRIES_MAX, DEDUP_LIFE_MS};
use crate::table::Ordered;
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, RequestId};

/// Answered requests.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Dedup {
    /// Keyed by actor and request id, so equal ids of two actors do not collide.
    #[n(0)]
    answers: Ordered<(Actor, RequestId), Answer>,
    /// The requests that created no job, by age.
    #[n(1)]
    by_age: Ordered<(u64, Actor, RequestId), ()>,
    /// The same requests by actor; `None` below feature level 3.
    #[n(2)]
    by_owner: Option<ByOwner<Actor, RequestId>>,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Answer {
    /// The hash of the command, to detect the reuse of an id for another command.
    #[n(0)]
    pub body: u64,
    /// The result of the request.
    #[n(1)]
    pub made: Made,
}

/// The result of a request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Made {
    /// The request created this job.
    #[n(0)]
    Job(#[n(0)] JobId),
    /// Any other reply, with its time in `cluster_ms`.
    #[n(1)]
    Other(#[n(0)] u64, #[n(1)] Reply),
}

impl Dedup {
    /// The answer to a request.
    #[must_use]
    pub fn get(&self, actor: Actor, request: RequestId) -> Option<&Answer> {
        self.answers.get(&(actor, request))
    }

    /// Number of remembered requests.
    #[must_use]
    pub fn len(&self) -> usize {
        self.answers.len()
    }

    /// Whether no request is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    /// All answers.
    pub fn iter(&self) -> impl Iterator<Item = (&(Actor, RequestId), &Answer)> {
        self.answers.iter()
    }

    /// The requests that created no job, oldest first.
    pub(super) fn by_age(&self) -> impl Iterator<Item = &(u64, Actor, RequestId)> {
        self.by_age.iter().map(|(key, ())| key)
    }

    /// The requests that created no job, by actor.
    pub(super) fn by_owner(&self) -> Option<&ByOwner<Actor, RequestId>> {
        self.by_owner.as_ref()
    }

    /// Builds the index by actor, and maintains it from now on.
    pub(crate) fn begin_owners(&mut self) {
        let mut by_owner = ByOwner::default();
        for (at_ms, actor, request) in self.by_age() {
            by_owner.insert(*actor, *at_ms, *request, 1);
        }
        self.by_owner = Some(by_owner);
    }

    /// Remembers an answer.
    pub(crate) fn remember(&mut self, actor: Actor, request: RequestId, answer: Answer) {
        if let Made::Other(at_ms, _) = answer.made {
            self.by_age.insert((at_ms, actor, request), ());
            if let Some(by_owner) = &mut self.by_owner {
                by_owner.insert(actor, at_ms, request, 1);
            }
        }
        self.answers.insert((actor, request), answer);
    }

    /// Forgets the request that created a job.
    pub(crate) fn forget_job(&mut self, actor: Actor, request: RequestId) {
        self.answers.remove(&(actor, request));
    }

    /// Evicts requests that have expired or exceed the limit, a few per call.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        for _ in 0..8 {
            let Some((at_ms, actor, request)) = self.next_to_evict(now_ms) else { return };
            self.by_age.remove(&(at_ms, actor, request));
            self.answers.remove(&(actor, request));
            if let Some(by_owner) = &mut self.by_owner {
                by_owner.remove(actor, at_ms, request);
            }
        }
    }

    /// The next request to evict, if any is due.
    fn next_to_evict(&self, now_ms: u64) -> Option<(u64, Actor, RequestId)> {
        let (oldest, ()) = self.by_age.first()?;
        if oldest.0.saturating_add(DEDUP_LIFE_MS) <= now_ms {
            return Some(*oldest);
        }
        if self.by_age.len() <= DEDUP_ENTRIES_MAX {
            return None;
        }
        let oldest_of_top_actor = self.by_owner.as_ref().and_then(ByOwner::first_to_go);
        oldest_of_top_actor
            .map_or(Some(*oldest), |(actor, at_ms, request)| Some((*at_ms, *actor, *request)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::PrincipalId;

    #[test]
    fn the_actor_with_the_most_requests_loses_its_own_answers() {
        let ann = Actor::User(PrincipalId(1));
        let bob = Actor::User(PrincipalId(2));
        for is_per_actor in [true, false] {
            let mut dedup = Dedup::default();
            if is_per_actor {
                dedup.begin_owners();
            }
            let mut send = |actor, nth: usize| {
                let made = Made::Other(nth as u64, Reply::Done);
                let request = RequestId::from_u128(nth as u128);
                dedup.remember(actor, request, Answer { body: 0, made });
                dedup.expire(nth as u64);
            };
            send(bob, 0);
            (1..=DEDUP_ENTRIES_MAX).for_each(|nth| send(ann, nth));
            let known = |actor, nth| dedup.get(actor, RequestId::from_u128(nth)).is_some();
            assert_eq!((known(bob, 0), known(ann, 1)), (is_per_actor, !is_per_actor));
            assert_eq!(dedup.len(), DEDUP_ENTRIES_MAX);
        }
    }
}
