//! Formats plans, jobs, nodes and events as the commands of a scheduler scenario print them.

use yard_common::gpu::{GpuGrant, WHOLE_GPU_PARTS};
use yard_common::id::{AllocationId, NodeId};
use yard_core::command::{Placement, Rejection};
use yard_core::event::Event;
use yard_core::sharing::Promise;
use yard_core::state::State;
use yard_scheduler::RoundResult;

fn format_gpus(gpus: &GpuGrant) -> String {
    if gpus.devices.is_empty() {
        return String::new();
    }
    let device_indexes: Vec<_> = gpus.devices.positions().map(|index| index.to_string()).collect();
    match gpus.parts {
        WHOLE_GPU_PARTS => format!("[gpu {}]", device_indexes.join(" ")),
        parts => format!("[{parts} parts of gpu {}]", device_indexes.join(" ")),
    }
}

fn format_placement(state: &State, placement: &Placement) -> String {
    let job = &state.jobs[placement.job];
    let tasks: Vec<_> = placement.tasks.iter().map(|range| range.to_string()).collect();
    let task_shape = state.task_shapes.get(job.task_shape_id);
    let assignments = placement.assignments.iter().map(|assignment| {
        let group_prefix = match task_shape.groups.len() {
            1 => String::new(),
            _ => format!("{}@", task_shape.groups[usize::from(assignment.group_index)].name),
        };
        format!(
            "{group_prefix}{}{}",
            state.nodes[assignment.node].name,
            format_gpus(&assignment.gpus)
        )
    });
    let assignments: Vec<_> = assignments.collect();
    format!(
        "{} {}[{}] on {}",
        placement.job,
        job.compiled.name,
        tasks.join(","),
        assignments.join(" ")
    )
}

pub(crate) fn format_plan(state: &State, result: &RoundResult) -> String {
    let placements = result
        .plan
        .placements
        .iter()
        .map(|placement| format!("{}\n", format_placement(state, placement)));
    or_nothing(placements.chain(format_other_decisions(state, result)).collect())
}

/// Replaces empty text with `nothing`. Plans are printed without their promises, so a plan that
/// only changes promises also prints `nothing`.
fn or_nothing(text: String) -> String {
    if text.is_empty() { "nothing\n".into() } else { text }
}

/// The stored promises, each with its nodes and the whole minutes until its start.
pub(crate) fn format_promises(state: &State, now_ms: u64) -> String {
    let format_line = |promise: &Promise| {
        let mut nodes: Vec<_> = promise.assignments.iter().map(|held| held.node).collect();
        nodes.sort_unstable();
        let nodes = format_node_names(state, nodes.into_iter());
        let minutes = format_minutes_until(promise.starts_at_ms, now_ms);
        let firm_suffix = if promise.is_firm { ", firm" } else { "" };
        let name = &state.jobs[promise.job].compiled.name;
        format!("{name} is promised [{nodes}] in {minutes}m: {:?}{firm_suffix}\n", promise.tier)
    };
    or_nothing(state.sharing.promises().iter().map(format_line).collect())
}

pub(crate) fn format_minutes_until(at_ms: Option<u64>, now_ms: u64) -> String {
    at_ms.map_or("?".into(), |at_ms| (at_ms.saturating_sub(now_ms) / 60_000).to_string())
}

fn format_node_names(state: &State, nodes: impl Iterator<Item = NodeId>) -> String {
    nodes.map(|id| &*state.nodes[id].name).collect::<Vec<_>>().join(" ")
}

/// The plan's decisions other than placements: one line for each preemption, and for each addition
/// of nodes to a running attempt.
fn format_other_decisions(state: &State, result: &RoundResult) -> impl Iterator<Item = String> {
    let preemptions = result.plan.preemptions().iter().map(|preemption| {
        let victims = preemption
            .victims
            .iter()
            .map(|id| &*state.jobs[state.allocations[*id].job].compiled.name);
        format!(
            "{} preempts {}\n",
            state.jobs[preemption.job].compiled.name,
            victims.collect::<Vec<_>>().join(" ")
        )
    });
    preemptions.chain(result.plan.node_additions.iter().flatten().map(|addition| {
        let nodes =
            format_node_names(state, addition.assignments.iter().map(|assignment| assignment.node));
        format!("#{} gets {nodes}\n", addition.allocation)
    }))
}

/// A line suffix that lists the spares of an allocation; empty if it has none.
fn format_spares(state: &State, id: AllocationId) -> String {
    match state.allocations[id].spares() {
        [] => String::new(),
        spares => {
            format!(", spare: {}", format_node_names(state, spares.iter().map(|spare| spare.node)))
        }
    }
}

/// A committed plan: each placement with its new allocation, or with why it was rejected.
pub(crate) fn format_committed_plan(
    state: &State,
    result: &RoundResult,
    replies: &[Result<AllocationId, Rejection>],
) -> String {
    let placements_with_replies = result.plan.placements.iter().zip(replies);
    let format_line =
        |(placement, reply): (&Placement, &Result<AllocationId, Rejection>)| match reply {
            Ok(id) => {
                format!(
                    "#{id}: {}{}\n",
                    format_placement(state, placement),
                    format_spares(state, *id)
                )
            }
            Err(rejection) => {
                format!("refused ({rejection}): {}\n", format_placement(state, placement))
            }
        };
    let placements = placements_with_replies.map(format_line);
    or_nothing(placements.chain(format_other_decisions(state, result)).collect())
}

/// Every job with the states of its tasks.
pub(crate) fn format_jobs(state: &State) -> String {
    let format_line = |(id, job): (_, &yard_core::state::Job)| {
        let task_states =
            job.tasks.iter().map(|(range, status)| format!("{range}:{}", status.phase.state()));
        let task_states: Vec<_> = task_states.collect();
        format!("{id} {} {} {}\n", job.compiled.name, job.state, task_states.join(" "))
    };
    state.jobs.iter().map(format_line).collect()
}

/// Every node with its free resources.
pub(crate) fn format_nodes(state: &State) -> String {
    let format_line = |(_, node): (_, &yard_core::state::Node)| {
        let free_parts: Vec<_> = (0..node.inventory.devices.len())
            .map(|device_index| node.free_parts(device_index).to_string())
            .collect();
        let gpus = match free_parts.len() {
            0 => String::new(),
            _ => format!(", gpu parts {}", free_parts.join(" ")),
        };
        let cpus = yard_common::Cpus(node.free_amounts().cpu_milli as u32);
        let idle_suffix = if node.is_idle() { " idle" } else { "" };
        format!("{} {}{idle_suffix}: {cpus} CPUs free{gpus}\n", node.name, node.state)
    };
    state.nodes.iter().map(format_line).collect()
}

/// The events of the last command, except for changes of desired sets.
pub(crate) fn format_events(events: &[Event]) -> String {
    let shown_events =
        events.iter().filter(|event| !matches!(event, Event::DesiredSetChanged { .. }));
    shown_events.map(|event| format!("{event:?}\n")).collect()
}
