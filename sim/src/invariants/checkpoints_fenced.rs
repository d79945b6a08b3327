//! Only the current attempt of a task publishes checkpoints, so a superseded attempt never decides
//! from where a later one resumes. Part of guarantee P2 (see the parent module).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::event::Event;

/// Tracks the attempt of each task that is granted and has not ended.
#[derive(Debug, Default)]
pub struct CheckpointsFenced {
    present: BTreeMap<(JobId, TaskIndex), AttemptNumber>,
}

impl Invariant for CheckpointsFenced {
    fn name(&self) -> &'static str {
        "checkpoints_fenced"
    }

    fn see(&mut self, observation: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = observation else { return Ok(()) };
        for event in &step.applied.events {
            match event {
                Event::Granted { job, tasks, attempt, .. } => {
                    self.present.extend(tasks.indices().map(|task| ((*job, task), *attempt)));
                }
                Event::AttemptEnded { job, tasks, .. } => {
                    for task in tasks.indices() {
                        self.present.remove(&(*job, task));
                    }
                }
                Event::Checkpoint { job, task, attempt, step: checkpoint_step } => {
                    let current_attempt = self.present.get(&(*job, *task));
                    if current_attempt != Some(attempt) {
                        return Err(format!(
                            "{job}[{task}]#{attempt} published step {checkpoint_step}; \
                             present is {current_attempt:?}"
                        ));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
