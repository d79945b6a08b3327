//! Per-user concurrency and rate limits on one coordinator, so that one user's backlog does not
//! delay other users.
//!
//! A user over the limit waits for their own earlier calls to finish. A request's body is read
//! completely before the request waits. Otherwise, unread bodies could fill the connection's
//! flow-control window, and block a call that already holds a permit. The buffered bytes are
//! limited too.

use crate::limits::{
    JOB_FILE_PARSES_MAX, LARGE_JOB_FILE_BURST_BYTES, LARGE_JOB_FILE_BYTES_PER_SECOND,
    USER_BUFFERED_BYTES_MAX, USER_CALLS_MAX, USER_WATCHES_MAX, WAITING_CALL_OVERHEAD_BYTES,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use yard_common::id::PrincipalId;

/// The processing time that a user's watches (event streams) may use in a burst, before they are
/// rate-limited.
const WATCH_BURST_TIME: Duration = Duration::from_millis(2);

/// The cost of a job file of this size in the per-user rate limit: the time that its bytes take at
/// the allowed rate.
fn job_file_cost(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / LARGE_JOB_FILE_BYTES_PER_SECOND
}

/// The limits that apply to each user.
pub(crate) struct UserLimits {
    /// Calls in progress.
    pub(crate) calls: PerUserLimit,
    /// Bytes of buffered requests that wait for a permit of `calls`. One permit stands for one
    /// byte.
    buffered_bytes: PerUserLimit,
    /// Open watches (event streams).
    pub(crate) watches: PerUserLimit,
    /// Limits the share of time that a user's watches spend on scanning and sending events.
    pub(crate) watch_rate: RateLimit,
    /// Large job files that are being submitted: one at a time for each user.
    large_job_files: PerUserLimit,
    /// The rate at which a user may submit large job files.
    job_file_rate: RateLimit,
    /// Large job files that are being parsed, for all users together.
    parser_permits: Arc<Semaphore>,
}

impl Default for UserLimits {
    fn default() -> UserLimits {
        UserLimits {
            calls: PerUserLimit::new(USER_CALLS_MAX),
            buffered_bytes: PerUserLimit::new(USER_BUFFERED_BYTES_MAX),
            watches: PerUserLimit::new(USER_WATCHES_MAX),
            large_job_files: PerUserLimit::new(1),
            job_file_rate: RateLimit::new(job_file_cost(LARGE_JOB_FILE_BURST_BYTES)),
            watch_rate: RateLimit::new(WATCH_BURST_TIME),
            parser_permits: Arc::new(Semaphore::new(JOB_FILE_PARSES_MAX)),
        }
    }
}

impl UserLimits {
    /// Reserves buffer space for a request that is about to be read. Returns `None` if the user has
    /// no space left. The caller adds bytes with [`UserPermit::try_grow`] as the body arrives.
    pub(crate) fn try_reserve_buffer(&self, user: PrincipalId) -> Option<UserPermit> {
        let mut permit = self.buffered_bytes.try_acquire(user)?;
        permit.try_grow(WAITING_CALL_OVERHEAD_BYTES).then_some(permit)
    }

    /// Waits until a user may submit a large job file. The file queues only behind that user's
    /// other files.
    pub(crate) async fn admit_large_job_file(&self, user: PrincipalId, bytes: usize) -> UserPermit {
        let permit = self.large_job_files.acquire(user).await;
        self.job_file_rate.throttle(user, job_file_cost(bytes)).await;
        permit
    }

    /// Waits for a permit to parse a large job file. The caller must hold the permit from
    /// [`Self::admit_large_job_file`], which admits one file per user. So at most one file of each
    /// other user is ahead in the queue.
    pub(crate) async fn acquire_parser_permit(&self) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.parser_permits).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }
}

/// A per-user rate limit. The cost of each operation is a duration. A user may incur one second of
/// cost per second of real time, and may run ahead of that rate by `burst`.
pub(crate) struct RateLimit {
    burst: Duration,
    /// For each user, the instant at which the costs of all admitted operations will be paid off.
    paid_off_at_by_user: Mutex<BTreeMap<PrincipalId, Instant>>,
}

impl RateLimit {
    fn new(burst: Duration) -> RateLimit {
        RateLimit { burst, paid_off_at_by_user: Mutex::default() }
    }

    /// Waits until the user may start an operation, and charges its `cost`.
    pub(crate) async fn throttle(&self, user: PrincipalId, cost: Duration) {
        let now = Instant::now();
        let start_at = self.reserve(user, cost, now);
        // Skip the timer if there is no delay: timers round up.
        if start_at > now {
            sleep_until(start_at).await;
        }
    }

    /// Charges `cost` to the user, and returns the instant at which the operation may start.
    fn reserve(&self, user: PrincipalId, cost: Duration, now: Instant) -> Instant {
        let mut paid_off_at_by_user = self.paid_off_at_by_user.lock();
        // Drop the entries of idle users.
        paid_off_at_by_user.retain(|_, paid_off_at| *paid_off_at > now);
        let paid_off_at = paid_off_at_by_user.entry(user).or_insert(now);
        let start_at = paid_off_at.checked_sub(self.burst).unwrap_or(now).max(now);
        *paid_off_at += cost;
        start_at
    }
}

/// A semaphore for each user, all with the same number of permits.
#[derive(Clone)]
pub(crate) struct PerUserLimit {
    permits_per_user: usize,
    semaphores: Arc<Mutex<BTreeMap<PrincipalId, Arc<Semaphore>>>>,
}

/// One or more permits of a user, released on drop.
pub(crate) struct UserPermit {
    limit: PerUserLimit,
    user: PrincipalId,
    /// `None` while the permit is being acquired, and during `drop`.
    permit: Option<OwnedSemaphorePermit>,
}

impl PerUserLimit {
    pub(crate) fn new(permits_per_user: usize) -> PerUserLimit {
        PerUserLimit { permits_per_user, semaphores: Arc::default() }
    }

    fn semaphore_for(&self, user: PrincipalId) -> Arc<Semaphore> {
        let mut semaphores = self.semaphores.lock();
        let semaphore = semaphores
            .entry(user)
            .or_insert_with(|| Arc::new(Semaphore::new(self.permits_per_user)));
        Arc::clone(semaphore)
    }

    /// Waits for a permit. Callers are served in order.
    pub(crate) async fn acquire(&self, user: PrincipalId) -> UserPermit {
        // Create the guard first, so that its `drop` removes the user's entry even if this wait is
        // cancelled.
        let mut guard = UserPermit { limit: self.clone(), user, permit: None };
        let permit = self.semaphore_for(user).acquire_owned().await;
        guard.permit = Some(permit.expect("the semaphore is never closed"));
        guard
    }

    /// Takes a permit, if one is available.
    pub(crate) fn try_acquire(&self, user: PrincipalId) -> Option<UserPermit> {
        let permit = self.semaphore_for(user).try_acquire_owned().ok()?;
        Some(UserPermit { limit: self.clone(), user, permit: Some(permit) })
    }
}

impl UserPermit {
    /// How many permits the user holds in addition to this one, which is assumed to be a single
    /// permit.
    pub(crate) fn other_permit_count(&self) -> usize {
        let available = self.limit.semaphore_for(self.user).available_permits();
        (self.limit.permits_per_user - available).saturating_sub(1)
    }

    /// Adds `count` permits to this one. Returns false if they are not available.
    pub(crate) fn try_grow(&mut self, count: usize) -> bool {
        let Ok(count) = u32::try_from(count) else { return false };
        let extra_permit = self.limit.semaphore_for(self.user).try_acquire_many_owned(count);
        match (&mut self.permit, extra_permit) {
            (Some(permit), Ok(extra_permit)) => permit.merge(extra_permit),
            (None, _) | (_, Err(_)) => return false,
        }
        true
    }
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        let mut semaphores = self.limit.semaphores.lock();
        drop(self.permit.take());
        // Drop the entry of an idle user. A waiting caller holds a clone of the `Arc`.
        let is_idle = |semaphore: &Arc<Semaphore>| {
            Arc::strong_count(semaphore) == 1
                && semaphore.available_permits() == self.limit.permits_per_user
        };
        if semaphores.get(&self.user).is_some_and(is_idle) {
            semaphores.remove(&self.user);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const ANN: PrincipalId = PrincipalId(1);
    const BOB: PrincipalId = PrincipalId(2);
    const CAROL: PrincipalId = PrincipalId(3);

    #[tokio::test]
    async fn user_waits_only_for_their_own_permits() {
        let limit = PerUserLimit::new(2);
        let first_permit = limit.acquire(ANN).await;
        let second_permit = limit.acquire(ANN).await;
        let mut third_acquire = Box::pin(limit.acquire(ANN));
        assert!((&mut third_acquire).now_or_never().is_none());
        assert!(limit.try_acquire(ANN).is_none() && limit.try_acquire(BOB).is_some());
        drop(first_permit);
        let third_permit = third_acquire.now_or_never().expect("a permit was released");
        let cancelled_acquire = limit.acquire(ANN).now_or_never();
        assert!(cancelled_acquire.is_none());
        drop((second_permit, third_permit));
        assert!(limit.semaphores.lock().is_empty(), "idle users have no entry");
    }

    #[tokio::test]
    async fn queued_job_files_do_not_delay_other_users() {
        let limits = UserLimits::default();
        let _permit = limits.admit_large_job_file(ANN, 1).await;
        let mut queued_files: Vec<_> =
            (0..100).map(|_| Box::pin(limits.admit_large_job_file(ANN, 1))).collect();
        assert!(queued_files.iter_mut().all(|file| file.now_or_never().is_none()));
        assert!(limits.admit_large_job_file(BOB, 1).now_or_never().is_some());
    }

    #[test]
    fn rate_limit_delays_a_user_only_after_their_burst() {
        let cost = Duration::from_secs(1);
        let rate = RateLimit::new(4 * cost);
        let now = Instant::now();
        let delay = |user, now| rate.reserve(user, cost, now).duration_since(now);
        assert!((0..5).all(|_| delay(ANN, now).is_zero()), "a burst is not delayed");
        assert_eq!([delay(ANN, now), delay(ANN, now)], [cost, 2 * cost]);
        assert!(delay(BOB, now).is_zero());
        assert_eq!(delay(ANN, now + 3 * cost), Duration::ZERO);
        assert!(delay(CAROL, now + 20 * cost).is_zero());
        assert_eq!(rate.paid_off_at_by_user.lock().len(), 1, "idle users have no entry");
    }
}
