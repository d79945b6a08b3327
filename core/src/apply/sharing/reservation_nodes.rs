//! Chooses the nodes of a reservation, and the time at which other workspaces' attempts must leave
//! them. A *conflict* is such an attempt that may still be there when the reservation begins.

use crate::limits::{RESERVATION_REPLACEMENT_SETTLE_MS, RESERVATION_STOP_MARGIN_MS};
use crate::sharing::{Reservation, ReservationWindow};
use crate::state::{Node, State};
use crate::{feature, mutant};
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::NodeState;

/// How much reserving a node would disturb other jobs. The fields are compared from top to bottom.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct NodeCost {
    /// The conflicts that must be stopped, although their jobs are not preemptible.
    non_preemptible_count: usize,
    /// All conflicts that must be stopped.
    running_count: usize,
    /// Whether a waiting job is preempting attempts on the node, or has a promised hold there whose
    /// start only an operator or a failure can delay.
    is_promised: bool,
    /// The conflicts that are already stopping, but may not be gone when the reservation begins.
    stopping_count: usize,
}

impl State {
    /// The allocations on `node` that belong to other workspaces, and may still be there when a
    /// reservation's window starts.
    pub fn reservation_conflicts(
        &self,
        window: ReservationWindow,
        node: &Node,
    ) -> impl Iterator<Item = AllocationId> {
        let ids = node.allocations.iter().map(|(id, ())| *id);
        ids.filter(move |id| self.is_reservation_conflict(window, *id))
    }

    fn is_reservation_conflict(&self, window: ReservationWindow, id: AllocationId) -> bool {
        let allocation = &self.allocations[id];
        let job = &self.jobs[allocation.job];
        let ends_at_ms = if self.feature_level >= feature::replay::GUARANTEES {
            allocation.release_at_ms(&job.compiled)
        } else {
            let time_limit_ms = job.compiled.time_limit_ms.unwrap_or(u64::MAX);
            allocation.started_at_ms().saturating_add(time_limit_ms)
        };
        job.workspace != window.workspace && ends_at_ms > window.starts_at_ms
    }

    /// When an attempt of another workspace is stopped for a reservation, in cluster time: early
    /// enough that its resources are free when the reservation starts. If nodes were chosen
    /// recently, the stop waits until `reservation.settles_at_ms`, since idle nodes may be
    /// available to replace them by then. It does not wait if that would shorten the job's time to
    /// save a checkpoint (`checkpoint.notice`).
    #[must_use]
    pub fn reservation_stop_at_ms(
        &self,
        reservation: &Reservation,
        id: AllocationId,
        now_ms: u64,
    ) -> u64 {
        let starts_at_ms = reservation.window.starts_at_ms;
        if self.feature_level < feature::replay::GUARANTEES || mutant!("reservation_stops_late") {
            return starts_at_ms;
        }
        let settles_at_ms = reservation.settles_at_ms.unwrap_or(0);
        if starts_at_ms <= now_ms || !self.is_reservation_conflict(reservation.window, id) {
            return starts_at_ms.max(settles_at_ms);
        }
        let compiled = &self.jobs[self.allocations[id].job].compiled;
        let before_start =
            |ms: u64| starts_at_ms.saturating_sub(ms).saturating_sub(RESERVATION_STOP_MARGIN_MS);
        let notice_ms = compiled.checkpoint.map_or(0, |checkpoint| checkpoint.wait_ms);
        let notice_due_at_ms = if notice_ms > 0 { before_start(notice_ms) } else { u64::MAX };
        before_start(compiled.stop_duration_ms()).max(settles_at_ms.min(notice_due_at_ms))
    }

    /// Replaces a reservation's unusable nodes. Also replaces the nodes on which an attempt must be
    /// stopped now, if nodes with a lower [`NodeCost`] are available.
    pub(super) fn update_reserved_nodes(&self, now_ms: u64, reservation: &mut Reservation) {
        let has_new_nodes = self.fill_reservation(reservation);
        if self.feature_level < feature::replay::GUARANTEES {
            return;
        }
        if has_new_nodes {
            let settles_at_ms = now_ms + RESERVATION_REPLACEMENT_SETTLE_MS;
            reservation.settles_at_ms = reservation.settles_at_ms.max(Some(settles_at_ms));
        }
        self.exchange_busy_nodes(now_ms, reservation);
    }

    /// Drops a reservation's unusable nodes, and adds missing ones as far as nodes are available.
    /// Returns whether it added any.
    pub(super) fn fill_reservation(&self, reservation: &mut Reservation) -> bool {
        let mut nodes = std::mem::take(&mut reservation.nodes);
        nodes.retain(|id| self.nodes.get(*id).is_some_and(|node| is_usable(reservation, node)));
        reservation.nodes = nodes;
        let missing_count = reservation.request.node_count as usize - reservation.nodes.len();
        if missing_count == 0 {
            return false;
        }
        let candidates = self.nodes_to_reserve(reservation);
        reservation.nodes.extend(candidates.iter().take(missing_count).map(|(_, id)| id));
        reservation.nodes.sort_unstable();
        !candidates.is_empty()
    }

    /// Exchanges the nodes on which an attempt must be stopped now for nodes with a lower cost.
    fn exchange_busy_nodes(&self, now_ms: u64, reservation: &mut Reservation) {
        let window = reservation.window;
        let has_due_stop = |node: &NodeId| {
            self.reservation_conflicts(window, &self.nodes[*node])
                .any(|id| self.reservation_stop_at_ms(reservation, id, now_ms) <= now_ms)
        };
        let busy_nodes = reservation.nodes.iter().copied().filter(has_due_stop);
        let mut busy_nodes: Vec<_> =
            busy_nodes.map(|node| (self.reserved_node_cost(window, node), node)).collect();
        if busy_nodes.is_empty() {
            return;
        }
        busy_nodes.sort_unstable();
        let can_stop_in_time = |id: AllocationId| {
            let allocation = &self.allocations[id];
            let stop_ms = self.jobs[allocation.job].compiled.stop_duration_ms();
            let is_active = window.starts_at_ms <= now_ms;
            allocation.stop_cause.is_none() && (is_active || now_ms + stop_ms < window.starts_at_ms)
        };
        let candidates = self.nodes_to_reserve(reservation).into_iter().filter(|(cost, node)| {
            !cost.is_promised
                && self.reservation_conflicts(window, &self.nodes[*node]).all(can_stop_in_time)
        });
        // The most costly node is paired with the cheapest candidate.
        for ((old_cost, old_node), (new_cost, new_node)) in busy_nodes.iter().rev().zip(candidates)
        {
            if new_cost < *old_cost {
                reservation.nodes.retain(|node| node != old_node);
                reservation.nodes.push(new_node);
            }
        }
        reservation.nodes.sort_unstable();
    }

    /// The nodes that a reservation could add, cheapest first.
    fn nodes_to_reserve(&self, reservation: &Reservation) -> Vec<(NodeCost, NodeId)> {
        let window = reservation.window;
        let is_reserved = |id: NodeId| {
            let mut others = self.reservations_of(id);
            reservation.nodes.binary_search(&id).is_ok()
                || others.any(|other| other.window.overlaps(window.starts_at_ms, window.ends_at_ms))
        };
        let candidates = self
            .nodes
            .iter()
            .filter(|(id, node)| is_usable(reservation, node) && !is_reserved(*id));
        let mut candidates: Vec<_> =
            candidates.map(|(id, _)| (self.reserved_node_cost(window, id), id)).collect();
        candidates.sort_unstable();
        candidates
    }

    fn reserved_node_cost(&self, window: ReservationWindow, node: NodeId) -> NodeCost {
        let mut promises = self.sharing.promises().iter();
        let preemptions = self.sharing.preemptions.iter();
        let mut freed_assignments = preemptions.flat_map(|(_, preemption)| &preemption.assignments);
        let is_promised = self.feature_level >= feature::replay::GUARANTEES
            && (promises.any(|promise| promise.is_firm && promise.includes(node))
                || freed_assignments.any(|assignment| assignment.node == node));
        let mut cost = NodeCost { is_promised, ..NodeCost::default() };
        for id in self.reservation_conflicts(window, &self.nodes[node]) {
            let allocation = &self.allocations[id];
            // The kill deadline is not recorded below the feature level `GUARANTEES`, where a
            // stopping attempt must count like a running one.
            if allocation.kill_deadline_at_ms.is_some() {
                cost.stopping_count += 1;
            } else {
                cost.running_count += 1;
                let is_preemptible = self.is_preemptible(&self.jobs[allocation.job]);
                cost.non_preemptible_count += usize::from(!is_preemptible);
            }
        }
        cost
    }
}

/// Whether a node matches a reservation, and is expected to be in service for its whole period.
fn is_usable(reservation: &Reservation, node: &Node) -> bool {
    let Reservation { request, window, .. } = reservation;
    node.pool == request.pool
        && matches!(node.state, NodeState::Up | NodeState::Suspect)
        && !(node.is_cordoned || node.is_unhealthy)
        && node.drain_at_ms().is_none_or(|drain_at_ms| drain_at_ms >= window.ends_at_ms)
        && request.labels.iter().all(|label| node.inventory.labels.contains(label))
}
