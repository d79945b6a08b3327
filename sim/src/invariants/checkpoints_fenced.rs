//! A checkpoint is published only by the present attempt of its task, so that no attempt that was
//! replaced decides where a later one goes on (P2).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::event::Event;

/// The attempt of each task that was granted and has not ended.
#[derive(Debug, Default)]
pub struct CheckpointsFenced {
    present: BTreeMap<(JobId, TaskIndex), AttemptNumber>,
}

impl Invariant for CheckpointsFenced {
    fn name(&self) -> &'static str {
        "checkpoints_fenced"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        for fact in &step.applied.events {
            match fact {
                Event::Granted { job, tasks, attempt, .. } => {
                    self.present.extend(tasks.indices().map(|task| ((*job, task), *attempt)));
                }
                Event::AttemptEnded { job, tasks, .. } => {
                    for task in tasks.indices() {
                        self.present.remove(&(*job, task));
                    }
                }
                Event::Checkpoint { job, task, attempt, step } => {
                    let present = self.present.get(&(*job, *task));
                    if present != Some(attempt) {
                        return Err(format!(
                            "{job}[{task}]#{attempt} published step {step}; present is {present:?}"
                        ));
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
