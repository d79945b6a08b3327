//! Estimates from an attempt's steps and checkpoints: when its training began, and up to when its
//! work was kept.
//!
//! A *step* here is a training step. A *span* is the first and the last step of an attempt that one
//! source, such as the job's metrics, has seen. A checkpoint is *published* if a later attempt can
//! resume from it.

use super::{Attempt, Checkpoint, StepSource, StepSpan, StepTime, Task, scale};

/// How long after a step the agent's samples show it, at most.
pub(super) const SAMPLE_LAG_MS: u64 = 5_000;
/// If an attempt reports an old checkpoint within this time after its start, it is assumed to have
/// resumed from that checkpoint, not to have saved it.
const RESUME_REPORT_DELAY_MS: u64 = 3_000;

/// The estimates for one attempt.
#[derive(Clone, Debug, Default)]
pub(super) struct AttemptSteps {
    /// The attempt's spans, and an extra span from the first to the last of `own_checkpoints`.
    pub(super) spans: Vec<StepSpan>,
    /// The checkpoints that the attempt saved itself.
    pub(super) own_checkpoints: Vec<Checkpoint>,
    /// When its first step began; `None` if no step was seen, or it cannot be estimated.
    pub(super) training_since_ms: Option<u64>,
    /// Its last published checkpoint that no later attempt has abandoned.
    pub(super) kept_checkpoint: Option<Checkpoint>,
    /// The estimated time of the last work that it saved in a checkpoint without reporting it.
    pub(super) unreported_checkpoint_at_ms: Option<u64>,
    /// The highest step from which it can have resumed, according to its first checkpoint.
    resume_step_max: Option<u64>,
}

/// Makes the estimates for each attempt of a task.
pub(super) fn estimate(task: &Task) -> Vec<AttemptSteps> {
    let mut estimates = Vec::new();
    let mut published_step = None;
    for attempt in &task.attempts {
        estimates.push(AttemptSteps::new(attempt, published_step));
        let last_published = attempt.checkpoints.iter().rfind(|checkpoint| checkpoint.is_published);
        published_step = last_published.map(|last| last.reported.step).or(published_step);
    }
    find_kept_checkpoints(&mut estimates);
    if published_step.is_none() {
        find_unreported_checkpoints(task, &mut estimates);
    }
    let mut resume_step = Some(0);
    for (attempt, estimate) in task.attempts.iter().zip(&mut estimates) {
        let earliest_span = estimate.spans.iter().min_by_key(|span| span.first.at_ms);
        estimate.training_since_ms =
            earliest_span.and_then(|span| training_since_ms(attempt, span, resume_step));
        if let Some(checkpoint) = estimate.kept_checkpoint {
            resume_step = Some(checkpoint.reported.step);
        } else if estimate.unreported_checkpoint_at_ms.is_some() {
            resume_step = None;
        }
    }
    estimates
}

impl AttemptSteps {
    /// `inherited_step` is the step of the last checkpoint that an earlier attempt published.
    fn new(attempt: &Attempt, inherited_step: Option<u64>) -> AttemptSteps {
        let mut own_checkpoints = attempt.checkpoints.clone();
        let mut resume_step_max = None;
        if let Some((first, inherited_step)) = attempt.checkpoints.first().zip(inherited_step) {
            let StepTime { step, at_ms } = first.reported;
            let started_at_ms = attempt.started_at_ms.unwrap_or(attempt.granted_at_ms);
            let is_early = at_ms.saturating_sub(started_at_ms) < RESUME_REPORT_DELAY_MS;
            // The first report may name the checkpoint from which the attempt resumed, rather than
            // one that it saved.
            let is_inherited = step == inherited_step || (step < inherited_step && is_early);
            if is_inherited {
                own_checkpoints.remove(0);
            }
            resume_step_max = Some(if is_inherited { step } else { step.saturating_sub(1) });
        }
        let checkpoint_span =
            own_checkpoints.first().zip(own_checkpoints.last()).map(|(first, last)| StepSpan {
                source: StepSource::Checkpoints,
                first: first.reported,
                last: last.reported,
            });
        let spans = attempt.spans.iter().copied().chain(checkpoint_span).collect();
        AttemptSteps { spans, own_checkpoints, resume_step_max, ..AttemptSteps::default() }
    }
}

/// Finds each attempt's last checkpoint that was not abandoned. If a later attempt saves an earlier
/// step, it has fallen back to an older checkpoint, or has not resumed at all.
fn find_kept_checkpoints(estimates: &mut [AttemptSteps]) {
    let mut kept_step_max = u64::MAX;
    for estimate in estimates.iter_mut().rev() {
        let is_kept = |checkpoint: &&Checkpoint| {
            checkpoint.is_published && checkpoint.reported.step <= kept_step_max
        };
        estimate.kept_checkpoint = estimate.own_checkpoints.iter().rfind(is_kept).copied();
        kept_step_max = kept_step_max.min(estimate.resume_step_max.unwrap_or(u64::MAX));
    }
}

/// A program may save and resume without reporting its checkpoints. The first step of the next
/// attempt then shows how much was kept.
fn find_unreported_checkpoints(task: &Task, estimates: &mut [AttemptSteps]) {
    let mut later_spans: &[StepSpan] = &[];
    for (attempt, estimate) in task.attempts.iter().zip(estimates).rev() {
        let span_pairs = attempt.spans.iter().filter_map(|span| {
            Some((span, later_spans.iter().find(|later| later.source == span.source)?))
        });
        // Use the most precise source that both attempts have. `StepSource` sorts the most precise
        // one first.
        estimate.unreported_checkpoint_at_ms =
            span_pairs.min_by_key(|(span, _)| span.source).and_then(|(span, later_span)| {
                let kept_step_count = later_span.first.step.checked_sub(span.first.step)?;
                let kept_ms = duration_of_steps_ms(attempt, span, kept_step_count)?;
                (kept_ms > lag_ms_max(span)).then(|| {
                    span.first.at_ms.saturating_add(kept_ms).saturating_sub(lag_ms_max(span) / 2)
                })
            });
        if !attempt.spans.is_empty() {
            later_spans = &attempt.spans;
        }
    }
}

/// When the first step began. A step is seen only after it has finished, and programs log only some
/// steps, so this extrapolates from the first one that was seen back to `resume_step`.
fn training_since_ms(attempt: &Attempt, span: &StepSpan, resume_step: Option<u64>) -> Option<u64> {
    let started_at_ms = attempt.started_at_ms.unwrap_or(attempt.granted_at_ms);
    let elapsed_ms = span.first.at_ms.saturating_sub(started_at_ms);
    let unseen_step_count = resume_step.and_then(|step| span.first.step.checked_sub(step));
    // If the unseen steps would have taken more than 1.5 times the elapsed time, the step counter
    // did not start at `resume_step`, so the estimate is discarded.
    let unseen_ms = unseen_step_count
        .and_then(|step_count| duration_of_steps_ms(attempt, span, step_count))
        .filter(|unseen_ms| *unseen_ms <= elapsed_ms.saturating_add(elapsed_ms / 2));
    let unseen_ms = match span.source {
        StepSource::Checkpoints => unseen_ms?,
        StepSource::Metrics | StepSource::Samples => {
            unseen_ms.unwrap_or(lag_ms_max(span).min(elapsed_ms) / 2)
        }
    };
    Some(span.first.at_ms.saturating_sub(unseen_ms))
}

/// How long `step_count` steps take at the span's mean speed, not counting hangs. `None` if the
/// span has only one step.
fn duration_of_steps_ms(attempt: &Attempt, span: &StepSpan, step_count: u64) -> Option<u64> {
    let span_step_count = span.last.step.checked_sub(span.first.step).filter(|count| *count > 0)?;
    let span_ms = span.last.at_ms.saturating_sub(span.first.at_ms);
    let working_ms = attempt.hangs.iter().fold(span_ms, |working_ms, hang| {
        let hung_until_ms = hang.end.min(span.last.at_ms);
        working_ms.saturating_sub(hung_until_ms.saturating_sub(hang.start.max(span.first.at_ms)))
    });
    Some(scale(working_ms, step_count, span_step_count))
}

/// The longest delay between a step and the time that the span's source records for it.
fn lag_ms_max(span: &StepSpan) -> u64 {
    match span.source {
        StepSource::Samples => SAMPLE_LAG_MS,
        StepSource::Metrics | StepSource::Checkpoints => 0,
    }
}
