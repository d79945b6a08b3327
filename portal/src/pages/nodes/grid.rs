//! A grid with one cell per node, grouped by pool and colored by the node's status.

use super::state_label;
use crate::input::encode_segment;
use maud::{Markup, html};
use serde::Deserialize;
use std::collections::BTreeMap;
use yard_proto::v1;

const CELLS_MAX: usize = 5_000;
/// In a grid with at most this many cells, each cell is large enough to show its node's name.
const NAMED_CELLS_MAX: usize = 48;

/// A node's health and allocation in one word. The variants are ordered from worst to best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Status {
    /// The node is unreachable, has a bad GPU or a health problem, or is cordoned. The cluster
    /// cordons only nodes that seem to be faulty.
    Unhealthy,
    /// The node is healthy but accepts no new jobs, or only some, for example because it is
    /// drained.
    Closed,
    Full,
    Partial,
    Idle,
}

impl Status {
    pub(super) const ALL: [Status; 5] =
        [Status::Idle, Status::Partial, Status::Full, Status::Closed, Status::Unhealthy];

    pub(super) fn of(node: &v1::Node) -> Status {
        let used = node.used.unwrap_or_default();
        let capacity = node.amounts.unwrap_or_default();
        let is_unreachable = matches!(node.state(), v1::NodeState::Suspect | v1::NodeState::Lost);
        let has_no_free_gpu = !node.gpus.is_empty() && node.gpus_free == 0;
        let accepts_all_jobs = node.conditions.is_empty();
        if is_unreachable || node.cordoned || node.gpus_bad > 0 || !node.health.is_empty() {
            Status::Unhealthy
        } else if !accepts_all_jobs {
            Status::Closed
        } else if used.cpu_milli == 0 {
            Status::Idle
        } else if has_no_free_gpu
            || used.cpu_milli >= capacity.cpu_milli
            || used.memory_bytes >= capacity.memory_bytes
        {
            Status::Full
        } else {
            Status::Partial
        }
    }

    /// The value of the query parameter `status`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Status::Unhealthy => "unhealthy",
            Status::Closed => "closed",
            Status::Full => "full",
            Status::Partial => "partial",
            Status::Idle => "idle",
        }
    }

    pub(super) fn label(self) -> &'static str {
        match self {
            Status::Unhealthy => "Unhealthy or lost",
            Status::Closed => "Drained or restricted",
            Status::Full => "Full",
            Status::Partial => "Partly allocated",
            Status::Idle => "Idle",
        }
    }
}

/// Renders the grid. Keyboard navigation and screen readers skip its cells, because the table below
/// the grid has the same nodes.
pub(super) fn render(nodes: &[v1::Node]) -> Markup {
    let mut nodes_by_pool: BTreeMap<&str, Vec<&v1::Node>> = BTreeMap::new();
    for node in nodes.iter().take(CELLS_MAX) {
        nodes_by_pool.entry(&node.pool).or_default().push(node);
    }
    let has_names = nodes.len() <= NAMED_CELLS_MAX;
    html! {
        @for (pool, pool_nodes) in &nodes_by_pool {
            div.pool-cells {
                p.footnote { "Pool " (pool) " (" (pool_nodes.len()) ")" }
                div.node-grid.named[has_names] aria-hidden="true" {
                    @for node in pool_nodes {
                        @let status = Status::of(node);
                        a href={ "nodes/" (encode_segment(&node.name)) } tabindex="-1"
                            data-status=(status.name()) title=(tooltip(node, status)) {
                            @if has_names { (node.name) }
                        }
                    }
                }
            }
        }
        @if nodes.len() > CELLS_MAX {
            p.footnote { "The grid shows the first " (CELLS_MAX) " nodes. The table has all." }
        }
    }
}

fn tooltip(node: &v1::Node, status: Status) -> String {
    let state = match status {
        Status::Unhealthy | Status::Closed => state_label(node),
        Status::Full | Status::Partial | Status::Idle => status.label().into(),
    };
    match node.gpus.len() {
        0 => format!("{}: {state}", node.name),
        gpu_count => format!("{}: {state}, {} of {gpu_count} GPUs free", node.name, node.gpus_free),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_take_precedence_over_the_allocation() {
        let cpus = |cpu_milli| Some(v1::ResourceAmounts { cpu_milli, ..Default::default() });
        let amounts = Some(v1::ResourceAmounts { cpu_milli: 8, memory_bytes: 8, disk_bytes: 0 });
        let busy = v1::Node { amounts, used: cpus(1), ..Default::default() };
        let drained = vec![v1::NodeCondition::Draining.into()];
        for (node, status) in [
            (v1::Node { used: cpus(0), ..busy.clone() }, Status::Idle),
            (busy.clone(), Status::Partial),
            (v1::Node { used: cpus(8), ..busy.clone() }, Status::Full),
            (v1::Node { gpus: vec![Default::default()], ..busy.clone() }, Status::Full),
            (v1::Node { conditions: drained.clone(), ..busy.clone() }, Status::Closed),
            (v1::Node { conditions: drained, gpus_bad: 1, ..busy }, Status::Unhealthy),
        ] {
            assert_eq!(Status::of(&node), status);
        }
    }
}
