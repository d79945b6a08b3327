//! A queue's scheduling settings.

use crate::command::QueueConfig;
use minicbor::{Decode, Encode};

/// How a queue sorts its jobs, backfills and preempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct QueuePolicy {
    /// Which jobs may overtake a waiting job.
    #[n(0)]
    pub backfill: Backfill,
    /// For how many waiting tasks, per pool and GPU model, the scheduler holds future resources
    /// that backfilled jobs must not take. 1 gives the classic algorithm, EASY backfill.
    #[n(1)]
    pub backfill_depth: u32,
    /// Whether jobs of equal priority are ordered by usage instead of by submission time.
    #[n(2)]
    pub uses_fair_share: bool,
    /// Aging: how long a job waits before it is promoted ahead of others. `Some(0)` means never,
    /// and `None` means the default; see [`QueuePolicy::effective_aging_ms`].
    #[n(3)]
    pub aging_ms: Option<u64>,
    /// Whether the queue's jobs may preempt others.
    #[n(4)]
    pub may_preempt: bool,
    /// The minimum time that an attempt of this queue runs before it may be preempted.
    #[n(5)]
    pub min_run_ms: u64,
    /// What happens to jobs that leave their GPUs idle.
    #[n(6)]
    pub idle_gpus: IdleGpuPolicy,
    /// `Some(true)` if new jobs get `auto_resume` by default, and otherwise `None`. It is never
    /// `Some(false)`: `None` is not encoded, so a policy without this flag is encoded as it was
    /// before the flag existed.
    #[n(7)]
    pub auto_resume_marker: Option<bool>,
}

/// Which jobs may overtake a waiting job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum Backfill {
    /// Jobs that do not delay the waiting job, in queue order (EASY backfill).
    #[n(0)]
    Easy,
    /// Like `Easy`, but jobs with the shortest time limit go first.
    #[n(1)]
    ShortestFirst,
    /// No job may overtake on any node that the waiting job could use.
    #[n(2)]
    Off,
}

/// When a job with idle GPUs gets a warning, and when it is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct IdleGpuPolicy {
    /// An attempt is idle while, on every one of its nodes, the mean utilization of its GPUs is
    /// below this value.
    #[n(0)]
    pub threshold_percent: u32,
    /// The idle time until the warning; 0 means unset, see
    /// [`IdleGpuPolicy::effective_warn_timeout_ms`].
    #[n(1)]
    pub warn_timeout_ms: u64,
    /// The idle time until the attempt is stopped; 0 means never.
    #[n(2)]
    pub stop_timeout_ms: u64,
}

impl IdleGpuPolicy {
    /// The effective idle time until the warning; `None` means never. A queue that sets only a stop
    /// timeout warns after half of it.
    #[must_use]
    pub fn effective_warn_timeout_ms(&self) -> Option<u64> {
        [self.warn_timeout_ms, self.stop_timeout_ms.div_ceil(2)]
            .into_iter()
            .find(|timeout_ms| *timeout_ms > 0)
    }
}

impl QueuePolicy {
    /// The policy of a queue that sets none.
    pub const DEFAULT: QueuePolicy = QueuePolicy {
        backfill: Backfill::Easy,
        backfill_depth: 16,
        uses_fair_share: false,
        aging_ms: None,
        may_preempt: false,
        min_run_ms: 600_000,
        idle_gpus: IdleGpuPolicy { threshold_percent: 5, warn_timeout_ms: 0, stop_timeout_ms: 0 },
        auto_resume_marker: None,
    };

    /// Whether new jobs get `auto_resume` by default.
    #[must_use]
    pub fn auto_resumes(&self) -> bool {
        self.auto_resume_marker.is_some()
    }

    /// The wait after which aging promotes a job; `None` means never. The default is a day with
    /// fair share, and otherwise never.
    #[must_use]
    pub fn effective_aging_ms(&self) -> Option<u64> {
        const DAY_MS: u64 = 24 * 3_600_000;
        self.aging_ms.or(self.uses_fair_share.then_some(DAY_MS)).filter(|wait_ms| *wait_ms > 0)
    }
}

impl QueueConfig {
    /// The queue's policy, or the default if it sets none.
    #[must_use]
    pub fn policy(&self) -> &QueuePolicy {
        self.policy.as_ref().unwrap_or(&QueuePolicy::DEFAULT)
    }
}
