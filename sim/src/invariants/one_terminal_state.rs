//! Jobs and tasks reach one terminal state and never leave it. A finished task is granted no more
//! resources. Part of guarantee P1 (see the parent module).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{JobId, TaskIndex};
use yard_common::state::{JobState, TaskState};
use yard_core::event::Event;

/// Tracks the terminal states that events have announced.
#[derive(Debug, Default)]
pub struct OneTerminalState {
    jobs: BTreeMap<JobId, JobState>,
    tasks: BTreeMap<(JobId, TaskIndex), TaskState>,
}

impl Invariant for OneTerminalState {
    fn name(&self) -> &'static str {
        "one_terminal_state"
    }

    fn see(&mut self, observation: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Seen::Applied(step) => {
                for event in &step.applied.events {
                    self.look(event)?;
                }
            }
            Seen::Over { state, .. } => {
                for (job, terminal_state) in &self.jobs {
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
    fn look(&mut self, event: &Event) -> Result<(), String> {
        match event {
            Event::Job { job, state } => {
                if let Some(terminal_state) = self.jobs.get(job) {
                    return Err(format!("job {job} was {terminal_state} and became {state}"));
                }
                if state.is_terminal() {
                    self.jobs.insert(*job, *state);
                }
            }
            Event::Tasks { job, tasks, state, .. } => {
                for task in tasks.indices() {
                    if let Some(terminal_state) = self.tasks.get(&(*job, task)) {
                        return Err(format!(
                            "{job}[{task}] was {terminal_state} and became {state}"
                        ));
                    }
                    if state.is_terminal() {
                        self.tasks.insert((*job, task), *state);
                    }
                }
            }
            Event::Granted { job, tasks, .. } => {
                let finished_task =
                    tasks.indices().find(|task| self.tasks.contains_key(&(*job, *task)));
                if let Some(task) = finished_task {
                    return Err(format!("{job}[{task}] has ended and got resources"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
