//! A gang that loses a machine is not blamed for it, and no job of a queue gets its shares of the
//! other nodes while it waits; an elastic one runs for a while before it ends to grow (P3, P9).

use super::{Invariant, Seen, Step};
use crate::ground_truth::GroundTruth;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::gpu::GPU_PARTS;
use yard_common::id::{AllocationId, JobId, NodeId, TaskId, TaskRange};
use yard_common::limits::REPAIR_HOLD_MS;
use yard_common::state::TaskState;
use yard_core::agent::ReportKind;
use yard_core::command::{Command, Placement, Plan};
use yard_core::event::Event;
use yard_core::fit::{self, Demand, FreeResources};
use yard_core::state::{Phase, State};

/// An attempt on several machines.
#[derive(Debug, Default)]
struct Gang {
    granted_ms: u64,
    /// Its machines with their groups, but for those that were lost.
    left: Vec<(NodeId, u8)>,
    /// Machines that told of an end.
    told: BTreeSet<NodeId>,
    /// Whether one was lost that had not.
    lost_unheard: bool,
}

/// What a task has left, since which entry and which time.
type Left = (Vec<(NodeId, u8)>, u64, u64);

/// Gangs that run, and tasks that wait after a loss.
#[derive(Debug, Default)]
pub struct GangsRepaired {
    gangs: BTreeMap<AllocationId, Gang>,
    waiting: BTreeMap<TaskId, Left>,
}

impl Invariant for GangsRepaired {
    fn name(&self) -> &'static str {
        "gangs_repaired"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        match seen {
            Seen::Applied(step) => {
                self.note_reports(step.command);
                step.applied.events.iter().try_for_each(|fact| self.note(step, fact))
            }
            Seen::Planned { state, planned, now_ms, .. } => {
                let is_due = |(_, (_, index, at_ms)): &(&TaskId, &Left)| {
                    *index <= state.applied.0 && *now_ms < at_ms + REPAIR_HOLD_MS
                };
                let mut waiting = self.waiting.iter().filter(is_due);
                waiting.try_for_each(|(task, (left, ..))| check(state, &planned.plan, *task, left))
            }
            _ => Ok(()),
        }
    }
}

impl GangsRepaired {
    fn note_reports(&mut self, command: &Command) {
        let Command::Report(report) = command else { return };
        for one in &report.reports {
            let is_end = matches!(
                one.what,
                ReportKind::Exited(_) | ReportKind::Recalled(_) | ReportKind::Reaped
            );
            if let Some(gang) = self.gangs.get_mut(&one.assignment.allocation).filter(|_| is_end) {
                gang.told.insert(report.node);
            }
        }
    }

    fn note(&mut self, step: &Step<'_>, fact: &Event) -> Result<(), String> {
        let now_ms = step.state.now_ms();
        match fact {
            Event::Granted { allocation: id, .. } => {
                let Some(held) = step.state.allocations.get(*id) else { return Ok(()) };
                if held.shares.len() > 1 {
                    let left = held.shares.iter().map(|share| (share.node, share.group)).collect();
                    self.gangs.insert(*id, Gang { granted_ms: now_ms, left, ..Gang::default() });
                }
            }
            Event::ShareLost { allocation, node } => {
                if let Some(gang) = self.gangs.get_mut(allocation) {
                    gang.left.retain(|(other, _)| other != node);
                    gang.lost_unheard |= !gang.told.contains(node);
                }
            }
            Event::Tasks { job, tasks, state, .. } if *state != TaskState::Queued => {
                self.waiting.retain(|task, _| task.job != *job || !tasks.contains(task.index));
            }
            Event::AttemptEnded { job, tasks, cause, allocation, .. } => {
                let Some(gang) = self.gangs.remove(allocation) else { return Ok(()) };
                let task = TaskId { job: *job, index: tasks.first };
                let sizing = step.state.jobs.get(*job).map(|job| job.plan.sizing());
                let ran_ms = now_ms - gang.granted_ms;
                match cause {
                    ExitCause::Exited(1..) | ExitCause::Signaled(_) if gang.lost_unheard => {
                        return Err(format!("{task} lost a machine, and ended as {cause}"));
                    }
                    ExitCause::Resized if sizing.is_some_and(|it| ran_ms < it.regrow_after_ms) => {
                        return Err(format!("{task} ended to grow after {ran_ms} ms"));
                    }
                    ExitCause::NodeLost => {
                        self.waiting.insert(task, (gang.left, step.index, now_ms));
                    }
                    _ => {}
                }
            }
            _ => {}
        }
        Ok(())
    }
}

/// Checks that a plan starts a task, or gives what it has left to nobody but other repairs.
fn check(state: &State, plan: &Plan, task: TaskId, left: &[(NodeId, u8)]) -> Result<(), String> {
    let Some(job) = state.jobs.get(task.job) else { return Ok(()) };
    let shape = &job.plan.shape;
    let queue = &state.queues[job.queue].set;
    let keys = State::payers(job).keys();
    let is_kept_back = !queue.starts
        || job.tasks.get(task.index).is_none_or(|status| status.phase != Phase::Queued)
        || job.plan.array.as_ref().is_some_and(|array| array.running_max.is_some())
        || keys.iter().any(|(_, scope, _)| state.holdings.limit(*scope).is_some());
    let is_its = |one: &Placement| one.job == task.job && one.tasks == [TaskRange::one(task.index)];
    if is_kept_back || plan.placements.iter().any(is_its) {
        return Ok(());
    }
    let is_of_use = |(id, group): &&(NodeId, u8)| {
        state.nodes.get(*id).is_some_and(|node| {
            let group = &shape.groups[usize::from(*group)];
            let demand = Demand::of(shape, group, &state.pools[node.pool]);
            let suits = fit::allowed(shape, &queue.pools, node).and(fit::ever(&demand, None, node));
            suits.is_ok() && node.drain_ms().is_none()
        })
    };
    let is_repair = |one: &Placement| {
        state.repairs.contains(&TaskId { job: one.job, index: one.tasks[0].first })
    };
    for (id, group) in left.iter().filter(is_of_use) {
        let node = &state.nodes[*id];
        let demand = |job: JobId, group: u8| {
            let shape = &state.jobs[job].plan.shape;
            Demand::of(shape, &shape.groups[usize::from(group)], &state.pools[node.pool])
        };
        let own = demand(task.job, *group);
        let mut room = FreeResources::of(node);
        let per_gpu = own.gpus.parts().clamp(1, GPU_PARTS.into());
        let has_room = |room: &FreeResources| {
            // Free parts of different GPUs do not add up.
            let gpus = node.facts.devices.iter().zip(room.parts.iter());
            let usable =
                gpus.filter(|(gpu, free)| own.gpus.accepts(gpu) && u64::from(**free) >= per_gpu);
            room.left(&own.amounts_on(node), own.exclusive).is_ok()
                && usable.count() as u64 * per_gpu >= own.gpus.parts()
        };
        let takes_its_share = |other: &&Placement| {
            let had_room = has_room(&room);
            for share in other.shares.iter().filter(|share| share.node == *id) {
                room.subtract(&demand(other.job, share.group).amounts_on(node), &share.gpus);
            }
            had_room && !has_room(&room) && !is_repair(other)
        };
        if let Some(other) = plan.placements.iter().find(takes_its_share) {
            return Err(format!("job {} gets node {id}, which {task} has left", other.job));
        }
    }
    Ok(())
}
