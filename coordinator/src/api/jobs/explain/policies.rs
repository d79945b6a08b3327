//! What scheduling policies add to an explanation: the estimated start, preemption, idle GPUs.

use crate::api::shared::read::View;
use std::collections::BTreeMap;
use yard_common::id::{JobId, TaskIndex};
use yard_convert::TaskIndices;
use yard_core::job::Shape;
use yard_core::sharing::{Evictor, Standing};
use yard_core::state::{Allocation, Holding, HoldingKey, Job, State, TaskStatus};
use yard_present::text;
use yard_proto::v1;
use yard_scheduler::{Basis, Start};

pub(super) fn estimate(
    state: &State,
    start: &Start,
    now_ms: u64,
    sees: &dyn Fn(JobId) -> bool,
) -> v1::StartEstimate {
    let (basis, unlimited) = match &start.basis {
        Basis::Free => (v1::StartBasis::Free, &[][..]),
        Basis::TimeLimits => (v1::StartBasis::TimeLimits, &[][..]),
        Basis::Preemption => (v1::StartBasis::Preemption, &[][..]),
        Basis::Behind => (v1::StartBasis::Behind, &[][..]),
        Basis::NoTimeLimit(jobs) => (v1::StartBasis::NoTimeLimit, &jobs[..]),
    };
    let victim = |attempt: &Allocation| {
        let plan = &state.jobs[attempt.job].plan;
        let task = attempt.left().tasks().next().filter(|_| plan.array.is_some());
        v1::Victim {
            job_id: attempt.job.0,
            task_index: task.map(|(task, _)| TaskIndices::of(plan).shown_one(task)),
            unsaved_ms: now_ms.saturating_sub(attempt.unsaved_since_ms()),
        }
    };
    let attempts = start.victims.iter().map(|id| &state.allocations[*id]);
    let victims: Vec<_> = attempts.filter(|attempt| sees(attempt.job)).map(victim).collect();
    v1::StartEstimate {
        in_ms: start.at_ms.map(|at_ms| at_ms.saturating_sub(now_ms)),
        basis: basis.into(),
        nodes: start.nodes.iter().map(|id| state.nodes[*id].name.to_string()).collect(),
        alternative: start.alternative.into(),
        hidden_victims: (start.victims.len() - victims.len()) as u32,
        victims,
        unlimited_job_ids: unlimited.iter().filter(|job| sees(**job)).map(|job| job.0).collect(),
    }
}

/// Other workspaces' reservations, without their names.
pub(super) fn reserved(state: &State, all: &[(Box<str>, u32)]) -> v1::Constraint {
    let lines = all.iter().filter_map(|(name, nodes)| {
        let request = &state.sharing.reservations.get(name)?.request;
        let from = text::moment(request.from_wall_ms);
        let length = text::span(request.for_ms);
        let nodes = text::count((*nodes).into(), "node");
        Some(format!("another workspace has reserved {nodes} from {from} for {length}"))
    });
    v1::Constraint { text: lines.collect::<Vec<_>>().join("\n"), what: None }
}

pub(super) fn remarks(view: &View, job: &Job, task: TaskIndex, status: &TaskStatus) -> Vec<String> {
    let state = &view.state;
    let mut all = Vec::new();
    if let Some(eviction) = &job.eviction {
        let subject = if eviction.task == task { "" } else { "the array was " };
        let cause = match &eviction.by {
            Evictor::Job(id) if view.sees_job(*id) => format!("job {id}"),
            Evictor::Job(_) => "a job of another workspace".into(),
            Evictor::Reservation(_) => "another workspace's reservation".into(),
        };
        all.push(format!("{subject}last preempted for {cause}"));
    }
    let attempt = status.phase.allocation().and_then(|id| state.allocations.get(id));
    if let Some(position) = attempt.and(job.plan.chosen).filter(|position| *position > 0) {
        all.push(format!("the job uses entry {position} of any_of"));
    }
    // In an array, any task's warning concerns the owner.
    let attempts =
        job.tasks.iter().filter_map(|(_, it)| state.allocations.get(it.phase.allocation()?));
    if let Some(since_ms) = attempts.filter_map(|attempt| attempt.idle_since_ms).min() {
        let rule = state.queues[job.queue].set.policy().idle_gpus;
        let idle = text::duration(view.now_ms().saturating_sub(since_ms));
        let stop = (rule.stop_ms > 0)
            .then(|| format!("; the queue stops it after {}", text::span(rule.stop_ms)));
        let percent = rule.below_percent;
        let stop = stop.unwrap_or_default();
        all.push(format!("warning: GPU utilization has been below {percent}% for {idle}{stop}"));
    }
    let plan = &job.plan;
    let end_ms =
        attempt.map(|it| it.started_ms().saturating_add(plan.time_limit_ms.unwrap_or(u64::MAX)));
    let nodes = attempt.into_iter().filter(|it| it.cause.is_none()).flat_map(Allocation::nodes);
    let ahead = nodes
        .flat_map(|node| state.reservations_of(node))
        .filter(|it| it.window.workspace != job.workspace && Some(it.window.from_ms) < end_ms);
    if let Some(at) = ahead.map(|it| it.request.from_wall_ms).min().map(text::moment) {
        all.push(format!("warning: the attempt will be preempted at {at} for a reservation"));
    }
    let policy = state.queues[job.queue].set.policy();
    let waits = status.phase == yard_core::state::Phase::Queued;
    if waits && policy.fair_share {
        all.push("the queue is ordered by fair share; see yard share ls".into());
    }
    all.extend(waits.then(|| preemption_obstacles(state, job, view.now_ms())).flatten());
    all
}

/// Why a waiting job may not preempt running tasks, although its queue or guarantee suggests it.
fn preemption_obstacles(state: &State, job: &Job, now_ms: u64) -> Option<String> {
    let own = job.standing();
    let queue = &state.queues[job.queue];
    let used = |workspace| state.holdings.get(HoldingKey::Workspace(workspace));
    let is_covered = |of: Standing, total: &Holding| {
        state.sharing.entitlement(of.workspace).covers(total, of.uses_gpus)
    };
    let is_guaranteed = is_covered(own, &used(own.workspace).plus(&least_holding(&job.plan.shape)));
    if !queue.set.policy().preempts {
        let name = &queue.name;
        return is_guaranteed.then(|| {
            format!("the job fits its workspace's guarantee, but queue {name} does not preempt")
        });
    }
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for (_, attempt) in state.allocations.iter().filter(|(_, it)| it.cause.is_none()) {
        let other = state.jobs[attempt.job].standing();
        let total = used(other.workspace);
        let obstacle = match state.preemptible_from_ms(attempt) {
            None => "not preemptible",
            Some(_) if other.workspace != own.workspace && is_covered(other, &total) => {
                "within another workspace's guarantee"
            }
            Some(_) if !state.may_preempt(own, is_guaranteed, other, &total) => {
                "of equal or higher priority"
            }
            Some(from_ms) if from_ms > now_ms => "within the minimum run time",
            Some(_) => continue,
        };
        *counts.entry(obstacle).or_default() += 1;
    }
    let parts: Vec<_> = counts.iter().map(|(why, count)| format!("{count} {why}")).collect();
    (!parts.is_empty())
        .then(|| format!("running tasks that the job may not preempt: {}", parts.join(", ")))
}

/// The GPUs and CPUs of a shape's smallest gang, without the defaults of a pool.
fn least_holding(shape: &Shape) -> Holding {
    shape.groups.iter().fold(Holding::default(), |mut sum, group| {
        let nodes = u64::from(group.nodes_min);
        sum.gpu_parts += nodes * group.gpus.parts();
        sum.amounts.cpu_milli += nodes * group.auto_amounts(&[]).cpu_milli;
        sum
    })
}
