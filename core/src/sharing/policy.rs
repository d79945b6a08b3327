//! A queue's scheduling settings.

use crate::command::QueueChange;
use minicbor::{Decode, Encode};

/// How a queue orders, backfills and preempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct QueuePolicy {
    /// Which jobs may overtake a waiting one.
    #[n(0)]
    pub backfill: Backfill,
    /// How many waiting tasks get a hold in each pool and GPU model; 1 is classic EASY backfill.
    #[n(1)]
    pub backfill_depth: u32,
    /// Whether jobs of equal priority are ordered by usage instead of by submission.
    #[n(2)]
    pub fair_share: bool,
    /// The wait after which a job is promoted, in milliseconds; 0: never; none: the default.
    #[n(3)]
    pub aging_ms: Option<u64>,
    /// Whether its jobs may preempt others.
    #[n(4)]
    pub preempts: bool,
    /// How long its attempts run before they may be preempted, in milliseconds.
    #[n(5)]
    pub min_run_ms: u64,
    /// What happens to jobs that leave their GPUs idle.
    #[n(6)]
    pub idle_gpus: IdleGpus,
}

/// Which jobs may overtake a waiting one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Backfill {
    /// Those that do not delay it, in queue order.
    #[n(0)]
    Easy,
    /// The same, shortest time limit first.
    #[n(1)]
    ShortestFirst,
    /// None, on any node that it could use.
    #[n(2)]
    Off,
}

/// When idle GPUs are reported and reclaimed. Times are in milliseconds; 0: never.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct IdleGpus {
    /// An attempt is idle while the mean utilization of its GPUs is below this on each node.
    #[n(0)]
    pub below_percent: u32,
    /// The idle time until the warning.
    #[n(1)]
    pub warn_ms: u64,
    /// The idle time until the attempt is stopped.
    #[n(2)]
    pub stop_ms: u64,
}

impl IdleGpus {
    /// The idle time until the warning. A queue that only sets a stop time warns at half of it.
    #[must_use]
    pub fn warn_after_ms(&self) -> Option<u64> {
        [self.warn_ms, self.stop_ms.div_ceil(2)].into_iter().find(|ms| *ms > 0)
    }
}

impl QueuePolicy {
    /// The policy of a queue that sets none.
    pub const DEFAULT: QueuePolicy = QueuePolicy {
        backfill: Backfill::Easy,
        backfill_depth: 16,
        fair_share: false,
        aging_ms: None,
        preempts: false,
        min_run_ms: 600_000,
        idle_gpus: IdleGpus { below_percent: 5, warn_ms: 0, stop_ms: 0 },
    };

    /// The wait after which a job is promoted: by default a day with fair share, and else never.
    #[must_use]
    pub fn promotes_after_ms(&self) -> Option<u64> {
        self.aging_ms.or(self.fair_share.then_some(24 * 3_600_000)).filter(|ms| *ms > 0)
    }
}

impl QueueChange {
    /// The policy in force.
    #[must_use]
    pub fn policy(&self) -> &QueuePolicy {
        self.policy.as_ref().unwrap_or(&QueuePolicy::DEFAULT)
    }
}
