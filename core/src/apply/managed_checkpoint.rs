//! Keeps the catalog of managed checkpoints in step with the rest of the state
//! (docs/adr/checkpoints.md).
//!
//! The catalog has one *record* per task, a [`TaskCheckpoints`]. A node's *work* is the list of the
//! parts that it must capture, keep, fetch or upload.
//!
//! The decisions are in [`crate::checkpoints`]. This file stores their results, maintains the index
//! by node, and notifies the nodes whose work has changed.

use super::Context;
use crate::checkpoints::{
    CheckpointEvent, CurrentAttempt, KEPT_STEPS_MAX, Part, SaveStatus, TaskCheckpoints,
};
use crate::command::{Object, Reply};
use crate::event::Event;
use crate::limits::{JOB_CHECKPOINTED_TASKS_MAX, SNAPSHOT_LOAD_MS_MAX};
use crate::resume::needs_diagnosis;
use crate::state::{Checkpoint, State, Timer};
use crate::{feature, mutant};
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId, TaskId, TaskRange};

impl State {
    /// Starts tracking a new allocation, if its job has managed checkpoints.
    pub(super) fn begin_managed_attempt(&mut self, context: &mut Context, id: AllocationId) {
        let allocation = &self.allocations[id];
        let job = allocation.job;
        let first_task = allocation.chain.tasks().next();
        if let Some((index, attempt)) = first_task
            && self.jobs[job].compiled.has_managed_checkpoints()
        {
            self.update_checkpoints(context, TaskId { job, index }, |record, state| {
                record.begin_attempt(state, id, attempt);
            });
        }
    }

    /// Handles a node's event about managed checkpoints. An outdated event is not an error.
    pub(super) fn on_checkpoint_event(
        &mut self,
        context: &mut Context,
        node: NodeId,
        event: &CheckpointEvent,
    ) -> Reply {
        match event {
            CheckpointEvent::Part(id, event) if self.is_node_involved_in_task(node, id.task) => {
                self.update_checkpoints(context, id.task, |record, _| {
                    record.on_part_event(node, *id, event);
                });
            }
            CheckpointEvent::Part(..) => {}
            CheckpointEvent::SnapshotCaptured(id, archive, part_save) => {
                if self.is_node_involved_in_task(node, id.task) {
                    self.update_checkpoints(context, id.task, |record, state| {
                        record.on_snapshot_captured(
                            state.now_ms(),
                            (node, *id),
                            archive.clone(),
                            part_save,
                        );
                    });
                }
            }
            CheckpointEvent::SaveSettled { assignment, sequence, has_exited } => {
                let Some((task, _)) = self.managed_task_of(assignment.allocation) else {
                    return Reply::Done;
                };
                let allocation = &self.allocations[assignment.allocation];
                let position = allocation.assignment_index(node, assignment.group_index);
                if let Some(position) = position
                    && self.jobs[task.job].compiled.has_snapshots()
                {
                    self.update_checkpoints(context, task, |record, _| {
                        record.on_save_settled(position as u32, *sequence, *has_exited);
                    });
                }
            }
            CheckpointEvent::LateFiles { allocation, step } => {
                self.on_late_files(context, node, *allocation, *step);
            }
            CheckpointEvent::StepsKept { allocation, steps } => {
                self.update_attempt(context, *allocation, |attempt| {
                    if attempt.nodes.first() == Some(&node) && steps.len() <= KEPT_STEPS_MAX {
                        attempt.kept_steps = Some(steps.clone());
                    }
                });
            }
            CheckpointEvent::RestoreAdvanced { allocation } => {
                self.renew_prepare_timeout(context.now_ms, node, *allocation);
            }
            CheckpointEvent::SourceChosen { allocation, number } => {
                self.update_attempt(context, *allocation, |attempt| {
                    if attempt.nodes.contains(&node) {
                        attempt.source_number.get_or_insert(*number);
                    }
                });
            }
            CheckpointEvent::RanksExited { assignment, has_new_files, deleted_directories } => {
                let Some((task, _)) = self.managed_task_of(assignment.allocation) else {
                    return Reply::Done;
                };
                let allocation = &self.allocations[assignment.allocation];
                let position = allocation.assignment_index(node, assignment.group_index);
                self.update_checkpoints(context, task, |record, state| {
                    let deleted = deleted_directories
                        .as_deref()
                        .filter(|_| state.feature_level >= feature::VERIFIED_RESULTS);
                    position
                        .into_iter()
                        .for_each(|it| record.on_ranks_exited(it as u32, *has_new_files, deleted));
                });
            }
        }
        Reply::Done
    }

    /// Changes what the catalog knows about the attempt of an allocation.
    fn update_attempt(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        change: impl FnOnce(&mut CurrentAttempt),
    ) {
        let Some((task, _)) = self.managed_task_of(id) else { return };
        self.update_checkpoints(context, task, |record, _| _ = record.attempt.as_mut().map(change));
    }

    fn on_late_files(&mut self, context: &mut Context, node: NodeId, id: AllocationId, step: u64) {
        if let Some((task, _)) = self.managed_task_of(id)
            && self.allocations[id].assignments.iter().any(|assignment| assignment.node == node)
            && !self.jobs[task.job].compiled.has_snapshots()
        {
            self.update_checkpoints(context, task, |record, _| record.on_late_files(step));
        }
    }

    /// Advances the checkpoints of the tasks whose attempt or nodes this command has changed.
    pub(super) fn advance_affected_checkpoints(&mut self, context: &mut Context) {
        if self.checkpoints.tasks.is_empty() {
            return;
        }
        let mut tasks = BTreeSet::from_iter(std::mem::take(&mut context.checkpoint_tasks));
        let mut changed_nodes = BTreeSet::new();
        for event in &context.events {
            if let Event::NodeStateChanged { node, .. } | Event::ObjectChanged(Object::Node(node)) =
                event
            {
                changed_nodes.insert(*node);
            } else if let Event::TaskStateChanged { job, tasks: range, .. } = event {
                let first = TaskId { job: *job, index: range.first };
                let end = TaskId { job: *job, index: range.end() };
                tasks.extend(self.checkpoints.tasks.range(first..end).map(|(task, _)| *task));
            }
        }
        tasks.extend(changed_nodes.iter().flat_map(|node| self.checkpoints.tasks_of_node(*node)));
        for task in tasks {
            let Some(record) = self.checkpoints.tasks.get(&task) else { continue };
            // The work for a part names its reachable holders and their addresses, so it can change
            // although the record does not.
            let parts = record.checkpoints.iter().flat_map(|checkpoint| &checkpoint.parts);
            let affected_nodes = parts
                .filter(|part| part.holders.iter().any(|holder| changed_nodes.contains(holder)))
                .filter(|_| !mutant!("holder_change_not_announced"))
                .flat_map(Part::nodes)
                .collect();
            let allocation = record.attempt.as_ref().map(|attempt| attempt.allocation);
            self.announce_checkpoint_work(context, affected_nodes, allocation);
            // The closure is empty, because only the transitions that are now due are needed.
            self.update_checkpoints(context, task, |_, _| {});
        }
    }

    /// Marks an allocation's task for [`State::advance_affected_checkpoints`]. Call this after an
    /// assignment has exited or was lost, or after a stopping attempt was cancelled.
    pub(super) fn mark_checkpoints_for_update(
        &self,
        context: &mut Context,
        allocation: AllocationId,
    ) {
        context.checkpoint_tasks.extend(self.managed_task_of(allocation).map(|(task, _)| task));
    }

    /// Forgets the checkpoints of a job that is replaced or leaves the state. Nodes and
    /// coordinators then delete their copies.
    pub(super) fn forget_checkpoints(&mut self, context: &mut Context, job: JobId) {
        let tasks: Vec<TaskId> =
            self.checkpoints.tasks_of_job(job).map(|(task, _)| *task).collect();
        for task in tasks {
            self.store_task_checkpoints(context, task, None);
        }
    }

    /// Changes a task's record, makes the transitions that follow, and stores the result.
    pub(super) fn update_checkpoints(
        &mut self,
        context: &mut Context,
        task: TaskId,
        change: impl FnOnce(&mut TaskCheckpoints, &State),
    ) {
        let mut record = self.checkpoints.tasks.get(&task).cloned().unwrap_or_default();
        let old_safe_number = record.newest_safe().map(|checkpoint| checkpoint.number);
        let old_save = last_snapshot_save(&record);
        change(&mut record, self);
        record.advance(self, task);
        let new_save = last_snapshot_save(&record).filter(|save| Some(*save) != old_save);
        let safe_number = record.newest_safe().map(|checkpoint| checkpoint.number);
        if safe_number != old_safe_number {
            self.set_last_checkpoint_to_newest_safe(task, &record);
        }
        // Falling back to an older checkpoint is not progress.
        if safe_number > old_safe_number {
            self.report_checkpoint_as_progress(context, task, &record);
        }
        let has_content = !record.checkpoints.is_empty() || record.warning.is_some();
        let is_job_within_limit =
            || self.checkpoints.tasks_of_job(task.job).nth(JOB_CHECKPOINTED_TASKS_MAX).is_none();
        let is_kept = !self.is_task_finished(task) || has_content && is_job_within_limit();
        self.store_task_checkpoints(context, task, is_kept.then_some(record));
        if let Some((id, saved_at_ms)) = new_save {
            let stop_times = self.allocations[id].stop_times();
            let is_for_planned_stop =
                stop_times.is_some_and(|times| saved_at_ms >= times.sent_at_ms);
            self.allocations[id].checkpoint_report_marker = Some(true);
            self.on_new_checkpoint(context, id, is_for_planned_stop);
        }
    }

    /// Whether an attempt may have failed because its checkpoint does not load, so that the task
    /// gets another attempt without using a retry. That attempt may resume from an older one.
    pub(super) fn retries_for_failed_load(
        &mut self,
        context: &mut Context,
        task: TaskId,
        cause: ExitCause,
        runtime_ms: u64,
    ) -> bool {
        let compiled = &self.jobs[task.job].compiled;
        if !self.verifies_resumes(task.job)
            || !needs_diagnosis(cause)
            || runtime_ms > SNAPSHOT_LOAD_MS_MAX
            || compiled.retry.rules.iter().any(|rule| rule.pattern.matches(cause))
        {
            return false;
        }
        let Some(mut record) = self.checkpoints.tasks.get(&task).cloned() else { return false };
        let is_retried = record.record_early_failure(self);
        self.store_task_checkpoints(context, task, Some(record));
        is_retried
    }

    fn is_task_finished(&self, task: TaskId) -> bool {
        let status = self.jobs.get(task.job).and_then(|job| job.tasks.get(task.index));
        status.is_none_or(|status| status.phase.state().is_terminal())
    }

    /// Whether a node runs a task, holds one of its parts, or is one of its spares.
    fn is_node_involved_in_task(&self, node: NodeId, task: TaskId) -> bool {
        let mut spare_allocations = self.spares_on(node).map(|(allocation, _)| allocation);
        self.checkpoints.by_node.contains(&(node, task))
            || spare_allocations.any(|allocation| {
                self.managed_task_of(allocation).is_some_and(|(other_task, _)| other_task == task)
            })
    }

    /// Makes the newest safe checkpoint the task's last checkpoint, which clients show.
    fn set_last_checkpoint_to_newest_safe(&mut self, task: TaskId, record: &TaskCheckpoints) {
        let committed_at = self.clock;
        let last_checkpoints = self.jobs[task.job].checkpoints.get_or_insert_default();
        last_checkpoints.remove(&task.index);
        let Some(checkpoint) = record.newest_safe() else { return };
        let Some(report) = &checkpoint.report else { return };
        let attempt = checkpoint.attempt;
        let step = report.step;
        let node = Some(report.reporter);
        let uri = report.path.clone();
        last_checkpoints.insert(
            task.index,
            Checkpoint { uri, step, attempt, committed_at, node, fallback: None },
        );
        if self.is_task_finished(task) {
            self.prune_checkpoints(task.job, TaskRange::one(task.index));
        }
    }

    /// Emits `CheckpointRecorded` for the newest safe checkpoint, and counts it as work done by the
    /// attempt's machines. Does nothing unless the current attempt saved that checkpoint.
    fn report_checkpoint_as_progress(
        &mut self,
        context: &mut Context,
        task: TaskId,
        record: &TaskCheckpoints,
    ) {
        if let Some((current, checkpoint)) = record.attempt.as_ref().zip(record.newest_safe())
            && let Some(step) = checkpoint.step()
            && current.number == checkpoint.attempt
        {
            let attempt = current.number;
            let job = task.job;
            context.events.push(Event::CheckpointRecorded { job, task: task.index, attempt, step });
            self.record_work_done(context, current.allocation);
        }
    }

    /// Replaces or removes a task's record, and updates the index by node.
    fn store_task_checkpoints(
        &mut self,
        context: &mut Context,
        task: TaskId,
        record: Option<TaskCheckpoints>,
    ) {
        if self.checkpoints.tasks.get(&task) == record.as_ref() {
            return;
        }
        let old_record = self.checkpoints.tasks.remove(&task).unwrap_or_default();
        let no_record = TaskCheckpoints::default();
        let new_record = record.as_ref().unwrap_or(&no_record);
        if let Some(at_ms) = old_record.next_replica_due_at_ms() {
            self.timers.cancel(at_ms, Timer::LateReplica(task));
        }
        if let Some(at_ms) = new_record.next_replica_due_at_ms() {
            self.timers.set(at_ms, Timer::LateReplica(task));
        }
        let old_nodes = old_record.nodes();
        let new_nodes = new_record.nodes();
        for node in old_nodes.difference(&new_nodes) {
            self.checkpoints.by_node.remove(&(*node, task));
        }
        for node in new_nodes.difference(&old_nodes) {
            self.checkpoints.by_node.insert((*node, task), ());
        }
        // In a large gang, most events concern one part. They must not notify every node.
        let has_same_summary = summarize(&old_record) == summarize(new_record);
        let affected_nodes = if has_same_summary {
            nodes_of_changed_parts(&old_record, new_record)
        } else {
            &old_nodes | &new_nodes
        };
        if !has_same_summary || old_record.warning != new_record.warning {
            context.emit_changed(Object::Job(task.job));
        }
        let allocation = new_record.attempt.as_ref().map(|attempt| attempt.allocation);
        self.announce_checkpoint_work(context, affected_nodes, allocation);
        if let Some(record) = record {
            self.checkpoints.tasks.insert(task, record);
        }
        self.index_finished_job(task.job);
    }

    /// Raises the generation of the desired set of each of `nodes`, so that the leader sends their
    /// work again. Unless `nodes` is empty, does the same for the allocation's spares: their work
    /// names every part, so it changes whenever the work of another node does.
    fn announce_checkpoint_work(
        &mut self,
        context: &mut Context,
        mut nodes: BTreeSet<NodeId>,
        allocation: Option<AllocationId>,
    ) {
        if nodes.is_empty() {
            return;
        }
        if let Some(allocation) = allocation.and_then(|id| self.allocations.get(id)) {
            nodes.extend(allocation.spares().iter().map(|spare| spare.node));
        }
        nodes.into_iter().for_each(|node| self.bump_generation(context, node));
    }
}

/// The current attempt's allocation, and when the save of its last whole snapshot finished.
fn last_snapshot_save(record: &TaskCheckpoints) -> Option<(AllocationId, u64)> {
    let attempt = record.attempt.as_ref()?;
    Some((attempt.allocation, attempt.snapshot_rounds.as_ref()?.saved_at_ms?))
}

/// The properties of a task's record on which the work of all its nodes depends.
#[derive(PartialEq, Eq)]
struct Summary {
    /// The number of each checkpoint, with the status flags that `summarize` lists.
    checkpoints: Vec<(u64, [bool; 4])>,
    uploading_number: Option<u64>,
    allocation: Option<AllocationId>,
    save_status: Option<SaveStatus>,
    kept_steps: Option<Vec<u64>>,
}

fn summarize(record: &TaskCheckpoints) -> Summary {
    let checkpoints = record.checkpoints.iter().map(|checkpoint| {
        let flags = [
            checkpoint.is_complete,
            checkpoint.is_safe,
            checkpoint.is_durable(),
            checkpoint.has_failed_upload,
        ];
        (checkpoint.number, flags)
    });
    Summary {
        checkpoints: checkpoints.collect(),
        uploading_number: record.uploading_number,
        allocation: record.attempt.as_ref().map(|attempt| attempt.allocation),
        save_status: record.attempt.as_ref().map(|attempt| attempt.announced_status),
        kept_steps: record.attempt.as_ref().and_then(|attempt| attempt.kept_steps.clone()),
    }
}

/// The nodes of the parts that differ between two records with the same checkpoints.
fn nodes_of_changed_parts(old: &TaskCheckpoints, new: &TaskCheckpoints) -> BTreeSet<NodeId> {
    let checkpoint_pairs = old.checkpoints.iter().zip(&new.checkpoints);
    checkpoint_pairs
        .flat_map(|(old, new)| old.parts.iter().zip(&new.parts))
        .filter(|(old_part, new_part)| old_part != new_part)
        .flat_map(|(old_part, new_part)| old_part.nodes().chain(new_part.nodes()))
        .collect()
}
