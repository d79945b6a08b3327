//! Formats explanations for scenario files, with raw ids, cluster times and enum names.

use yard_common::gpu::{GPU_PARTS, GpuCount};
use yard_common::id::NodeId;
use yard_common::{Amounts, Bytes, Cpus};
use yard_core::command::LimitScope;
use yard_scheduler::{Change, Constraint, Explanation, GroupNumbers, Outlook, RepairNumbers};

/// One line for the outlook, and one for each constraint and change.
pub(crate) fn render(explanation: &Explanation) -> String {
    let mut lines = vec![match explanation.outlook {
        Outlook::NotPending => format!("{} is {}", explanation.task, explanation.state),
        Outlook::Starts => format!("{} starts in the next round", explanation.task),
        Outlook::Waits(reason) => format!("{} waits: {reason}", explanation.task),
    }];
    lines.extend(explanation.constraints.iter().map(constraint));
    lines.extend(
        explanation.changes.iter().map(|suggestion| format!("would start {}", change(suggestion))),
    );
    lines.join("\n  ")
}

fn constraint(constraint: &Constraint) -> String {
    match constraint {
        Constraint::Held(reason) => format!("held: {reason}"),
        Constraint::Suspended(reason) => format!("suspended: {reason}"),
        Constraint::Dependency(jobs) => {
            format!("waits for job {}", list(jobs.iter().map(ToString::to_string)))
        }
        Constraint::NotBefore(at_ms) => format!("not before {at_ms} ms"),
        Constraint::Backoff(retry_at_ms) => format!("next attempt at {retry_at_ms} ms"),
        Constraint::QueueClosed(queue) => format!("queue {queue} starts nothing"),
        Constraint::Throttle { running, max } => {
            format!("{running} of at most {max} tasks of the array hold resources")
        }
        Constraint::Limit(excess) => {
            let [held, requested, limit] =
                [excess.held, excess.asked, excess.limit].map(|value| quantity(excess.what, value));
            let resource = excess.what;
            let scope = scope(excess.scope);
            format!(
                "limit on {resource} of {scope}: {held} held, {requested} asked, {limit} allowed"
            )
        }
        Constraint::Nodes(groups) => groups.iter().map(numbers).collect::<Vec<_>>().join("\n  "),
        Constraint::Claimed(jobs) => {
            let jobs = jobs.iter().map(|(job, nodes)| format!("{job}{}", usage(*nodes, 0)));
            format!("kept for those ahead: job {}", list(jobs))
        }
        Constraint::HeldBy(occupying_jobs) => {
            let jobs = occupying_jobs.iter().map(|occupant| {
                format!("{}{}", occupant.job, usage(occupant.nodes, occupant.gpu_parts))
            });
            format!("held by job {}", list(jobs))
        }
        Constraint::InDoubt { silent: unreachable, unreaped } => {
            format!("in doubt: {unreachable} silent, {unreaped} with processes not seen gone")
        }
        Constraint::Cordoned(nodes) => format!("cordoned: {}", ids(nodes)),
        Constraint::Avoids(nodes) if nodes.iter().all(|avoided| !avoided.is_bad) => {
            let descriptions = nodes.iter().map(|avoided| match avoided.attempt {
                Some(attempt) => format!("{}, where attempt {attempt} failed", avoided.node),
                None => format!("{}, where another task failed", avoided.node),
            });
            let descriptions = descriptions.collect::<Vec<_>>().join("; ");
            format!("avoids {descriptions}, unless nothing else is free")
        }
        Constraint::Avoids(_)
        | Constraint::Incapable(_)
        | Constraint::Lacking(_)
        | Constraint::Machines(_) => {
            format!("{constraint:?}")
        }
        Constraint::Repair(status) => repair(status),
        Constraint::Reserved(reservations) => format!("reserved: {reservations:?}"),
        Constraint::Position { queue, ahead: jobs_ahead } => {
            format!("place {} in queue {queue}", jobs_ahead + 1)
        }
    }
}

fn repair(repair: &RepairNumbers) -> String {
    let RepairNumbers {
        cause,
        needed: nodes_needed,
        left: surviving_nodes,
        reaping: reaping_count,
        smaller: shrink_option,
        until_ms: expires_at_ms,
    } = repair;
    let surviving_count = u32::try_from(surviving_nodes.len()).unwrap();
    let needed_text = count(*nodes_needed);
    let mut lines = vec![match nodes_needed.saturating_sub(surviving_count) {
        0 => format!("repair after {cause}: it has the {needed_text} that it needs"),
        missing => {
            let progress = format!("it has {surviving_count} of {needed_text}");
            format!("repair after {cause}: {progress}, and needs {missing} more")
        }
    }];
    if surviving_count > 0 {
        lines.push(format!("reserved for it: {}", ids(surviving_nodes)));
    }
    if *reaping_count > 0 {
        let nodes = count(*reaping_count);
        lines.push(format!("processes of the last attempt are not gone yet on {nodes}"));
    }
    if let Some((at_ms, nodes_min)) = shrink_option {
        lines.push(format!("goes on smaller, with at least {}, at {at_ms} ms", count(*nodes_min)));
    }
    lines.push(format!("goes back to its queue at {expires_at_ms} ms"));
    lines.join("\n")
}

fn scope(scope: LimitScope) -> String {
    match scope {
        LimitScope::Queue(id) => format!("queue {id}"),
        LimitScope::Workspace(id) => format!("workspace {id}"),
        LimitScope::Owner(id) => format!("owner {id}"),
        LimitScope::EachOwner(id) => format!("each owner in queue {id}"),
    }
}

fn usage(node_count: u32, gpu_parts: u64) -> String {
    match (node_count, gpu_parts) {
        (0, _) => String::new(),
        (_, 0) => format!(" ({})", count(node_count)),
        _ => format!(" ({}, {} GPUs)", count(node_count), gpus(gpu_parts)),
    }
}

fn ids(nodes: &[NodeId]) -> String {
    list(nodes.iter().map(ToString::to_string))
}

fn change(change: &Change) -> String {
    match change {
        Change::Nodes(nodes) => format!("with {}", count(*nodes)),
        Change::Gpus(gpus) => format!("with {gpus} GPUs a node"),
        Change::Limit { what: resource, bound: limit } => {
            format!("with a limit on {resource} of {}", quantity(resource, *limit))
        }
        Change::Release => "if released".into(),
        Change::TimeLimit(limit_ms) => format!("with a time limit of {}m", limit_ms / 60_000),
        Change::OpenQueue => "if its queue were opened".into(),
    }
}

/// An amount of a quota's resource, in the unit that people use for it.
fn quantity(resource: &str, value: u64) -> String {
    match resource {
        "gpus" => gpus(value),
        "cpus" => Cpus(u32::try_from(value).unwrap_or(u32::MAX)).to_string(),
        "memory" | "disk" => Bytes(value).to_string(),
        _ => value.to_string(),
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

fn count(nodes: u32) -> String {
    format!("{nodes} node{}", if nodes == 1 { "" } else { "s" })
}

/// Ten-thousandths of a GPU as a number of GPUs.
fn gpus(parts: u64) -> String {
    let parts_per_gpu = u64::from(GPU_PARTS);
    let fraction = format!("{:04}", parts % parts_per_gpu);
    match fraction.trim_end_matches('0') {
        "" => (parts / parts_per_gpu).to_string(),
        fraction => format!("{}.{fraction}", parts / parts_per_gpu),
    }
}

fn amounts(amounts: &Amounts) -> String {
    let cpus = Cpus(u32::try_from(amounts.cpu_milli).unwrap_or(u32::MAX));
    let disk = match amounts.disk_bytes {
        0 => String::new(),
        bytes => format!(", {} disk", Bytes(bytes)),
    };
    let unit = if amounts.cpu_milli == 1000 { "CPU" } else { "CPUs" };
    format!("{cpus} {unit}, {}{disk}", Bytes(amounts.memory_bytes))
}

fn numbers(group: &GroupNumbers) -> String {
    let requested_gpus = match group.gpus {
        GpuCount::None => String::new(),
        GpuCount::Whole(1) => ", 1 GPU".into(),
        GpuCount::Whole(count) => format!(", {count} GPUs"),
        GpuCount::Part(parts) => format!(", {} GPU", gpus(parts.into())),
        GpuCount::Mig(profile, count) => format!(", {count} of {profile}"),
    };
    let unfit: Vec<_> = group
        .unfit
        .iter()
        .map(|(failed_check, nodes)| format!("{nodes} {failed_check:?}"))
        .collect();
    let unfit = if unfit.is_empty() { String::new() } else { format!(" ({})", unfit.join(", ")) };
    let no_gpus_note = if group.lacks_gpus() { "; no node has a GPU" } else { "" };
    let free_gpus = match group.gpus {
        GpuCount::None => String::new(),
        GpuCount::Whole(_) | GpuCount::Part(_) | GpuCount::Mig(..) => {
            format!(", {} GPUs", group.most_free_gpus)
        }
    };
    let in_one_domain = group.together.map(|nodes| format!(", {nodes} of them together"));
    let in_one_domain = in_one_domain.unwrap_or_default();
    let most_free = group.most_free.as_ref();
    let most_free = most_free
        .map(|most_free| format!("; at most {}{free_gpus} free on one", amounts(most_free)));
    let name = &group.name;
    let request =
        format!("{} with {}{requested_gpus}", count(group.wanted), amounts(&group.amounts));
    let counts = format!("{} of {} could ever, {} can now", group.ever, group.nodes, group.free);
    let most_free = most_free.unwrap_or_default();
    format!("{name}: wants {request}; {counts}{in_one_domain}{unfit}{no_gpus_note}{most_free}")
}
