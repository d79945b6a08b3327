//! The watchdog stops an attempt only if its job has `auto_resume`, and the latest conclusion about
//! that very attempt is that it hangs. So a late or repeated command never stops a healthy attempt.
//! Part of property P9 (see the parent module).

use super::{ApplyStep, Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, TaskId};
use yard_common::state::TaskState;
use yard_core::command::Command;
use yard_core::event::Event;
use yard_core::watchdog::Conclusion;

/// Tracks the attempts that were reported as hung, and not as recovered since.
#[derive(Debug, Default)]
pub struct WatchdogStopsJustified {
    /// The allocation is part of the key, because a task that is placed again before it has started
    /// keeps its attempt number.
    hung_attempts: BTreeSet<(TaskId, AttemptNumber, AllocationId)>,
    /// When `stall.kill` stops each stalled attempt, as of the previous command.
    stall_deadlines_ms: Vec<(AllocationId, u64)>,
}

impl Invariant for WatchdogStopsJustified {
    fn name(&self) -> &'static str {
        "watchdog_stops_justified"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(step) = observation else { return Ok(()) };
        let result = self.check_stops(step);
        let allocations = step.state.allocations.iter();
        self.stall_deadlines_ms.clear();
        self.stall_deadlines_ms.extend(
            allocations.filter_map(|(id, allocation)| Some((id, allocation.stall_stop_at_ms?))),
        );
        result
    }
}

impl WatchdogStopsJustified {
    fn check_stops(&mut self, step: &ApplyStep<'_>) -> Result<(), String> {
        let (Command::Watchdog(command), Ok(_)) = (step.command, &step.result.reply) else {
            return Ok(());
        };
        let subject_task = TaskId { job: command.job, index: command.task };
        let subject = (subject_task, command.attempt, command.allocation);
        match command.conclusion {
            Conclusion::Hung(_) => drop(self.hung_attempts.insert(subject)),
            Conclusion::Recovered => drop(self.hung_attempts.remove(&subject)),
            Conclusion::Restart | Conclusion::Diagnosed(_) | Conclusion::Paced(_) => {}
        }
        for event in &step.result.events {
            let Event::TaskStateChanged { job, tasks, state: TaskState::Stopping, .. } = event
            else {
                continue;
            };
            let task = TaskId { job: *job, index: tasks.first };
            let job = &step.state.jobs[*job];
            let status = job.tasks.get(task.index);
            let allocation = status.and_then(|status| status.phase.allocation());
            let cause = allocation.and_then(|id| step.state.allocations[id].stop_cause);
            // Any command also fires the timers that are due, such as that of `stall.kill`.
            let is_stall_timer_due = self
                .stall_deadlines_ms
                .iter()
                .any(|(id, at_ms)| Some(*id) == allocation && *at_ms <= step.state.now_ms());
            if cause != Some(ExitCause::Stalled) || is_stall_timer_due {
                continue;
            }
            if !job.compiled.auto_resumes() {
                return Err(format!("the watchdog stopped {task}, which has no auto_resume"));
            }
            let attempt = status.map(|status| status.attempt);
            let is_requested = command.conclusion == Conclusion::Restart
                && (task, attempt) == (subject_task, Some(command.attempt));
            if !is_requested || !self.hung_attempts.contains(&subject) {
                return Err(format!("the watchdog stopped {task}, whose attempt does not hang"));
            }
        }
        Ok(())
    }
}
