//! The pending reason that `explain` gives for a task matches the state. For example, a task waits
//! for resources only if the nodes are really full, is unsatisfiable only if no nodes could ever
//! run it, and is said to start only if the plan places it.
//!
//! The expected reason is computed in a slow, obvious way, without the scheduler. Where that would
//! require trying many placements, the given reason only has to be plausible. Part of property P3
//! (see the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::PendingReason as Reason;
use yard_common::id::{JobId, NodeId, TaskId, TaskIndex};
use yard_common::state::{NodeState, TaskState};
use yard_core::command::{AssignmentChoice, Placement, Plan};
use yard_core::job::TaskShape;
use yard_core::sharing::QueuePosition;
use yard_core::state::{Job, State, TaskPhase};
use yard_scheduler::{Cache, Outlook, RoundResult, SchedulerInputs, WorkBudget, explain, plan};

mod limits;
mod nodes;

/// Only one in this many periodic checks is sampled, because an explanation costs as much as
/// several plans.
const PERIODIC_CHECK_SAMPLING_INTERVAL: u64 = 40;
/// Only one in this many plans is sampled, for the same reason.
const PLAN_SAMPLING_INTERVAL: u64 = 400;

/// Samples periodic checks and plans, and verifies the explanations of up to two tasks in each.
#[derive(Debug, Default)]
pub struct PendingReasonMatches {
    periodic_check_count: u64,
    plan_count: u64,
    /// Rotates through the tasks of unfinished jobs, to choose the next one to check.
    task_cursor: usize,
}

impl Invariant for PendingReasonMatches {
    fn name(&self) -> &'static str {
        "pending_reason_matches"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Observation::PeriodicCheck { state, .. } => {
                self.periodic_check_count += 1;
                if self.periodic_check_count % PERIODIC_CHECK_SAMPLING_INTERVAL == 1 {
                    let now_ms = state.now_ms();
                    let scheduler_inputs = SchedulerInputs::default();
                    let cache = &mut Cache::default();
                    let round_result =
                        plan(cache, state, now_ms, &scheduler_inputs, WorkBudget::UNLIMITED);
                    return self.check_sampled_tasks(
                        state,
                        now_ms,
                        &scheduler_inputs,
                        &round_result,
                    );
                }
            }
            Observation::Planned { state, round_result, now_ms, scheduler_inputs } => {
                self.plan_count += 1;
                if self.plan_count % PLAN_SAMPLING_INTERVAL == 1 {
                    return self.check_sampled_tasks(
                        state,
                        *now_ms,
                        scheduler_inputs,
                        round_result,
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl PendingReasonMatches {
    /// Checks the explanations of the first task in line, and of one other task.
    fn check_sampled_tasks(
        &mut self,
        state: &State,
        now_ms: u64,
        scheduler_inputs: &SchedulerInputs,
        round_result: &RoundResult,
    ) -> Result<(), String> {
        if !round_result.is_complete {
            return Ok(());
        }
        let plan = &round_result.plan;
        let unfinished_jobs = || state.jobs.iter().filter(|(_, job)| job.finished_at.is_none());
        let first_and_last_task_of_each_range =
            |(id, job): (JobId, &Job)| -> Vec<(JobId, TaskIndex)> {
                let ranges = job.tasks.iter();
                ranges.flat_map(|(range, _)| [(id, range.first), (id, range.end() - 1)]).collect()
            };
        let mut candidates: Vec<_> =
            unfinished_jobs().flat_map(first_and_last_task_of_each_range).collect();
        candidates.dedup();
        let has_queued_tasks =
            |(_, job): &(JobId, &Job)| job.tasks.counts().in_state(TaskState::Queued) > 0;
        let first_job =
            unfinished_jobs().filter(has_queued_tasks).min_by_key(|(id, _)| precedence(state, *id));
        let first_task = first_job.and_then(|(id, job)| {
            let (range, _) = job.tasks.queued().next()?;
            Some((id, range.first))
        });
        // The step of 7 is coprime to most small candidate counts, so that each candidate is chosen
        // in turn.
        self.task_cursor += 7;
        let other_task = candidates.get(self.task_cursor % candidates.len().max(1)).copied();
        let sampled_tasks: BTreeSet<_> = first_task.into_iter().chain(other_task).collect();
        for (job, task) in sampled_tasks {
            let explanation = explain(state, now_ms, scheduler_inputs, job, task);
            let explanation =
                explanation.ok_or_else(|| format!("{job}[{task}] has no explanation"))?;
            let shape = required_task_shape(state, plan, TaskId { job, index: task });
            let oracle = Oracle { state, now_ms, plan, required_shape: shape };
            oracle.check_outlook(job, task, explanation.outlook).map_err(|contradiction| {
                format!(
                    "{job}[{task}] is explained as {:?}, but {contradiction}",
                    explanation.outlook
                )
            })?;
        }
        Ok(())
    }
}

/// Computes the expected explanation of one task, from a state and the plan for that state.
struct Oracle<'a> {
    state: &'a State,
    now_ms: u64,
    plan: &'a Plan,
    /// The nodes and resources that the explained task waits for.
    required_shape: TaskShape,
}

fn expect_outlook(actual: Outlook, expected: Outlook) -> Result<(), String> {
    if actual == expected { Ok(()) } else { Err(format!("the state implies {expected:?}")) }
}

impl Oracle<'_> {
    fn placements(&self, id: JobId) -> impl Iterator<Item = &Placement> {
        self.plan.placements.iter().filter(move |placement| placement.job == id)
    }

    /// Checks the outlook that `explain` has claimed for a task: whether it starts, or why it
    /// waits.
    fn check_outlook(&self, id: JobId, task: TaskIndex, claimed: Outlook) -> Result<(), String> {
        let job = &self.state.jobs[id];
        let phase = job.tasks.get(task).map_or(TaskPhase::Blocked, |status| status.phase);
        if !phase.state().is_pending() {
            return expect_outlook(claimed, Outlook::NotPending);
        }
        if let Some(direct_reason) = self.direct_pending_reason(job, task, phase) {
            return expect_outlook(claimed, Outlook::Waits(direct_reason));
        }
        if job.is_blocked_by_search(task) {
            return expect_outlook(claimed, Outlook::Waits(Reason::ArrayThrottle));
        }
        if phase != TaskPhase::Queued {
            return Err("it is neither blocked nor queued".into());
        }
        let places_task =
            |placement: &Placement| placement.tasks.iter().any(|range| range.contains(task));
        if self.placements(id).any(places_task) {
            return expect_outlook(claimed, Outlook::StartsNextRound);
        }
        let Outlook::Waits(reason) = claimed else { return Err("it is not in the plan".into()) };
        let allocation_count =
            self.state.allocations.iter().filter(|(_, allocation)| allocation.job == id).count();
        let running_max = job.compiled.array.as_ref().and_then(|array| array.running_max);
        // Repairs come first, and count against the throttle even while they wait.
        let repairs: Vec<_> = self.state.repairs_of(id).map(|(index, _)| index).collect();
        let placed_tasks = self.placements(id).map(|placement| placement.tasks[0].first);
        let (placed_repairs, placed_non_repairs): (Vec<_>, Vec<_>) =
            placed_tasks.partition(|index| repairs.contains(index));
        let is_repair = repairs.contains(&task);
        let ahead_count = if is_repair {
            placed_repairs.iter().filter(|index| **index < task).count()
        } else {
            placed_non_repairs.len() + repairs.len()
        };
        if running_max.is_some_and(|max| allocation_count + ahead_count >= max as usize) {
            return expect_outlook(claimed, Outlook::Waits(Reason::ArrayThrottle));
        }
        match reason {
            Reason::QueueLimit | Reason::OwnerLimit | Reason::WorkspaceLimit => {
                self.check_limit_reason(job, reason)
            }
            // If a quota blocks the job everywhere, the reason must name that quota. Repairs are
            // exempt, since they need fewer resources than the job's first attempt did.
            _ if !is_repair && self.would_exceed_limit_in_every_pool(job) => {
                Err("a quota blocks it".into())
            }
            Reason::Unsatisfiable
            | Reason::NodesInDoubt
            | Reason::PlannedDrain
            | Reason::Resources
            | Reason::Priority => self.check_node_reason(id, task, reason),
            Reason::Held
            | Reason::Suspended
            | Reason::Dependency
            | Reason::NotBefore
            | Reason::Backoff
            | Reason::QueueClosed
            | Reason::ArrayThrottle => Err("the state shows no such cause".into()),
        }
    }

    /// The reason that keeps a task out of its queue, or keeps the queue from starting it. If
    /// several apply, users see the first one that is tested here.
    fn direct_pending_reason(
        &self,
        job: &Job,
        task: TaskIndex,
        phase: TaskPhase,
    ) -> Option<Reason> {
        let blockers = &job.blockers;
        if blockers.hold_reason.is_some() {
            Some(Reason::Held)
        } else if blockers.suspend_reason.is_some() {
            Some(Reason::Suspended)
        } else if blockers.unfinished_dependency_count > 0
            || self.has_unfinished_dependency(job, task)
        {
            Some(Reason::Dependency)
        } else if blockers.earliest_start_at_ms > 0 {
            Some(Reason::NotBefore)
        } else if let TaskPhase::Backoff(_) = phase {
            Some(Reason::Backoff)
        } else if !self.state.queues[job.queue].settings.starts_tasks {
            Some(Reason::QueueClosed)
        } else {
            None
        }
    }

    /// Whether a task depends on an unfinished job, or on the unfinished task of the same index in
    /// another array.
    fn has_unfinished_dependency(&self, job: &Job, task: TaskIndex) -> bool {
        let jobs = &self.state.jobs;
        let is_job_unfinished =
            |id: JobId| jobs.get(id).is_some_and(|other| !other.state.is_terminal());
        let is_task_unfinished = |id: &JobId| {
            let status = jobs.get(*id).and_then(|other| other.tasks.get(task));
            status.is_some_and(|status| !status.phase.state().is_terminal())
        };
        let dependencies = &job.compiled.dependencies;
        dependencies.whole_jobs().any(|(id, _)| is_job_unfinished(id))
            || dependencies.per_index.iter().any(is_task_unfinished)
    }

    /// Checks a claimed reason that concerns the availability of nodes.
    fn check_node_reason(&self, id: JobId, task: TaskIndex, reason: Reason) -> Result<(), String> {
        let job = &self.state.jobs[id];
        match (reason, self.could_ever_fit(job)) {
            (Reason::Unsatisfiable, Some(true)) => return Err("suitable nodes exist".into()),
            (Reason::Unsatisfiable, Some(false) | None) => return Ok(()),
            (_, Some(false)) => return Err("no nodes could ever run it".into()),
            (_, Some(true) | None) => {}
        }
        let nodes = || self.state.nodes.iter().map(|(_, node)| node);
        let is_unreachable = |state| matches!(state, NodeState::Suspect | NodeState::Lost);
        let is_repair = self.state.repairs_of(id).any(|(index, _)| index == task);
        let is_other_job_ahead =
            self.has_waiting_job_ahead(id) || self.state.repairs.len() > usize::from(is_repair);
        let is_plausible = match reason {
            Reason::NodesInDoubt => nodes()
                .any(|node| is_unreachable(node.state) || !node.leftover_assignments.is_empty()),
            Reason::PlannedDrain => {
                let mut drain_times_ms = nodes().filter_map(|node| node.drain_at_ms());
                drain_times_ms.any(|at_ms| at_ms > self.now_ms)
            }
            Reason::Priority => is_other_job_ahead,
            _ => true,
        };
        if !is_plausible {
            return Err("the state shows no such cause".into());
        }
        if is_repair {
            // The number of nodes that a repair waits for changes over time. Checking that number
            // is left to the plan linter.
            return Ok(());
        }
        let holds = self.own_holds(id);
        // Free resources may be under a hold for a job ahead. The oracle cannot tell without trying
        // that job's placements.
        if (reason == Reason::Resources || !is_other_job_ahead)
            && self.fits_with_one_hold(job, &holds)
        {
            return Err("it fits now".into());
        }
        let is_next_task = job.tasks.queued().next().is_some_and(|(range, _)| range.first == task);
        // With several holds, the reason depends on which of them belongs to the task.
        let is_simple = self.is_simple_job(job) && holds.len() <= 1;
        if is_other_job_ahead || !is_next_task || !self.plan.is_empty() || !is_simple {
            return Ok(());
        }
        let expected = if self.certainly_fits(job, nodes::Assumption::NoNodesInDoubt, &[]) {
            Reason::NodesInDoubt
        } else if self.certainly_fits(job, nodes::Assumption::NoPlannedDrains, &[]) {
            Reason::PlannedDrain
        } else {
            Reason::Resources
        };
        expect_outlook(Outlook::Waits(reason), Outlook::Waits(expected))
    }

    /// The resources that each preemption or firm promise of a job holds for one of its tasks.
    fn own_holds(&self, id: JobId) -> Vec<&[AssignmentChoice]> {
        let preempted = self.state.preemptions_for(id).map(|preemption| &*preemption.assignments);
        let promises = self.state.sharing.promises().iter();
        let promised = promises.filter(|promise| promise.job == id && promise.is_firm);
        preempted.chain(promised.map(|promise| &*promise.assignments)).collect()
    }

    /// Whether a task fits now. It may use the nodes of its own hold, but not those that are held
    /// for the job's other tasks.
    fn fits_with_one_hold(&self, job: &Job, holds: &[&[AssignmentChoice]]) -> bool {
        (0..holds.len().max(1)).any(|own_index| {
            let others = holds.iter().enumerate().filter(|(index, _)| *index != own_index);
            let held_nodes: Vec<NodeId> =
                others.flat_map(|(_, hold)| *hold).map(|assignment| assignment.node).collect();
            self.certainly_fits(job, nodes::Assumption::Actual, &held_nodes)
        })
    }

    /// Whether a job that may be served before the job `id` still has waiting tasks after the plan.
    fn has_waiting_job_ahead(&self, id: JobId) -> bool {
        self.state.jobs.iter().any(|(other, job)| {
            let placed_ranges = self.placements(other).flat_map(|placement| &placement.tasks);
            let placed_count: u32 = placed_ranges.map(|range| range.len).sum();
            let counts = job.tasks.counts();
            // A gang keeps its holds during the backoff between its attempts.
            let is_gang_in_backoff =
                job.compiled.is_multi_node() && counts.in_state(TaskState::Backoff) > 0;
            (counts.in_state(TaskState::Queued) > placed_count || is_gang_in_backoff)
                && self.state.queues[job.queue].settings.starts_tasks
                && self.may_go_first(other, id)
        })
    }

    /// Whether the job `other` may be served before the job `id`.
    fn may_go_first(&self, other: JobId, id: JobId) -> bool {
        let state = self.state;
        let may_overtake = state.queues[state.jobs[id].queue].settings.policy().uses_fair_share
            || state.preemptions_for(other).next().is_some()
            || state.sharing.promises().iter().any(|promise| promise.job == other);
        precedence(state, other) < precedence(state, id) || other != id && may_overtake
    }
}

/// The sort key of a job across all queues. Lower keys are scheduled first.
fn precedence(state: &State, id: JobId) -> (Reverse<i32>, Reverse<i32>, QueuePosition) {
    let job = &state.jobs[id];
    let queue_priority = state.queues[job.queue].settings.priority;
    (Reverse(queue_priority), Reverse(job.compiled.priority), job.queue_position(id))
}

/// The nodes and resources that a task waits for. Repairs and retries do not wait for their spares.
///
/// A job's tasks start by ascending index, except for repairs. So `task` cannot start before the
/// job's first unplaced task. If that first task is a retry, `task` counts as a retry too.
fn required_task_shape(state: &State, plan: &Plan, task: TaskId) -> TaskShape {
    let job = &state.jobs[task.job];
    let is_repair = |index| state.repairs.contains(&TaskId { job: task.job, index });
    let is_placed = |index| {
        let placements = plan.placements.iter().filter(|placement| placement.job == task.job);
        placements.flat_map(|placement| &placement.tasks).any(|range| range.contains(index))
    };
    let mut queued_ranges = job.tasks.queued();
    let first_unplaced_range = queued_ranges
        .find(|(range, _)| range.indices().any(|index| !is_repair(index) && !is_placed(index)));
    let is_retry = first_unplaced_range.is_some_and(|(_, status)| status.attempt.0 > 0);
    let mut shape = TaskShape::clone(state.task_shapes.get(job.task_shape_id));
    if is_repair(task.index) || is_retry {
        let sizing = job.compiled.sizing();
        shape.groups[usize::from(sizing.group_index)].nodes_min -= sizing.spare_count;
    }
    shape
}
