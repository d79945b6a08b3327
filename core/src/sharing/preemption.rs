//! Preemption rules. The scheduler chooses victims by them, and apply checks them again.

use crate::command::ShareChoice;
use crate::mutant;
use crate::state::{Allocation, Holding, Job, State};
use minicbor::{Decode, Encode};
use yard_common::id::{AllocationId, JobId, QueueId, TaskIndex, WorkspaceId};

/// Resources that are being freed for one task of a job.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Preemption {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The revision of the job that the shares were chosen for.
    #[n(1)]
    pub revision: u32,
    /// Where the task will run.
    #[n(2)]
    pub shares: Vec<ShareChoice>,
    /// The attempts that are stopped; at least one.
    #[n(3)]
    pub victims: Vec<AllocationId>,
    /// When the hold expires, in `cluster_ms`; none while a victim is still stopping.
    #[n(4)]
    pub until_ms: Option<u64>,
}

/// The last time that a policy stopped an attempt of a job.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Eviction {
    /// The task.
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
    /// Its own priority.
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
    /// When its current task started, or else when it was granted, in `cluster_ms`.
    #[must_use]
    pub fn started_ms(&self) -> u64 {
        self.limit_from_ms.unwrap_or(self.granted_ms)
    }

    /// Since when its work is unsaved, and would be lost by a stop, in `cluster_ms`.
    #[must_use]
    pub fn unsaved_since_ms(&self) -> u64 {
        self.checkpoint_ms.unwrap_or(self.started_ms())
    }
}

impl State {
    /// Whether a job accepts preemption, itself or by its queue's default.
    #[must_use]
    pub fn is_preemptible(&self, job: &Job) -> bool {
        job.plan.preemptible.unwrap_or(self.queues[job.queue].set.preemptible)
            || mutant!("anything_preemptible")
    }

    /// From when an attempt may be preempted, in `cluster_ms`; none: never.
    #[must_use]
    pub fn preemptible_from_ms(&self, allocation: &Allocation) -> Option<u64> {
        let job = &self.jobs[allocation.job];
        let min_run_ms = self.queues[job.queue].set.policy().min_run_ms;
        let min_run_ms = if mutant!("min_run_ignored") { 0 } else { min_run_ms };
        let is_candidate = allocation.cause.is_none() && self.is_preemptible(job);
        is_candidate.then(|| allocation.started_ms().saturating_add(min_run_ms))
    }

    /// Whether `job` may take the resources of the preemptible job `victim`. `is_guaranteed` says
    /// whether `job` fits its workspace's guarantee. `victims_total` is the total that the victim's
    /// workspace is running.
    #[must_use]
    pub fn may_preempt(
        &self,
        job: Standing,
        is_guaranteed: bool,
        victim: Standing,
        victims_total: &Holding,
    ) -> bool {
        let precedence = |job: Standing| (self.queues[job.queue].set.priority, job.priority);
        let outranks = precedence(job) > precedence(victim) || mutant!("preempts_any_priority");
        let entitlement = self.sharing.entitlement(victim.workspace);
        let is_borrowed =
            !entitlement.covers(victims_total, victim.uses_gpus) || mutant!("guarantee_preempted");
        self.queues[job.queue].set.policy().preempts
            && if job.workspace == victim.workspace {
                outranks
            } else {
                is_borrowed && (outranks || is_guaranteed)
            }
    }
}
