//! Stall detection: whether ranks are active, judged by their logs, computation and I/O.
//!
//! A rank is *idle* while it shows no log output, CPU time, file I/O, network traffic or GPU work.
//! It is *stalled* once it has been idle for the stall threshold. CPU, I/O and traffic are noisy,
//! since even a hung program sends heartbeats and polls. So each of them fills a leaky bucket that
//! drains at the rate of the noise, and counts as activity only when the bucket overflows.
//!
//! Of the time between two samples, at most `STALL_SAMPLE_GAP_MS_MAX` counts as idle. A longer gap
//! means that the node was suspended or its agent was down, and such unobserved time must not
//! count.

use crate::limits::{
    STALL_NOISE_BYTES_PER_S, STALL_NOISE_CPU_MILLI, STALL_OUTLIERS_MAX, STALL_REPORT_INTERVAL_MS,
    STALL_SAMPLE_GAP_MS_MAX,
};

/// The largest burst of CPU time that counts as noise, in microseconds.
const NOISE_BURST_CPU_US: u64 = 500_000;
/// The largest burst of bytes that counts as noise.
const NOISE_BURST_BYTES: u64 = 64 * 1_024;
/// A rank counts as the first to stall if it became idle at least this long before all others.
const FIRST_STALL_LEAD_MS_MIN: u64 = 2 * STALL_SAMPLE_GAP_MS_MAX;

/// Activity counters of a rank or an assignment. They are cumulative. If a counter decreased
/// between two samples, it was reset, and the difference is meaningless.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ActivityCounters {
    /// Bytes of stdout and stderr.
    pub log_bytes: u64,
    /// CPU time in microseconds.
    pub cpu_us: u64,
    /// Bytes read and written, on any kind of file.
    pub io_bytes: u64,
    /// Bytes of network traffic, counted since the connections were first sampled.
    pub net_bytes: u64,
    /// Whether one of the GPUs was busy at this sample.
    pub is_gpu_busy: bool,
}

/// Measures how long one rank or one assignment has been idle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdleTimer {
    sampled_at_ms: u64,
    last_counters: ActivityCounters,
    idle_ms: u64,
    was_active: bool,
    /// Whether the next sample ignores new logs.
    ignores_next_logs: bool,
    cpu_bucket: LeakyBucket,
    io_bucket: LeakyBucket,
    net_bucket: LeakyBucket,
}

/// The inputs that determine how much activity an [`IdleTimer`] ignores as noise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoiseScale {
    /// The number of ranks whose counters were added up.
    pub rank_count: u32,
    /// The idle time that counts as a stall.
    pub stall_threshold_ms: u64,
}

impl IdleTimer {
    /// Starts from a first sample. Activity before it is unknown.
    #[must_use]
    pub fn new(now_ms: u64, counters: ActivityCounters) -> IdleTimer {
        IdleTimer {
            sampled_at_ms: now_ms,
            last_counters: counters,
            idle_ms: 0,
            was_active: false,
            ignores_next_logs: false,
            cpu_bucket: LeakyBucket::default(),
            io_bucket: LeakyBucket::default(),
            net_bucket: LeakyBucket::default(),
        }
    }

    /// Records the next sample.
    pub fn record_sample(&mut self, now_ms: u64, counters: ActivityCounters, scale: NoiseScale) {
        let elapsed_ms = now_ms.saturating_sub(self.sampled_at_ms);
        let rank_count = u64::from(scale.rank_count.max(1));
        let previous_counters = self.last_counters;
        let noise_during =
            |noise_per_s: u64, duration_ms: u64| noise_per_s.saturating_mul(duration_ms) / 1_000;
        // Adds a counter's increase to its bucket, and returns whether the bucket has overflowed.
        let fill_bucket =
            |bucket: &mut LeakyBucket, increase: u64, noise_per_s: u64, burst: u64| {
                // A burst may not exceed the noise that accumulates during `stall_threshold_ms`.
                // This matters if that threshold is short.
                let burst = burst.min(noise_during(noise_per_s, scale.stall_threshold_ms));
                bucket.fill(
                    increase,
                    noise_during(noise_per_s.saturating_mul(rank_count), elapsed_ms),
                    burst,
                )
            };
        let cpu_increase_us = counters.cpu_us.saturating_sub(previous_counters.cpu_us);
        let io_increase_bytes = counters.io_bytes.saturating_sub(previous_counters.io_bytes);
        let net_increase_bytes = counters.net_bytes.saturating_sub(previous_counters.net_bytes);
        let cpu_noise_us_per_s = STALL_NOISE_CPU_MILLI * 1_000;
        let is_cpu_active = fill_bucket(
            &mut self.cpu_bucket,
            cpu_increase_us,
            cpu_noise_us_per_s,
            NOISE_BURST_CPU_US,
        );
        let is_io_active = fill_bucket(
            &mut self.io_bucket,
            io_increase_bytes,
            STALL_NOISE_BYTES_PER_S,
            NOISE_BURST_BYTES,
        );
        let is_net_active = fill_bucket(
            &mut self.net_bucket,
            net_increase_bytes,
            STALL_NOISE_BYTES_PER_S,
            NOISE_BURST_BYTES,
        );
        let has_new_logs = !std::mem::take(&mut self.ignores_next_logs)
            && counters.log_bytes != previous_counters.log_bytes;
        self.was_active =
            has_new_logs || counters.is_gpu_busy || is_cpu_active || is_io_active || is_net_active;
        let extended_idle_ms = self.idle_ms.saturating_add(elapsed_ms.min(STALL_SAMPLE_GAP_MS_MAX));
        self.idle_ms = if self.was_active { 0 } else { extended_idle_ms };
        self.sampled_at_ms = now_ms.max(self.sampled_at_ms);
        self.last_counters = counters;
    }

    /// Keeps a probe from counting as activity. If the timer has counted any idle time, the next
    /// sample ignores CPU time, I/O and traffic.
    pub fn discount_probe_activity(&mut self) {
        if self.idle_ms > 0 {
            let counters = &mut self.last_counters;
            // The next sample then appears to decrease these counters, which is not activity.
            (counters.cpu_us, counters.io_bytes, counters.net_bytes) =
                (u64::MAX, u64::MAX, u64::MAX);
        }
    }

    /// Makes the next sample ignore new logs, because they only answer a probe.
    pub fn discount_probe_logs(&mut self) {
        self.ignores_next_logs = true;
    }

    /// Records activity without a sample. It is called on an assignment's timer when one of its
    /// ranks was active.
    pub fn mark_active(&mut self) {
        self.idle_ms = 0;
        self.was_active = true;
    }

    /// The idle time as of the last sample.
    #[must_use]
    pub fn idle_ms(&self) -> u64 {
        self.idle_ms
    }

    /// Whether the last sample showed activity.
    #[must_use]
    pub fn was_active(&self) -> bool {
        self.was_active
    }
}

/// A leaky bucket that accumulates activity in excess of the noise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LeakyBucket {
    level: u64,
}

impl LeakyBucket {
    /// Adds `amount` and leaks `noise`. Returns whether the level now exceeds `burst`, and if so
    /// empties the bucket.
    fn fill(&mut self, amount: u64, noise: u64, burst: u64) -> bool {
        self.level = self.level.saturating_add(amount).saturating_sub(noise);
        let has_overflowed = self.level > burst;
        if has_overflowed {
            self.level = 0;
        }
        has_overflowed
    }
}

/// A change in an assignment's activity, to be reported to the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallReport {
    /// The assignment has been idle for this many milliseconds.
    Stalled(u64),
    /// The assignment is active again.
    Active,
}

/// Decides when to report that an assignment has stalled, and that it has resumed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StallReporter {
    /// When a stall was last reported.
    reported_at_ms: Option<u64>,
}

impl StallReporter {
    /// Returns the report that is due, if any, and records it as sent. A `stall_threshold_ms` of
    /// `None` disables stall reports. `is_reported_stalled` is whether the last report was
    /// `Stalled`.
    pub fn take_due_report(
        &mut self,
        timer: &IdleTimer,
        now_ms: u64,
        stall_threshold_ms: Option<u64>,
        is_reported_stalled: bool,
    ) -> Option<StallReport> {
        if is_reported_stalled {
            // Require observed activity: the new timer of a restarted agent has no idle time yet,
            // even if the stall continues.
            return timer.was_active().then_some(StallReport::Active);
        }
        let idle_ms = timer.idle_ms();
        let is_stalled = stall_threshold_ms.is_some_and(|threshold_ms| idle_ms >= threshold_ms);
        // Rate-limit the reports of an assignment that alternates between stalled and active.
        let is_report_interval_over = self.reported_at_ms.is_none_or(|reported_at_ms| {
            now_ms.saturating_sub(reported_at_ms) >= STALL_REPORT_INTERVAL_MS
        });
        if !is_stalled || !is_report_interval_over {
            return None;
        }
        self.reported_at_ms = Some(now_ms);
        Some(StallReport::Stalled(idle_ms))
    }
}

/// The ranks of an attempt whose activity differs from that of the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outliers {
    /// There is no significant difference.
    None,
    /// All ranks are stalled, and one became idle well before the others.
    FirstStalled {
        /// The rank.
        rank: u32,
        /// How much earlier than any other rank it became idle.
        lead_ms: u64,
    },
    /// These ranks are stalled, while at least half are active. Lists only the few that have been
    /// idle longest.
    Stalled(Vec<u32>),
    /// These ranks are active, while most are stalled. Lists only a few of them.
    Active(Vec<u32>),
}

/// Finds the outliers in `idle_times`, which pairs each rank with how long it has been idle.
#[must_use]
pub fn find_outliers(idle_times: &[(u32, u64)], stall_threshold_ms: u64) -> Outliers {
    let mut longest_idle_first = idle_times.to_vec();
    longest_idle_first.sort_by_key(|(rank, idle_ms)| (std::cmp::Reverse(*idle_ms), *rank));
    let is_stalled = |(_, idle_ms): &&(u32, u64)| *idle_ms >= stall_threshold_ms;
    let stalled_count = longest_idle_first.iter().take_while(is_stalled).count();
    let first_ranks = |entries: &[(u32, u64)]| {
        entries.iter().map(|(rank, _)| *rank).take(STALL_OUTLIERS_MAX).collect()
    };
    match longest_idle_first.as_slice() {
        [] | [_] => Outliers::None,
        [(rank, longest_ms), (_, second_longest_ms), ..]
            if stalled_count == longest_idle_first.len() =>
        {
            let lead_ms = longest_ms.saturating_sub(*second_longest_ms);
            if lead_ms >= FIRST_STALL_LEAD_MS_MIN {
                Outliers::FirstStalled { rank: *rank, lead_ms }
            } else {
                Outliers::None
            }
        }
        _ if stalled_count == 0 => Outliers::None,
        entries if 2 * stalled_count <= entries.len() => {
            Outliers::Stalled(first_ranks(&entries[..stalled_count]))
        }
        entries => Outliers::Active(first_ranks(&entries[stalled_count..])),
    }
}

#[cfg(test)]
mod tests;
