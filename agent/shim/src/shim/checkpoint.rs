//! Requests for checkpoints: because somebody wants one, the job wants one every so often, its time
//! limit is near, or it is about to be stopped.

use super::run::Shim;
use super::task::Running;
use crate::launch::{Part, Sandbox};
use crate::limits::CHECKPOINT_PAUSE_MS;
use std::io::Write;
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::open_output;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::id::TaskRange;

const EARLY_SUCCESS: &str = "warning: the job exited with 0 after the checkpoint request that \
    precedes its time limit, and counts as Succeeded. If it only saved its state, it is not done: \
    keep running after that request, or exit with another code";

/// What a task was asked for by the clock, in milliseconds from its start.
#[derive(Debug, Default)]
pub(super) struct Asked {
    /// When it was asked last for `checkpoint.every`.
    every_ms: u64,
    /// The time limit before which it was asked. One that is moved brings a new request.
    limit_ms: Option<u64>,
}

/// Why the clock asks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timed {
    /// This time limit is near.
    Limit(u64),
    Every,
}

impl Asked {
    /// The next request, and when it is due. The nodes of a gang start together, and all count from
    /// there: so they ask at the same moments without a word between them.
    fn next(
        &self,
        every_ms: Option<u64>,
        limit_ms: Option<u64>,
        notice_ms: u64,
    ) -> Option<(u64, Timed)> {
        let every_ms = every_ms.map(|every_ms| every_ms.max(CHECKPOINT_PAUSE_MS));
        let every = every_ms.map(|ms| ((self.every_ms / ms + 1).saturating_mul(ms), Timed::Every));
        let limit_ms = limit_ms.filter(|limit_ms| self.limit_ms != Some(*limit_ms));
        let limit = limit_ms.map(|ms| (ms.saturating_sub(notice_ms), Timed::Limit(ms)));
        every.into_iter().chain(limit).min()
    }
}

/// What the file of the request says of a stop.
fn word_of(cause: ExitCause) -> &'static str {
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
    /// The next request by the clock, and when it is due by the boot clock.
    fn timed_request(&self) -> Option<(u64, Timed)> {
        let (sandbox, running) = self.sandbox.as_ref().zip(self.running.as_ref())?;
        let checkpoint = sandbox.launch.checkpoint.as_ref()?;
        if self.signal_by_ms.is_some() || self.journal.is_stopping() || self.is_killing {
            return None;
        }
        let limit_ms = self.time_limit_ms.or(sandbox.orders.assignment.time_limit_ms);
        let (ms, why) = running.asked.next(checkpoint.every_ms, limit_ms, checkpoint.notice_ms)?;
        Some((running.started_ms.saturating_add(ms), why))
    }

    /// When the task that runs is asked by itself.
    pub(super) fn checkpoint_due_ms(&self) -> Option<u64> {
        self.timed_request().map(|(at_ms, _)| at_ms)
    }

    /// Asks the task that runs if it is time for that.
    pub(super) fn look_at_checkpoint(&mut self) {
        let now_ms = sys::boot_ms();
        let due = self.timed_request().filter(|(at_ms, _)| now_ms >= *at_ms);
        let Some(((_, why), running)) = due.zip(self.running.as_mut()) else { return };
        match why {
            Timed::Limit(limit_ms) => {
                running.asked.limit_ms = Some(limit_ms);
                // Not the word of the stop: a job that left after this one would have succeeded.
                self.ask_unprompted("time limit");
            }
            Timed::Every => {
                running.asked.every_ms = now_ms - running.started_ms;
                self.ask_unprompted("every");
            }
        }
    }

    /// A stop has begun, whose signal comes by then at the latest: the task is asked once.
    pub(super) fn ask_before_stop(&mut self, cause: ExitCause, signal_by_ms: u64) {
        if self.signal_by_ms.replace(signal_by_ms).is_none() {
            self.ask_unprompted(word_of(cause));
        }
    }

    /// Asks where nobody waits for an answer.
    fn ask_unprompted(&mut self, why: &str) {
        if let Err(problem) = self.ask_for_checkpoint(None, why) {
            log(format_args!("cannot request a checkpoint: {problem}"));
        }
    }

    /// Asks the task that runs, if it is one of these. Returns how many main processes it has, of
    /// which each can see the file. The signal stays pending until a process handles it.
    pub(super) fn ask_for_checkpoint(
        &mut self,
        tasks: Option<TaskRange>,
        why: &str,
    ) -> Result<u32, String> {
        let (Some(sandbox), Some(running)) = (&self.sandbox, &self.running) else { return Ok(0) };
        let task = sandbox.orders.chain.tasks().nth(running.position as usize);
        let is_meant = |range: TaskRange| task.is_some_and(|(task, _)| range.contains(task));
        if !tasks.is_none_or(is_meant) {
            return Ok(0);
        }
        let request = sandbox
            .checkpoint()
            .ok_or("the job has no checkpoints configured: add checkpoint: { dir: /path }")?;
        if self.journal.is_stopping() || self.is_killing {
            return Err("the attempt is being stopped on this node".into());
        }
        request
            .write(why)
            .map_err(|error| format!("cannot write the checkpoint request file: {error}"))?;
        let (count, has_signal) = (running.mains.len() as u32, request.signal.is_some());
        let roots = match running.plan.part {
            Part::Ranks | Part::Launcher => running.live_mains(),
            Part::Helpers => self.helpers(),
        };
        if let Some(running) = self.running.as_mut().filter(|_| has_signal && !roots.is_empty()) {
            running.checkpoint_signal.request(&roots);
            self.deliver_checkpoint_signal();
        }
        Ok(count)
    }

    /// When the pending checkpoint signal is tried again. A task that is stopping gets none.
    pub(super) fn checkpoint_signal_due_ms(&self) -> Option<u64> {
        let is_stopping = self.journal.is_stopping() || self.is_killing;
        let running = self.running.as_ref().filter(|it| it.blame.is_none() && !is_stopping)?;
        running.checkpoint_signal.due_ms()
    }

    /// Sends the pending checkpoint signal to the processes that handle it by now.
    pub(super) fn deliver_checkpoint_signal(&mut self) {
        let is_pending = self.checkpoint_signal_due_ms().is_some();
        if let (true, Some(running), Some(sandbox)) = (is_pending, &mut self.running, &self.sandbox)
            && let Some(signal) = sandbox.checkpoint().and_then(|request| request.signal)
            && let Some(text) = running.checkpoint_signal.deliver(signal, &sandbox.launch.program)
        {
            running.report(sandbox, None, &text);
        }
    }
}

impl Running {
    /// After the exit: says if the checkpoint signal was never delivered, or terminated the job.
    pub(super) fn explain_checkpoint_signal(&mut self, sandbox: &Sandbox) {
        let (status, rank) = self.blame.unwrap_or((ExitCause::Exited(0), None));
        let signal = sandbox.checkpoint().and_then(|request| request.signal);
        if let Some(text) = signal.and_then(|signal| self.checkpoint_signal.at_exit(signal, status))
        {
            self.report(sandbox, rank, &text);
        }
    }

    /// After an exit that no stop caused: warns if the job may have saved and exited because its
    /// time limit was near. That cannot be distinguished from finishing its work.
    pub(super) fn warn_of_early_success(&self, sandbox: &Sandbox) {
        if self.blame.is_none() && self.asked.limit_ms.is_some() {
            self.report(sandbox, None, EARLY_SUCCESS);
        }
    }

    /// Writes a line to the task's findings, and to the stderr of this rank or else the first.
    fn report(&self, sandbox: &Sandbox, rank: Option<u32>, text: &str) {
        self.plan.log_finding(text);
        let processes = &self.plan.processes;
        let process = processes.iter().find(|one| one.local_rank == rank).or(processes.first());
        if let Some(process) = process {
            // A full disk is no reason to fail the task.
            let errors = open_output(&process.streams[1], sandbox.owner());
            let _ =
                errors.and_then(|mut file| file.write_all(format!("yard: {text}\n").as_bytes()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_keep_to_their_grid_and_follow_the_limit() {
        let mut asked = Asked::default();
        assert_eq!(asked.next(None, None, 500), None);
        assert_eq!(asked.next(Some(1), None, 500), Some((CHECKPOINT_PAUSE_MS, Timed::Every)));
        // A machine that was frozen for two periods asks once.
        asked.every_ms = 6_100;
        assert_eq!(asked.next(Some(2_000), Some(9_000), 500), Some((8_000, Timed::Every)));
        assert_eq!(asked.next(Some(2_000), Some(8_000), 500), Some((7_500, Timed::Limit(8_000))));
        asked.limit_ms = Some(8_000);
        assert_eq!(asked.next(None, Some(8_000), 500), None);
        assert_eq!(asked.next(None, Some(9_000), 500), Some((8_500, Timed::Limit(9_000))));
    }
}
