//! Limits of open requests to a node, for all and for each user.
//!
//! **Invariant:** no user, and no few of them, keep the others out. Each has a share at the most,
//! and the last permits are for those who have next to none.

use crate::limits::{
    DATA_CALLS_FEW, DATA_CALLS_KEPT, DATA_CALLS_MAX, DATA_CALLS_USER_MAX, DATA_REFUSALS_MAX,
};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// How many requests may be open, and whose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bounds {
    all: usize,
    /// Of one user.
    user: usize,
    /// Those for who has fewer than `few`.
    kept: usize,
    few: usize,
}

impl Bounds {
    /// Of all questions.
    pub(super) const QUESTIONS: Bounds = Bounds {
        all: DATA_CALLS_MAX,
        user: DATA_CALLS_USER_MAX,
        kept: DATA_CALLS_KEPT,
        few: DATA_CALLS_FEW,
    };
    /// Of `exec` and `forward`, which last for days: questions keep room beside them.
    pub(super) const SESSIONS: Bounds = Bounds {
        all: DATA_CALLS_MAX / 2,
        user: DATA_CALLS_USER_MAX / 2,
        kept: DATA_CALLS_KEPT / 2,
        few: DATA_CALLS_FEW / 2,
    };
    /// Of questions beyond the limits, until their members know. Of further ones those
    /// hear nothing.
    pub(super) const REFUSALS: Bounds = Bounds {
        all: DATA_REFUSALS_MAX,
        user: DATA_REFUSALS_MAX / 8,
        kept: DATA_REFUSALS_MAX / 2,
        few: DATA_CALLS_FEW,
    };
}

/// Which limit was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Full {
    /// The user has their share.
    #[error("you have {0} open there, which is the per-user limit; close one first")]
    User(usize),
    /// Others have theirs.
    #[error(
        "users have {0} open there; the remaining slots are reserved for users with fewer \
         than {1}"
    )]
    All(usize, usize),
}

/// Who asks, as coordinators number users; none: one that does not say, or asks for itself.
pub(super) type Asker = Option<u32>;

/// The open requests of each user.
#[derive(Clone, Debug)]
pub(super) struct StreamLimits {
    bounds: Bounds,
    taken: Arc<Mutex<BTreeMap<Asker, usize>>>,
}

/// The permit of an open request. Dropped, it is given back.
#[derive(Debug)]
#[must_use]
pub(super) struct StreamPermit {
    limits: StreamLimits,
    asker: Asker,
}

impl StreamLimits {
    pub(super) fn new(bounds: Bounds) -> StreamLimits {
        StreamLimits { bounds, taken: Arc::default() }
    }

    /// Takes one.
    pub(super) fn take(&self, asker: Asker) -> Result<StreamPermit, Full> {
        let mut taken = self.lock();
        let all = taken.values().sum();
        let own = taken.get(&asker).copied().unwrap_or(0);
        self.bounds.check(all, own, asker.is_some())?;
        taken.insert(asker, own + 1);
        Ok(StreamPermit { limits: self.clone(), asker })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Asker, usize>> {
        // Nothing panics while it holds them; and if so, they are still true.
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Bounds {
    /// Whether somebody who has so many of all gets another one.
    fn check(self, all: usize, own: usize, is_user: bool) -> Result<(), Full> {
        if is_user && own >= self.user {
            return Err(Full::User(self.user));
        }
        let kept = if own < self.few { 0 } else { self.kept };
        if all + kept >= self.all {
            return Err(Full::All(all, self.few));
        }
        Ok(())
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut taken = self.limits.lock();
        if let Some(count) = taken.get_mut(&self.asker) {
            *count -= 1;
            if *count == 0 {
                taken.remove(&self.asker);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FEW: Bounds = Bounds { all: 10, user: 5, kept: 4, few: 2 };

    /// As many as somebody gets who takes all.
    fn all_of(limits: &StreamLimits, asker: Asker) -> (Vec<StreamPermit>, Full) {
        let mut taken = Vec::new();
        loop {
            match limits.take(asker) {
                Ok(permit) => taken.push(permit),
                Err(full) => return (taken, full),
            }
        }
    }

    #[test]
    fn whoever_takes_all_leaves_some_to_others() {
        let limits = StreamLimits::new(FEW);
        let (first, full) = all_of(&limits, Some(1));
        assert_eq!((first.len(), full), (5, Full::User(5)));
        let (second, full) = all_of(&limits, Some(2));
        assert_eq!((second.len(), full), (2, Full::All(7, 2)), "the last ones are kept");
        let (third, _) = all_of(&limits, Some(3));
        assert_eq!(third.len(), 2);
        assert!(limits.take(Some(1)).is_err());
        drop(first);
        assert_eq!(all_of(&limits, Some(3)).0.len(), 2, "{:?}", limits.lock());
    }

    #[test]
    fn whoever_does_not_say_who_asks_has_no_share_and_leaves_the_last_places() {
        let limits = StreamLimits::new(FEW);
        let (unknown, full) = all_of(&limits, None);
        assert_eq!((unknown.len(), full), (6, Full::All(6, 2)));
        drop((limits.take(Some(1)).unwrap(), unknown));
        assert!(limits.lock().is_empty());
    }
}
