//! Job records, and the index of pending jobs.

use super::checkpoint::Checkpoint;
use super::failures::FailuresByNode;
use super::image::ImagePins;
use super::quota_usage::QuotaUsage;
use super::task::Tasks;
use super::task_duration::AverageTaskDuration;
use crate::batch::WorkQueue;
use crate::command::{Actor, Stamp};
use crate::job::CompiledJob;
use crate::limits::{CANCEL_RECORDS_MAX, FINISHED_JOB_BYTES_MIN, JOB_RECORD_BYTES};
use crate::resume::ResumeRecord;
use crate::search::Search;
use crate::sharing::{OperatorLocks, PreemptionRecord, WaitClock};
use crate::table::{OrderedMap, Shared};
use minicbor::{Decode, Encode};
use yard_common::id::{
    AttemptNumber, ExperimentId, JobId, NodeId, PrincipalId, QueueId, RequestId, TaskIndex,
    TaskRange, TaskShapeId, WorkspaceId,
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
    pub compiled: Shared<CompiledJob>,
    /// The id of the job's interned resource request (`TaskShape`).
    #[n(5)]
    pub task_shape_id: TaskShapeId,
    /// The canonical text of the job spec.
    #[n(6)]
    pub spec: Shared<Box<str>>,
    /// The id of the submit request that created the job.
    #[n(7)]
    pub request_id: RequestId,
    /// Incremented by each change of the job's definition, so that a request to replace the job can
    /// detect a concurrent change.
    #[n(8)]
    pub revision: u32,
    /// When the job was submitted.
    #[n(9)]
    pub submitted_at: Stamp,
    /// When the job finished.
    #[n(10)]
    pub finished_at: Option<Stamp>,
    /// The status of each of the job's tasks.
    #[n(11)]
    pub tasks: Tasks,
    /// The number of allocations that the job's tasks hold.
    #[n(14)]
    pub allocation_count: u32,
    /// The conditions that block the whole job.
    #[n(12)]
    pub blockers: JobBlockers,
    /// The job state that was last published in an event. It follows from the task counts.
    #[n(13)]
    pub state: JobState,
    /// The most recent cancellations, oldest first.
    #[n(15)]
    pub cancellations: Vec<CancelRecord>,
    /// The average duration of an array's tasks, once some have finished.
    #[n(16)]
    pub task_duration: Option<AverageTaskDuration>,
    /// The nodes on which attempts have failed.
    #[n(17)]
    pub failures_by_node: Option<FailuresByNode>,
    /// The memory that counts against the owner's quota until the job finishes: its own, and that
    /// of the jobs that it depends on. `None` for a job that was submitted while the feature level
    /// was below `feature::replay::USER_QUOTAS`.
    #[n(18)]
    pub quota_bytes: Option<u64>,
    /// The last checkpoint of each task that has reported one.
    #[n(19)]
    pub checkpoints: Option<Box<OrderedMap<TaskIndex, Checkpoint>>>,
    /// The pinned image digests; `None` if the job has no image, or no node has resolved it yet.
    #[n(20)]
    pub image_pins: Option<Box<ImagePins>>,
    /// Set by a restore: new attempts get numbers above this one, because the numbers up to it may
    /// have been used after the backup. Always `None` while the feature level is below
    /// `feature::replay::RESTORE_AND_ACCESS`.
    #[n(21)]
    pub attempt_floor: Option<AttemptNumber>,
    /// The job's trials, if it is a search.
    #[n(22)]
    pub search: Option<Box<Search>>,
    /// The job's work queue, if it is a batch scoring job.
    #[n(23)]
    pub work_queue: Option<Box<WorkQueue>>,
    /// The latest preemption of one of the job's attempts, for another job or for a reservation.
    #[n(24)]
    pub last_preemption: Option<Box<PreemptionRecord>>,
    /// The `auto_resume` records of failed tasks; `None` if `auto_resume` has handled no failure.
    #[n(25)]
    pub resumes: Option<OrderedMap<TaskIndex, ResumeRecord>>,
    /// The job's waiting time; `None` if that is simply the time since its submission.
    #[n(26)]
    pub wait_clock: Option<Box<WaitClock>>,
    /// The changes by an operator that the owner cannot undo; `None` if there are none.
    #[n(27)]
    pub operator_locks: Option<OperatorLocks>,
    /// The tasks that earlier jobs have run, in ascending order; `None` if there are none.
    #[n(28)]
    pub inherited_tasks: Option<Box<[super::InheritedTasks]>>,
    /// The versions of the job's Python packages; `None` until a node has installed them.
    #[n(29)]
    pub package_pins: Option<Shared<Box<str>>>,
}

/// The memory that a job with this spec occupies on each coordinator, in bytes.
#[must_use]
pub fn job_memory_bytes(spec: &str) -> u64 {
    spec.len() as u64 + JOB_RECORD_BYTES
}

/// A request that cancelled tasks.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CancelRecord {
    /// The cancelled tasks.
    #[n(0)]
    pub tasks: TaskRange,
    /// The actor that cancelled the tasks.
    #[n(1)]
    pub cancelled_by: Actor,
    /// The reason given, which may be empty.
    #[n(2)]
    pub reason: Box<str>,
}

/// The conditions that block a whole job from starting.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct JobBlockers {
    /// The reason, if a user or the cluster has held the job, as `yard hold` does.
    #[n(0)]
    pub hold_reason: Option<Box<str>>,
    /// The reason, if the job is suspended.
    #[n(1)]
    pub suspend_reason: Option<Box<str>>,
    /// The earliest start, in cluster time; 0 if the job has none, or that time has come.
    #[n(2)]
    pub earliest_start_at_ms: u64,
    /// The number of unfinished jobs that this job depends on as a whole. Dependencies between the
    /// tasks of two arrays, index by index, are not counted. `awaited_namesake` adds one.
    #[n(3)]
    pub unfinished_dependency_count: u32,
    /// The job with the same owner and name for which a `singleton` job currently waits.
    #[n(4)]
    pub awaited_namesake: Option<JobId>,
}

impl JobBlockers {
    /// Whether at least one condition blocks the job.
    #[must_use]
    pub fn is_blocking(&self) -> bool {
        self.hold_reason.is_some()
            || self.suspend_reason.is_some()
            || self.earliest_start_at_ms > 0
            || self.unfinished_dependency_count > 0
    }
}

impl Job {
    /// The quota usage of the job record itself. It counts until the job finishes, in addition to
    /// the resources of the job's tasks.
    #[must_use]
    pub fn quota_usage(&self) -> QuotaUsage {
        QuotaUsage {
            job_count: 1,
            job_bytes: self.quota_bytes.unwrap_or(0),
            ..QuotaUsage::default()
        }
    }

    /// The memory that the job occupies on each coordinator, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        job_memory_bytes(&self.spec)
            + self.compiled.search_memory_bytes()
            + self.compiled.submitted_secret_bytes()
    }

    /// The jobs under which `State::dependents` lists this job. A job may occur twice.
    pub fn awaited_jobs(&self) -> impl Iterator<Item = JobId> {
        self.compiled.dependencies.job_ids().chain(self.blockers.awaited_namesake)
    }

    /// The weight of the finished job, in bytes, which decides whose finished jobs are evicted
    /// first.
    ///
    /// The weight has a minimum, so that one limit on the total weight limits both the number and
    /// the size of retained jobs. A separate limit on their number would be unfair, because
    /// eviction picks the owner with the most bytes: if many small jobs exceeded that limit,
    /// another user's single large job would be evicted as soon as it finished.
    #[must_use]
    pub fn retention_weight(&self) -> u64 {
        self.memory_bytes().max(FINISHED_JOB_BYTES_MIN)
    }

    /// Whether the job mounts its workspace's volume called `name`. Searches the canonical text of
    /// the spec instead of parsing it, so that every program version gets the same result. An entry
    /// of the spec's `roles` that has the volume's name gives a false positive.
    #[must_use]
    pub fn mounts_volume(&self, name: &str) -> bool {
        let mut required_capabilities =
            self.compiled.shape.selector.required_capabilities.iter().flatten();
        required_capabilities.any(|capability| capability.starts_with("mount."))
            && self.spec.split_once("\"mounts\":[").is_some_and(|(_, mounts_text)| {
                mounts_text.contains(&format!("{{\"name\":\"{name}\","))
            })
    }

    /// The state that follows from the counts of the tasks.
    #[must_use]
    pub fn derived_state(&self) -> JobState {
        let counts = self.tasks.counts();
        let has_task_in = |state| counts.in_state(state) > 0;
        if counts.finished_count() == self.tasks.range().len {
            let is_search_or_batch_scoring = self.compiled.is_search_or_batch();
            return if is_search_or_batch_scoring {
                self.final_state_of_search_or_scoring()
            } else if has_task_in(TaskState::Failed) {
                JobState::Failed
            } else if has_task_in(TaskState::Cancelled) {
                JobState::Cancelled
            } else {
                JobState::Succeeded
            };
        }
        if has_task_in(TaskState::Running) {
            JobState::Running
        } else if has_task_in(TaskState::Stopping) {
            JobState::Stopping
        } else if has_task_in(TaskState::Preparing) {
            JobState::Preparing
        } else {
            JobState::Queued
        }
    }

    /// The task that has stored the merged results of a batch scoring job, in its output named
    /// `results`. `None` if there is no such task yet, or the job has a `batch.output`.
    #[must_use]
    pub fn batch_results_task(&self) -> Option<TaskIndex> {
        self.work_queue.as_ref()?.results_task()
    }

    /// The final state of a search or a batch scoring job. Such a job can succeed even if some of
    /// its tasks do not.
    fn final_state_of_search_or_scoring(&self) -> JobState {
        let all_tasks = self.tasks.range();
        let failed_count = self.tasks.counts().in_state(TaskState::Failed);
        let are_results_merged =
            self.work_queue.as_ref().is_some_and(|work_queue| work_queue.is_merged);
        // A retry of earlier trials may succeed even if all of them fail again, because the best
        // trial that it has inherited stays usable.
        let is_retry = self.retried_trial(all_tasks.first).is_some();
        let failed_item_count = self.work_queue.as_ref().map_or(0, |queue| queue.failed_item_count);
        if are_results_merged {
            let is_allowed =
                self.compiled.failed_items_max.is_none_or(|max| failed_item_count <= max);
            if is_allowed { JobState::Succeeded } else { JobState::Failed }
        } else if self.cancellations.iter().any(|cancellation| cancellation.tasks == all_tasks) {
            JobState::Cancelled
        } else if self.best_trial().is_some()
            && (failed_count < all_tasks.len || is_retry)
            && !self.has_reached_failure_limit()
        {
            JobState::Succeeded
        } else {
            JobState::Failed
        }
    }

    /// Whether a task must stay blocked, because the whole job is blocked or the task awaits a
    /// decision of its search.
    #[must_use]
    pub fn is_task_blocked(&self, task: TaskIndex) -> bool {
        self.blockers.is_blocking() || self.is_blocked_by_search(task)
    }

    /// Records a cancellation, and drops the oldest one if the list is full.
    pub(crate) fn record_cancellation(&mut self, cancellation: CancelRecord) {
        if self.cancellations.len() >= CANCEL_RECORDS_MAX {
            self.cancellations.remove(0);
        }
        self.cancellations.push(cancellation);
    }

    /// The earliest recorded cancellation of a task.
    #[must_use]
    pub fn cancellation_of(&self, task: TaskIndex) -> Option<&CancelRecord> {
        self.cancellations.iter().find(|cancellation| cancellation.tasks.contains(task))
    }

    /// Whether the number of failed tasks has reached the array's limit, so that no more tasks
    /// start.
    #[must_use]
    pub fn has_reached_failure_limit(&self) -> bool {
        let limit = self.compiled.array.as_ref().and_then(|array| array.failures_max);
        limit.is_some_and(|limit| self.tasks.counts().in_state(TaskState::Failed) >= limit.max(1))
    }

    /// The node on which the job's tasks keep failing. The job avoids it if other nodes are
    /// available.
    #[must_use]
    pub fn failing_node(&self, now_ms: u64) -> Option<NodeId> {
        let has_running_tasks = self.allocation_count > 0;
        self.failures_by_node.as_ref()?.node_to_exclude(now_ms, has_running_tasks)
    }

    /// The job's key in the [`PendingIndex`].
    #[must_use]
    pub fn pending_key(&self, id: JobId) -> PendingKey {
        PendingKey {
            queue: self.queue,
            inverted_priority: inverted_priority(self.compiled.priority),
            job: id,
        }
    }
}

/// Maps a priority to a number that sorts high priorities first.
fn inverted_priority(priority: i32) -> u32 {
    i32::MAX.abs_diff(priority)
}

/// The key of a job in the [`PendingIndex`]. Within a queue, higher priorities sort first, and then
/// earlier submissions. The scheduler's order may differ: it also depends on waiting time, fair
/// share and guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct PendingKey {
    /// The job's queue.
    #[n(0)]
    pub queue: QueueId,
    /// A number that decreases as the job's priority increases.
    #[n(1)]
    pub inverted_priority: u32,
    /// The job. Ids increase in order of submission.
    #[n(2)]
    pub job: JobId,
}

/// The jobs with at least one queued task, sorted by queue, priority and submission.
pub type PendingIndex = OrderedMap<PendingKey, ()>;

/// The jobs of one queue that have a queued task, by priority and submission.
pub fn pending_jobs_of(pending: &PendingIndex, queue: QueueId) -> impl Iterator<Item = JobId> {
    let first_key = PendingKey { queue, inverted_priority: 0, job: JobId(0) };
    let last_key = PendingKey { queue, inverted_priority: u32::MAX, job: JobId(u64::MAX) };
    pending.range(first_key..=last_key).map(|(key, ())| key.job)
}
