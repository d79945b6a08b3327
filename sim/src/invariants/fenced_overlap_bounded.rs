//! A partitioned attempt of a `fenced` job runs concurrently with its successor for at most the
//! fence time plus the duration of the kill. This is part of the parent module's property P2: only
//! one attempt of a task has any effect.
//!
//! The fence time is 60 s from the node's last lease renewal, or one hour in a cluster with a
//! single coordinator. After more coordinators join, a machine keeps that longer limit until a
//! majority of them has renewed its lease. Ranks on a machine that was frozen are exempt, since
//! the machine could not enforce their deadline.

use super::{Invariant, Observation};
use crate::clock::{US_PER_MS, US_PER_SECOND};
use crate::ground_truth::{Execution, GroundTruth};
use yard_core::job::IsolationClass;

/// The fence time of 60 s, plus 61 ms for a clock that is slow by a thousandth, plus 200 ms for the
/// kill.
const OVERLAP_US_MAX: u64 = 60 * US_PER_SECOND + 61 * US_PER_MS + 200 * US_PER_MS;

/// The same limit for the one-hour fence time of a single coordinator.
const SINGLE_COORDINATOR_OVERLAP_US_MAX: u64 = 60 * OVERLAP_US_MAX;

/// Checks this module's invariant. Needs no data of its own.
#[derive(Debug, Default)]
pub struct FencedOverlapBounded;

impl Invariant for FencedOverlapBounded {
    fn name(&self) -> &'static str {
        "fenced_overlap_bounded"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::RanksEnded(execution) = observation else { return Ok(()) };
        if !truth.has_isolation(execution.job, IsolationClass::Fenced) || execution.was_frozen {
            return Ok(());
        }
        let is_newer = |other: &&Execution| other.attempt > execution.attempt;
        let successor = truth.executions_of(execution.job, execution.task).find(is_newer);
        let overlap_us =
            successor.map_or(0, |other| truth.now_us.saturating_sub(other.started_at_us));
        // The shorter limit covers only the time since the machine's lease was first renewed in a
        // cluster with several voters. Without such a renewal, that time is 0.
        let multi_voter_renewal_at_us =
            truth.first_multi_voter_renewal_at_us.get(&execution.machine_index);
        let since_multi_voter_renewal_us =
            multi_voter_renewal_at_us.map_or(0, |renewed_at_us| truth.now_us - renewed_at_us);
        if overlap_us > SINGLE_COORDINATOR_OVERLAP_US_MAX
            || overlap_us.min(since_multi_voter_renewal_us) > OVERLAP_US_MAX
        {
            return Err(format!(
                "{}[{}]#{} overlapped with its successor for {} ms",
                execution.job,
                execution.task,
                execution.attempt,
                overlap_us / US_PER_MS
            ));
        }
        Ok(())
    }
}
