//! Applies the conclusions of the leader's watchdog (docs/adr/hangs.md).
//!
//! **Invariant:** the watchdog stops only attempts of jobs with `auto_resume`. A conclusion about a
//! hang changes nothing once its attempt is no longer running.

use super::Context;
use super::validation::check_max_bytes;
use crate::command::{Object, Rejection, Reply};
use crate::limits::{CULPRIT_TEXT_BYTES_MAX, EVIDENCE_BYTES_MAX};
use crate::mutant;
use crate::state::{State, TaskPhase};
use crate::watchdog::{Conclusion, Culprit, Hang, WatchdogCommand};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, TaskId};

impl State {
    pub(super) fn apply_watchdog_command(
        &mut self,
        context: &mut Context,
        command: &WatchdogCommand,
    ) -> Result<Reply, Rejection> {
        check_limits(command)?;
        let job =
            self.jobs.get(command.job).ok_or(Rejection::NotFound(Object::Job(command.job)))?;
        let auto_resumes = job.compiled.auto_resumes() || mutant!("any_hung_job_restarted");
        let id = command.allocation;
        let is_running = job.tasks.get(command.task).is_some_and(|status| {
            status.attempt == command.attempt && status.phase == TaskPhase::Running(id)
        }) && self.is_current_task(id, command)
            && self.allocations[id].holds_resources();
        let task = TaskId { job: command.job, index: command.task };
        match &command.conclusion {
            Conclusion::Diagnosed(diagnosis) => {
                self.on_diagnosis(context, task, command.attempt, diagnosis);
            }
            Conclusion::Hung(_)
            | Conclusion::Recovered
            | Conclusion::Restart
            | Conclusion::Paced(_)
                if !is_running => {}
            Conclusion::Paced(pace) => self.on_pace(task, *pace),
            Conclusion::Hung(hang) => self.set_hang(context, id, Some(hang.clone())),
            Conclusion::Recovered => self.set_hang(context, id, None),
            Conclusion::Restart => {
                let may_restart = self.allocations[id].hang.as_ref().map(|hang| {
                    hang.uncertain_marker.is_none()
                        || self.uncertain_restart_count(task, hang.step).is_some()
                });
                if auto_resumes && may_restart.unwrap_or(mutant!("recovered_attempt_restarted")) {
                    self.stop_hung_attempt(context, id);
                }
            }
        }
        Ok(Reply::Done)
    }

    /// Whether the command's task is at the front of the allocation's chain.
    fn is_current_task(&self, id: AllocationId, command: &WatchdogCommand) -> bool {
        self.allocations[id].remaining_chain().tasks().next()
            == Some((command.task, command.attempt))
    }

    /// Records or clears a running attempt's hang.
    ///
    /// Hangs and stalls share the event `StallChanged`. It is emitted when a healthy attempt begins
    /// to hang, when the attempt is healthy again, and when the culprit is first known. Healthy
    /// here means neither hung nor stalled.
    pub(super) fn set_hang(&mut self, context: &mut Context, id: AllocationId, hang: Option<Hang>) {
        let allocation = &mut self.allocations[id];
        let was_hung_or_stalled = allocation.hung_or_stalled_since_ms().is_some();
        let had_culprit = allocation.culprit().is_some();
        allocation.hang = hang.map(Box::new);
        let is_hung_or_stalled = allocation.hung_or_stalled_since_ms().is_some();
        let has_new_culprit = !had_culprit && allocation.culprit().is_some();
        context.emit_changed(Object::Job(allocation.job));
        if is_hung_or_stalled != was_hung_or_stalled || has_new_culprit {
            self.emit_stall_changed(context, id);
        }
    }

    /// Stops a hung attempt, unless one of its nodes is unreachable or in maintenance. Such a node
    /// cannot report that the attempt makes progress again.
    fn stop_hung_attempt(&mut self, context: &mut Context, id: AllocationId) {
        if self.can_all_nodes_report(id, context.now_ms) {
            // This cause covers both stalls and hangs.
            self.begin_stop(context, id, ExitCause::Stalled);
        }
    }
}

fn check_limits(command: &WatchdogCommand) -> Result<(), Rejection> {
    if let Some(evidence) = &command.evidence {
        check_max_bytes("evidence", evidence, EVIDENCE_BYTES_MAX)?;
    }
    let culprit = match &command.conclusion {
        Conclusion::Hung(hang) => hang.culprit.as_ref(),
        Conclusion::Diagnosed(diagnosis) => diagnosis.culprit.as_ref(),
        Conclusion::Recovered | Conclusion::Restart | Conclusion::Paced(_) => None,
    };
    let Some(Culprit { function, file, .. }) = culprit else { return Ok(()) };
    check_max_bytes("function", function.as_bytes(), CULPRIT_TEXT_BYTES_MAX)?;
    check_max_bytes("file", file.as_bytes(), CULPRIT_TEXT_BYTES_MAX)
}
