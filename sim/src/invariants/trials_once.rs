//! No trial is lost, duplicated or promoted twice: its parameters and its score at a rung never
//! change, it starts only with parameters and after a promotion from its last rung, and a search
//! that nothing has cut short runs all its trials.

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::id::{JobId, TaskIndex};
use yard_core::command::{Command, JobCommand};
use yard_core::event::Event;
use yard_core::search::{Trial, TrialStatus};
use yard_core::state::Job;

/// The trials of each unfinished search after the previous command.
#[derive(Debug, Default)]
pub struct TrialsOnce(BTreeMap<JobId, BTreeMap<TaskIndex, Trial>>);

impl Invariant for TrialsOnce {
    fn name(&self) -> &'static str {
        "trials_once"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        let search = |id: &JobId| step.state.jobs.get(*id).filter(|job| job.search.is_some());
        for event in &step.applied.events {
            if let Event::Granted { job, tasks, .. } = event
                && let Some(trial) = search(job).map(|job| job.trial(tasks.first))
                && trial.is_none_or(|trial| usize::from(trial.passed) != trial.rungs.len())
            {
                return Err(format!("{job}[{tasks}] starts as {trial:?}"));
            }
        }
        match (step.command, &step.applied.reply) {
            (Command::Job(JobCommand::AdvanceSearch { job, .. }), _) => {
                _ = self.0.entry(*job).or_default()
            }
            (Command::Job(JobCommand::Replace { job, .. }), Ok(_)) => _ = self.0.remove(job),
            _ => {}
        }
        for (id, known) in &mut self.0 {
            search(id).map_or(Ok(()), |job| compare(*id, job, known))?;
        }
        self.0.retain(|id, _| search(id).is_some_and(|job| job.ended.is_none()));
        Ok(())
    }
}

fn compare(id: JobId, job: &Job, known: &mut BTreeMap<TaskIndex, Trial>) -> Result<(), String> {
    let is_open = |trial: &Trial| matches!(trial.status, TrialStatus::Active | TrialStatus::Paused);
    let is_cut_short = !job.cancels.is_empty()
        || job.has_failed_too_often()
        || job.search.as_ref().is_some_and(|search| search.abort.is_some());
    for task in job.tasks.range().indices() {
        let old = known.get(&task);
        let new = job.trial(task);
        let continues = old.is_none_or(|old| {
            new.is_some_and(|new| {
                new.values == old.values
                    && new.rungs.starts_with(&old.rungs)
                    && (old.passed..=new.rungs.len() as u8).contains(&new.passed)
                    && (is_open(old) || (new.status, new.passed) == (old.status, old.passed))
            })
        });
        let is_lost = job.ended.is_some()
            && match new {
                Some(new) if new.status != TrialStatus::Cancelled => is_open(new),
                _ => {
                    !is_cut_short
                        && job.tasks.get(task).and_then(|it| it.cause)
                            != Some(ExitCause::DependencyFailed)
                }
            };
        if !continues || is_lost {
            return Err(format!("{id}[{task}] was {old:?}, and is {new:?}"));
        }
        if old != new {
            known.extend(new.map(|new| (task, new.clone())));
        }
    }
    Ok(())
}
