//! A gang that loses a node is not blamed for it, and no queued job takes its resources on the
//! surviving nodes while it waits for its repair. An elastic gang runs for a minimum time before it
//! is restarted to grow.
//!
//! This is part of two properties that the parent module lists: resources are granted correctly
//! (P3), and a machine's fault is never charged to a job (P9).

use super::{ApplyStep, Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{AllocationId, JobId, NodeId, TaskId, TaskRange};
use yard_common::limits::REPAIR_RESERVATION_MS;
use yard_common::state::TaskState;
use yard_common::{Amounts, ExitCause};
use yard_core::agent::ReportKind;
use yard_core::command::{Command, Placement, Plan};
use yard_core::event::Event;
use yard_core::fit::{self, Demand, FreeResources};
use yard_core::state::{State, TaskPhase};

/// A running attempt on several nodes.
#[derive(Debug, Default)]
struct Gang {
    granted_at_ms: u64,
    /// The (node, group) of each assignment whose node has not been lost.
    surviving_assignments: Vec<(NodeId, u8)>,
    /// The nodes that have reported the end of their assignment.
    exited_nodes: BTreeSet<NodeId>,
    /// Whether a node was lost before it reported an end.
    has_lost_running_node: bool,
}

/// A task that has lost a node, and waits for its next attempt.
#[derive(Debug)]
struct PendingRepair {
    /// The (node, group) of each assignment whose node was not lost.
    surviving_assignments: Vec<(NodeId, u8)>,
    /// The log index at which the attempt ended.
    log_index: u64,
    /// The cluster time at which the attempt ended.
    ended_at_ms: u64,
}

/// Tracks the running gangs, and the tasks that wait for a repair.
#[derive(Debug, Default)]
pub struct GangsRepaired {
    gangs: BTreeMap<AllocationId, Gang>,
    pending_repairs: BTreeMap<TaskId, PendingRepair>,
}

impl Invariant for GangsRepaired {
    fn name(&self) -> &'static str {
        "gangs_repaired"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::CommandApplied(step) => {
                self.record_exit_reports(step.command);
                step.result.events.iter().try_for_each(|event| self.observe_event(step, event))
            }
            Observation::Planned { state, round_result, now_ms, .. } => {
                for (task, pending_repair) in &self.pending_repairs {
                    let is_reservation_active = pending_repair.log_index <= state.applied_index.0
                        && *now_ms < pending_repair.ended_at_ms + REPAIR_RESERVATION_MS;
                    if is_reservation_active {
                        check_survivors_are_reserved(
                            state,
                            &round_result.plan,
                            *task,
                            &pending_repair.surviving_assignments,
                        )?;
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

impl GangsRepaired {
    fn record_exit_reports(&mut self, command: &Command) {
        let Command::Report(batch) = command else { return };
        for report in &batch.reports {
            let is_exit_report = matches!(
                report.kind,
                ReportKind::Exited(_) | ReportKind::Recalled(_) | ReportKind::Reaped
            );
            if let Some(gang) =
                self.gangs.get_mut(&report.assignment.allocation).filter(|_| is_exit_report)
            {
                gang.exited_nodes.insert(batch.node);
            }
        }
    }

    fn observe_event(&mut self, step: &ApplyStep<'_>, event: &Event) -> Result<(), String> {
        let now_ms = step.state.now_ms();
        match event {
            Event::AllocationGranted { allocation: id, .. } => {
                let Some(allocation) = step.state.allocations.get(*id) else { return Ok(()) };
                if allocation.assignments.len() > 1 {
                    let surviving_assignments = allocation
                        .assignments
                        .iter()
                        .map(|assignment| (assignment.node, assignment.group_index))
                        .collect();
                    self.gangs.insert(
                        *id,
                        Gang { granted_at_ms: now_ms, surviving_assignments, ..Gang::default() },
                    );
                }
            }
            Event::AssignmentsLost { allocation, node } => {
                if let Some(gang) = self.gangs.get_mut(allocation) {
                    gang.surviving_assignments.retain(|(other, _)| other != node);
                    gang.has_lost_running_node |= !gang.exited_nodes.contains(node);
                }
            }
            Event::TaskStateChanged { job, tasks, state, .. } if *state != TaskState::Queued => {
                self.pending_repairs
                    .retain(|task, _| task.job != *job || !tasks.contains(task.index));
            }
            Event::AttemptEnded { job, tasks, cause, allocation, .. } => {
                let Some(gang) = self.gangs.remove(allocation) else { return Ok(()) };
                let task = TaskId { job: *job, index: tasks.first };
                let sizing = step.state.jobs.get(*job).map(|job| job.compiled.sizing());
                let ran_ms = now_ms - gang.granted_at_ms;
                match cause {
                    ExitCause::Exited(1..) | ExitCause::Signaled(_)
                        if gang.has_lost_running_node =>
                    {
                        return Err(format!("{task} lost a node, and ended as {cause}"));
                    }
                    ExitCause::Resized
                        if sizing.is_some_and(|sizing| ran_ms < sizing.regrow_after_ms) =>
                    {
                        return Err(format!("{task} was restarted to grow after only {ran_ms} ms"));
                    }
                    ExitCause::NodeLost => {
                        let repair = PendingRepair {
                            surviving_assignments: gang.surviving_assignments,
                            log_index: step.log_index,
                            ended_at_ms: now_ms,
                        };
                        self.pending_repairs.insert(task, repair);
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Checks a plan against a task that waits for its repair. Unless the plan starts the task, only
/// other repairs and preempting jobs may take the resources that the task needs on its surviving
/// nodes. A task that may be blocked by its queue, its array's throttle or a quota is exempt. So is
/// a node that no longer suits the task, has a drain time, or is contested (see `is_contested`).
fn check_survivors_are_reserved(
    state: &State,
    plan: &Plan,
    task: TaskId,
    surviving_assignments: &[(NodeId, u8)],
) -> Result<(), String> {
    let Some(job) = state.jobs.get(task.job) else { return Ok(()) };
    let shape = &job.compiled.shape;
    let queue = &state.queues[job.queue].settings;
    let quota_keys = State::quota_subjects(job).applicable_quotas();
    let may_be_blocked = !queue.starts_tasks
        || job.tasks.get(task.index).is_none_or(|status| status.phase != TaskPhase::Queued)
        || job.compiled.array.as_ref().is_some_and(|array| array.running_max.is_some())
        || quota_keys.iter().any(|(_, scope, _)| state.quota_table.quota(*scope).is_some());
    let is_own_placement = |placement: &Placement| {
        placement.job == task.job && placement.tasks == [TaskRange::one(task.index)]
    };
    if may_be_blocked || plan.placements.iter().any(is_own_placement) {
        return Ok(());
    }
    let is_reserved = |(id, group_index): &&(NodeId, u8)| {
        state.nodes.get(*id).is_some_and(|node| {
            let group = &shape.groups[usize::from(*group_index)];
            let demand = Demand::for_group(shape, group, &state.pools[node.pool]);
            let any_gpu_model = None;
            let fit_result = fit::check_selector(shape, &queue.pools, node)
                .and(fit::check_fits_when_empty(&demand, any_gpu_model, node));
            fit_result.is_ok() && node.drain_at_ms().is_none() && !is_contested(state, task, *id)
        })
    };
    // Jobs for which a preemption is in progress are placed before the repairs.
    let may_go_first = |placement: &Placement| {
        state.repairs.contains(&TaskId { job: placement.job, index: placement.tasks[0].first })
            || state.preemptions_for(placement.job).next().is_some()
    };
    for (id, group_index) in surviving_assignments.iter().filter(is_reserved) {
        let node = &state.nodes[*id];
        let demand_of = |job: JobId, group_index: u8| {
            let shape = &state.jobs[job].compiled.shape;
            Demand::for_group(
                shape,
                &shape.groups[usize::from(group_index)],
                &state.pools[node.pool],
            )
        };
        let own_demand = demand_of(task.job, *group_index);
        let mut free = FreeResources::current(node);
        let parts_per_gpu = own_demand.gpus.parts().clamp(1, WHOLE_GPU_PARTS.into());
        let has_capacity = |free: &FreeResources| {
            // Free parts of different GPUs do not add up.
            let gpus = node.inventory.devices.iter().zip(free.gpu_parts.iter());
            let usable_gpus = gpus.filter(|(gpu, free_parts)| {
                own_demand.gpus.accepts(gpu) && u64::from(**free_parts) >= parts_per_gpu
            });
            free.remaining_after(&own_demand.amounts_on(node), own_demand.is_exclusive).is_ok()
                && usable_gpus.count() as u64 * parts_per_gpu >= own_demand.gpus.parts()
        };
        // Also subtracts the placement from `free`, so the placements must be passed in order.
        let takes_reserved_capacity = |placement: &&Placement| {
            let had_capacity = has_capacity(&free);
            for assignment in
                placement.assignments.iter().filter(|assignment| assignment.node == *id)
            {
                free.subtract(
                    &demand_of(placement.job, assignment.group_index).amounts_on(node),
                    &assignment.gpus,
                );
            }
            had_capacity && !has_capacity(&free) && !may_go_first(placement)
        };
        if let Some(placement) = plan.placements.iter().find(takes_reserved_capacity) {
            return Err(format!(
                "job {} gets node {id}, which is reserved for {task}",
                placement.job
            ));
        }
    }
    Ok(())
}

/// Whether another repair or a preempting task also needs a surviving node of `task`, and the
/// node's free resources do not suffice for all of them. Only the first of these tasks then gets a
/// hold there. The others cannot use the node, so its remaining resources are not reserved.
fn is_contested(state: &State, task: TaskId, id: NodeId) -> bool {
    // The job and the group of each assignment that waits for the node.
    let mut claims: Vec<(JobId, u8)> = Vec::new();
    let mut has_other_claim = false;
    for (repaired_task, repair) in state.repairs.iter() {
        let resizable_group = state.jobs[repaired_task.job].compiled.sizing().group_index;
        let survivors = repair.surviving_nodes(resizable_group);
        for (_, group_index) in survivors.filter(|(survivor, _)| *survivor == id) {
            has_other_claim |= *repaired_task != task;
            claims.push((repaired_task.job, group_index));
        }
    }
    for (_, preemption) in state.sharing.preemptions.iter() {
        for assignment in preemption.assignments.iter().filter(|assignment| assignment.node == id) {
            has_other_claim = true;
            claims.push((preemption.job, assignment.group_index));
        }
    }
    let node = &state.nodes[id];
    let mut amounts = Amounts::default();
    let mut gpu_parts = 0;
    for (job, group_index) in claims {
        let shape = &state.jobs[job].compiled.shape;
        let group = &shape.groups[usize::from(group_index)];
        let demand = Demand::for_group(shape, group, &state.pools[node.pool]);
        amounts = amounts.saturating_add(&demand.amounts_on(node));
        gpu_parts += demand.gpus.parts();
    }
    let free = FreeResources::current(node);
    let free_gpu_parts: u64 = free.gpu_parts.iter().map(|parts| u64::from(*parts)).sum();
    has_other_claim && !(amounts.fits_in(&free.amounts) && gpu_parts <= free_gpu_parts)
}
