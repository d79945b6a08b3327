//! Creates, starts and expires reservations: nodes that run only one workspace's jobs for a period.

use crate::apply::Context;
use crate::apply::validation::{check_capacity, check_duration_range, check_name, check_range};
use crate::command::{Object, Rejection};
use crate::event::Event;
use crate::limits::{DURATION_MS_MAX, GANG_NODES_MAX, LABELS_MAX, RESERVATIONS_MAX};
use crate::sharing::{NewReservation, Preemptor, Reservation, ReservationWindow};
use crate::state::{Node, State, Timer};
use crate::{detail, mutant};
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::NodeState;

impl State {
    /// Validates a request for a reservation, and chooses its nodes.
    pub(super) fn add_reservation(
        &mut self,
        context: &mut Context,
        request: &NewReservation,
    ) -> Result<(), Rejection> {
        check_name(self.feature_level, "name", &request.name)?;
        self.check_workspace_exists(request.workspace)?;
        self.pools.get(request.pool).ok_or(Rejection::NotFound(Object::Pool(request.pool)))?;
        check_range("nodes", request.node_count, 1, GANG_NODES_MAX)?;
        check_range("labels", request.labels.len(), 0, LABELS_MAX)?;
        let duration_ms_min = 1_000;
        check_duration_range("for_ms", request.duration_ms, duration_ms_min, DURATION_MS_MAX)?;
        let start_wall_ms = request.start_wall_ms.max(context.wall_ms);
        let starts_too_far_ahead = start_wall_ms - context.wall_ms > DURATION_MS_MAX;
        if starts_too_far_ahead {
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
        let request = NewReservation { start_wall_ms, ..request.clone() };
        let window = window_of(context, &request);
        let mut reservation = Reservation { request, window, nodes: Vec::new() };
        self.fill_reservation(&mut reservation);
        let requested_count = reservation.request.node_count;
        let available_count = reservation.nodes.len();
        if available_count < requested_count as usize {
            return Err(Rejection::invalid(
                "nodes",
                detail::too_few_to_reserve(requested_count, available_count),
            ));
        }
        self.sharing.reservations.insert(reservation.request.name.clone(), reservation);
        context.emit_changed(Object::ConfigEntry);
        self.review_reservations(context);
        Ok(())
    }

    pub(super) fn remove_reservation(
        &mut self,
        context: &mut Context,
        name: &str,
    ) -> Result<(), Rejection> {
        let not_found_rejection = || {
            let quoted_name = detail::quote(name, detail::QUOTED_CHARS_MAX);
            Rejection::invalid("name", detail::no_reservation(quoted_name))
        };
        self.sharing.reservations.remove(&name.into()).ok_or_else(not_found_rejection)?;
        context.emit_changed(Object::ConfigEntry);
        Ok(())
    }

    /// Rejects the removal of a pool or workspace that has a reservation.
    pub(in crate::apply) fn check_no_reservations(&self, object: Object) -> Result<(), Rejection> {
        for (name, Reservation { request, .. }) in self.sharing.reservations.iter() {
            if object == Object::Pool(request.pool)
                || object == Object::Workspace(request.workspace)
            {
                return Err(Rejection::InUse(object, detail::reserved(name)));
            }
        }
        Ok(())
    }

    /// The allocations on `node` that belong to other workspaces, and may still be running when a
    /// reservation's window starts.
    pub fn reservation_conflicts(
        &self,
        window: ReservationWindow,
        node: &Node,
    ) -> impl Iterator<Item = AllocationId> {
        let ids = node.allocations.iter().map(|(id, ())| *id);
        ids.filter(move |id| {
            let allocation = &self.allocations[*id];
            let job = &self.jobs[allocation.job];
            let time_limit_ms = job.compiled.time_limit_ms.unwrap_or(u64::MAX);
            job.workspace != window.workspace
                && allocation.started_at_ms().saturating_add(time_limit_ms) > window.starts_at_ms
        })
    }

    /// Replaces a reservation's unusable nodes, and adds missing ones, as far as nodes are
    /// available. Prefers the nodes on which the fewest jobs would have to stop.
    fn fill_reservation(&self, reservation: &mut Reservation) {
        let Reservation { request, window, nodes } = reservation;
        let is_usable = |node: &Node| {
            node.pool == request.pool
                && matches!(node.state, NodeState::Up | NodeState::Suspect)
                && !(node.is_cordoned || node.is_unhealthy)
                && node.drain_at_ms().is_none_or(|drain_at_ms| drain_at_ms >= window.ends_at_ms)
                && request.labels.iter().all(|label| node.inventory.labels.contains(label))
        };
        nodes.retain(|id| self.nodes.get(*id).is_some_and(is_usable));
        let missing_count = request.node_count as usize - nodes.len();
        if missing_count == 0 {
            return;
        }
        let is_reserved = |id: NodeId| {
            let mut node_reservations = self.reservations_of(id);
            node_reservations.any(|other_reservation| {
                other_reservation.window.overlaps(window.starts_at_ms, window.ends_at_ms)
            })
        };
        // Prefer nodes with fewer non-preemptible attempts to stop, and then with fewer attempts to
        // stop in total.
        let sort_key = |(id, node): (NodeId, &Node)| {
            let conflicting_jobs = || {
                self.reservation_conflicts(*window, node)
                    .map(|allocation| self.allocations[allocation].job)
            };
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

    /// Converts the reservations' wall-clock periods to cluster time again, and schedules an
    /// immediate review. Needed when the offset between the two clocks has changed.
    pub(in crate::apply) fn recompute_reservation_windows(&mut self, context: &Context) {
        for (name, reservation) in self.sharing.reservations.clone().iter() {
            let window = window_of(context, &reservation.request);
            self.sharing
                .reservations
                .insert(name.clone(), Reservation { window, ..reservation.clone() });
            self.timers.set(context.now_ms, Timer::ReservationReview);
        }
    }

    /// Runs `review_reservations` if this command changed a node.
    pub(in crate::apply) fn review_reservations_if_nodes_changed(&mut self, context: &mut Context) {
        let is_node_event = |event: &Event| {
            matches!(event, Event::ObjectChanged(Object::Node(_)) | Event::NodeStateChanged { .. })
        };
        if !self.sharing.reservations.is_empty() && context.events.iter().any(is_node_event) {
            self.review_reservations(context);
            self.propagate_task_changes(context);
        }
    }

    /// Removes expired reservations, and replaces the unusable or missing nodes of the others. On
    /// the nodes of active reservations, stops the attempts of other workspaces. Runs again
    /// whenever `Timer::ReservationReview` fires.
    pub(in crate::apply) fn review_reservations(&mut self, context: &mut Context) {
        for (name, reservation) in self.sharing.reservations.clone().iter() {
            let window = reservation.window;
            if window.ends_at_ms <= context.now_ms {
                self.sharing.reservations.remove(name);
                context.emit_changed(Object::ConfigEntry);
                continue;
            }
            let mut reservation = reservation.clone();
            self.fill_reservation(&mut reservation);
            let is_active = window.starts_at_ms <= context.now_ms;
            if is_active && !mutant!("reservation_not_cleared") {
                for node in &reservation.nodes {
                    self.preempt_other_workspaces(context, &reservation, *node);
                }
            }
            let next_review_at_ms = if is_active { window.ends_at_ms } else { window.starts_at_ms };
            self.timers.set(next_review_at_ms, Timer::ReservationReview);
            self.sharing.reservations.insert(name.clone(), reservation);
        }
    }

    /// Preempts the attempts of other workspaces on a reserved node. If one of them holds a spare
    /// there, releases the node's spares.
    fn preempt_other_workspaces(
        &mut self,
        context: &mut Context,
        reservation: &Reservation,
        node: NodeId,
    ) {
        let is_of_other_workspace = |state: &State, id: AllocationId| {
            state.jobs[state.allocations[id].job].workspace != reservation.window.workspace
        };
        if self.spares_on(node).any(|(id, _)| is_of_other_workspace(self, id)) {
            self.release_spares_on(context, node);
        }
        for id in self.allocations_on(node) {
            if is_of_other_workspace(self, id) {
                self.stop_as_preempted(
                    context,
                    id,
                    Preemptor::Reservation(reservation.request.name.clone()),
                );
            }
        }
    }
}

/// Converts the wall-clock period of a request to cluster time.
fn window_of(context: &Context, request: &NewReservation) -> ReservationWindow {
    let to_cluster_ms = |wall_ms: u64| context.now_plus_ms(wall_ms.saturating_sub(context.wall_ms));
    let ends_at_ms = to_cluster_ms(request.start_wall_ms.saturating_add(request.duration_ms));
    ReservationWindow {
        workspace: request.workspace,
        starts_at_ms: to_cluster_ms(request.start_wall_ms),
        ends_at_ms,
    }
}
