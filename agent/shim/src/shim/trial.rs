//! Extracts the results of a trial from its metrics, and reports them (docs/adr/experiments.md).

use super::metrics::resume_step;
use super::run::Shim;
use yard_agent_sys as sys;
use yard_core::agent::{Permit, Progress};
use yard_core::search::{MetricObservation, Score, TrialReport};

/// How long `yard report` waits at a rung for the coordinators to decide whether the trial
/// continues. Without a decision by then, the trial continues.
const DECISION_WAIT_MS: u64 = 10_000;
/// With `rank_by: best`, new best values are reported, so that they survive the loss of the node.
/// The report is delayed by at least this time, which limits the number of reports.
const BEST_VALUE_DELAY_MS_MIN: u64 = 1_000;
/// That delay grows as the trial runs: it is at least the time since the first value, divided by
/// this number. So an attempt adds at most about 200 entries to the Raft log in a week.
const BEST_VALUE_DELAY_DIVISOR: u64 = 20;

/// The results of a trial so far.
#[derive(Default)]
pub(super) struct Trial {
    report: TrialReport,
    total_steps: Option<u64>,
    /// When the wait for the coordinators' decision at a rung times out.
    decision_deadline_at_ms: u64,
    /// When the first value arrived, if the search ranks by the best value.
    first_value_at_ms: Option<u64>,
    /// When to report the best values; `None` if they have not changed since the last report.
    best_values_due_at_ms: Option<u64>,
}

impl Shim {
    /// Updates the trial's results after the job has reported metrics. `total_steps` is the trial's
    /// planned number of steps, if the job reported it with those metrics.
    pub(super) fn update_trial_results(&mut self, total_steps: Option<u64>) {
        let Some(sandbox) = &self.sandbox else { return };
        let Some(spec) = &sandbox.launch.trial else { return };
        let trial = &mut self.trial;
        trial.total_steps = total_steps.or(trial.total_steps);
        let Some(point) = self.metrics.last_point(&spec.objective.metric, spec.rank) else {
            // Any earlier values belong to a series that was renamed.
            if std::mem::take(&mut trial.report).last_observation.is_some() {
                self.report_progress(Progress::Trial(TrialReport::default()));
            }
            return;
        };
        let observation = MetricObservation { step: point.step, score: Score::new(point.value) };
        let should_report = trial.report.observe(&spec.objective, observation);
        if spec.objective.ranks_by_best == Some(true) {
            let best_values = trial.report.best_values.get_or_insert_default();
            if best_values.observe(&spec.objective, observation, resume_step(sandbox)) {
                let now_ms = sys::boot_clock_ms();
                let elapsed_ms = now_ms - *trial.first_value_at_ms.get_or_insert(now_ms);
                let delay_ms = BEST_VALUE_DELAY_MS_MIN.max(elapsed_ms / BEST_VALUE_DELAY_DIVISOR);
                trial.best_values_due_at_ms.get_or_insert(now_ms + delay_ms);
            }
        }
        if should_report {
            trial.report.is_finished =
                trial.total_steps.is_some_and(|total_steps| point.step >= total_steps)
                    || self
                        .running_task
                        .as_ref()
                        .is_some_and(|running_task| running_task.have_main_processes_exited());
            trial.decision_deadline_at_ms = sys::boot_clock_ms() + DECISION_WAIT_MS;
            self.report_trial();
        }
    }

    /// Sends the trial's results to the coordinators, through the agent. Does nothing unless the
    /// task is a trial, and the shim has received a value of its objective metric.
    pub(super) fn report_trial(&mut self) {
        self.trial.best_values_due_at_ms = None;
        if self.trial.report.last_observation.is_some() {
            self.report_progress(Progress::Trial(self.trial.report.clone()));
        }
    }

    /// Sends the trial's results to the coordinators if its best values have changed. Call this
    /// before a checkpoint is reported, because a job that resumes from the checkpoint does not
    /// produce the earlier values again.
    pub(super) fn report_changed_best_values(&mut self) {
        if self.trial.best_values_due_at_ms.is_some() {
            self.report_trial();
        }
    }

    /// Reports the trial's best values if they are due. Returns the due time of any values that
    /// remain unreported.
    pub(super) fn report_due_best_values(&mut self) -> Option<u64> {
        if self.trial.best_values_due_at_ms? <= sys::boot_clock_ms() {
            self.report_trial();
        }
        self.trial.best_values_due_at_ms
    }

    /// When processes in `yard report` stop waiting for the decision at a rung; `None` if they do
    /// not wait.
    pub(super) fn trial_decision_deadline_at_ms(&self) -> Option<u64> {
        // The permit says how many rungs the coordinators have promoted the trial past.
        let Some(Permit::Rungs(passed_rung_count)) = self.permit else { return None };
        let is_stopping = self.journal.is_stopping() || self.stop_signal_due_at_ms.is_some();
        let is_awaiting_decision =
            self.trial.report.rung_scores.len() > passed_rung_count.into() && !is_stopping;
        Some(self.trial.decision_deadline_at_ms)
            .filter(|deadline_at_ms| is_awaiting_decision && sys::boot_clock_ms() < *deadline_at_ms)
    }
}
