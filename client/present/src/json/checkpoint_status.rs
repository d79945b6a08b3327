//! The status of managed checkpoints.

use crate::view::checkpoint_status::{copying, durable_steps, newest_safe, warnings};
use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;

/// The checkpoints of a task whose job has no `checkpoint.dir`. For a whole array, the task is one
/// with a warning, or else the one with the latest checkpoint.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ManagedCheckpoints {
    /// The task's index.
    pub task_index: u32,
    /// The newest step that has had a second copy.
    pub safe_step: Option<u64>,
    /// The newest step in durable storage.
    pub durable_step: Option<u64>,
    /// All steps in durable storage, newest first.
    pub durable_steps: Vec<u64>,
    /// A newer step that has no second copy yet.
    pub copying_step: Option<u64>,
    /// The step from which an attempt would resume now.
    pub resume_step: Option<u64>,
    /// The size of the safe checkpoint; 0 if there is none.
    pub size_bytes: u64,
    /// The first few reachable nodes that have files of the safe checkpoint.
    pub nodes: Vec<String>,
    /// The number of such nodes.
    pub node_count: u32,
    /// Where the durable copy of `durable_step` is: `coordinators` or `bucket`.
    pub storage: Option<&'static str>,
    /// The task's warnings, for people, with one on each line.
    pub warning: Option<String>,
    /// For a whole array, the number of tasks that have warnings.
    pub warned_task_count: u32,
    /// For a job with `checkpoint.path`, the snapshots that are kept, newest first. The steps above
    /// are then the numbers of snapshots.
    pub snapshots: Vec<Snapshot>,
}

/// A snapshot of a job's `checkpoint.path`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Snapshot {
    /// Its number, for `checkpoint.from_step` and `JOB:checkpoint@NUMBER`.
    pub number: u64,
    /// The attempt that saved it.
    pub attempt: u32,
    /// Its newest file or directory to resume from.
    pub path: String,
    /// Why its save is taken to be finished: `declared`, `repeated` or `unconfirmed`; or `partial`.
    pub evidence: &'static str,
    /// Whether its attempt had loaded the restored snapshot; null if unknown or not resumed.
    pub has_resumed: Option<bool>,
    /// Whether it has had a second copy.
    pub is_safe: bool,
    /// Its size.
    pub size_bytes: u64,
}

impl Snapshot {
    fn from_stored(stored: &v1::StoredCheckpoint) -> Option<Snapshot> {
        Some(Snapshot {
            number: stored.step?,
            attempt: stored.attempt,
            path: stored.path.clone(),
            evidence: match stored.evidence() {
                v1::SnapshotEvidence::Unspecified => return None,
                v1::SnapshotEvidence::Partial => "partial",
                v1::SnapshotEvidence::Unconfirmed => "unconfirmed",
                v1::SnapshotEvidence::Repeated => "repeated",
                v1::SnapshotEvidence::Declared => "declared",
            },
            has_resumed: match stored.resume_check() {
                v1::ResumeCheck::Unspecified => None,
                v1::ResumeCheck::Loaded => Some(true),
                v1::ResumeCheck::StartedOver => Some(false),
            },
            is_safe: stored.is_safe,
            size_bytes: stored.size_bytes,
        })
    }
}

impl From<&v1::CheckpointStatus> for ManagedCheckpoints {
    fn from(status: &v1::CheckpointStatus) -> Self {
        let safe = newest_safe(status).cloned().unwrap_or_default();
        let durable_steps = durable_steps(status);
        let mut checkpoints_with_step =
            status.checkpoints.iter().filter(|stored| stored.step.is_some());
        let storage = checkpoints_with_step.find_map(|stored| match stored.storage() {
            v1::CheckpointStorage::Coordinators => Some("coordinators"),
            v1::CheckpointStorage::Bucket => Some("bucket"),
            v1::CheckpointStorage::Unspecified => None,
        });
        // An array's warnings name their task. Only an array has a nonzero `warned_task_count`.
        let is_array_with_warnings = status.warned_task_count > 0;
        Self {
            task_index: status.task_index,
            safe_step: safe.step,
            durable_step: durable_steps.first().copied(),
            durable_steps,
            copying_step: copying(status).and_then(|checkpoint| checkpoint.step),
            resume_step: status.resume_step,
            size_bytes: safe.size_bytes,
            nodes: safe.nodes,
            node_count: safe.node_count,
            storage,
            warning: super::none_if_empty(&warnings(status, is_array_with_warnings).join("\n")),
            warned_task_count: status.warned_task_count,
            snapshots: status.checkpoints.iter().filter_map(Snapshot::from_stored).collect(),
        }
    }
}
