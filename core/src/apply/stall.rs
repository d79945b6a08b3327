//! Detects stalled attempts, and stops those that stall for too long.
//!
//! An assignment is stalled while its node reports its ranks as inactive; without such a report it
//! counts as active. An attempt is stalled while all of its unfinished assignments are. Its stall
//! begins when the last of them stalled.

use super::Context;
use crate::event::Event;
use crate::limits::STALL_STOP_DEFERRAL_MS;
use crate::state::{Assignment, State, Timer};
use yard_common::ExitCause;
use yard_common::id::AllocationId;
use yard_common::state::{AssignmentState, AttemptState, NodeState};

impl State {
    /// Records whether an assignment is stalled. `inactive_for_ms` is how long it has been
    /// inactive, or `None` if it is active again.
    pub(super) fn record_assignment_stall(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
        inactive_for_ms: Option<u64>,
    ) {
        let allocation = &mut self.allocations[id];
        let is_running = allocation.assignments[assignment_index].state == AssignmentState::Running;
        if !is_running || allocation.state == AttemptState::Stopping {
            return;
        }
        let old_stalled_since_ms = allocation.stalled_since_ms();
        let stalled_since_ms =
            inactive_for_ms.map(|duration_ms| context.now_ms.saturating_sub(duration_ms));
        // An assignment cannot have stalled before its allocation was granted.
        let stalled_since_ms =
            stalled_since_ms.map(|since_ms| since_ms.max(allocation.granted_at_ms));
        allocation.assignments[assignment_index].stalled_since_ms = stalled_since_ms;
        self.update_stall(context, id, old_stalled_since_ms);
    }

    /// Updates an attempt's stall timer after its assignments have changed, and emits an event if
    /// the attempt became stalled or active. `old_stalled_since_ms` is the start of its stall
    /// before the change, if it was stalled.
    pub(super) fn update_stall(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        old_stalled_since_ms: Option<u64>,
    ) {
        let allocation = &self.allocations[id];
        let stalled_since_ms = allocation.stalled_since_ms();
        if stalled_since_ms == old_stalled_since_ms {
            return;
        }
        let stall_timeout_ms = self.jobs[allocation.job].compiled.stall_timeout_ms;
        let stop_at_ms = stalled_since_ms
            .zip(stall_timeout_ms)
            .map(|(since_ms, timeout_ms)| since_ms.saturating_add(timeout_ms));
        self.set_stall_timer(id, stop_at_ms);
        let has_stall_begun_or_ended = stalled_since_ms.is_some() != old_stalled_since_ms.is_some();
        // Users already see a hung attempt as stalled, so it needs no further event.
        if has_stall_begun_or_ended && self.allocations[id].hang.is_none() {
            self.emit_stall_changed(context, id);
        }
    }

    /// Emits an event with the current state of an attempt's stall or hang.
    pub(super) fn emit_stall_changed(&self, context: &mut Context, id: AllocationId) {
        let allocation = &self.allocations[id];
        let Some((task, attempt)) = allocation.remaining_chain().tasks().next() else { return };
        context.events.push(Event::StallChanged {
            job: allocation.job,
            task,
            attempt,
            stalled_since_ms: allocation.hung_or_stalled_since_ms(),
            culprit: allocation.culprit().cloned().map(Box::new),
        });
    }

    /// Clears an attempt's stall state. Called when the attempt stops, and when the next task of
    /// its chain begins.
    pub(super) fn clear_stall(&mut self, id: AllocationId) {
        for assignment in &mut self.allocations[id].assignments {
            assignment.stalled_since_ms = None;
        }
        self.set_stall_timer(id, None);
    }

    /// Sets the time at which an attempt is stopped as stalled; `None` cancels the timer.
    fn set_stall_timer(&mut self, id: AllocationId, stop_at_ms: Option<u64>) {
        let old_stop_at_ms =
            std::mem::replace(&mut self.allocations[id].stall_stop_at_ms, stop_at_ms);
        if let Some(old_stop_at_ms) = old_stop_at_ms {
            self.timers.cancel(old_stop_at_ms, Timer::Stall(id));
        }
        if let Some(stop_at_ms) = stop_at_ms {
            self.timers.set(stop_at_ms, Timer::Stall(id));
        }
    }

    /// Stops an attempt that, according to its nodes' reports, has stalled for longer than its job
    /// allows.
    pub(super) fn on_stall_timer(&mut self, context: &mut Context, id: AllocationId) {
        let Some(allocation) = self.allocations.get(id) else { return };
        if allocation.stall_stop_at_ms.is_none_or(|stop_at_ms| stop_at_ms > context.now_ms) {
            return;
        }
        if !self.can_all_nodes_report(id, context.now_ms) {
            self.set_stall_timer(id, Some(context.now_ms.saturating_add(STALL_STOP_DEFERRAL_MS)));
            return;
        }
        self.begin_stop(context, id, ExitCause::Stalled);
    }

    /// Whether every node of an attempt could report that a stall is over: none is unreachable or
    /// in maintenance.
    pub(super) fn can_all_nodes_report(&self, id: AllocationId, now_ms: u64) -> bool {
        let can_report = |assignment: &Assignment| {
            self.nodes.get(assignment.node).is_some_and(|node| {
                node.state == NodeState::Up && !node.is_away_for_maintenance(now_ms)
            })
        };
        let assignments = self.allocations[id].assignments.iter();
        assignments.filter(|assignment| !assignment.is_over()).all(can_report)
    }
}
