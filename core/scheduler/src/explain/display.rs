//! Explanations for people to read.

use super::{
    Avoided, Change, Constraint, Explanation, GroupNumbers, Holder, Incapable, NODES_MAX, Outlook,
    RepairNumbers,
};
use std::fmt;
use yard_common::gpu::{GPU_PARTS, GpuCount};
use yard_common::id::{JobId, NodeId, QueueId};
use yard_common::limits::DURATION_MS_MAX;
use yard_common::spec::time::DurationMs;
use yard_common::{Amounts, Bytes, Cpus};
use yard_core::command::{Incapacity, Lack, LimitScope, capability};
use yard_core::state::State;

impl fmt::Display for Explanation {
    /// One line for the outlook, one for each constraint and change.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.outlook {
            Outlook::NotPending => write!(f, "{} is {}", self.task, self.state)?,
            Outlook::Starts => write!(f, "{} starts in the next round", self.task)?,
            Outlook::Waits(reason) => write!(f, "{} waits: {reason}", self.task)?,
        }
        for constraint in &self.constraints {
            write!(f, "\n  {constraint}")?;
        }
        for change in &self.changes {
            write!(f, "\n  would start {change}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Constraint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text(&Names::Ids))
    }
}

/// How things are called.
enum Names<'a> {
    /// By their ids and the cluster's time, as in the log.
    Ids,
    /// As people know them at a time, in `cluster_ms`, who may see these jobs alone.
    People(&'a State, u64, &'a dyn Fn(JobId) -> bool),
}

impl Constraint {
    /// As one or more lines for somebody who may see these jobs: with names, and with times from
    /// now on, in `cluster_ms`; the state's own time stands still while nothing happens. Jobs that
    /// are not seen are counted.
    #[must_use]
    pub fn told(&self, view: &State, now_ms: u64, sees: &dyn Fn(JobId) -> bool) -> String {
        self.text(&Names::People(view, now_ms, sees))
    }

    fn text(&self, names: &Names<'_>) -> String {
        match self {
            Constraint::Held(reason) => format!("held: {reason}"),
            Constraint::Suspended(reason) => format!("suspended: {reason}"),
            Constraint::Dependency(jobs) => {
                let jobs: Vec<_> = jobs.iter().map(|job| (*job, 0, 0)).collect();
                format!("waits for {}", names.jobs(&jobs))
            }
            Constraint::NotBefore(at_ms) => names.time("not before", "", *at_ms),
            Constraint::Backoff(until_ms) => names.time("next attempt", " at", *until_ms),
            Constraint::QueueClosed(queue) => {
                format!("queue {} starts nothing", names.queue(*queue))
            }
            Constraint::Throttle { running, max } => {
                format!("{running} of at most {max} tasks of the array hold resources")
            }
            Constraint::Limit(excess) => {
                let amount = |value| quantity(excess.what, value);
                format!(
                    "limit on {} of {}: {} held, {} asked, {} allowed",
                    excess.what,
                    names.scope(excess.scope),
                    amount(excess.held),
                    amount(excess.asked),
                    amount(excess.limit)
                )
            }
            Constraint::Nodes(groups) => {
                groups.iter().map(numbers).collect::<Vec<_>>().join("\n  ")
            }
            Constraint::Claimed(jobs) => {
                let jobs: Vec<_> = jobs.iter().map(|(job, nodes)| (*job, *nodes, 0)).collect();
                format!("kept for those ahead: {}", names.jobs(&jobs))
            }
            Constraint::HeldBy(holders) => {
                let holder = |holder: &Holder| (holder.job, holder.nodes, holder.gpu_parts);
                let holders: Vec<_> = holders.iter().map(holder).collect();
                format!("held by {}", names.jobs(&holders))
            }
            Constraint::InDoubt { silent, unreaped } => {
                format!("in doubt: {silent} silent, {unreaped} with processes not seen gone")
            }
            Constraint::Cordoned(nodes) => names.cordoned(nodes),
            Constraint::Incapable(all) => {
                let told: Vec<_> = all.iter().map(|one| names.incapable(one)).collect();
                told.join("\n")
            }
            Constraint::Lacking(nodes) => {
                let lacks = |(id, lack): &(NodeId, Lack)| format!("{}: {lack}", names.node(*id));
                let nodes: Vec<_> = nodes.iter().map(lacks).collect();
                format!("needs what some nodes lack; {}", nodes.join("; "))
            }
            Constraint::Avoids(nodes) => names.avoided(nodes),
            Constraint::Repair(repair) => names.repair(repair),
            Constraint::Position { queue, ahead } => {
                format!("place {} in queue {}", u64::from(*ahead) + 1, names.queue(*queue))
            }
        }
    }
}

impl Names<'_> {
    fn queue(&self, id: QueueId) -> String {
        let name = match self {
            Names::Ids => None,
            Names::People(view, ..) => view.queues.get(id).map(|queue| queue.name.to_string()),
        };
        name.unwrap_or_else(|| id.to_string())
    }

    fn node(&self, id: NodeId) -> String {
        let name = match self {
            Names::Ids => None,
            Names::People(view, ..) => view.nodes.get(id).map(|node| node.name.to_string()),
        };
        name.unwrap_or_else(|| id.to_string())
    }

    /// What nodes cannot do, and the way out.
    fn incapable(&self, all: &Incapable) -> String {
        let Incapable { name, why, nodes, is_everywhere } = all;
        let shown = list(nodes.iter().take(NODES_MAX).map(|id| self.node(*id)));
        let more = match nodes.len().saturating_sub(NODES_MAX) {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        let (who, whose, lack) = match nodes.len() {
            1 => (shown, "its", "lacks"),
            count => (format!("{count} nodes ({shown}{more})"), "their", "lack"),
        };
        match why {
            Incapacity::Unknown(_) if name.starts_with("mount.custom.") => {
                format!("{who}: {name} is not among volume_programs in {whose} agent.toml")
            }
            Incapacity::Unknown(version) => {
                format!("{who}: {name} is not known to {whose} agent ({version})")
            }
            Incapacity::Lacks(what) if capability::is_volume(name) => format!("on {who}, {what}"),
            Incapacity::Lacks(what) if *is_everywhere => format!("no node has {name}: {what}"),
            Incapacity::Lacks(what) => format!("{who} {lack} {name}: {what}"),
        }
    }

    fn avoided(&self, nodes: &[Avoided]) -> String {
        let (bad, others): (Vec<Avoided>, _) = nodes.iter().partition(|node| node.is_bad);
        let failed = |avoided: &Avoided| {
            let what = match avoided.attempt {
                Some(attempt) => format!("attempt {attempt}"),
                None => "another task".into(),
            };
            format!("{}, where {what} failed", self.node(avoided.node))
        };
        let others: Vec<String> = others.iter().map(failed).collect();
        let others = (!others.is_empty())
            .then(|| format!("avoids {}, unless nothing else is free", others.join("; ")));
        let bad = bad.first().map(|bad| {
            let node = self.node(bad.node);
            format!("stays away from {node}: its tasks fail there in a row, and nowhere else")
        });
        bad.into_iter().chain(others).collect::<Vec<_>>().join("\n")
    }

    /// What a repair has, what it waits for, and for how long.
    fn repair(&self, repair: &RepairNumbers) -> String {
        let RepairNumbers { cause, needed, left, reaping, smaller, until_ms } = repair;
        let has = u32::try_from(left.len()).unwrap_or(u32::MAX);
        let mut lines = vec![match needed.saturating_sub(has) {
            0 => format!("repair after {cause}: it has the {} that it needs", count(*needed)),
            more => format!(
                "repair after {cause}: it has {has} of {}, and needs {more} more",
                count(*needed)
            ),
        }];
        if has > 0 {
            let names = list(left.iter().take(NODES_MAX).map(|id| self.node(*id)));
            let more = if left.len() > NODES_MAX { ", ..." } else { "" };
            lines.push(format!("reserved for it: {names}{more}"));
        }
        if *reaping > 0 {
            let nodes = count(*reaping);
            lines.push(format!("processes of the last attempt are not gone yet on {nodes}"));
        }
        if let Some((at_ms, least)) = smaller {
            let what = format!("goes on smaller, with at least {}", count(*least));
            lines.push(self.time(&what, ", at", *at_ms));
        }
        lines.push(self.time("goes back to its queue", " at", *until_ms));
        lines.join("\n")
    }

    /// Cordoned nodes, and the way out.
    fn cordoned(&self, nodes: &[NodeId]) -> String {
        let names: Vec<String> = nodes.iter().map(|id| self.node(*id)).collect();
        let Names::People(..) = self else { return format!("cordoned: {}", names.join(", ")) };
        format!(
            "cordoned after failures in a row: {}; `yard node show {}` says why\n\
             an operator brings back what is well: yard node undrain {}",
            names.join(", "),
            names.first().map_or("", String::as_str),
            names.join(" ")
        )
    }

    fn scope(&self, scope: LimitScope) -> String {
        let Names::People(view, ..) = self else {
            return match scope {
                LimitScope::Queue(id) => format!("queue {id}"),
                LimitScope::Workspace(id) => format!("workspace {id}"),
                LimitScope::Owner(id) => format!("owner {id}"),
                LimitScope::EachOwner(id) => format!("each owner in queue {id}"),
            };
        };
        match scope {
            LimitScope::Queue(id) => format!("queue {}", self.queue(id)),
            LimitScope::Workspace(id) => {
                let name = view.workspaces.get(id).map(|workspace| workspace.name.to_string());
                format!("workspace {}", name.unwrap_or_else(|| id.to_string()))
            }
            LimitScope::Owner(id) => {
                let name = view.principals.get(id).map(|user| user.name.to_string());
                format!("owner {}", name.unwrap_or_else(|| id.to_string()))
            }
            LimitScope::EachOwner(id) => format!("each owner in queue {}", self.queue(id)),
        }
    }

    /// A time of the cluster. What it counts from means nothing to people.
    fn time(&self, what: &str, at: &str, at_ms: u64) -> String {
        let Names::People(_, now_ms, _) = self else { return format!("{what}{at} {at_ms} ms") };
        let left_ms = at_ms.saturating_sub(*now_ms);
        if left_ms == 0 {
            return format!("{what}: now");
        }
        // Up to the second, and never nothing.
        let left_ms = left_ms.div_ceil(1_000).saturating_mul(1_000).min(DURATION_MS_MAX);
        match DurationMs::new(left_ms) {
            Some(left) => format!("{what}: in {left}"),
            None => format!("{what}: later"),
        }
    }

    /// Jobs, with the nodes and the parts of GPUs that are theirs.
    fn jobs(&self, jobs: &[(JobId, u32, u64)]) -> String {
        let share = |nodes: u32, parts: u64| match (nodes, parts) {
            (0, _) => String::new(),
            (nodes, 0) => format!(" ({})", count(nodes)),
            (nodes, parts) => format!(" ({}, {} GPUs)", count(nodes), gpus(parts)),
        };
        let sees = |job: JobId| match self {
            Names::Ids => true,
            Names::People(.., sees) => sees(job),
        };
        let (seen, hidden): (Vec<_>, Vec<_>) = jobs.iter().partition(|(job, ..)| sees(*job));
        let mut told: Vec<String> = Vec::new();
        if !seen.is_empty() {
            let seen =
                seen.iter().map(|(job, nodes, parts)| format!("{job}{}", share(*nodes, *parts)));
            told.push(format!("job {}", list(seen)));
        }
        if !hidden.is_empty() {
            let nodes = hidden.iter().fold(0u32, |sum, (_, nodes, _)| sum.saturating_add(*nodes));
            let parts = hidden.iter().fold(0u64, |sum, (.., parts)| sum.saturating_add(*parts));
            let other = if seen.is_empty() { "" } else { "other " };
            let plural = if hidden.len() == 1 { "" } else { "s" };
            let share = share(nodes, parts);
            told.push(format!("{} {other}job{plural} that you may not see{share}", hidden.len()));
        }
        told.join(" and ")
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Nodes(nodes) => write!(f, "with {}", count(*nodes)),
            Change::Gpus(gpus) => write!(f, "with {gpus} GPUs a node"),
            Change::Limit { what, bound } => {
                write!(f, "with a limit on {what} of {}", quantity(what, *bound))
            }
            Change::Release => write!(f, "if released"),
            Change::OpenQueue => write!(f, "if its queue were opened"),
        }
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
