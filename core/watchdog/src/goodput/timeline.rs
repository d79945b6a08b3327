//! Divides a task's lifetime into consecutive phases.

use super::advice::{self, CheckpointAdvice};
use super::steps::{self, AttemptSteps};
use super::{Attempt, Phase, PhaseTimes, StepSource, StepSpan, Task, scale};
use std::ops::Range;

/// How long an attempt must run for the agent's samples of its logs to be reliable. In a shorter
/// run, they may miss the first step.
const SAMPLED_RUN_MS_MIN: u64 = 2 * steps::SAMPLE_LAG_MS;

/// The phases of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timeline {
    /// Consecutive periods, from the start of the task's lifetime to its end.
    pub segments: Vec<Segment>,
    /// Whether the steps of any attempt were seen to advance. If not, running time is `Unknown`.
    pub has_progress_signal: bool,
    /// A better checkpoint interval, if the current one wastes much time.
    pub checkpoint_advice: Option<CheckpointAdvice>,
}

/// A period in one phase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Segment {
    /// The phase.
    pub phase: Phase,
    /// The period, which is not empty.
    pub period: Range<u64>,
    /// The index in [`Task::attempts`] of the attempt that runs or is waited for. The time after
    /// the last attempt belongs to that attempt.
    pub attempt_index: usize,
    /// In a period of training: the time that was spent saving checkpoints. This time counts as
    /// spread evenly over the period.
    saving_ms: u64,
}

impl Timeline {
    /// Computes the timeline of a task.
    #[must_use]
    pub fn of(task: &Task) -> Timeline {
        let estimates = steps::estimate(task);
        let advancing_spans = estimates
            .iter()
            .flat_map(|estimate| &estimate.spans)
            .filter(|span| span.last.at_ms > span.first.at_ms);
        let best_source = advancing_spans.map(|span: &StepSpan| span.source).min();
        let mut builder = Builder {
            segments: Vec::new(),
            remaining: task.lifetime.clone(),
            attempt_index: 0,
            is_recovering: false,
        };
        let mut expected_number = 1;
        for (index, (attempt, estimate)) in task.attempts.iter().zip(&estimates).enumerate() {
            builder.attempt_index = index;
            let follows_unrecorded_attempts = attempt.number > expected_number;
            if follows_unrecorded_attempts {
                builder.add(Phase::Unknown, attempt.granted_at_ms);
            }
            expected_number = attempt.number.saturating_add(1);
            builder.add_attempt(attempt, estimate, best_source);
        }
        builder.add(builder.unless_recovering(Phase::Waiting), u64::MAX);
        let has_progress_signal = best_source.is_some();
        let mut timeline =
            Timeline { segments: builder.segments, has_progress_signal, checkpoint_advice: None };
        if has_progress_signal {
            timeline.checkpoint_advice = advice::advise(task, &estimates, &timeline.phase_times());
        }
        timeline
    }

    /// The time in each phase. The times add up to the task's lifetime.
    #[must_use]
    pub fn phase_times(&self) -> PhaseTimes {
        let mut times = PhaseTimes::default();
        for segment in &self.segments {
            times += segment.phase_times_within(&segment.period);
        }
        times
    }
}

impl Segment {
    /// The time in each phase within `period`. The results for adjacent periods add up exactly.
    #[must_use]
    pub fn phase_times_within(&self, period: &Range<u64>) -> PhaseTimes {
        let length_ms = self.period.end - self.period.start;
        let offset_of = |at_ms: u64| at_ms.saturating_sub(self.period.start).min(length_ms);
        let saving_before = |offset_ms| scale(self.saving_ms, offset_ms, length_ms);
        let start_offset_ms = offset_of(period.start);
        let end_offset_ms = offset_of(period.end).max(start_offset_ms);
        let saving_ms = saving_before(end_offset_ms) - saving_before(start_offset_ms);
        let mut times = PhaseTimes::default();
        times[self.phase] = end_offset_ms - start_offset_ms - saving_ms;
        times[Phase::Saving] += saving_ms;
        times
    }
}

struct Builder {
    segments: Vec<Segment>,
    /// The part of the lifetime that has no phase yet.
    remaining: Range<u64>,
    attempt_index: usize,
    /// Whether an attempt has failed, and no ranks have started since.
    is_recovering: bool,
}

impl Builder {
    /// Assigns `phase` to the time before `until_ms` that has no phase yet.
    fn add(&mut self, phase: Phase, until_ms: u64) {
        let period = self.remaining.start..until_ms.min(self.remaining.end);
        if !period.is_empty() {
            self.remaining.start = period.end;
            let attempt_index = self.attempt_index;
            self.segments.push(Segment { phase, period, attempt_index, saving_ms: 0 });
        }
    }

    /// Like [`Builder::add`], but assigns [`Phase::Hung`] to the periods in `hangs`.
    fn add_around_hangs(&mut self, phase: Phase, until_ms: u64, hangs: &[Range<u64>]) {
        for hang in hangs {
            self.add(phase, hang.start.min(until_ms));
            self.add(Phase::Hung, hang.end.min(until_ms));
        }
        self.add(phase, until_ms);
    }

    fn unless_recovering(&self, phase: Phase) -> Phase {
        if self.is_recovering { Phase::Recovering } else { phase }
    }

    /// `best_source` is the most precise source that has seen the task's steps advance.
    fn add_attempt(
        &mut self,
        attempt: &Attempt,
        estimate: &AttemptSteps,
        best_source: Option<StepSource>,
    ) {
        let ended_at_ms = attempt.end.map_or(u64::MAX, |end| end.at_ms);
        let failed_at_ms = attempt.end.and_then(|end| end.failed_at_ms);
        let running_until_ms = failed_at_ms.unwrap_or(u64::MAX).min(ended_at_ms);
        // A coordinator that joined later may have no record of the start. If steps were seen, the
        // attempt did start, so the time of its grant is used instead.
        let started_at_ms =
            attempt.started_at_ms.or((!estimate.spans.is_empty()).then_some(attempt.granted_at_ms));
        self.add(self.unless_recovering(Phase::Waiting), attempt.granted_at_ms);
        let preparing_until_ms = started_at_ms.unwrap_or(u64::MAX).min(running_until_ms);
        self.add(self.unless_recovering(Phase::Preparing), preparing_until_ms);
        if let Some(started_at_ms) = started_at_ms {
            self.is_recovering = false;
            let first_segment_index = self.segments.len();
            let hangs = hangs_of(attempt, estimate);
            let run_ms = running_until_ms.min(self.remaining.end).saturating_sub(started_at_ms);
            let is_too_short_to_sample =
                best_source == Some(StepSource::Samples) && run_ms < SAMPLED_RUN_MS_MIN;
            for (phase, until_ms) in running_phases(attempt, estimate, best_source) {
                let is_unmeasured = is_too_short_to_sample && phase == Phase::Starting;
                let phase = if is_unmeasured { Phase::Unknown } else { phase };
                self.add_around_hangs(phase, until_ms.min(running_until_ms), &hangs);
            }
            spread_saves(&mut self.segments[first_segment_index..], attempt.measured_save_ms);
        }
        self.is_recovering |= failed_at_ms.is_some();
        self.add(Phase::Recovering, ended_at_ms);
    }
}

/// The phases of an attempt after its ranks have started, each with its end time. Ignores hangs.
fn running_phases(
    attempt: &Attempt,
    estimate: &AttemptSteps,
    best_source: Option<StepSource>,
) -> Vec<(Phase, u64)> {
    let Some(best_source) = best_source else { return vec![(Phase::Unknown, u64::MAX)] };
    let Some(first_step_at_ms) = estimate.spans.iter().map(|span| span.first.at_ms).min() else {
        // No step was seen, so the attempt was still starting, with two exceptions. If checkpoints
        // are the only source, they are too rare to prove that no step ran. And an attempt that
        // completed the task must have run steps, even if it was too short to be sampled.
        let has_completed =
            attempt.end.is_some_and(|end| !end.loses_work && end.failed_at_ms.is_none());
        let is_starting = best_source != StepSource::Checkpoints && !has_completed;
        return vec![(if is_starting { Phase::Starting } else { Phase::Unknown }, u64::MAX)];
    };
    let mut phases = vec![match estimate.training_since_ms {
        Some(training_since_ms) => (Phase::Starting, training_since_ms),
        None => (Phase::Unknown, first_step_at_ms),
    }];
    if !attempt.end.is_some_and(|end| end.loses_work) {
        phases.push((Phase::Training, u64::MAX));
        return phases;
    }
    let checkpoint = estimate.kept_checkpoint;
    let kept_until_ms = checkpoint.map(|checkpoint| checkpoint.reported.at_ms);
    let kept_until_ms = kept_until_ms.or(estimate.unreported_checkpoint_at_ms);
    phases.extend(kept_until_ms.map(|kept_until_ms| (Phase::Training, kept_until_ms)));
    // After the checkpoint for a planned stop, no work is lost: the ranks only wait for the
    // checkpoint to be copied, and for their stop signal.
    let is_planned = checkpoint.is_some_and(|checkpoint| checkpoint.is_for_planned_stop);
    phases.push((if is_planned { Phase::Saving } else { Phase::Repeated }, u64::MAX));
    phases
}

/// The attempt's reported hangs, and the one that only its failure has revealed.
fn hangs_of(attempt: &Attempt, estimate: &AttemptSteps) -> Vec<Range<u64>> {
    let mut hangs = attempt.hangs.clone();
    if attempt.end.is_some_and(|end| end.is_caused_by_hang) {
        let last_step_at_ms = estimate.spans.iter().map(|span| span.last.at_ms).max();
        let has_frequent_steps =
            estimate.spans.iter().any(|span| span.source != StepSource::Checkpoints);
        hangs.extend(last_step_at_ms.filter(|_| has_frequent_steps).map(|at_ms| at_ms..u64::MAX));
        hangs.sort_by_key(|hang| hang.start);
    }
    hangs
}

/// Divides the time of an attempt's saves among its periods of training.
fn spread_saves(segments: &mut [Segment], save_ms: u64) {
    let length_of = |segment: &Segment| segment.period.end - segment.period.start;
    let is_training = |segment: &Segment| segment.phase == Phase::Training;
    let training_ms: u64 =
        segments.iter().filter(|segment| is_training(segment)).map(length_of).sum();
    for segment in segments.iter_mut().filter(|segment| is_training(segment)) {
        segment.saving_ms = scale(save_ms.min(training_ms), length_of(segment), training_ms);
    }
}
