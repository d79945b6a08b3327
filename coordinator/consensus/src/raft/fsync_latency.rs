//! A small histogram of fsync latency: the time that recent log writes took to become durable.

use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of buckets. Each bucket's upper bound is 25% above the previous one, from 16
/// microseconds to about a minute.
const BUCKET_COUNT: usize = 70;
const FIRST_UPPER_BOUND_US: u64 = 16;
/// The length of one counting window. The histogram covers the current window and the previous one.
const WINDOW_DURATION: Duration = Duration::from_secs(60);

/// The histogram. Clones share their counts.
#[derive(Clone)]
pub(crate) struct FsyncLatency(Arc<Mutex<Windows>>);

/// The number of writes per bucket, in two consecutive windows.
struct Windows {
    current: [u64; BUCKET_COUNT],
    previous: [u64; BUCKET_COUNT],
    current_started_at: Instant,
}

/// The upper bound of each bucket, in microseconds.
fn upper_bounds_us() -> impl Iterator<Item = u64> {
    std::iter::successors(Some(FIRST_UPPER_BOUND_US), |bound_us| Some(bound_us + bound_us / 4))
        .take(BUCKET_COUNT)
}

impl FsyncLatency {
    pub(crate) fn new() -> FsyncLatency {
        let current = [0; BUCKET_COUNT];
        let previous = [0; BUCKET_COUNT];
        FsyncLatency(Arc::new(Mutex::new(Windows {
            current,
            previous,
            current_started_at: Instant::now(),
        })))
    }

    /// Records the latency of one write.
    pub(super) fn record(&self, latency: Duration) {
        let latency_us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let bucket_index = upper_bounds_us()
            .position(|bound_us| latency_us <= bound_us)
            .unwrap_or(BUCKET_COUNT - 1);
        self.lock_and_rotate().current[bucket_index] += 1;
    }

    /// The 99th percentile of recent latencies, rounded up to a bucket's upper bound. `None` if
    /// neither window has a write.
    pub(crate) fn p99_us(&self) -> Option<u64> {
        let windows = self.lock_and_rotate();
        let counts = windows
            .current
            .iter()
            .zip(&windows.previous)
            .map(|(current, previous)| current + previous);
        let counts: Vec<u64> = counts.collect();
        let total_count: u64 = counts.iter().sum();
        let mut writes_until_p99 = total_count.checked_sub(1)? * 99 / 100 + 1;
        for (count, bound_us) in counts.iter().zip(upper_bounds_us()) {
            if *count >= writes_until_p99 {
                return Some(bound_us);
            }
            writes_until_p99 -= count;
        }
        None
    }

    /// Locks the windows, and starts a new one first if the current one has expired.
    fn lock_and_rotate(&self) -> parking_lot::MutexGuard<'_, Windows> {
        let mut windows = self.0.lock();
        let window_age = windows.current_started_at.elapsed();
        if window_age >= WINDOW_DURATION {
            // If the current window began more than two window lengths ago, its counts are too old
            // to keep.
            windows.previous =
                if window_age < 2 * WINDOW_DURATION { windows.current } else { [0; BUCKET_COUNT] };
            windows.current = [0; BUCKET_COUNT];
            windows.current_started_at = Instant::now();
        }
        windows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn p99_reflects_slow_writes_until_their_window_expires() {
        let histogram = FsyncLatency::new();
        assert_eq!(histogram.p99_us(), None);
        for _ in 0..990 {
            histogram.record(Duration::from_micros(100));
        }
        for _ in 0..9 {
            histogram.record(Duration::from_millis(50));
        }
        let p99_us = histogram.p99_us().unwrap();
        assert!((100..125).contains(&p99_us), "{p99_us}");
        for _ in 0..10 {
            histogram.record(Duration::from_millis(50));
        }
        let p99_us = histogram.p99_us().unwrap();
        assert!((50_000..62_500).contains(&p99_us), "{p99_us}");
        tokio::time::advance(WINDOW_DURATION).await;
        assert_eq!(histogram.p99_us(), Some(p99_us), "the previous window still counts");
        histogram.record(Duration::from_secs(3_600));
        tokio::time::advance(WINDOW_DURATION).await;
        assert!(histogram.p99_us().unwrap() > 60_000_000, "outliers go into the last bucket");
        tokio::time::advance(2 * WINDOW_DURATION).await;
        assert_eq!(histogram.p99_us(), None);
    }
}
