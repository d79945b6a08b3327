//! No trial of a search is lost, duplicated or promoted twice. A trial's parameters and its score
//! at a rung never change. A trial starts only once it has parameters and has passed every rung at
//! which it has a score. A search that is not cancelled or aborted runs all its trials.
//!
//! Property P1 in the parent module says that an acknowledged job is never lost, and ends in
//! exactly one terminal state. The rules above extend that property to trials.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::id::{JobId, TaskIndex};
use yard_core::command::{Command, JobCommand};
use yard_core::event::Event;
use yard_core::search::{Trial, TrialStatus};
use yard_core::state::Job;

/// Tracks the trials of each unfinished search, as of the previous command.
#[derive(Debug, Default)]
pub struct TrialDecisionsFinal {
    previous_trials: BTreeMap<JobId, BTreeMap<TaskIndex, Trial>>,
}

impl Invariant for TrialDecisionsFinal {
    fn name(&self) -> &'static str {
        "trial_decisions_final"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(applied_command) = observation else { return Ok(()) };
        let search_job =
            |id: &JobId| applied_command.state.jobs.get(*id).filter(|job| job.search.is_some());
        for event in &applied_command.result.events {
            if let Event::AllocationGranted { job, tasks, .. } = event
                && let Some(trial) = search_job(job).map(|job| job.trial(tasks.first))
                && !may_start(trial)
            {
                return Err(format!("{job}[{tasks}] starts as {trial:?}"));
            }
        }
        match (applied_command.command, &applied_command.result.reply) {
            (Command::Job(JobCommand::AdvanceSearch { job, .. }), _) => {
                self.previous_trials.entry(*job).or_default();
            }
            (Command::Job(JobCommand::Replace { job, .. }), Ok(_)) => {
                self.previous_trials.remove(job);
            }
            _ => {}
        }
        for (id, previous_trials) in &mut self.previous_trials {
            search_job(id)
                .map_or(Ok(()), |job| check_and_update_trials(*id, job, previous_trials))?;
        }
        self.previous_trials
            .retain(|id, _| search_job(id).is_some_and(|job| job.finished_at.is_none()));
        Ok(())
    }
}

/// Whether a trial has parameters, and has passed every rung at which it has a score. `trial` is
/// `None` for a task without parameters.
fn may_start(trial: Option<&Trial>) -> bool {
    trial.is_some_and(|trial| usize::from(trial.rungs_passed) == trial.rung_scores.len())
}

fn is_unfinished(trial: &Trial) -> bool {
    matches!(trial.status, TrialStatus::Active | TrialStatus::Paused)
}

/// Whether one command may turn `previous` into `current`.
fn may_follow(previous: &Trial, current: &Trial) -> bool {
    let keeps_parameters_and_scores = current.parameter_values == previous.parameter_values
        && current.rung_scores.starts_with(&previous.rung_scores);
    let valid_rungs_passed = previous.rungs_passed..=current.rung_scores.len() as u8;
    let is_decision_unchanged =
        current.status == previous.status && current.rungs_passed == previous.rungs_passed;
    keeps_parameters_and_scores
        && valid_rungs_passed.contains(&current.rungs_passed)
        && (is_unfinished(previous) || is_decision_unchanged)
}

/// Checks that each trial of a search follows from its previous state, and then updates
/// `previous_trials`.
fn check_and_update_trials(
    id: JobId,
    job: &Job,
    previous_trials: &mut BTreeMap<TaskIndex, Trial>,
) -> Result<(), String> {
    let was_ended_early = !job.cancellations.is_empty()
        || job.has_reached_failure_limit()
        || job.search.as_ref().is_some_and(|search| search.abort_reason.is_some());
    for task in job.tasks.range().indices() {
        let previous_trial = previous_trials.get(&task);
        let current_trial = job.trial(task);
        let is_valid_transition = previous_trial.is_none_or(|previous_trial| {
            current_trial.is_some_and(|current_trial| may_follow(previous_trial, current_trial))
        });
        let has_failed_dependency = || {
            job.tasks.get(task).and_then(|status| status.cause) == Some(ExitCause::DependencyFailed)
        };
        // A finished search has lost a trial if that trial is still unfinished, or if the trial was
        // cancelled or never sampled although nothing stopped the search.
        let is_lost = job.finished_at.is_some()
            && match current_trial {
                Some(current_trial) if current_trial.status != TrialStatus::Cancelled => {
                    is_unfinished(current_trial)
                }
                _ => !was_ended_early && !has_failed_dependency(),
            };
        if !is_valid_transition || is_lost {
            return Err(format!("{id}[{task}] was {previous_trial:?}, and is {current_trial:?}"));
        }
        if previous_trial != current_trial {
            previous_trials
                .extend(current_trial.map(|current_trial| (task, current_trial.clone())));
        }
    }
    Ok(())
}
