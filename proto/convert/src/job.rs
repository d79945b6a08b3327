//! Converts jobs to API messages.

use crate::ToProto;
use crate::limits::{SUMMARY_NODES_MAX, SUMMARY_TASK_RANGES_MAX};
use crate::task::allocation_ids;
use std::collections::BTreeSet;
use yard_common::gpu::{GpuQuantity, GpuRequest};
use yard_common::id::{JobId, NodeId};
use yard_common::state::{JobState, TaskState};
use yard_common::{ExitCause, PendingReason};
use yard_core::job::{CompiledJob, Group, RequestedAmount};
use yard_core::state::{Job, State, TaskCounts, TaskPhase, TaskStatus};
use yard_proto::v1;

/// Converts a job. Its tasks are stored as ranges of consecutive tasks with the same status. All
/// fields that come from `TaskSummary` consider only the first `SUMMARY_TASK_RANGES_MAX` ranges.
#[must_use]
pub fn job_to_proto(state: &State, id: JobId, job: &Job) -> v1::Job {
    let compiled = &job.compiled;
    let summary = TaskSummary::new(state, job);
    let cancellation = job.cancellations.last();
    let mut message = v1::Job {
        id: id.0,
        name: compiled.name.to_string(),
        workspace: or_empty(state.workspaces.get(job.workspace).map(|workspace| &*workspace.name)),
        owner: or_empty(state.principals.get(job.owner).map(|principal| &*principal.name)),
        queue: or_empty(state.queues.get(job.queue).map(|queue| &*queue.name)),
        experiment: or_empty(
            job.experiment
                .and_then(|id| state.experiments.get(id))
                .map(|experiment| &*experiment.name),
        ),
        pool: or_empty(
            compiled.shape.pool.and_then(|id| state.pools.get(id)).map(|pool| &*pool.name),
        ),
        cause: summary.exit_cause.map(Into::into),
        priority: compiled.priority,
        time_limit_ms: compiled.time_limit_ms,
        grace_ms: Some(compiled.grace_ms),
        prepare_timeout_ms: Some(compiled.prepare_timeout_ms),
        preemptible: compiled.preemptible,
        groups: (0..compiled.shape.groups.len())
            .map(|group_index| group_to_proto(compiled, group_index))
            .collect(),
        // `nodes` is the minimum number of nodes that run the ranks of a task, without spares.
        nodes: compiled.running_nodes_min(),
        gpu_parts: gpu_parts_min(compiled),
        spares: compiled.sizing().spare_count,
        spares_held: first_node_names(state, &summary.spare_nodes),
        spares_held_count: u32::try_from(summary.spare_nodes.len()).unwrap_or(u32::MAX),
        is_array: compiled.array.is_some(),
        task_count: job.tasks.range().len,
        counts: Some(job.tasks.counts().to_proto()),
        running_max: compiled.array.as_ref().and_then(|array| array.running_max),
        attempt: summary.highest_attempt,
        // `allocations` counts those that the job's tasks hold now.
        allocations: job.allocation_count,
        revision: job.revision,
        submitted: Some(job.submitted_at.to_proto()),
        ended: job.finished_at.as_ref().map(ToProto::to_proto),
        // `held` and `suspended` carry the reason for the hold or the suspension.
        held: job.blockers.hold_reason.as_deref().map(str::to_string),
        suspended: job.blockers.suspend_reason.as_deref().map(str::to_string),
        not_before_cluster_ms: (job.blockers.earliest_start_at_ms > 0)
            .then_some(job.blockers.earliest_start_at_ms),
        waits_for_jobs: job.blockers.unfinished_dependency_count,
        deadline_cluster_ms: summary.deadline_at_ms,
        granted_cluster_ms: summary.granted_at_ms,
        // `nodes_held` names the nodes that the job's attempts occupy.
        nodes_held: first_node_names(state, &summary.nodes),
        nodes_held_count: u32::try_from(summary.nodes.len()).unwrap_or(u32::MAX),
        // The API calls a stalled attempt "silent".
        silent_attempts: u32::try_from(summary.stall_start_times_ms.len()).unwrap_or(u32::MAX),
        silent_cluster_ms: summary.stall_start_times_ms.iter().min().copied(),
        hung_attempts: summary.hung_count,
        hang: summary.oldest_hang,
        resume_count: resume_count(job),
        cancelled_by: cancellation
            .map_or(String::new(), |cancellation| state.name_of_actor(cancellation.cancelled_by)),
        cancel_reason: cancellation
            .map_or(String::new(), |cancellation| cancellation.reason.to_string()),
        // `cut_off_ms` is how long ranks keep running on a partitioned node.
        cut_off_ms: state.partition_survival_ms(compiled, job.queue),
        checkpoint: crate::checkpoint::latest_checkpoint(job),
        has_checkpoints: compiled.checkpoint.is_some(),
        image_digests: image_digests(job),
        ..v1::Job::default()
    };
    message.set_state(job.state.into());
    message.set_isolation(compiled.isolation.class.to_proto());
    if let Some(reason) = summary.pending_reason {
        message.set_reason(reason.into());
    }
    message
}

fn resume_count(job: &Job) -> u32 {
    let records = job.resumes.iter().flat_map(|records| records.iter());
    records.map(|(_, record)| record.resume_count).fold(0, u32::saturating_add)
}

fn image_digests(job: &Job) -> Vec<v1::ImageDigest> {
    let digests_by_first_attempt = job.image_pins.iter().flat_map(|image_pins| &image_pins.digests);
    digests_by_first_attempt
        .map(|(first_attempt, digest)| v1::ImageDigest {
            digest: digest.to_string(),
            first_attempt: first_attempt.0,
        })
        .collect()
}

fn or_empty(name: Option<&str>) -> String {
    name.unwrap_or_default().to_string()
}

/// The minimum number of GPUs of one task, without spare nodes, in ten-thousandths of a GPU.
fn gpu_parts_min(compiled: &CompiledJob) -> u64 {
    let group_gpu_parts = |(group_index, group): (usize, &Group)| {
        let nodes_min = *compiled.running_node_range(group_index).start();
        group.gpus.parts().saturating_mul(nodes_min.into())
    };
    compiled.shape.groups.iter().enumerate().map(group_gpu_parts).fold(0, u64::saturating_add)
}

/// Converts a group with the node counts of the job file, which exclude spares.
fn group_to_proto(compiled: &CompiledJob, group_index: usize) -> v1::Group {
    let (nodes_min, nodes_max) = compiled.running_node_range(group_index).into_inner();
    v1::Group { nodes_min, nodes_max, ..compiled.shape.groups[group_index].to_proto() }
}

/// The names of the first `SUMMARY_NODES_MAX` nodes.
fn first_node_names(state: &State, nodes: &BTreeSet<NodeId>) -> Vec<String> {
    nodes.iter().take(SUMMARY_NODES_MAX).map(|id| crate::node_name(state, *id)).collect()
}

/// The parts of a job's status that are derived from its tasks.
struct TaskSummary {
    exit_cause: Option<ExitCause>,
    pending_reason: Option<PendingReason>,
    /// The highest attempt number of any task.
    highest_attempt: u32,
    /// When the oldest current allocation was granted, in cluster time.
    granted_at_ms: Option<u64>,
    /// The earliest cluster time at which a running attempt reaches its time limit.
    deadline_at_ms: Option<u64>,
    nodes: BTreeSet<NodeId>,
    spare_nodes: BTreeSet<NodeId>,
    /// For each stalled attempt, the cluster time at which it stalled.
    stall_start_times_ms: Vec<u64>,
    /// The number of attempts that hang.
    hung_count: u32,
    oldest_hang: Option<v1::Hang>,
}

impl TaskSummary {
    fn new(state: &State, job: &Job) -> TaskSummary {
        let statuses = || job.tasks.iter().take(SUMMARY_TASK_RANGES_MAX).map(|(_, status)| status);
        let allocation_ids = allocation_ids(job, SUMMARY_TASK_RANGES_MAX);
        let allocations: Vec<_> =
            allocation_ids.into_iter().filter_map(|id| state.allocations.get(id)).collect();
        let assignments = allocations.iter().flat_map(|allocation| &allocation.assignments);
        let spares = allocations.iter().flat_map(|allocation| allocation.spares());
        let hangs = || allocations.iter().filter_map(|allocation| allocation.hang.as_deref());
        let oldest_hang = hangs().min_by_key(|hang| hang.since_ms);
        TaskSummary {
            hung_count: u32::try_from(hangs().count()).unwrap_or(u32::MAX),
            oldest_hang: oldest_hang.map(|hang| crate::hang_to_proto(state, job, hang)),
            exit_cause: exit_cause(job, statuses()),
            pending_reason: pending_reason(state, job, statuses()),
            highest_attempt: statuses().map(|status| status.attempt.0).max().unwrap_or(0),
            granted_at_ms: allocations.iter().map(|allocation| allocation.granted_at_ms).min(),
            deadline_at_ms: allocations
                .iter()
                // Until an attempt starts, its deadline is the timeout of its preparation.
                .filter(|allocation| allocation.started_task_count > 0)
                .filter_map(|allocation| allocation.deadline_at_ms)
                .min(),
            nodes: assignments.map(|assignment| assignment.node).collect(),
            spare_nodes: spares.map(|spare| spare.node).collect(),
            stall_start_times_ms: allocations
                .iter()
                .filter_map(|allocation| allocation.stalled_since_ms())
                .collect(),
        }
    }
}

/// For a finished job, the exit cause of the task that determined its outcome. For an unfinished
/// job, the exit cause of an unsuccessful attempt, if there was one.
fn exit_cause<'a>(job: &Job, statuses: impl Iterator<Item = &'a TaskStatus>) -> Option<ExitCause> {
    let is_relevant_task = |status: &TaskStatus| match job.state {
        JobState::Failed => status.phase == TaskPhase::Failed,
        JobState::Cancelled => status.phase == TaskPhase::Cancelled,
        JobState::Succeeded => status.phase == TaskPhase::Succeeded,
        // A hyperparameter search routinely stops and pauses its trials, so their exit causes are
        // not reported as failures.
        JobState::Queued | JobState::Preparing | JobState::Running | JobState::Stopping => {
            job.search.is_none()
                || !matches!(status.phase, TaskPhase::Cancelled | TaskPhase::Blocked)
        }
    };
    let is_relevant_cause =
        |cause: &ExitCause| job.state == JobState::Succeeded || !cause.is_success();
    let mut causes =
        statuses.filter(|status| is_relevant_task(status)).filter_map(|status| status.cause);
    causes.find(is_relevant_cause)
}

/// Why a queued job waits, if that is known without running the scheduler.
fn pending_reason<'a>(
    state: &State,
    job: &Job,
    mut statuses: impl Iterator<Item = &'a TaskStatus>,
) -> Option<PendingReason> {
    if job.state != JobState::Queued {
        return None;
    }
    let blockers = &job.blockers;
    let is_queue_closed =
        state.queues.get(job.queue).is_some_and(|queue| !queue.settings.starts_tasks);
    let is_in_backoff = |status: &TaskStatus| matches!(status.phase, TaskPhase::Backoff(_));
    let has_queued_tasks = job.tasks.counts().in_state(TaskState::Queued) > 0;
    if blockers.hold_reason.is_some() {
        Some(PendingReason::Held)
    } else if blockers.suspend_reason.is_some() {
        Some(PendingReason::Suspended)
    } else if blockers.unfinished_dependency_count > 0 {
        Some(PendingReason::Dependency)
    } else if blockers.earliest_start_at_ms > 0 {
        Some(PendingReason::NotBefore)
    } else if !has_queued_tasks && statuses.any(is_in_backoff) {
        Some(PendingReason::Backoff)
    } else if is_queue_closed {
        Some(PendingReason::QueueClosed)
    } else {
        None
    }
}

impl ToProto for TaskCounts {
    type Proto = v1::TaskCounts;

    fn to_proto(&self) -> v1::TaskCounts {
        v1::TaskCounts {
            blocked: self.in_state(TaskState::Blocked),
            queued: self.in_state(TaskState::Queued),
            backoff: self.in_state(TaskState::Backoff),
            preparing: self.in_state(TaskState::Preparing),
            running: self.in_state(TaskState::Running),
            stopping: self.in_state(TaskState::Stopping),
            succeeded: self.in_state(TaskState::Succeeded),
            failed: self.in_state(TaskState::Failed),
            cancelled: self.in_state(TaskState::Cancelled),
        }
    }
}

impl ToProto for Group {
    type Proto = v1::Group;

    fn to_proto(&self) -> v1::Group {
        let exact_amount = |requested: RequestedAmount| match requested {
            RequestedAmount::Auto => None,
            RequestedAmount::Exactly(amount) => Some(amount),
        };
        v1::Group {
            name: self.name.to_string(),
            nodes_min: self.nodes_min,
            nodes_max: self.nodes_max,
            ranks_per_node: self.ranks_per_node,
            cpu_milli: exact_amount(self.cpus),
            memory_bytes: exact_amount(self.memory),
            disk_bytes: self.disk.0,
            gpus: Some(self.gpus.to_proto()),
        }
    }
}

impl ToProto for GpuRequest {
    type Proto = v1::GpuRequest;

    fn to_proto(&self) -> v1::GpuRequest {
        v1::GpuRequest {
            parts: self.parts(),
            models: self.models.clone(),
            memory_min_bytes: self.memory_min.0,
            mig_profile: mig_profile(self.count),
        }
    }
}

/// The MIG profile of a GPU request, such as `1g.10gb`; empty if it requests no MIG instances.
#[must_use]
pub fn mig_profile(count: GpuQuantity) -> String {
    match count {
        GpuQuantity::Mig(profile, _) => profile.to_string(),
        GpuQuantity::None | GpuQuantity::Whole(_) | GpuQuantity::Part(_) => String::new(),
    }
}
