//! The tasks of a chain that have exited, but whose outputs are not saved yet
//! (docs/adr/outputs.md).
//!
//! A node saves the outputs of a whole chain together, when the chain has finished. If a task runs
//! for long, it saves those of the earlier tasks meanwhile.
//!
//! **Invariant.** Such a task stays `Running`, and succeeds only after the node has reported its
//! outputs as saved.

use super::context::Context;
use crate::state::{Allocation, State, UnsavedExit};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, TaskRange};

impl Allocation {
    /// Whether a task of the chain succeeds once its outputs are saved.
    pub(super) fn has_unsaved_success(&self) -> bool {
        let successes = self.unsaved_exits.iter().flatten().filter(|exit| exit.cause.is_success());
        let mut tasks = successes.flat_map(|exit| exit.link.tasks.indices());
        tasks.any(|task| !self.cancelled_tasks.iter().any(|range| range.contains(task)))
    }

    /// Replaces the successes of the tasks whose outputs will never be saved.
    pub(super) fn fail_unsaved_exits(&mut self, cause: ExitCause) {
        for exit in self.unsaved_exits.iter_mut().flatten().filter(|it| it.cause.is_success()) {
            exit.cause = cause;
        }
    }
}

impl State {
    /// Ends the attempts of the exited tasks among the first `saved_count` of a chain.
    pub(super) fn end_saved_tasks(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        saved_count: u32,
    ) {
        let allocation = &mut self.allocations[id];
        let (job, ended_count) = (allocation.job, allocation.ended_task_count);
        let Some(exits) = &mut allocation.unsaved_exits else { return };
        let mut position = ended_count - exits.iter().map(|it| it.link.tasks.len).sum::<u32>();
        let is_saved = |exit: &&UnsavedExit| {
            position += exit.link.tasks.len;
            position <= saved_count
        };
        let saved_len = exits.iter().take_while(is_saved).count();
        let saved: Vec<UnsavedExit> = exits.drain(..saved_len).collect();
        // A hang belongs to the last task that has started.
        let mut hang = allocation.hang.take();
        let mut remaining_count = allocation.started_task_count - ended_count
            + exits.iter().chain(&saved).map(|it| it.link.tasks.len).sum::<u32>();
        for UnsavedExit { link, cause } in saved {
            for task in link.tasks.indices() {
                remaining_count -= 1;
                let allocation = &mut self.allocations[id];
                allocation.hang = hang.take_if(|_| remaining_count == 0);
                let (tasks, cause) =
                    (TaskRange::one(task), allocation.task_exit_cause(task, cause));
                self.end_attempts_and_decide_retries(context, job, tasks, link.attempt, cause, id);
            }
        }
        self.allocations[id].hang = hang;
    }
}
