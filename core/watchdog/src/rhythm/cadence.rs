//! A *cadence*: the times at which one sign of a job's progress advanced. That sign is a counter in
//! a log, such as `step 400`, or the job's reports of metrics, or those of checkpoints.

use minicbor::{Decode, Encode};

/// How many recent intervals determine the usual one.
const INTERVALS_MAX: usize = 9;
/// The accuracy of the times of observations.
const RESOLUTION_MS: u64 = 1_000;
/// A cadence has stopped after this many usual intervals without an advance.
const STOPPED_INTERVAL_COUNT: u64 = 3;

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Cadence {
    /// The first advance of a counter. Always `None` for metrics and checkpoints.
    #[n(0)]
    pub(super) first_advance: Option<Advance>,
    /// When the last advance was observed.
    #[n(1)]
    pub(super) last_at_ms: u64,
    #[n(2)]
    pub(super) advance_count: u64,
    /// The recent intervals between advances. The newest comes last.
    #[n(3)]
    intervals_ms: Vec<u64>,
}

/// An observation at which a counter had advanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub(super) struct Advance {
    #[n(0)]
    pub(super) at_ms: u64,
    /// The step that the counter had reached by then, if that is known exactly.
    #[n(1)]
    pub(super) step: Option<u64>,
}

impl Cadence {
    pub(super) fn new(at_ms: u64) -> Cadence {
        Cadence {
            first_advance: None,
            last_at_ms: at_ms,
            advance_count: 0,
            intervals_ms: Vec::new(),
        }
    }

    /// Records the total number of advances. Returns whether it has grown.
    pub(super) fn record(&mut self, advance_count: u64, at_ms: u64) -> bool {
        let Some(new_advance_count @ 1..) = advance_count.checked_sub(self.advance_count) else {
            return false;
        };
        // Several advances after a short gap mean that the job advances more often than it is
        // observed, so the gap is divided among them. Several advances after a long gap are a burst
        // of buffered output. The next burst will take as long, so the whole gap is the interval.
        let interval_ms = match at_ms.saturating_sub(self.last_at_ms) {
            0 if !self.intervals_ms.is_empty() => None,
            0 => Some(RESOLUTION_MS / new_advance_count),
            gap_ms if gap_ms <= 2 * RESOLUTION_MS => Some(gap_ms / new_advance_count),
            gap_ms => Some(gap_ms),
        };
        self.intervals_ms.extend(interval_ms);
        if self.intervals_ms.len() > INTERVALS_MAX {
            self.intervals_ms.remove(0);
        }
        self.advance_count = advance_count;
        self.last_at_ms = self.last_at_ms.max(at_ms);
        true
    }

    /// The median of the recent intervals, and at least 1.
    pub(super) fn interval_ms(&self) -> u64 {
        let mut intervals_ms = self.intervals_ms.clone();
        intervals_ms.sort_unstable();
        intervals_ms.get(intervals_ms.len() / 2).map_or(RESOLUTION_MS, |median| (*median).max(1))
    }

    /// Whether an advance was long overdue at `at_ms`.
    pub(super) fn has_stopped(&self, at_ms: u64) -> bool {
        let timeout_ms =
            self.interval_ms().max(RESOLUTION_MS).saturating_mul(STOPPED_INTERVAL_COUNT);
        at_ms.saturating_sub(self.last_at_ms) > timeout_ms
    }
}
