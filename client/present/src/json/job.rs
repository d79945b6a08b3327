//! Jobs, tasks and attempts.
//!
//! The released keys cannot change, and some use older terms:
//!
//! - `shares` are assignments, and a `group` is the name of a role of the job.
//! - `granted` means scheduled, `silent` means stalled, and `cut_off_ms` is about a partition.
//! - `held` refers to `yard hold`, but `nodes_held` and `spares_held` are allocated to the job.
//! - A `TaskRun` is a range of consecutive tasks, not an execution.

use super::{Amounts, Cause, Stamp, convert_all};
use crate::text;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_proto::v1;

/// A job.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Job {
    /// The job's id.
    pub id: u64,
    /// The job's name, which need not be unique.
    pub name: String,
    /// The workspace that owns the job.
    pub workspace: String,
    /// The user who submitted the job.
    pub owner: String,
    /// The queue's name.
    pub queue: String,
    /// The experiment's name; empty if there is none.
    pub experiment: String,
    /// The pool's name; empty if the job may use any.
    pub pool: String,
    /// `Queued`, `Preparing`, `Running`, `Stopping`, `Succeeded`, `Failed` or `Cancelled`.
    pub state: String,
    /// Why the job is waiting, such as `Resources`.
    pub reason: Option<String>,
    /// Why the job or its last attempt finished.
    pub cause: Option<Cause>,
    /// Order within the queue; higher runs first.
    pub priority: i32,
    /// The wall-clock limit per attempt.
    pub time_limit_ms: Option<u64>,
    /// The grace period of a stop, after the queue's limit was applied.
    pub grace_ms: Option<u64>,
    /// The preparation timeout, after the queue's limit was applied.
    pub prepare_timeout_ms: Option<u64>,
    /// The isolation class, which decides what happens to ranks on an unreachable node.
    pub isolation: String,
    /// How long ranks may keep running on an unreachable node.
    pub cut_off_ms: u64,
    /// The minimum number of nodes per task.
    pub nodes: u32,
    /// The GPUs per task, on all of its nodes together, as a decimal number such as `8` or `0.5`.
    pub gpus: String,
    /// The GPUs per node, as in the column `NODESxGPU`; the mean if the job's roles differ.
    pub gpus_per_node: f64,
    /// Whether the job's tasks have indices.
    pub is_array: bool,
    /// Whether the job remains only in the history, without its logs, outputs and code.
    pub archived: bool,
    /// The number of tasks.
    pub task_count: u32,
    /// The number of tasks in each state.
    pub counts: Option<TaskCounts>,
    /// The limit on tasks that run concurrently.
    pub running_max: Option<u32>,
    /// The number of the latest attempt; 0 before the first.
    pub attempt: u32,
    /// Increases when the job changes.
    pub revision: u32,
    /// When the job was submitted.
    pub submitted: Option<Stamp>,
    /// When the job finished.
    pub ended: Option<Stamp>,
    /// If the job is held, the reason, which may be empty.
    pub held: Option<String>,
    /// If the job is suspended, the reason, which may be empty.
    pub suspended: Option<String>,
    /// The user who last canceled the job; empty if none did.
    pub cancelled_by: String,
    /// The reason that this user gave.
    pub cancel_reason: String,
    /// When the current attempt reaches its time limit.
    pub deadline_cluster_ms: Option<u64>,
    /// When the current attempt was scheduled.
    pub granted_cluster_ms: Option<u64>,
    /// The first few nodes that are allocated to the job.
    pub nodes_held: Vec<String>,
    /// The number of allocated nodes.
    pub nodes_held_count: u32,
    /// The number of requested spare nodes.
    pub spares: u32,
    /// The first few spare nodes that are reserved for the job.
    pub spares_held: Vec<String>,
    /// The number of reserved spare nodes.
    pub spares_held_count: u32,
    /// The number of stalled attempts.
    pub silent_attempts: u32,
    /// When the stall of an attempt began.
    pub silent_cluster_ms: Option<u64>,
    /// The number of attempts that hang: they make no progress, even if they use CPU time.
    pub hung_attempts: u32,
    /// The oldest of those hangs.
    pub hang: Option<super::Hang>,
    /// How often `auto_resume` has restarted the job's tasks.
    pub resume_count: u32,
    /// Whether the job sets `checkpoint`, so that a restart continues its training.
    pub has_checkpoints: bool,
    /// The last checkpoint.
    pub checkpoint: Option<Checkpoint>,
    /// The digests to which the job's image was pinned.
    pub image_digests: Vec<ImageDigest>,
}

impl From<&v1::Job> for Job {
    fn from(job: &v1::Job) -> Self {
        Self {
            id: job.id,
            name: job.name.clone(),
            workspace: job.workspace.clone(),
            owner: job.owner.clone(),
            queue: job.queue.clone(),
            experiment: job.experiment.clone(),
            pool: job.pool.clone(),
            state: text::job_state(job.state),
            reason: (job.reason != 0).then(|| text::reason(job.reason)),
            cause: job.cause.as_ref().map(Cause::from),
            priority: job.priority,
            time_limit_ms: job.time_limit_ms,
            grace_ms: job.grace_ms,
            prepare_timeout_ms: job.prepare_timeout_ms,
            isolation: text::isolation(job.isolation),
            cut_off_ms: job.cut_off_ms,
            nodes: job.nodes,
            gpus: text::gpus(job.gpu_parts),
            gpus_per_node: (job.gpu_parts / u64::from(job.nodes.max(1))) as f64
                / f64::from(WHOLE_GPU_PARTS),
            is_array: job.is_array,
            archived: job.archived,
            task_count: job.task_count,
            counts: job.counts.as_ref().map(TaskCounts::from),
            running_max: job.running_max,
            attempt: job.attempt,
            revision: job.revision,
            submitted: job.submitted.as_ref().map(Stamp::from),
            ended: job.ended.as_ref().map(Stamp::from),
            held: job.held.clone(),
            suspended: job.suspended.clone(),
            cancelled_by: job.cancelled_by.clone(),
            cancel_reason: job.cancel_reason.clone(),
            deadline_cluster_ms: job.deadline_cluster_ms,
            granted_cluster_ms: job.granted_cluster_ms,
            nodes_held: job.nodes_held.clone(),
            nodes_held_count: job.nodes_held_count,
            spares: job.spares,
            spares_held: job.spares_held.clone(),
            spares_held_count: job.spares_held_count,
            silent_attempts: job.silent_attempts,
            silent_cluster_ms: job.silent_cluster_ms,
            hung_attempts: job.hung_attempts,
            hang: job.hang.as_ref().map(Into::into),
            resume_count: job.resume_count,
            has_checkpoints: job.has_checkpoints,
            checkpoint: job.checkpoint.as_ref().map(Checkpoint::from),
            image_digests: convert_all(&job.image_digests),
        }
    }
}

/// The number of a job's tasks in each state.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TaskCounts {
    /// Tasks that wait for a dependency, a start time or a release.
    pub blocked: u32,
    /// Tasks that wait to be scheduled.
    pub queued: u32,
    /// Tasks that wait for a retry.
    pub backoff: u32,
    /// Tasks whose nodes are being prepared.
    pub preparing: u32,
    /// Tasks whose ranks are running.
    pub running: u32,
    /// Tasks whose ranks are being stopped.
    pub stopping: u32,
    /// Tasks that succeeded.
    pub succeeded: u32,
    /// Tasks that failed.
    pub failed: u32,
    /// Tasks that were canceled.
    pub cancelled: u32,
}

impl From<&v1::TaskCounts> for TaskCounts {
    fn from(counts: &v1::TaskCounts) -> Self {
        Self {
            blocked: counts.blocked,
            queued: counts.queued,
            backoff: counts.backoff,
            preparing: counts.preparing,
            running: counts.running,
            stopping: counts.stopping,
            succeeded: counts.succeeded,
            failed: counts.failed,
            cancelled: counts.cancelled,
        }
    }
}

/// A checkpoint that a task reported.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Checkpoint {
    /// The training step.
    pub step: u64,
    /// Where the checkpoint is stored.
    pub uri: String,
    /// The task's index.
    pub task_index: u32,
    /// The attempt's number, from 1.
    pub attempt: u32,
    /// When the task reported it.
    pub reported: Option<Stamp>,
}

impl From<&v1::Checkpoint> for Checkpoint {
    fn from(checkpoint: &v1::Checkpoint) -> Self {
        Self {
            step: checkpoint.step,
            uri: checkpoint.uri.clone(),
            task_index: checkpoint.task_index,
            attempt: checkpoint.attempt,
            reported: checkpoint.reported.as_ref().map(Stamp::from),
        }
    }
}

/// The digest to which a job's image was pinned.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct ImageDigest {
    /// Such as `sha256:...`.
    pub digest: String,
    /// The first attempt that used it.
    pub first_attempt: u32,
}

impl From<&v1::ImageDigest> for ImageDigest {
    fn from(pinned_digest: &v1::ImageDigest) -> Self {
        Self { digest: pinned_digest.digest.clone(), first_attempt: pinned_digest.first_attempt }
    }
}

/// Consecutive tasks that are in the same state.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TaskRun {
    /// The index of the first task.
    pub first: Option<u32>,
    /// The number of tasks.
    pub len: Option<u32>,
    /// Such as `Queued` or `Running`.
    pub state: String,
    /// The number of the latest attempt; 0 before the first.
    pub attempt: u32,
    /// Why the last attempt finished.
    pub cause: Option<Cause>,
    /// The names of the allocated nodes.
    pub nodes: Vec<String>,
    /// The parameters, by name.
    pub parameters: BTreeMap<String, String>,
}

impl From<&v1::TaskRun> for TaskRun {
    fn from(run: &v1::TaskRun) -> Self {
        Self {
            first: run.tasks.map(|range| range.first),
            len: run.tasks.map(|range| range.len),
            state: text::task_state(run.state),
            attempt: run.attempt,
            cause: run.cause.as_ref().map(Cause::from),
            nodes: run.nodes.clone(),
            parameters: run
                .parameters
                .iter()
                .map(|parameter| (parameter.key.clone(), parameter.value.clone()))
                .collect(),
        }
    }
}

/// One execution of a task, or of consecutive tasks that share an allocation.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Attempt {
    /// The index of the first task.
    pub first: Option<u32>,
    /// The number of tasks.
    pub len: Option<u32>,
    /// The attempt's number, from 1.
    pub attempt: u32,
    /// Such as `Preparing` or `Running`.
    pub state: String,
    /// Why the attempt finished.
    pub cause: Option<Cause>,
    /// When the attempt was scheduled.
    pub granted_cluster_ms: Option<u64>,
    /// When it reaches its preparation timeout or its time limit.
    pub deadline_cluster_ms: Option<u64>,
    /// When the attempt's stall began.
    pub silent_cluster_ms: Option<u64>,
    /// When the ranks started.
    pub started: Option<Stamp>,
    /// When the attempt finished.
    pub ended: Option<Stamp>,
    /// The network over which the ranks communicate.
    pub network: String,
    /// The attempt's part on each node.
    pub shares: Vec<Assignment>,
    /// The names of the spare nodes.
    pub spares: Vec<String>,
    /// Why the attempt failed, if it was diagnosed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub diagnosis: Option<super::Diagnosis>,
}

impl From<&v1::Attempt> for Attempt {
    fn from(attempt: &v1::Attempt) -> Self {
        Self {
            first: attempt.tasks.map(|range| range.first),
            len: attempt.tasks.map(|range| range.len),
            attempt: attempt.attempt,
            state: text::attempt_state(attempt.state),
            cause: attempt.cause.as_ref().map(Cause::from),
            granted_cluster_ms: attempt.granted_cluster_ms,
            deadline_cluster_ms: attempt.deadline_cluster_ms,
            silent_cluster_ms: attempt.silent_cluster_ms,
            started: attempt.started.as_ref().map(Stamp::from),
            ended: attempt.ended.as_ref().map(Stamp::from),
            network: attempt.network.clone(),
            shares: convert_all(&attempt.shares),
            spares: attempt.spares.clone(),
            diagnosis: attempt.diagnosis.as_ref().map(Into::into),
        }
    }
}

/// The part of an attempt on one node.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Assignment {
    /// The node's name.
    pub node: String,
    /// The name of the role that the node runs.
    pub group: String,
    /// The allocated resources.
    pub amounts: Option<Amounts>,
    /// The allocated GPUs.
    pub gpu_uuids: Vec<String>,
    /// The state on this node.
    pub state: String,
    /// Why the ranks on this node exited.
    pub exit: Option<Cause>,
    /// The number of ranks on this node.
    pub ranks: u32,
    /// The lowest rank on this node.
    pub first_rank: u32,
}

impl From<&v1::AttemptShare> for Assignment {
    fn from(assignment: &v1::AttemptShare) -> Self {
        Self {
            node: assignment.node.clone(),
            group: assignment.group.clone(),
            amounts: assignment.amounts.as_ref().map(Amounts::from),
            gpu_uuids: assignment.gpu_uuids.clone(),
            state: text::assignment_state(assignment.state),
            exit: assignment.exit.as_ref().map(Cause::from),
            ranks: assignment.ranks,
            first_rank: assignment.first_rank,
        }
    }
}

/// A task in `yard results`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TaskResult {
    /// The task's index.
    pub task: u32,
    /// Such as `Running` or `Succeeded`.
    pub state: String,
    /// Why the last attempt finished.
    pub cause: Option<Cause>,
    /// The number of the latest attempt; 0 before the first.
    pub attempt: u32,
    /// How long the last attempt ran.
    pub duration_ms: Option<u64>,
    /// Whether `duration_ms` is only an upper bound, because it covers several tasks.
    pub duration_is_bound: bool,
    /// The parameters, by name.
    pub parameters: BTreeMap<String, String>,
    /// The parameters with their types: numbers, Booleans, null, strings, lists and objects.
    pub typed_parameters: BTreeMap<String, serde_json::Value>,
}

/// The result of `yard set`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct AdjustedJob {
    /// The job before the change.
    pub before: Job,
    /// The job after the change.
    pub after: Job,
}

/// A job that was submitted.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Submitted {
    /// The job's id.
    pub id: u64,
    /// The log index of the submission.
    pub applied_index: u64,
    /// The isolation class, which decides what happens to ranks on an unreachable node.
    pub isolation: String,
    /// How long ranks may keep running on an unreachable node.
    pub cut_off_ms: u64,
}

impl From<&v1::SubmitResponse> for Submitted {
    fn from(response: &v1::SubmitResponse) -> Self {
        Self {
            id: response.job_id,
            applied_index: response.applied_index,
            isolation: text::isolation(response.isolation),
            cut_off_ms: response.cut_off_ms,
        }
    }
}

/// A job that repeats another one.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Resubmitted {
    /// The new job's id.
    pub id: u64,
    /// The log index of the submission.
    pub applied_index: u64,
    /// The id of the repeated job.
    pub retry_of: u64,
}

/// A job that was only validated.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DryRun {
    /// The job file's fields that differ from their defaults.
    pub spec: Value,
    /// The files that would be uploaded.
    pub code: Option<Value>,
}

/// A field in which two jobs differ.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Difference {
    /// Such as `spec.resources.gpus` or `metrics.loss`.
    pub field: String,
    /// The value in the first job.
    pub a: Option<String>,
    /// The value in the second job.
    pub b: Option<String>,
    /// A unified diff, for long values.
    pub patch: Option<String>,
}
