//! Jobs as people see them.

use crate::ToProto;
use crate::limits::{SUMMARY_NODES_MAX, SUMMARY_RUNS_MAX};
use crate::task::allocations;
use std::collections::BTreeSet;
use yard_common::gpu::{GpuCount, GpuRequest};
use yard_common::id::{JobId, NodeId};
use yard_common::state::{JobState, TaskState};
use yard_common::{ExitCause, PendingReason};
use yard_core::job::{Group, JobPlan, RequestedAmount};
use yard_core::state::{Counts, Job, Phase, State, TaskStatus};
use yard_proto::v1;

/// A job. What is summed up from tasks (cause, attempt, nodes) is so from the first
/// `SUMMARY_RUNS_MAX` runs of them.
#[must_use]
pub fn job(state: &State, id: JobId, job: &Job) -> v1::Job {
    let plan = &job.plan;
    let summary = Summary::of(state, job);
    let cancel = job.cancels.last();
    let mut message = v1::Job {
        id: id.0,
        name: plan.name.to_string(),
        workspace: name(state.workspaces.get(job.workspace).map(|workspace| &*workspace.name)),
        owner: name(state.principals.get(job.owner).map(|principal| &*principal.name)),
        queue: name(state.queues.get(job.queue).map(|queue| &*queue.name)),
        experiment: name(
            job.experiment.and_then(|id| state.experiments.get(id)).map(|found| &*found.name),
        ),
        pool: name(plan.shape.pool.and_then(|id| state.pools.get(id)).map(|pool| &*pool.name)),
        cause: summary.cause.map(Into::into),
        priority: plan.priority,
        time_limit_ms: plan.time_limit_ms,
        preemptible: plan.preemptible,
        groups: (0..plan.shape.groups.len()).map(|at| group(plan, at)).collect(),
        nodes: plan.running_nodes_min(),
        gpu_parts: gpu_parts(plan),
        spares: plan.sizing().spares,
        spares_held: names(state, &summary.spares),
        spares_held_count: u32::try_from(summary.spares.len()).unwrap_or(u32::MAX),
        is_array: plan.array.is_some(),
        task_count: job.tasks.range().len,
        counts: Some(job.tasks.counts().to_proto()),
        running_max: plan.array.as_ref().and_then(|array| array.running_max),
        attempt: summary.attempt,
        allocations: job.allocations,
        revision: job.revision,
        submitted: Some(job.submitted.to_proto()),
        ended: job.ended.as_ref().map(ToProto::to_proto),
        held: job.waits.held.as_deref().map(str::to_string),
        suspended: job.waits.suspended.as_deref().map(str::to_string),
        not_before_cluster_ms: (job.waits.until_ms > 0).then_some(job.waits.until_ms),
        waits_for_jobs: job.waits.jobs,
        deadline_cluster_ms: summary.deadline_ms,
        granted_cluster_ms: summary.granted_ms,
        nodes_held: names(state, &summary.nodes),
        nodes_held_count: u32::try_from(summary.nodes.len()).unwrap_or(u32::MAX),
        silent_attempts: u32::try_from(summary.silent.len()).unwrap_or(u32::MAX),
        silent_cluster_ms: summary.silent.iter().min().copied(),
        cancelled_by: cancel.map_or(String::new(), |cancel| state.name_of_actor(cancel.by)),
        cancel_reason: cancel.map_or(String::new(), |cancel| cancel.reason.to_string()),
        cut_off_ms: state.cut_off_ms(plan, job.queue),
        checkpoint: crate::checkpoint::latest(job),
        image_digests: image_digests(job),
        ..v1::Job::default()
    };
    message.set_state(job.state.into());
    message.set_isolation(plan.isolation.class.to_proto());
    if let Some(reason) = summary.reason {
        message.set_reason(reason.into());
    }
    message
}

fn image_digests(job: &Job) -> Vec<v1::ImageDigest> {
    let runs = job.image.iter().flat_map(|pins| &pins.runs);
    runs.map(|(from, digest)| v1::ImageDigest { digest: digest.to_string(), first_attempt: from.0 })
        .collect()
}

fn name(name: Option<&str>) -> String {
    name.unwrap_or_default().to_string()
}

/// GPUs of one task at least, in ten-thousandths.
fn gpu_parts(plan: &JobPlan) -> u64 {
    let parts = |(at, group): (usize, &Group)| {
        group.gpus.parts().saturating_mul((*plan.running_nodes(at).start()).into())
    };
    plan.shape.groups.iter().enumerate().map(parts).fold(0, u64::saturating_add)
}

/// A group as its job file has it: without the spares.
fn group(plan: &JobPlan, at: usize) -> v1::Group {
    let (nodes_min, nodes_max) = plan.running_nodes(at).into_inner();
    v1::Group { nodes_min, nodes_max, ..plan.shape.groups[at].to_proto() }
}

/// The first few of some nodes.
fn names(state: &State, nodes: &BTreeSet<NodeId>) -> Vec<String> {
    nodes.iter().take(SUMMARY_NODES_MAX).map(|id| crate::node_name(state, *id)).collect()
}

/// What the tasks of a job tell of it.
struct Summary {
    cause: Option<ExitCause>,
    reason: Option<PendingReason>,
    attempt: u32,
    granted_ms: Option<u64>,
    deadline_ms: Option<u64>,
    nodes: BTreeSet<NodeId>,
    spares: BTreeSet<NodeId>,
    /// Since when each attempt is silent that is.
    silent: Vec<u64>,
}

impl Summary {
    fn of(state: &State, job: &Job) -> Summary {
        let runs = || job.tasks.iter().take(SUMMARY_RUNS_MAX).map(|(_, status)| status);
        let held = allocations(job, SUMMARY_RUNS_MAX);
        let held: Vec<_> = held.into_iter().filter_map(|id| state.allocations.get(id)).collect();
        let shares = held.iter().flat_map(|allocation| &allocation.shares);
        Summary {
            cause: cause(job, runs()),
            reason: reason(state, job, runs()),
            attempt: runs().map(|status| status.attempt.0).max().unwrap_or(0),
            granted_ms: held.iter().map(|allocation| allocation.granted_ms).min(),
            deadline_ms: held.iter().filter_map(|allocation| allocation.deadline_ms).min(),
            nodes: shares.map(|share| share.node).collect(),
            spares: held.iter().flat_map(|held| held.spares()).map(|spare| spare.node).collect(),
            silent: held.iter().filter_map(|held| held.silent_since_ms()).collect(),
        }
    }
}

/// Why the job ended: the cause of the task that decided it. While it lives: why an attempt did.
fn cause<'a>(job: &Job, runs: impl Iterator<Item = &'a TaskStatus>) -> Option<ExitCause> {
    let decides = |status: &TaskStatus| match job.state {
        JobState::Failed => status.phase == Phase::Failed,
        JobState::Cancelled => status.phase == Phase::Cancelled,
        JobState::Succeeded => status.phase == Phase::Succeeded,
        // A search stops and pauses its trials as a matter of routine.
        JobState::Queued | JobState::Preparing | JobState::Running | JobState::Stopping => {
            job.search.is_none() || !matches!(status.phase, Phase::Cancelled | Phase::Blocked)
        }
    };
    let failed = |cause: &ExitCause| job.state == JobState::Succeeded || !cause.is_success();
    let mut causes = runs.filter(|status| decides(status)).filter_map(|status| status.cause);
    causes.find(failed)
}

/// Why the job waits, as far as that is seen without asking the scheduler.
fn reason<'a>(
    state: &State,
    job: &Job,
    mut runs: impl Iterator<Item = &'a TaskStatus>,
) -> Option<PendingReason> {
    if job.state != JobState::Queued {
        return None;
    }
    let waits = &job.waits;
    let closed = state.queues.get(job.queue).is_some_and(|queue| !queue.set.starts);
    let backs_off = |status: &TaskStatus| matches!(status.phase, Phase::Backoff(_));
    let queued = job.tasks.counts().of(TaskState::Queued) > 0;
    if waits.held.is_some() {
        Some(PendingReason::Held)
    } else if waits.suspended.is_some() {
        Some(PendingReason::Suspended)
    } else if waits.jobs > 0 {
        Some(PendingReason::Dependency)
    } else if waits.until_ms > 0 {
        Some(PendingReason::NotBefore)
    } else if !queued && runs.any(backs_off) {
        Some(PendingReason::Backoff)
    } else if closed {
        Some(PendingReason::QueueClosed)
    } else {
        None
    }
}

impl ToProto for Counts {
    type Proto = v1::TaskCounts;

    fn to_proto(&self) -> v1::TaskCounts {
        v1::TaskCounts {
            blocked: self.of(TaskState::Blocked),
            queued: self.of(TaskState::Queued),
            backoff: self.of(TaskState::Backoff),
            preparing: self.of(TaskState::Preparing),
            running: self.of(TaskState::Running),
            stopping: self.of(TaskState::Stopping),
            succeeded: self.of(TaskState::Succeeded),
            failed: self.of(TaskState::Failed),
            cancelled: self.of(TaskState::Cancelled),
        }
    }
}

impl ToProto for Group {
    type Proto = v1::Group;

    fn to_proto(&self) -> v1::Group {
        let exactly = |ask: RequestedAmount| match ask {
            RequestedAmount::Auto => None,
            RequestedAmount::Exactly(amount) => Some(amount),
        };
        v1::Group {
            name: self.name.to_string(),
            nodes_min: self.nodes_min,
            nodes_max: self.nodes_max,
            ranks_per_node: self.ranks_per_node,
            cpu_milli: exactly(self.cpus),
            memory_bytes: exactly(self.memory),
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

/// The MIG profile of a request, as people write it; empty without one.
#[must_use]
pub fn mig_profile(count: GpuCount) -> String {
    match count {
        GpuCount::Mig(profile, _) => profile.to_string(),
        GpuCount::None | GpuCount::Whole(_) | GpuCount::Part(_) => String::new(),
    }
}
