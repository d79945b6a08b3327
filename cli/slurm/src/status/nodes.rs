//! Nodes and partitions, as `sinfo` and `scontrol` show them. A Slurm *partition* is a queue. This
//! module does no I/O.

use super::format::Field;
use crate::session::accepts_jobs;
use crate::submit::feature_name;
use crate::syntax::memory::MIB_BYTES;
use crate::syntax::{hostlist, time};
use std::collections::{BTreeMap, BTreeSet};
use yard_proto::v1;

/// The state of a Slurm node. The variants are in the order in which `sinfo` lists them. Nodes in
/// `Mixed` and all later states accept jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NodeState {
    Down,
    Draining,
    Drained,
    Mixed,
    Allocated,
    Idle,
}

/// A row of `sinfo`: nodes of a partition that have equal values in the printed columns.
#[derive(Clone, Debug)]
pub(crate) struct NodeGroup {
    pub(crate) queue: v1::Queue,
    /// Whether `queue` is the default partition.
    pub(crate) is_default: bool,
    /// Empty for a partition without nodes, such as a pool that has scaled to zero.
    pub(crate) nodes: Vec<v1::Node>,
}

/// The names of the fields that summarize a group's nodes, and so do not separate groups.
pub(crate) const SUMMARY_FIELDS: [&str; 5] =
    ["CPUsState", "NodeAI", "NodeAIOT", "NodeList", "Nodes"];

const fn field(
    letter: char,
    name: &'static str,
    header: &'static str,
    value: fn(&NodeGroup) -> String,
) -> Field<NodeGroup> {
    Field { letter, name, header, value }
}

/// The columns that `sinfo` can print. The letter `' '` marks a field that only `--Format` selects.
pub(crate) const FIELDS: &[Field<NodeGroup>] = &[
    field('a', "Available", "AVAIL", |group| availability(&group.queue).into()),
    field('A', "NodeAI", "NODES(A/I)", |group| join_counts(&group.node_counts()[..2])),
    field('c', "CPUs", "CPUS", |group| {
        group.shared_value(|node| cpu_count(node.amounts).to_string())
    }),
    field('C', "CPUsState", "CPUS(A/I/O/T)", |group| join_counts(&group.cpu_counts())),
    field('D', "Nodes", "NODES", |group| group.nodes.len().to_string()),
    field('E', "Reason", "REASON", |group| group.shared_value(reason)),
    field('f', "Features", "AVAIL_FEATURES", |group| group.shared_value(features)),
    field('F', "NodeAIOT", "NODES(A/I/O/T)", |group| join_counts(&group.node_counts())),
    field('G', "Gres", "GRES", |group| group.shared_value(|node| gres(node.gpus.iter()))),
    field('l', "Time", "TIMELIMIT", |group| {
        limit_text(group.settings().time_limit_max_ms, "infinite")
    }),
    field('L', "DefaultTime", "DEFAULTTIME", |group| {
        limit_text(group.settings().time_limit_default_ms, "n/a")
    }),
    field('m', "Memory", "MEMORY", |group| {
        group.shared_value(|node| memory_mib(node.amounts).to_string())
    }),
    field('n', "NodeHost", "HOSTNAMES", |group| group.shared_value(|node| node.name.clone())),
    field('N', "NodeList", "NODELIST", NodeGroup::node_list),
    field('o', "NodeAddr", "NODE_ADDR", |group| group.shared_value(|node| node.address.clone())),
    field('P', "Partition", "PARTITION", |group| {
        group.queue.name.clone() + if group.is_default { "*" } else { "" }
    }),
    field('R', "PartitionName", "PARTITION", |group| group.queue.name.clone()),
    field('t', "StateCompact", "STATE", |group| {
        group.shared_value(|node| NodeState::of(node).code().into())
    }),
    field('T', "StateLong", "STATE", |group| {
        group.shared_value(|node| NodeState::of(node).name().into())
    }),
    field(' ', "AllocMem", "ALLOCMEM", |group| {
        group.shared_value(|node| memory_mib(node.used).to_string())
    }),
    field(' ', "GresUsed", "GRES_USED", |group| {
        group.shared_value(|node| gres(node.gpus.iter().filter(|gpu| gpu.parts_used > 0)))
    }),
];

impl NodeState {
    pub(crate) fn of(node: &v1::Node) -> NodeState {
        let used_cpu_milli = node.used.map_or(0, |used| used.cpu_milli);
        let refuses_new_work = node.cordoned || node.conditions().any(blocks_all_work);
        match used_cpu_milli {
            _ if node.state() == v1::NodeState::Lost => NodeState::Down,
            0 if refuses_new_work => NodeState::Drained,
            _ if refuses_new_work => NodeState::Draining,
            0 => NodeState::Idle,
            _ if used_cpu_milli / 1_000 >= cpu_count(node.amounts) => NodeState::Allocated,
            _ => NodeState::Mixed,
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.name_and_code()[0]
    }

    pub(crate) fn code(self) -> &'static str {
        self.name_and_code()[1]
    }

    fn name_and_code(self) -> [&'static str; 2] {
        match self {
            NodeState::Down => ["down", "down"],
            NodeState::Draining => ["draining", "drng"],
            NodeState::Drained => ["drained", "drain"],
            NodeState::Mixed => ["mixed", "mix"],
            NodeState::Allocated => ["allocated", "alloc"],
            NodeState::Idle => ["idle", "idle"],
        }
    }
}

impl NodeGroup {
    pub(crate) fn settings(&self) -> v1::QueueSettings {
        self.queue.settings.clone().unwrap_or_default()
    }

    pub(crate) fn node_list(&self) -> String {
        hostlist::compress(&Vec::from_iter(self.nodes.iter().map(|node| &node.name)))
    }

    /// The numbers of allocated, idle and other CPUs, and their total.
    pub(crate) fn cpu_counts(&self) -> [u64; 4] {
        let all = self.nodes.iter().map(|node| cpu_count(node.amounts)).sum();
        let allocated: u64 = self.nodes.iter().map(|node| cpu_count(node.used)).sum();
        let usable_nodes = self.nodes.iter().filter(|node| NodeState::of(node) >= NodeState::Mixed);
        let idle: u64 = usable_nodes
            .map(|node| cpu_count(node.amounts).saturating_sub(cpu_count(node.used)))
            .sum();
        [allocated, idle, u64::saturating_sub(all, allocated + idle), all]
    }

    /// The numbers of allocated, idle and other nodes, and their total.
    fn node_counts(&self) -> [u64; 4] {
        let count = |states: &[NodeState]| {
            self.nodes.iter().filter(|node| states.contains(&NodeState::of(node))).count() as u64
        };
        let allocated = count(&[NodeState::Draining, NodeState::Mixed, NodeState::Allocated]);
        [
            allocated,
            count(&[NodeState::Idle]),
            count(&[NodeState::Down, NodeState::Drained]),
            self.nodes.len() as u64,
        ]
    }

    /// A value that all nodes of the group share.
    fn shared_value(&self, value: fn(&v1::Node) -> String) -> String {
        self.nodes.first().map_or_else(|| "n/a".into(), value)
    }
}

pub(crate) fn availability(queue: &v1::Queue) -> &'static str {
    match (accepts_jobs(queue), queue.settings.as_ref().is_some_and(|settings| settings.starts)) {
        (true, true) => "up",
        (true, false) => "down",
        (false, true) => "drain",
        (false, false) => "inactive",
    }
}

pub(crate) fn cpu_count(amounts: Option<v1::ResourceAmounts>) -> u64 {
    amounts.map_or(0, |amounts| amounts.cpu_milli / 1_000)
}

pub(crate) fn memory_mib(amounts: Option<v1::ResourceAmounts>) -> u64 {
    amounts.map_or(0, |amounts| amounts.memory_bytes / MIB_BYTES)
}

/// The values of `--constraint` that select a node.
pub(crate) fn features(node: &v1::Node) -> String {
    let models = node.gpus.iter().map(|gpu| gpu.model.clone());
    let features: BTreeSet<String> = models.chain(node.labels.iter().map(feature_name)).collect();
    join_or_null(features)
}

/// GPUs as generic resources: `gpu:a100:2`.
pub(crate) fn gres<'a>(gpus: impl Iterator<Item = &'a v1::GpuDevice>) -> String {
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    for gpu in gpus.filter(|gpu| gpu.mig_profile.is_empty()) {
        *counts.entry(&gpu.model).or_default() += 1;
    }
    join_or_null(counts.into_iter().map(|(model, count)| format!("gpu:{model}:{count}")))
}

fn blocks_all_work(condition: v1::NodeCondition) -> bool {
    use v1::NodeCondition::{Cordoned, Draining, Maintenance, Setup, Unwell};
    [Cordoned, Draining, Maintenance, Setup, Unwell].contains(&condition)
}

fn reason(node: &v1::Node) -> String {
    match NodeState::of(node) {
        NodeState::Down => "Not responding".into(),
        NodeState::Draining | NodeState::Drained => format!("see yard node show {}", node.name),
        NodeState::Mixed | NodeState::Allocated | NodeState::Idle => "none".into(),
    }
}

fn limit_text(limit_ms: Option<u64>, unlimited: &str) -> String {
    limit_ms.map_or_else(|| unlimited.into(), time::format_short)
}

fn join_counts(counts: &[u64]) -> String {
    Vec::from_iter(counts.iter().map(u64::to_string)).join("/")
}

fn join_or_null(items: impl IntoIterator<Item = String>) -> String {
    items.into_iter().reduce(|all, item| format!("{all},{item}")).unwrap_or_else(|| "(null)".into())
}
