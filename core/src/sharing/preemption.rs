//! Preemption rules. The scheduler uses them to choose its *victims*, the attempts to stop, and
//! `State::apply` checks them again.

use super::{ForcedPreemption, ResourceKind};
use crate::command::AssignmentChoice;
use crate::mutant;
use crate::state::{Allocation, Job, QuotaUsage, State};
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, JobId, QueueId, TaskIndex, WorkspaceId};

/// Resources that are being freed for one task of a job.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Preemption {
    /// The preempting job.
    #[n(0)]
    pub job: JobId,
    /// The revision of the job for which the assignments were chosen.
    #[n(1)]
    pub revision: u32,
    /// The nodes and resources on which the task will run.
    #[n(2)]
    pub assignments: Vec<AssignmentChoice>,
    /// The attempts that are stopped; at least one.
    #[n(3)]
    pub victims: Vec<AllocationId>,
    /// When the hold on the freed resources expires, in cluster time; `None` while a victim is
    /// still stopping.
    #[n(4)]
    pub hold_expires_at_ms: Option<u64>,
    /// Attempts that were already stopping, and that the task waits for too; `None` if there are
    /// none.
    #[n(5)]
    pub awaited: Option<Vec<AllocationId>>,
    /// If this preemption replaces an earlier one for the same task, whose victims are slow to
    /// stop: the first of those victims, which identifies the earlier preemption.
    #[n(6)]
    pub replaces: Option<AllocationId>,
}

impl Preemption {
    /// The victims, and the other attempts that the task waits for.
    pub fn stopping_attempts(&self) -> impl Iterator<Item = AllocationId> {
        self.victims.iter().chain(self.awaited.iter().flatten()).copied()
    }
}

/// The latest preemption that a job has suffered: one of its attempts was stopped for another job
/// or a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PreemptionRecord {
    /// The task of that attempt.
    #[n(0)]
    pub task: TaskIndex,
    /// The job or reservation that the attempt was stopped for.
    #[n(1)]
    pub preemptor: Preemptor,
}

/// The job or reservation that an attempt was stopped for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Preemptor {
    /// Another job.
    #[n(0)]
    Job(#[n(0)] JobId),
    /// The reservation with this name.
    #[n(1)]
    Reservation(#[n(0)] Box<str>),
}

/// The properties of a job that preemption rules depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PreemptionProfile {
    /// Its queue.
    pub queue: QueueId,
    /// Its workspace.
    pub workspace: WorkspaceId,
    /// Its priority within its queue.
    pub priority: i32,
    /// Whether it requests GPUs.
    pub uses_gpus: bool,
}

/// The properties of a running attempt that preemption rules depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VictimProfile {
    /// The profile of its job.
    pub job: PreemptionProfile,
    /// The kind of resource by which the attempt is compared with its workspace's guarantee: GPUs,
    /// possibly of one model, or CPUs.
    pub resource_kind: ResourceKind,
    /// See [`State::is_preemptible`].
    pub is_preemptible: bool,
}

impl Job {
    /// The job's properties that preemption rules depend on.
    #[must_use]
    pub fn preemption_profile(&self) -> PreemptionProfile {
        let priority = self.compiled.priority;
        let uses_gpus = self.compiled.shape.uses_gpus();
        PreemptionProfile { queue: self.queue, workspace: self.workspace, priority, uses_gpus }
    }
}

impl Allocation {
    /// When the current task started, or else when the allocation was granted, in cluster time.
    #[must_use]
    pub fn started_at_ms(&self) -> u64 {
        self.task_started_at_ms.unwrap_or(self.granted_at_ms)
    }

    /// The cluster time of the task's last checkpoint, or else of its start. A stop would lose all
    /// work since then.
    #[must_use]
    pub fn unsaved_since_ms(&self) -> u64 {
        self.checkpoint_at_ms.unwrap_or(self.started_at_ms())
    }
}

impl State {
    /// Whether a job may be preempted for a job of higher priority. Its queue may force that.
    /// Otherwise the job's own setting decides, or the queue's default if the job has none.
    #[must_use]
    pub fn is_preemptible(&self, job: &Job) -> bool {
        let queue = &self.queues[job.queue].settings;
        queue.rules().forced_preemption == ForcedPreemption::Always
            || job.compiled.preemptible.unwrap_or(queue.preemptible)
            || mutant!("anything_preemptible")
    }

    /// Whether a job may be preempted for another workspace's guarantee.
    #[must_use]
    pub fn is_reclaimable(&self, job: &Job) -> bool {
        let forced_preemption = self.queues[job.queue].settings.rules().forced_preemption;
        self.is_preemptible(job)
            || forced_preemption != ForcedPreemption::Never && !mutant!("borrower_opts_out")
    }

    /// The cluster time at which an attempt reaches its queue's minimum run time, and so may be
    /// preempted, at least for a guarantee. `None` if it is already stopping, or its job is not
    /// [reclaimable](State::is_reclaimable).
    #[must_use]
    pub fn preemptible_at_ms(&self, allocation: &Allocation) -> Option<u64> {
        let job = &self.jobs[allocation.job];
        let min_run_ms = self.queues[job.queue].settings.policy().min_run_ms;
        let min_run_ms = if mutant!("min_run_ignored") { 0 } else { min_run_ms };
        let is_running = allocation.stop_cause.is_none() && allocation.holds_resources();
        let is_candidate = is_running && self.is_reclaimable(job);
        is_candidate.then(|| allocation.started_at_ms().saturating_add(min_run_ms))
    }

    /// The properties of an attempt that decide which jobs may preempt it.
    #[must_use]
    pub fn victim_profile(&self, allocation: &Allocation) -> VictimProfile {
        let job = &self.jobs[allocation.job];
        let profile = job.preemption_profile();
        VictimProfile {
            job: profile,
            resource_kind: ResourceKind::new(profile.uses_gpus, allocation.charge().gpu_model),
            is_preemptible: self.is_preemptible(job),
        }
    }

    /// Whether a job's task is within its workspace's guarantee. `total_usage` is the workspace's
    /// usage, including that task.
    #[must_use]
    pub fn is_within_guarantee(
        &self,
        job: PreemptionProfile,
        resource_kind: ResourceKind,
        total_usage: &QuotaUsage,
    ) -> bool {
        self.queues[job.queue].settings.counts_toward_guarantees()
            && self.sharing.guarantee(job.workspace).covers(total_usage, resource_kind)
    }

    /// Whether `job` may take the resources of `victim`, which must be
    /// [reclaimable](State::is_reclaimable). `is_within_guarantee` is whether `job` fits within its
    /// workspace's guarantee. `victim_workspace_usage` is the total of all running jobs of the
    /// victim's workspace.
    #[must_use]
    pub fn may_preempt(
        &self,
        job: PreemptionProfile,
        is_within_guarantee: bool,
        victim: VictimProfile,
        victim_workspace_usage: &QuotaUsage,
    ) -> bool {
        let precedence = |profile: PreemptionProfile| {
            (self.queues[profile.queue].settings.priority, profile.priority)
        };
        let outranks_victim = victim.is_preemptible
            && (precedence(job) > precedence(victim.job) || mutant!("preempts_any_priority"));
        let is_entitled_to_resources = if job.workspace == victim.job.workspace {
            let victim_queue_ignores_guarantees =
                !self.queues[victim.job.queue].settings.counts_toward_guarantees();
            outranks_victim || is_within_guarantee && victim_queue_ignores_guarantees
        } else {
            let is_victim_protected =
                self.is_within_guarantee(victim.job, victim.resource_kind, victim_workspace_usage)
                    && !mutant!("guarantee_preempted");
            !is_victim_protected && (outranks_victim || is_within_guarantee)
        };
        self.queues[job.queue].settings.policy().may_preempt && is_entitled_to_resources
    }
}
