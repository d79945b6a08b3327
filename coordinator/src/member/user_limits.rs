//! Limits for each user: what one may have going on at a member at a time, so that nobody waits for
//! another's work.
//!
//! Who asks for more waits for its own calls to be answered. What waits was read before, and is
//! bounded in bytes: nobody waits for a request that others keep from coming.

use crate::limits::{
    JOB_FILES_READ_MAX, LONG_FILES_BURST, LONG_FILES_PER_SECOND, USER_CALLS_MAX,
    USER_WAITING_BYTES_MAX, USER_WATCHES_MAX, WAITING_CALL_BYTES,
};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};
use yard_common::id::PrincipalId;

/// Looks of watches that nobody notices.
const WATCH_BURST: Duration = Duration::from_millis(2);

fn time_of_files(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / LONG_FILES_PER_SECOND
}

/// What is bounded for each user.
pub(crate) struct UserLimits {
    /// Calls that are being answered.
    pub(crate) calls: PerUserLimit,
    /// Bytes of requests that wait for that.
    waiting: PerUserLimit,
    /// Watches.
    pub(crate) watches: PerUserLimit,
    /// What all watches of a user look at and tell.
    pub(crate) watch_rate: RateLimit,
    /// Job files that are being read; one at a time of each user.
    files: PerUserLimit,
    file_rate: RateLimit,
    /// Those of all users.
    readers: Arc<Semaphore>,
}

impl Default for UserLimits {
    fn default() -> UserLimits {
        UserLimits {
            calls: PerUserLimit::new(USER_CALLS_MAX),
            waiting: PerUserLimit::new(USER_WAITING_BYTES_MAX),
            watches: PerUserLimit::new(USER_WATCHES_MAX),
            files: PerUserLimit::new(1),
            file_rate: RateLimit::new(time_of_files(LONG_FILES_BURST)),
            watch_rate: RateLimit::new(WATCH_BURST),
            readers: Arc::new(Semaphore::new(JOB_FILES_READ_MAX)),
        }
    }
}

impl UserLimits {
    /// Room for a request that is about to be read, if there is any. It grows with the request.
    pub(crate) fn room(&self, user: PrincipalId) -> Option<UserPermit> {
        let mut room = self.waiting.try_enter(user)?;
        room.grow(WAITING_CALL_BYTES).then_some(room)
    }

    /// Waits until a long job file of a user may be taken. Whoever sends many waits behind its own.
    pub(crate) async fn long_file(&self, user: PrincipalId, bytes: usize) -> UserPermit {
        let turn = self.files.enter(user).await;
        self.file_rate.pass(user, time_of_files(bytes)).await;
        turn
    }

    /// Waits until a long job file may be read: behind one of each other user at most.
    pub(crate) async fn reader(&self) -> OwnedSemaphorePermit {
        let reader = Arc::clone(&self.readers).acquire_owned().await;
        reader.expect("the semaphore is never closed")
    }
}

/// So much time of each user in as much time, of whatever they have done; a burst of it at once.
pub(crate) struct RateLimit {
    burst: Duration,
    /// When what each user has done would have been done at that rate.
    users: Mutex<BTreeMap<PrincipalId, Instant>>,
}

impl RateLimit {
    fn new(burst: Duration) -> RateLimit {
        RateLimit { burst, users: Mutex::default() }
    }

    /// Waits until more may be done, which takes so much of the user's time.
    pub(crate) async fn pass(&self, user: PrincipalId, takes: Duration) {
        let now = Instant::now();
        let from = self.next(user, takes, now);
        // A timer rounds up.
        if from > now {
            sleep_until(from).await;
        }
    }

    fn next(&self, user: PrincipalId, takes: Duration, now: Instant) -> Instant {
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        // Nothing is left of users who do nothing.
        users.retain(|_, until| *until > now);
        let until = users.entry(user).or_insert(now);
        let from = until.checked_sub(self.burst).unwrap_or(now).max(now);
        *until += takes;
        from
    }
}

/// So many places for each user.
#[derive(Clone)]
pub(crate) struct PerUserLimit {
    each: usize,
    users: Arc<Mutex<BTreeMap<PrincipalId, Arc<Semaphore>>>>,
}

/// The place of a user. It is free again when this is dropped.
pub(crate) struct UserPermit {
    limit: PerUserLimit,
    user: PrincipalId,
    /// Taken when it is dropped.
    place: Option<OwnedSemaphorePermit>,
}

impl PerUserLimit {
    pub(crate) fn new(each: usize) -> PerUserLimit {
        PerUserLimit { each, users: Arc::default() }
    }

    fn places(&self, user: PrincipalId) -> Arc<Semaphore> {
        let mut users = self.users.lock().unwrap_or_else(PoisonError::into_inner);
        let places = users.entry(user).or_insert_with(|| Arc::new(Semaphore::new(self.each)));
        Arc::clone(places)
    }

    /// Waits for a place, in the order of asking.
    pub(crate) async fn enter(&self, user: PrincipalId) -> UserPermit {
        // If nobody waits for it any more, the turn is dropped with its place, or without one.
        let mut turn = UserPermit { limit: self.clone(), user, place: None };
        let place = self.places(user).acquire_owned().await;
        turn.place = Some(place.expect("the semaphore is never closed"));
        turn
    }

    /// A place, if one is free.
    pub(crate) fn try_enter(&self, user: PrincipalId) -> Option<UserPermit> {
        let place = self.places(user).try_acquire_owned().ok()?;
        Some(UserPermit { limit: self.clone(), user, place: Some(place) })
    }
}

impl UserPermit {
    /// How many other places its user has.
    pub(crate) fn others(&self) -> usize {
        let free = self.limit.places(self.user).available_permits();
        (self.limit.each - free).saturating_sub(1)
    }

    /// Takes so many more places, if they are free.
    pub(crate) fn grow(&mut self, count: usize) -> bool {
        let Ok(count) = u32::try_from(count) else { return false };
        let more = self.limit.places(self.user).try_acquire_many_owned(count);
        match (&mut self.place, more) {
            (Some(place), Ok(more)) => place.merge(more),
            (None, _) | (_, Err(_)) => return false,
        }
        true
    }
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        let mut users = self.limit.users.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.place.take());
        // Nothing is left of users who do nothing. Who waits has a copy.
        let idle = |places: &Arc<Semaphore>| {
            Arc::strong_count(places) == 1 && places.available_permits() == self.limit.each
        };
        if users.get(&self.user).is_some_and(idle) {
            users.remove(&self.user);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const ANN: PrincipalId = PrincipalId(1);
    const BOB: PrincipalId = PrincipalId(2);
    const CAS: PrincipalId = PrincipalId(3);

    #[tokio::test]
    async fn a_user_waits_for_its_own_work_alone() {
        let limit = PerUserLimit::new(2);
        let first = limit.enter(ANN).await;
        let second = limit.enter(ANN).await;
        let mut third = Box::pin(limit.enter(ANN));
        assert!((&mut third).now_or_never().is_none());
        assert!(limit.try_enter(ANN).is_none() && limit.try_enter(BOB).is_some());
        drop(first);
        let third = third.now_or_never().expect("there is a place");
        let dropped = limit.enter(ANN).now_or_never();
        assert!(dropped.is_none());
        drop((second, third));
        assert!(limit.users.lock().unwrap().is_empty(), "nothing is left of those who do nothing");
    }

    #[tokio::test]
    async fn files_of_one_user_are_no_queue_for_others() {
        let users = UserLimits::default();
        let _taken = users.long_file(ANN, 1).await;
        let mut waiting: Vec<_> = (0..100).map(|_| Box::pin(users.long_file(ANN, 1))).collect();
        assert!(waiting.iter_mut().all(|file| file.now_or_never().is_none()));
        assert!(users.long_file(BOB, 1).now_or_never().is_some());
    }

    #[test]
    fn a_user_waits_after_a_burst_at_the_rate_of_all() {
        let each = Duration::from_secs(1);
        let rate = RateLimit::new(4 * each);
        let now = Instant::now();
        let waits = |user, now| rate.next(user, each, now).duration_since(now);
        assert!((0..5).all(|_| waits(ANN, now).is_zero()), "a burst");
        assert_eq!([waits(ANN, now), waits(ANN, now)], [each, 2 * each]);
        assert!(waits(BOB, now).is_zero());
        assert_eq!(waits(ANN, now + 3 * each), Duration::ZERO);
        assert!(waits(CAS, now + 20 * each).is_zero());
        assert_eq!(rate.users.lock().unwrap().len(), 1, "nothing is left of those who do nothing");
    }
}
