//! Asynchronous successive halving (Li et al., "A System for Massively Parallel Hyperparameter
//! Tuning", 2020).
//!
//! Of the `n` trials that have reached a rung, the best `max(1, n / factor)` are promoted. Trials
//! that tie for the last of these places are promoted only while fewer than that many have been.
//! So a metric that is flat at a rung neither stops all trials nor promotes all.
//! A trial that can no longer win ranks last at every rung, which frees its places.

use super::{Objective, Search, Trial, TrialReport, TrialStatus};
use crate::limits::SEARCH_RUNGS_MAX;
use crate::mutant;
use minicbor::{Decode, Encode};
use yard_common::id::TaskIndex;

/// The settings of successive halving.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Halving {
    /// The step of the first rung.
    #[n(0)]
    pub min_steps: u32,
    /// The ratio between the steps of two rungs, and between their numbers of trials.
    #[n(1)]
    pub factor: u32,
    /// Whether a trial that is not promoted is paused rather than stopped.
    #[n(2)]
    pub pauses: bool,
}

impl Halving {
    /// The number of rungs at or below a step.
    pub(super) fn rungs_at(self, step: u64) -> usize {
        let next = |step: &u64| step.checked_mul(self.factor.into());
        let steps = std::iter::successors(Some(u64::from(self.min_steps)), next);
        steps.take(SEARCH_RUNGS_MAX).take_while(|rung| *rung <= step).count()
    }
}

impl Trial {
    /// Whether it has failed, diverged or been canceled.
    fn is_disqualified(&self) -> bool {
        match self.status {
            TrialStatus::Failed | TrialStatus::Cancelled => true,
            TrialStatus::Completed => !self.has_result(),
            TrialStatus::Stopped => self.rungs.last().is_some_and(|score| !score.is_finite()),
            TrialStatus::Active | TrialStatus::Paused => false,
        }
    }
}

impl Search {
    /// Records a trial's report. Returns the trials for which the report led to a decision; each
    /// one's status is that decision.
    pub fn report(
        &mut self,
        objective: &Objective,
        task: TaskIndex,
        report: &TrialReport,
    ) -> Vec<TaskIndex> {
        let Some(trial) = self.trials.get_mut(&task) else { return Vec::new() };
        trial.last = report.last.or(trial.last);
        if mutant!("rung_judged_again") {
            trial.rungs.clear();
        }
        let new_rungs = trial.rungs.len()..report.rungs.len().min(SEARCH_RUNGS_MAX);
        let is_due = trial.status == TrialStatus::Active && !new_rungs.is_empty();
        let Some(halving) = objective.halving.filter(|_| is_due) else { return Vec::new() };
        trial.rungs.extend(&report.rungs[new_rungs.clone()]);
        // The work up to the highest new rung is already done, so only that one can stop it.
        trial.passed = new_rungs.end as u8 - u8::from(!report.is_finished);
        if !report.is_finished {
            trial.status = TrialStatus::Paused;
        }
        let may_wait = halving.pauses && report.rungs[new_rungs.end - 1].is_finite();
        let mut decided: Vec<_> =
            new_rungs.flat_map(|rung| self.promote(objective, halving, rung)).collect();
        let loser = self.trials.get_mut(&task).filter(|trial| trial.status == TrialStatus::Paused);
        if let Some(loser) = loser.filter(|_| !may_wait) {
            loser.status = TrialStatus::Stopped;
        }
        decided.retain(|other| *other != task);
        decided.push(task);
        decided
    }

    /// Promotes paused trials to the places of disqualified ones, and returns them.
    pub fn fill_places(&mut self, objective: &Objective) -> Vec<TaskIndex> {
        let Some(halving) = objective.halving.filter(|halving| halving.pauses) else {
            return Vec::new();
        };
        let disqualified = self.trials.iter().filter(|(_, trial)| trial.is_disqualified());
        let rungs = disqualified.map(|(_, trial)| trial.rungs.len()).max().unwrap_or(0);
        (0..rungs).flat_map(|rung| self.promote(objective, halving, rung)).collect()
    }

    /// Promotes the trials that wait at a rung and are among its best.
    fn promote(&mut self, objective: &Objective, halving: Halving, rung: usize) -> Vec<TaskIndex> {
        let cost = |trial: &Trial| {
            let score = *trial.rungs.get(rung)?;
            Some(if trial.is_disqualified() { u64::MAX } else { objective.cost(score) })
        };
        let mut ranked: Vec<_> = self
            .trials
            .iter()
            .filter_map(|(task, trial)| Some((cost(trial)?, *task, trial)))
            .collect();
        ranked.sort_by_key(|(cost, ..)| *cost);
        let places = (ranked.len() / halving.factor.max(2) as usize).max(1);
        let already_promoted = ranked
            .iter()
            .filter(|(.., trial)| usize::from(trial.passed) > rung && !trial.is_disqualified())
            .count();
        let cutoff = ranked[places - 1].0;
        let mut promoted = Vec::new();
        for (cost, task, trial) in ranked.iter().take_while(|(cost, ..)| *cost <= cutoff) {
            let waits = trial.status == TrialStatus::Paused && usize::from(trial.passed) == rung;
            let is_tied = ranked.get(places).is_some_and(|(next, ..)| next == cost);
            let has_place = !is_tied || already_promoted + promoted.len() < places;
            if waits && has_place && trial.rungs[rung].is_finite() {
                promoted.push(*task);
            }
        }
        for task in &promoted {
            if let Some(trial) = self.trials.get_mut(task) {
                trial.status = TrialStatus::Active;
                trial.passed += 1;
            }
        }
        promoted
    }
}
