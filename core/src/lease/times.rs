//! How long a lease lasts, and how long a coordinator waits before it promises not to renew it.
//!
//! Invariant of [`LeaseTimes`]: a coordinator's wait outlasts the lease and the time to kill the
//! ranks. This holds even if the coordinator's clock runs fast and the node's clock runs slow, each
//! by [`DRIFT_PPM`] (`e`): `wait / (1 + e) >= lease / (1 - e) + kill`. The constructor checks this
//! in exact integers. The wait is `lease + kill` plus the *clock slack*, which is `3e * lease`.

use super::membership::Membership;
use crate::limits::{
    DURATION_MS_MAX, FENCE_GRACE_MS_MAX, FENCE_MS_DEFAULT, FREEZE_AFTER_MS, SINGLE_VOTER_FENCE_MS,
    TOLERANT_ISOLATION_TIMEOUT_MS,
};
use thiserror::Error;
use yard_common::format_duration;

/// The largest tolerated rate error of a machine's boot clock, in parts per million: 0.1 %. Crystal
/// clocks drift by less than 100 ppm; a larger error means a broken machine.
pub const DRIFT_PPM: u64 = 1_000;
/// The shortest lease. With a shorter one, a routine pause of a machine would lose the lease.
pub const LEASE_MS_MIN: u64 = 1_000;
/// The longest lease. It is long enough to outlast a pause of the VM that its cloud has announced.
pub const LEASE_MS_MAX: u64 = 60_000;
/// The fewest renewals per lease duration, so that the lease survives one or two lost messages.
pub const RENEWALS_PER_LEASE_MIN: u64 = 3;
/// The most renewals per lease duration. The lease holder remembers this many send times.
pub const RENEWALS_PER_LEASE_MAX: u64 = 64;

const MILLION: u64 = 1_000_000;

/// The deadlines that an acknowledged renewal extends. A job's isolation class determines which of
/// them kills its ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeadlineKind {
    /// The expiry of the lease itself, when a node kills its `strict` ranks.
    Strict,
    /// When a node kills its `fenced` ranks. They survive a short coordinator outage.
    Fenced,
    /// When a node kills its `tolerant` ranks: hours after the last renewal.
    Tolerant,
}

/// The durations of the lease protocol. Each pool may have its own.
///
/// A *self-kill time* is how long after the last renewal a node kills the ranks of an isolation
/// class. The fence time is the self-kill time of `fenced` ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseTimes {
    lease_ms: u64,
    /// The interval between two renewals.
    renew_interval_ms: u64,
    /// How long after a deadline a kill may take to reach the last process.
    kill_duration_ms: u64,
    /// The self-kill time of `fenced` ranks.
    fence_ms: u64,
    /// The self-kill time of `fenced` ranks in a cluster with a single coordinator.
    single_voter_fence_ms: u64,
    /// The self-kill time of `tolerant` ranks.
    tolerant_self_kill_ms: u64,
}

/// Why lease times are invalid. Each message names the field, its value and the valid range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LeaseTimesError {
    /// The lease is too short or too long.
    #[error(
        "lease_ms is {}", out_of_range(*.lease_ms, LEASE_MS_MIN, LEASE_MS_MAX)
    )]
    LeaseDuration {
        /// The refused value.
        lease_ms: u64,
    },
    /// Renewals are too rare to tolerate a lost one, or too frequent to be remembered.
    #[error(
        "renew_ms is {} for this lease", out_of_range(*.renew_ms, *.min_ms, *.max_ms)
    )]
    RenewInterval {
        /// The refused value.
        renew_ms: u64,
        /// The shortest valid interval.
        min_ms: u64,
        /// The longest valid interval.
        max_ms: u64,
    },
    /// The time for a kill is zero, or too long for the clock slack of this lease to cover.
    #[error("kill_ms is {} for this lease", out_of_range(*.kill_ms, 1, *.max_ms))]
    KillDuration {
        /// The refused value.
        kill_ms: u64,
        /// The longest valid time.
        max_ms: u64,
    },
    /// A self-kill time is too long, or below its minimum, which is the lease or the fence time.
    #[error(
        "{field} is {}: the fence time must be at least the lease, and the single-coordinator and \
         tolerant times at least the fence time",
        out_of_range(*.value_ms, *.min_ms, DURATION_MS_MAX)
    )]
    SelfKillTime {
        /// The label that the message uses for the invalid time: `fenced_ms` (the fence time),
        /// `fenced_alone_ms` (the fence time with a single coordinator) or `tolerant_ms` (the
        /// self-kill time of `tolerant` ranks).
        field: &'static str,
        /// The refused value.
        value_ms: u64,
        /// The shortest valid time.
        min_ms: u64,
    },
}

/// A refused value and the valid range, for a message.
fn out_of_range(value_ms: u64, min_ms: u64, max_ms: u64) -> String {
    let min = format_duration(min_ms);
    let max = format_duration(max_ms);
    format!("{}; use a duration from {min} to {max}", format_duration(value_ms))
}

impl LeaseTimes {
    /// A lease of 3 s, renewed every 0.5 s, and 0.2 s for a kill. The self-kill time is 60 s for
    /// `fenced` ranks (1 h with a single coordinator), and 6 h for `tolerant` ones.
    pub const DEFAULT: LeaseTimes = match LeaseTimes::new(3_000, 500, 200) {
        Ok(times) => times,
        Err(_) => panic!("the default lease times are valid"),
    };

    /// Validates lease times, and adds the default self-kill times.
    ///
    /// `lease_ms` is how long one renewal lasts. `kill_duration_ms` is how long after a deadline a
    /// kill may take to reach the last process.
    ///
    /// # Errors
    /// If a value is out of range, or if `kill_duration_ms` is more than the clock slack can cover.
    pub const fn new(
        lease_ms: u64,
        renew_interval_ms: u64,
        kill_duration_ms: u64,
    ) -> Result<Self, LeaseTimesError> {
        if lease_ms < LEASE_MS_MIN || lease_ms > LEASE_MS_MAX {
            return Err(LeaseTimesError::LeaseDuration { lease_ms });
        }
        let min_ms = lease_ms.div_ceil(RENEWALS_PER_LEASE_MAX);
        let max_ms = lease_ms / RENEWALS_PER_LEASE_MIN;
        if renew_interval_ms < min_ms || renew_interval_ms > max_ms {
            return Err(LeaseTimesError::RenewInterval {
                renew_ms: renew_interval_ms,
                min_ms,
                max_ms,
            });
        }
        // lease (1 + 3e) + kill >= (1 + e) (lease / (1 - e) + kill), solved for kill.
        let kill_ms_max = lease_ms * (MILLION - 3 * DRIFT_PPM) / (MILLION - DRIFT_PPM);
        if kill_duration_ms == 0 || kill_duration_ms > kill_ms_max {
            return Err(LeaseTimesError::KillDuration {
                kill_ms: kill_duration_ms,
                max_ms: kill_ms_max,
            });
        }
        Ok(LeaseTimes {
            lease_ms,
            renew_interval_ms,
            kill_duration_ms,
            fence_ms: FENCE_MS_DEFAULT,
            single_voter_fence_ms: SINGLE_VOTER_FENCE_MS,
            tolerant_self_kill_ms: TOLERANT_ISOLATION_TIMEOUT_MS,
        })
    }

    /// The times of a lease of `lease_ms`. Like the default lease, it is renewed six times within
    /// its length, so that it survives lost messages.
    ///
    /// # Errors
    /// If the duration is out of range.
    pub const fn for_lease(lease_ms: u64) -> Result<Self, LeaseTimesError> {
        LeaseTimes::new(lease_ms, lease_ms / 6, LeaseTimes::DEFAULT.kill_duration_ms)
    }

    /// The same lease with other self-kill times.
    ///
    /// `single_voter_fence_ms` replaces `fence_ms` in a cluster with a single coordinator, whose
    /// restart would otherwise kill all `fenced` ranks.
    ///
    /// # Errors
    /// Unless `lease_ms <= fence_ms <= single_voter_fence_ms` and `fence_ms <=
    /// tolerant_self_kill_ms`, all within [`DURATION_MS_MAX`].
    pub const fn with_self_kill_times(
        self,
        fence_ms: u64,
        single_voter_fence_ms: u64,
        tolerant_self_kill_ms: u64,
    ) -> Result<Self, LeaseTimesError> {
        // Each entry is (a time's label in error messages, its value, its minimum).
        let checks = [
            ("fenced_ms", fence_ms, self.lease_ms),
            ("fenced_alone_ms", single_voter_fence_ms, fence_ms),
            ("tolerant_ms", tolerant_self_kill_ms, fence_ms),
        ];
        let mut index = 0;
        while index < checks.len() {
            let (field, value_ms, min_ms) = checks[index];
            if value_ms < min_ms || value_ms > DURATION_MS_MAX {
                return Err(LeaseTimesError::SelfKillTime { field, value_ms, min_ms });
            }
            index += 1;
        }
        Ok(LeaseTimes { fence_ms, single_voter_fence_ms, tolerant_self_kill_ms, ..self })
    }

    /// The same lease with the fence times that the leader has sent. If either is invalid, both
    /// are ignored.
    #[must_use]
    pub fn with_fence_times(self, fence_ms: u64, single_voter_fence_ms: u64) -> Self {
        self.with_self_kill_times(fence_ms, single_voter_fence_ms, self.tolerant_self_kill_ms)
            .unwrap_or(self)
    }

    /// The longest grace period between the ranks' stop signal and their self-kill.
    #[must_use]
    pub fn grace_ms_max(&self) -> u64 {
        (self.fence_ms / 4).min(FENCE_GRACE_MS_MAX)
    }

    /// The interval at which a node without a lease polls its arbiters. It is short enough that
    /// one poll may be lost before the ranks are frozen, and several before their stop signal.
    #[must_use]
    pub fn poll_interval_ms(&self) -> u64 {
        (self.fence_ms / 12).min(FREEZE_AFTER_MS / 3)
    }

    /// The time from a poll that the node won to the deadline of this kind. `None` if polls do not
    /// extend that deadline. A node *wins* a poll if at least half of its arbiters vouch.
    #[must_use]
    pub fn timeout_after_poll_ms(&self, kind: DeadlineKind) -> Option<u64> {
        match kind {
            DeadlineKind::Strict => None,
            DeadlineKind::Fenced => Some(self.fence_ms),
            DeadlineKind::Tolerant => Some(self.tolerant_self_kill_ms),
        }
    }

    /// How long one renewal lasts, counted from when it was sent.
    #[must_use]
    pub const fn lease_ms(&self) -> u64 {
        self.lease_ms
    }

    /// The interval between two renewals.
    #[must_use]
    pub const fn renew_interval_ms(&self) -> u64 {
        self.renew_interval_ms
    }

    /// How long a coordinator waits after its last acknowledgment before it may promise not to
    /// renew the lease.
    #[must_use]
    pub const fn promise_wait_ms(&self) -> u64 {
        self.promise_wait_ms_for(self.lease_ms)
    }

    /// [`promise_wait_ms`](Self::promise_wait_ms) for a lease of another length and the same
    /// time to kill: `lease (1 + 3e) + kill`, rounded up.
    #[must_use]
    pub const fn promise_wait_ms_for(&self, lease_ms: u64) -> u64 {
        let slack_ms = lease_ms.saturating_mul(3 * DRIFT_PPM).div_ceil(MILLION);
        lease_ms.saturating_add(slack_ms).saturating_add(self.kill_duration_ms)
    }

    /// The time from sending a renewal to the deadline of this kind, under this membership.
    #[must_use]
    pub fn timeout_after_renewal_ms(&self, kind: DeadlineKind, membership: &Membership) -> u64 {
        match kind {
            DeadlineKind::Strict => self.lease_ms,
            DeadlineKind::Fenced if membership.has_single_voter() => self.single_voter_fence_ms,
            DeadlineKind::Fenced => self.fence_ms,
            DeadlineKind::Tolerant => self.tolerant_self_kill_ms,
        }
    }
}

/// The time that is reserved for killing the ranks at the end of a maintenance window, in
/// milliseconds. It includes a safety margin. A *maintenance window* is the time that the
/// coordinators grant an agent to be down, such as for an upgrade.
const MAINTENANCE_KILL_MS: u64 = 500;

/// The time until which ranks may keep running without a lease during their agent's maintenance, by
/// their node's boot clock. It is earlier than the end of the granted window, since the
/// coordinators' clocks may run faster and a kill takes time.
#[must_use]
pub fn maintenance_until_ms(requested_at_ms: u64, granted_duration_ms: u64) -> u64 {
    let slack_ms =
        granted_duration_ms.saturating_mul(3 * DRIFT_PPM).div_ceil(MILLION) + MAINTENANCE_KILL_MS;
    requested_at_ms.saturating_add(granted_duration_ms.saturating_sub(slack_ms))
}

impl Default for LeaseTimes {
    fn default() -> Self {
        LeaseTimes::DEFAULT
    }
}

const _: () = assert!(3 * DRIFT_PPM < MILLION, "the slack formula needs a drift below a third");

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the coordinator's wait outlasts the lease and the kill on a node with the slowest
    /// tolerated clock. This checks the module's invariant in exact integers.
    fn outlasts_slowest_holder(times: &LeaseTimes) -> bool {
        let fast_rate = u128::from(MILLION + DRIFT_PPM);
        let slow_rate = u128::from(MILLION - DRIFT_PPM);
        let wait_ms = u128::from(times.promise_wait_ms());
        let lease_ms = u128::from(times.lease_ms);
        let kill_ms = u128::from(times.kill_duration_ms);
        let million = u128::from(MILLION);
        wait_ms * million * slow_rate
            >= lease_ms * million * fast_rate + kill_ms * fast_rate * slow_rate
    }

    #[test]
    fn the_defaults_have_their_documented_values() {
        let times = LeaseTimes::DEFAULT;
        assert_eq!((times.lease_ms(), times.renew_interval_ms()), (3_000, 500));
        assert_eq!(times.promise_wait_ms(), 3_209);
    }

    #[test]
    fn every_duration_in_range_has_valid_times() {
        for lease_ms in [LEASE_MS_MIN, 1_001, 7_777, LEASE_MS_MAX] {
            assert_eq!(LeaseTimes::for_lease(lease_ms).unwrap().lease_ms(), lease_ms);
        }
        assert_eq!(LeaseTimes::for_lease(3_000), Ok(LeaseTimes::DEFAULT));
    }

    #[test]
    fn the_wait_of_every_valid_lease_outlasts_the_slowest_holder() {
        for lease_ms in LEASE_MS_MIN..=LEASE_MS_MAX {
            let renew_ms = lease_ms / 4;
            let kill_ms_max = match LeaseTimes::new(lease_ms, renew_ms, u64::MAX) {
                Err(LeaseTimesError::KillDuration { max_ms, .. }) => max_ms,
                other => panic!("an endless kill was accepted: {other:?}"),
            };
            for kill_ms in [1, kill_ms_max / 2, kill_ms_max] {
                let times = LeaseTimes::new(lease_ms, renew_ms, kill_ms).unwrap();
                assert!(outlasts_slowest_holder(&times), "{times:?}");
            }
        }
    }

    #[test]
    fn without_its_slack_the_wait_would_be_too_short() {
        let times = LeaseTimes::DEFAULT;
        let without_slack_ms = times.promise_wait_ms() - 3 * times.lease_ms() * DRIFT_PPM / MILLION;
        let fast_rate = MILLION + DRIFT_PPM;
        let slow_rate = MILLION - DRIFT_PPM;
        assert!(
            without_slack_ms * MILLION * slow_rate
                < 3_000 * MILLION * fast_rate + 200 * fast_rate * slow_rate
        );
    }

    #[test]
    fn errors_for_invalid_times_name_the_fix() {
        let cases = [
            (LeaseTimes::new(999, 300, 200), "lease_ms is 999ms; use a duration from 1s to 1m"),
            (LeaseTimes::new(60_001, 300, 200), "lease_ms is 1m1ms"),
            (
                LeaseTimes::new(3_000, 1_001, 200),
                "renew_ms is 1s1ms; use a duration from 47ms to 1s",
            ),
            (LeaseTimes::new(3_000, 46, 200), "renew_ms is 46ms"),
            (LeaseTimes::new(3_000, 500, 0), "kill_ms is 0s; use a duration from 1ms to 2s993ms"),
            (LeaseTimes::new(3_000, 500, 2_994), "kill_ms is 2s994ms"),
            (LeaseTimes::DEFAULT.with_self_kill_times(2_999, 9_000, 9_000), "fenced_ms is 2s999ms"),
            (
                LeaseTimes::DEFAULT.with_self_kill_times(9_000, 8_999, 9_000),
                "fenced_alone_ms is 8s999ms",
            ),
            (
                LeaseTimes::DEFAULT.with_self_kill_times(9_000, 9_000, 8_999),
                "tolerant_ms is 8s999ms",
            ),
            (
                LeaseTimes::DEFAULT.with_self_kill_times(9_000, 9_000, u64::MAX),
                "tolerant_ms is 2135039",
            ),
        ];
        for (result, expected_prefix) in cases {
            let error = result.unwrap_err().to_string();
            assert!(error.starts_with(expected_prefix), "{error}");
        }
    }

    #[test]
    fn ranks_rely_on_less_maintenance_time_than_was_granted() {
        let drift_slack_ms = 360;
        assert_eq!(maintenance_until_ms(1_000, 120_000), 1_000 + 120_000 - drift_slack_ms - 500);
        assert_eq!(maintenance_until_ms(1_000, 0), 1_000);
        assert_eq!(maintenance_until_ms(u64::MAX, 600_000), u64::MAX);
    }
}
