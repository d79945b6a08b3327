//! The times of a stop: request for a checkpoint, wait, stop signal, grace, kill (docs/adr/0047).
//!
//! The wait is decided here and not on the nodes, since one rank reports for all of a gang. Nodes
//! are told how long it lasts at most, and go on by themselves then.

use super::Context;
use crate::command::capability;
use crate::feature;
use crate::state::{Allocation, CheckpointWait, Share, State, StopTimes, Timer};
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::AllocationId;
use yard_common::limits::CHECKPOINT_WAIT_MS_MAX;
use yard_common::state::AssignmentState;

/// Of the time until a bound, one part in so many is kept for the grace, if the job has so much.
const GRACE_ONE_IN: u64 = 4;

/// Whether a stop is the cluster's choice, with ranks that are well and work that goes on later.
fn is_planned(cause: ExitCause) -> bool {
    cause.fault() == Fault::Reclaim
        || matches!(cause, ExitCause::TimedOut | ExitCause::Suspended | ExitCause::Requeued)
}

impl State {
    /// Stops what an allocation runs, such that it is killed after so many milliseconds at the
    /// latest: wait and grace are cut to fit. A stop that is under way keeps its cause, and the
    /// earlier bound.
    pub(super) fn begin_stop_within(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        cause: ExitCause,
        within_ms: u64,
    ) {
        self.begin_stop(context, id, cause);
        let (old, by_ms) = (self.allocations[id].stop_times(), context.in_ms(within_ms));
        let is_sooner = old.and_then(|old| old.kill_by_ms).is_none_or(|old_ms| by_ms < old_ms);
        if self.feature_level < feature::RECOVERY || !is_sooner {
            return;
        }
        let plan = &self.jobs[self.allocations[id].job].plan;
        let mut needs = plan.shape.place.needs.iter().flatten();
        // A job that gives no sign of knowing of reports saves on its stop signal, if at all.
        let reports = self.allocations[id].reports.is_some()
            || needs.any(|name| **name == *capability::CHECKPOINT);
        let room_ms = if reports { within_ms / GRACE_ONE_IN } else { within_ms };
        let signal_ms = by_ms.saturating_sub(plan.grace_ms.min(room_ms));
        let wait = old.and_then(|old| old.wait).map(|wait| CheckpointWait {
            until_ms: wait.until_ms.min(signal_ms),
            until_max_ms: wait.until_max_ms.min(signal_ms),
        });
        let wait = wait.filter(|wait| wait.until_ms > context.now_ms);
        let times = StopTimes { wait, kill_by_ms: Some(by_ms), told_ms: context.now_ms };
        self.set_stop_times(id, times);
        self.push_desired(context, id);
    }

    /// A stop begins: it waits for a checkpoint, if one can come of that.
    pub(super) fn begin_checkpoint_wait(
        &mut self,
        context: &Context,
        id: AllocationId,
        cause: ExitCause,
    ) {
        let allocation = &self.allocations[id];
        let Some(policy) = self.jobs[allocation.job].plan.checkpoint else { return };
        // It was asked ahead of its limit. One that has never answered gets no time beyond it.
        let is_deaf = cause == ExitCause::TimedOut && allocation.reports.is_none();
        if !is_planned(cause) || is_deaf || policy.notice_ms == 0 || !self.can_be_asked(allocation)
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

    /// Whether its ranks run, under agents that hold the stop signal back.
    fn can_be_asked(&self, allocation: &Allocation) -> bool {
        let can = |share: &Share| {
            let node = self.nodes.get(share.node);
            share.state == AssignmentState::Running
                && node.is_some_and(|node| node.facts.can(capability::CHECKPOINT))
        };
        let mut left = allocation.shares.iter().filter(|share| !share.is_over()).peekable();
        left.peek().is_some() && left.all(can)
    }

    /// Something else stops an attempt that stops already. After a cancel or a failure no
    /// checkpoint is waited for any more.
    pub(super) fn stop_again(&mut self, context: &mut Context, id: AllocationId, cause: ExitCause) {
        if !is_planned(cause) {
            self.end_checkpoint_wait(context, id);
        }
    }

    /// The job has reported progress: its notice begins anew.
    pub(super) fn extend_checkpoint_wait(&mut self, context: &Context, id: AllocationId) {
        let allocation = &self.allocations[id];
        let policy = self.jobs[allocation.job].plan.checkpoint;
        let Some((mut times, policy)) = allocation.stop_times().zip(policy) else { return };
        let Some(wait) = &mut times.wait else { return };
        wait.until_ms = context.in_ms(policy.notice_ms).min(wait.until_max_ms);
        self.set_stop_times(id, times);
    }

    /// All nodes go on to the stop signal.
    pub(super) fn end_checkpoint_wait(&mut self, context: &mut Context, id: AllocationId) {
        let Some(times) = self.allocations[id].stop_times() else { return };
        if times.wait.is_some() {
            self.set_stop_times(id, StopTimes { wait: None, told_ms: context.now_ms, ..times });
            self.push_desired(context, id);
        }
    }

    /// No checkpoint has come in time.
    pub(super) fn pass_checkpoint_wait(&mut self, context: &mut Context, id: AllocationId) {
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
