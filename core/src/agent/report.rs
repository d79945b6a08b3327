//! Reports of an agent about its assignments.

use super::chain::{Chain, ChainLink};
use super::checkpoint::CheckpointReport;
use super::desired::AssignmentId;
use super::progress::Progress;
use crate::feature;
use crate::retry::{IMAGE_CREDENTIALS_EXPIRED, SECRET_KEY_LOST};
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::{FeatureLevel, Sequence};

/// One event of an assignment. The agent keeps each report until the leader has acknowledged it,
/// and resends the kept reports in order after each reconnect. A report whose sequence number was
/// already applied has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Report {
    /// The position in the node's sequence of reports.
    #[n(0)]
    pub sequence: Sequence,
    /// The assignment.
    #[n(1)]
    pub assignment: AssignmentId,
    /// The event.
    #[n(2)]
    pub kind: ReportKind,
}

/// The content of a report. Each task of a chain is reported at most once as started, and exactly
/// once as either exited or recalled. `Reaped` is the last report on an assignment.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ReportKind {
    /// The assignment is prepared, and waits for the rest of its gang.
    #[n(0)]
    Ready,
    /// Ranks of these tasks have started, in this order.
    #[n(1)]
    Started(#[n(0)] Chain),
    /// These tasks have exited on this node, in this order.
    #[n(2)]
    Exited(#[n(0)] Vec<Exit>),
    /// These tasks never started on this node and never will, so they return to the queue. This
    /// happens if the leader truncates the chain, if it stops or releases the assignment, or if an
    /// earlier task's failure ends the chain.
    #[n(3)]
    Recalled(#[n(0)] Chain),
    /// No process of the assignment remains on the node; its resources are free.
    #[n(4)]
    Reaped,
    /// The ranks of the running task have stalled; see [`crate::stall`].
    #[n(5)]
    Stalled {
        /// How long they have been inactive, in milliseconds.
        #[n(0)]
        inactive_for_ms: u64,
    },
    /// The stalled ranks are active again.
    #[n(6)]
    Active,
    /// The job has written a checkpoint.
    #[n(7)]
    Checkpoint(#[n(0)] CheckpointReport),
    /// The job has made progress in writing a checkpoint.
    #[n(8)]
    CheckpointProgress,
    /// The progress of a trial or a batch worker.
    #[n(9)]
    Progress(#[n(0)] Progress),
    /// Some data that the ranks wrote could not be saved. This precedes `Reaped`.
    #[n(10)]
    WritesLost,
    /// No process remains and all data is saved, but the outputs have no second copy yet. `Reaped`
    /// follows once they have, or after `WritesLost` if they never can. If the attempt cannot
    /// succeed, the leader drops the assignment from the desired set, which ends the wait.
    #[n(11)]
    AwaitsCopy,
    /// The outputs of this many tasks of a running chain are saved, and have their second copy.
    #[n(12)]
    TasksSaved(#[n(0)] u32),
}

impl Report {
    /// Replaces a report that a cluster at `level` does not know.
    #[must_use]
    pub fn downgraded_to(mut self, level: FeatureLevel) -> Report {
        // Reports are numbered, so none can be omitted. This one has no effect after an exit.
        let is_new = matches!(self.kind, ReportKind::WritesLost | ReportKind::AwaitsCopy);
        if level < feature::VERIFIED_RESULTS && is_new {
            self.kind = ReportKind::Active;
        }
        self
    }

    /// The feature level that this report requires.
    #[must_use]
    pub fn required_feature_level(&self) -> FeatureLevel {
        match &self.kind {
            ReportKind::Exited(exits) => {
                let causes = exits.iter().flat_map(|exit| [Some(exit.cause), exit.actual_status]);
                causes
                    .flatten()
                    .map(feature_level_of_cause)
                    .max()
                    .unwrap_or(feature::replay::INITIAL)
            }
            ReportKind::Ready
            | ReportKind::Started(_)
            | ReportKind::Recalled(_)
            | ReportKind::Reaped
            | ReportKind::Stalled { .. }
            | ReportKind::Active => feature::replay::INITIAL,
            ReportKind::Checkpoint(_) | ReportKind::CheckpointProgress => feature::replay::RECOVERY,
            ReportKind::Progress(_) => feature::replay::SEARCH,
            ReportKind::WritesLost | ReportKind::AwaitsCopy | ReportKind::TasksSaved(_) => {
                feature::VERIFIED_RESULTS
            }
        }
    }

    /// The number of task ranges in this report; 1 for a report without any. `REPORT_RANGES_MAX`
    /// limits the sum over all reports of one command.
    #[must_use]
    pub fn range_count(&self) -> usize {
        match &self.kind {
            ReportKind::Ready
            | ReportKind::Reaped
            | ReportKind::Stalled { .. }
            | ReportKind::Active
            | ReportKind::Checkpoint(_)
            | ReportKind::Progress(_)
            | ReportKind::WritesLost
            | ReportKind::AwaitsCopy
            | ReportKind::TasksSaved(_)
            | ReportKind::CheckpointProgress => 1,
            ReportKind::Started(chain) | ReportKind::Recalled(chain) => chain.0.len(),
            ReportKind::Exited(exits) => exits.len(),
        }
    }
}

/// The feature level that introduced a cause.
fn feature_level_of_cause(cause: ExitCause) -> FeatureLevel {
    match cause {
        ExitCause::NodeOutOfMemory => feature::replay::NODE_FAULTS,
        ExitCause::InputMissing(_) => feature::replay::POOL_VOLUMES,
        ExitCause::PrepareFailed(PrepareStep::ImageRefused) => feature::replay::IMAGES,
        IMAGE_CREDENTIALS_EXPIRED
        | SECRET_KEY_LOST
        | ExitCause::PrepareFailed(PrepareStep::CodeLost) => feature::replay::RESTORE_AND_ACCESS,
        _ => feature::replay::INITIAL,
    }
}

/// How consecutive tasks of a chain exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct Exit {
    /// The tasks and their attempt number.
    #[n(0)]
    pub link: ChainLink,
    /// Why they exited. A task that exits after a stop signal has the cause of the stop.
    #[n(1)]
    pub cause: ExitCause,
    /// How the ranks actually exited, if `cause` overrides that. This status does not affect the
    /// task's outcome. But if it is a failure, a planned stop of the gang no longer waits for a
    /// checkpoint, because a failed rank cannot save its part.
    #[n(2)]
    pub actual_status: Option<ExitCause>,
    /// The local rank (the index among this node's ranks) of the first process that failed, if the
    /// failure is attributed to one.
    #[n(3)]
    pub rank: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AllocationId, AttemptNumber, TaskRange};

    #[test]
    fn a_report_requires_the_feature_level_of_its_causes() {
        let link = ChainLink { tasks: TaskRange::one(0), attempt: AttemptNumber(1) };
        let exit = |cause, actual_status| Exit { link, cause, actual_status, rank: None };
        let report = |exit| Report {
            sequence: Sequence(1),
            assignment: AssignmentId { allocation: AllocationId(1), group_index: 0 },
            kind: ReportKind::Exited(vec![exit]),
        };
        for (cause, actual_status, level) in [
            (ExitCause::OutOfMemory, None, feature::replay::INITIAL),
            (ExitCause::NodeOutOfMemory, None, feature::replay::NODE_FAULTS),
            (ExitCause::Cancelled, Some(ExitCause::NodeOutOfMemory), feature::replay::NODE_FAULTS),
            (ExitCause::InputMissing(2), None, feature::replay::POOL_VOLUMES),
            (IMAGE_CREDENTIALS_EXPIRED, None, feature::replay::RESTORE_AND_ACCESS),
        ] {
            assert_eq!(report(exit(cause, actual_status)).required_feature_level(), level);
        }
    }
}
