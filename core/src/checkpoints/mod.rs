//! Managed checkpoints: those that a job saves to its nodes' own disks, and that the cluster copies
//! (docs/adr/checkpoints.md).
//!
//! A checkpoint has one **part** for each assignment of its attempt. It goes through four states:
//!
//! 1. *Reported*: each node **captures** its files in an archive on its own disk.
//! 2. *Complete*: all parts are captured. Each is then replicated to another node.
//! 3. *Safe*: each part has a second copy, so the checkpoint survives the loss of any node.
//! 4. *Durable*: each part is on the coordinators, or in the cluster's bucket.
//!
//! This file defines the stored types. `lifecycle` moves checkpoints from state to state,
//! `retention` decides which are kept, `replica` chooses the node for a copy, and `work` derives
//! what each node must do. `unconfirmed` runs on the nodes, and decides which replicas a node keeps
//! although the leader no longer asks it to. `survivors` adds the checkpoints that are newer than a
//! restored backup, and `interrupted` those that were never captured before the restore.
//! `snapshot` has the rules for checkpoints that no job reports: snapshots of `checkpoint.path`.
//! `shared_archive` lets successive snapshots store an unchanged file once.
//! `verification` handles checkpoints that an attempt does not load.
//!
//! **Invariant.** A safe checkpoint is forgotten only if a newer one is safe, or if one of its
//! parts has no copy left.

mod event;
mod interrupted;
mod lifecycle;
mod replica;
mod retention;
mod shared_archive;
mod snapshot;
mod survivors;
mod unconfirmed;
mod verification;
mod work;

pub use event::{CheckpointEvent, KEPT_STEPS_MAX, PartEvent, to_cause};
pub use interrupted::{InterruptedAttempt, OfferReply, PartOffer, SignedAttempt};
pub use shared_archive::{SharedArchive, SharedArchiveId};
pub use snapshot::{
    DELETED_DIRECTORIES_MAX, Evidence, NodeSave, PartSave, ResumeCheck, SAVE_PAUSE_MS_MAX,
    SnapshotFacts, SnapshotRounds,
};
pub use survivors::{
    CopyPlace, NodeIndex, PartRecord, Survivor, SurvivorSearch, SurvivorVerdict, UnusableReason,
};
pub use unconfirmed::UnconfirmedReplicas;
pub use verification::{SkipReason, StartOver};
pub use work::{
    ArchiveDuty, ArchiveWork, CaptureRequest, Holder, ManagedAssignment, NodeWork, PartLocation,
    ResumePlan, ResumePoint, SaveStatus,
};

use crate::state::State;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskId, TaskIndex};
use yard_common::image::Digest;
use yard_common::state::NodeState;
use yard_table::OrderedMap;

/// The prefix of the names under which coordinators store parts. No output's name has a dot.
const COPY_NAME_PREFIX: &str = ".checkpoint-";

/// The managed checkpoints of all tasks.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct CheckpointCatalog {
    /// The tasks that have managed checkpoints, or an attempt that may save one.
    #[n(0)]
    pub tasks: OrderedMap<TaskId, TaskCheckpoints>,
    /// An index of `tasks` by node, with one entry for each node in [`TaskCheckpoints::nodes`].
    #[n(1)]
    pub by_node: OrderedMap<(NodeId, TaskId), ()>,
    /// `None` unless the cluster was restored at `feature::replay::SURVIVING_CHECKPOINTS` or above.
    #[n(2)]
    pub survivor_search: Option<SurvivorSearch>,
}

/// The managed checkpoints of one task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TaskCheckpoints {
    /// The checkpoints, newest first. Only the first can be incomplete.
    #[n(0)]
    pub checkpoints: Vec<ManagedCheckpoint>,
    /// The highest number that a checkpoint has had.
    #[n(1)]
    pub last_number: u64,
    /// The attempt that holds the task's resources, if any.
    #[n(2)]
    pub attempt: Option<CurrentAttempt>,
    /// The number of the safe checkpoint that is being uploaded to durable storage.
    #[n(3)]
    pub uploading_number: Option<u64>,
    /// The latest problem. It is cleared when the affected checkpoint or a newer one is durable;
    /// after [`CheckpointProblem::CopyLost`], only when a newer one is.
    #[n(4)]
    pub warning: Option<CheckpointWarning>,
    /// The step of a safe checkpoint that lost all copies of a part. It is cleared when another
    /// checkpoint becomes safe.
    #[n(5)]
    pub lost_step: Option<u64>,
    /// How many checkpoints in a row the job deleted or overwrote before they were captured.
    #[n(6)]
    pub superseded_count: u32,
    /// After a restore, the highest number of a complete checkpoint that the backup had, or that
    /// was adopted since. No checkpoint up to this number is adopted: it was dropped on purpose.
    #[n(7)]
    pub known_number: Option<u64>,
    /// The most advanced checkpoint that an attempt was given and did not load.
    #[n(8)]
    pub start_over: Option<StartOver>,
    /// The nodes that were too slow to fetch a replica, oldest first. Later replicas avoid them.
    #[n(9)]
    pub slow_nodes: Option<Vec<NodeId>>,
}

/// What the catalog knows about a task's current attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CurrentAttempt {
    /// Its allocation.
    #[n(0)]
    pub allocation: AllocationId,
    /// Its number.
    #[n(1)]
    pub number: AttemptNumber,
    /// The node of each assignment. An index into this list is called a *position*.
    #[n(2)]
    pub nodes: Vec<NodeId>,
    /// The number of the checkpoint that the attempt resumes from.
    #[n(3)]
    pub resume_number: Option<u64>,
    /// The step of a newer safe checkpoint that had no reachable copy when the attempt was placed.
    #[n(4)]
    pub unavailable_step: Option<u64>,
    /// The last checkpoint that the job has reported.
    #[n(5)]
    pub latest_report: Option<ReportedCheckpoint>,
    /// Whether a new capture is needed. It starts as soon as no earlier checkpoint is being copied.
    #[n(6)]
    pub is_capture_due: bool,
    /// The positions whose nodes have reported [`CheckpointEvent::RanksExited`].
    #[n(7)]
    pub exited_positions: BTreeSet<u32>,
    /// Whether a node whose ranks have exited has files that no capture has included, such as a
    /// final model.
    #[n(8)]
    pub has_new_files: bool,
    /// The value of [`TaskCheckpoints::save_status`] in the nodes' work. It is stored, so that the
    /// nodes are notified only when it changes.
    #[n(9)]
    pub announced_status: SaveStatus,
    /// The number of another task's checkpoint that the attempt starts from. The job's
    /// `checkpoint.from` names that task, the *source*.
    #[n(10)]
    pub source_number: Option<u64>,
    /// The saves that the nodes have announced; `None` until the first, and without snapshots.
    #[n(11)]
    pub snapshot_rounds: Option<SnapshotRounds>,
    /// The steps of the last [`CheckpointEvent::StepsKept`].
    #[n(12)]
    pub kept_steps: Option<Vec<u64>>,
}

/// A checkpoint as the job has reported it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ReportedCheckpoint {
    /// Its path, relative to `$YARD_CHECKPOINT_DIR`.
    #[n(0)]
    pub path: Box<str>,
    /// The job's training step. For a snapshot, its number among the task's snapshots, from 1.
    #[n(1)]
    pub step: u64,
    /// The node that reported it.
    #[n(2)]
    pub reporter: NodeId,
    /// When the report was committed, in milliseconds since 1970.
    #[n(3)]
    pub wall_ms: u64,
    /// The positions whose assignments had already finished, and so have no files of it.
    #[n(4)]
    pub absent_positions: BTreeSet<u32>,
    /// Present if this is a snapshot, whose report the cluster has made from those of the nodes.
    #[n(5)]
    pub snapshot: Option<SnapshotFacts>,
}

/// One checkpoint, and the location of its parts.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ManagedCheckpoint {
    /// Its number among the task's checkpoints, from 1. A restore skips numbers.
    #[n(0)]
    pub number: u64,
    /// The attempt that saved it.
    #[n(1)]
    pub attempt: AttemptNumber,
    /// The job's report. `None` if the checkpoint holds only unreported files, such as a final
    /// model. No attempt can resume from those.
    #[n(2)]
    pub report: Option<ReportedCheckpoint>,
    /// The part of each position.
    #[n(3)]
    pub parts: Vec<Part>,
    /// Whether all parts are captured, and together have the files of every rank.
    #[n(4)]
    pub is_complete: bool,
    /// Whether the checkpoint has reached the state *safe*. This stays true even if a copy is lost
    /// later.
    #[n(5)]
    pub is_safe: bool,
    /// Whether the last upload of one of its parts failed.
    #[n(6)]
    pub has_failed_upload: bool,
    /// Whether an attempt resumed from an older checkpoint, because this one had no reachable copy.
    #[n(7)]
    pub was_bypassed: bool,
    /// Whether its capture started after all ranks had exited.
    #[n(8)]
    pub is_after_exit: bool,
    /// How many attempts resumed from it, and failed before their first save; `None` for none.
    #[n(9)]
    pub load_failure_count: Option<u8>,
    /// The time from its report until it was safe, in milliseconds. Always `None` below the feature
    /// level `LARGE_CHECKPOINTS`.
    #[n(10)]
    pub copy_duration_ms: Option<u64>,
}

/// One assignment's files of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Part {
    /// The node that wrote the files.
    #[n(0)]
    pub origin: NodeId,
    /// The archive of the files; `None` until the node has captured them.
    #[n(1)]
    pub archive: Option<Archive>,
    /// The nodes that have the archive, in the order in which they got it.
    #[n(2)]
    pub holders: Vec<NodeId>,
    /// The node that is fetching a replica.
    #[n(3)]
    pub replica_target: Option<NodeId>,
    /// Whether the part gets no replica, because no other node could take one. Its upload to
    /// durable storage then counts as the second copy.
    #[n(4)]
    pub skips_replica: bool,
    /// Where the durable copy is, if it exists.
    #[n(5)]
    pub durable: Option<DurableStorage>,
    /// When the replica that is being fetched counts as late, in cluster time.
    #[n(6)]
    pub replica_due_at_ms: Option<u64>,
    /// How many replicas have been late; `None` instead of 0. After the first, the origin uploads
    /// the part without waiting for a replica.
    #[n(7)]
    pub late_replica_count: Option<u8>,
}

/// Describes the archive of a part.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Archive {
    /// The hash of its manifest. Knowing the hash allows a node to read the archive, so the hash is
    /// never shown to users.
    #[n(0)]
    pub hash: Digest,
    /// Its size.
    #[n(1)]
    pub size_bytes: u64,
    /// The number of its files, directories and links. An empty archive needs no copy.
    #[n(2)]
    pub entry_count: u32,
    /// The number of *rank files* in this part. In some checkpoint formats, each rank writes one
    /// such file after all its other files.
    #[n(3)]
    pub rank_file_count: u32,
    /// How many rank files all parts must have together; 0 if this part's files do not show that
    /// number.
    #[n(4)]
    pub required_rank_file_count: u32,
    /// The archives that have the contents of its larger files. A copy of the part includes them.
    #[n(5)]
    pub shared: Option<Vec<SharedArchive>>,
}

/// Where a durable copy is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum DurableStorage {
    /// On the disks of the coordinators.
    #[n(0)]
    Coordinators,
    /// In the cluster's bucket.
    #[n(1)]
    Bucket,
}

/// A problem that puts a checkpoint at risk.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointWarning {
    /// The number of the checkpoint.
    #[n(0)]
    pub number: u64,
    /// Its step; `None` if it holds only unreported files, such as a final model.
    #[n(1)]
    pub step: Option<u64>,
    /// What happened.
    #[n(2)]
    pub problem: CheckpointProblem,
}

/// What happened to a checkpoint. Each text is the cause, as a node has reported it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CheckpointProblem {
    /// A node could not capture its part, for example because its disk is full.
    #[n(0)]
    CaptureFailed(#[n(0)] Box<str>),
    /// A part could not be uploaded, for example because the quota is used up.
    #[n(1)]
    UploadFailed(#[n(0)] Box<str>),
    /// A copy of a part was missing or damaged. Other copies remain.
    #[n(2)]
    CopyLost(#[n(0)] Box<str>),
    /// A part has no copy left.
    #[n(3)]
    Lost,
    /// The job keeps deleting or overwriting its checkpoints before they are captured.
    #[n(4)]
    KeepsBeingReplaced,
    /// The ranks exited before all of them had written their files.
    #[n(5)]
    RankFilesMissing,
}

/// Identifies a part in the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PartId {
    /// The task.
    #[n(0)]
    pub task: TaskId,
    /// The attempt that saved the checkpoint.
    #[n(1)]
    pub attempt: AttemptNumber,
    /// The number of the checkpoint.
    #[n(2)]
    pub number: u64,
    /// The position of the part's assignment.
    #[n(3)]
    pub position: u32,
}

impl CheckpointCatalog {
    /// The tasks in which a node is involved.
    pub fn tasks_of_node(&self, node: NodeId) -> impl Iterator<Item = TaskId> {
        let first_key = (node, TaskId { job: JobId(0), index: 0 });
        let keys = self.by_node.range(first_key..).map(|(key, ())| *key);
        keys.take_while(move |(other_node, _)| *other_node == node).map(|(_, task)| task)
    }

    /// The tasks of a job, with their checkpoints.
    pub fn tasks_of_job(&self, job: JobId) -> impl Iterator<Item = (&TaskId, &TaskCheckpoints)> {
        self.tasks.range(TaskId { job, index: 0 }..=TaskId { job, index: TaskIndex::MAX })
    }

    /// A part, unless its checkpoint has been dropped.
    #[must_use]
    pub fn part(&self, id: PartId) -> Option<&Part> {
        let checkpoint = self.tasks.get(&id.task)?.checkpoint(id.number)?;
        checkpoint.parts.get(id.position as usize).filter(|_| checkpoint.attempt == id.attempt)
    }
}

impl TaskCheckpoints {
    /// The checkpoint with this number.
    #[must_use]
    pub fn checkpoint(&self, number: u64) -> Option<&ManagedCheckpoint> {
        self.checkpoints.iter().find(|checkpoint| checkpoint.number == number)
    }

    /// The newest safe checkpoint that an attempt can resume from.
    #[must_use]
    pub fn newest_safe(&self) -> Option<&ManagedCheckpoint> {
        self.checkpoints.iter().find(|checkpoint| checkpoint.is_safe && checkpoint.is_resumable())
    }

    /// When the next replica counts as late, in cluster time.
    pub(crate) fn next_replica_due_at_ms(&self) -> Option<u64> {
        let parts = self.checkpoints.iter().flat_map(|checkpoint| &checkpoint.parts);
        parts.filter_map(|part| part.replica_due_at_ms).min()
    }

    /// The nodes that run the task, hold one of its parts, or are fetching one.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        let parts = self.checkpoints.iter().flat_map(|checkpoint| &checkpoint.parts);
        let attempt_nodes = self.attempt.iter().flat_map(|attempt| attempt.nodes.iter().copied());
        parts.flat_map(Part::nodes).chain(attempt_nodes).collect()
    }
}

impl ManagedCheckpoint {
    /// The step that the job has reported.
    #[must_use]
    pub fn step(&self) -> Option<u64> {
        self.report.as_ref().map(|report| report.step)
    }

    /// Whether the checkpoint is complete, the job has reported it, and it is no partial snapshot.
    /// Without a report, it holds only other files, such as a final model.
    #[must_use]
    pub fn is_resumable(&self) -> bool {
        self.is_complete && self.report.is_some() && !self.is_partial()
    }

    /// Whether each part is in durable storage.
    #[must_use]
    pub fn is_durable(&self) -> bool {
        self.is_complete && self.parts_with_files().all(|part| part.durable.is_some())
    }

    /// Whether each part can be read now.
    #[must_use]
    pub fn is_available(&self, state: &State) -> bool {
        let is_readable =
            |part: &Part| part.durable.is_some() || part.reachable_holders(state).next().is_some();
        self.is_complete && self.parts_with_files().all(is_readable)
    }

    /// The parts that are captured and not empty.
    pub fn parts_with_files(&self) -> impl Iterator<Item = &Part> {
        self.parts.iter().filter(|part| part.has_files())
    }

    /// Each part with its id.
    pub fn identified_parts(&self, task: TaskId) -> impl Iterator<Item = (PartId, &Part)> {
        (0..).zip(&self.parts).map(move |(position, part)| {
            (PartId { task, attempt: self.attempt, number: self.number, position }, part)
        })
    }
}

impl Part {
    /// Whether the part is captured and not empty.
    #[must_use]
    pub fn has_files(&self) -> bool {
        self.archive.as_ref().is_some_and(|archive| archive.entry_count > 0)
    }

    /// The holders that are not marked `Lost`.
    pub fn reachable_holders(&self, state: &State) -> impl Iterator<Item = NodeId> {
        let is_reachable = |holder: &NodeId| {
            let node = state.nodes.get(*holder);
            node.is_some_and(|node| matches!(node.state, NodeState::Up | NodeState::Suspect))
        };
        self.holders.iter().copied().filter(is_reachable)
    }

    /// Whether a node is fetching a replica, although that or an earlier one is late.
    fn has_late_replica(&self) -> bool {
        self.late_replica_count.is_some() && self.replica_target.is_some()
    }

    /// The nodes that hold the part, or are fetching it.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.holders.iter().copied().chain(self.replica_target)
    }
}

impl Archive {
    /// The archive of an assignment that has no files.
    pub const EMPTY: Archive = Archive {
        hash: Digest([0; 32]),
        size_bytes: 0,
        entry_count: 0,
        rank_file_count: 0,
        required_rank_file_count: 0,
        shared: None,
    };

    /// Whether the archives of a checkpoint together have the files of every rank.
    fn have_all_rank_files<'a>(mut archives: impl Iterator<Item = &'a Archive> + Clone) -> bool {
        let count: u64 = archives.clone().map(|archive| u64::from(archive.rank_file_count)).sum();
        archives.all(|archive| count >= u64::from(archive.required_rank_file_count))
    }
}

impl PartId {
    /// The name under which coordinators store the part, among the outputs of its origin.
    #[must_use]
    pub fn copy_name(&self) -> String {
        format!("{COPY_NAME_PREFIX}{}-{}", self.number, self.position)
    }

    /// The inverse of [`PartId::copy_name`]; `None` for the name of any other copy.
    #[must_use]
    pub fn from_copy_name(task: TaskId, attempt: AttemptNumber, name: &str) -> Option<PartId> {
        let (number, position) = name.strip_prefix(COPY_NAME_PREFIX)?.split_once('-')?;
        Some(PartId {
            task,
            attempt,
            number: number.parse().ok()?,
            position: position.parse().ok()?,
        })
    }
}
