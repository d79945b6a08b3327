//! What-if copies of the state, which differ from the view in one thing. They are copies that
//! nobody commits.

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

/// Silent nodes are back, and what is left behind is gone.
pub(super) fn without_doubt(view: &State) -> State {
    let mut world = view.clone();
    for id in nodes(view) {
        let silent = matches!(view.nodes[id].state, NodeState::Suspect | NodeState::Lost);
        if silent {
            world.nodes[id].state = NodeState::Up;
        }
        let leftovers: Vec<_> =
            view.nodes[id].leftovers.iter().map(|(_, left)| left.clone()).collect();
        for left in &leftovers {
            world.nodes[id].give_back(&left.amounts, &left.gpus);
        }
        if !leftovers.is_empty() {
            world.nodes[id].leftovers = Ordered::default();
        }
    }
    world
}

/// Drains that have not begun do not come.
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

/// The queue starts tasks.
pub(super) fn with_open_queue(view: &State, queue: QueueId) -> State {
    let mut world = view.clone();
    world.queues[queue].set.starts = true;
    world
}

/// Whether some task of the job would start in a cluster of the same machines, all of them in
/// use and empty, without other jobs and without limits; or on machines that a pool can order.
pub(super) fn ever_starts(dry_run: &DryRun<'_>) -> bool {
    let (view, job) = (dry_run.view, dry_run.job());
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
        // Servers of volumes answer again.
        let away = |one: &&Capability| capability::is_volume(&one.name);
        if old.facts.capabilities.iter().flatten().any(|one| away(&one)) {
            let rest = old.facts.capabilities.iter().flatten().filter(|one| !away(one));
            node.facts.make_mut().capabilities = Some(rest.cloned().collect());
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
    // Timers say who waits for another try, and keeps nodes for it.
    (world.pending, world.timers) = (Pending::default(), Timers::default());
    let job = &mut world.jobs[dry_run.task.job];
    job.allocations = 0;
    world.pending.insert(job.place(dry_run.task.job), ());
    let result = DryRun { view: &world, ..*dry_run }.run();
    result.starts || result.placed > 0
}

/// The job asks for another shape.
pub(super) fn with_shape(dry_run: &DryRun<'_>, shape: &Shape) -> State {
    let mut world = dry_run.view.clone();
    let id = world.shapes.acquire(shape);
    world.jobs[dry_run.task.job].shape = id;
    world.jobs[dry_run.task.job].plan.make_mut().any_of.clear();
    world
}

/// The job has another time limit.
pub(super) fn with_time_limit(dry_run: &DryRun<'_>, limit_ms: u64) -> State {
    let mut world = dry_run.view.clone();
    world.jobs[dry_run.task.job].plan.make_mut().time_limit_ms = Some(limit_ms);
    world
}

/// The bound of one amount of a limit is so high.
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

/// The state after the job has switched to an alternative; none: it has that shape already.
pub(super) fn with_alternative(dry_run: &DryRun<'_>, position: u8) -> Option<State> {
    let old = Some(&dry_run.job().plan).filter(|plan| plan.chosen.unwrap_or(0) != position)?;
    let shape = old.alternatives().nth(position.into())?;
    let mut world = with_shape(dry_run, shape);
    world.jobs[dry_run.task.job].plan.make_mut().shape = shape.clone();
    Some(world)
}
