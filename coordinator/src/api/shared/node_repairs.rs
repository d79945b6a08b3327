//! Names the nodes that a job cannot use because they have a bad network link or control stream, or
//! have not passed a burn-in test, for `yard why`.

use super::read::View;
use crate::limits::DESCRIBED_NODES_MAX;
use yard_common::condition::ConditionKind;
use yard_core::fit;
use yard_core::state::{Job, Node};

const DESCRIBED_KINDS: [ConditionKind; 5] = [
    ConditionKind::ControlStream,
    ConditionKind::LinkDown,
    ConditionKind::LinkFlapping,
    ConditionKind::BurnIn,
    ConditionKind::BurnInFailed,
];

/// A line for each node that matches the job's selector, but has one of those problems.
/// Beyond [`DESCRIBED_NODES_MAX`] nodes, the rest are only counted.
pub(super) fn describe_for_job(view: &View, job: &Job) -> Vec<String> {
    let pools = view.state.queues.get(job.queue).map_or(&[][..], |queue| &queue.settings.pools);
    let nodes = view.state.nodes.iter().map(|(_, node)| node).filter(|node| node.is_unhealthy);
    let nodes = nodes.filter(|node| fit::check_selector(&job.compiled.shape, pools, node).is_ok());
    let mut descriptions = nodes.filter_map(describe);
    let mut lines: Vec<String> = descriptions.by_ref().take(DESCRIBED_NODES_MAX).collect();
    let other_count = descriptions.count();
    if other_count > 0 {
        lines.push(format!("{other_count} more are unhealthy: yard node ls"));
    }
    lines
}

fn describe(node: &Node) -> Option<String> {
    let name = &node.name;
    match node.conditions().find(|condition| DESCRIBED_KINDS.contains(&condition.kind)) {
        Some(condition) => Some(format!("{name} has {}: {}", condition.kind, condition.reason)),
        None => node.awaits_burn_in().then(|| format!("{name} must pass the burn-in test")),
    }
}
