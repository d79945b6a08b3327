//! Two attempts of a `strict` job's task never run at the same time, provided that clocks drift by
//! at most a thousandth and no machine was frozen. Part of guarantee P2 (see the parent module).

use super::{Invariant, Seen};
use crate::ground_truth::{GroundTruth, Run};
use yard_core::job::IsolationClass;

/// Checks the rule above. Needs no data of its own.
#[derive(Debug, Default)]
pub struct NoOverlapStrict;

impl Invariant for NoOverlapStrict {
    fn name(&self) -> &'static str {
        "no_overlap_strict"
    }

    fn see(&mut self, observation: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Seen::Started(execution) = observation else { return Ok(()) };
        if !truth.is(execution.job, IsolationClass::Strict) {
            return Ok(());
        }
        let overlaps = |other: &&Run| {
            other.attempt != execution.attempt && other.until_us.is_none() && !other.was_frozen
        };
        match truth.runs_of(execution.job, execution.task).find(overlaps) {
            None => Ok(()),
            Some(other) => Err(format!(
                "{}[{}]#{} runs on machine {} while #{} starts on machine {}",
                execution.job,
                execution.task,
                other.attempt,
                other.machine,
                execution.attempt,
                execution.machine
            )),
        }
    }
}
