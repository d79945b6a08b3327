//! Preemption rules. The scheduler chooses victims by them, and apply checks them again.

use crate::command::ShareChoice;
use crate::mutant;
use crate::state::{Allocation, Holding, Job, State};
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
    pub shares: Vec<ShareChoice>,
    /// The attempts that are stopped; at least one.
    #[n(3)]
    pub victims: Vec<AllocationId>,
    /// When the hold on the freed resources expires, in cluster time; `None` while a victim is
    /// still stopping.
    #[n(4)]
    pub until_ms: Option<u64>,
}

/// The record of the latest attempt of a job that was stopped for another job or a reservation.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Eviction {
    /// The task of that attempt.
    #[n(0)]
    pub task: TaskIndex,
    /// The job or reservation that the attempt was stopped for.
    #[n(1)]
    pub by: Evictor,
}

/// The job or reservation that an attempt was stopped for.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Evictor {
    /// Another job.
    #[n(0)]
    Job(#[n(0)] JobId),
    /// The reservation with this name.
    #[n(1)]
    Reservation(#[n(0)] Box<str>),
}

/// The properties of a job that preemption rules depend on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Standing {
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
    pub fn standing(&self) -> Standing {
        let priority = self.plan.priority;
        let uses_gpus = self.plan.shape.uses_gpus();
        Standing { queue: self.queue, workspace: self.workspace, priority, uses_gpus }
    }
}

impl Allocation {
    /// When the current task started, or else when the allocation was granted, in cluster time.
    #[must_use]
    pub fn started_ms(&self) -> u64 {
        self.limit_from_ms.unwrap_or(self.granted_ms)
    }

    /// The cluster time since which a stop would lose the task's work: that of its last checkpoint,
    /// or else of its start.
    #[must_use]
    pub fn unsaved_since_ms(&self) -> u64 {
        self.checkpoint_ms.unwrap_or(self.started_ms())
    }
}

impl State {
    /// Whether a job may be preempted, by its own setting or else by its queue's default.
    #[must_use]
    pub fn is_preemptible(&self, job: &Job) -> bool {
        job.plan.preemptible.unwrap_or(self.queues[job.queue].set.preemptible)
            || mutant!("anything_preemptible")
    }

    /// The cluster time from which an attempt may be preempted; `None` means never.
    #[must_use]
    pub fn preemptible_from_ms(&self, allocation: &Allocation) -> Option<u64> {
        let job = &self.jobs[allocation.job];
        let min_run_ms = self.queues[job.queue].set.policy().min_run_ms;
        let min_run_ms = if mutant!("min_run_ignored") { 0 } else { min_run_ms };
        let is_candidate = allocation.cause.is_none() && self.is_preemptible(job);
        is_candidate.then(|| allocation.started_ms().saturating_add(min_run_ms))
    }

    /// Whether `job` may take the resources of the preemptible job `victim`. `is_guaranteed` says
    /// whether `job` fits within its workspace's guarantee. `victim_workspace_usage` is the total
    /// of all running jobs of the victim's workspace.
    #[must_use]
    pub fn may_preempt(
        &self,
        job: Standing,
        is_guaranteed: bool,
        victim: Standing,
        victim_workspace_usage: &Holding,
    ) -> bool {
        let precedence =
            |profile: Standing| (self.queues[profile.queue].set.priority, profile.priority);
        let outranks = precedence(job) > precedence(victim) || mutant!("preempts_any_priority");
        let entitlement = self.sharing.entitlement(victim.workspace);
        let is_victim_over_guarantee = !entitlement
            .covers(victim_workspace_usage, victim.uses_gpus)
            || mutant!("guarantee_preempted");
        self.queues[job.queue].set.policy().preempts
            && if job.workspace == victim.workspace {
                outranks
            } else {
                is_victim_over_guarantee && (outranks || is_guaranteed)
            }
    }
}
