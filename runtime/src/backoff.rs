//! Capped exponential backoff with jitter, so that clients that failed together do not retry
//! together.
//!
//! Randomness is an argument, so that a simulator can derive it from its seed.

use std::time::Duration;

/// The delays between the retries of one operation.
#[derive(Clone, Debug)]
pub struct Backoff {
    first_step_ms: u64,
    step_ms_max: u64,
    retry_count: u32,
}

impl Backoff {
    /// Creates a backoff. The "step" is the upper limit of a delay: it starts at `first_step_ms`,
    /// and doubles with each retry up to `step_ms_max`.
    #[must_use]
    pub const fn new(first_step_ms: u64, step_ms_max: u64) -> Backoff {
        Backoff { first_step_ms, step_ms_max, retry_count: 0 }
    }

    /// Returns the next delay, between half of the current step and the full step. `random` must be
    /// uniformly distributed.
    pub fn next_delay(&mut self, random: u64) -> Duration {
        let factor = 1u64.checked_shl(self.retry_count).unwrap_or(u64::MAX);
        let step_ms = self.first_step_ms.saturating_mul(factor).min(self.step_ms_max);
        self.retry_count = self.retry_count.saturating_add(1);
        let half_step_ms = step_ms / 2;
        // Scale `random` to a jitter from 0 to `step_ms - half_step_ms`, by taking the upper 64
        // bits of the product.
        let jitter_ms = (u128::from(random) * u128::from(step_ms - half_step_ms + 1)) >> 64;
        Duration::from_millis(half_step_ms + u64::try_from(jitter_ms).unwrap_or(0))
    }

    /// Returns to the first step. Call this after a success.
    pub fn reset(&mut self) {
        self.retry_count = 0;
    }

    /// The number of delays returned since the last reset.
    #[must_use]
    pub fn retry_count(&self) -> u32 {
        self.retry_count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        let mut backoff = Backoff::new(100, 1_000);
        let longest_delays_ms: Vec<u128> =
            (0..6).map(|_| backoff.next_delay(u64::MAX).as_millis()).collect();
        assert_eq!(longest_delays_ms, [100, 200, 400, 800, 1_000, 1_000]);
        backoff.reset();
        assert_eq!(backoff.next_delay(0).as_millis(), 50);
        assert_eq!(backoff.retry_count(), 1);
    }

    #[test]
    fn a_thousand_retries_do_not_overflow() {
        let mut backoff = Backoff::new(1, u64::MAX);
        for _ in 0..1_000 {
            // An overflow would make the step zero.
            assert!(backoff.next_delay(u64::MAX) > Duration::ZERO);
        }
        assert_eq!(backoff.next_delay(u64::MAX).as_millis(), u128::from(u64::MAX));
    }

    #[test]
    fn delays_have_jitter() {
        // The shift spreads the 64 inputs evenly over the range of `u64`.
        let delays_ms: std::collections::BTreeSet<u128> = (0..64u64)
            .map(|index| Backoff::new(1_000, 1_000).next_delay(index << 58).as_millis())
            .collect();
        assert!(delays_ms.len() > 60, "{} distinct delays", delays_ms.len());
    }
}
