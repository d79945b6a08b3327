//! The outcome of an attempt, decided from the exits of its assignments (docs/adr/failures.md).

use crate::feature;
use crate::mutant;
use crate::state::{Allocation, Assignment};
use yard_common::ExitCause;
use yard_common::cause::{Fault, LostReason};
use yard_common::id::{FeatureLevel, NodeId};
use yard_common::state::AssignmentState;

impl Allocation {
    /// Why the attempt as a whole ends, as far as is known.
    pub(crate) fn final_cause(&self, level: FeatureLevel) -> ExitCause {
        let has_lost_writes = self.has_lost_writes.is_some();
        match self.cause_of_exits(level) {
            cause if cause.is_success() && has_lost_writes => ExitCause::WritesLost,
            cause => cause,
        }
    }

    fn cause_of_exits(&self, level: FeatureLevel) -> ExitCause {
        let has_succeeded = if self.first_rank_decides_outcome {
            self.assignments.first().is_some_and(Assignment::has_succeeded)
        } else {
            self.assignments.iter().all(Assignment::has_succeeded)
        };
        // From the feature level `RESULTS` on, an interrupted attempt does not count as a success.
        if has_succeeded
            && level >= feature::replay::RESULTS
            && !mutant!("stopped_attempt_succeeds")
            && let Some(interruption) = self.interruption_cause()
        {
            return self.stop_cause.filter(|cause| is_interruption(*cause)).unwrap_or(interruption);
        }
        match self.stop_cause {
            // The attempt finished before the stop reached it. That is a success, unless a user
            // requested the stop.
            Some(cause) if has_succeeded && cause.fault() != Fault::Request => ExitCause::Exited(0),
            // The stop began because the rank that decides the outcome succeeded, but a node was
            // lost before all results were saved.
            Some(cause) if cause.is_success() => ExitCause::NodeLost,
            Some(ExitCause::NodeLost) if mutant!("lost_attempt_succeeds") => ExitCause::Exited(0),
            Some(cause) => cause,
            None if has_succeeded => ExitCause::Exited(0),
            None => {
                let mut exits =
                    self.assignments.iter().filter_map(|assignment| assignment.exit_cause);
                let first_failure = exits.find(|exit| !exit.is_success());
                first_failure.unwrap_or(ExitCause::Lost(LostReason::Unknown))
            }
        }
    }

    /// The cause of an assignment's interruption by the cluster or by a node failure, if there was
    /// one. The interrupted ranks may have asked their peers to save and exit. So even if the rank
    /// that decides the outcome exits with 0, the work may not be done.
    fn interruption_cause(&self) -> Option<ExitCause> {
        let is_lost = |assignment: &Assignment| {
            self.lost_nodes.iter().flatten().any(|node| *node == assignment.node)
        };
        self.assignments.iter().find_map(|assignment| match assignment.exit_cause {
            Some(exit) => Some(exit).filter(|exit| is_interruption(*exit)),
            // A lost node reports no exit, but may have sent its ranks the stop signal on its own.
            None => is_lost(assignment).then_some(ExitCause::NodeLost),
        })
    }

    /// Whether the attempt is not stopping, and no longer needs a node: all ranks there have
    /// succeeded and, if `saves_results`, their results are saved.
    pub(super) fn is_done_with_node(&self, node: NodeId, saves_results: bool) -> bool {
        // `has_succeeded` alone is not enough: while a chain runs, it reads the exit cause of the
        // previous task.
        let is_done = |assignment: &Assignment| {
            assignment.is_over()
                && assignment.has_succeeded()
                && (!saves_results || assignment.state == AssignmentState::Reaped)
        };
        self.stop_cause.is_none()
            && self.assignments.iter().filter(|assignment| assignment.node == node).all(is_done)
    }
}

impl Assignment {
    fn has_succeeded(&self) -> bool {
        self.exit_cause.is_some_and(ExitCause::is_success)
    }
}

/// Whether a cause means that the cluster, a user or a node's failure cut the ranks' work short.
/// That is not so if the ranks ended by themselves, could not start, or were stopped only because
/// another rank of their gang had ended.
fn is_interruption(cause: ExitCause) -> bool {
    match cause {
        ExitCause::Exited(_)
        | ExitCause::Signaled(_)
        | ExitCause::OutOfMemory
        | ExitCause::StartFailed(_)
        | ExitCause::PrepareFailed(_)
        | ExitCause::InputMissing(_)
        | ExitCause::WritesLost
        | ExitCause::DependencyFailed
        | ExitCause::StoppedWithGang => false,
        ExitCause::TimedOut
        | ExitCause::Stalled
        | ExitCause::DiskFull
        | ExitCause::Preempted
        | ExitCause::Drained
        | ExitCause::PlannedEvent
        | ExitCause::Resized
        | ExitCause::Suspended
        | ExitCause::Requeued
        | ExitCause::Cancelled
        | ExitCause::NodeLost
        | ExitCause::NodeOutOfMemory
        | ExitCause::GpuFault(_)
        | ExitCause::Lost(_) => true,
    }
}
