//! A *probe*: the request to a node to observe one assignment, and its answer.

use crate::stack::RankStacks;
use minicbor::{Decode, Encode};

/// Progress is never overdue sooner than this after the last progress.
const OVERDUE_AFTER_MS_MIN: u64 = 15_000;
/// Progress is overdue after this many usual intervals.
const OVERDUE_INTERVAL_COUNT: u64 = 3;
/// A hang must be reported within this time of the last progress, or within
/// [`REPORT_DEADLINE_INTERVAL_COUNT`] usual intervals if that is longer.
const REPORT_DEADLINE_MS_MIN: u64 = 60_000;
const REPORT_DEADLINE_INTERVAL_COUNT: u64 = 10;
/// The time that a node needs to report overdue progress, and the leader to judge it.
const JUDGING_DURATION_MS: u64 = 32_000;

/// What a node is to observe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProbeRequest {
    /// How many times each stack is sampled. With 0, the node answers immediately, and pauses no
    /// process.
    #[n(0)]
    pub sample_count: u32,
    /// The time between two samples.
    #[n(1)]
    pub sample_interval_ms: u64,
    /// Whether to query NCCL's RAS status and to trigger PyTorch's flight recorder. Their results,
    /// the *library state*, are kept as files of the attempt.
    #[n(2)]
    pub collects_library_state: bool,
}

/// A node's answer to a [`ProbeRequest`]: its observation of one assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProbeAnswer {
    /// The stacks of the ranks that still have a process, sorted by job step and rank.
    #[n(0)]
    pub ranks: Vec<RankStacks>,
    /// The progress that this node has seen; `None` if it has seen none. Often only the node of
    /// rank 0 sees any.
    #[n(1)]
    pub progress: Option<Progress>,
    /// The time since a rank last wrote a log line that differs from its recent lines; `None` if
    /// none has.
    #[n(2)]
    pub novel_output_age_ms: Option<u64>,
    /// The time since a rank last wrote anything to its logs; `None` if none has.
    #[n(3)]
    pub output_age_ms: Option<u64>,
    /// The ranks that NCCL's RAS status reports as behind the others of their communicator, or as
    /// missing.
    #[n(4)]
    pub lagging_nccl_ranks: Vec<u32>,
    /// The files in which library state was kept, by the names that `yard files get` accepts.
    #[n(5)]
    pub kept_files: Vec<String>,
    /// The reasons why the observation is incomplete, such as a missing `py-spy`. Each includes its
    /// fix.
    #[n(6)]
    pub problems: Vec<String>,
    /// The step and the loss, for users; `None` if this node has seen neither.
    #[n(7)]
    pub training: Option<TrainingStatus>,
    /// How many collectives the job has launched, by NCCL's RAS status; `None` if it is unknown.
    #[n(8)]
    pub nccl_launch_count: Option<u64>,
}

/// How far training is, as the job itself shows it. Doubtful numbers are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TrainingStatus {
    /// The epoch, if `step` counts within one or is unknown.
    #[n(0)]
    pub epoch: Option<u64>,
    /// The last step.
    #[n(1)]
    pub step: Option<u64>,
    /// The number up to which `step` counts.
    #[n(2)]
    pub total_steps: Option<u64>,
    /// The time since the last step.
    #[n(3)]
    pub age_ms: Option<u64>,
    /// The last training loss in the logs, as a decimal number.
    #[n(4)]
    pub loss: Option<String>,
}

/// The progress of an attempt, from its metrics, checkpoints and log counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Progress {
    /// The last training step; `None` if the job's progress has no step numbers.
    #[n(0)]
    pub step: Option<u64>,
    /// The time since the last progress of any kind.
    #[n(1)]
    pub age_ms: u64,
    /// The usual time between two signs of progress. `None` until the job has a *rhythm*, that is,
    /// until it has advanced often enough for further progress to be expected.
    #[n(2)]
    pub interval_ms: Option<u64>,
    /// The longest pause after which the attempt made progress again.
    #[n(3)]
    pub longest_pause_ms: u64,
}

impl Progress {
    /// Whether the job had a rhythm and has lost it.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        self.overdue_after_ms().is_some_and(|overdue_after_ms| self.age_ms >= overdue_after_ms)
    }

    /// The age at which the progress is overdue; `None` without a rhythm. Earlier pauses extend it,
    /// but only so far that a hang is still reported in time.
    #[must_use]
    pub fn overdue_after_ms(&self) -> Option<u64> {
        let interval_ms = self.interval_ms?;
        let threshold_ms =
            interval_ms.saturating_mul(OVERDUE_INTERVAL_COUNT).max(OVERDUE_AFTER_MS_MIN);
        let report_deadline_ms =
            interval_ms.saturating_mul(REPORT_DEADLINE_INTERVAL_COUNT).max(REPORT_DEADLINE_MS_MIN);
        let tolerated_pause_ms = self.longest_pause_ms.saturating_add(self.longest_pause_ms / 2);
        Some(threshold_ms.max(tolerated_pause_ms.min(report_deadline_ms - JUDGING_DURATION_MS)))
    }
}

/// The first and the last advance of an attempt's *main counter*, for computing goodput. Of the
/// counters in the attempt's logs, that is the one that most probably counts training steps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProgressSpan {
    /// The training step at the first advance; `None` if the counter does not show it.
    pub first_step: Option<u64>,
    /// The last training step.
    pub step: Option<u64>,
    /// The time since the first advance.
    pub first_progress_age_ms: u64,
    /// The time since the last advance.
    pub age_ms: u64,
}

/// One node's answer to a probe, or the reason why there is none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeProbeAnswer {
    /// The name of the node.
    pub node: String,
    /// The answer. The coordinator may add the ranks that the node did not report. A rank that is
    /// listed without processes has exited.
    pub probe: Result<ProbeAnswer, String>,
}
