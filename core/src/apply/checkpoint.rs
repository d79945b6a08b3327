//! Checkpoints that attempts report (docs/adr/checkpoints.md).
//!
//! **Invariant.** Only the attempt that holds a task's resources can change the task's last
//! checkpoint. The next attempt is placed only after that attempt has ended. So no earlier attempt
//! can replace the checkpoint that a new one resumes from, even if some of its processes still run.

use super::Context;
use crate::agent::{AssignmentId, CheckpointReport};
use crate::event::Event;
use crate::feature;
use crate::limits::{CHECKPOINT_URI_BYTES_MAX, JOB_CHECKPOINT_RECORDS_SOFT_MAX};
use crate::mutant;
use crate::state::{Checkpoint, State};
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex, TaskRange};

impl State {
    /// Handles a checkpoint report from a node of an attempt that still holds its resources.
    pub(super) fn on_checkpoint_report(
        &mut self,
        context: &mut Context,
        node: NodeId,
        id: AllocationId,
        report: &CheckpointReport,
    ) {
        let allocation = &self.allocations[id];
        let job_id = allocation.job;
        let Some((task, attempt)) = allocation.remaining_chain().tasks().next() else { return };
        if self.jobs[job_id].compiled.checkpoint.is_none()
            || report.uri.len() > CHECKPOINT_URI_BYTES_MAX
        {
            return;
        }
        // Remember that this attempt reports checkpoints, so that a stop can wait for one.
        self.allocations[id].checkpoint_report_marker = Some(true);
        if let Some((task, _)) = self.managed_task_of(id) {
            // An empty `uri` stands for the checkpoint that the attempt resumed from.
            if !report.uri.is_empty() && !self.jobs[job_id].compiled.has_snapshots() {
                self.update_checkpoints(context, task, |record, state| {
                    if state.verifies_resumes(job_id) {
                        record.check_report_for_start_over(report.step);
                    }
                    record.on_report(state, node, &report.uri, report.step);
                });
            }
            // The ranks may be stopped before the checkpoint is copied. After they have exited, the
            // attempt still waits for the copies.
            return self.on_new_checkpoint(context, id, report.is_for_planned_stop);
        }
        // Ignore an older step of the same attempt: reports from two nodes of a gang may arrive out
        // of order. A new attempt may begin at any step.
        let last_checkpoint = self.jobs[job_id].checkpoint_of(task);
        if last_checkpoint.is_some_and(|last_checkpoint| {
            last_checkpoint.attempt == attempt && last_checkpoint.step > report.step
        }) {
            return;
        }
        self.store_checkpoint(context, node, job_id, (task, attempt), report);
        self.on_new_checkpoint(context, id, report.is_for_planned_stop);
    }

    /// Handles a new checkpoint: a stop that waited for it proceeds, and an elastic gang may now be
    /// restarted on more nodes, since a restart loses the least work right after a checkpoint.
    pub(super) fn on_new_checkpoint(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        is_for_planned_stop: bool,
    ) {
        if self.feature_level >= feature::replay::SHARING {
            self.allocations[id].checkpoint_at_ms = Some(context.now_ms);
        }
        // A stop keeps waiting until the checkpoint that it has requested arrives. A checkpoint
        // that was already in progress when the stop began may be many steps old.
        if is_for_planned_stop {
            self.end_checkpoint_wait(context, id);
        }
        self.open_growth_window(context.now_ms, id);
    }

    /// Handles a job's report that it is still writing a checkpoint: extends the time for which a
    /// stop waits for it.
    pub(super) fn on_checkpoint_progress(&mut self, context: &Context, id: AllocationId) {
        if self.jobs[self.allocations[id].job].compiled.checkpoint.is_some() {
            self.allocations[id].checkpoint_report_marker = Some(true);
            self.extend_checkpoint_wait(context, id);
        }
    }

    /// Ignores a checkpoint from a node that does not know yet that its attempt has ended: the task
    /// may have resumed elsewhere from an earlier checkpoint. This function does nothing in
    /// production. Its body is a mutant, a deliberate bug for the simulator, that stores the
    /// checkpoint.
    pub(super) fn on_late_checkpoint_report(
        &mut self,
        context: &mut Context,
        node: NodeId,
        id: AssignmentId,
        report: &CheckpointReport,
    ) {
        // A leftover is an assignment of an ended attempt whose processes may still exist.
        let leftover = self.nodes[node].leftover_assignments.get(&id);
        let leftover = leftover.filter(|leftover| self.jobs.get(leftover.job).is_some());
        let ended_attempt =
            leftover.and_then(|leftover| Some((leftover.job, leftover.chain.tasks().next()?)));
        if let Some((job, task_and_attempt)) =
            ended_attempt.filter(|_| mutant!("late_checkpoint_published"))
        {
            self.store_checkpoint(context, node, job, task_and_attempt, report);
        }
    }

    /// Stores a checkpoint as the one from which the task resumes.
    fn store_checkpoint(
        &mut self,
        context: &mut Context,
        node: NodeId,
        job: JobId,
        (task, attempt): (TaskIndex, AttemptNumber),
        report: &CheckpointReport,
    ) {
        let uri = report.uri.clone();
        let step = report.step;
        let committed_at = self.clock;
        let checkpoints = self.jobs[job].checkpoints.get_or_insert_default();
        // The node, and the fallback (an earlier checkpoint, in case this one is unusable), are
        // recorded only from the feature level `RESULTS` on.
        let has_results_level = self.feature_level >= feature::replay::RESULTS;
        let node = has_results_level.then_some(node);
        let last_checkpoint = checkpoints.get(&task).filter(|_| has_results_level);
        let fallback =
            last_checkpoint.and_then(|last_checkpoint| last_checkpoint.fallback_for(&uri, step));
        checkpoints.insert(task, Checkpoint { uri, step, attempt, committed_at, node, fallback });
        context.events.push(Event::CheckpointRecorded { job, task, attempt, step });
        if let Some(allocation_id) =
            self.jobs[job].tasks.get(task).and_then(|status| status.phase.allocation())
        {
            self.record_work_done(context, allocation_id);
        }
    }

    /// Drops checkpoints of these finished tasks, until the job has at most
    /// `JOB_CHECKPOINT_RECORDS_SOFT_MAX` checkpoints. A finished task never resumes, and a large
    /// array must not keep one checkpoint per task.
    pub(super) fn prune_checkpoints(&mut self, job: JobId, tasks: TaskRange) {
        let Some(checkpoints) = &mut self.jobs[job].checkpoints else { return };
        let finished_tasks = checkpoints.range(tasks.first..tasks.end()).map(|(task, _)| *task);
        let excess_count = checkpoints.len().saturating_sub(JOB_CHECKPOINT_RECORDS_SOFT_MAX);
        let tasks_to_prune: Vec<_> = finished_tasks.take(excess_count).collect();
        for task in tasks_to_prune {
            checkpoints.remove(&task);
        }
    }
}
