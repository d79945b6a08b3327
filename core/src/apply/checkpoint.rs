//! Checkpoints that attempts report (docs/adr/0047).
//!
//! **Invariant.** The last checkpoint of a task changes only by the attempt that holds its
//! resources. The next attempt is placed after that one has ended, so what it is told to resume
//! from is the last word of all attempts before it, whatever of them still runs somewhere.

use super::Context;
use crate::agent::{AssignmentId, CheckpointReport};
use crate::event::Event;
use crate::feature;
use crate::limits::{CHECKPOINT_URI_BYTES_MAX, CHECKPOINTS_ENDED_MAX};
use crate::mutant;
use crate::state::{Checkpoint, State};
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex, TaskRange};

impl State {
    /// A node of an attempt that holds its resources reports a checkpoint.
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
        // Reports of two nodes of a gang may pass each other. Another attempt may begin anywhere.
        let last = self.jobs[job].checkpoint_of(task);
        if last.is_some_and(|last| last.attempt == attempt && last.step > report.step) {
            return;
        }
        self.publish(context, node, job, (task, attempt), report);
        self.on_checkpoint(context, id, report);
    }

    /// An attempt has a new last checkpoint: the moment at which it loses least by a stop.
    fn on_checkpoint(&mut self, context: &mut Context, id: AllocationId, new: &CheckpointReport) {
        if self.feature_level >= feature::SHARING {
            self.allocations[id].checkpoint_ms = Some(context.now_ms);
        }
        // One that was on its way when the stop began may be many steps old.
        if new.answers_stop {
            self.end_checkpoint_wait(context, id);
        }
        self.offer_growth(context.now_ms, id);
    }

    /// The job writes a checkpoint, and needs more time.
    pub(super) fn checkpoint_progressed(&mut self, context: &Context, id: AllocationId) {
        if self.jobs[self.allocations[id].job].plan.checkpoint.is_some() {
            self.allocations[id].reports = Some(true);
            self.extend_checkpoint_wait(context, id);
        }
    }

    /// An attempt that has ended, on a node that has not heard of it yet, reports a checkpoint. Its
    /// task may have gone on elsewhere from an earlier one: it is refused.
    pub(super) fn checkpoint_came_late(
        &mut self,
        context: &mut Context,
        node: NodeId,
        id: AssignmentId,
        report: &CheckpointReport,
    ) {
        let left = self.nodes[node].leftovers.get(&id);
        let left = left.filter(|left| self.jobs.get(left.job).is_some());
        let left = left.and_then(|left| Some((left.job, left.chain.tasks().next()?)));
        if let Some((job, attempt)) = left.filter(|_| mutant!("late_checkpoint_published")) {
            self.publish(context, node, job, attempt, report);
        }
    }

    fn publish(
        &mut self,
        context: &mut Context,
        node: NodeId,
        job: JobId,
        (task, attempt): (TaskIndex, AttemptNumber),
        report: &CheckpointReport,
    ) {
        let (uri, step, at) = (report.uri.clone(), report.step, self.clock);
        let all = self.jobs[job].checkpoints.get_or_insert_default();
        let node = (self.feature_level >= feature::RESULTS).then_some(node);
        let previous = node.and(all.get(&task)).and_then(|last| last.fallback_for(&uri, step));
        all.insert(task, Checkpoint { uri, step, attempt, at, node, previous });
        context.events.push(Event::Checkpoint { job, task, attempt, step });
        if let Some(id) = self.jobs[job].tasks.get(task).and_then(|one| one.phase.allocation()) {
            self.note_work(context, id);
        }
    }

    /// Tasks have ended for good. Nothing resumes from their checkpoints, and a large array must
    /// not keep one for each.
    pub(super) fn forget_checkpoints(&mut self, job: JobId, tasks: TaskRange) {
        let Some(all) = &mut self.jobs[job].checkpoints else { return };
        let ended = all.range(tasks.first..tasks.end()).map(|(task, _)| *task);
        let ended: Vec<_> = ended.take(all.len().saturating_sub(CHECKPOINTS_ENDED_MAX)).collect();
        for task in ended {
            all.remove(&task);
        }
    }
}
