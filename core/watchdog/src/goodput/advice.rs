//! Suggests a checkpoint interval from a task's own save time and interruption rate.

use super::steps::AttemptSteps;
use super::{Phase, PhaseTimes, Task, scale};

const MILLION: u64 = 1_000_000;
/// Advice is given only if saves and repeated steps took at least this share of the working time.
const WASTE_PPM_MIN: u64 = 50_000;
/// Advice is given only if it is expected to gain at least this share of the working time.
const GAIN_PPM_MIN: u64 = 20_000;
/// The save time that is assumed if none was measured.
const ASSUMED_SAVE_MS: u64 = 30_000;
/// An assumed save takes at most the time between interruptions divided by this number.
const ASSUMED_SAVE_LIMIT_DIVISOR: u64 = 100;
/// The shortest interval that `checkpoint.every` accepts.
const INTERVAL_MS_MIN: u64 = 1_000;

/// A suggested checkpoint interval, and the measurements behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckpointAdvice {
    /// The suggested working time between two saves.
    pub suggested_interval_ms: u64,
    /// The observed working time between two saves; `None` if no attempt has shown one.
    pub interval_ms: Option<u64>,
    /// How long a save blocks the training.
    pub save_ms: u64,
    /// Whether `save_ms` was measured, and not assumed.
    pub is_save_measured: bool,
    /// How often the task was interrupted without time to save.
    pub interruption_count: u32,
    /// The time in training, saves and repeated steps.
    pub working_ms: u64,
}

/// The working time between saves that wastes the least time:
/// `sqrt(2 * save_ms * time_between_interruptions_ms)` (Young 1974, Daly 2006).
#[must_use]
pub fn best_interval_ms(save_ms: u64, time_between_interruptions_ms: u64) -> u64 {
    let product = u128::from(save_ms) * u128::from(time_between_interruptions_ms);
    u64::try_from(product.saturating_mul(2).isqrt()).unwrap_or(u64::MAX)
}

/// The advice for a task, if any. `estimates` has one entry for each of the task's attempts.
pub(super) fn advise(
    task: &Task,
    estimates: &[AttemptSteps],
    times: &PhaseTimes,
) -> Option<CheckpointAdvice> {
    let wasted_ms = times[Phase::Saving] + times[Phase::Repeated];
    let working_ms = times[Phase::Training] + wasted_ms;
    // If a checkpoint was not reported, the reported ones do not show the actual interval.
    let has_unreported_checkpoint =
        estimates.iter().any(|estimate| estimate.unreported_checkpoint_at_ms.is_some());
    if scale(wasted_ms, MILLION, working_ms) < WASTE_PPM_MIN || has_unreported_checkpoint {
        return None;
    }
    let interruption_count = interruption_count(task, estimates);
    // Without an interruption, the time so far is a cautious estimate of the time between two.
    let time_between_interruptions_ms = working_ms / u64::from(interruption_count.max(1));
    let measured_save_ms = mean_save_ms(task);
    let save_ms = measured_save_ms
        .unwrap_or(ASSUMED_SAVE_MS.min(time_between_interruptions_ms / ASSUMED_SAVE_LIMIT_DIVISOR));
    let suggested_interval_ms =
        best_interval_ms(save_ms, time_between_interruptions_ms).max(INTERVAL_MS_MIN);
    let without_save = |period_ms: u64| period_ms.saturating_sub(measured_save_ms.unwrap_or(0));
    let observed_interval_ms = median_ms(checkpoint_periods_ms(estimates)).map(without_save);
    // The suggestion is compared with the observed interval or, if there is none, with the time
    // until the first checkpoint. The latter is good enough to estimate the gain, but is not
    // reported.
    let baseline_interval_ms = observed_interval_ms
        .or_else(|| median_ms(first_checkpoint_delays_ms(estimates)).map(without_save));
    let efficiency_ppm =
        |interval_ms| efficiency_ppm(interval_ms, save_ms, time_between_interruptions_ms);
    let gain_ppm = efficiency_ppm(suggested_interval_ms)
        .saturating_sub(baseline_interval_ms.map_or(0, efficiency_ppm));
    // Advice to save less often needs a measured save time, and advice to save more often needs an
    // actual interruption.
    let suggests_fewer_saves =
        baseline_interval_ms.is_some_and(|baseline_ms| baseline_ms < suggested_interval_ms);
    let has_evidence =
        if suggests_fewer_saves { measured_save_ms.is_some() } else { interruption_count > 0 };
    (has_evidence && gain_ppm >= GAIN_PPM_MIN).then_some(CheckpointAdvice {
        suggested_interval_ms,
        interval_ms: observed_interval_ms,
        save_ms,
        is_save_measured: measured_save_ms.is_some(),
        interruption_count,
        working_ms,
    })
}

/// The expected share of the working time that is neither saving nor repeated: Meta's approximation
/// (arXiv 2410.21680) without the restart time, which does not depend on the interval.
fn efficiency_ppm(interval_ms: u64, save_ms: u64, time_between_interruptions_ms: u64) -> u64 {
    let kept_ppm =
        MILLION.saturating_sub(scale(interval_ms, MILLION / 2, time_between_interruptions_ms));
    scale(kept_ppm, interval_ms, interval_ms.saturating_add(save_ms))
}

fn interruption_count(task: &Task, estimates: &[AttemptSteps]) -> u32 {
    let interruptions = task.attempts.iter().zip(estimates).filter(|(attempt, estimate)| {
        let has_saved_in_time =
            estimate.kept_checkpoint.is_some_and(|checkpoint| checkpoint.is_for_planned_stop);
        attempt.end.is_some_and(|end| end.loses_work)
            && !estimate.spans.is_empty()
            && !has_saved_in_time
    });
    u32::try_from(interruptions.count()).unwrap_or(u32::MAX)
}

fn mean_save_ms(task: &Task) -> Option<u64> {
    let mut total_ms = 0u64;
    let mut save_count = 0u64;
    for attempt in &task.attempts {
        total_ms = total_ms.saturating_add(attempt.measured_save_ms);
        save_count = save_count.saturating_add(attempt.measured_save_count);
    }
    total_ms.checked_div(save_count)
}

/// The time to each periodic checkpoint from the previous checkpoint of the same attempt.
fn checkpoint_periods_ms(estimates: &[AttemptSteps]) -> Vec<u64> {
    let pairs = estimates.iter().flat_map(|estimate| estimate.own_checkpoints.windows(2));
    pairs
        .filter(|pair| !pair[1].is_for_planned_stop)
        .map(|pair| pair[1].reported.at_ms.saturating_sub(pair[0].reported.at_ms))
        .collect()
}

/// The time from each attempt's first step to its first checkpoint, if that is a periodic one.
fn first_checkpoint_delays_ms(estimates: &[AttemptSteps]) -> Vec<u64> {
    let delay_ms = |estimate: &AttemptSteps| {
        let first = estimate.own_checkpoints.first().filter(|first| !first.is_for_planned_stop)?;
        Some(first.reported.at_ms.saturating_sub(estimate.training_since_ms?))
    };
    estimates.iter().filter_map(delay_ms).collect()
}

fn median_ms(mut durations_ms: Vec<u64>) -> Option<u64> {
    durations_ms.sort_unstable();
    durations_ms.get(durations_ms.len().saturating_sub(1) / 2).copied()
}
