//! `sinfo`: lists partitions and their nodes.

use super::{listing, refuse_options};
use crate::failure::Failure;
use crate::program::Program;
use crate::session::{Inventory, Session};
use crate::status::format::{self, Format, supported_fields};
use crate::status::node_fields::{FIELDS, SIZE_FIELDS, SUMMARY_FIELDS};
use crate::status::nodes::{NodeGroup, NodeState, memory_mib};
use crate::syntax::getopt::CommandLine;
use crate::syntax::hostlist;
use std::collections::BTreeMap;
use yard_proto::v1;

/// The accepted options, in the notation of `syntax::getopt`. `COMMON_OPTIONS` in the parent module
/// adds others, such as `--clusters`.
pub(super) const OPTIONS: &str = "all|a dead|d exact|e Format|O= format|o= iterate|i= json \
    list-reasons|R local long|l noconvert Node|N nodes|n= noheader|h partition|p= reservation|T \
    responding|r sort|S= states|t= summarize|s yaml";

/// The narrowest column of partitions: that of its header.
const PARTITION_WIDTH_MIN: usize = 9;
/// The narrowest column of node names.
const NODE_WIDTH_MIN: usize = 9;
/// The narrowest column of memory sizes.
const MEMORY_WIDTH_MIN: usize = 6;

pub(super) async fn run(line: &CommandLine) -> Result<u8, Failure> {
    refuse_options(line, &["json", "yaml"], "use --format, or `yard node ls -o json`")?;
    refuse_options(line, &["reservation"], "use `scontrol show reservation`")?;
    let states = selected_states(line)?;
    let session = Session::open(Program::Sinfo, line.value("clusters")).await?;
    listing::print_table(line, async || {
        let inventory = session.inventory().await?.with_partition_names(&line.items("partition"));
        render(line, &states, &inventory)
    })
    .await
}

fn render(
    line: &CommandLine,
    states: &[NodeState],
    inventory: &Inventory,
) -> Result<String, Failure> {
    let unknown_field = |field: String| {
        Failure::error(format!("Invalid node format specification: {field}"))
            .hint(supported_fields(FIELDS))
    };
    let format = match (line.value("Format"), line.value("format")) {
        (Some(text), _) => Format::parse_long(text, FIELDS),
        (None, Some(text)) => Format::parse(text, FIELDS),
        (None, None) => Format::parse(&default_format(line, inventory), FIELDS),
    };
    let format = format.map_err(unknown_field)?;
    let mut groups = single_node_groups(line, states, inventory)?;
    // A partition without selected nodes has a line only in a list of partitions.
    let lists_partitions = format.fields().any(|field| field.name.starts_with("Partition"));
    groups.retain(|group| !group.nodes.is_empty() || lists_partitions && !line.has("Node"));
    if line.has("Node") {
        groups.sort_by_key(|group| (group.nodes[0].name.len(), group.nodes[0].name.clone()));
    } else {
        groups = merge_equal_groups(groups, &format, line.has("exact"));
    }
    // `#P` sorts partitions in their configured order, which they already have.
    let keys = line.value("sort").unwrap_or_default().replace("#P", "");
    format::sort(&mut groups, &keys, FIELDS, |key, a, b| {
        let name = |group: &NodeGroup| {
            group.nodes.first().map(|node| (node.name.len(), node.name.clone()))
        };
        let state = |group: &NodeGroup| group.nodes.first().map(NodeState::of);
        match key {
            'N' => Some(name(a).cmp(&name(b))),
            't' | 'T' => Some(state(b).cmp(&state(a))),
            _ => None,
        }
    })
    .map_err(unknown_field)?;
    Ok(format.render(&groups, !line.has("noheader")))
}

fn selected_states(line: &CommandLine) -> Result<Vec<NodeState>, Failure> {
    let default_words = if line.has("list-reasons") { vec!["down", "drain"] } else { vec!["all"] };
    let words = Some(line.items("states")).filter(|words| !words.is_empty());
    let mut states = Vec::new();
    for word in words.unwrap_or(default_words) {
        let failure = || {
            Failure::error(format!("Bad state string: \"{word}\""))
                .hint("use idle, mixed, allocated, drain or down")
        };
        states.extend(NodeState::parse_filter(word).ok_or_else(failure)?);
    }
    let excluding_option =
        |state: &NodeState| if *state == NodeState::Down { "responding" } else { "dead" };
    states.retain(|state| !line.has(excluding_option(state)));
    Ok(states)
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
    let memory_widths =
        inventory.nodes.iter().map(|node| memory_mib(node.amounts).to_string().len());
    let memory_width = memory_widths.fold(MEMORY_WIDTH_MIN, usize::max);
    match (line.has("Node"), line.has("long")) {
        _ if line.has("summarize") => format!("%{partition_width}P %.5a %.10l %.16F %N"),
        (true, false) => format!("%{node_width}N %.6D %.{partition_width}P %6t"),
        (true, true) => format!(
            "%{node_width}N %.6D %.{partition_width}P %.11T %4c %.8z %.{memory_width}m %.8d %.6w \
             %.8f %20E"
        ),
        (false, true) if line.has("list-reasons") => "%20E %12U %19H %6t %N".into(),
        (false, false) if line.has("list-reasons") => "%20E %9u %19H %N".into(),
        (false, true) => {
            format!("%{partition_width}P %.5a %.10l %.10s %.4r %.8h %.10g %.6D %.11T %N")
        }
        (false, false) => std::env::var("SINFO_FORMAT")
            .unwrap_or_else(|_| format!("%{partition_width}P %.5a %.10l %.6D %.6t %N")),
    }
}

/// A group for each selected node of each selected partition, ordered by partition and state. A
/// partition without selected nodes gets one empty group.
fn single_node_groups(
    line: &CommandLine,
    states: &[NodeState],
    inventory: &Inventory,
) -> Result<Vec<NodeGroup>, Failure> {
    let node_list = line.items("nodes").join(",");
    let names = hostlist::expand(&node_list)
        .ok_or_else(|| Failure::error(format!("Invalid node list: {node_list}")))?;
    let partitions = line.items("partition");
    let is_selected = |node: &&v1::Node| {
        (names.is_empty() || names.contains(&node.name)) && states.contains(&NodeState::of(node))
    };
    let mut groups = Vec::new();
    for (position, queue) in inventory.queues.iter().enumerate() {
        if !partitions.is_empty() && !partitions.contains(&queue.name.as_str()) {
            continue;
        }
        let group_of = |nodes| NodeGroup {
            queue: queue.clone(),
            is_default: position == 0,
            nodes,
            now: inventory.now,
        };
        let mut nodes: Vec<&v1::Node> = inventory.nodes_of(queue).filter(is_selected).collect();
        nodes.sort_by_key(|node| NodeState::of(node));
        groups.extend(nodes.iter().map(|node| group_of(vec![(*node).clone()])));
        groups.extend(nodes.is_empty().then(|| group_of(Vec::new())));
    }
    Ok(groups)
}

/// Merges the groups whose lines would differ only in the columns that summarize nodes.
fn merge_equal_groups(
    groups: Vec<NodeGroup>,
    format: &Format<NodeGroup>,
    is_exact: bool,
) -> Vec<NodeGroup> {
    let mut merged: Vec<NodeGroup> = Vec::new();
    let mut positions: BTreeMap<Vec<String>, usize> = BTreeMap::new();
    for group in groups {
        let fields = format.fields().filter(|field| {
            !SUMMARY_FIELDS.contains(&field.name)
                && (is_exact || !SIZE_FIELDS.contains(&field.name))
        });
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
