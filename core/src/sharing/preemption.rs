//! Preemption rules. The scheduler uses them to choose its *victims*, the attempts to stop, and
//! `State::apply` checks them again.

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
    /// Whether a job may be preempted, by its own setting or else by its queue's default.
    #[must_use]
    pub fn is_preemptible(&self, job: &Job) -> bool {
        job.compiled.preemptible.unwrap_or(self.queues[job.queue].settings.preemptible)
            || mutant!("anything_preemptible")
    }

    /// The cluster time from which an attempt may be preempted; `None` means never.
    #[must_use]
    pub fn preemptible_at_ms(&self, allocation: &Allocation) -> Option<u64> {
        let job = &self.jobs[allocation.job];
        let min_run_ms = self.queues[job.queue].settings.policy().min_run_ms;
        let min_run_ms = if mutant!("min_run_ignored") { 0 } else { min_run_ms };
        let is_candidate = allocation.stop_cause.is_none() && self.is_preemptible(job);
        is_candidate.then(|| allocation.started_at_ms().saturating_add(min_run_ms))
    }

    /// Whether `job` may take the resources of the preemptible job `victim`. `is_within_guarantee`
    /// is whether `job` fits within its workspace's guaranteed quota. `victim_workspace_usage` is
    /// the total of all running jobs of the victim's workspace.
    #[must_use]
    pub fn may_preempt(
        &self,
        job: PreemptionProfile,
        is_within_guarantee: bool,
        victim: PreemptionProfile,
        victim_workspace_usage: &QuotaUsage,
    ) -> bool {
        let precedence = |profile: PreemptionProfile| {
            (self.queues[profile.queue].settings.priority, profile.priority)
        };
        let outranks_victim =
            precedence(job) > precedence(victim) || mutant!("preempts_any_priority");
        let entitlement = self.sharing.entitlement(victim.workspace);
        let is_victim_over_guarantee = !entitlement
            .covers(victim_workspace_usage, victim.uses_gpus)
            || mutant!("guarantee_preempted");
        let is_entitled_to_resources = if job.workspace == victim.workspace {
            outranks_victim
        } else {
            is_victim_over_guarantee && (outranks_victim || is_within_guarantee)
        };
        self.queues[job.queue].settings.policy().may_preempt && is_entitled_to_resources
    }
}
