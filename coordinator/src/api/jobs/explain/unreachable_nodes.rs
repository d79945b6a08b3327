//! Describes the unreachable nodes of an attempt, and what must happen before its task can restart
//! elsewhere.

use std::collections::BTreeSet;
use yard_common::id::NodeId;
use yard_common::limits::{REPORTED_DELAYED_ASSIGNMENTS_MAX, TOLERANT_ISOLATION_TIMEOUT_MS};
use yard_common::spec::time::DurationMs;
use yard_core::lease::RescheduleBlocker;
use yard_core::state::{State, TaskStatus};
use yard_proto::v1;

/// The maximum number of node names in a description. It equals the limit on reported stuck
/// assignments.
const LISTED_NODES_MAX: usize = REPORTED_DELAYED_ASSIGNMENTS_MAX;

/// The unreachable nodes of a task's current attempt, which the public API calls "unheard". `None`
/// if all are reachable.
pub(crate) fn unreachable_nodes_of(
    state: &State,
    status: &TaskStatus,
    now_ms: u64,
) -> Option<v1::UnheardNodes> {
    let allocation = state.allocations.get(status.phase.allocation()?)?;
    let active_assignments =
        allocation.assignments.iter().filter(|assignment| !assignment.is_over());
    let nodes: BTreeSet<NodeId> = active_assignments.map(|assignment| assignment.node).collect();
    let blockers: Vec<(NodeId, RescheduleBlocker)> = nodes
        .into_iter()
        .filter_map(|node| Some((node, state.reschedule_blocker(node)?)))
        .collect();
    let needs_confirmation =
        |blocker: &RescheduleBlocker| *blocker == RescheduleBlocker::PowerOffConfirmation;
    // Prefer to report a missing power-off confirmation: it has no timeout, so an operator must
    // act.
    let (_, blocker) =
        blockers.iter().find(|(_, blocker)| needs_confirmation(blocker)).or(blockers.first())?;
    let unreachable_nodes = blockers.iter().filter_map(|(node, _)| state.nodes.get(*node));
    let names: Vec<String> =
        unreachable_nodes.take(LISTED_NODES_MAX).map(|node| node.name.to_string()).collect();
    let (waits_for, text) = describe_blocker(state, blocker, now_ms);
    let count = u32::try_from(blockers.len()).unwrap_or(u32::MAX);
    Some(v1::UnheardNodes { nodes: names, count, waits_for: waits_for.into(), text })
}

/// The API value for the condition that the task waits for, and a text that explains it to users.
fn describe_blocker(
    state: &State,
    blocker: &RescheduleBlocker,
    now_ms: u64,
) -> (v1::LossWait, String) {
    let format_duration = |ms: u64| {
        let whole_seconds = DurationMs::new(ms.div_ceil(1_000).saturating_mul(1_000));
        whole_seconds.map_or(String::new(), |duration| duration.to_string())
    };
    let outage_summary = || {
        format!(
            "{} of {} nodes are unreachable",
            state.unreachable_nodes().count(),
            state.nodes.len()
        )
    };
    match *blocker {
        RescheduleBlocker::Lease { lease_ms } => {
            let text = format!(
                "the job restarts on other nodes after a lease of {} expires and the other nodes \
                 have recorded that on disk; if this takes longer, check their disks, or run \
                 `yard node confirm-dead` once the node is off",
                format_duration(lease_ms)
            );
            (v1::LossWait::Lease, text)
        }
        RescheduleBlocker::Maintenance { until_ms } => {
            let remaining_time = format_duration(until_ms.saturating_sub(now_ms));
            let text =
                format!("an agent was restarted, and has {remaining_time} left to reconnect");
            (v1::LossWait::Maintenance, text)
        }
        RescheduleBlocker::PowerOffConfirmation => {
            let reason = "in a network partition their ranks keep running, so the job is not \
                 restarted until they reconnect or are confirmed dead";
            (v1::LossWait::Confirmation, format!("{}: {reason}", outage_summary()))
        }
        RescheduleBlocker::EvictionLimit { interval_ms } => {
            let reason =
                "a network failure is the likelier cause, so one node is marked Lost every";
            (
                v1::LossWait::EvictionLimit,
                format!("{}: {reason} {}", outage_summary(), format_duration(interval_ms)),
            )
        }
        RescheduleBlocker::NodeReturn => {
            let text = format!(
                "the job is tolerant, and waits for at most {}",
                format_duration(TOLERANT_ISOLATION_TIMEOUT_MS)
            );
            (v1::LossWait::Tolerance, text)
        }
    }
}
