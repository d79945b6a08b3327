//! Capped exponential backoff with jitter, so that clients that failed together do not retry
//! together.
//!
//! Randomness is an argument, so that a simulator can derive it from its seed.

use std::time::Duration;

/// The delays between the retries of one operation.
#[derive(Clone, Debug)]
pub struct Backoff {
    first_ms: u64,
    max_ms: u64,
    tries: u32,
}

impl Backoff {
    /// Creates a backoff whose step, the upper limit of a delay, starts at `first_step_ms` and
    /// doubles with each retry up to `step_ms_max`.
    #[must_use]
    pub const fn new(first_step_ms: u64, step_ms_max: u64) -> Backoff {
        Backoff { first_ms: first_step_ms, max_ms: step_ms_max, tries: 0 }
    }

    /// Returns the next delay, between half of the current step and the full step. `random` must be
    /// uniformly distributed.
    pub fn next(&mut self, random: u64) -> Duration {
        let factor = 1u64.checked_shl(self.tries).unwrap_or(u64::MAX);
        let step_ms = self.first_ms.saturating_mul(factor).min(self.max_ms);
        self.tries = self.tries.saturating_add(1);
        let half_step_ms = step_ms / 2;
        // The upper 64 bits of the product are uniform over `0..=step_ms - half_step_ms`.
        let jitter_ms = (u128::from(random) * u128::from(step_ms - half_step_ms + 1)) >> 64;
        Duration::from_millis(half_step_ms + u64::try_from(jitter_ms).unwrap_or(0))
    }

    /// Returns to the first step. Call this after a success.
    pub fn reset(&mut self) {
        self.tries = 0;
    }

    /// The number of delays returned since the last reset.
    #[must_use]
    pub fn tries(&self) -> u32 {
        self.tries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(100, 1_000);
        let longest_delays_ms: Vec<u128> =
            (0..6).map(|_| backoff.next(u64::MAX).as_millis()).collect();
        assert_eq!(longest_delays_ms, [100, 200, 400, 800, 1_000, 1_000]);
        backoff.reset();
        assert_eq!(backoff.next(0).as_millis(), 50);
        assert_eq!(backoff.tries(), 1);
    }

    #[test]
    fn a_thousand_tries_do_not_overflow() {
        let mut backoff = Backoff::new(1, u64::MAX);
        for _ in 0..1_000 {
            assert!(backoff.next(u64::MAX) > Duration::ZERO || backoff.tries() < 2);
        }
        assert_eq!(backoff.next(u64::MAX).as_millis(), u128::from(u64::MAX));
    }

    #[test]
    fn delays_have_jitter() {
        // The shift spreads the 64 inputs evenly over the range of `u64`.
        let delays_ms: std::collections::BTreeSet<u128> = (0..64u64)
            .map(|index| Backoff::new(1_000, 1_000).next(index << 58).as_millis())
            .collect();
        assert!(delays_ms.len() > 60, "{} distinct delays", delays_ms.len());
    }
}
