//! Of a `fenced` job an older attempt may run on beside a newer one, cut off, for no longer than
//! its self-kill allows: 60 s after its last renewal, and the time that a kill takes (P2). A
//! machine that was cut off before it renewed with more than one member keeps the one-hour limit
//! of a single coordinator until it does.

use super::{Invariant, Seen};
use crate::clock::{MS, SECOND};
use crate::ground_truth::{GroundTruth, Run};
use yard_core::job::IsolationClass;

/// 60 s by a clock that is slow by a thousandth, and the kill.
const OVERLAP_US_MAX: u64 = 60 * SECOND + 61 * MS + 200 * MS;

/// The same for an hour.
const ALONE_US_MAX: u64 = 60 * OVERLAP_US_MAX;

/// Keeps no books: the witness does.
#[derive(Debug, Default)]
pub struct FencedOverlapBounded;

impl Invariant for FencedOverlapBounded {
    fn name(&self) -> &'static str {
        "fenced_overlap_bounded"
    }

    fn see(&mut self, seen: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let Seen::Ended(run) = seen else { return Ok(()) };
        if !truth.is(run.job, IsolationClass::Fenced) || run.was_frozen {
            return Ok(());
        }
        let newer = |other: &&Run| other.attempt > run.attempt;
        let first = truth.runs_of(run.job, run.task).find(newer);
        let overlap_us = first.map_or(0, |other| truth.now_us.saturating_sub(other.from_us));
        let since_us = truth.replicated_since_us.get(&run.machine);
        let replicated_us = since_us.map_or(0, |since_us| truth.now_us - since_us);
        if overlap_us > ALONE_US_MAX || overlap_us.min(replicated_us) > OVERLAP_US_MAX {
            return Err(format!(
                "{}[{}]#{} ran on for {} ms beside its successor",
                run.job,
                run.task,
                run.attempt,
                overlap_us / MS
            ));
        }
        Ok(())
    }
}
