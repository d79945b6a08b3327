//! The goodput of a job, and of the jobs in a row (a *group*) of a usage report.
//!
//! Only some tasks of an array are *measured*: the first ones that ran long enough to have system
//! metrics. *Repeated* time is lost work: steps that an attempt ran after its last checkpoint, and
//! that the next attempt must run again.

use crate::view::goodput::{HOUR_MS, total_ms, training_fraction};
use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;

/// How a job's time divides into training and overhead. The phases add up to `total_ms`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Goodput {
    /// `training_ms` divided by `total_ms`; null if the job has shown no progress signal.
    pub fraction: Option<f64>,
    /// The time since the submission. For an array, the sum over the measured tasks.
    pub total_ms: u64,
    /// Without resources: queued, held, suspended or preempted.
    pub waiting_ms: u64,
    /// From the grant of resources until the ranks start.
    pub preparing_ms: u64,
    /// From the start of the ranks until their first step.
    pub starting_ms: u64,
    /// Steps whose results are kept.
    pub training_ms: u64,
    /// Blocked by the saving of checkpoints.
    pub saving_ms: u64,
    /// Steps after the checkpoint from which the next attempt resumes.
    pub repeated_ms: u64,
    /// Reported as hung or stalled.
    pub hung_ms: u64,
    /// From a failure until the ranks of the next attempt start.
    pub recovering_ms: u64,
    /// Running without a progress signal, or in attempts that are too short or have no record.
    pub unknown_ms: u64,
    /// Whether saves were measured. Those that were not count as training.
    pub has_measured_saves: bool,
    /// The number of measured tasks.
    pub task_count: u32,
    /// A better checkpoint interval, if the present one wastes much.
    pub checkpoint_advice: Option<CheckpointAdvice>,
}

impl From<&v1::Goodput> for Goodput {
    fn from(goodput: &v1::Goodput) -> Self {
        let times = goodput.times.unwrap_or_default();
        Self {
            fraction: goodput.has_progress_signal.then(|| training_fraction(&times)),
            total_ms: total_ms(&times),
            waiting_ms: times.waiting_ms,
            preparing_ms: times.preparing_ms,
            starting_ms: times.starting_ms,
            training_ms: times.training_ms,
            saving_ms: times.saving_ms,
            repeated_ms: times.repeated_ms,
            hung_ms: times.hung_ms,
            recovering_ms: times.recovering_ms,
            unknown_ms: times.unknown_ms,
            has_measured_saves: goodput.has_measured_saves,
            task_count: goodput.task_count,
            checkpoint_advice: goodput.checkpoint_advice.as_ref().map(Into::into),
        }
    }
}

/// A suggested checkpoint interval, and the measurements behind it.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct CheckpointAdvice {
    /// The suggested working time between two saves.
    pub suggested_interval_ms: u64,
    /// The present working time between two saves; null if no attempt has shown one.
    pub interval_ms: Option<u64>,
    /// How long a save blocks the training.
    pub save_ms: u64,
    /// Whether `save_ms` was measured, and not assumed.
    pub is_save_measured: bool,
    /// How often the job was interrupted without time to save.
    pub interruption_count: u32,
    /// The time in training, saves and repeated steps.
    pub working_ms: u64,
}

impl From<&v1::CheckpointAdvice> for CheckpointAdvice {
    fn from(advice: &v1::CheckpointAdvice) -> Self {
        Self {
            suggested_interval_ms: advice.suggested_interval_ms,
            interval_ms: advice.interval_ms,
            save_ms: advice.save_ms,
            is_save_measured: advice.is_save_measured,
            interruption_count: advice.interruption_count,
            working_ms: advice.working_ms,
        }
    }
}

/// The phases of a group's jobs that have a progress signal, in GPU-hours, or in CPU-hours for
/// jobs without GPUs. Time without resources is weighted by the resources that the job waited for.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct UsageGoodput {
    /// `training_hours` divided by `total_hours`.
    pub fraction: f64,
    /// The sum of the phases.
    pub total_hours: f64,
    /// Without resources: queued, held, suspended or preempted.
    pub waiting_hours: f64,
    /// From the grant of resources until the ranks start.
    pub preparing_hours: f64,
    /// From the start of the ranks until their first step.
    pub starting_hours: f64,
    /// Steps whose results are kept.
    pub training_hours: f64,
    /// Blocked by the saving of checkpoints.
    pub saving_hours: f64,
    /// Steps after the checkpoint from which the next attempt resumes.
    pub repeated_hours: f64,
    /// Reported as hung or stalled.
    pub hung_hours: f64,
    /// From a failure until the ranks of the next attempt start.
    pub recovering_hours: f64,
    /// In attempts without a progress signal, or of which no record remains.
    pub unknown_hours: f64,
}

impl From<&v1::PhaseTimes> for UsageGoodput {
    fn from(times: &v1::PhaseTimes) -> Self {
        let hours = |duration_ms: u64| duration_ms as f64 / HOUR_MS;
        Self {
            fraction: training_fraction(times),
            total_hours: hours(total_ms(times)),
            waiting_hours: hours(times.waiting_ms),
            preparing_hours: hours(times.preparing_ms),
            starting_hours: hours(times.starting_ms),
            training_hours: hours(times.training_ms),
            saving_hours: hours(times.saving_ms),
            repeated_hours: hours(times.repeated_ms),
            hung_hours: hours(times.hung_ms),
            recovering_hours: hours(times.recovering_ms),
            unknown_hours: hours(times.unknown_ms),
        }
    }
}
