//! Passes the progress and the exits of tasks to a search's trials, or to a batch scoring job's
//! work queue.

use super::Context;
use crate::agent::Progress;
use crate::state::{Job, State, TaskPhase};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, TaskRange};
use yard_common::state::TaskState;

impl State {
    /// Handles a progress report from an attempt that still holds its resources.
    pub(super) fn on_progress_report(
        &mut self,
        context: &mut Context,
        allocation_id: AllocationId,
        progress: &Progress,
    ) {
        let allocation = &self.allocations[allocation_id];
        let job_id = allocation.job;
        // The running task is the first one of the chain that has not ended.
        let Some((task, _)) = allocation.remaining_chain().tasks().next() else { return };
        match progress {
            Progress::Trial(report) => self.on_trial_report(context, job_id, task, report),
            Progress::Work(report) => {
                let Some(work_queue) = &mut self.jobs[job_id].work_queue else { return };
                for changed_allocation in
                    work_queue.record_report(task, allocation_id, *report, context.now_ms)
                {
                    // A new generation makes the leader send the desired set, with its permit.
                    self.bump_gang_generations(context, changed_allocation);
                }
            }
        }
        context.mark_job_for_update(job_id);
    }

    /// Assigns queued batches to running workers. Once the job's results are merged, it instead
    /// cancels the workers that have not started.
    pub(super) fn update_batch_scoring(&mut self, context: &mut Context, job_id: JobId) {
        let Job { work_queue: Some(work_queue), tasks, .. } = &mut self.jobs[job_id] else {
            return;
        };
        if work_queue.is_merged {
            let range = tasks.range();
            let is_pending = |phase: TaskPhase| phase.state().is_pending();
            self.move_tasks(
                context,
                job_id,
                range,
                is_pending,
                TaskPhase::Cancelled,
                Some(ExitCause::Cancelled),
            );
            return;
        }
        let is_running =
            |task| tasks.get(task).is_some_and(|status| status.phase.state() == TaskState::Running);
        for granted_allocation in work_queue.dispatch(is_running) {
            self.bump_gang_generations(context, granted_allocation);
        }
    }
}

impl Job {
    /// Updates the trials and the work queue after tasks have moved to `state`. Does nothing while
    /// the tasks hold resources.
    pub(super) fn update_trials_and_workers(&mut self, tasks: TaskRange, state: TaskState) {
        if !self.compiled.is_search_or_batch() || state.is_active() {
            return;
        }
        for task in tasks.indices() {
            self.update_trial(task, state);
            if let Some(work_queue) = &mut self.work_queue {
                let has_succeeded = state == TaskState::Succeeded;
                work_queue.release_worker(task, has_succeeded);
            }
        }
    }
}
