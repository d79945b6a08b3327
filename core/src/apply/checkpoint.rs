//! Checkpoints that attempts report (docs/adr/0047).
//!
//! **Invariant.** Only the attempt that holds a task's resources can change its last checkpoint.
//! The next attempt is placed after that one has ended, so the checkpoint that it resumes from is
//! final for all earlier attempts, even if some of their processes still run.

use super::Context;
use crate::agent::{AssignmentId, CheckpointReport};
use crate::event::Event;
use crate::feature;
use crate::limits::{CHECKPOINT_URI_BYTES_MAX, CHECKPOINTS_ENDED_MAX};
use crate::mutant;
use crate::state::{Checkpoint, State};
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex, TaskRange};

impl State {
    /// Handles a checkpoint report from a node of an attempt that still holds its resources.
    pub(super) fn checkpoint_reported(
        &mut self,
        context: &mut Context,
        node: NodeId,
        id: AllocationId,
        report: &CheckpointReport,
    ) {
        let allocation = &self.allocations[id];
        let job = allocation.job;
        let Some((task, attempt)) = allocation.left().tasks().next() else { return };
        if self.jobs[job].plan.checkpoint.is_none() || report.uri.len() > CHECKPOINT_URI_BYTES_MAX {
            return;
        }
        self.allocations[id].reports = Some(true);
        // Reports from two nodes of a gang may arrive out of order. A new attempt may begin at any
        // step.
        let last = self.jobs[job].checkpoint_of(task);
        if last.is_some_and(|last| last.attempt == attempt && last.step > report.step) {
            return;
        }
        self.publish_checkpoint(context, node, job, (task, attempt), report);
        self.on_checkpoint(context, id, report);
    }

    /// Acts on an attempt's new checkpoint. This is the moment at which a stop loses the least
    /// work.
    fn on_checkpoint(&mut self, context: &mut Context, id: AllocationId, new: &CheckpointReport) {
        if self.feature_level >= feature::SHARING {
            self.allocations[id].checkpoint_ms = Some(context.now_ms);
        }
        // A checkpoint that was already in progress when the stop began may be many steps old.
        if new.answers_stop {
            self.end_checkpoint_wait(context, id);
        }
        self.offer_growth(context.now_ms, id);
    }

    /// Extends the checkpoint wait of an attempt that is still writing its checkpoint.
    pub(super) fn checkpoint_progressed(&mut self, context: &Context, id: AllocationId) {
        if self.jobs[self.allocations[id].job].plan.checkpoint.is_some() {
            self.allocations[id].reports = Some(true);
            self.extend_checkpoint_wait(context, id);
        }
    }

    /// Ignores a checkpoint from a node that does not know yet that its attempt has ended: the task
    /// may have resumed elsewhere from an earlier checkpoint. Only a mutant publishes it.
    pub(super) fn checkpoint_came_late(
        &mut self,
        context: &mut Context,
        node: NodeId,
        id: AssignmentId,
        report: &CheckpointReport,
    ) {
        let leftover = self.nodes[node].leftovers.get(&id);
        let leftover = leftover.filter(|leftover| self.jobs.get(leftover.job).is_some());
        let leftover =
            leftover.and_then(|leftover| Some((leftover.job, leftover.chain.tasks().next()?)));
        if let Some((job, attempt)) = leftover.filter(|_| mutant!("late_checkpoint_published")) {
            self.publish_checkpoint(context, node, job, attempt, report);
        }
    }

    fn publish_checkpoint(
        &mut self,
        context: &mut Context,
        node: NodeId,
        job: JobId,
        (task, attempt): (TaskIndex, AttemptNumber),
        report: &CheckpointReport,
    ) {
        let uri = report.uri.clone();
        let step = report.step;
        let at = self.clock;
        let checkpoints = self.jobs[job].checkpoints.get_or_insert_default();
        let node = (self.feature_level >= feature::RESULTS).then_some(node);
        let previous =
            node.and(checkpoints.get(&task)).and_then(|last| last.fallback_for(&uri, step));
        checkpoints.insert(task, Checkpoint { uri, step, attempt, at, node, previous });
        context.events.push(Event::Checkpoint { job, task, attempt, step });
        if let Some(id) =
            self.jobs[job].tasks.get(task).and_then(|status| status.phase.allocation())
        {
            self.note_work(context, id);
        }
    }

    /// Drops the checkpoints of finished tasks, while the job has more than
    /// `CHECKPOINTS_ENDED_MAX`. No attempt resumes from them, and a large array must not keep one
    /// per task.
    pub(super) fn forget_checkpoints(&mut self, job: JobId, tasks: TaskRange) {
        let Some(checkpoints) = &mut self.jobs[job].checkpoints else { return };
        let ended = checkpoints.range(tasks.first..tasks.end()).map(|(task, _)| *task);
        let ended: Vec<_> =
            ended.take(checkpoints.len().saturating_sub(CHECKPOINTS_ENDED_MAX)).collect();
        for task in ended {
            checkpoints.remove(&task);
        }
    }
}
