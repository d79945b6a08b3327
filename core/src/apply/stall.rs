//! Detects stalled attempts, and stops those that stall for too long.
//!
//! A share is **silent** while its node reports it as inactive. An attempt is stalled while all of
//! its running shares are silent, counted from when the last of them became so. A node reports only
//! on its own share, and a share without such a report is not silent.

use super::Context;
use crate::event::Event;
use crate::limits::STALL_DEFER_MS;
use crate::state::{Share, State, Timer};
use yard_common::ExitCause;
use yard_common::id::AllocationId;
use yard_common::state::{AssignmentState, AttemptState, NodeState};

impl State {
    /// Records that a share has been silent for `for_ms`, or is active again if that is `None`.
    pub(super) fn share_silent(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        share: usize,
        for_ms: Option<u64>,
    ) {
        let allocation = &mut self.allocations[id];
        let runs = allocation.shares[share].state == AssignmentState::Running;
        if !runs || allocation.state == AttemptState::Stopping {
            return;
        }
        let before_ms = allocation.silent_since_ms();
        let since_ms = for_ms.map(|for_ms| context.now_ms.saturating_sub(for_ms));
        // A share cannot have been silent before its allocation was granted.
        let since_ms = since_ms.map(|since_ms| since_ms.max(allocation.granted_ms));
        allocation.shares[share].silent_ms = since_ms;
        self.settle_silence(context, id, before_ms);
    }

    /// Updates an attempt's stall timer after its shares have changed, and emits an event if it
    /// became stalled or active. `before_ms` is the time since which it was stalled before the
    /// change.
    pub(super) fn settle_silence(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        before_ms: Option<u64>,
    ) {
        let allocation = &self.allocations[id];
        let since_ms = allocation.silent_since_ms();
        if since_ms == before_ms {
            return;
        }
        let kill_ms = self.jobs[allocation.job].plan.stall_kill_ms;
        let at_ms =
            since_ms.zip(kill_ms).map(|(start_ms, kill_ms)| start_ms.saturating_add(kill_ms));
        self.set_stall_timer(id, at_ms);
        if since_ms.is_some() == before_ms.is_some() {
            return;
        }
        let allocation = &self.allocations[id];
        if let Some((task, attempt)) = allocation.left().tasks().next() {
            let job = allocation.job;
            context.events.push(Event::Silence { job, task, attempt, since_ms });
        }
    }

    /// Clears an attempt's stall state, when it stops or the next task of its chain begins.
    pub(super) fn forget_silence(&mut self, id: AllocationId) {
        for share in &mut self.allocations[id].shares {
            share.silent_ms = None;
        }
        self.set_stall_timer(id, None);
    }

    fn set_stall_timer(&mut self, id: AllocationId, at_ms: Option<u64>) {
        let old = std::mem::replace(&mut self.allocations[id].stall_ms, at_ms);
        if let Some(at_ms) = old {
            self.timers.unset(at_ms, Timer::Stall(id));
        }
        if let Some(at_ms) = at_ms {
            self.timers.set(at_ms, Timer::Stall(id));
        }
    }

    /// Stops an attempt that, according to its nodes' reports, has stalled for longer than its job
    /// allows.
    pub(super) fn on_stall_timer(&mut self, context: &mut Context, id: AllocationId) {
        let Some(allocation) = self.allocations.get(id) else { return };
        if allocation.stall_ms.is_none_or(|at_ms| at_ms > context.now_ms) {
            return;
        }
        // A node that is unreachable or in maintenance could not report that the stall is over.
        let can_report = |share: &Share| {
            let node = self.nodes.get(share.node);
            node.is_some_and(|node| node.state == NodeState::Up && !node.is_away(context.now_ms))
        };
        let mut running = allocation.shares.iter().filter(|share| !share.is_over());
        if !running.all(can_report) {
            self.set_stall_timer(id, Some(context.now_ms.saturating_add(STALL_DEFER_MS)));
            return;
        }
        self.begin_stop(context, id, ExitCause::Stalled);
    }
}
