//! An accepted cancellation is never undone: its tasks get no further attempt, and end as cancelled
//! unless they had already finished. Part of property P1 in the parent module: every acknowledged
//! job ends in exactly one terminal state.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeSet;
use yard_common::id::{JobId, TaskIndex};
use yard_common::state::TaskState;
use yard_core::command::{Command, JobCommand};
use yard_core::event::Event;

/// Tracks the cancelled and the finished tasks.
#[derive(Debug, Default)]
pub struct CancelIsFinal {
    /// The tasks that were cancelled before they reached a terminal state.
    cancelled_tasks: BTreeSet<(JobId, TaskIndex)>,
    terminal_tasks: BTreeSet<(JobId, TaskIndex)>,
}

impl Invariant for CancelIsFinal {
    fn name(&self) -> &'static str {
        "cancel_is_final"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::CommandApplied(applied_command) => {
                let cancellation = match (applied_command.command, &applied_command.result.reply) {
                    (Command::Job(JobCommand::Cancel { job, tasks, .. }), Ok(_)) => applied_command
                        .state
                        .jobs
                        .get(*job)
                        .map(|job_record| (*job, tasks.unwrap_or(job_record.tasks.range()))),
                    _ => None,
                };
                if let Some((job, range)) = cancellation {
                    for task in
                        range.indices().filter(|task| !self.terminal_tasks.contains(&(job, *task)))
                    {
                        self.cancelled_tasks.insert((job, task));
                    }
                }
                for event in &applied_command.result.events {
                    match event {
                        Event::AllocationGranted { job, tasks, .. } => {
                            for task in tasks.indices() {
                                if self.cancelled_tasks.contains(&(*job, task)) {
                                    return Err(format!(
                                        "{job}[{task}] runs after its cancellation"
                                    ));
                                }
                            }
                        }
                        Event::TaskStateChanged { job, tasks, state, .. }
                            if state.is_terminal() =>
                        {
                            self.terminal_tasks.extend(tasks.indices().map(|task| (*job, task)));
                        }
                        _ => {}
                    }
                }
                Ok(())
            }
            Observation::RunFinished { state, .. } => {
                for (job, task) in &self.cancelled_tasks {
                    let status = state.jobs.get(*job).and_then(|job| job.tasks.get(*task));
                    let final_state = status.map(|status| status.phase.state());
                    if final_state.is_some_and(|final_state| final_state != TaskState::Cancelled) {
                        return Err(format!("{job}[{task}] was cancelled and is {final_state:?}"));
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
