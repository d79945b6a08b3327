//! Retry accounting for machines that are removed: neither a scale-in nor the cloud's reclaim of a
//! spot machine uses up a retry.
//!
//! A spot node is usually marked `Lost` before its provider reports the reclaim, and its tasks are
//! queued again by then. So their retry is **provisionally free**. If the machine turns out to have
//! failed instead, the retry is charged afterwards, so that a job that crashes its machines still
//! runs out of retries.

use crate::apply::Context;
use crate::command::Actor;
use crate::detail;
use crate::mutant;
use crate::provision::{CapacityType, DrainPolicy, Machine, MachinePhase, RebootOrRemovalReason};
use crate::retry::{RetryCounts, RetryVerdict, decide};
use crate::state::{CancelRecord, Node, State, TaskStatus};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, MachineId, TaskRange};
use yard_common::state::NodeState;

impl State {
    /// Turns the cause `Drained` into `Cancelled`, and records the cancellation, if one of the
    /// tasks' machines is drained with the policy `Terminate`. Such tasks are first stopped as
    /// `Drained`, since a cancel would not wait for a checkpoint. In all other cases, returns
    /// `cause` unchanged.
    pub(in crate::apply) fn apply_drain_policy_to_cause(
        &mut self,
        allocation: AllocationId,
        job: JobId,
        tasks: TaskRange,
        cause: ExitCause,
    ) -> ExitCause {
        if cause != ExitCause::Drained {
            return cause;
        }
        let terminates_jobs = |machine: &Machine| {
            machine.phase >= MachinePhase::Draining
                && machine.last_drain_policy == Some(DrainPolicy::Terminate)
        };
        let terminating_machine = self
            .machines_of_allocation(allocation)
            .find(|(_, machine, _)| terminates_jobs(machine));
        let Some(reason) = terminating_machine
            .map(|(_, machine, _)| detail::cancel_reason_machine_removed(&machine.name))
        else {
            return cause;
        };
        self.jobs[job].record_cancellation(CancelRecord {
            tasks,
            cancelled_by: Actor::Leader,
            reason,
        });
        ExitCause::Cancelled
    }

    /// Grants tasks a retry that does not count against their retry policy, if their machine was
    /// scaled in or reclaimed. Returns whether it did. If a spot machine was lost for a reason that
    /// is not known yet, the retry is provisionally free, and is recorded on that machine.
    pub(in crate::apply) fn try_grant_free_retry(
        &mut self,
        allocation: AllocationId,
        job: JobId,
        tasks: TaskRange,
        cause: ExitCause,
        retry_counts: RetryCounts,
    ) -> bool {
        let is_planned = matches!(cause, ExitCause::Drained | ExitCause::PlannedEvent);
        let may_be_free = is_planned || cause == ExitCause::NodeLost;
        if self.machines.is_empty() || !may_be_free {
            return false;
        }
        let mut lost_spot_machine = None;
        for (id, machine, node) in self.machines_of_allocation(allocation) {
            let is_spot = machine.capacity_type == CapacityType::Spot;
            let is_lost = node.state == NodeState::Lost;
            let is_reclaimed = machine.reason == Some(RebootOrRemovalReason::Reclaimed)
                || node.cloud_reclaim_at_ms().is_some();
            let was_drained_for_removal = machine.last_drain_policy.is_some();
            let is_retry_free = if cause == ExitCause::Drained {
                was_drained_for_removal
            } else if cause == ExitCause::PlannedEvent {
                // The node was shut down, or is about to be, as after a cloud's notice.
                is_spot || is_reclaimed
            } else {
                is_lost && is_reclaimed
            };
            if is_retry_free {
                return true;
            }
            if is_spot && is_lost && machine.phase < MachinePhase::Deleting {
                lost_spot_machine = lost_spot_machine.or(Some(id));
            }
        }
        // Losses count against the retries for infrastructure faults.
        let has_exceeded_retries = retry_counts.infra > self.jobs[job].compiled.retry.infra;
        let Some(id) = lost_spot_machine.filter(|_| !is_planned && !has_exceeded_retries) else {
            return false;
        };
        self.machines[id].provisionally_free_retries.push((job, tasks));
        true
    }

    /// Resolves the provisionally free retries of a lost machine. With `should_charge`, the machine
    /// was not reclaimed, and each of those tasks is charged a retry. Otherwise the retries stay
    /// free.
    pub(super) fn settle_provisional_retries(
        &mut self,
        context: &mut Context,
        id: MachineId,
        should_charge: bool,
    ) {
        if self.machines[id].provisionally_free_retries.is_empty() {
            return;
        }
        let provisional_retries = std::mem::take(&mut self.machines[id].provisionally_free_retries);
        for (job_id, tasks) in
            provisional_retries.into_iter().filter(|_| should_charge || mutant!("reclaim_charged"))
        {
            for index in tasks.indices() {
                let Some(job) = self.jobs.get(job_id) else { break };
                let status = job.tasks.get(index).copied();
                let Some(status) = status.filter(|status| !status.phase.state().is_terminal())
                else {
                    continue;
                };
                let policy = &job.compiled.retry;
                let retry_counts = match decide(
                    self.feature_level,
                    ExitCause::NodeLost,
                    policy,
                    status.retry_counts,
                ) {
                    RetryVerdict::Retry { counts: retry_counts, .. } => retry_counts,
                    // The task has no retry left, but may already be running again. Record the
                    // excess, so that its next loss fails it.
                    RetryVerdict::Finish(_) => {
                        RetryCounts { infra: policy.infra.saturating_add(1), ..status.retry_counts }
                    }
                };
                let new_status = TaskStatus { retry_counts, ..status };
                self.set_task_status(context, job_id, TaskRange::one(index), new_status);
            }
        }
    }

    /// The machines on which an allocation has assignments, with their nodes.
    fn machines_of_allocation(
        &self,
        allocation_id: AllocationId,
    ) -> impl Iterator<Item = (MachineId, &Machine, &Node)> {
        let assignments = self
            .allocations
            .get(allocation_id)
            .into_iter()
            .flat_map(|allocation| &allocation.assignments);
        assignments.filter_map(|assignment| {
            let node = self.nodes.get(assignment.node)?;
            Some((node.machine?, self.machine_of(node)?, node))
        })
    }
}
