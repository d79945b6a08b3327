//! Jobs and tasks reach one terminal state and never leave it. A finished task is granted no more
//! resources.
//!
//! This is part of the property that an acknowledged job is never lost, and ends in exactly one
//! terminal state (P1 in the parent module's list).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{JobId, TaskIndex};
use yard_common::state::{JobState, TaskState};
use yard_core::event::Event;

/// Tracks the terminal states that events have announced.
#[derive(Debug, Default)]
pub struct OneTerminalState {
    terminal_jobs: BTreeMap<JobId, JobState>,
    terminal_tasks: BTreeMap<(JobId, TaskIndex), TaskState>,
}

impl Invariant for OneTerminalState {
    fn name(&self) -> &'static str {
        "one_terminal_state"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::CommandApplied(applied_command) => {
                for event in &applied_command.result.events {
                    self.observe_event(event)?;
                }
            }
            Observation::RunFinished { state, .. } => {
                for (job, terminal_state) in &self.terminal_jobs {
                    let current_state = state.jobs.get(*job).map(|job| job.state);
                    if current_state.is_some_and(|current_state| current_state != *terminal_state) {
                        return Err(format!(
                            "job {job} was {terminal_state} and is {current_state:?}"
                        ));
                    }
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl OneTerminalState {
    fn observe_event(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::JobStateChanged { job, state } => {
                if let Some(terminal_state) = self.terminal_jobs.get(job) {
                    return Err(format!("job {job} was {terminal_state} and became {state}"));
                }
                if state.is_terminal() {
                    self.terminal_jobs.insert(*job, *state);
                }
            }
            Event::TaskStateChanged { job, tasks, state, .. } => {
                for task in tasks.indices() {
                    if let Some(terminal_state) = self.terminal_tasks.get(&(*job, task)) {
                        return Err(format!(
                            "{job}[{task}] was {terminal_state} and became {state}"
                        ));
                    }
                    if state.is_terminal() {
                        self.terminal_tasks.insert((*job, task), *state);
                    }
                }
            }
            Event::AllocationGranted { job, tasks, .. } => {
                let finished_task =
                    tasks.indices().find(|task| self.terminal_tasks.contains_key(&(*job, *task)));
                if let Some(task) = finished_task {
                    return Err(format!("{job}[{task}] got resources after it had finished"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
