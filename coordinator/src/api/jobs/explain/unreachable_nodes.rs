//! Nodes of an attempt that are not heard, and what its task waits for until it goes elsewhere.

use std::collections::BTreeSet;
use yard_common::id::NodeId;
use yard_common::limits::{STUCK_TOLD_MAX, TOLERANCE_MS};
use yard_common::spec::time::DurationMs;
use yard_core::lease::LossWait;
use yard_core::state::{State, TaskStatus};
use yard_proto::v1;

/// Those of the present attempt of a task; none: all are heard.
pub(crate) fn unreachable_nodes_of(
    state: &State,
    status: &TaskStatus,
    now_ms: u64,
) -> Option<v1::UnheardNodes> {
    let allocation = state.allocations.get(status.phase.allocation()?)?;
    let awaited = allocation.shares.iter().filter(|share| !share.is_over());
    let nodes: BTreeSet<NodeId> = awaited.map(|share| share.node).collect();
    let waits: Vec<(NodeId, LossWait)> =
        nodes.into_iter().filter_map(|node| Some((node, state.loss_wait(node)?))).collect();
    let all_of = |wait: &LossWait| *wait == LossWait::Confirmation;
    // What no time ends comes first: somebody has to act.
    let (_, wait) = waits.iter().find(|(_, wait)| all_of(wait)).or(waits.first())?;
    let names = waits.iter().filter_map(|(node, _)| state.nodes.get(*node));
    let names: Vec<String> = names.take(STUCK_TOLD_MAX).map(|node| node.name.to_string()).collect();
    let (waits_for, text) = wait_description(state, wait, now_ms);
    let count = u32::try_from(waits.len()).unwrap_or(u32::MAX);
    Some(v1::UnheardNodes { nodes: names, count, waits_for: waits_for.into(), text })
}

/// What is waited for, and why, for people.
fn wait_description(state: &State, wait: &LossWait, now_ms: u64) -> (v1::LossWait, String) {
    let span = |ms: u64| {
        let whole = DurationMs::new(ms.div_ceil(1_000).saturating_mul(1_000));
        whole.map_or(String::new(), |span| span.to_string())
    };
    let mass =
        || format!("{} of {} nodes are unreachable", state.unheard().count(), state.nodes.len());
    match *wait {
        LossWait::Lease { lease_ms } => {
            let text = format!(
                "the job restarts on other nodes after a lease of {} expires and the other nodes \
                 have recorded that on disk; if this takes longer, check their disks, or run \
                 yard node confirm-dead once the node is off",
                span(lease_ms)
            );
            (v1::LossWait::Lease, text)
        }
        LossWait::Maintenance { until_ms } => {
            let left = span(until_ms.saturating_sub(now_ms));
            let text = format!("an agent was restarted, and has {left} left to reconnect");
            (v1::LossWait::Maintenance, text)
        }
        LossWait::Confirmation => {
            let why = "in a network partition their ranks keep running, so the job is not \
                 restarted until they reconnect or are confirmed dead";
            (v1::LossWait::Confirmation, format!("{}: {why}", mass()))
        }
        LossWait::EvictionLimit { every_ms } => {
            let why = "a network failure is the likelier cause, so one node is marked Lost every";
            (v1::LossWait::EvictionLimit, format!("{}: {why} {}", mass(), span(every_ms)))
        }
        LossWait::Tolerance => {
            let text = format!("the job is tolerant, and waits for at most {}", span(TOLERANCE_MS));
            (v1::LossWait::Tolerance, text)
        }
    }
}
