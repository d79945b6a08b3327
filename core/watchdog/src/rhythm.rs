//! The rhythm of an attempt on one node: turns its logs, metrics and checkpoints into [`Progress`].
//!
//! A *counter* is a rising number in a log, such as `step 400` or a progress bar. Each counter, the
//! metrics and the checkpoints have their own *cadence*: the times at which they advanced. An
//! advance of any of them is progress. A cadence becomes a *rhythm* once further advances can be
//! expected. All times are milliseconds on one clock, which the caller chooses.

mod cadence;
mod log;

use crate::counters::{Counter, RHYTHM_ADVANCE_COUNT, reconcile_steps};
use crate::probe::{Progress, ProgressSpan, TrainingStatus};
use cadence::Cadence;
use log::Log;
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;

/// Identifies one log, such as a rank's stdout, among those of an attempt.
pub type LogId = u64;

/// A source of steps that the job reports explicitly, as opposed to the counters in its logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportKind {
    /// The steps of its metrics.
    Metrics,
    /// Metrics without steps. They count only if the logs show no rhythm, since a thread may report
    /// them while the training hangs.
    UnnumberedMetrics,
    /// The steps of its checkpoints.
    Checkpoints,
    /// The saves in its `checkpoint.path`, which have no steps.
    Saves,
}

/// Reported steps that have arrived together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReportedSteps {
    /// The last of the steps.
    pub step: u64,
    /// How many steps were reported.
    pub count: u64,
    /// When they arrived.
    pub at_ms: u64,
}

/// Tracks the progress of one attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Tracker {
    #[n(0)]
    logs: BTreeMap<LogId, Log>,
    #[n(1)]
    metrics: Option<Reports>,
    #[n(2)]
    checkpoints: Option<Reports>,
    /// When the attempt last made progress.
    #[n(3)]
    progress_at_ms: Option<u64>,
    /// The longest time without progress, not counting the time before the first rhythm.
    #[n(4)]
    longest_pause_ms: u64,
    /// When a log was last written.
    #[n(5)]
    output_at_ms: Option<u64>,
    /// When a log last got a new kind of line; see [`Tracker::novel_output_age_ms`].
    #[n(6)]
    novel_output_at_ms: Option<u64>,
    /// The end of the last period in which the job was not observed.
    #[n(7)]
    unobserved_until_ms: u64,
    #[n(8)]
    saves: Option<Reports>,
}

/// The last step and the cadence of one [`ReportKind`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct Reports {
    #[n(0)]
    step: u64,
    #[n(1)]
    cadence: Cadence,
}

impl Tracker {
    /// Records the next bytes of a log, which had been written by `at_ms`. The bytes of all logs
    /// must be recorded in the order of their times. `follows_gap` means that earlier bytes were
    /// skipped.
    pub fn record_log(&mut self, id: LogId, bytes: &[u8], follows_gap: bool, at_ms: u64) {
        let had_rhythm = self.rhythms().next().is_some();
        let change = self.logs.entry(id).or_default().append(bytes, follows_gap, at_ms);
        self.output_at_ms = self.output_at_ms.max(Some(at_ms));
        if change.has_unseen_line {
            self.novel_output_at_ms = self.novel_output_at_ms.max(Some(at_ms));
        }
        if change.has_separate_loss
            && let Some(log) = self.main_log_id().and_then(|id| self.logs.get_mut(&id))
        {
            log.counters.confirm_latest_bar();
        }
        if change.has_advanced {
            self.record_progress(at_ms, had_rhythm);
        }
    }

    /// Records steps of metrics or checkpoints.
    pub fn record_steps(&mut self, kind: ReportKind, steps: ReportedSteps) {
        let had_rhythm = self.rhythms().next().is_some();
        let ReportedSteps { step, count, at_ms } = steps;
        let slot = match kind {
            ReportKind::UnnumberedMetrics
                if self.logs.values().any(|log| log.rhythms().next().is_some()) =>
            {
                return;
            }
            ReportKind::Metrics | ReportKind::UnnumberedMetrics => &mut self.metrics,
            ReportKind::Checkpoints => &mut self.checkpoints,
            ReportKind::Saves => &mut self.saves,
        };
        // As with a counter, the first value is not an advance.
        let new_advance_count = count.saturating_sub(slot.is_none().into());
        let reports = slot.get_or_insert_with(|| Reports { step, cadence: Cadence::new(at_ms) });
        reports.step = step;
        reports.cadence.record(reports.cadence.advance_count + new_advance_count, at_ms);
        self.record_progress(at_ms, had_rhythm);
    }

    /// Records that the job was not observed for some time, so that the time until the next
    /// progress is not mistaken for a pause of the job.
    pub fn record_unobserved_time(&mut self, now_ms: u64) {
        self.unobserved_until_ms = now_ms;
    }

    /// The attempt's progress; `None` if it has made none.
    #[must_use]
    pub fn progress(&self, now_ms: u64) -> Option<Progress> {
        let logged_step = self.main_counter().and_then(|(counter, _)| counter.step());
        let metrics_step = self.metrics.as_ref().map(|metrics| metrics.step);
        let step = reconcile_steps(metrics_step, logged_step.map(|step| step.number));
        Some(Progress {
            step: step.or(self.checkpoints.as_ref().map(|checkpoints| checkpoints.step)),
            age_ms: now_ms.saturating_sub(self.progress_at_ms?),
            interval_ms: self.interval_ms(),
            longest_pause_ms: self.longest_pause_ms,
        })
    }

    /// The step and the loss, for users; `None` if neither is known.
    #[must_use]
    pub fn training_status(&self, now_ms: u64) -> Option<TrainingStatus> {
        let main_log = self.main_log_id().and_then(|id| self.logs.get(&id));
        let age_of = |cadence: &Cadence| Some(now_ms.saturating_sub(cadence.last_at_ms));
        let logged = main_log.and_then(|log| {
            let age_ms = age_of(log.main_counter()?.1);
            Some(TrainingStatus { age_ms, ..log.counters.shown_position()? })
        });
        let mut status = logged.unwrap_or_default();
        if let Some(metrics) = self.metrics.as_ref().filter(|metrics| metrics.step > 0) {
            let counted_step = self.main_counter().and_then(|(counter, _)| counter.exact_step());
            let global_step = counted_step.filter(|step| status.step == Some(*step));
            let step = reconcile_steps(Some(metrics.step), global_step);
            if step != global_step {
                status =
                    TrainingStatus { step, age_ms: age_of(&metrics.cadence), ..Default::default() };
            }
        }
        let mut logs = main_log.into_iter().chain(self.logs.values());
        status.loss = logs.find_map(|log| Some(log.counters.loss.as_ref()?.text.clone()));
        (status != TrainingStatus::default()).then_some(status)
    }

    /// The first and the last advance of the *main counter*, the one that most probably counts
    /// training steps; `None` if it has not advanced. Metrics and checkpoints are left out, because
    /// the coordinators already have their exact times.
    #[must_use]
    pub fn history(&self, now_ms: u64) -> Option<ProgressSpan> {
        let (counter, cadence) = self.main_counter()?;
        let first_advance = cadence.first_advance?;
        let (first_step, step) = first_advance.step.zip(counter.exact_step()).unzip();
        Some(ProgressSpan {
            first_step,
            step,
            first_progress_age_ms: now_ms.saturating_sub(first_advance.at_ms),
            age_ms: now_ms.saturating_sub(cadence.last_at_ms),
        })
    }

    /// The time since anything was written to a log.
    #[must_use]
    pub fn output_age_ms(&self, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.output_at_ms?))
    }

    /// The time since a line was written that differs from the recent lines of its log in more than
    /// its numbers.
    #[must_use]
    pub fn novel_output_age_ms(&self, now_ms: u64) -> Option<u64> {
        Some(now_ms.saturating_sub(self.novel_output_at_ms?))
    }

    fn record_progress(&mut self, at_ms: u64, had_rhythm: bool) {
        // A wait before the job had a rhythm is part of its start.
        if let Some(previous_at_ms) = self.progress_at_ms.filter(|_| had_rhythm) {
            let pause_ms = at_ms.saturating_sub(previous_at_ms.max(self.unobserved_until_ms));
            self.longest_pause_ms = self.longest_pause_ms.max(pause_ms);
        }
        self.progress_at_ms = self.progress_at_ms.max(Some(at_ms));
    }

    fn reports(&self) -> impl Iterator<Item = &Reports> {
        self.metrics.iter().chain(&self.checkpoints).chain(&self.saves)
    }

    fn main_counter(&self) -> Option<(&Counter, &Cadence)> {
        self.logs.get(&self.main_log_id()?)?.main_counter()
    }

    /// The log that has the main counter.
    fn main_log_id(&self) -> Option<LogId> {
        // `max_by_key` returns the last of equal candidates. Iterate in reverse, so that the log of
        // the lowest rank wins a tie.
        let logs = self.logs.iter().rev();
        let candidates = logs.filter_map(|(id, log)| Some((*id, log.main_counter()?.0)));
        candidates.max_by_key(|(_, counter)| counter.main_counter_priority()).map(|(id, _)| id)
    }

    /// The cadences that have become rhythms.
    fn rhythms(&self) -> impl Iterator<Item = &Cadence> {
        let reported = self.reports().map(|reports| &reports.cadence);
        let reported = reported.filter(|cadence| cadence.advance_count >= RHYTHM_ADVANCE_COUNT);
        self.logs.values().flat_map(Log::rhythms).chain(reported)
    }

    /// The shortest usual interval among the rhythms that have not stopped. A rhythm has stopped if
    /// it was already overdue when another one last advanced, like the progress bar of an earlier
    /// evaluation.
    fn interval_ms(&self) -> Option<u64> {
        let newest_at_ms = self.rhythms().map(|cadence| cadence.last_at_ms).max()?;
        let current_rhythms = self.rhythms().filter(|cadence| !cadence.has_stopped(newest_at_ms));
        current_rhythms.map(Cadence::interval_ms).min()
    }
}

#[cfg(test)]
mod tests;
