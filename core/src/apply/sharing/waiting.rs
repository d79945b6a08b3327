//! Tracks the waiting time of jobs, which orders them in their queue.
//!
//! A job's *turn* is the time for which it keeps its position in the queue. The turn ends when the
//! job's failed attempts have used up one time limit, or when its owner requeues or suspends it.
//! The job then moves to the back of the queue, unless it is an array with queued tasks that have
//! yet to run.

use crate::feature;
use crate::sharing::WaitClock;
use crate::state::{Job, State, TaskPhase};
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::JobId;
use yard_common::limits::RETRY_HOLD_LEAD_TIME_MS;
use yard_common::state::TaskState;

/// Whether a job waits for something other than resources, so that none of its pending tasks could
/// start even on an idle cluster.
fn is_blocked(job: &Job, now_ms: u64) -> bool {
    let counts = job.tasks.counts();
    if counts.in_state(TaskState::Queued) > 0 {
        return false;
    }
    // If the job itself has no blocker, its blocked tasks wait for the tasks of other arrays. That
    // does not block a job that has running tasks. Nor does it apply to a search, which blocks its
    // trials briefly while it chooses their parameters.
    let awaits_other_arrays = job.allocation_count == 0 && job.search.is_none();
    if counts.in_state(TaskState::Blocked) > 0 {
        return job.blockers.is_blocking() || awaits_other_arrays;
    }
    // A short backoff does not block the job, since a gang keeps its holds during it.
    let short_backoff_until_ms = now_ms + RETRY_HOLD_LEAD_TIME_MS;
    let is_short_backoff =
        |phase| matches!(phase, TaskPhase::Backoff(at_ms) if at_ms <= short_backoff_until_ms);
    job.allocation_count == 0
        && counts.in_state(TaskState::Backoff) > 0
        && !job.tasks.iter().any(|(_, status)| is_short_backoff(status.phase))
}

impl State {
    /// Pauses a job's waiting time when the job is blocked, and resumes it afterwards.
    pub(in crate::apply) fn update_wait_clock(&mut self, id: JobId) {
        if self.feature_level < feature::replay::GUARANTEES {
            return;
        }
        let now_ms = self.now_ms();
        let job = &self.jobs[id];
        let blocked_at_ms = job.wait_clock.as_ref().and_then(|clock| clock.blocked_at_ms);
        match (blocked_at_ms, is_blocked(job, now_ms)) {
            (None, true) => self.jobs[id].wait_clock_mut().blocked_at_ms = Some(now_ms),
            (Some(blocked_at_ms), false) => {
                let clock = self.jobs[id].wait_clock_mut();
                clock.since_ms += now_ms.saturating_sub(blocked_at_ms);
                clock.blocked_at_ms = None;
            }
            (None, false) | (Some(_), true) => {}
        }
    }

    /// Pauses the waiting time of the blocked jobs, when the feature level is raised to
    /// `GUARANTEES`. They count as blocked since their submission.
    pub(in crate::apply) fn pause_waiting_time_of_blocked_jobs(&mut self) {
        let blocked_jobs = self.jobs.iter().filter(|(_, job)| is_blocked(job, self.now_ms()));
        for id in blocked_jobs.map(|(id, _)| id).collect::<Vec<_>>() {
            let clock = self.jobs[id].wait_clock_mut();
            clock.blocked_at_ms = Some(clock.since_ms);
        }
    }

    /// Puts a job behind all jobs that are waiting now.
    pub(in crate::apply) fn move_to_back_of_queue(&mut self, id: JobId) {
        if self.feature_level < feature::replay::GUARANTEES {
            return;
        }
        let now_ms = self.now_ms();
        let clock = self.jobs[id].wait_clock_mut();
        let blocked_at_ms = clock.blocked_at_ms.map(|_| now_ms);
        // Add 1, so that a job that was submitted in this millisecond is ahead too.
        *clock = WaitClock { since_ms: now_ms + 1, blocked_at_ms, failed_run_ms: 0 };
    }

    /// Moves a job whose tasks have had their turn to the back of the queue. An array keeps its
    /// position while any queued task has yet to run.
    pub(in crate::apply) fn move_to_back_if_all_tasks_ran(&mut self, id: JobId) {
        if self.jobs[id].tasks.queued().all(|(_, status)| status.attempt.0 > 0) {
            self.move_to_back_of_queue(id);
        }
    }

    /// Counts the runtime of an attempt that failed through the job's own fault and will be
    /// retried. Once such attempts have used up one time limit, ends the job's turn and
    /// returns true, even if an array keeps its position. Without this rule, a job could keep its
    /// resources forever, by failing just before each time limit.
    pub(in crate::apply) fn end_turn_if_time_limit_is_used_up(
        &mut self,
        id: JobId,
        cause: ExitCause,
        runtime_ms: u64,
    ) -> bool {
        let is_counted =
            self.feature_level >= feature::replay::GUARANTEES && cause.fault() == Fault::User;
        let time_limit_ms = self.jobs[id].compiled.time_limit_ms.filter(|_| is_counted);
        let Some(time_limit_ms) = time_limit_ms else { return false };
        let clock = self.jobs[id].wait_clock_mut();
        clock.failed_run_ms = clock.failed_run_ms.saturating_add(runtime_ms);
        let is_turn_over = cause == ExitCause::TimedOut || clock.failed_run_ms >= time_limit_ms;
        if is_turn_over {
            self.move_to_back_if_all_tasks_ran(id);
        }
        is_turn_over
    }
}
