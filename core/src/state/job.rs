//! Job records, and the order of pending jobs.

use super::checkpoint::Checkpoint;
use super::failures::Failures;
use super::image::ImagePins;
use super::quota_usage::Holding;
use super::task::Tasks;
use super::task_duration::TaskDuration;
use crate::batch::WorkQueue;
use crate::command::{Actor, Stamp};
use crate::job::JobPlan;
use crate::limits::{CANCELS_KEPT_MAX, ENDED_JOB_BYTES_LEAST, JOB_RECORD_BYTES};
use crate::search::Search;
use crate::sharing::Eviction;
use crate::table::{Ordered, Shared};
use minicbor::{Decode, Encode};
use yard_common::id::{
    AttemptNumber, ExperimentId, JobId, NodeId, PrincipalId, QueueId, RequestId, ShapeId,
    TaskIndex, TaskRange, WorkspaceId,
};
use yard_common::state::{JobState, TaskState};

/// A job.
#[derive(Clone, Debug, Encode, Decode)]
pub struct Job {
    /// The user who submitted the job.
    #[n(0)]
    pub owner: PrincipalId,
    /// The job's workspace.
    #[n(1)]
    pub workspace: WorkspaceId,
    /// The job's queue.
    #[n(2)]
    pub queue: QueueId,
    /// The job's experiment.
    #[n(3)]
    pub experiment: Option<ExperimentId>,
    /// The compiled job. Shared between clones of the state, as it rarely changes.
    #[n(4)]
    pub plan: Shared<JobPlan>,
    /// The id of the job's interned shape.
    #[n(5)]
    pub shape: ShapeId,
    /// The canonical text of the job spec.
    #[n(6)]
    pub spec: Shared<Box<str>>,
    /// The request that created the job.
    #[n(7)]
    pub request: RequestId,
    /// Incremented by each change, so that a replacement can detect a concurrent one.
    #[n(8)]
    pub revision: u32,
    /// When the job was submitted.
    #[n(9)]
    pub submitted: Stamp,
    /// When the job finished.
    #[n(10)]
    pub ended: Option<Stamp>,
    /// Its tasks.
    #[n(11)]
    pub tasks: Tasks,
    /// The number of allocations that the job's tasks hold.
    #[n(14)]
    pub allocations: u32,
    /// The conditions that block the whole job.
    #[n(12)]
    pub waits: Waits,
    /// The state that was last sent to watchers. It follows from the task counts.
    #[n(13)]
    pub state: JobState,
    /// The most recent cancellations, the latest last.
    #[n(15)]
    pub cancels: Vec<Cancel>,
    /// The average duration of an array's tasks, once some have finished.
    #[n(16)]
    pub task_duration: Option<TaskDuration>,
    /// The nodes on which attempts have failed.
    #[n(17)]
    pub failures: Option<Failures>,
    /// The bytes that count against the owner's quota until the job finishes. `None` for a job from
    /// before feature level 3.
    #[n(18)]
    pub bytes: Option<u64>,
    /// The last checkpoint of each task that has reported one.
    #[n(19)]
    pub checkpoints: Option<Box<Ordered<TaskIndex, Checkpoint>>>,
    /// The pinned image digests; `None` if the job has no image, or no node has resolved it yet.
    #[n(20)]
    pub image: Option<Box<ImagePins>>,
    /// New attempts get higher numbers than this: the cluster was restored, and lower ones may have
    /// been used after the backup. None below feature level 12.
    #[n(21)]
    pub attempt_floor: Option<AttemptNumber>,
    /// Its trials, if it is a search.
    #[n(22)]
    pub search: Option<Box<Search>>,
    /// Its work queue, if it is a batch scoring job.
    #[n(23)]
    pub batch: Option<Box<WorkQueue>>,
    /// Why a policy last stopped one of its attempts.
    #[n(24)]
    pub eviction: Option<Box<Eviction>>,
}

/// The memory that a job with this spec occupies on each coordinator, in bytes.
#[must_use]
pub fn weight_of(spec: &str) -> u64 {
    spec.len() as u64 + JOB_RECORD_BYTES
}

/// A request that cancelled tasks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Cancel {
    /// The cancelled tasks.
    #[n(0)]
    pub tasks: TaskRange,
    /// Who cancelled them.
    #[n(1)]
    pub by: Actor,
    /// The reason given, which may be empty.
    #[n(2)]
    pub reason: Box<str>,
}

/// The conditions that block a whole job from starting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Waits {
    /// The reason, if the job is held.
    #[n(0)]
    pub held: Option<Box<str>>,
    /// The reason, if the job is suspended.
    #[n(1)]
    pub suspended: Option<Box<str>>,
    /// The earliest start, in `cluster_ms`; 0 for any time.
    #[n(2)]
    pub until_ms: u64,
    /// The number of unfinished dependencies, without those that are awaited by index.
    #[n(3)]
    pub jobs: u32,
}

impl Waits {
    /// Whether something keeps the job from being started.
    #[must_use]
    pub fn any(&self) -> bool {
        self.held.is_some() || self.suspended.is_some() || self.until_ms > 0 || self.jobs > 0
    }
}

impl Job {
    /// What the job itself counts against quotas until it finishes, in addition to its tasks'
    /// resources.
    #[must_use]
    pub fn holding(&self) -> Holding {
        Holding { jobs: 1, job_bytes: self.bytes.unwrap_or(0), ..Holding::default() }
    }

    /// The memory that the job occupies on each coordinator, in bytes.
    #[must_use]
    pub fn weight(&self) -> u64 {
        weight_of(&self.spec) + self.plan.trial_bytes()
    }

    /// The weight of the finished job in its owner's retention, in bytes. The minimum lets one
    /// measure limit both the number and the size of jobs. If a separate limit on the number
    /// evicted from the owner with the most bytes, one large job among many small ones would be
    /// evicted as soon as it finished.
    #[must_use]
    pub fn weight_once_ended(&self) -> u64 {
        self.weight().max(ENDED_JOB_BYTES_LEAST)
    }

    /// Whether the job mounts the volume with this name in its workspace. Searches the canonical
    /// text, which gives the same result in every version; a role with that name may match too.
    #[must_use]
    pub fn mounts_volume(&self, name: &str) -> bool {
        let mut needs = self.plan.shape.place.needs.iter().flatten();
        needs.any(|need| need.starts_with("mount."))
            && self
                .spec
                .split_once("\"mounts\":[")
                .is_some_and(|(_, rest)| rest.contains(&format!("{{\"name\":\"{name}\",")))
    }

    /// The state that follows from the counts of the tasks.
    #[must_use]
    pub fn derived_state(&self) -> JobState {
        let counts = self.tasks.counts();
        let has = |state| counts.of(state) > 0;
        if counts.ended() == self.tasks.range().len {
            return if self.plan.reports_progress() {
                self.state_by_result()
            } else if has(TaskState::Failed) {
                JobState::Failed
            } else if has(TaskState::Cancelled) {
                JobState::Cancelled
            } else {
                JobState::Succeeded
            };
        }
        if has(TaskState::Running) {
            JobState::Running
        } else if has(TaskState::Stopping) {
            JobState::Stopping
        } else if has(TaskState::Preparing) {
            JobState::Preparing
        } else {
            JobState::Queued
        }
    }

    /// The final state of a search or a batch scoring job, which does not need all its tasks.
    fn state_by_result(&self) -> JobState {
        let all_tasks = self.tasks.range();
        let failed = self.tasks.counts().of(TaskState::Failed);
        if self.batch.as_ref().is_some_and(|queue| queue.is_merged) {
            JobState::Succeeded
        } else if self.cancels.iter().any(|cancel| cancel.tasks == all_tasks) {
            JobState::Cancelled
        } else if self.best_trial().is_some()
            && failed < all_tasks.len
            && !self.has_failed_too_often()
        {
            JobState::Succeeded
        } else {
            JobState::Failed
        }
    }

    /// Whether the job keeps a task out of its queue.
    #[must_use]
    pub fn is_blocked(&self, task: TaskIndex) -> bool {
        self.waits.any() || self.awaits_search(task)
    }

    /// Remembers who cancelled tasks.
    pub(crate) fn note_cancel(&mut self, cancel: Cancel) {
        if self.cancels.len() >= CANCELS_KEPT_MAX {
            self.cancels.remove(0);
        }
        self.cancels.push(cancel);
    }

    /// The earliest recorded cancellation of a task.
    #[must_use]
    pub fn cancel_of(&self, task: TaskIndex) -> Option<&Cancel> {
        self.cancels.iter().find(|cancel| cancel.tasks.contains(task))
    }

    /// Whether the number of failed tasks has reached the array's limit, so that no more start.
    #[must_use]
    pub fn has_failed_too_often(&self) -> bool {
        let limit = self.plan.array.as_ref().and_then(|array| array.failures_max);
        limit.is_some_and(|limit| self.tasks.counts().of(TaskState::Failed) >= limit.max(1))
    }

    /// The node that the job avoids while there are others, because its tasks fail there.
    #[must_use]
    pub fn bad_node(&self, now_ms: u64) -> Option<NodeId> {
        self.failures.as_ref()?.bad_node(now_ms, self.allocations > 0)
    }

    /// The job's position in its queue.
    #[must_use]
    pub fn place(&self, id: JobId) -> PendingKey {
        PendingKey { queue: self.queue, rank: rank(self.plan.priority), job: id }
    }
}

/// Sorts high priorities first.
fn rank(priority: i32) -> u32 {
    i32::MAX.abs_diff(priority)
}

/// The position of a job in its queue: higher priority first, then in order of submission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PendingKey {
    /// Its queue.
    #[n(0)]
    pub queue: QueueId,
    /// Decreases as the priority increases.
    #[n(1)]
    pub rank: u32,
    /// The job. Ids increase in order of submission.
    #[n(2)]
    pub job: JobId,
}

/// Jobs with at least one queued task, in the order of their queues.
pub type Pending = Ordered<PendingKey, ()>;

/// The jobs of one queue that have a queued task, in order.
pub fn pending_of(pending: &Pending, queue: QueueId) -> impl Iterator<Item = JobId> {
    let first = PendingKey { queue, rank: 0, job: JobId(0) };
    let last = PendingKey { queue, rank: u32::MAX, job: JobId(u64::MAX) };
    pending.range(first..=last).map(|(key, ())| key.job)
}
