//! Limits on a node's open data requests, in total and per user. A data request, or *data call*,
//! reads logs or files, or opens an interactive session.
//!
//! **Invariant:** no user or small group of users can lock out the others. Each user has a limit,
//! and some permits are reserved for **light users**, who have few open requests.

use crate::limits::{
    DATA_CALLS_LIGHT_USER_THRESHOLD, DATA_CALLS_MAX, DATA_CALLS_PER_USER_MAX, DATA_CALLS_RESERVED,
    DATA_REFUSALS_MAX,
};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The limits on one kind of open request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RequestLimits {
    total_max: usize,
    per_user_max: usize,
    /// The number of permits that only users with fewer than `light_user_threshold` open requests
    /// may acquire.
    reserved_permit_count: usize,
    light_user_threshold: usize,
}

impl RequestLimits {
    /// For all data requests.
    pub(super) const REQUESTS: RequestLimits = RequestLimits {
        total_max: DATA_CALLS_MAX,
        per_user_max: DATA_CALLS_PER_USER_MAX,
        reserved_permit_count: DATA_CALLS_RESERVED,
        light_user_threshold: DATA_CALLS_LIGHT_USER_THRESHOLD,
    };
    /// For `exec` and `forward`, which may last for days and must leave capacity for other
    /// requests.
    pub(super) const INTERACTIVE_SESSIONS: RequestLimits = RequestLimits {
        total_max: DATA_CALLS_MAX / 2,
        per_user_max: DATA_CALLS_PER_USER_MAX / 2,
        reserved_permit_count: DATA_CALLS_RESERVED / 2,
        light_user_threshold: DATA_CALLS_LIGHT_USER_THRESHOLD / 2,
    };
    /// For sending the refusals of requests that exceed `REQUESTS`. Beyond these limits, requests
    /// are dropped without a reply.
    pub(super) const REFUSALS: RequestLimits = RequestLimits {
        total_max: DATA_REFUSALS_MAX,
        per_user_max: DATA_REFUSALS_MAX / 8,
        reserved_permit_count: DATA_REFUSALS_MAX / 2,
        light_user_threshold: DATA_CALLS_LIGHT_USER_THRESHOLD,
    };
}

/// Which limit was reached. The message follows "node NAME cannot accept more REQUESTS from you
/// now: ", in `busy_error`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum LimitReached {
    /// The per-user limit, with its value.
    #[error("you have {0} open there, which is the per-user limit; close one first")]
    User(usize),
    /// The total limit, or the part of it that is not reserved. Holds the number of open requests,
    /// and the `light_user_threshold`.
    #[error(
        "users have {0} open there; the remaining slots are reserved for users with fewer \
         than {1}"
    )]
    Total(usize, usize),
}

/// The id of the requesting user; `None` if the coordinator sent no user id, or makes the request
/// on its own behalf.
pub(super) type Requester = Option<u32>;

/// Enforces limits by counting the open requests of each user.
#[derive(Clone, Debug)]
pub(super) struct RequestLimiter {
    limits: RequestLimits,
    open_counts: Arc<Mutex<BTreeMap<Requester, usize>>>,
}

/// The permit of an open request. Dropping it releases the permit.
#[derive(Debug)]
#[must_use]
pub(super) struct RequestPermit {
    limiter: RequestLimiter,
    requester: Requester,
}

impl RequestLimiter {
    pub(super) fn new(limits: RequestLimits) -> RequestLimiter {
        RequestLimiter { limits, open_counts: Arc::default() }
    }

    /// Acquires a permit, unless a limit is reached.
    pub(super) fn try_acquire(&self, requester: Requester) -> Result<RequestPermit, LimitReached> {
        let mut counts = self.lock_counts();
        let total_open_count = counts.values().sum();
        let requester_open_count = counts.get(&requester).copied().unwrap_or(0);
        let is_user = requester.is_some();
        self.limits.check(total_open_count, requester_open_count, is_user)?;
        counts.insert(requester, requester_open_count + 1);
        Ok(RequestPermit { limiter: self.clone(), requester })
    }

    fn lock_counts(&self) -> MutexGuard<'_, BTreeMap<Requester, usize>> {
        // The counts remain valid even if a thread panicked with the lock.
        self.open_counts.lock()
    }
}

impl RequestLimits {
    /// Checks whether a requester who has `requester_open_count` of the `total_open_count` permits
    /// may acquire another.
    fn check(
        self,
        total_open_count: usize,
        requester_open_count: usize,
        is_user: bool,
    ) -> Result<(), LimitReached> {
        if is_user && requester_open_count >= self.per_user_max {
            return Err(LimitReached::User(self.per_user_max));
        }
        let unavailable_permit_count = if requester_open_count < self.light_user_threshold {
            0
        } else {
            self.reserved_permit_count
        };
        if total_open_count + unavailable_permit_count >= self.total_max {
            return Err(LimitReached::Total(total_open_count, self.light_user_threshold));
        }
        Ok(())
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.lock_counts();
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

    const SMALL_LIMITS: RequestLimits = RequestLimits {
        total_max: 10,
        per_user_max: 5,
        reserved_permit_count: 4,
        light_user_threshold: 2,
    };

    /// Acquires permits until a limit is reached.
    fn acquire_until_limit(
        limiter: &RequestLimiter,
        requester: Requester,
    ) -> (Vec<RequestPermit>, LimitReached) {
        let mut permits = Vec::new();
        loop {
            match limiter.try_acquire(requester) {
                Ok(permit) => permits.push(permit),
                Err(limit) => return (permits, limit),
            }
        }
    }

    #[test]
    fn a_greedy_user_leaves_permits_for_others() {
        let limiter = RequestLimiter::new(SMALL_LIMITS);
        let (first_user_permits, limit) = acquire_until_limit(&limiter, Some(1));
        assert_eq!((first_user_permits.len(), limit), (5, LimitReached::User(5)));
        let (second_user_permits, limit) = acquire_until_limit(&limiter, Some(2));
        assert_eq!(
            (second_user_permits.len(), limit),
            (2, LimitReached::Total(7, 2)),
            "the rest are reserved"
        );
        let (third_user_permits, _) = acquire_until_limit(&limiter, Some(3));
        assert_eq!(third_user_permits.len(), 2);
        assert!(limiter.try_acquire(Some(1)).is_err());
        drop(first_user_permits);
        let (extra_permits, _) = acquire_until_limit(&limiter, Some(3));
        assert_eq!(extra_permits.len(), 2, "{:?}", limiter.lock_counts());
    }

    #[test]
    fn requests_without_a_user_are_exempt_only_from_the_per_user_limit() {
        let limiter = RequestLimiter::new(SMALL_LIMITS);
        let (userless_permits, limit) = acquire_until_limit(&limiter, None);
        assert_eq!((userless_permits.len(), limit), (6, LimitReached::Total(6, 2)));
        drop((limiter.try_acquire(Some(1)).unwrap(), userless_permits));
        assert!(limiter.lock_counts().is_empty());
    }
}
