//! Describes constraints: why a task is pending, and which changes would let it start.
//!
//! The coordinator fills the API's `text` fields with these functions, and clients print them.
//!
//! The released API has these names:
//!
//! - `what`: the kind of a constraint, a change or a quota scope; or the resource of a quota.
//! - `LimitPassed`: an exceeded quota.
//! - `Held`: the job is on hold.
//! - `HeldBy`: other jobs, each a `Holder`, occupy the nodes.
//! - `Claimed`: jobs ahead in the queue wait for the same nodes.
//! - `GroupNumbers`: the request and the node counts of one role of a gang.

use super::constraint_jobs::JobList;
use crate::text;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_proto::v1;
use yard_proto::v1::constraint::What as Kind;

/// The maximum number of node names in one list.
const NODE_NAMES_MAX: usize = 16;

/// The text of a constraint that a client received, with times relative to `now_cluster_ms`.
///
/// The coordinator's text is preferred, because it may include details that the structured fields
/// lack. Node counts and queue positions need no such details, so the client words them itself, and
/// their text does not depend on the coordinator's version.
pub fn display_text(constraint: &v1::Constraint, now_cluster_ms: u64) -> String {
    match &constraint.what {
        Some(kind @ Kind::Nodes(group_list)) if !group_list.groups.is_empty() => {
            describe(kind, now_cluster_ms)
        }
        Some(kind @ Kind::Position(_)) => describe(kind, now_cluster_ms),
        _ if !constraint.text.is_empty() => constraint.text.clone(),
        Some(kind) => describe(kind, now_cluster_ms),
        None => "a constraint unknown to this version".into(),
    }
}

/// The constraints that keep a task from starting. If the task could not even start on an empty
/// cluster, other jobs are not among them.
pub fn causes(explanation: &v1::Explanation) -> impl Iterator<Item = &v1::Constraint> {
    let is_unsatisfiable = explanation.reason() == v1::PendingReason::Unsatisfiable;
    explanation.constraints.iter().filter(move |constraint| {
        let is_about_other_jobs =
            matches!(constraint.what, Some(Kind::HeldBy(_) | Kind::Claimed(_) | Kind::Position(_)));
        !(is_unsatisfiable && is_about_other_jobs)
    })
}

/// Describes a constraint in one or more lines, with times relative to `now_cluster_ms`.
pub fn describe(constraint: &Kind, now_cluster_ms: u64) -> String {
    match constraint {
        Kind::Held(reason) if reason.is_empty() => "held".into(),
        Kind::Suspended(reason) if reason.is_empty() => "suspended".into(),
        Kind::Held(reason) => format!("held: {reason}"),
        Kind::Suspended(reason) => format!("suspended: {reason}"),
        Kind::Dependency(jobs) => JobList::from(jobs).to_string(),
        Kind::NotBeforeClusterMs(at_ms) => {
            format!("not before: {}", relative_time(*at_ms, now_cluster_ms))
        }
        Kind::BackoffClusterMs(at_ms) => {
            format!("next attempt: {}", relative_time(*at_ms, now_cluster_ms))
        }
        Kind::QueueClosed(queue) => format!("queue {queue} is closed and starts no jobs"),
        Kind::Throttle(v1::Throttle { running, max }) => {
            format!("{running} of at most {max} tasks of the array hold resources")
        }
        Kind::Limit(excess) => describe_exceeded_quota(excess),
        Kind::Nodes(group_list) => {
            group_list.groups.iter().map(describe_group).collect::<Vec<_>>().join("\n")
        }
        Kind::Claimed(jobs) => JobList::from(jobs).to_string(),
        Kind::HeldBy(jobs) => JobList::from(jobs).to_string(),
        Kind::InDoubt(v1::InDoubt { silent: unreachable, unreaped }) => {
            let counts =
                [(*unreachable, "unreachable"), (*unreaped, "with processes that may still run")];
            let counts = counts.iter().filter(|(count, _)| *count > 0);
            let parts: Vec<_> = counts.map(|(count, state)| format!("{count} {state}")).collect();
            format!("nodes in doubt: {}", parts.join(", "))
        }
        Kind::Position(v1::QueuePosition { queue, ahead: jobs_ahead }) => match jobs_ahead {
            0 => format!("the job is next in queue {queue}"),
            1 => format!("1 job is ahead of it in queue {queue}"),
            jobs_ahead => format!("{jobs_ahead} jobs are ahead of it in queue {queue}"),
        },
        Kind::Cordoned(v1::CordonedNodes { nodes }) => format!(
            "cordoned after consecutive failures: {}; `yard node show {}` shows why\n\
             an operator returns healthy nodes to service: yard node undrain {}",
            nodes.join(", "),
            nodes.first().map_or("NODE", String::as_str),
            nodes.join(" ")
        ),
        Kind::Avoided(avoided_nodes) => {
            describe_avoided_nodes(&avoided_nodes.nodes, /* excluded_node */ None)
        }
        // `entry.path` names what the node lacks: a path or a capability.
        Kind::Lacking(lacking_nodes) => describe_missing_paths(
            lacking_nodes.nodes.iter().map(|entry| (&entry.node, &entry.path)),
        ),
        Kind::Repair(repair_status) => {
            describe_repair(repair_status, /* nodes_min */ None, now_cluster_ms)
        }
        Kind::Machines(pool_waits) => super::pool_wait::describe(pool_waits, now_cluster_ms),
    }
}

/// Describes a trial that its search has paused, or has not started yet.
pub fn describe_search_wait(is_paused: bool) -> &'static str {
    if is_paused {
        "early stopping has paused the trial; it continues if it is promoted"
    } else {
        "the search has not started this trial yet; it runs at most search.max_running at a time"
    }
}

/// Describes a change that would let a task start immediately.
pub fn describe_change(change: &v1::change::What) -> String {
    use v1::change::What as Change;
    match change {
        Change::Nodes(count) => format!("request {}", format_nodes(*count)),
        Change::Gpus(1) => "request 1 GPU per node".into(),
        Change::Gpus(count) => format!("request {count} GPUs per node"),
        Change::Limit(v1::HigherLimit { what: resource, bound: new_limit }) => {
            format!("raise the limit on {resource} to {}", format_quantity(resource, *new_limit))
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
    /// Why the nodes lack the capability.
    pub cause: CapabilityCause<'a>,
    /// Whether every node of the cluster lacks it for this reason.
    pub is_everywhere: bool,
}

/// Why a node lacks a capability.
#[derive(Clone, Copy, Debug)]
pub enum CapabilityCause<'a> {
    /// The agent does not support the capability. Contains the agent's version.
    UnknownToAgent(&'a str),
    /// A prerequisite is missing. Contains the agent's description of the problem.
    Prerequisite(&'a str),
    /// The capability is a volume that is unavailable. Contains the agent's description of the
    /// problem.
    Volume(&'a str),
}

/// Describes nodes that lack a capability, with the fix.
pub fn describe_missing_capability(missing: &MissingCapability<'_>) -> String {
    let name = missing.name;
    let node_names = format_node_list(&missing.nodes);
    let (subject, possessive, verb) = match missing.nodes.len() {
        1 => (node_names, "its", "lacks"),
        count => (format!("{count} nodes ({node_names})"), "their", "lack"),
    };
    match missing.cause {
        CapabilityCause::UnknownToAgent(_) if name.starts_with("mount.custom.") => {
            format!("{subject}: {name} is not among volume_programs in {possessive} agent.toml")
        }
        CapabilityCause::UnknownToAgent(version) => {
            format!("{subject}: {possessive} agent ({version}) does not support {name}")
        }
        CapabilityCause::Volume(reason) => format!("on {subject}, {reason}"),
        CapabilityCause::Prerequisite(reason) if missing.is_everywhere => {
            format!("no node has {name}: {reason}")
        }
        CapabilityCause::Prerequisite(reason) => format!("{subject} {verb} {name}: {reason}"),
    }
}

/// Describes nodes that lack a path or a capability that the job needs. Each item of `nodes` is a
/// node's name, and what that node lacks.
pub fn describe_missing_paths(
    nodes: impl Iterator<Item = (impl AsRef<str>, impl AsRef<str>)>,
) -> String {
    let node_problems: Vec<String> =
        nodes.map(|(node, problem)| format!("{}: {}", node.as_ref(), problem.as_ref())).collect();
    format!("some nodes lack what the job needs; {}", node_problems.join("; "))
}

/// Describes the nodes that a job avoids because it has failed on them. The job may still use those
/// as a last resort, but never `excluded_node`.
pub fn describe_avoided_nodes(nodes: &[v1::AvoidedNode], excluded_node: Option<&str>) -> String {
    let describe_failure = |entry: &v1::AvoidedNode| match entry.attempt {
        Some(attempt) => format!("{}, where attempt {attempt} failed", entry.node),
        None => format!("{}, where another task failed", entry.node),
    };
    let other_nodes = nodes.iter().filter(|entry| Some(entry.node.as_str()) != excluded_node);
    let failures: Vec<String> = other_nodes.map(describe_failure).collect();
    let avoided_line = (!failures.is_empty())
        .then(|| format!("avoids {}, unless no other node is free", failures.join("; ")));
    let excluded_line = excluded_node
        .map(|node| format!("excludes {node}: the job's tasks fail repeatedly on this node only"));
    excluded_line.into_iter().chain(avoided_line).collect::<Vec<_>>().join("\n")
}

/// Describes a gang that waits for replacement nodes. `nodes_min` is the smallest size at which the
/// gang may restart, if the caller knows it.
pub fn describe_repair(repair: &v1::Repair, nodes_min: Option<u32>, now_cluster_ms: u64) -> String {
    let cause = text::cause(&repair.cause.unwrap_or_default());
    let reserved_count = u32::try_from(repair.nodes.len()).unwrap_or(u32::MAX);
    let needed_nodes = format_nodes(repair.needed);
    let mut lines = vec![match repair.needed.saturating_sub(reserved_count) {
        0 => format!("repair after {cause}: it has the {needed_nodes} that it needs"),
        missing_count => format!(
            "repair after {cause}: it has {reserved_count} of {needed_nodes}, and needs \
             {missing_count} more"
        ),
    }];
    if reserved_count > 0 {
        lines.push(format!("reserved for the job: {}", format_node_list(&repair.nodes)));
    }
    if repair.reaping > 0 {
        let reaping_nodes = format_nodes(repair.reaping);
        lines.push(format!("processes of the last attempt have not exited yet on {reaping_nodes}"));
    }
    if let Some(shrink_at_ms) = repair.smaller_cluster_ms {
        let minimum_suffix =
            nodes_min.map(|count| format!(" (at least {count})")).unwrap_or_default();
        lines.push(format!(
            "restarts with fewer nodes{minimum_suffix}: {}",
            relative_time(shrink_at_ms, now_cluster_ms)
        ));
    }
    let requeue_at_ms = repair.until_cluster_ms;
    lines.push(format!("returns to its queue: {}", relative_time(requeue_at_ms, now_cluster_ms)));
    lines.join("\n")
}

fn describe_exceeded_quota(excess: &v1::LimitPassed) -> String {
    let line = quota_usage_line(excess, "in use");
    if excess.asked <= excess.limit {
        return line;
    }
    let fix = raise_quota_hint(excess);
    format!("{line}\nthe request alone exceeds the quota, so it can never start under it\n{fix}")
}

/// Describes a quota that an exclusive job exceeds on some nodes, but not on smaller ones.
pub fn describe_wait_for_smaller_nodes(excess: &v1::LimitPassed) -> String {
    let line = quota_usage_line(excess, "in use");
    format!("{line}\nthe available nodes have too many GPUs, so the job waits for smaller ones")
}

/// Describes a quota that an exclusive job exceeds on all nodes, although its request does not.
pub fn describe_exclusive_nodes_over_quota(excess: &v1::LimitPassed) -> String {
    let line = quota_usage_line(excess, "in use");
    let fix = exclusive_quota_hint(excess);
    format!("{line}\nan exclusive job counts all GPUs of its nodes, so it can never start\n{fix}")
}

/// Describes the change that raises an exceeded quota to `new_limit`.
pub fn describe_higher_quota(excess: &v1::LimitPassed, new_limit: u64) -> String {
    let resource = &excess.what;
    let model = gpu_model_prefix(excess);
    let scope = quota_scope_suffix(excess);
    let amount = format_quantity(resource, new_limit);
    format!("raise the limit on {model}{resource}{scope} to {amount}")
}

fn quota_usage_line(excess: &v1::LimitPassed, usage_label: &str) -> String {
    let resource = &excess.what;
    let used = format_quantity(resource, excess.held);
    let requested = format_quantity(resource, excess.asked);
    let allowed = format_quantity(resource, excess.limit);
    let model = gpu_model_prefix(excess);
    let scope = quota_scope_suffix(excess);
    format!(
        "limit on {model}{resource}{scope}: {used} {usage_label}, {requested} requested, \
         {allowed} allowed"
    )
}

/// Why a singleton waits for a job that is not among its dependencies.
pub const SINGLETON_WAIT: &str =
    "it is a singleton, so it waits for its owner's other jobs with the same name";

/// Describes a quota whose remainder is set aside for jobs ahead. `excess` counts that as used.
#[must_use]
pub fn describe_claimed_quota(excess: &v1::LimitPassed) -> String {
    quota_usage_line(excess, "in use or set aside for jobs ahead")
}

/// The warning about a new job whose request alone exceeds a quota, as a message and a fix.
pub fn request_exceeds_quota_warning(excess: &v1::LimitPassed) -> (String, String) {
    let resource = &excess.what;
    let requested = format_quantity(resource, excess.asked);
    let allowed = format_quantity(resource, excess.limit);
    let model = gpu_model_prefix(excess);
    let scope = quota_scope_suffix(excess);
    let message = format!(
        "the job can never start: the quota on {model}{resource}{scope} is {allowed}, and the job \
         alone needs {requested}"
    );
    (message, raise_quota_hint(excess))
}

/// The warning about a new exclusive job whose request fits a quota but whose whole nodes do not,
/// as a message and a fix.
pub fn exclusive_nodes_exceed_quota_warning(excess: &v1::LimitPassed) -> (String, String) {
    let resource = &excess.what;
    let needed = format_quantity(resource, excess.asked);
    let allowed = format_quantity(resource, excess.limit);
    let model = gpu_model_prefix(excess);
    let scope = quota_scope_suffix(excess);
    let message = format!(
        "the job will stay queued: the quota on {model}{resource}{scope} is {allowed}, and an \
         exclusive job counts all GPUs of its nodes, here at least {needed}"
    );
    (message, exclusive_quota_hint(excess))
}

fn gpu_model_prefix(excess: &v1::LimitPassed) -> String {
    if excess.gpu_model.is_empty() { String::new() } else { format!("{} ", excess.gpu_model) }
}

fn quota_scope_suffix(excess: &v1::LimitPassed) -> String {
    use v1::limit_scope::What as Scope;
    match excess.scope.as_ref().and_then(|scope| scope.what.as_ref()) {
        Some(Scope::Queue(name)) => format!(" of queue {name}"),
        Some(Scope::Workspace(name)) => format!(" of workspace {name}"),
        Some(Scope::Owner(name)) => format!(" of owner {name}"),
        Some(Scope::EachOwnerInQueue(name)) => format!(" of each owner in queue {name}"),
        None => String::new(),
    }
}

fn raise_quota_hint(excess: &v1::LimitPassed) -> String {
    format!("request less, or {}", ask_to_raise_quota(excess))
}

fn exclusive_quota_hint(excess: &v1::LimitPassed) -> String {
    let raise_quota = ask_to_raise_quota(excess);
    format!("leave out exclusive (in a Slurm job: --exclusive and --mem=0), or {raise_quota}")
}

fn ask_to_raise_quota(excess: &v1::LimitPassed) -> String {
    let command_suffix =
        quota_command(excess).map(|command| format!(": {command}")).unwrap_or_default();
    format!("ask an administrator to raise the quota{command_suffix}")
}

/// The command that changes a quota, if there is a flag for it.
fn quota_command(excess: &v1::LimitPassed) -> Option<String> {
    use v1::limit_scope::What as Scope;
    let subcommand = match excess.scope.as_ref()?.what.as_ref()? {
        Scope::Queue(name) => format!("queue set {name}"),
        Scope::Workspace(name) => format!("workspace set {name}"),
        Scope::Owner(name) => format!("user set {name}"),
        Scope::EachOwnerInQueue(name) => format!("queue set {name} --each-user"),
    };
    let resource = excess.what.as_str();
    let model_flag = match excess.gpu_model.as_str() {
        "" => String::new(),
        model => format!(" --gpu-model {model}"),
    };
    matches!(resource, "gpus" | "tasks")
        .then(|| format!("yard {subcommand} --{resource}-max N{model_flag}"))
}

/// Formats the amount of a limited resource in its usual unit.
fn format_quantity(resource: &str, value: u64) -> String {
    match resource {
        "gpus" => text::gpus(value),
        "cpus" => text::cpus(value),
        "memory" | "disk" => text::bytes(value),
        _ => value.to_string(),
    }
}

/// Formats a future cluster time as `in 5m`, rounded up to the second. A past time is `now`.
pub(super) fn relative_time(at_cluster_ms: u64, now_cluster_ms: u64) -> String {
    match at_cluster_ms.saturating_sub(now_cluster_ms) {
        0 => "now".into(),
        remaining_ms => format!("in {}", text::duration(remaining_ms.saturating_add(999))),
    }
}

fn format_node_list(names: &[String]) -> String {
    let listed_names = names[..names.len().min(NODE_NAMES_MAX)].join(", ");
    match names.len().saturating_sub(NODE_NAMES_MAX) {
        0 => listed_names,
        omitted_count => format!("{listed_names} and {omitted_count} more"),
    }
}

/// Describes the request of a group (the nodes of one role in a gang), how many nodes match it, and
/// why the others do not.
fn describe_group(group: &v1::GroupNumbers) -> String {
    let mut out = match group.name.as_str() {
        "main" => format!("the job needs {}", describe_request(group)),
        role => format!("role {role} needs {}", describe_request(group)),
    };
    if group.lacks_gpus {
        return out + ", and no node has a GPU";
    }
    // The number of nodes that could run the group if they were empty.
    let suitable_count = group.ever;
    let all_nodes = format_nodes(group.nodes);
    let free_count = group.free;
    out.push_str(&format!(
        "\n{suitable_count} of {all_nodes} could ever run it, {free_count} can now"
    ));
    if let Some(free_in_one_topology_domain) = group.together {
        out.push_str(&format!(", {free_in_one_topology_domain} of them together"));
    }
    if !group.unfit.is_empty() {
        out.push_str(&format!("\nother nodes: {}", describe_unfit_nodes(group)));
    }
    if let Some(most_free) = &group.most_free {
        let mut parts =
            vec![format_cpus(most_free.cpu_milli), format_memory(most_free.memory_bytes)];
        parts.extend((most_free.disk_bytes > 0).then(|| format_disk(most_free.disk_bytes)));
        let free_gpu_parts = u64::from(group.most_free_gpus) * u64::from(WHOLE_GPU_PARTS);
        parts.extend((group.gpu_parts > 0).then(|| text::gpus_with_unit(free_gpu_parts)));
        // `most_free` is the maximum over the nodes in service that could run the group. If no node
        // ever could, it is the maximum over the nodes that match except for their size.
        let node_phrase = if suitable_count > 0 { "one matching node" } else { "any one node" };
        out.push_str(&format!("\nat most {} are free on {node_phrase}", parts.join(", ")));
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
pub(super) fn describe_request(group: &v1::GroupNumbers) -> String {
    let amounts = group.amounts.unwrap_or_default();
    // A default request is derived from the nodes. Without nodes, it is the smallest valid amount:
    // a thousandth of a CPU and no memory. The user did not request that, so it is omitted.
    let parts = [
        (amounts.cpu_milli > 1).then(|| format_cpus(amounts.cpu_milli)),
        (amounts.memory_bytes > 0).then(|| format_memory(amounts.memory_bytes)),
        (amounts.disk_bytes > 0).then(|| format_disk(amounts.disk_bytes)),
        (group.gpu_parts > 0).then(|| match group.mig_profile.as_str() {
            "" => text::gpus_with_unit(group.gpu_parts),
            profile => format!("{} of {profile}", text::gpus(group.gpu_parts)),
        }),
    ];
    let parts: Vec<String> = parts.into_iter().flatten().collect();
    let node_count = group.wanted;
    if parts.is_empty() {
        return format_nodes(node_count);
    }
    let each_suffix = if node_count == 1 { "" } else { " each" };
    format!("{} with {}{each_suffix}", format_nodes(node_count), parts.join(", "))
}

/// The nodes that cannot run a group, counted by reason.
pub(super) fn describe_unfit_nodes(group: &v1::GroupNumbers) -> String {
    let counts = group
        .unfit
        .iter()
        .map(|unfit_count| format!("{} {}", unfit_count.nodes, unfit_reason(unfit_count)));
    counts.collect::<Vec<_>>().join(", ")
}

pub(super) fn format_nodes(count: u32) -> String {
    if count == 1 { "1 node".into() } else { format!("{count} nodes") }
}

pub(super) fn format_cpus(cpu_milli: u64) -> String {
    format!("{} {}", text::cpus(cpu_milli), if cpu_milli == 1_000 { "CPU" } else { "CPUs" })
}

pub(super) fn format_memory(bytes: u64) -> String {
    format!("{} memory", text::bytes(bytes))
}

pub(super) fn format_disk(bytes: u64) -> String {
    format!("{} disk", text::bytes(bytes))
}

fn unfit_reason(unfit_count: &v1::UnfitCount) -> &'static str {
    match unfit_count.why() {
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
