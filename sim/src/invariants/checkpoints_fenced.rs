//! Only the current attempt of a task can *publish* a checkpoint, that is, have it recorded in the
//! state. So a superseded attempt never determines the checkpoint from which a later one resumes.
//! This is part of property P2 of the parent module: only one attempt of a task has any effect.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::event::Event;

/// Tracks each task's current attempt: the one that has been granted its allocation and has not
/// ended.
#[derive(Debug, Default)]
pub struct CheckpointsFenced {
    current_attempts: BTreeMap<(JobId, TaskIndex), AttemptNumber>,
}

impl Invariant for CheckpointsFenced {
    fn name(&self) -> &'static str {
        "checkpoints_fenced"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(apply_step) = observation else { return Ok(()) };
        for event in &apply_step.result.events {
            match event {
                Event::AllocationGranted { job, tasks, attempt, .. } => {
                    self.current_attempts
                        .extend(tasks.indices().map(|task| ((*job, task), *attempt)));
                }
                Event::AttemptEnded { job, tasks, .. } => {
                    for task in tasks.indices() {
                        self.current_attempts.remove(&(*job, task));
                    }
                }
                Event::CheckpointRecorded { job, task, attempt, step: checkpoint_step } => {
                    let current_attempt = self.current_attempts.get(&(*job, *task));
                    if current_attempt != Some(attempt) {
                        return Err(format!(
                            "{job}[{task}]#{attempt} published step {checkpoint_step}; \
                             the current attempt is {current_attempt:?}"
                        ));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
