//! The timeline of a stop: checkpoint request, wait, stop signal, grace period, kill
//! (docs/adr/0047).
//!
//! The wait is decided here and not on the nodes, since one rank reports for the whole gang. Nodes
//! receive its maximum duration, and proceed on their own after that.

use super::Context;
use crate::command::capability;
use crate::feature;
use crate::state::{Allocation, CheckpointWait, Share, State, StopTimes, Timer};
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::AllocationId;
use yard_common::limits::CHECKPOINT_WAIT_MS_MAX;
use yard_common::state::AssignmentState;

/// The grace period gets at most one part in this many of the time until a kill deadline, if the
/// job reports checkpoints.
const GRACE_ONE_IN: u64 = 4;

/// Whether a stop is planned: the ranks are healthy, and the work resumes later.
fn is_planned(cause: ExitCause) -> bool {
    cause.fault() == Fault::Reclaim
        || matches!(cause, ExitCause::TimedOut | ExitCause::Suspended | ExitCause::Requeued)
}

impl State {
    /// Stops an attempt so that it is killed within `within_ms`, shortening the checkpoint wait and
    /// the grace period to fit. A stop in progress keeps its cause, and the earlier deadline
    /// applies.
    pub(super) fn begin_stop_within(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        cause: ExitCause,
        within_ms: u64,
    ) {
        self.begin_stop(context, id, cause);
        let old = self.allocations[id].stop_times();
        let deadline_ms = context.in_ms(within_ms);
        let is_sooner =
            old.and_then(|old| old.kill_by_ms).is_none_or(|old_ms| deadline_ms < old_ms);
        if self.feature_level < feature::RECOVERY || !is_sooner {
            return;
        }
        let plan = &self.jobs[self.allocations[id].job].plan;
        let mut needs = plan.shape.place.needs.iter().flatten();
        // A job that shows no support for checkpoint reports saves on its stop signal, if at all.
        let reports_checkpoints = self.allocations[id].reports.is_some()
            || needs.any(|name| **name == *capability::CHECKPOINT);
        let grace_max_ms = if reports_checkpoints { within_ms / GRACE_ONE_IN } else { within_ms };
        let signal_ms = deadline_ms.saturating_sub(plan.grace_ms.min(grace_max_ms));
        let wait = old.and_then(|old| old.wait).map(|wait| CheckpointWait {
            until_ms: wait.until_ms.min(signal_ms),
            until_max_ms: wait.until_max_ms.min(signal_ms),
        });
        let wait = wait.filter(|wait| wait.until_ms > context.now_ms);
        let times = StopTimes { wait, kill_by_ms: Some(deadline_ms), told_ms: context.now_ms };
        self.set_stop_times(id, times);
        self.push_desired(context, id);
    }

    /// Makes a new stop wait for a checkpoint, if the attempt can be expected to save one.
    pub(super) fn begin_checkpoint_wait(
        &mut self,
        context: &Context,
        id: AllocationId,
        cause: ExitCause,
    ) {
        let allocation = &self.allocations[id];
        let Some(policy) = self.jobs[allocation.job].plan.checkpoint else { return };
        // A checkpoint was requested before the time limit. An attempt that has never reported one
        // gets no extra time.
        let is_unresponsive = cause == ExitCause::TimedOut && allocation.reports.is_none();
        if !is_planned(cause)
            || is_unresponsive
            || policy.notice_ms == 0
            || !self.can_request_checkpoint(allocation)
        {
            return;
        }
        let in_ms = |ms: u64| context.in_ms(ms.min(CHECKPOINT_WAIT_MS_MAX));
        let wait = CheckpointWait {
            until_ms: in_ms(policy.notice_ms),
            until_max_ms: in_ms(policy.notice_ms.max(policy.max_grace_ms)),
        };
        let times = StopTimes { wait: Some(wait), kill_by_ms: None, told_ms: context.now_ms };
        self.set_stop_times(id, times);
    }

    /// Whether an attempt's ranks are running, under agents that can delay the stop signal.
    fn can_request_checkpoint(&self, allocation: &Allocation) -> bool {
        let supports_request = |share: &Share| {
            let node = self.nodes.get(share.node);
            share.state == AssignmentState::Running
                && node.is_some_and(|node| node.facts.can(capability::CHECKPOINT))
        };
        let mut remaining = allocation.shares.iter().filter(|share| !share.is_over()).peekable();
        remaining.peek().is_some() && remaining.all(supports_request)
    }

    /// Handles another stop of an attempt that is already stopping. A cancel or a failure ends the
    /// checkpoint wait.
    pub(super) fn stop_again(&mut self, context: &mut Context, id: AllocationId, cause: ExitCause) {
        if !is_planned(cause) {
            self.end_checkpoint_wait(context, id);
        }
    }

    /// Restarts the checkpoint wait, up to its maximum, after the job has reported progress.
    pub(super) fn extend_checkpoint_wait(&mut self, context: &Context, id: AllocationId) {
        let allocation = &self.allocations[id];
        let policy = self.jobs[allocation.job].plan.checkpoint;
        let Some((mut times, policy)) = allocation.stop_times().zip(policy) else { return };
        let Some(wait) = &mut times.wait else { return };
        wait.until_ms = context.in_ms(policy.notice_ms).min(wait.until_max_ms);
        self.set_stop_times(id, times);
    }

    /// Ends the checkpoint wait, so that all nodes send the stop signal.
    pub(super) fn end_checkpoint_wait(&mut self, context: &mut Context, id: AllocationId) {
        let Some(times) = self.allocations[id].stop_times() else { return };
        if times.wait.is_some() {
            self.set_stop_times(id, StopTimes { wait: None, told_ms: context.now_ms, ..times });
            self.push_desired(context, id);
        }
    }

    /// Ends a checkpoint wait that has timed out.
    pub(super) fn on_checkpoint_timer(&mut self, context: &mut Context, id: AllocationId) {
        let wait = self.allocations.get(id).and_then(Allocation::checkpoint_wait);
        if wait.is_some_and(|wait| wait.until_ms <= context.now_ms) {
            self.end_checkpoint_wait(context, id);
        }
    }

    fn set_stop_times(&mut self, id: AllocationId, times: StopTimes) {
        if let Some(old) = self.allocations[id].checkpoint_wait() {
            self.timers.unset(old.until_ms, Timer::Checkpoint(id));
        }
        if let Some(new) = times.wait {
            self.timers.set(new.until_ms, Timer::Checkpoint(id));
        }
        self.allocations[id].stop = Some(Box::new(times));
    }
}
