//! A small histogram of fsync latency: the time that recent log writes took to become durable.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Each bucket's upper bound is 25% above the previous one, from 16 microseconds to about a minute.
const BUCKETS: usize = 70;
const FIRST_US: u64 = 16;
/// The length of one counting window. The histogram covers the current window and the previous one.
const TURN: Duration = Duration::from_secs(60);

/// The histogram. Clones share their counts.
#[derive(Clone)]
pub(crate) struct FsyncLatency(Arc<Mutex<Halves>>);

/// The number of writes per bucket, in two consecutive windows.
struct Halves {
    current: [u64; BUCKETS],
    before: [u64; BUCKETS],
    turned: Instant,
}

/// The upper bound of each bucket, in microseconds.
fn ends() -> impl Iterator<Item = u64> {
    std::iter::successors(Some(FIRST_US), |bound_us| Some(bound_us + bound_us / 4)).take(BUCKETS)
}

impl FsyncLatency {
    pub(crate) fn new() -> FsyncLatency {
        let current = [0; BUCKETS];
        let previous = [0; BUCKETS];
        FsyncLatency(Arc::new(Mutex::new(Halves {
            current,
            before: previous,
            turned: Instant::now(),
        })))
    }

    /// Records the latency of one write.
    pub(super) fn record(&self, latency: Duration) {
        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let bucket_index =
            ends().position(|bound_us| latency_us <= bound_us).unwrap_or(BUCKETS - 1);
        self.turn().current[bucket_index] += 1;
    }

    /// The 99th percentile of recent latencies, rounded up to a bucket's upper bound. `None` if
    /// neither window has a write.
    pub(crate) fn p99_us(&self) -> Option<u64> {
        let windows = self.turn();
        let counts = windows
            .current
            .iter()
            .zip(&windows.before)
            .map(|(current, previous)| current + previous);
        let counts: Vec<u64> = counts.collect();
        let total_count: u64 = counts.iter().sum();
        let mut remaining_rank = total_count.checked_sub(1)? * 99 / 100 + 1;
        for (count, bound_us) in counts.iter().zip(ends()) {
            if *count >= remaining_rank {
                return Some(bound_us);
            }
            remaining_rank -= count;
        }
        None
    }

    /// Locks the windows, and starts a new one first if the current one has expired.
    fn turn(&self) -> std::sync::MutexGuard<'_, Halves> {
        let mut windows = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let window_age = windows.turned.elapsed();
        if window_age >= TURN {
            // Counts from a window that began two window lengths ago are too old to keep.
            windows.before = if window_age < 2 * TURN { windows.current } else { [0; BUCKETS] };
            windows.current = [0; BUCKETS];
            windows.turned = Instant::now();
        }
        windows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_slowest_hundredth_shows_and_is_forgotten() {
        let histogram = FsyncLatency::new();
        assert_eq!(histogram.p99_us(), None);
        for _ in 0..990 {
            histogram.record(Duration::from_micros(100));
        }
        for _ in 0..9 {
            histogram.record(Duration::from_millis(50));
        }
        let p99 = histogram.p99_us().unwrap();
        assert!((100..125).contains(&p99), "{p99}");
        for _ in 0..10 {
            histogram.record(Duration::from_millis(50));
        }
        let p99 = histogram.p99_us().unwrap();
        assert!((50_000..62_500).contains(&p99), "{p99}");
        tokio::time::advance(TURN).await;
        assert_eq!(histogram.p99_us(), Some(p99), "the previous window still counts");
        histogram.record(Duration::from_secs(3_600));
        tokio::time::advance(TURN).await;
        assert!(histogram.p99_us().unwrap() > 60_000_000, "outliers go into the last bucket");
        tokio::time::advance(2 * TURN).await;
        assert_eq!(histogram.p99_us(), None);
    }
}
