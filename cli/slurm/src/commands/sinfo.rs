//! `sinfo`: lists partitions and their nodes.

use super::refuse_options;
use crate::failure::Failure;
use crate::program::{Program, print};
use crate::session::{Inventory, Session};
use crate::status::format::Format;
use crate::status::nodes::{FIELDS, NodeGroup, NodeState, SUMMARY_FIELDS};
use crate::syntax::getopt::CommandLine;
use crate::syntax::hostlist;
use std::collections::BTreeMap;
use yard_proto::v1;

/// The accepted options, in the notation of `syntax::getopt`. `COMMON_OPTIONS` in the parent module
/// adds others, such as `--clusters`.
pub(super) const OPTIONS: &str = "all|a exact|e Format|O= format|o= iterate|i= json \
    list-reasons|R local long|l Node|N nodes|n= noheader|h partition|p= states|t= summarize|s yaml";

/// The narrowest column of partitions: that of its header.
const PARTITION_WIDTH_MIN: usize = 9;
/// The narrowest column of node names.
const NODE_WIDTH_MIN: usize = 8;

pub(super) async fn run(line: &CommandLine) -> Result<u8, Failure> {
    refuse_options(line, &["json", "yaml"], "use --format, or `yard node ls -o json`")?;
    refuse_options(line, &["list-reasons"], "`yard node ls` shows why nodes take no jobs")?;
    refuse_options(line, &["iterate"], "use `watch sinfo`")?;
    let inventory =
        Session::open(Program::Sinfo, line.value("clusters")).await?.inventory().await?;
    let format = match (line.value("Format"), line.value("format")) {
        (Some(text), _) => Format::parse_long(text, FIELDS),
        (None, Some(text)) => Format::parse(text, FIELDS),
        (None, None) => Format::parse(&default_format(line, &inventory), FIELDS),
    };
    let format = format.map_err(|field| {
        let letters: String =
            FIELDS.iter().map(|field| field.letter).filter(|letter| *letter != ' ').collect();
        Failure::error(format!("Invalid node format specification: {field}"))
            .hint(format!("the supported letters are {letters}"))
    })?;
    let mut groups = single_node_groups(line, &inventory)?;
    if line.has("Node") {
        groups.retain(|group| !group.nodes.is_empty());
        groups.sort_by_key(|group| (group.nodes[0].name.len(), group.nodes[0].name.clone()));
    } else {
        groups = merge_equal_groups(groups, &format);
    }
    print(&format.render(&groups, !line.has("noheader")));
    Ok(0)
}

fn default_format(line: &CommandLine, inventory: &Inventory) -> String {
    // The extra character is for the `*` that marks the default partition.
    let partition_width = inventory
        .queues
        .iter()
        .map(|queue| queue.name.len() + 1)
        .fold(PARTITION_WIDTH_MIN, usize::max);
    let node_width =
        inventory.nodes.iter().map(|node| node.name.len()).fold(NODE_WIDTH_MIN, usize::max);
    match (line.has("Node"), line.has("long")) {
        _ if line.has("summarize") => format!("%{partition_width}P %.5a %.10l %.16F %N"),
        (true, false) => format!("%{node_width}N %.6D %.{partition_width}P %6t"),
        (true, true) => format!("%{node_width}N %.6D %.{partition_width}P %.11T %.4c %.8m %20G %f"),
        (false, true) => format!("%{partition_width}P %.5a %.10l %.6D %.11T %N"),
        (false, false) => std::env::var("SINFO_FORMAT")
            .unwrap_or_else(|_| format!("%{partition_width}P %.5a %.10l %.6D %.6t %N")),
    }
}

/// A group for each selected node of each selected partition, ordered by partition and state. A
/// partition without selected nodes gets one empty group.
fn single_node_groups(
    line: &CommandLine,
    inventory: &Inventory,
) -> Result<Vec<NodeGroup>, Failure> {
    let node_list = line.items("nodes").join(",");
    let names = hostlist::expand(&node_list)
        .ok_or_else(|| Failure::error(format!("Invalid node list: {node_list}")))?;
    let partitions = line.items("partition");
    let states = line.items("states");
    let is_selected = |node: &&v1::Node| {
        let state = NodeState::of(node);
        let is_state = |word: &&str| {
            ["all", state.name(), state.code()].iter().any(|name| word.eq_ignore_ascii_case(name))
        };
        (names.is_empty() || names.contains(&node.name))
            && (states.is_empty() || states.iter().any(is_state))
    };
    let mut groups = Vec::new();
    for (position, queue) in inventory.queues.iter().enumerate() {
        if !partitions.is_empty() && !partitions.contains(&queue.name.as_str()) {
            continue;
        }
        let group_of = |nodes| NodeGroup { queue: queue.clone(), is_default: position == 0, nodes };
        let mut nodes: Vec<&v1::Node> = inventory.nodes_of(queue).filter(is_selected).collect();
        nodes.sort_by_key(|node| NodeState::of(node));
        groups.extend(nodes.iter().map(|node| group_of(vec![(*node).clone()])));
        groups.extend(nodes.is_empty().then(|| group_of(Vec::new())));
    }
    Ok(groups)
}

/// Merges the groups whose lines would differ only in the columns that summarize nodes.
fn merge_equal_groups(groups: Vec<NodeGroup>, format: &Format<NodeGroup>) -> Vec<NodeGroup> {
    let mut merged: Vec<NodeGroup> = Vec::new();
    let mut positions: BTreeMap<Vec<String>, usize> = BTreeMap::new();
    for group in groups {
        let fields = format.fields().filter(|field| !SUMMARY_FIELDS.contains(&field.name));
        let position = *positions
            .entry(fields.map(|field| (field.value)(&group)).collect())
            .or_insert(merged.len());
        match merged.get_mut(position) {
            Some(equal_group) => equal_group.nodes.extend(group.nodes),
            None => merged.push(group),
        }
    }
    for group in &mut merged {
        // A merged group may list a node more than once, since a node can be in several partitions.
        group.nodes.sort_by(|a, b| (a.name.len(), &a.name).cmp(&(b.name.len(), &b.name)));
        group.nodes.dedup_by_key(|node| node.id);
    }
    merged
}
