//! Limits on a node's open data requests, in total and per user.
//!
//! **Invariant:** no user or small group of users can lock out the others. Each user has a limit,
//! and the last permits are reserved for users who hold few permits.

use crate::limits::{
    DATA_CALLS_FEW, DATA_CALLS_MAX, DATA_CALLS_RESERVED, DATA_CALLS_USER_MAX, DATA_REFUSALS_MAX,
};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The limits on one kind of open request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Quota {
    total: usize,
    per_user: usize,
    /// The number of permits that only users with fewer than `light_user_threshold` open requests
    /// may acquire.
    reserved: usize,
    reserved_below: usize,
}

impl Quota {
    /// For all data requests.
    pub(super) const REQUESTS: Quota = Quota {
        total: DATA_CALLS_MAX,
        per_user: DATA_CALLS_USER_MAX,
        reserved: DATA_CALLS_RESERVED,
        reserved_below: DATA_CALLS_FEW,
    };
    /// For `exec` and `forward`, which may last for days and must leave capacity for other
    /// requests.
    pub(super) const SESSIONS: Quota = Quota {
        total: DATA_CALLS_MAX / 2,
        per_user: DATA_CALLS_USER_MAX / 2,
        reserved: DATA_CALLS_RESERVED / 2,
        reserved_below: DATA_CALLS_FEW / 2,
    };
    /// For requests over the limit, while their rejection is being sent. Further requests are
    /// dropped without a reply.
    pub(super) const REFUSALS: Quota = Quota {
        total: DATA_REFUSALS_MAX,
        per_user: DATA_REFUSALS_MAX / 8,
        reserved: DATA_REFUSALS_MAX / 2,
        reserved_below: DATA_CALLS_FEW,
    };
}

/// Which limit was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LimitReached {
    /// The per-user limit, with its value.
    #[error("you have {0} open there, which is the per-user limit; close one first")]
    User(usize),
    /// The total limit, or the part of it that is not reserved. Holds the number of open requests,
    /// and the quota's `light_user_threshold`.
    #[error(
        "users have {0} open there; the remaining slots are reserved for users with fewer \
         than {1}"
    )]
    Total(usize, usize),
}

/// The id of the requesting user; `None` if the coordinator names none or makes its own request.
pub(super) type Requester = Option<u32>;

/// Enforces a quota by counting the open requests of each user.
#[derive(Clone, Debug)]
pub(super) struct StreamLimits {
    quota: Quota,
    counts: Arc<Mutex<BTreeMap<Requester, usize>>>,
}

/// The permit of an open request. Dropping it releases the permit.
#[derive(Debug)]
#[must_use]
pub(super) struct StreamPermit {
    limits: StreamLimits,
    requester: Requester,
}

impl StreamLimits {
    pub(super) fn new(quota: Quota) -> StreamLimits {
        StreamLimits { quota, counts: Arc::default() }
    }

    /// Acquires a permit, unless a limit is reached.
    pub(super) fn take(&self, requester: Requester) -> Result<StreamPermit, LimitReached> {
        let mut counts = self.lock();
        let total_open = counts.values().sum();
        let requester_open = counts.get(&requester).copied().unwrap_or(0);
        let is_user = requester.is_some();
        self.quota.check(total_open, requester_open, is_user)?;
        counts.insert(requester, requester_open + 1);
        Ok(StreamPermit { limits: self.clone(), requester })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Requester, usize>> {
        // The counts remain valid even if a thread panicked with the lock.
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Quota {
    /// Checks whether a requester who holds `requester_open` of the `total_open` permits may
    /// acquire another.
    fn check(
        self,
        total_open: usize,
        requester_open: usize,
        is_user: bool,
    ) -> Result<(), LimitReached> {
        if is_user && requester_open >= self.per_user {
            return Err(LimitReached::User(self.per_user));
        }
        let unavailable_permits =
            if requester_open < self.reserved_below { 0 } else { self.reserved };
        if total_open + unavailable_permits >= self.total {
            return Err(LimitReached::Total(total_open, self.reserved_below));
        }
        Ok(())
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut counts = self.limits.lock();
        if let Some(count) = counts.get_mut(&self.requester) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.requester);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: Quota = Quota { total: 10, per_user: 5, reserved: 4, reserved_below: 2 };

    /// Acquires permits until a limit is reached.
    fn exhaust(limits: &StreamLimits, requester: Requester) -> (Vec<StreamPermit>, LimitReached) {
        let mut permits = Vec::new();
        loop {
            match limits.take(requester) {
                Ok(permit) => permits.push(permit),
                Err(limit) => return (permits, limit),
            }
        }
    }

    #[test]
    fn a_greedy_user_leaves_permits_for_others() {
        let limits = StreamLimits::new(SMALL);
        let (first_user_permits, limit) = exhaust(&limits, Some(1));
        assert_eq!((first_user_permits.len(), limit), (5, LimitReached::User(5)));
        let (second_user_permits, limit) = exhaust(&limits, Some(2));
        assert_eq!(
            (second_user_permits.len(), limit),
            (2, LimitReached::Total(7, 2)),
            "the rest are reserved"
        );
        let (third_user_permits, _) = exhaust(&limits, Some(3));
        assert_eq!(third_user_permits.len(), 2);
        assert!(limits.take(Some(1)).is_err());
        drop(first_user_permits);
        let (extra_permits, _) = exhaust(&limits, Some(3));
        assert_eq!(extra_permits.len(), 2, "{:?}", limits.lock());
    }

    #[test]
    fn anonymous_requests_have_no_user_limit_but_leave_the_reserve() {
        let limits = StreamLimits::new(SMALL);
        let (anonymous_permits, limit) = exhaust(&limits, None);
        assert_eq!((anonymous_permits.len(), limit), (6, LimitReached::Total(6, 2)));
        drop((limits.take(Some(1)).unwrap(), anonymous_permits));
        assert!(limits.lock().is_empty());
    }
}
