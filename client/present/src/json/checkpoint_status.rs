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
        }
    }
}
