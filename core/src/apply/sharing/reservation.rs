//! Creates, starts and expires reservations: nodes on which only one workspace runs for a period.

use crate::apply::Context;
use crate::apply::validation::{between, check_capacity, check_name, duration_between};
use crate::command::{Object, Rejection};
use crate::event::Event;
use crate::limits::{DURATION_MS_MAX, GANG_NODES_MAX, LABELS_MAX, RESERVATIONS_MAX};
use crate::sharing::{Evictor, NewReservation, Reservation, Window};
use crate::state::{Node, State, Timer};
use crate::{detail, mutant};
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::NodeState;

impl State {
    /// Validates a request for a reservation, and chooses its nodes.
    pub(super) fn reserve(
        &mut self,
        context: &mut Context,
        request: &NewReservation,
    ) -> Result<(), Rejection> {
        check_name(self.feature_level, "name", &request.name)?;
        self.check_workspace_exists(request.workspace)?;
        self.pools.get(request.pool).ok_or(Rejection::NotFound(Object::Pool(request.pool)))?;
        between("nodes", request.nodes, 1, GANG_NODES_MAX)?;
        between("labels", request.labels.len(), 0, LABELS_MAX)?;
        let duration_ms_min = 1_000;
        duration_between("for_ms", request.for_ms, duration_ms_min, DURATION_MS_MAX)?;
        let from_wall_ms = request.from_wall_ms.max(context.wall_ms);
        if from_wall_ms - context.wall_ms > DURATION_MS_MAX {
            return Err(Rejection::invalid("from", detail::reservation_too_late()));
        }
        if self.sharing.reservations.contains(&request.name) {
            return Err(Rejection::invalid("name", detail::reservation_exists(&request.name)));
        }
        check_capacity(
            detail::too_many_reservations,
            self.sharing.reservations.len(),
            RESERVATIONS_MAX,
        )?;
        let request = NewReservation { from_wall_ms, ..request.clone() };
        let window = window_of(context, &request);
        let mut reservation = Reservation { request, window, nodes: Vec::new() };
        self.fill_reservation(&mut reservation);
        let requested_count = reservation.request.nodes;
        let available_count = reservation.nodes.len();
        if available_count < requested_count as usize {
            return Err(Rejection::invalid(
                "nodes",
                detail::too_few_to_reserve(requested_count, available_count),
            ));
        }
        self.sharing.reservations.insert(reservation.request.name.clone(), reservation);
        context.changed(Object::Definition);
        self.review_reservations(context);
        Ok(())
    }

    pub(super) fn unreserve(&mut self, context: &mut Context, name: &str) -> Result<(), Rejection> {
        let not_found = || {
            let quoted_name = detail::quote(name, detail::QUOTED_CHARS_MAX);
            Rejection::invalid("name", detail::no_reservation(quoted_name))
        };
        self.sharing.reservations.remove(&name.into()).ok_or_else(not_found)?;
        context.changed(Object::Definition);
        Ok(())
    }

    /// Rejects the removal of a pool or workspace that has a reservation.
    pub(in crate::apply) fn check_unreserved(&self, object: Object) -> Result<(), Rejection> {
        for (name, Reservation { request, .. }) in self.sharing.reservations.iter() {
            if object == Object::Pool(request.pool)
                || object == Object::Workspace(request.workspace)
            {
                return Err(Rejection::InUse(object, detail::reserved(name)));
            }
        }
        Ok(())
    }

    /// The allocations of other workspaces on a node that may still run when a reservation's window
    /// starts.
    pub fn conflicts(&self, window: Window, node: &Node) -> impl Iterator<Item = AllocationId> {
        let ids = node.allocations.iter().map(|(id, ())| *id);
        ids.filter(move |id| {
            let allocation = &self.allocations[*id];
            let job = &self.jobs[allocation.job];
            let time_limit_ms = job.plan.time_limit_ms.unwrap_or(u64::MAX);
            job.workspace != window.workspace
                && allocation.started_ms().saturating_add(time_limit_ms) > window.from_ms
        })
    }

    /// Replaces a reservation's unusable nodes, and adds missing ones. Prefers the nodes on which
    /// the fewest jobs would have to stop.
    fn fill_reservation(&self, reservation: &mut Reservation) {
        let Reservation { request, window, nodes } = reservation;
        let is_usable = |node: &Node| {
            node.pool == request.pool
                && matches!(node.state, NodeState::Up | NodeState::Suspect)
                && !(node.cordoned || node.unwell)
                && node.drain_ms().is_none_or(|drain_at_ms| drain_at_ms >= window.until_ms)
                && request.labels.iter().all(|label| node.facts.labels.contains(label))
        };
        nodes.retain(|id| self.nodes.get(*id).is_some_and(is_usable));
        let missing_count = request.nodes as usize - nodes.len();
        if missing_count == 0 {
            return;
        }
        let is_reserved = |id: NodeId| {
            let mut node_reservations = self.reservations_of(id);
            node_reservations.any(|other| other.window.overlaps(window.from_ms, window.until_ms))
        };
        // Sorts first by the attempts that may not be preempted, and then by all attempts to stop.
        let sort_key = |(id, node): (NodeId, &Node)| {
            let conflicting_jobs =
                || self.conflicts(*window, node).map(|allocation| self.allocations[allocation].job);
            let non_preemptible_jobs =
                conflicting_jobs().filter(|job| !self.is_preemptible(&self.jobs[*job]));
            (non_preemptible_jobs.count(), conflicting_jobs().count(), id)
        };
        let candidates =
            self.nodes.iter().filter(|(id, node)| is_usable(node) && !is_reserved(*id));
        let mut ranked_nodes: Vec<_> = candidates.map(sort_key).collect();
        ranked_nodes.sort_unstable();
        nodes.extend(ranked_nodes.iter().take(missing_count).map(|(.., id)| id));
        nodes.sort_unstable();
    }

    /// Recomputes the reservation windows after the wall clock has shifted against the cluster's
    /// time.
    pub(in crate::apply) fn redate_reservations(&mut self, context: &Context) {
        for (name, reservation) in self.sharing.reservations.clone().iter() {
            let window = window_of(context, &reservation.request);
            self.sharing
                .reservations
                .insert(name.clone(), Reservation { window, ..reservation.clone() });
            self.timers.set(context.now_ms, Timer::Sharing);
        }
    }

    /// Reviews the reservations if this command changed a node.
    pub(in crate::apply) fn review_reserved_nodes(&mut self, context: &mut Context) {
        let is_node_event =
            |event: &Event| matches!(event, Event::Changed(Object::Node(_)) | Event::Node { .. });
        if !self.sharing.reservations.is_empty() && context.events.iter().any(is_node_event) {
            self.review_reservations(context);
            self.settle_jobs(context);
        }
    }

    /// Removes expired reservations, and replaces the unusable or missing nodes of the others. On
    /// the nodes of active reservations, stops the attempts of other workspaces.
    pub(in crate::apply) fn review_reservations(&mut self, context: &mut Context) {
        for (name, reservation) in self.sharing.reservations.clone().iter() {
            let window = reservation.window;
            if window.until_ms <= context.now_ms {
                self.sharing.reservations.remove(name);
                context.changed(Object::Definition);
                continue;
            }
            let mut reservation = reservation.clone();
            self.fill_reservation(&mut reservation);
            let is_active = window.from_ms <= context.now_ms;
            if is_active && !mutant!("reservation_not_cleared") {
                for node in &reservation.nodes {
                    self.evict_other_workspaces(context, &reservation, *node);
                }
            }
            let next_review_at_ms = if is_active { window.until_ms } else { window.from_ms };
            self.timers.set(next_review_at_ms, Timer::Sharing);
            self.sharing.reservations.insert(name.clone(), reservation);
        }
    }

    fn evict_other_workspaces(
        &mut self,
        context: &mut Context,
        reservation: &Reservation,
        node: NodeId,
    ) {
        let is_of_other_workspace = |state: &State, id: AllocationId| {
            state.jobs[state.allocations[id].job].workspace != reservation.window.workspace
        };
        if self.spares_on(node).any(|(id, _)| is_of_other_workspace(self, id)) {
            self.drop_spares_on(context, node);
        }
        for id in self.allocations_on(node) {
            if is_of_other_workspace(self, id) {
                self.evict(context, id, Evictor::Reservation(reservation.request.name.clone()));
            }
        }
    }
}

/// Converts the wall-clock period of a request to cluster time.
fn window_of(context: &Context, request: &NewReservation) -> Window {
    let to_cluster_ms = |wall_ms: u64| context.in_ms(wall_ms.saturating_sub(context.wall_ms));
    let until_ms = to_cluster_ms(request.from_wall_ms.saturating_add(request.for_ms));
    Window { workspace: request.workspace, from_ms: to_cluster_ms(request.from_wall_ms), until_ms }
}
