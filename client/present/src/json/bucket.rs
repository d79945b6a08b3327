//! The contents of the cluster's bucket.

use schemars::JsonSchema;
use serde::Serialize;

/// A checkpoint, an output or other files in the cluster's bucket.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct BucketItem {
    /// `checkpoint`, `output`, `logs`, `batch`, or `unknown` for an object without an index.
    pub content: &'static str,
    /// The id of its job.
    pub job_id: u64,
    /// The name of the job.
    pub job_name: Option<String>,
    /// The owner of the job.
    pub user: Option<String>,
    /// The index of its task.
    pub task_index: Option<u32>,
    /// The attempt that wrote it.
    pub attempt: Option<u32>,
    /// The name of an output, or the path that the job has reported for a checkpoint.
    pub name: Option<String>,
    /// The step of a checkpoint.
    pub step: Option<u64>,
    /// Its size in the bucket.
    pub size_bytes: u64,
    /// When it was uploaded.
    pub stored_wall_ms: u64,
    /// Whether all of its parts are in the bucket.
    pub is_complete: bool,
    /// The directory to which it is extracted, relative to the target directory.
    pub path: String,
}
