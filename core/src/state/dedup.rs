//! Idempotency: requests that were answered, so that a retry gets the first answer.
//!
//! A request that made a job is remembered as long as the job. Others are remembered for
//! `DEDUP_LIFE_MS`, and `DEDUP_ENTRIES_MAX` of them at most: when there are more, whoever made most
//! of them loses its oldest, and nobody else's retry takes effect twice.

use super::by_owner::ByOwner;
use crate::command::{Actor, Reply};
use crate::limits::{DEDUP_ENTRIES_MAX, DEDUP_LIFE_MS};
use crate::table::Ordered;
use minicbor::{Decode, Encode};
use yard_common::id::{JobId, RequestId};

/// Answered requests.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Dedup {
    /// By who asked and the request; equal requests of two actors are different.
    #[n(0)]
    answers: Ordered<(Actor, RequestId), Answer>,
    /// Those that made no job, by age.
    #[n(1)]
    by_age: Ordered<(u64, Actor, RequestId), ()>,
    /// The same by who asked; none below feature level 3.
    #[n(2)]
    by_owner: Option<ByOwner<Actor, RequestId>>,
}

/// The answer to a request.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Answer {
    /// Hash of the command, so that the same id with another body is noticed.
    #[n(0)]
    pub body: u64,
    /// What was made.
    #[n(1)]
    pub made: Made,
}

/// What a request made.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Made {
    /// A job.
    #[n(0)]
    Job(#[n(0)] JobId),
    /// Something else, at this time in `cluster_ms`.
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

    /// Whether none is remembered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.answers.is_empty()
    }

    /// All answers.
    pub fn iter(&self) -> impl Iterator<Item = (&(Actor, RequestId), &Answer)> {
        self.answers.iter()
    }

    /// Requests that made no job, oldest first.
    pub(super) fn by_age(&self) -> impl Iterator<Item = &(u64, Actor, RequestId)> {
        self.by_age.iter().map(|(key, ())| key)
    }

    /// The same by who asked.
    pub(super) fn by_owner(&self) -> Option<&ByOwner<Actor, RequestId>> {
        self.by_owner.as_ref()
    }

    /// Begins to count them by who asked.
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

    /// Forgets the request that made a job.
    pub(crate) fn forget_job(&mut self, actor: Actor, request: RequestId) {
        self.answers.remove(&(actor, request));
    }

    /// Forgets what is too old or too much, a few at a time.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        for _ in 0..8 {
            let Some((at_ms, actor, request)) = self.next_to_go(now_ms) else { return };
            self.by_age.remove(&(at_ms, actor, request));
            self.answers.remove(&(actor, request));
            if let Some(by_owner) = &mut self.by_owner {
                by_owner.remove(actor, at_ms, request);
            }
        }
    }

    /// The request that is forgotten next, if one is due.
    fn next_to_go(&self, now_ms: u64) -> Option<(u64, Actor, RequestId)> {
        let (oldest, ()) = self.by_age.first()?;
        if oldest.0.saturating_add(DEDUP_LIFE_MS) <= now_ms {
            return Some(*oldest);
        }
        if self.by_age.len() <= DEDUP_ENTRIES_MAX {
            return None;
        }
        let of_most = self.by_owner.as_ref().and_then(ByOwner::first_to_go);
        of_most.map_or(Some(*oldest), |(actor, at_ms, request)| Some((*at_ms, *actor, *request)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::PrincipalId;

    #[test]
    fn whoever_asks_for_much_loses_its_own_answers() {
        let (ann, bob) = (Actor::User(PrincipalId(1)), Actor::User(PrincipalId(2)));
        for counted in [true, false] {
            let mut dedup = Dedup::default();
            if counted {
                dedup.begin_owners();
            }
            let mut asks = |actor, nth: usize| {
                let made = Made::Other(nth as u64, Reply::Done);
                let request = RequestId::from_u128(nth as u128);
                dedup.remember(actor, request, Answer { body: 0, made });
                dedup.expire(nth as u64);
            };
            asks(bob, 0);
            (1..=DEDUP_ENTRIES_MAX).for_each(|nth| asks(ann, nth));
            let known = |actor, nth| dedup.get(actor, RequestId::from_u128(nth)).is_some();
            assert_eq!((known(bob, 0), known(ann, 1)), (counted, !counted));
            assert_eq!(dedup.len(), DEDUP_ENTRIES_MAX);
        }
    }
}
