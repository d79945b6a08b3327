//! Extracts the results of a trial from its metrics, and reports them (docs/adr/0073).

use super::run::Shim;
use yard_agent_sys as sys;
use yard_core::agent::{Permit, Progress};
use yard_core::search::{MetricObservation, Score, TrialReport};

/// How long `yard report` waits at a rung for the coordinators to decide whether the trial
/// continues. Without a decision by then, the trial continues.
const DECISION_WAIT_MS: u64 = 10_000;

/// The results of a trial so far.
#[derive(Default)]
pub(super) struct Trial {
    report: TrialReport,
    total_steps: Option<u64>,
    /// When the wait for the coordinators' decision at a rung times out.
    decision_deadline_at_ms: u64,
}

impl Shim {
    /// Updates the trial's results after the job has reported metrics. `total_steps` is the trial's
    /// planned number of steps, if the job reported it with those metrics.
    pub(super) fn update_trial_results(&mut self, total_steps: Option<u64>) {
        let Some(spec) = self.sandbox.as_ref().and_then(|sandbox| sandbox.launch.trial.as_ref())
        else {
            return;
        };
        let trial = &mut self.trial;
        trial.total_steps = total_steps.or(trial.total_steps);
        let Some(point) = self.metrics.last_point(&spec.objective.metric, spec.rank) else {
            return;
        };
        let observation = MetricObservation { step: point.step, score: Score::new(point.value) };
        let should_report = trial.report.observe(&spec.objective, observation);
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

    /// Reports the trial's results, if the task is a trial and has reported its objective metric.
    pub(super) fn report_trial(&mut self) {
        if self.trial.report.last_observation.is_some() {
            self.report_progress(Progress::Trial(self.trial.report.clone()));
        }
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
