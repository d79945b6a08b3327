//! What-if copies of the state, which differ from the view in one respect and are never committed.

use super::DryRun;
use crate::could_provide;
use yard_common::Amounts;
use yard_common::id::{NodeId, QueueId};
use yard_common::state::NodeState;
use yard_core::command::{Capability, LimitScope, capability};
use yard_core::job::Shape;
use yard_core::mutant;
use yard_core::state::{Holdings, Pending, State, Timers};
use yard_core::table::{Ordered, Shared};

fn nodes(view: &State) -> Vec<NodeId> {
    view.nodes.iter().map(|(id, _)| id).collect()
}

/// The state in which unreachable nodes are up again, and all leftover processes are reaped.
pub(super) fn without_doubt(view: &State) -> State {
    let mut world = view.clone();
    for id in nodes(view) {
        let is_unreachable = matches!(view.nodes[id].state, NodeState::Suspect | NodeState::Lost);
        if is_unreachable {
            world.nodes[id].state = NodeState::Up;
        }
        let leftovers: Vec<_> =
            view.nodes[id].leftovers.iter().map(|(_, leftover)| leftover.clone()).collect();
        for leftover in &leftovers {
            world.nodes[id].give_back(&leftover.amounts, &leftover.gpus);
        }
        if !leftovers.is_empty() {
            world.nodes[id].leftovers = Ordered::default();
        }
    }
    world
}

/// The state without the drains that have not begun.
pub(super) fn without_planned_drains(view: &State, now_ms: u64) -> State {
    let mut world = view.clone();
    for id in nodes(view) {
        if view.nodes[id].drain.as_ref().is_some_and(|drain| drain.at_ms > now_ms) {
            world.nodes[id].drain = None;
        }
        let announced = view.nodes[id].notice.as_ref().and_then(|notice| notice.drain_ms);
        if announced.is_some_and(|at_ms| at_ms > now_ms) {
            world.nodes[id].notice = None;
        }
    }
    world
}

/// The state in which a queue is open.
pub(super) fn with_open_queue(view: &State, queue: QueueId) -> State {
    let mut world = view.clone();
    world.queues[queue].set.starts = true;
    world
}

/// Whether some task of the job would start if all nodes were healthy and empty, without other jobs
/// or quotas, or on machines that a pool can order.
pub(super) fn ever_starts(dry_run: &DryRun<'_>) -> bool {
    let view = dry_run.view;
    let job = dry_run.job();
    let pools = &view.queues[job.queue].set.pools;
    if job.plan.alternatives().any(|shape| could_provide(view, shape, pools).is_ok()) {
        return true;
    }
    let mut world = view.clone();
    for id in nodes(view) {
        let old = &view.nodes[id];
        if old.state == NodeState::Removed {
            continue;
        }
        let node = &mut world.nodes[id];
        (node.state, node.cordoned, node.maintenance_until_ms) = (NodeState::Up, false, 0);
        (node.unwell, node.setup_due) = (false, false);
        // Assume that all volume servers are reachable.
        let is_volume = |declared: &&Capability| capability::is_volume(&declared.name);
        if old.facts.capabilities.iter().flatten().any(|declared| is_volume(&declared)) {
            let others =
                old.facts.capabilities.iter().flatten().filter(|declared| !is_volume(declared));
            node.facts.make_mut().capabilities = Some(others.cloned().collect());
        }
        if mutant!("full_is_never") {
            continue;
        }
        (node.drain, node.notice, node.used) = (None, None, Amounts::ZERO);
        node.device_parts = Shared::from(vec![0; old.facts.devices.len()]);
        (node.allocations, node.leftovers) = (Ordered::default(), Ordered::default());
        node.spare_of = None;
    }
    world.repairs = Ordered::default();
    (world.sharing.reservations, world.sharing.preemptions) = Default::default();
    world.holdings = Holdings::default();
    // Timers list the tasks in backoff, which would hold nodes.
    (world.pending, world.timers) = (Pending::default(), Timers::default());
    let job = &mut world.jobs[dry_run.task.job];
    job.allocations = 0;
    world.pending.insert(job.place(dry_run.task.job), ());
    let result = DryRun { view: &world, ..*dry_run }.run();
    result.starts || result.placed > 0
}

/// The state in which the job requests another shape.
pub(super) fn with_shape(dry_run: &DryRun<'_>, shape: &Shape) -> State {
    let mut world = dry_run.view.clone();
    let id = world.shapes.acquire(shape);
    world.jobs[dry_run.task.job].shape = id;
    world.jobs[dry_run.task.job].plan.make_mut().any_of.clear();
    world
}

/// The state in which the job has another time limit.
pub(super) fn with_time_limit(dry_run: &DryRun<'_>, limit_ms: u64) -> State {
    let mut world = dry_run.view.clone();
    world.jobs[dry_run.task.job].plan.make_mut().time_limit_ms = Some(limit_ms);
    world
}

/// The state in which the quota of `scope` on the resource `what` is `bound`.
pub(super) fn with_limit(view: &State, scope: LimitScope, what: &str, bound: u64) -> State {
    let mut world = view.clone();
    let Some(mut limit) = view.holdings.limit(scope).copied() else { return world };
    match what {
        "cpus" => limit.amounts.cpu_milli = bound,
        "memory" => limit.amounts.memory_bytes = bound,
        "disk" => limit.amounts.disk_bytes = bound,
        "gpus" => limit.gpu_parts = Some(bound),
        "tasks" => limit.tasks = Some(bound),
        _ => {}
    }
    world.holdings.set_limit(scope, Some(limit));
    world
}

/// The state after the job has switched to an alternative; none if it already has that shape.
pub(super) fn with_alternative(dry_run: &DryRun<'_>, position: u8) -> Option<State> {
    let old = Some(&dry_run.job().plan).filter(|plan| plan.chosen.unwrap_or(0) != position)?;
    let shape = old.alternatives().nth(position.into())?;
    let mut world = with_shape(dry_run, shape);
    world.jobs[dry_run.task.job].plan.make_mut().shape = shape.clone();
    Some(world)
}
