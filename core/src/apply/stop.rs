//! The timeline of a stop: checkpoint request, wait, stop signal, grace period, kill
//! (docs/adr/checkpoints.md).
//!
//! The state machine decides when the wait for a checkpoint ends, because one rank reports the
//! checkpoint for the whole gang. Nodes receive the maximum duration of the wait, and send the stop
//! signal on their own after that. All durations in a desired set are relative to
//! `StopTimes::sent_at_ms`. Apply sets that field to the current time whenever the leader must send
//! new durations to the nodes.

use super::Context;
use crate::command::{Object, Rejection, Reply, capability};
use crate::feature;
use crate::sharing::GRACE_FRACTION_DIVISOR;
use crate::state::{Allocation, Assignment, CheckpointWait, State, StopTimes, Timer};
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange};
use yard_common::limits::CHECKPOINT_WAIT_MS_MAX;
use yard_common::state::AssignmentState;

/// Whether a stop is planned: the ranks are healthy, and the work resumes later.
fn is_planned_stop(cause: ExitCause) -> bool {
    // `Fault::Reclaim` covers drains, a cloud's notices, resizes and all preemptions.
    cause.fault() == Fault::Reclaim
        || matches!(cause, ExitCause::TimedOut | ExitCause::Suspended | ExitCause::Requeued)
}

impl State {
    /// Stops an attempt so that it is killed within `within_ms`, shortening the checkpoint wait and
    /// the grace period to fit. If the attempt is already stopping, it keeps its cause, and the
    /// earlier of the two limits applies. Below the feature level `RECOVERY`, `within_ms` is
    /// ignored.
    pub(super) fn begin_stop_within(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        cause: ExitCause,
        within_ms: u64,
    ) {
        self.begin_stop(context, id, cause);
        let old_times = self.allocations[id].stop_times();
        let kill_at_ms = context.now_plus_ms(within_ms);
        let old_kill_at_ms = old_times.and_then(|times| times.kill_at_ms);
        let is_sooner = old_kill_at_ms.is_none_or(|old_kill_at_ms| kill_at_ms < old_kill_at_ms);
        if self.feature_level < feature::replay::RECOVERY || !is_sooner {
            return;
        }
        let compiled = &self.jobs[self.allocations[id].job].compiled;
        let mut capabilities = compiled.shape.selector.required_capabilities.iter().flatten();
        // A job that reports checkpoints needs most of the time for the checkpoint wait. Any other
        // job can save only after its stop signal, so its grace period may take all of the time.
        let reports_checkpoints = self.allocations[id].checkpoint_report_marker.is_some()
            || capabilities.any(|name| **name == *capability::CHECKPOINT);
        let grace_max_ms =
            if reports_checkpoints { within_ms / GRACE_FRACTION_DIVISOR } else { within_ms };
        let signal_at_ms = kill_at_ms.saturating_sub(compiled.grace_ms.min(grace_max_ms));
        let wait = old_times.and_then(|times| times.checkpoint_wait).map(|wait| CheckpointWait {
            expires_at_ms: wait.expires_at_ms.min(signal_at_ms),
            latest_expiry_at_ms: wait.latest_expiry_at_ms.min(signal_at_ms),
        });
        let wait = wait.filter(|wait| wait.expires_at_ms > context.now_ms);
        let times = StopTimes {
            checkpoint_wait: wait,
            kill_at_ms: Some(kill_at_ms),
            sent_at_ms: context.now_ms,
        };
        self.set_stop_times(id, times);
        self.bump_gang_generations(context, id);
    }

    /// Shortens the stop of an attempt, so that it is killed within `within_ms`. Returns false, and
    /// does nothing, if the attempt is not stopping.
    pub(super) fn shorten_stop(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        within_ms: u64,
    ) -> bool {
        let Some(cause) = self.allocations[id].stop_cause else { return false };
        self.begin_stop_within(context, id, cause, within_ms);
        true
    }

    /// Immediately kills the stopping attempts of `tasks`, or of the whole job if that is `None`.
    /// Attempts that are not stopping keep running.
    pub(super) fn kill_attempts_of_tasks(
        &mut self,
        context: &mut Context,
        job_id: JobId,
        tasks: Option<TaskRange>,
    ) -> Result<Reply, Rejection> {
        let job = self.jobs.get(job_id).ok_or(Rejection::NotFound(Object::Job(job_id)))?;
        let is_selected = |id: &AllocationId| {
            let current_task = self.allocations[*id].remaining_chain().tasks().next();
            current_task
                .is_some_and(|(index, _)| tasks.unwrap_or(job.tasks.range()).contains(index))
        };
        let ids = self.allocations_of(job_id).into_iter().filter(is_selected).collect();
        Ok(self.kill_stopping_attempts(context, ids))
    }

    /// Immediately kills the stopping attempts on a node. Attempts that are not stopping keep
    /// running.
    pub(super) fn kill_attempts_on_node(
        &mut self,
        context: &mut Context,
        node: NodeId,
    ) -> Result<Reply, Rejection> {
        self.nodes.get(node).ok_or(Rejection::NotFound(Object::Node(node)))?;
        Ok(self.kill_stopping_attempts(context, self.allocations_on(node)))
    }

    fn kill_stopping_attempts(&mut self, context: &mut Context, ids: Vec<AllocationId>) -> Reply {
        let within_ms = 0;
        let killed = ids.into_iter().filter(|id| self.shorten_stop(context, *id, within_ms));
        Reply::AffectedTaskCount(killed.count() as u32)
    }

    /// Computes when a stopping attempt's grace period ends at the latest, and records that in
    /// `kill_deadline_at_ms`. One input is `StopTimes::kill_at_ms`, the optional limit that
    /// `begin_stop_within` imposes. Nodes never postpone a kill, so the recorded time only moves
    /// earlier.
    pub(super) fn record_kill_deadline(&mut self, id: AllocationId) {
        if self.feature_level < feature::replay::GUARANTEES {
            return;
        }
        let allocation = &self.allocations[id];
        let grace_ms = allocation.grace_ms(self.jobs[allocation.job].compiled.grace_ms);
        let grace_end_at_ms = match allocation.stop_times() {
            Some(times) => times.signal_at_ms_max().saturating_add(times.grace_ms(grace_ms)),
            None => self.now_ms().saturating_add(grace_ms),
        };
        let kill_deadline_at_ms =
            allocation.kill_deadline_at_ms.unwrap_or(u64::MAX).min(grace_end_at_ms);
        self.allocations[id].kill_deadline_at_ms = Some(kill_deadline_at_ms);
    }

    /// Adds a checkpoint wait to a stop that has just begun, if the attempt can be expected to save
    /// a checkpoint.
    pub(super) fn begin_checkpoint_wait(
        &mut self,
        context: &Context,
        id: AllocationId,
        cause: ExitCause,
    ) {
        let allocation = &self.allocations[id];
        let Some(policy) = self.jobs[allocation.job].compiled.checkpoint else { return };
        // A job receives a checkpoint request ahead of its time limit. So an attempt that timed out
        // without ever reporting a checkpoint gets no extra time.
        let has_ignored_request =
            cause == ExitCause::TimedOut && allocation.checkpoint_report_marker.is_none();
        if !is_planned_stop(cause)
            || has_ignored_request
            || policy.wait_ms == 0
            || !self.can_request_checkpoint(allocation)
        {
            return;
        }
        let wait_end_at_ms =
            |wait_ms: u64| context.now_plus_ms(wait_ms.min(CHECKPOINT_WAIT_MS_MAX));
        let wait = CheckpointWait {
            expires_at_ms: wait_end_at_ms(policy.wait_ms),
            latest_expiry_at_ms: wait_end_at_ms(policy.wait_ms.max(policy.total_wait_ms_max)),
        };
        let times =
            StopTimes { checkpoint_wait: Some(wait), kill_at_ms: None, sent_at_ms: context.now_ms };
        self.set_stop_times(id, times);
    }

    /// Whether an attempt can be asked for a checkpoint. All of its unfinished assignments must be
    /// running, under agents that can request one and delay the stop signal meanwhile.
    fn can_request_checkpoint(&self, allocation: &Allocation) -> bool {
        let supports_request = |assignment: &Assignment| {
            let node = self.nodes.get(assignment.node);
            assignment.state == AssignmentState::Running
                && node.is_some_and(|node| node.inventory.has_capability(capability::CHECKPOINT))
        };
        let mut unfinished_assignments =
            allocation.assignments.iter().filter(|assignment| !assignment.is_over()).peekable();
        unfinished_assignments.peek().is_some() && unfinished_assignments.all(supports_request)
    }

    /// Handles another stop of an attempt that is already stopping. An unplanned stop, such as a
    /// cancel or a failure, ends the checkpoint wait.
    pub(super) fn handle_repeated_stop(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        cause: ExitCause,
    ) {
        if !is_planned_stop(cause) {
            self.end_checkpoint_wait(context, id);
        }
    }

    /// Restarts the checkpoint wait after the job has reported that it is still writing the
    /// checkpoint. The wait never lasts beyond `latest_expiry_at_ms`. Nodes know only that maximum,
    /// so they need no new durations.
    pub(super) fn extend_checkpoint_wait(&mut self, context: &Context, id: AllocationId) {
        let allocation = &self.allocations[id];
        let policy = self.jobs[allocation.job].compiled.checkpoint;
        let Some((mut times, policy)) = allocation.stop_times().zip(policy) else { return };
        let Some(wait) = &mut times.checkpoint_wait else { return };
        wait.expires_at_ms = context.now_plus_ms(policy.wait_ms).min(wait.latest_expiry_at_ms);
        self.set_stop_times(id, times);
    }

    /// Ends the checkpoint wait, so that all nodes send the stop signal.
    pub(super) fn end_checkpoint_wait(&mut self, context: &mut Context, id: AllocationId) {
        let Some(times) = self.allocations[id].stop_times() else { return };
        if times.checkpoint_wait.is_some() {
            self.set_stop_times(
                id,
                StopTimes { checkpoint_wait: None, sent_at_ms: context.now_ms, ..times },
            );
            self.bump_gang_generations(context, id);
        }
    }

    /// Ends a checkpoint wait that has timed out.
    pub(super) fn on_checkpoint_timer(&mut self, context: &mut Context, id: AllocationId) {
        let wait = self.allocations.get(id).and_then(Allocation::checkpoint_wait);
        if wait.is_some_and(|wait| wait.expires_at_ms <= context.now_ms) {
            self.end_checkpoint_wait(context, id);
        }
    }

    /// Replaces the timeline of a stop, and moves the timer of its checkpoint wait.
    fn set_stop_times(&mut self, id: AllocationId, times: StopTimes) {
        if let Some(old_wait) = self.allocations[id].checkpoint_wait() {
            self.timers.cancel(old_wait.expires_at_ms, Timer::Checkpoint(id));
        }
        if let Some(new_wait) = times.checkpoint_wait {
            self.timers.set(new_wait.expires_at_ms, Timer::Checkpoint(id));
        }
        self.allocations[id].stop_times = Some(Box::new(times));
        self.record_kill_deadline(id);
    }
}
