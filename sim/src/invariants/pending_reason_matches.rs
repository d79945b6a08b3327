//! The pending reason that `explain` gives for a task matches the state. For example, a task waits
//! for resources only if the nodes are really full, is unsatisfiable only if no nodes could ever
//! run it, and is said to start only if the plan places it.
//!
//! The expected reason is computed in a slow, obvious way, without the scheduler. Where that would
//! need a search, the given reason only has to be plausible. Part of guarantee P3 (see the parent
//! module).

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::PendingReason as Reason;
use yard_common::id::{JobId, TaskId, TaskIndex};
use yard_common::state::{NodeState, TaskState};
use yard_core::command::{Placement, Plan};
use yard_core::feature;
use yard_core::job::Shape;
use yard_core::state::{Job, Phase, State};
use yard_scheduler::{Budget, Cache, Outlook, Planned, Policy, explain, plan};

mod limits;
mod machines;

/// Only one in this many audits is checked, because an explanation costs as much as several plans.
const AUDITS: u64 = 40;
/// Likewise, only one in this many plans is checked.
const PLANS: u64 = 400;

/// Samples audits and plans, and checks the explanations of up to two tasks in each.
#[derive(Debug, Default)]
pub struct PendingReasonMatches {
    audits: u64,
    plans: u64,
    /// Rotates through the tasks of unfinished jobs, to choose the next one to check.
    turn: usize,
}

impl Invariant for PendingReasonMatches {
    fn name(&self) -> &'static str {
        "pending_reason_matches"
    }

    fn see(&mut self, observation: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        match observation {
            Seen::Audit { state, .. } => {
                self.audits += 1;
                if self.audits % AUDITS == 1 {
                    let now_ms = state.now_ms();
                    let policy = Policy::default();
                    let cache = &mut Cache::default();
                    let planned = plan(cache, state, now_ms, &policy, Budget::UNLIMITED);
                    return self.look(state, now_ms, &policy, &planned);
                }
            }
            Seen::Planned { state, planned, now_ms, policy } => {
                self.plans += 1;
                if self.plans % PLANS == 1 {
                    return self.look(state, *now_ms, policy, planned);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl PendingReasonMatches {
    /// Checks the explanations of the first task in line, and of one other task.
    fn look(
        &mut self,
        state: &State,
        now_ms: u64,
        policy: &Policy,
        planned: &Planned,
    ) -> Result<(), String> {
        if !planned.complete {
            return Ok(());
        }
        let plan = &planned.plan;
        let unfinished_jobs = || state.jobs.iter().filter(|(_, job)| job.ended.is_none());
        let range_boundaries = |(id, job): (JobId, &Job)| -> Vec<(JobId, TaskIndex)> {
            let ranges = job.tasks.iter();
            ranges.flat_map(|(range, _)| [(id, range.first), (id, range.end() - 1)]).collect()
        };
        let mut candidates: Vec<_> = unfinished_jobs().flat_map(range_boundaries).collect();
        candidates.dedup();
        let has_queued_tasks =
            |(_, job): &(JobId, &Job)| job.tasks.counts().of(TaskState::Queued) > 0;
        let first_job =
            unfinished_jobs().filter(has_queued_tasks).min_by_key(|(id, _)| turn(state, *id));
        let first_task = first_job.and_then(|(id, job)| {
            let (range, _) = job.tasks.queued().next()?;
            Some((id, range.first))
        });
        // The step is coprime to most small numbers of candidates, so that each is chosen in turn.
        self.turn += 7;
        let other_task = candidates.get(self.turn % candidates.len().max(1)).copied();
        let sampled_tasks: BTreeSet<_> = first_task.into_iter().chain(other_task).collect();
        for (job, task) in sampled_tasks {
            let explanation = explain(state, now_ms, policy, job, task);
            let explanation =
                explanation.ok_or_else(|| format!("{job}[{task}] has no explanation"))?;
            let shape = required_shape(state, plan, TaskId { job, index: task });
            let oracle = Records { state, now_ms, plan, shape };
            oracle.judge(job, task, explanation.outlook).map_err(|objection| {
                format!("{job}[{task}] is explained as {:?}, but {objection}", explanation.outlook)
            })?;
        }
        Ok(())
    }
}

/// Computes the expected explanation of one task, from a state and the plan for that state.
struct Records<'a> {
    state: &'a State,
    now_ms: u64,
    plan: &'a Plan,
    /// The shape that the explained task waits for.
    shape: Shape,
}

fn expect(actual: Outlook, expected: Outlook) -> Result<(), String> {
    if actual == expected { Ok(()) } else { Err(format!("the records say {expected:?}")) }
}

impl Records<'_> {
    fn placements(&self, id: JobId) -> impl Iterator<Item = &Placement> {
        self.plan.placements.iter().filter(move |placement| placement.job == id)
    }

    /// Checks the outlook that `explain` has claimed for a task.
    fn judge(&self, id: JobId, task: TaskIndex, claimed: Outlook) -> Result<(), String> {
        let job = &self.state.jobs[id];
        let phase = job.tasks.get(task).map_or(Phase::Blocked, |status| status.phase);
        if !phase.state().is_pending() {
            return expect(claimed, Outlook::NotPending);
        }
        if let Some(direct_reason) = self.own(job, task, phase) {
            return expect(claimed, Outlook::Waits(direct_reason));
        }
        if job.awaits_search(task) {
            return expect(claimed, Outlook::Waits(Reason::ArrayThrottle));
        }
        if phase != Phase::Queued {
            return Err("nothing keeps it back, and it is not queued".into());
        }
        let places_task =
            |placement: &Placement| placement.tasks.iter().any(|range| range.contains(task));
        if self.placements(id).any(places_task) {
            return expect(claimed, Outlook::Starts);
        }
        let Outlook::Waits(reason) = claimed else { return Err("it is not in the plan".into()) };
        let allocation_count =
            self.state.allocations.iter().filter(|(_, allocation)| allocation.job == id).count();
        let running_max = job.plan.array.as_ref().and_then(|array| array.running_max);
        // Repairs come first, and count against the throttle even while they wait.
        let repairs: Vec<_> = self.state.repairs_of(id).map(|(index, _)| index).collect();
        let placed_tasks = self.placements(id).map(|placement| placement.tasks[0].first);
        let (placed_repairs, other_placed): (Vec<_>, Vec<_>) =
            placed_tasks.partition(|index| repairs.contains(index));
        let is_repair = repairs.contains(&task);
        let ahead_count = if is_repair {
            placed_repairs.iter().filter(|index| **index < task).count()
        } else {
            other_placed.len() + repairs.len()
        };
        if running_max.is_some_and(|max| allocation_count + ahead_count >= max as usize) {
            return expect(claimed, Outlook::Waits(Reason::ArrayThrottle));
        }
        match reason {
            Reason::QueueLimit | Reason::OwnerLimit | Reason::WorkspaceLimit => {
                self.judge_limit(job, reason)
            }
            // A repair needs fewer resources than the job's first attempt did.
            _ if !is_repair && self.is_limited_everywhere(job) => {
                Err("a limit keeps it back".into())
            }
            Reason::Unsatisfiable
            | Reason::NodesInDoubt
            | Reason::PlannedDrain
            | Reason::Resources
            | Reason::Priority => self.judge_machines(id, task, reason),
            Reason::Held
            | Reason::Suspended
            | Reason::Dependency
            | Reason::NotBefore
            | Reason::Backoff
            | Reason::QueueClosed
            | Reason::ArrayThrottle => Err("no record says so".into()),
        }
    }

    /// The first reason, in the order shown to users, that keeps a task out of its queue or keeps
    /// the queue from starting it.
    fn own(&self, job: &Job, task: TaskIndex, phase: Phase) -> Option<Reason> {
        let waits = &job.waits;
        if waits.held.is_some() {
            Some(Reason::Held)
        } else if waits.suspended.is_some() {
            Some(Reason::Suspended)
        } else if waits.jobs > 0 || self.waits_for_job(job, task) {
            Some(Reason::Dependency)
        } else if waits.until_ms > 0 {
            Some(Reason::NotBefore)
        } else if let Phase::Backoff(_) = phase {
            Some(Reason::Backoff)
        } else if !self.state.queues[job.queue].set.starts {
            Some(Reason::QueueClosed)
        } else {
            None
        }
    }

    /// Whether a task depends on an unfinished job, or on the unfinished task of the same index in
    /// another array.
    fn waits_for_job(&self, job: &Job, task: TaskIndex) -> bool {
        let jobs = &self.state.jobs;
        let is_job_unfinished =
            |id: JobId| jobs.get(id).is_some_and(|other| !other.state.is_terminal());
        let is_task_unfinished = |id: &JobId| {
            let status = jobs.get(*id).and_then(|other| other.tasks.get(task));
            status.is_some_and(|status| !status.phase.state().is_terminal())
        };
        let dependencies = &job.plan.after;
        dependencies.whole().any(|(id, _)| is_job_unfinished(id))
            || dependencies.each.iter().any(is_task_unfinished)
    }

    /// Checks a claimed reason that concerns the availability of nodes.
    fn judge_machines(&self, id: JobId, task: TaskIndex, reason: Reason) -> Result<(), String> {
        let job = &self.state.jobs[id];
        match (reason, self.holds_ever(job)) {
            (Reason::Unsatisfiable, Some(true)) => return Err("its machines exist".into()),
            (Reason::Unsatisfiable, Some(false) | None) => return Ok(()),
            (_, Some(false)) => return Err("no machines could ever hold it".into()),
            (_, Some(true) | None) => {}
        }
        let nodes = || self.state.nodes.iter().map(|(_, node)| node);
        let is_unreachable = |state| matches!(state, NodeState::Suspect | NodeState::Lost);
        let is_repair = self.state.repairs_of(id).any(|(index, _)| index == task);
        let is_other_job_ahead =
            self.is_anybody_ahead(id) || self.state.repairs.len() > usize::from(is_repair);
        let is_plausible = match reason {
            Reason::NodesInDoubt => {
                nodes().any(|node| is_unreachable(node.state) || !node.leftovers.is_empty())
            }
            Reason::PlannedDrain => {
                let mut drain_times_ms = nodes().filter_map(|node| node.drain_ms());
                drain_times_ms.any(|at_ms| at_ms > self.now_ms)
            }
            Reason::Priority => is_other_job_ahead,
            _ => true,
        };
        if !is_plausible {
            return Err("no record says so".into());
        }
        if is_repair {
            // The number of nodes that a repair waits for changes over time. The plan linter checks
            // it.
            return Ok(());
        }
        // Free resources may be held for a job ahead, and finding out would need a search.
        if (reason == Reason::Resources || !is_other_job_ahead)
            && self.has_room(job, machines::World::Now)
        {
            return Err("it fits now".into());
        }
        let is_next_task = job.tasks.queued().next().is_some_and(|(range, _)| range.first == task);
        if is_other_job_ahead || !is_next_task || !self.plan.is_empty() || !self.is_plain(job) {
            return Ok(());
        }
        let expected = if self.has_room(job, machines::World::WithoutDoubt) {
            Reason::NodesInDoubt
        } else if self.has_room(job, machines::World::WithoutPlannedDrains) {
            Reason::PlannedDrain
        } else {
            Reason::Resources
        };
        expect(Outlook::Waits(reason), Outlook::Waits(expected))
    }

    /// Whether a job with higher precedence still has waiting tasks after the plan.
    fn is_anybody_ahead(&self, id: JobId) -> bool {
        self.state.jobs.iter().any(|(other, job)| {
            let placed_ranges = self.placements(other).flat_map(|placement| &placement.tasks);
            let placed_count: u32 = placed_ranges.map(|range| range.len).sum();
            let counts = job.tasks.counts();
            // A gang keeps its holds during the backoff between its attempts.
            let is_gang_in_backoff = job.plan.is_gang() && counts.of(TaskState::Backoff) > 0;
            (counts.of(TaskState::Queued) > placed_count || is_gang_in_backoff)
                && self.state.queues[job.queue].set.starts
                && turn(self.state, other) < turn(self.state, id)
        })
    }
}

/// The sort key of a job across all queues. Lower keys are scheduled first.
fn turn(state: &State, id: JobId) -> (Reverse<i32>, Reverse<i32>, JobId) {
    let job = &state.jobs[id];
    let queue_priority = state.queues[job.queue].set.priority;
    (Reverse(queue_priority), Reverse(job.plan.priority), id)
}

/// The shape that a task waits for. Repairs and retries do not wait for their spares. Except for
/// repairs, the tasks of a job start in order, so the first one that the plan does not place
/// decides.
fn required_shape(state: &State, plan: &Plan, task: TaskId) -> Shape {
    let job = &state.jobs[task.job];
    let is_repair = |index| state.repairs.contains(&TaskId { job: task.job, index });
    let is_placed = |index| {
        let placements = plan.placements.iter().filter(|placement| placement.job == task.job);
        placements.flat_map(|placement| &placement.tasks).any(|range| range.contains(index))
    };
    let mut queued = job.tasks.queued();
    let next_unplaced = queued
        .find(|(range, _)| range.indices().any(|index| !is_repair(index) && !is_placed(index)));
    let is_retry = next_unplaced.is_some_and(|(_, status)| status.attempt.0 > 0);
    let mut shape = Shape::clone(state.shapes.get(job.shape));
    if is_repair(task.index) || (is_retry && state.feature_level >= feature::SHARING) {
        let sizing = job.plan.sizing();
        shape.groups[usize::from(sizing.group)].nodes_min -= sizing.spares;
    }
    shape
}
