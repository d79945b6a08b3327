//! Passes the progress and the exits of tasks to a search's trials, or to a batch scoring job's
//! work queue.

use super::Context;
use crate::agent::Progress;
use crate::state::{Job, Phase, State};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, TaskRange};
use yard_common::state::TaskState;

impl State {
    /// Handles a progress report from an attempt that still holds its resources.
    pub(super) fn progress_reported(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        progress: &Progress,
    ) {
        let allocation = &self.allocations[id];
        let job_id = allocation.job;
        let Some((task, _)) = allocation.left().tasks().next() else { return };
        match progress {
            Progress::Trial(report) => self.trial_reported(context, job_id, task, report),
            Progress::Work(report) => {
                let Some(work_queue) = &mut self.jobs[job_id].batch else { return };
                for changed_allocation in work_queue.report(task, id, *report, context.now_ms) {
                    self.push_desired(context, changed_allocation);
                }
            }
        }
        context.touch(job_id);
    }

    /// Grants waiting batches to running workers. Once the job's results are merged, cancels the
    /// workers that are still pending instead.
    pub(super) fn settle_batch(&mut self, context: &mut Context, id: JobId) {
        let Job { batch: Some(work_queue), tasks, .. } = &mut self.jobs[id] else { return };
        if work_queue.is_merged {
            let range = tasks.range();
            let is_pending = |phase: Phase| phase.state().is_pending();
            self.move_tasks(
                context,
                id,
                range,
                is_pending,
                Phase::Cancelled,
                Some(ExitCause::Cancelled),
            );
            return;
        }
        let is_running =
            |task| tasks.get(task).is_some_and(|status| status.phase.state() == TaskState::Running);
        for granted_allocation in work_queue.dispatch(is_running) {
            self.push_desired(context, granted_allocation);
        }
    }
}

impl Job {
    /// Updates the trials and the work queue after tasks have moved to `state`.
    pub(super) fn update_progress(&mut self, tasks: TaskRange, state: TaskState) {
        if !self.plan.reports_progress() || state.is_active() {
            return;
        }
        for task in tasks.indices() {
            self.update_trial(task, state);
            if let Some(work_queue) = &mut self.batch {
                let has_succeeded = state == TaskState::Succeeded;
                work_queue.release(task, has_succeeded);
            }
        }
    }
}
