//! Stall detection: whether ranks are active, judged by their logs, computation and I/O.
//!
//! A rank is *silent* while it shows none of these: log output, CPU time, file I/O, network traffic
//! and GPU work. CPU, I/O and traffic are noisy, since even a hung program sends heartbeats and
//! polls. So each of them fills a leaky bucket that drains at the rate of the noise, and counts as
//! activity only when the bucket overflows.
//!
//! Of the time between two samples, at most `STALL_GAP_MS_MAX` counts as silence. No samples are
//! taken while the node is suspended or its agent is down, and unobserved time is not silence.

use crate::limits::{
    STALL_AGAIN_MS, STALL_BYTES_PER_S, STALL_CPU_MILLI, STALL_GAP_MS_MAX, STALL_ODD_MAX,
};

/// The largest burst of CPU time that counts as noise, in microseconds.
const CPU_BURST_US: u64 = 500_000;
/// The largest burst of bytes that counts as noise.
const BYTES_BURST: u64 = 64 * 1_024;
/// A rank counts as the first to stall if it went silent this long before all others.
const LEAD_MS: u64 = 2 * STALL_GAP_MS_MAX;

/// Activity counters of a rank or an assignment. They increase from sample to sample. A counter
/// that decreased was reset, so its difference is meaningless.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Bytes of stdout and stderr.
    pub log_bytes: u64,
    /// CPU time in microseconds.
    pub cpu_us: u64,
    /// Bytes read and written, on any kind of file.
    pub io_bytes: u64,
    /// Bytes of network traffic since the connections were first sampled.
    pub net_bytes: u64,
    /// Whether one of its GPUs worked.
    pub gpu_busy: bool,
}

/// Measures how long one rank or one assignment has been silent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdleTimer {
    at_ms: u64,
    last: Activity,
    silent_ms: u64,
    moved: bool,
    cpu: Bucket,
    io: Bucket,
    net: Bucket,
}

/// The parameters that scale the noise allowance of an [`IdleTimer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StallThreshold {
    /// Ranks whose counters were added up.
    pub ranks: u32,
    /// How long a silence must last to count as a stall, in milliseconds.
    pub silence_ms: u64,
}

impl IdleTimer {
    /// Starts from a first sample. Activity before it is unknown.
    #[must_use]
    pub fn new(at_ms: u64, activity: Activity) -> IdleTimer {
        IdleTimer {
            at_ms,
            last: activity,
            silent_ms: 0,
            moved: false,
            cpu: Bucket::default(),
            io: Bucket::default(),
            net: Bucket::default(),
        }
    }

    /// Records the next sample.
    pub fn look(&mut self, at_ms: u64, activity: Activity, threshold: StallThreshold) {
        let elapsed_ms = at_ms.saturating_sub(self.at_ms);
        let ranks = u64::from(threshold.ranks.max(1));
        let last = self.last;
        let noise = |per_s: u64, for_ms: u64| per_s.saturating_mul(for_ms) / 1_000;
        let overflows = |bucket: &mut Bucket, before: u64, now: u64, per_s: u64, burst: u64| {
            let amount = now.saturating_sub(before);
            // With a short threshold, limit the burst to the noise of one threshold period.
            let burst = burst.min(noise(per_s, threshold.silence_ms));
            bucket.fill(amount, noise(per_s.saturating_mul(ranks), elapsed_ms), burst)
        };
        let cpu_us_per_s = STALL_CPU_MILLI * 1_000;
        let cpu =
            overflows(&mut self.cpu, last.cpu_us, activity.cpu_us, cpu_us_per_s, CPU_BURST_US);
        let bytes_per_s = STALL_BYTES_PER_S;
        let io =
            overflows(&mut self.io, last.io_bytes, activity.io_bytes, bytes_per_s, BYTES_BURST);
        let net =
            overflows(&mut self.net, last.net_bytes, activity.net_bytes, bytes_per_s, BYTES_BURST);
        self.moved = activity.log_bytes != last.log_bytes || activity.gpu_busy || cpu || io || net;
        let extended_ms = self.silent_ms.saturating_add(elapsed_ms.min(STALL_GAP_MS_MAX));
        self.silent_ms = if self.moved { 0 } else { extended_ms };
        self.at_ms = at_ms.max(self.at_ms);
        self.last = activity;
    }

    /// Resets the timer, because a rank that it covers was active.
    pub fn wake(&mut self) {
        self.silent_ms = 0;
        self.moved = true;
    }

    /// How long no activity was seen, in milliseconds, as of the last sample.
    #[must_use]
    pub fn silent_ms(&self) -> u64 {
        self.silent_ms
    }

    /// Whether the last sample showed activity.
    #[must_use]
    pub fn moved(&self) -> bool {
        self.moved
    }
}

/// A leaky bucket that accumulates activity in excess of the noise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Bucket(u64);

impl Bucket {
    /// Adds `amount` and leaks `noise`. Returns whether the level now exceeds `burst`, and if so
    /// empties the bucket.
    fn fill(&mut self, amount: u64, noise: u64, burst: u64) -> bool {
        self.0 = self.0.saturating_add(amount).saturating_sub(noise);
        let is_full = self.0 > burst;
        if is_full {
            self.0 = 0;
        }
        is_full
    }
}

/// A change in an assignment's activity, to be reported to the coordinator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallReport {
    /// It has been silent for this many milliseconds.
    Silent(u64),
    /// It is active again.
    Active,
}

/// Decides when to report that an assignment has stalled, and that it has resumed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StallReporter {
    /// When a stall was last reported.
    reported_ms: Option<u64>,
}

impl StallReporter {
    /// Returns the report that is due, if any. `silence_ms` is the threshold for a stall; `None`
    /// disables stall reports. `is_reported_silent` is whether the last report was `Silent`.
    pub fn news(
        &mut self,
        timer: &IdleTimer,
        at_ms: u64,
        silence_ms: Option<u64>,
        is_reported_silent: bool,
    ) -> Option<StallReport> {
        if is_reported_silent {
            // Require observed activity: the timer of a restarted agent has seen nothing yet.
            return timer.moved().then_some(StallReport::Active);
        }
        let silent_ms = timer.silent_ms();
        let is_due = silence_ms.is_some_and(|threshold_ms| silent_ms >= threshold_ms);
        // Rate-limit the reports of an assignment that flaps.
        let is_interval_over = self
            .reported_ms
            .is_none_or(|reported_ms| at_ms.saturating_sub(reported_ms) >= STALL_AGAIN_MS);
        if !is_due || !is_interval_over {
            return None;
        }
        self.reported_ms = Some(at_ms);
        Some(StallReport::Silent(silent_ms))
    }
}

/// The ranks of an attempt whose activity differs from that of the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outliers {
    /// There is no significant difference.
    Nobody,
    /// All ranks are silent, and one went silent well before the others.
    First {
        /// The rank.
        rank: u32,
        /// How long before the next rank it went silent, in milliseconds.
        lead_ms: u64,
    },
    /// These ranks are silent, and at least half are active. Lists the few that are silent longest.
    Silent(Vec<u32>),
    /// These ranks are active, and most are silent. Lists only the first few.
    Active(Vec<u32>),
}

/// Finds the outliers among `ranks`, which pairs each rank with how long it has been silent.
#[must_use]
pub fn outliers(ranks: &[(u32, u64)], silence_ms: u64) -> Outliers {
    let mut ranks = ranks.to_vec();
    ranks.sort_by_key(|(rank, silent_ms)| (std::cmp::Reverse(*silent_ms), *rank));
    let is_silent = |(_, silent_ms): &&(u32, u64)| *silent_ms >= silence_ms;
    let silent_count = ranks.iter().take_while(is_silent).count();
    let first_ranks = |entries: &[(u32, u64)]| {
        entries.iter().map(|(rank, _)| *rank).take(STALL_ODD_MAX).collect()
    };
    match ranks.as_slice() {
        [] | [_] => Outliers::Nobody,
        [(rank, longest_ms), (_, next_ms), ..] if silent_count == ranks.len() => {
            match longest_ms.saturating_sub(*next_ms) {
                lead_ms if lead_ms >= LEAD_MS => Outliers::First { rank: *rank, lead_ms },
                _ => Outliers::Nobody,
            }
        }
        _ if silent_count == 0 => Outliers::Nobody,
        ranks if 2 * silent_count <= ranks.len() => {
            Outliers::Silent(first_ranks(&ranks[..silent_count]))
        }
        ranks => Outliers::Active(first_ranks(&ranks[silent_count..])),
    }
}

#[cfg(test)]
mod tests;
