//! The invariant `reservation_on_time`: when a reservation begins, no other workspace's attempt is
//! on its nodes. This requires a *lead time*: the reservation must have had all its nodes for
//! longer than it takes to stop any attempt. The lead time starts again if one of those nodes is
//! cordoned after failures, since the node that replaces it must be emptied first.

use super::MINUTE_MS;
use crate::invariants::Violation;
use crate::shared_cluster::{Recorder, require};
use std::collections::BTreeMap;
use yard_common::id::{NodeId, QueueId};
use yard_core::state::State;

#[derive(Default)]
pub(super) struct ReservationChecker {
    /// The occurrences, by the reservation's name and the start of the time window.
    occurrences: BTreeMap<(Box<str>, u64), Occurrence>,
}

/// One time window of a reservation. A reservation that repeats has several.
struct Occurrence {
    /// Since when it has had all its nodes: the start of its lead time.
    has_nodes_since_ms: u64,
    /// Its nodes at the last check.
    nodes: Vec<NodeId>,
}

impl ReservationChecker {
    pub(super) fn check(
        &mut self,
        state: &State,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        let now_ms = state.now_ms();
        let stop_ms_max = state.queues[QueueId(0)].settings.rules().stop_ms_max;
        let lead_time_ms_min = stop_ms_max.expect("every queue has the limit") + MINUTE_MS;
        for (name, reservation) in state.sharing.reservations.iter() {
            let window = reservation.window;
            if reservation.nodes.len() < reservation.request.node_count as usize {
                continue;
            }
            let occurrence = self
                .occurrences
                .entry((name.clone(), window.starts_at_ms))
                .or_insert(Occurrence { has_nodes_since_ms: now_ms, nodes: Vec::new() });
            let previous_nodes =
                std::mem::replace(&mut occurrence.nodes, reservation.nodes.clone());
            if previous_nodes.iter().any(|node| state.nodes[*node].is_cordoned) {
                occurrence.has_nodes_since_ms = now_ms;
            }
            let has_nodes_since_ms = occurrence.has_nodes_since_ms;
            if window.starts_at_ms > now_ms
                || has_nodes_since_ms + lead_time_ms_min > window.starts_at_ms
            {
                continue;
            }
            let intruder = state.allocations.iter().find(|(_, allocation)| {
                state.jobs[allocation.job].workspace != window.workspace
                    && allocation.nodes().any(|node| reservation.nodes.contains(&node))
            });
            require(intruder.is_none(), "reservation_on_time", || {
                format!("{name} has begun, but its nodes still run {intruder:?}")
            })?;
            recorder.count("reservation began on time", usize::from(window.starts_at_ms == now_ms));
        }
        Ok(())
    }
}
