//! Asynchronous successive halving (Li et al., "A System for Massively Parallel Hyperparameter
//! Tuning", 2020).
//!
//! A rung at which `n` trials have reported has `max(1, n / factor)` promotion *slots*, for its
//! best trials. Trials that tie for the last slot are promoted only while a slot is still free. So
//! a metric that is flat at a rung neither stops all trials nor promotes all. A trial that can no
//! longer win is *disqualified*: it ranks last at every rung, which frees its slots.

use super::{Objective, Search, Trial, TrialReport, TrialStatus};
use crate::limits::SEARCH_RUNGS_MAX;
use crate::mutant;
use minicbor::{Decode, Encode};
use yard_common::id::TaskIndex;

/// The settings of successive halving.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Halving {
    /// The training step of the first rung.
    #[n(0)]
    pub min_steps: u32,
    /// The ratio between the steps of two consecutive rungs, and between their numbers of trials.
    #[n(1)]
    pub factor: u32,
    /// Whether a trial that is not promoted is paused rather than stopped.
    #[n(2)]
    pub pauses_trials: bool,
}

impl Halving {
    /// The number of rungs at or below a step.
    pub(super) fn rungs_reached_at(self, step: u64) -> usize {
        let next_rung_step = |step: &u64| step.checked_mul(self.factor.into());
        let rung_steps = std::iter::successors(Some(u64::from(self.min_steps)), next_rung_step);
        rung_steps.take(SEARCH_RUNGS_MAX).take_while(|rung_step| *rung_step <= step).count()
    }
}

impl Trial {
    /// Whether the trial has failed, was cancelled, has completed without a finite score, or was
    /// stopped with a score that is not finite.
    fn is_disqualified(&self) -> bool {
        match self.status {
            TrialStatus::Failed | TrialStatus::Cancelled => true,
            TrialStatus::Completed => !self.is_completed_with_score(),
            TrialStatus::Stopped => self.rung_scores.last().is_some_and(|score| !score.is_finite()),
            TrialStatus::Active | TrialStatus::Paused => false,
        }
    }
}

impl Search {
    /// Records a trial's report. Returns no trials unless the search uses halving, and an active
    /// trial has reached a new rung.
    ///
    /// In that case, returns the other trials that the report has promoted, followed by the
    /// reporting trial. That trial's status shows whether it was promoted, paused or stopped. If
    /// `report.is_finished`, it needs no decision, and its status is unchanged.
    pub fn record_report(
        &mut self,
        objective: &Objective,
        task: TaskIndex,
        report: &TrialReport,
    ) -> Vec<TaskIndex> {
        let Some(trial) = self.trials.get_mut(&task) else { return Vec::new() };
        trial.last_observation = report.last_observation.or(trial.last_observation);
        if let Some(best_values) = &report.best_values {
            trial.merge_best_values(objective, best_values);
        }
        if mutant!("rung_score_replaced") {
            trial.rung_scores.clear();
        }
        let new_rungs = trial.rung_scores.len()..report.rung_scores.len().min(SEARCH_RUNGS_MAX);
        let needs_decision = trial.status == TrialStatus::Active && !new_rungs.is_empty();
        let Some(halving) = objective.halving.filter(|_| needs_decision) else { return Vec::new() };
        // With `rank_by: best`, a trial competes with its best value so far, unless it has
        // diverged.
        let best = trial.result().filter(|_| objective.ranks_by_best == Some(true));
        trial.rung_scores.extend(report.rung_scores[new_rungs.clone()].iter().map(|&score| {
            best.filter(|_| score.is_finite()).map_or(score, |observation| observation.score)
        }));
        // Stopping the trial at a lower rung would save nothing, because the work up to the highest
        // new rung is already done. So it passes all lower rungs; a finished trial passes the
        // highest too.
        trial.rungs_passed = new_rungs.end as u8 - u8::from(!report.is_finished);
        // The trial is paused at the new rung until `promote_at_rung` makes it active again.
        if !report.is_finished {
            trial.status = TrialStatus::Paused;
        }
        let may_stay_paused =
            halving.pauses_trials && report.rung_scores[new_rungs.end - 1].is_finite();
        let mut decided_trials: Vec<_> =
            new_rungs.flat_map(|rung| self.promote_at_rung(objective, halving, rung)).collect();
        let unpromoted_trial =
            self.trials.get_mut(&task).filter(|trial| trial.status == TrialStatus::Paused);
        if let Some(unpromoted_trial) = unpromoted_trial.filter(|_| !may_stay_paused) {
            unpromoted_trial.status = TrialStatus::Stopped;
        }
        decided_trials.retain(|other_task| *other_task != task);
        decided_trials.push(task);
        decided_trials
    }

    /// Promotes paused trials into the slots that disqualified trials have freed, and returns them.
    pub fn fill_freed_slots(&mut self, objective: &Objective) -> Vec<TaskIndex> {
        let Some(halving) = objective.halving.filter(|halving| halving.pauses_trials) else {
            return Vec::new();
        };
        let disqualified_trials = self.trials.iter().filter(|(_, trial)| trial.is_disqualified());
        let rung_count =
            disqualified_trials.map(|(_, trial)| trial.rung_scores.len()).max().unwrap_or(0);
        (0..rung_count).flat_map(|rung| self.promote_at_rung(objective, halving, rung)).collect()
    }

    /// Promotes the trials that are paused at a rung and are among its best, and returns them.
    fn promote_at_rung(
        &mut self,
        objective: &Objective,
        halving: Halving,
        rung: usize,
    ) -> Vec<TaskIndex> {
        // A better trial has a lower key.
        let sort_key_at_rung = |trial: &Trial| {
            let score = *trial.rung_scores.get(rung)?;
            Some(if trial.is_disqualified() { u64::MAX } else { objective.sort_key(score) })
        };
        let mut ranked_trials: Vec<_> = self
            .trials
            .iter()
            .filter_map(|(task, trial)| Some((sort_key_at_rung(trial)?, *task, trial)))
            .collect();
        ranked_trials.sort_by_key(|(sort_key, ..)| *sort_key);
        let slot_count = (ranked_trials.len() / halving.factor.max(2) as usize).max(1);
        let used_slot_count = ranked_trials
            .iter()
            .filter(|(.., trial)| {
                usize::from(trial.rungs_passed) > rung && !trial.is_disqualified()
            })
            .count();
        let (cutoff_key, ..) = ranked_trials[slot_count - 1];
        let mut promoted_trials = Vec::new();
        for (sort_key, task, trial) in
            ranked_trials.iter().take_while(|(sort_key, ..)| *sort_key <= cutoff_key)
        {
            let awaits_promotion =
                trial.status == TrialStatus::Paused && usize::from(trial.rungs_passed) == rung;
            // Whether this trial ties with the best trial beyond the last slot.
            let is_tied_at_cutoff =
                ranked_trials.get(slot_count).is_some_and(|(next_key, ..)| next_key == sort_key);
            let has_slot =
                !is_tied_at_cutoff || used_slot_count + promoted_trials.len() < slot_count;
            if awaits_promotion && has_slot && trial.rung_scores[rung].is_finite() {
                promoted_trials.push(*task);
            }
        }
        for task in &promoted_trials {
            if let Some(trial) = self.trials.get_mut(task) {
                trial.status = TrialStatus::Active;
                trial.rungs_passed += 1;
            }
        }
        promoted_trials
    }
}
