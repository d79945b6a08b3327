//! A task is retried while it has retries remaining (its "budget") for the kind of its last fault,
//! user or infrastructure, and fails only when it has none. The faults are counted from the ends of
//! the task's attempts. Part of property P9 (see the parent module).
//!
//! A fault is *excusable* if the cluster need not charge it to the budget. A *growth fault* is
//! excusable: it is a user fault that begins on a new node, in the first attempt after an elastic
//! gang has grown. A node counts as new if it runs a group that it did not run before, or if it
//! lost its assignment while the gang was stopping. With `auto_resume`, more faults are excusable;
//! the module `resumes` limits their number.

mod resumes;

use super::{ApplyStep, Invariant, Observation};
use crate::ground_truth::GroundTruth;
use resumes::ResumeHistory;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::{AllocationId, AttemptNumber, TaskId};
use yard_common::state::TaskState;
use yard_core::agent::ReportKind;
use yard_core::command::Command;
use yard_core::event::Event;

/// How the attempts of one task have ended.
#[derive(Debug, Default)]
struct TaskHistory {
    user_fault_count: u32,
    /// How many of the user faults were growth faults.
    growth_fault_count: u32,
    infra_fault_count: u32,
    last_fault: Option<Fault>,
    /// The allocation of the last attempt, if that was stopped so that the gang could grow.
    allocation_before_growth: Option<AllocationId>,
    /// The faults that `auto_resume` may excuse. None are recorded for a job without it.
    resumes: ResumeHistory,
}

/// Tracks the history of each task.
#[derive(Debug, Default)]
pub struct RetriesWithinBudget {
    histories: BTreeMap<TaskId, TaskHistory>,
    /// For each allocation, the simulated machine that first reported a failure of it. A machine's
    /// index equals the id of its node.
    first_failed_machines: BTreeMap<AllocationId, usize>,
    /// The allocation and the machine of each assignment that was lost.
    lost_assignments: BTreeSet<(AllocationId, usize)>,
    /// The allocations from which a checkpoint was reported.
    checkpointed_allocations: BTreeSet<AllocationId>,
}

impl Invariant for RetriesWithinBudget {
    fn name(&self) -> &'static str {
        "retries_within_budget"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(step) = observation else { return Ok(()) };
        self.record_reports(step);
        if let (Command::Watchdog(command), Ok(_)) = (step.command, &step.result.reply) {
            let task = TaskId { job: command.job, index: command.task };
            self.histories.entry(task).or_default().resumes.record_conclusion(command);
        }
        for event in &step.result.events {
            match event {
                Event::AttemptEnded { job, tasks, attempt, cause, allocation } => {
                    let auto_resumes =
                        step.state.jobs.get(*job).is_some_and(|job| job.compiled.auto_resumes());
                    for index in tasks.indices() {
                        let task = TaskId { job: *job, index };
                        if auto_resumes {
                            self.record_resumable_end(task, *attempt, *allocation, *cause);
                        }
                        self.record_attempt_end(task, *allocation, *cause, truth);
                    }
                }
                Event::TaskStateChanged { job, tasks, state, .. } => {
                    for index in tasks.indices() {
                        self.check_task_state(step, TaskId { job: *job, index }, *state)?;
                    }
                }
                Event::AssignmentsLost { allocation, node } => {
                    self.lost_assignments.insert((*allocation, node.0 as usize));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

impl RetriesWithinBudget {
    fn record_reports(&mut self, step: &ApplyStep<'_>) {
        let (Command::Report(batch), Ok(_)) = (step.command, &step.result.reply) else { return };
        for report in &batch.reports {
            if matches!(report.kind, ReportKind::Checkpoint(_)) {
                self.checkpointed_allocations.insert(report.assignment.allocation);
            }
            if let ReportKind::Exited(exits) = &report.kind
                && exits.iter().any(|exit| !exit.cause.is_success())
            {
                let machine_index = batch.node.0 as usize;
                self.first_failed_machines
                    .entry(report.assignment.allocation)
                    .or_insert(machine_index);
            }
        }
    }

    /// Records the end of an attempt of a job with `auto_resume`, before its fault is counted.
    fn record_resumable_end(
        &mut self,
        task: TaskId,
        attempt: AttemptNumber,
        allocation: AllocationId,
        cause: ExitCause,
    ) {
        let history = self.histories.entry(task).or_default();
        if self.checkpointed_allocations.contains(&allocation) {
            // A saved checkpoint excuses all infrastructure faults so far.
            history.resumes.record_checkpointed_attempt(history.infra_fault_count);
        }
        if cause.fault() == Fault::User {
            history.resumes.record_user_fault(attempt, cause);
        }
    }

    fn record_attempt_end(
        &mut self,
        task: TaskId,
        allocation: AllocationId,
        cause: ExitCause,
        truth: &GroundTruth,
    ) {
        let history = self.histories.entry(task).or_default();
        let failed_on_new_node =
            history.allocation_before_growth.take().is_some_and(|old_allocation| {
                let machine_index = self.first_failed_machines.get(&allocation);
                machine_index.is_some_and(|machine_index| {
                    has_new_assignment(truth, *machine_index, old_allocation, allocation)
                        || self.lost_assignments.contains(&(old_allocation, *machine_index))
                })
            });
        match cause.fault() {
            Fault::User => {
                history.user_fault_count += 1;
                history.growth_fault_count += u32::from(failed_on_new_node);
            }
            Fault::Infra => history.infra_fault_count += 1,
            Fault::None | Fault::Reclaim | Fault::Request => {}
        }
        history.last_fault = Some(cause.fault());
        if cause == ExitCause::Resized {
            history.allocation_before_growth = Some(allocation);
        }
    }

    /// Checks a task's new state against the retry budget for the kind of its last fault.
    fn check_task_state(
        &mut self,
        step: &ApplyStep<'_>,
        task: TaskId,
        state: TaskState,
    ) -> Result<(), String> {
        let Some(job) = step.state.jobs.get(task.job) else { return Ok(()) };
        let Some(history) = self.histories.get_mut(&task) else { return Ok(()) };
        history.resumes.record_task_state(state);
        let TaskHistory {
            user_fault_count, growth_fault_count, infra_fault_count, last_fault, ..
        } = *history;
        let (fault_count, excusable_count, budget) = match last_fault {
            Some(Fault::User) => {
                let excusable_count = growth_fault_count + history.resumes.excusable_user_count();
                (user_fault_count, excusable_count, job.compiled.retry.user)
            }
            Some(Fault::Infra) => {
                (infra_fault_count, history.resumes.excusable_infra_count, job.compiled.retry.infra)
            }
            Some(Fault::None | Fault::Reclaim | Fault::Request) | None => return Ok(()),
        };
        let is_retried = matches!(state, TaskState::Queued | TaskState::Backoff);
        let last_cause = job.tasks.get(task.index).and_then(|status| status.cause);
        // Ignore the failures of jobs with dependencies: a failed dependency also fails a task that
        // has retries remaining.
        let has_failed = state == TaskState::Failed
            && last_cause.map(ExitCause::fault) == last_fault
            && job.compiled.dependencies.job_ids().next().is_none();
        let budget = u32::from(budget);
        if (is_retried && fault_count > budget + excusable_count)
            || (has_failed && fault_count <= budget)
        {
            return Err(format!(
                "{task} is {state} after {user_fault_count} user faults and {infra_fault_count} \
                 infrastructure faults; {excusable_count} of the last fault's kind are excusable"
            ));
        }
        Ok(())
    }
}

/// Whether a machine has an assignment of `new_allocation` in a group in which it had none of
/// `old_allocation`. A group can grow onto a node that already runs another group of the gang.
fn has_new_assignment(
    truth: &GroundTruth,
    machine_index: usize,
    old_allocation: AllocationId,
    new_allocation: AllocationId,
) -> bool {
    // Every assignment has an entry in this map, even one without GPUs.
    let has_assignment =
        |allocation, group| truth.gpu_grants.contains_key(&(allocation, group, machine_index));
    (0..=u8::MAX).any(|group| {
        has_assignment(new_allocation, group) && !has_assignment(old_allocation, group)
    })
}
