//! Checkpoint requests. A user can send one, and the shim issues them periodically, shortly before
//! the time limit, and before a stop.

use super::run::Shim;
use super::task::RunningTask;
use crate::launch::{Sandbox, ShimDuty};
use crate::limits::CHECKPOINT_INTERVAL_MS_MIN;
use std::io::Write;
use yard_agent_base::logs::last_file_of_stream;
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::open_for_appending_with_owner;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::id::TaskRange;

const EARLY_EXIT_NOTE: &str = "the job saw the checkpoint request that precedes its time \
    limit, and then exited with 0, which counts as TimedOut. To continue in a new attempt, set \
    retry.on.timed_out";

/// The state of a task's timed checkpoint requests: the periodic ones, and the one before the time
/// limit.
#[derive(Debug, Default)]
pub(super) struct TimedRequests {
    /// The task's run time at the last periodic request (`checkpoint.every`).
    last_periodic_run_time_ms: u64,
    /// The time limit that has triggered a request. A changed limit triggers another.
    handled_time_limit_ms: Option<u64>,
    /// When that request was made, by the boot clock.
    time_limit_request_at_ms: Option<u64>,
    /// The checkpoints that the job has reported since then.
    pub(super) later_report_count: u32,
}

/// The reason for a timed request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trigger {
    /// The time limit is near. Contains the limit in milliseconds.
    TimeLimit(u64),
    /// The interval of `checkpoint.every` has passed.
    Periodic,
}

impl TimedRequests {
    /// The task's run time at which the next request is due, and its trigger. The request for the
    /// time limit is due `lead_ms` before that limit. The nodes of a gang start together and
    /// measure the run time from that start, so they request checkpoints simultaneously without
    /// communicating.
    fn next_request(
        &self,
        interval_ms: Option<u64>,
        time_limit_ms: Option<u64>,
        lead_ms: u64,
    ) -> Option<(u64, Trigger)> {
        let periodic_request = interval_ms.map(|interval_ms| {
            let interval_ms = interval_ms.max(CHECKPOINT_INTERVAL_MS_MIN);
            let next_period = self.last_periodic_run_time_ms / interval_ms + 1;
            (next_period.saturating_mul(interval_ms), Trigger::Periodic)
        });
        let unhandled_limit_ms =
            time_limit_ms.filter(|limit_ms| self.handled_time_limit_ms != Some(*limit_ms));
        let time_limit_request = unhandled_limit_ms.map(|limit_ms| {
            // A request at the start would save nothing, and make every exit its answer.
            let due_ms = if lead_ms < limit_ms { limit_ms - lead_ms } else { limit_ms / 2 };
            (due_ms, Trigger::TimeLimit(limit_ms))
        });
        periodic_request.into_iter().chain(time_limit_request).min()
    }
}

/// The reason that the request file gives for a stop with this cause.
fn stop_reason(cause: ExitCause) -> &'static str {
    match cause {
        ExitCause::TimedOut => "timed out",
        ExitCause::Drained => "drain",
        ExitCause::Suspended => "suspend",
        ExitCause::Requeued => "requeue",
        ExitCause::PlannedEvent => "planned event",
        ExitCause::Resized => "resize",
        ExitCause::Preempted => "preemption",
        _ => "stop",
    }
}

impl Shim {
    /// When the next timed request is due by the boot clock, and its trigger.
    fn next_timed_request(&self) -> Option<(u64, Trigger)> {
        let (sandbox, running_task) = self.sandbox.as_ref().zip(self.running_task.as_ref())?;
        let checkpoint = sandbox.launch.checkpoint.as_ref()?;
        if self.stop_signal_due_at_ms.is_some() || self.journal.is_stopping() || self.is_killing {
            return None;
        }
        let limit_ms = self.time_limit_ms.or(sandbox.shim_input.assignment.time_limit_ms);
        let (due_run_time_ms, trigger) = running_task.timed_requests.next_request(
            checkpoint.interval_ms,
            limit_ms,
            checkpoint.time_limit_lead_ms,
        )?;
        Some((running_task.started_at_ms.saturating_add(due_run_time_ms), trigger))
    }

    /// When the next timed request is due.
    pub(super) fn checkpoint_due_at_ms(&self) -> Option<u64> {
        self.next_timed_request().map(|(due_at_ms, _)| due_at_ms)
    }

    /// Requests a checkpoint from the running task if a timed request is due.
    pub(super) fn request_due_checkpoint(&mut self) {
        let now_ms = sys::boot_clock_ms();
        let due_request = self.next_timed_request().filter(|(due_at_ms, _)| now_ms >= *due_at_ms);
        let Some(((_, trigger), running_task)) = due_request.zip(self.running_task.as_mut()) else {
            return;
        };
        match trigger {
            Trigger::TimeLimit(limit_ms) => {
                running_task.timed_requests.handled_time_limit_ms = Some(limit_ms);
                running_task.timed_requests.time_limit_request_at_ms = Some(now_ms);
                running_task.timed_requests.later_report_count = 0;
                let requester = self.sandbox.as_ref().and_then(Sandbox::checkpoint_requester);
                // After an error, the request creates the link itself, with a time that counts as
                // seen. If that fails too, there is no request for the job to see.
                if let Some(Err(error)) = requester.map(|requester| requester.watch_for_reads()) {
                    log(format_args!(
                        "shim: cannot watch the checkpoint request for reads: {error}"
                    ));
                }
                // This reason differs from the "timed out" of a stop: the job may keep running.
                self.request_checkpoint_or_log("time limit");
            }
            Trigger::Periodic => {
                running_task.timed_requests.last_periodic_run_time_ms =
                    now_ms - running_task.started_at_ms;
                // The request file names this reason after the job field `checkpoint.every`.
                self.request_checkpoint_or_log("every");
            }
        }
    }

    /// Requests a checkpoint before a stop, whose signal follows at `stop_signal_at_ms` at the
    /// latest. Repeated calls only update that time.
    pub(super) fn request_checkpoint_before_stop(
        &mut self,
        cause: ExitCause,
        stop_signal_at_ms: u64,
    ) {
        if self.stop_signal_due_at_ms.replace(stop_signal_at_ms).is_none() {
            self.request_checkpoint_or_log(stop_reason(cause));
        }
    }

    /// Requests a checkpoint, and logs a failure, since no client waits for the result.
    fn request_checkpoint_or_log(&mut self, reason: &str) {
        let any_task = None;
        if let Err(problem) = self.request_checkpoint(any_task, reason) {
            log(format_args!("cannot request a checkpoint: {problem}"));
        }
    }

    /// Requests a checkpoint from the running task, unless the range `tasks` excludes that task.
    /// This writes the request file, and sends the job's checkpoint signal, if it has one. The
    /// signal stays pending until a process has a handler for it.
    ///
    /// Returns the number of processes that were asked, or 0 if no task is running or it is
    /// excluded. All main processes (ranks or launcher) count as asked, since each can see the
    /// file, whether or not it receives the signal.
    pub(super) fn request_checkpoint(
        &mut self,
        tasks: Option<TaskRange>,
        reason: &str,
    ) -> Result<u32, String> {
        let (Some(sandbox), Some(running_task)) = (&self.sandbox, &self.running_task) else {
            return Ok(0);
        };
        let position_in_chain = running_task.position as usize;
        let task = sandbox.shim_input.chain.tasks().nth(position_in_chain);
        let is_selected = |range: TaskRange| task.is_some_and(|(task, _)| range.contains(task));
        if !tasks.is_none_or(is_selected) {
            return Ok(0);
        }
        let requester = sandbox
            .checkpoint_requester()
            .ok_or("the job has no checkpoints configured: add checkpoint: {mode: published}")?;
        if self.journal.is_stopping() || self.is_killing {
            return Err("the attempt is being stopped on this node".into());
        }
        requester
            .write_request(reason)
            .map_err(|error| format!("cannot write the checkpoint request file: {error}"))?;
        let main_process_count = running_task.main_processes.len() as u32;
        let has_signal = requester.signal.is_some();
        let top_level_pids = match running_task.task_launch.duty {
            ShimDuty::StartsRanks | ShimDuty::StartsLauncher => {
                [running_task.live_main_pids(), running_task.step_pids.clone()].concat()
            }
            ShimDuty::RunsRemoteCommands => self.non_auxiliary_child_pids(),
        };
        if let Some(running_task) =
            self.running_task.as_mut().filter(|_| has_signal && !top_level_pids.is_empty())
        {
            running_task.checkpoint_signal.request(&top_level_pids);
            self.deliver_checkpoint_signal();
        }
        Ok(main_process_count)
    }

    /// When the delivery of the pending checkpoint signal is tried again. A task that is stopping
    /// gets no such signal.
    pub(super) fn checkpoint_signal_due_at_ms(&self) -> Option<u64> {
        let is_stopping = self.journal.is_stopping() || self.is_killing;
        let running_task = self
            .running_task
            .as_ref()
            .filter(|running_task| running_task.failure.is_none() && !is_stopping)?;
        running_task.checkpoint_signal.due_at_ms()
    }

    /// Sends the pending checkpoint signal to the processes that have installed a handler for it.
    pub(super) fn deliver_checkpoint_signal(&mut self) {
        let is_pending = self.checkpoint_signal_due_at_ms().is_some();
        if is_pending
            && let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox)
            && let Some(signal) =
                sandbox.checkpoint_requester().and_then(|requester| requester.signal)
            && let Some(warning) =
                running_task.checkpoint_signal.deliver(signal, &sandbox.launch.program)
        {
            running_task.write_warning(sandbox, None, &warning);
        }
    }
}

impl RunningTask {
    /// Warns if the checkpoint signal was never delivered, or if it terminated the job. Called
    /// after the task has exited.
    pub(super) fn warn_of_checkpoint_signal_problem(&mut self, sandbox: &Sandbox) {
        let (cause, rank) = self.failure.unwrap_or((ExitCause::Exited(0), None));
        let signal = sandbox.checkpoint_requester().and_then(|requester| requester.signal);
        if let Some(warning) =
            signal.and_then(|signal| self.checkpoint_signal.on_task_exit(signal, cause))
        {
            self.write_warning(sandbox, rank, &warning);
        }
    }

    /// Makes an exit with 0 count as `TimedOut` if it answers the request before the time limit:
    /// the job has noticed the request, and has not continued to a second checkpoint. Called only
    /// for an exit that no stop has caused.
    pub(super) fn fail_if_exit_answers_time_limit(&mut self, sandbox: &Sandbox) {
        let requests = &self.timed_requests;
        let (Some(requested_at_ms), Some(requester)) =
            (requests.time_limit_request_at_ms, sandbox.checkpoint_requester())
        else {
            return;
        };
        // If reads are not recorded, only a program with a `format` is assumed to ignore requests.
        let is_unmodified =
            sandbox.launch.checkpoint.as_ref().is_some_and(|it| it.format.is_some());
        let has_noticed = self.checkpoint_signal.was_sent_since(requested_at_ms)
            || requester.was_request_seen().unwrap_or(!is_unmodified);
        if self.failure.is_none() && has_noticed && requests.later_report_count < 2 {
            self.write_warning(sandbox, None, EARLY_EXIT_NOTE);
            self.failure = Some((ExitCause::TimedOut, None));
        }
    }

    /// Writes a line to the task's findings, and to the stderr of this local rank. If the task has
    /// no such rank, uses the stderr of its first process.
    pub(super) fn write_warning(&self, sandbox: &Sandbox, local_rank: Option<u32>, text: &str) {
        self.task_launch.log_finding(text);
        let processes = &self.task_launch.processes;
        let process =
            processes.iter().find(|process| process.local_rank == local_rank).or(processes.first());
        if let Some(process) = process {
            let [_, stderr_path] = &process.log_files;
            // A full disk is no reason to fail the task.
            let stderr = open_for_appending_with_owner(
                &last_file_of_stream(stderr_path),
                sandbox.owner_ids(),
            );
            let _ =
                stderr.and_then(|mut file| file.write_all(format!("yard: {text}\n").as_bytes()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn periodic_requests_stay_aligned_and_a_new_time_limit_triggers_a_request() {
        const LEAD_MS: u64 = 500;
        let mut timed_requests = TimedRequests::default();
        assert_eq!(timed_requests.next_request(None, None, LEAD_MS), None);
        let short_limit_request = timed_requests.next_request(None, Some(400), LEAD_MS);
        assert_eq!(short_limit_request, Some((200, Trigger::TimeLimit(400))));
        assert_eq!(
            timed_requests.next_request(Some(1), None, LEAD_MS),
            Some((CHECKPOINT_INTERVAL_MS_MIN, Trigger::Periodic))
        );
        // A node that was frozen for two periods makes only one request.
        timed_requests.last_periodic_run_time_ms = 6_100;
        assert_eq!(
            timed_requests.next_request(Some(2_000), Some(9_000), LEAD_MS),
            Some((8_000, Trigger::Periodic))
        );
        assert_eq!(
            timed_requests.next_request(Some(2_000), Some(8_000), LEAD_MS),
            Some((7_500, Trigger::TimeLimit(8_000)))
        );
        timed_requests.handled_time_limit_ms = Some(8_000);
        assert_eq!(timed_requests.next_request(None, Some(8_000), LEAD_MS), None);
        assert_eq!(
            timed_requests.next_request(None, Some(9_000), LEAD_MS),
            Some((8_500, Trigger::TimeLimit(9_000)))
        );
    }
}
