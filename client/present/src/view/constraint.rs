//! The wording of constraints: why a task is pending, and which changes would let it start.
//!
//! The coordinator fills the API's `text` fields with these functions, and clients print them.

use crate::text;
use yard_common::gpu::GPU_PARTS;
use yard_proto::v1;
use yard_proto::v1::constraint::What;

/// The most node names in one list.
const NODE_NAMES_MAX: usize = 16;

/// The text of a constraint that a client received, at cluster time `now_ms`.
///
/// The coordinator's text is preferred, because it may include details that the message lacks.
/// Node counts and queue positions are complete, so they read the same with every coordinator.
pub fn text(constraint: &v1::Constraint, now_ms: u64) -> String {
    match &constraint.what {
        Some(what @ What::Nodes(list)) if !list.groups.is_empty() => describe(what, now_ms),
        Some(what @ What::Position(_)) => describe(what, now_ms),
        _ if !constraint.text.is_empty() => constraint.text.clone(),
        Some(what) => describe(what, now_ms),
        None => "a constraint unknown to this version".into(),
    }
}

/// Describes a constraint in one or more lines, with times relative to cluster time `now_ms`.
pub fn describe(what: &What, now_ms: u64) -> String {
    match what {
        What::Held(reason) => format!("held: {reason}"),
        What::Suspended(reason) => format!("suspended: {reason}"),
        What::Dependency(ids) => {
            let visible = ids.job_ids.iter().map(u64::to_string).collect();
            let hidden = v1::HiddenJobs { jobs: ids.hidden, ..v1::HiddenJobs::default() };
            format!("waits for {}", jobs(visible, Some(hidden)))
        }
        What::NotBeforeClusterMs(at_ms) => format!("not before: {}", when(*at_ms, now_ms)),
        What::BackoffClusterMs(at_ms) => format!("next attempt: {}", when(*at_ms, now_ms)),
        What::QueueClosed(queue) => format!("queue {queue} is closed and starts no jobs"),
        What::Throttle(v1::Throttle { running, max }) => {
            format!("{running} of at most {max} tasks of the array hold resources")
        }
        What::Limit(limit) => exceeded_limit(limit),
        What::Nodes(list) => list.groups.iter().map(group).collect::<Vec<_>>().join("\n"),
        What::Claimed(claims) => {
            let job = |one: &v1::Claim| format!("{}{}", one.job_id, usage(one.nodes, 0));
            let visible = claims.claims.iter().map(job).collect();
            format!("reserved for jobs ahead in the queue: {}", jobs(visible, claims.hidden))
        }
        What::HeldBy(held) => {
            let job =
                |one: &v1::Holder| format!("{}{}", one.job_id, usage(one.nodes, one.gpu_parts));
            format!("held by {}", jobs(held.holders.iter().map(job).collect(), held.hidden))
        }
        What::InDoubt(v1::InDoubt { silent, unreaped }) => format!(
            "nodes in doubt: {silent} unreachable, {unreaped} with processes that may still run"
        ),
        What::Position(v1::QueuePosition { queue, ahead }) => match ahead {
            0 => format!("the job is next in queue {queue}"),
            1 => format!("1 job is ahead of it in queue {queue}"),
            ahead => format!("{ahead} jobs are ahead of it in queue {queue}"),
        },
        What::Cordoned(v1::CordonedNodes { nodes }) => format!(
            "cordoned after consecutive failures: {}; `yard node show {}` shows why\n\
             an operator returns healthy nodes to service: yard node undrain {}",
            nodes.join(", "),
            nodes.first().map_or("NODE", String::as_str),
            nodes.join(" ")
        ),
        What::Avoided(list) => avoided(&list.nodes, None),
        What::Lacking(list) => missing(list.nodes.iter().map(|one| (&one.node, &one.path))),
        What::Repair(numbers) => repair(numbers, None, now_ms),
        What::Machines(waits) => super::pool_wait::describe(waits, now_ms),
    }
}

/// Describes a change that would let a task start immediately.
pub fn change(what: &v1::change::What) -> String {
    use v1::change::What as Change;
    match what {
        Change::Nodes(count) => format!("request {}", nodes(*count)),
        Change::Gpus(1) => "request 1 GPU per node".into(),
        Change::Gpus(count) => format!("request {count} GPUs per node"),
        Change::Limit(v1::HigherLimit { what, bound }) => {
            format!("raise the limit on {what} to {}", quantity(what, *bound))
        }
        Change::Release(_) => "release or resume the job".into(),
        Change::OpenQueue(_) => "open the job's queue".into(),
    }
}

/// Nodes that lack a capability, all for the same reason.
#[derive(Clone, Debug)]
pub struct MissingCapability<'a> {
    /// The name of the capability.
    pub name: &'a str,
    /// The names of the nodes.
    pub nodes: Vec<String>,
    /// Why they lack it.
    pub cause: CapabilityCause<'a>,
    /// Whether this is true of every node of the cluster.
    pub is_everywhere: bool,
}

/// Why a node lacks a capability.
#[derive(Clone, Copy, Debug)]
pub enum CapabilityCause<'a> {
    /// The agent, which has this version, does not know the capability.
    UnknownToAgent(&'a str),
    /// A prerequisite is missing, as the agent describes it.
    Prerequisite(&'a str),
    /// The capability is a volume, which is unavailable as the agent describes it.
    Volume(&'a str),
}

/// Describes nodes that lack a capability, with the fix.
pub fn missing_capability(missing: &MissingCapability<'_>) -> String {
    let name = missing.name;
    let shown = node_list(&missing.nodes);
    let (who, whose, lack) = match missing.nodes.len() {
        1 => (shown, "its", "lacks"),
        count => (format!("{count} nodes ({shown})"), "their", "lack"),
    };
    match missing.cause {
        CapabilityCause::UnknownToAgent(_) if name.starts_with("mount.custom.") => {
            format!("{who}: {name} is not among volume_programs in {whose} agent.toml")
        }
        CapabilityCause::UnknownToAgent(version) => {
            format!("{who}: {whose} agent ({version}) does not support {name}")
        }
        CapabilityCause::Volume(why) => format!("on {who}, {why}"),
        CapabilityCause::Prerequisite(why) if missing.is_everywhere => {
            format!("no node has {name}: {why}")
        }
        CapabilityCause::Prerequisite(why) => format!("{who} {lack} {name}: {why}"),
    }
}

/// Describes nodes that lack a path, from pairs of a node's name and its problem.
pub fn missing(nodes: impl Iterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> String {
    let nodes: Vec<String> =
        nodes.map(|(node, problem)| format!("{}: {}", node.as_ref(), problem.as_ref())).collect();
    format!("some nodes lack what the job needs; {}", nodes.join("; "))
}

/// Describes the nodes on which a job has failed. The job does not use the `excluded` one even if
/// no other node is free.
pub fn avoided(nodes: &[v1::AvoidedNode], excluded: Option<&str>) -> String {
    let failure = |one: &v1::AvoidedNode| match one.attempt {
        Some(attempt) => format!("{}, where attempt {attempt} failed", one.node),
        None => format!("{}, where another task failed", one.node),
    };
    let others = nodes.iter().filter(|one| Some(one.node.as_str()) != excluded);
    let others: Vec<String> = others.map(failure).collect();
    let others = (!others.is_empty())
        .then(|| format!("avoids {}, unless no other node is free", others.join("; ")));
    let excluded = excluded
        .map(|node| format!("excludes {node}: the job's tasks fail repeatedly on this node only"));
    excluded.into_iter().chain(others).collect::<Vec<_>>().join("\n")
}

/// Describes a gang that waits for replacement nodes. It may shrink to `nodes_min`, if known.
pub fn repair(repair: &v1::Repair, nodes_min: Option<u32>, now_ms: u64) -> String {
    let cause = text::cause(&repair.cause.unwrap_or_default());
    let has = u32::try_from(repair.nodes.len()).unwrap_or(u32::MAX);
    let needed = nodes(repair.needed);
    let mut lines = vec![match repair.needed.saturating_sub(has) {
        0 => format!("repair after {cause}: it has the {needed} that it needs"),
        more => format!("repair after {cause}: it has {has} of {needed}, and needs {more} more"),
    }];
    if has > 0 {
        lines.push(format!("reserved for the job: {}", node_list(&repair.nodes)));
    }
    if repair.reaping > 0 {
        let count = nodes(repair.reaping);
        lines.push(format!("processes of the last attempt have not exited yet on {count}"));
    }
    if let Some(at_ms) = repair.smaller_cluster_ms {
        let least = nodes_min.map(|count| format!(" (at least {count})")).unwrap_or_default();
        lines.push(format!("restarts with fewer nodes{least}: {}", when(at_ms, now_ms)));
    }
    lines.push(format!("returns to its queue: {}", when(repair.until_cluster_ms, now_ms)));
    lines.join("\n")
}

fn exceeded_limit(limit: &v1::LimitPassed) -> String {
    let [held, asked, allowed] =
        [limit.held, limit.asked, limit.limit].map(|value| quantity(&limit.what, value));
    let what = &limit.what;
    let scope = quota_scope(limit);
    let line =
        format!("limit on {what}{scope}: {held} in use, {asked} requested, {allowed} allowed");
    if limit.asked <= limit.limit {
        return line;
    }
    let fix = quota_fix(limit);
    format!("{line}\nthe request alone exceeds the quota, so it can never start under it\n{fix}")
}

/// The message and the fix of the warning about a new job that exceeds a whole quota.
pub fn exceeds_whole_quota(limit: &v1::LimitPassed) -> (String, String) {
    let [asked, allowed] = [limit.asked, limit.limit].map(|value| quantity(&limit.what, value));
    let what = &limit.what;
    let scope = quota_scope(limit);
    let message = format!(
        "the job can never start: the quota on {what}{scope} is {allowed}, and the job alone \
         needs {asked}"
    );
    (message, quota_fix(limit))
}

fn quota_scope(limit: &v1::LimitPassed) -> String {
    use v1::limit_scope::What as Scope;
    match limit.scope.as_ref().and_then(|scope| scope.what.as_ref()) {
        Some(Scope::Queue(name)) => format!(" of queue {name}"),
        Some(Scope::Workspace(name)) => format!(" of workspace {name}"),
        Some(Scope::Owner(name)) => format!(" of owner {name}"),
        Some(Scope::EachOwnerInQueue(name)) => format!(" of each owner in queue {name}"),
        None => String::new(),
    }
}

fn quota_fix(limit: &v1::LimitPassed) -> String {
    let raise = quota_command(limit).map(|command| format!(": {command}")).unwrap_or_default();
    format!("request less, or ask an administrator to raise the quota{raise}")
}

/// The command that changes a quota, if there is a flag for it.
fn quota_command(limit: &v1::LimitPassed) -> Option<String> {
    use v1::limit_scope::What as Scope;
    let target = match limit.scope.as_ref()?.what.as_ref()? {
        Scope::Queue(name) => format!("queue set {name}"),
        Scope::Workspace(name) => format!("workspace set {name}"),
        Scope::Owner(name) => format!("user set {name}"),
        Scope::EachOwnerInQueue(name) => format!("queue set {name} --each-user"),
    };
    let what = limit.what.as_str();
    matches!(what, "gpus" | "tasks").then(|| format!("yard {target} --{what}-max N"))
}

/// The amount of a limited resource, in its usual unit.
fn quantity(resource: &str, value: u64) -> String {
    match resource {
        "gpus" => text::gpus(value),
        "cpus" => text::cpus(value),
        "memory" | "disk" => text::bytes(value),
        _ => value.to_string(),
    }
}

/// A cluster time relative to now, rounded up to the second.
pub(super) fn when(at_ms: u64, now_ms: u64) -> String {
    match at_ms.saturating_sub(now_ms) {
        0 => "now".into(),
        left_ms => format!("in {}", text::duration(left_ms.saturating_add(999))),
    }
}

/// Lists the jobs that the caller may see, and counts the others.
fn jobs(visible: Vec<String>, hidden: Option<v1::HiddenJobs>) -> String {
    let other = if visible.is_empty() { "" } else { "other " };
    let visible = (!visible.is_empty()).then_some(visible);
    let visible = visible.map(|jobs| format!("job {}", jobs.join(", ")));
    let hidden = hidden.filter(|hidden| hidden.jobs > 0).map(|hidden| {
        let plural = if hidden.jobs == 1 { "" } else { "s" };
        let usage = usage(hidden.nodes, hidden.gpu_parts);
        format!("{} {other}job{plural} that you may not see{usage}", hidden.jobs)
    });
    visible.into_iter().chain(hidden).collect::<Vec<_>>().join(" and ")
}

/// The nodes and GPUs of a job, in parentheses.
fn usage(count: u32, gpu_parts: u64) -> String {
    match (count, gpu_parts) {
        (0, _) => String::new(),
        (_, 0) => format!(" ({})", nodes(count)),
        _ => format!(" ({}, {})", nodes(count), gpus(gpu_parts)),
    }
}

fn node_list(names: &[String]) -> String {
    let shown = names[..names.len().min(NODE_NAMES_MAX)].join(", ");
    match names.len().saturating_sub(NODE_NAMES_MAX) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// The request of a group, how many nodes match it, and why the others do not.
fn group(group: &v1::GroupNumbers) -> String {
    let mut out = match group.name.as_str() {
        "main" => format!("the job needs {}", request(group)),
        role => format!("role {role} needs {}", request(group)),
    };
    if group.lacks_gpus {
        return out + ", and no node has a GPU";
    }
    let ever = group.ever;
    let all = nodes(group.nodes);
    let free = group.free;
    out.push_str(&format!("\n{ever} of {all} could ever run it, {free} can now"));
    if let Some(together) = group.together {
        out.push_str(&format!(", {together} of them together"));
    }
    if !group.unfit.is_empty() {
        out.push_str(&format!("\nother nodes: {}", unfit(group)));
    }
    if let Some(free) = &group.most_free {
        let mut parts = vec![cpus(free.cpu_milli), memory(free.memory_bytes)];
        parts.extend((free.disk_bytes > 0).then(|| disk(free.disk_bytes)));
        let free_gpus = u64::from(group.most_free_gpus) * u64::from(GPU_PARTS);
        parts.extend((group.gpu_parts > 0).then(|| gpus(free_gpus)));
        // Among the nodes that could ever run it; if there are none, among the too small ones.
        let which = if group.ever > 0 { "one matching node" } else { "any one node" };
        out.push_str(&format!("\nat most {} are free on {which}", parts.join(", ")));
    }
    if group.memory_reserved_bytes > 0 {
        out.push_str(&format!(
            "\na node reserves {} of its memory for the system: request less, or lower \
             memory_reserve in its agent.toml",
            text::bytes(group.memory_reserved_bytes)
        ));
    }
    out
}

/// The request of a group, such as `2 nodes with 6 CPUs, 8 GPUs each`.
pub(super) fn request(group: &v1::GroupNumbers) -> String {
    let amounts = group.amounts.unwrap_or_default();
    // Where a default cannot be derived from any node, it is the smallest valid amount: a
    // thousandth of a CPU and no memory. The user did not request that, so it is left out.
    let parts = [
        (amounts.cpu_milli > 1).then(|| cpus(amounts.cpu_milli)),
        (amounts.memory_bytes > 0).then(|| memory(amounts.memory_bytes)),
        (amounts.disk_bytes > 0).then(|| disk(amounts.disk_bytes)),
        (group.gpu_parts > 0).then(|| match group.mig_profile.as_str() {
            "" => gpus(group.gpu_parts),
            profile => format!("{} of {profile}", text::gpus(group.gpu_parts)),
        }),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    if parts.is_empty() {
        return nodes(group.wanted);
    }
    let each = if group.wanted == 1 { "" } else { " each" };
    format!("{} with {}{each}", nodes(group.wanted), parts.join(", "))
}

/// The nodes that cannot run a group, counted by reason.
pub(super) fn unfit(group: &v1::GroupNumbers) -> String {
    let counts = group.unfit.iter().map(|one| format!("{} {}", one.nodes, unfit_of(one)));
    counts.collect::<Vec<_>>().join(", ")
}

pub(super) fn nodes(count: u32) -> String {
    if count == 1 { "1 node".into() } else { format!("{count} nodes") }
}

pub(super) fn cpus(milli: u64) -> String {
    format!("{} {}", text::cpus(milli), if milli == 1_000 { "CPU" } else { "CPUs" })
}

pub(super) fn memory(bytes: u64) -> String {
    format!("{} memory", text::bytes(bytes))
}

pub(super) fn disk(bytes: u64) -> String {
    format!("{} disk", text::bytes(bytes))
}

pub(super) fn gpus(parts: u64) -> String {
    format!("{} {}", text::gpus(parts), if parts == u64::from(GPU_PARTS) { "GPU" } else { "GPUs" })
}

fn unfit_of(count: &v1::UnfitCount) -> &'static str {
    match count.why() {
        v1::Unfit::Unspecified => "for a reason unknown to this version",
        v1::Unfit::Pool => "in another pool",
        v1::Unfit::Excluded => "excluded by the job",
        v1::Unfit::NotNamed => "not named by the job",
        v1::Unfit::Label => "without a required label",
        v1::Unfit::Spot => "ruled out by the job's spot setting",
        v1::Unfit::Incapable => "without a required capability",
        v1::Unfit::GpuKind => "without a matching GPU",
        v1::Unfit::CpusEver => "with too few CPUs",
        v1::Unfit::MemoryEver => "with too little memory",
        v1::Unfit::DiskEver => "with too little disk",
        v1::Unfit::GpusEver => "with too few GPUs",
        v1::Unfit::NotUp => "not up",
        v1::Unfit::Cordoned => "cordoned",
        v1::Unfit::Unwell => "unhealthy",
        v1::Unfit::Setup => "with unfinished pool setup",
        v1::Unfit::Lacks => "without a required directory, program or volume",
        v1::Unfit::Maintenance => "in maintenance",
        v1::Unfit::Draining => "drained",
        v1::Unfit::PlannedDrain => "to be drained before the job could finish",
        v1::Unfit::NotIdle => "not idle",
        v1::Unfit::Full => "at the limit of assignments per node",
        v1::Unfit::Cpus => "with too few CPUs free",
        v1::Unfit::Memory => "with too little memory free",
        v1::Unfit::Disk => "with too little disk free",
        v1::Unfit::Gpus => "with too few GPUs free",
    }
}

#[cfg(test)]
mod tests;
