//! Picks the results of a trial out of its metrics, and reports them (docs/adr/0073).

use super::run::Shim;
use yard_agent_sys as sys;
use yard_core::agent::{Permit, Progress};
use yard_core::search::{Observation, Score, TrialReport};

/// How long `yard report` waits at a rung. The trial continues if no coordinator decides by then.
const DECISION_WAIT_MS: u64 = 10_000;

#[derive(Default)]
pub(super) struct Trial {
    report: TrialReport,
    total_steps: Option<u64>,
    /// When the wait for a decision times out.
    until_ms: u64,
}

impl Shim {
    /// Updates the trial's result after a metrics report, which may have set `total_steps`.
    pub(super) fn observe_trial(&mut self, total_steps: Option<u64>) {
        let Some(spec) = self.sandbox.as_ref().and_then(|sandbox| sandbox.launch.trial.as_ref())
        else {
            return;
        };
        let trial = &mut self.trial;
        trial.total_steps = total_steps.or(trial.total_steps);
        let Some(point) = self.metrics.latest(&spec.objective.metric, spec.rank) else { return };
        let value = Observation { step: point.step, score: Score::new(point.value) };
        if trial.report.observe(&spec.objective, value) {
            trial.report.is_finished = trial.total_steps.is_some_and(|total| point.step >= total)
                || self.running.as_ref().is_some_and(|running| running.is_over());
            trial.until_ms = sys::boot_ms() + DECISION_WAIT_MS;
            self.report_trial();
        }
    }

    /// Reports the latest value, if this is a trial that has one.
    pub(super) fn report_trial(&mut self) {
        if self.trial.report.last.is_some() {
            self.report_progress(Progress::Trial(self.trial.report.clone()));
        }
    }

    /// Until when reporting processes wait for the decision at a rung; `None` if they do not wait.
    pub(super) fn decision_due_ms(&self) -> Option<u64> {
        let Some(Permit::Rungs(passed)) = self.permit else { return None };
        let is_stopping = self.journal.is_stopping() || self.stop_signal_by_ms.is_some();
        let awaits_decision = self.trial.report.rungs.len() > passed.into() && !is_stopping;
        Some(self.trial.until_ms).filter(|until_ms| awaits_decision && sys::boot_ms() < *until_ms)
    }
}
