//! The output of script commands.

use yard_common::gpu::{GPU_PARTS, GpuGrant};
use yard_common::id::{AllocationId, NodeId};
use yard_core::command::{Placement, Rejection};
use yard_core::event::Event;
use yard_core::state::State;
use yard_scheduler::Planned;

fn grant(gpus: &GpuGrant) -> String {
    if gpus.devices.is_empty() {
        return String::new();
    }
    let positions: Vec<_> = gpus.devices.positions().map(|position| position.to_string()).collect();
    match gpus.parts {
        GPU_PARTS => format!("[gpu {}]", positions.join(" ")),
        parts => format!("[{parts} parts of gpu {}]", positions.join(" ")),
    }
}

fn placement(state: &State, placement: &Placement) -> String {
    let job = &state.jobs[placement.job];
    let tasks: Vec<_> = placement.tasks.iter().map(|range| range.to_string()).collect();
    let shape = state.shapes.get(job.shape);
    let shares = placement.shares.iter().map(|share| {
        let role = match shape.groups.len() {
            1 => String::new(),
            _ => format!("{}@", shape.groups[usize::from(share.group)].name),
        };
        format!("{role}{}{}", state.nodes[share.node].name, grant(&share.gpus))
    });
    let shares: Vec<_> = shares.collect();
    format!("{} {}[{}] on {}", placement.job, job.plan.name, tasks.join(","), shares.join(" "))
}

pub(crate) fn plan(state: &State, planned: &Planned) -> String {
    if planned.plan.is_empty() {
        return "nothing\n".into();
    }
    let placements =
        planned.plan.placements.iter().map(|placed| format!("{}\n", placement(state, placed)));
    placements.chain(other_decisions(state, planned)).collect()
}

fn names(state: &State, nodes: impl Iterator<Item = NodeId>) -> String {
    nodes.map(|id| &*state.nodes[id].name).collect::<Vec<_>>().join(" ")
}

fn other_decisions(state: &State, planned: &Planned) -> impl Iterator<Item = String> {
    let preemptions = planned.plan.preemptions().iter().map(|preemption| {
        let victims =
            preemption.victims.iter().map(|id| &*state.jobs[state.allocations[*id].job].plan.name);
        format!(
            "{} preempts {}\n",
            state.jobs[preemption.job].plan.name,
            victims.collect::<Vec<_>>().join(" ")
        )
    });
    preemptions.chain(planned.plan.more_nodes.iter().flatten().map(|more| {
        let nodes = names(state, more.shares.iter().map(|share| share.node));
        format!("#{} gets {nodes}\n", more.allocation)
    }))
}

/// Which nodes of a new allocation are spares.
fn spares(state: &State, id: AllocationId) -> String {
    match state.allocations[id].spares() {
        [] => String::new(),
        spares => format!(", spare: {}", names(state, spares.iter().map(|spare| spare.node))),
    }
}

pub(crate) fn committed(
    state: &State,
    planned: &Planned,
    replies: &[Result<AllocationId, Rejection>],
) -> String {
    if planned.plan.is_empty() {
        return "nothing\n".into();
    }
    let pairs = planned.plan.placements.iter().zip(replies);
    let line = |(placed, reply): (&Placement, &Result<AllocationId, Rejection>)| match reply {
        Ok(id) => format!("#{id}: {}{}\n", placement(state, placed), spares(state, *id)),
        Err(why) => format!("refused ({why}): {}\n", placement(state, placed)),
    };
    pairs.map(line).chain(other_decisions(state, planned)).collect()
}

/// Every job with the states of its tasks.
pub(crate) fn jobs(state: &State) -> String {
    let line = |(id, job): (_, &yard_core::state::Job)| {
        let runs = job.tasks.iter().map(|(run, status)| format!("{run}:{}", status.phase.state()));
        let runs: Vec<_> = runs.collect();
        format!("{id} {} {} {}\n", job.plan.name, job.state, runs.join(" "))
    };
    state.jobs.iter().map(line).collect()
}

/// Every node with its free resources.
pub(crate) fn nodes(state: &State) -> String {
    let line = |(_, node): (_, &yard_core::state::Node)| {
        let parts: Vec<_> = (0..node.facts.devices.len())
            .map(|position| node.free_parts(position).to_string())
            .collect();
        let gpus = match parts.len() {
            0 => String::new(),
            _ => format!(", gpu parts {}", parts.join(" ")),
        };
        let cpus = yard_common::Cpus(node.free().cpu_milli as u32);
        let idle = if node.is_idle() { " idle" } else { "" };
        format!("{} {}{idle}: {cpus} CPUs free{gpus}\n", node.name, node.state)
    };
    state.nodes.iter().map(line).collect()
}

/// The events of the last command, except for changes of desired sets.
pub(crate) fn events(events: &[Event]) -> String {
    let shown = events.iter().filter(|event| !matches!(event, Event::Desired { .. }));
    shown.map(|event| format!("{event:?}\n")).collect()
}
