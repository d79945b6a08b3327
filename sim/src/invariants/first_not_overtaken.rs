//! Nobody starves: from when a job is the first that waits for machines, enough of those that it
//! could use keep its share free of new attempts that may run for ever.

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::{GPU_PARTS, GpuCount};
use yard_common::id::{AllocationId, JobId, NodeId, PoolId};
use yard_common::state::{NodeState, TaskState};
use yard_core::feature;
use yard_core::fit::{self, Demand, FreeResources};
use yard_core::state::{Job, Node, State};

/// What decides whether the scheduler holds a node. Holds may move when any of it changes.
#[derive(Debug, PartialEq, Eq)]
struct NodeStatus {
    id: NodeId,
    takes_work: bool,
    is_in_use: bool,
    amounts: Amounts,
    healthy_gpus: usize,
    /// Processes that survived the node's loss may never exit, so holds prefer any other node.
    shares_in_doubt: usize,
}

impl NodeStatus {
    fn of(id: NodeId, node: &Node, now_ms: u64) -> NodeStatus {
        NodeStatus {
            id,
            takes_work: node.takes_work(now_ms),
            is_in_use: is_in_use(node),
            amounts: node.facts.amounts,
            healthy_gpus: node.healthy().count(),
            shares_in_doubt: node.leftovers.iter().filter(|(_, share)| share.in_doubt).count(),
        }
    }
}

/// Who is first in line, how many of its tasks wait, and the nodes that it could use.
type Line = (JobId, u32, Vec<NodeStatus>);

/// Who is first, and the next allocation when it became that.
#[derive(Debug, Default)]
pub struct FirstNotOvertaken {
    first: Option<(Line, AllocationId)>,
    /// The latest view: a leader that nobody follows any more plans on older ones.
    latest: u64,
}

impl Invariant for FirstNotOvertaken {
    fn name(&self) -> &'static str {
        "first_not_overtaken"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Planned { state, planned, now_ms, .. } = seen else { return Ok(()) };
        if state.applied.0 < self.latest {
            return Ok(());
        }
        self.latest = state.applied.0;
        let turn = |(id, job): &(JobId, &Job)| {
            (Reverse(state.queues[job.queue].set.priority), Reverse(job.plan.priority), *id)
        };
        let queued = |job: &Job| job.tasks.counts().of(TaskState::Queued);
        let waits = |(_, job): &(JobId, &Job)| {
            // Gangs keep nodes between their tries.
            let tried = || job.tasks.counts().of(TaskState::Backoff) > 0 && job.plan.is_gang();
            (queued(job) > 0 || tried()) && state.queues[job.queue].set.starts
        };
        let Some((id, job)) = state.jobs.iter().filter(waits).min_by_key(turn) else {
            self.first = None;
            return Ok(());
        };
        // Until a limit is lifted it keeps no nodes, and waits for them from then on. Until a drain
        // begins it may keep that machine, if it would end before, and leave others.
        let mut drains = state.nodes.iter().filter_map(|(_, node)| node.drain_ms());
        // Repairs come before it, for some minutes.
        if !state.repairs.is_empty()
            || is_kept_back(state, job)
            || drains.any(|at_ms| at_ms > *now_ms)
        {
            self.first = None;
            return Ok(());
        }
        let eligible = state.nodes.iter().filter(|(_, node)| is_eligible(state, job, node));
        let nodes = eligible.map(|(id, node)| NodeStatus::of(id, node, *now_ms));
        let line = (id, queued(job), nodes.collect());
        let next = state.allocations.next_id();
        let since = match &self.first {
            Some((before, since)) if *before == line => *since,
            Some(_) | None => next,
        };
        self.first = Some((line, since));
        if planned.plan.placements.iter().any(|placement| placement.job == id) {
            // What it waits for is another task from now on, though as many may wait as before.
            self.first = None;
            return Ok(());
        }
        if queued(job) == 0 {
            return Ok(());
        }
        let wanted = nodes_needed(state, job) as usize;
        let corners = corners(state, job, since);
        if corners.iter().any(|(_, left)| *left >= wanted)
            || corners.iter().all(|(could, _)| *could < wanted)
        {
            return Ok(());
        }
        Err(format!("job {id} is first and needs {wanted} nodes; others left it {corners:?}"))
    }
}

/// The nodes that the next task waits for. From `SHARING` on, only a first attempt needs spares.
fn nodes_needed(state: &State, job: &Job) -> u32 {
    let has_run = job.tasks.queued().next().is_some_and(|(_, status)| status.attempt.0 > 0);
    let skips_spares = has_run && state.feature_level >= feature::SHARING;
    job.plan.shape.groups[0].nodes_min - if skips_spares { job.plan.spares_of(0) } else { 0 }
}

/// Whether a node could run a share of a job's only group, if it were empty and in use.
fn is_eligible(state: &State, job: &Job, node: &Node) -> bool {
    let shape = state.shapes.get(job.shape);
    let demand = Demand::of(shape, &shape.groups[0], &state.pools[node.pool]);
    fit::allowed(shape, &state.queues[job.queue].set.pools, node).is_ok()
        && fit::ever(&demand, None, node).is_ok()
}

/// Whether a machine takes tasks, but for a moment; nobody waits for others.
fn is_in_use(node: &Node) -> bool {
    matches!(node.state, NodeState::Up | NodeState::Suspect)
        && node.drain_ms().is_none()
        && !(node.cordoned || node.unwell || node.setup_due)
}

/// Whether something but machines may stop a job, or groups that share nodes.
fn is_kept_back(state: &State, job: &Job) -> bool {
    let limited = |scope| state.holdings.limit(scope).is_some();
    let throttled = job.plan.array.as_ref().is_some_and(|array| array.running_max.is_some());
    let shape = state.shapes.get(job.shape);
    throttled
        || shape.groups.len() > 1
        || State::payers(job).keys().iter().any(|(_, scope, _)| limited(*scope))
}

/// For each pool and GPU model how many nodes could run a share, and how many of those have room
/// for it next to the attempts from `since` on that may run for ever.
fn corners(state: &State, job: &Job, since: AllocationId) -> Vec<(usize, usize)> {
    let shape = state.shapes.get(job.shape);
    let group = &shape.groups[0];
    let nodes = || state.nodes.iter().map(|(_, node)| node);
    let devices = nodes().flat_map(|node| node.healthy().map(|(_, device)| device));
    let mut models: BTreeSet<Option<&str>> =
        devices.map(|device| Some(device.model.as_str())).collect();
    if group.gpus.count == GpuCount::None {
        // Whole machines come with their GPUs, of one model all.
        models = if shape.exclusive { nodes().map(first_model).collect() } else { [None].into() };
    }
    let for_ever = |id: &AllocationId| {
        let other = &state.jobs[state.allocations[*id].job];
        *id >= since && other.plan.time_limit_ms.is_none() && state.allocations[*id].cause.is_none()
    };
    let corner = |(pool, model): (PoolId, Option<&str>)| {
        let demand = Demand::of(shape, group, &state.pools[pool]);
        let pools = &state.queues[job.queue].set.pools;
        let could = |node: &&Node| {
            node.pool == pool
                && is_in_use(node)
                && (!shape.exclusive || first_model(node) == model)
                && fit::allowed(shape, pools, node).is_ok()
                && fit::ever(&demand, model, node).is_ok()
        };
        let left = |node: &&Node| {
            let mut room = FreeResources::when_empty(node);
            let later = node.allocations.iter().filter(|(id, ())| for_ever(id));
            let shares = later.flat_map(|(id, ())| &state.allocations[*id].shares);
            for share in
                shares.filter(|it| state.nodes.get(it.node).is_some_and(|it| it.name == node.name))
            {
                room.subtract(&share.amounts, &share.gpus);
            }
            has_room(&demand, model, node, &room)
        };
        (nodes().filter(could).count(), nodes().filter(could).filter(left).count())
    };
    let pools = state.pools.iter().map(|(id, _)| id);
    pools.flat_map(|pool| models.iter().map(move |model| (pool, *model))).map(corner).collect()
}

fn first_model(node: &Node) -> Option<&str> {
    node.healthy().next().map(|(_, device)| device.model.as_str())
}

fn has_room(demand: &Demand<'_>, model: Option<&str>, node: &Node, room: &FreeResources) -> bool {
    let fitting = node.healthy().filter(|(_, device)| {
        demand.gpus.accepts(device) && model.is_none_or(|model| model == device.model)
    });
    let parts: Vec<u16> = fitting.map(|(position, _)| room.parts[position]).collect();
    let gpus = match demand.gpus.count {
        GpuCount::None => true,
        GpuCount::Whole(count) | GpuCount::Mig(_, count) => {
            parts.iter().filter(|free| **free == GPU_PARTS).count() >= usize::from(count)
        }
        GpuCount::Part(wanted) => parts.iter().any(|free| *free >= wanted),
    };
    gpus && room.left(&demand.amounts_on(node), demand.exclusive).is_ok()
}
