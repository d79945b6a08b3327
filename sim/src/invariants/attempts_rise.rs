//! Every execution of a task has a number of its own, one above the last, and ends once (P2). The
//! number of an attempt that never began, and never will, is that of the next.

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{JobId, TaskIndex};
use yard_core::event::Event;

/// The last attempt of each task, and whether it has ended.
#[derive(Debug, Default)]
pub struct AttemptsRise {
    last: BTreeMap<(JobId, TaskIndex), (u32, bool)>,
}

impl Invariant for AttemptsRise {
    fn name(&self) -> &'static str {
        "attempts_rise"
    }

    fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let facts = match seen {
            Seen::Applied(step) => &step.applied.events,
            Seen::Started(run) => {
                let of = run.assignment.allocation;
                let number = run.attempt;
                let mut runs = truth.runs_of(run.job, run.task);
                let other = runs.find(|r| r.attempt == number && r.assignment.allocation != of);
                return other.map_or(Ok(()), |other| {
                    let task = format!("{}[{}]#{number}", run.job, run.task);
                    let here = run.assignment;
                    Err(format!("{task} runs as {here} and ran as {}", other.assignment))
                });
            }
            _ => return Ok(()),
        };
        for fact in facts {
            match fact {
                Event::Granted { job, tasks, attempt, .. } => {
                    for task in tasks.indices() {
                        let last = self.last.insert((*job, task), (attempt.0, false));
                        let (number, ended) = last.unwrap_or((0, true));
                        let mut runs = truth.runs_of(*job, task);
                        let is_free = !ended && runs.all(|run| run.attempt.0 < number);
                        if attempt.0 != number + 1 && !(is_free && attempt.0 == number) {
                            return Err(format!(
                                "{job}[{task}] got attempt {attempt} after {last:?}"
                            ));
                        }
                    }
                }
                Event::AttemptEnded { job, tasks, attempt, .. } => {
                    for task in tasks.indices() {
                        let last = self.last.insert((*job, task), (attempt.0, true));
                        if last != Some((attempt.0, false)) {
                            return Err(format!("{job}[{task}]#{attempt} ended after {last:?}"));
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}
