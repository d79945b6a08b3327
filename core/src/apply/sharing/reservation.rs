//! Creates, starts and expires reservations: nodes that run only one workspace's jobs for a period.
//!
//! A reservation may repeat. Each of its periods is an *occurrence*.

use crate::apply::Context;
use crate::apply::validation::{check_capacity, check_duration_range, check_name, check_range};
use crate::command::{Object, Rejection};
use crate::event::Event;
use crate::limits::{
    DURATION_MS_MAX, GANG_NODES_MAX, LABELS_MAX, RESERVATION_OCCURRENCES_MAX,
    RESERVATION_SETTLE_MS_MAX, RESERVATIONS_MAX,
};
use crate::sharing::{NewReservation, Preemptor, Reservation, ReservationWindow};
use crate::state::{State, Timer};
use crate::{detail, feature, mutant};
use yard_common::id::{AllocationId, NodeId};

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
        self.check_occurrences(&request)?;
        let reservation = self.new_reservation(context, request);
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

    /// Checks that the occurrences of a reservation are in order, and that the pool has enough
    /// nodes for each. Nodes are chosen only for a reservation's next occurrence. So for later
    /// occurrences, the check only compares the number of reserved nodes with the size of the pool.
    fn check_occurrences(&self, request: &NewReservation) -> Result<(), Rejection> {
        let starts: Vec<u64> = request.starts_wall_ms().collect();
        check_range("occurrences", starts.len(), 1, RESERVATION_OCCURRENCES_MAX)?;
        for pair in starts.windows(2) {
            if pair[1] < pair[0] + request.duration_ms {
                return Err(Rejection::invalid("for_ms", detail::occurrences_overlap()));
            }
            if pair[1] - pair[0] > DURATION_MS_MAX {
                return Err(Rejection::invalid("from", detail::reservation_too_late()));
            }
        }
        let others = self.sharing.reservations.iter().map(|(_, other)| &other.request);
        let others: Vec<_> = others.filter(|other| other.pool == request.pool).collect();
        for (occurrence_number, start) in (1u32..).zip(&starts) {
            let overlaps = |other: &&NewReservation| {
                other.starts_wall_ms().any(|other_start| {
                    other_start < start + request.duration_ms
                        && *start < other_start + other.duration_ms
                })
            };
            let overlapping: Vec<_> = others.iter().copied().filter(overlaps).collect();
            let reserved_count: u32 = overlapping.iter().map(|other| other.node_count).sum();
            // A shortage is reported here only if this is a later occurrence, or if `other`
            // repeats. The caller detects any other shortage when it chooses the nodes.
            let is_later_or_other_repeats = |other: &&&NewReservation| {
                occurrence_number > 1 || other.later_starts_wall_ms.is_some()
            };
            if reserved_count + request.node_count > self.pools[request.pool].node_count
                && let Some(other) = overlapping.iter().find(is_later_or_other_repeats)
            {
                let problem = detail::occurrence_lacks_nodes(occurrence_number, &other.name);
                return Err(Rejection::invalid("nodes", problem));
            }
        }
        Ok(())
    }

    /// The reservation for a request, with as many of its nodes as are available.
    fn new_reservation(&self, context: &Context, request: NewReservation) -> Reservation {
        let window = window_of(context, &request);
        // The choice of nodes needs time to settle: idle nodes may become available, and replace
        // the busy ones. Until then, the stops of other workspaces' attempts are delayed.
        let settle_ms = ((window.starts_at_ms - context.now_ms) / 2).min(RESERVATION_SETTLE_MS_MAX);
        let settles_at_ms = (self.feature_level >= feature::replay::GUARANTEES)
            .then(|| context.now_plus_ms(settle_ms));
        let mut reservation = Reservation { request, window, nodes: Vec::new(), settles_at_ms };
        self.fill_reservation(&mut reservation);
        reservation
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

    /// Removes each expired reservation, or advances it to its next occurrence. Updates the nodes
    /// of the reservations that remain. Stops the attempts of other workspaces that must leave
    /// those nodes now. Runs again whenever `Timer::ReservationReview` fires.
    pub(in crate::apply) fn review_reservations(&mut self, context: &mut Context) {
        for (name, stored) in self.sharing.reservations.clone().iter() {
            let mut reservation = stored.clone();
            if stored.window.ends_at_ms <= context.now_ms {
                self.sharing.reservations.remove(name);
                context.emit_changed(Object::ConfigEntry);
                let Some(request) = next_occurrence(context, &stored.request) else { continue };
                reservation = self.new_reservation(context, request);
            }
            self.update_reserved_nodes(context.now_ms, &mut reservation);
            let window = reservation.window;
            let is_active = window.starts_at_ms <= context.now_ms;
            let mut review_at_ms = if is_active { window.ends_at_ms } else { window.starts_at_ms };
            for node in reservation.nodes.iter().filter(|_| !mutant!("reservation_not_cleared")) {
                let next_stop_at_ms = self.clear_reserved_node(context, &reservation, *node);
                review_at_ms = review_at_ms.min(next_stop_at_ms);
            }
            self.timers.set(review_at_ms, Timer::ReservationReview);
            self.sharing.reservations.insert(name.clone(), reservation);
        }
    }

    /// Preempts the attempts of other workspaces that must leave a reserved node now, and releases
    /// their spares there. Returns the earliest time at which one of their remaining attempts must
    /// be stopped; `u64::MAX` if there is none.
    fn clear_reserved_node(
        &mut self,
        context: &mut Context,
        reservation: &Reservation,
        node: NodeId,
    ) -> u64 {
        let window = reservation.window;
        let is_of_other_workspace = |state: &State, id: AllocationId| {
            state.jobs[state.allocations[id].job].workspace != window.workspace
        };
        if window.starts_at_ms <= context.now_ms
            && self.spares_on(node).any(|(id, _)| is_of_other_workspace(self, id))
        {
            self.release_spares_on(context, node);
        }
        let mut next_stop_at_ms = u64::MAX;
        for id in self.allocations_on(node) {
            if !is_of_other_workspace(self, id) {
                continue;
            }
            let stop_at_ms = self.reservation_stop_at_ms(reservation, id, context.now_ms);
            if stop_at_ms <= context.now_ms {
                let preemptor = Preemptor::Reservation(reservation.request.name.clone());
                self.stop_as_preempted(context, id, preemptor);
            } else {
                next_stop_at_ms = next_stop_at_ms.min(stop_at_ms);
            }
        }
        next_stop_at_ms
    }

    /// Schedules a review for the time at which an attempt must be stopped for a reservation.
    /// Called when the attempt is new, or has a new time limit.
    pub(in crate::apply) fn schedule_stop_for_reservations(&mut self, id: AllocationId) {
        if self.feature_level < feature::replay::GUARANTEES {
            return;
        }
        let allocation = &self.allocations[id];
        for (_, reservation) in self.sharing.reservations.iter() {
            let is_reserved = |node| reservation.nodes.binary_search(&node).is_ok();
            if reservation.window.workspace != self.jobs[allocation.job].workspace
                && allocation.nodes().any(is_reserved)
            {
                let stop_at_ms = self.reservation_stop_at_ms(reservation, id, self.now_ms());
                self.timers.set(stop_at_ms, Timer::ReservationReview);
            }
        }
    }
}

/// The request for a reservation's next occurrence, skipping occurrences that have already ended.
/// `None` if no occurrence remains.
fn next_occurrence(context: &Context, request: &NewReservation) -> Option<NewReservation> {
    let later_starts = request.later_starts_wall_ms.iter().flatten().copied();
    let mut remaining_starts =
        later_starts.filter(|start_wall_ms| start_wall_ms + request.duration_ms > context.wall_ms);
    let start_wall_ms = remaining_starts.next()?;
    let later_starts: Vec<u64> = remaining_starts.collect();
    let later_starts_wall_ms = (!later_starts.is_empty()).then_some(later_starts);
    Some(NewReservation { start_wall_ms, later_starts_wall_ms, ..request.clone() })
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
