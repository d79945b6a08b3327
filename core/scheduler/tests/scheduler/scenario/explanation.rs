//! The notation of explanations in scenario files: ids, cluster times and enum names.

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
        explanation.changes.iter().map(|suggested| format!("would start {}", change(suggested))),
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
        Constraint::Backoff(until_ms) => format!("next attempt at {until_ms} ms"),
        Constraint::QueueClosed(queue) => format!("queue {queue} starts nothing"),
        Constraint::Throttle { running, max } => {
            format!("{running} of at most {max} tasks of the array hold resources")
        }
        Constraint::Limit(excess) => {
            let [held, asked, limit] =
                [excess.held, excess.asked, excess.limit].map(|value| quantity(excess.what, value));
            let what = excess.what;
            let scope = scope(excess.scope);
            format!("limit on {what} of {scope}: {held} held, {asked} asked, {limit} allowed")
        }
        Constraint::Nodes(groups) => groups.iter().map(numbers).collect::<Vec<_>>().join("\n  "),
        Constraint::Claimed(jobs) => {
            let jobs = jobs.iter().map(|(job, nodes)| format!("{job}{}", usage(*nodes, 0)));
            format!("kept for those ahead: job {}", list(jobs))
        }
        Constraint::HeldBy(holders) => {
            let jobs = holders
                .iter()
                .map(|holder| format!("{}{}", holder.job, usage(holder.nodes, holder.gpu_parts)));
            format!("held by job {}", list(jobs))
        }
        Constraint::InDoubt { silent, unreaped } => {
            format!("in doubt: {silent} silent, {unreaped} with processes not seen gone")
        }
        Constraint::Cordoned(nodes) => format!("cordoned: {}", ids(nodes)),
        Constraint::Avoids(nodes) if nodes.iter().all(|avoided| !avoided.is_bad) => {
            let failed = nodes.iter().map(|avoided| match avoided.attempt {
                Some(attempt) => format!("{}, where attempt {attempt} failed", avoided.node),
                None => format!("{}, where another task failed", avoided.node),
            });
            let failed = failed.collect::<Vec<_>>().join("; ");
            format!("avoids {failed}, unless nothing else is free")
        }
        Constraint::Avoids(_)
        | Constraint::Incapable(_)
        | Constraint::Lacking(_)
        | Constraint::Machines(_) => {
            format!("{constraint:?}")
        }
        Constraint::Repair(numbers) => repair(numbers),
        Constraint::Reserved(reservations) => format!("reserved: {reservations:?}"),
        Constraint::Position { queue, ahead } => format!("place {} in queue {queue}", ahead + 1),
    }
}

fn repair(repair: &RepairNumbers) -> String {
    let RepairNumbers { cause, needed, left, reaping, smaller, until_ms } = repair;
    let has = u32::try_from(left.len()).unwrap();
    let needed_text = count(*needed);
    let mut lines = vec![match needed.saturating_sub(has) {
        0 => format!("repair after {cause}: it has the {needed_text} that it needs"),
        more => {
            format!("repair after {cause}: it has {has} of {needed_text}, and needs {more} more")
        }
    }];
    if has > 0 {
        lines.push(format!("reserved for it: {}", ids(left)));
    }
    if *reaping > 0 {
        let nodes = count(*reaping);
        lines.push(format!("processes of the last attempt are not gone yet on {nodes}"));
    }
    if let Some((at_ms, least)) = smaller {
        lines.push(format!("goes on smaller, with at least {}, at {at_ms} ms", count(*least)));
    }
    lines.push(format!("goes back to its queue at {until_ms} ms"));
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

fn usage(nodes: u32, parts: u64) -> String {
    match (nodes, parts) {
        (0, _) => String::new(),
        (_, 0) => format!(" ({})", count(nodes)),
        _ => format!(" ({}, {} GPUs)", count(nodes), gpus(parts)),
    }
}

fn ids(nodes: &[NodeId]) -> String {
    list(nodes.iter().map(ToString::to_string))
}

fn change(change: &Change) -> String {
    match change {
        Change::Nodes(nodes) => format!("with {}", count(*nodes)),
        Change::Gpus(gpus) => format!("with {gpus} GPUs a node"),
        Change::Limit { what, bound } => {
            format!("with a limit on {what} of {}", quantity(what, *bound))
        }
        Change::Release => "if released".into(),
        Change::TimeLimit(ms) => format!("with a time limit of {}m", ms / 60_000),
        Change::OpenQueue => "if its queue were opened".into(),
    }
}

/// A limited amount in the unit that people use for it.
fn quantity(what: &str, value: u64) -> String {
    match what {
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
    let whole = u64::from(GPU_PARTS);
    let fraction = format!("{:04}", parts % whole);
    match fraction.trim_end_matches('0') {
        "" => (parts / whole).to_string(),
        fraction => format!("{}.{fraction}", parts / whole),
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
    let asked = match group.gpus {
        GpuCount::None => String::new(),
        GpuCount::Whole(1) => ", 1 GPU".into(),
        GpuCount::Whole(count) => format!(", {count} GPUs"),
        GpuCount::Part(parts) => format!(", {} GPU", gpus(parts.into())),
        GpuCount::Mig(profile, count) => format!(", {count} of {profile}"),
    };
    let unfit: Vec<_> = group.unfit.iter().map(|(why, nodes)| format!("{nodes} {why:?}")).collect();
    let unfit = if unfit.is_empty() { String::new() } else { format!(" ({})", unfit.join(", ")) };
    let none = if group.lacks_gpus() { "; no node has a GPU" } else { "" };
    let free_gpus = match group.gpus {
        GpuCount::None => String::new(),
        GpuCount::Whole(_) | GpuCount::Part(_) | GpuCount::Mig(..) => {
            format!(", {} GPUs", group.most_free_gpus)
        }
    };
    let together = group.together.map(|nodes| format!(", {nodes} of them together"));
    let together = together.unwrap_or_default();
    let most = group.most_free.as_ref();
    let most = most.map(|most| format!("; at most {}{free_gpus} free on one", amounts(most)));
    format!(
        "{}: wants {} with {}{asked}; {} of {} could ever, {} can now{together}{unfit}{none}{}",
        group.name,
        count(group.wanted),
        amounts(&group.amounts),
        group.ever,
        group.nodes,
        group.free,
        most.unwrap_or_default(),
    )
}
