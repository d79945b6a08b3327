//! The events that nodes report about managed checkpoints, and their effect on a task's record.
//!
//! Events may arrive late or twice. One that no longer matches the record is ignored.

use super::{
    Archive, CheckpointProblem, CheckpointWarning, CurrentAttempt, DurableStorage,
    ManagedCheckpoint, PartId, PartSave, TaskCheckpoints,
};
use crate::agent::AssignmentId;
use crate::feature;
use crate::limits::REASON_BYTES_MAX;
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, FeatureLevel, NodeId};
use yard_common::image::Digest;

/// A task gets a warning when its job has deleted or overwritten this many checkpoints in a row
/// before they were captured.
const SUPERSEDED_COUNT_BEFORE_WARNING: u32 = 3;
/// The most steps in [`CheckpointEvent::StepsKept`]. A full list says nothing about older steps.
pub const KEPT_STEPS_MAX: usize = 64;

/// A node's report about managed checkpoints.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CheckpointEvent {
    /// An event of one part.
    #[n(0)]
    Part(#[n(0)] PartId, #[n(1)] PartEvent),
    /// All processes of an assignment have exited, so its files no longer change.
    #[n(1)]
    RanksExited {
        /// The assignment.
        #[n(0)]
        assignment: AssignmentId,
        /// Whether its checkpoint directory has files that no capture has included.
        #[n(1)]
        has_new_files: bool,
        /// The last [`PartSave::deleted_directories`] of the first node.
        #[n(2)]
        deleted_directories: Option<Vec<Box<str>>>,
    },
    /// An attempt starts from a checkpoint of the job that `checkpoint.from` names. Only the first
    /// such event of an attempt counts.
    #[n(2)]
    SourceChosen {
        /// The attempt's allocation.
        #[n(0)]
        allocation: AllocationId,
        /// The number of the checkpoint.
        #[n(1)]
        number: u64,
    },
    /// A save in an assignment's `checkpoint.path` has settled, so a snapshot is due.
    #[n(3)]
    SaveSettled {
        /// The assignment.
        #[n(0)]
        assignment: AssignmentId,
        /// The node's [`PartSave::sequence`] for the save.
        #[n(1)]
        sequence: u64,
        /// Whether the assignment's ranks have exited. The snapshot then waits for the others.
        #[n(2)]
        has_exited: bool,
    },
    /// The origin has written the archive of its part of a snapshot. It repeats the event while the
    /// snapshot is incomplete.
    #[n(4)]
    SnapshotCaptured(#[n(0)] PartId, #[n(1)] Archive, #[n(2)] PartSave),
    /// For a job with only `checkpoint.format`: a node has files of a checkpoint that its captured
    /// part lacks.
    #[n(5)]
    LateFiles {
        /// The attempt's allocation.
        #[n(0)]
        allocation: AllocationId,
        /// The step of the checkpoint.
        #[n(1)]
        step: u64,
    },
    /// For the same jobs: the checkpoints that remain on the first node. Scripts delete old ones
    /// only on rank 0, so the other nodes delete the rest at their next capture.
    #[n(6)]
    StepsKept {
        /// The attempt's allocation.
        #[n(0)]
        allocation: AllocationId,
        /// The steps up to the last captured one, highest first.
        #[n(1)]
        steps: Vec<u64>,
    },
    /// A node has received more of the checkpoint that an attempt resumes from. That renews the
    /// attempt's `prepare_timeout`.
    #[n(7)]
    RestoreAdvanced {
        /// The attempt's allocation.
        #[n(0)]
        allocation: AllocationId,
    },
}

impl CheckpointEvent {
    /// The feature level that introduced the event.
    pub(crate) fn required_level(&self) -> FeatureLevel {
        match self {
            Self::Part(_, PartEvent::ReplicatedEarly(_)) | Self::RestoreAdvanced { .. } => {
                feature::replay::LARGE_CHECKPOINTS
            }
            Self::Part(..) | Self::RanksExited { .. } | Self::SourceChosen { .. } => {
                feature::replay::MANAGED_STORAGE
            }
            Self::SaveSettled { .. }
            | Self::SnapshotCaptured(..)
            | Self::LateFiles { .. }
            | Self::StepsKept { .. } => feature::replay::SNAPSHOTS,
        }
    }
}

/// What happened to a part. Its *origin* is the node that wrote its files. The strings describe the
/// cause of a failure to users.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PartEvent {
    /// The origin has written the archive. The origin may replace that archive until the checkpoint
    /// is *complete*: all its parts are captured, and together have the files of every rank.
    #[n(0)]
    Captured(#[n(0)] Archive),
    /// The job has deleted or overwritten the files before the origin could capture them.
    #[n(1)]
    Superseded,
    /// The origin cannot write the archive.
    #[n(2)]
    CaptureFailed(#[n(0)] Box<str>),
    /// The replica is verified and flushed on the reporting node.
    #[n(3)]
    Replicated,
    /// The reporting node cannot fetch or store the replica.
    #[n(4)]
    ReplicationFailed,
    /// The durable copy is stored.
    #[n(5)]
    Uploaded(#[n(0)] DurableStorage),
    /// The durable copy cannot be stored now. The node keeps trying.
    #[n(6)]
    UploadFailed {
        /// Whether the storage or the owner's quota is full.
        #[n(0)]
        is_full: bool,
        /// The cause.
        #[n(1)]
        cause: Box<str>,
    },
    /// A copy is missing or damaged.
    #[n(7)]
    CopyLost {
        /// The node that should have the copy; `None` for the durable copy.
        #[n(0)]
        holder: Option<NodeId>,
        /// The cause.
        #[n(1)]
        cause: Box<str>,
    },
    /// Like [`PartEvent::Replicated`], for a replica that was requested while the origin could
    /// still replace the archive. The value is the hash of the archive that was fetched.
    #[n(8)]
    ReplicatedEarly(#[n(0)] Digest),
}

impl TaskCheckpoints {
    /// Records an event that `node` has reported about a part.
    pub(crate) fn on_part_event(&mut self, node: NodeId, id: PartId, event: &PartEvent) {
        let is_event_checkpoint = |checkpoint: &ManagedCheckpoint| {
            (checkpoint.attempt, checkpoint.number) == (id.attempt, id.number)
        };
        let Some(index) = self.checkpoints.iter().position(is_event_checkpoint) else { return };
        let checkpoint = &mut self.checkpoints[index];
        let Some(part) = checkpoint.parts.get_mut(id.position as usize) else { return };
        let is_capturing = !checkpoint.is_complete && part.origin == node;
        let is_replicating = part.replica_target == Some(node);
        let has_replica = is_replicating
            && if let PartEvent::ReplicatedEarly(hash) = event {
                part.archive.as_ref().is_some_and(|archive| archive.hash == *hash)
            } else {
                checkpoint.is_complete
            };
        let is_uploading =
            checkpoint.is_complete && part.holders.contains(&node) && part.durable.is_none();
        match event {
            PartEvent::Captured(archive) if is_capturing => {
                // A repeated event must not forget an early replica.
                if part.archive.as_ref() != Some(archive) || part.holders.len() < 2 {
                    part.holders = if archive.entry_count > 0 { vec![node] } else { Vec::new() };
                }
                part.archive = Some(archive.clone());
            }
            PartEvent::Superseded if is_capturing => self.on_superseded(index),
            PartEvent::CaptureFailed(cause) if is_capturing => {
                self.warn(index, CheckpointProblem::CaptureFailed(to_cause(cause)));
                self.checkpoints.remove(index);
            }
            PartEvent::Replicated | PartEvent::ReplicatedEarly(_) if has_replica => {
                part.replica_target = None;
                part.holders.push(node);
            }
            // An early replica also fails if the origin replaces the archive. Its node retries.
            PartEvent::ReplicationFailed if is_replicating && checkpoint.is_complete => {
                part.replica_target = None;
                part.skips_replica = true;
            }
            PartEvent::Uploaded(storage) if is_uploading => {
                part.durable = Some(*storage);
                checkpoint.has_failed_upload &= !checkpoint.is_durable();
            }
            PartEvent::UploadFailed { is_full, cause } if is_uploading => {
                self.on_upload_failed(index, *is_full, cause);
            }
            PartEvent::CopyLost { holder, cause } if checkpoint.is_complete => {
                let old_part = part.clone();
                match holder {
                    Some(holder) => part.holders.retain(|other_holder| other_holder != holder),
                    None => part.durable = None,
                }
                if *part != old_part {
                    self.warn(index, CheckpointProblem::CopyLost(to_cause(cause)));
                }
            }
            PartEvent::Captured(_)
            | PartEvent::Superseded
            | PartEvent::CaptureFailed(_)
            | PartEvent::Replicated
            | PartEvent::ReplicatedEarly(_)
            | PartEvent::ReplicationFailed
            | PartEvent::Uploaded(_)
            | PartEvent::UploadFailed { .. }
            | PartEvent::CopyLost { .. } => {}
        }
    }

    /// Sets the task's warning, about the checkpoint at `index`.
    pub(super) fn warn(&mut self, index: usize, problem: CheckpointProblem) {
        let checkpoint = &self.checkpoints[index];
        let number = checkpoint.number;
        self.warning = Some(CheckpointWarning { number, step: checkpoint.step(), problem });
    }

    /// Warns if the last checkpoint of an ended attempt was deleted or overwritten before its
    /// capture. One such checkpoint is enough here, since the attempt cannot save another.
    pub(super) fn warn_if_last_checkpoint_was_superseded(&mut self, attempt: &CurrentAttempt) {
        if std::mem::take(&mut self.superseded_count) > 0 {
            self.warning = Some(CheckpointWarning {
                number: self.last_number,
                step: attempt.latest_report.as_ref().map(|report| report.step),
                problem: CheckpointProblem::KeepsBeingReplaced,
            });
        }
    }

    fn on_superseded(&mut self, index: usize) {
        self.superseded_count = self.superseded_count.saturating_add(1);
        if self.superseded_count >= SUPERSEDED_COUNT_BEFORE_WARNING {
            self.warn(index, CheckpointProblem::KeepsBeingReplaced);
        }
        let checkpoint = self.checkpoints.remove(index);
        // This capture started after the ranks had exited, and found that the job had deleted its
        // reported checkpoint. The job's other files must still be saved, so forget the report and
        // request another capture.
        if let Some(attempt) = &mut self.attempt
            && checkpoint.is_after_exit
            && checkpoint.report.is_some()
        {
            attempt.latest_report = None;
            attempt.has_new_files = true;
        }
    }

    /// If the storage is full, frees space by dropping an older durable checkpoint. If it is not
    /// full, or no checkpoint can be dropped, records the failure and warns.
    fn on_upload_failed(&mut self, index: usize, is_full: bool, cause: &str) {
        if is_full && self.drop_oldest_surplus_checkpoint() {
            return;
        }
        self.checkpoints[index].has_failed_upload = true;
        self.warn(index, CheckpointProblem::UploadFailed(to_cause(cause)));
    }
}

/// Truncates a message to the length limit of an event's cause.
#[must_use]
pub fn to_cause(text: &str) -> Box<str> {
    text[..text.floor_char_boundary(REASON_BYTES_MAX)].into()
}
