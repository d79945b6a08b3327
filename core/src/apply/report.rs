//! Applies the reports of agents. Reports are ordered per node, and may be repeated. A report that
//! arrives after its attempt has ended changes no task.
//!
//! A task is **recalled** when it is taken back from its node before it starts. A **link** of a
//! chain is a range of its tasks, with their attempt number.
//!
//! A recall has two steps. The request lowers the allocation's `startable_task_count`: the number
//! of tasks that the node may start, including those that it has started. The node's confirmation
//! then lowers `unrecalled_chain_len`.

use super::Context;
use super::repair::is_failure_of_reporting_node;
use crate::agent::{Chain, Exit, Report, ReportKind};
use crate::command::{NodeReportBatch, Object, Rejection, Reply};
use crate::detail;
use crate::feature;
use crate::mutant;
use crate::state::UnsavedExit;
use crate::state::{State, TaskPhase, Timer};
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange};
use yard_common::limits::REPORT_RANGES_MAX;
use yard_common::state::{AssignmentState, AttemptState, NodeState};

impl State {
    pub(super) fn apply_node_reports(
        &mut self,
        context: &mut Context,
        batch: &NodeReportBatch,
    ) -> Result<Reply, Rejection> {
        let object = Object::Node(batch.node);
        let node = self.nodes.get(batch.node).ok_or(Rejection::NotFound(object))?;
        if node.state == NodeState::Lost {
            // The node's attempts may run elsewhere by now. It must first return under a new lease.
            return Err(Rejection::Stale(object));
        }
        if batch.reports.iter().map(Report::range_count).sum::<usize>() > REPORT_RANGES_MAX {
            return Err(Rejection::LimitReached {
                detail: detail::report_too_large(),
                limit: REPORT_RANGES_MAX as u64,
            });
        }
        for report in &batch.reports {
            let node = &mut self.nodes[batch.node];
            // Accept a gap in the sequence only after a restore. Even a node that was `Lost` leaves
            // no gap, because it resends the reports that were refused in the meantime.
            let is_next = report.sequence.0 == node.last_report_sequence.0.saturating_add(1);
            let is_gap_after_restore =
                node.accepts_report_sequence_gap && report.sequence > node.last_report_sequence;
            if is_next || is_gap_after_restore {
                node.last_report_sequence = report.sequence;
                node.accepts_report_sequence_gap = false;
                self.apply_report(context, batch.node, report);
            }
        }
        Ok(Reply::ReportsApplied(self.nodes[batch.node].last_report_sequence))
    }

    /// Applies one report. If its attempt has ended, the report can only free the resources of a
    /// *leftover*: an assignment of that attempt that was not yet reaped.
    fn apply_report(&mut self, context: &mut Context, node: NodeId, report: &Report) {
        let id = report.assignment.allocation;
        let allocation = self.allocations.get(id);
        let assignment_index = allocation.and_then(|allocation| {
            allocation.assignment_index(node, report.assignment.group_index)
        });
        let Some(assignment_index) = assignment_index else {
            if matches!(report.kind, ReportKind::Reaped | ReportKind::AwaitsCopy) {
                self.reap_leftover(context, node, report);
            } else if let ReportKind::Checkpoint(checkpoint) = &report.kind {
                // This call does nothing in production. It exists only for a mutant.
                self.on_late_checkpoint_report(context, node, report.assignment, checkpoint);
            }
            return;
        };
        match &report.kind {
            ReportKind::Ready => self.on_assignment_ready(context, id, assignment_index),
            ReportKind::Started(chain) => {
                self.on_assignment_started(context, id, assignment_index, chain)
            }
            ReportKind::Exited(exits) => {
                self.on_assignment_exited(context, id, assignment_index, exits)
            }
            ReportKind::Recalled(tasks) => {
                self.on_tasks_recalled(context, id, assignment_index, tasks)
            }
            ReportKind::Reaped => self.on_assignment_reaped(context, id, assignment_index),
            ReportKind::Stalled { inactive_for_ms } => {
                self.record_assignment_stall(context, id, assignment_index, Some(*inactive_for_ms));
            }
            ReportKind::Active => self.record_assignment_stall(context, id, assignment_index, None),
            ReportKind::Checkpoint(checkpoint) => {
                self.on_checkpoint_report(context, node, id, checkpoint)
            }
            ReportKind::Progress(progress) => self.on_progress_report(context, id, progress),
            ReportKind::CheckpointProgress => self.on_checkpoint_progress(context, id),
            ReportKind::WritesLost => {
                let allocation = &mut self.allocations[id];
                allocation.has_lost_writes = Some(true);
                allocation.fail_unsaved_exits(ExitCause::WritesLost);
                // A node that awaits a copy has saved everything else.
                let marker = allocation.assignments[assignment_index].copy_wait_marker;
                allocation.copy_failure_marker = allocation.copy_failure_marker.or(marker);
            }
            ReportKind::TasksSaved(count) => self.end_saved_tasks(context, id, *count),
            ReportKind::AwaitsCopy => self.on_awaits_copy(context, id, assignment_index),
        }
    }

    /// Frees the resources that an ended attempt still held on a node.
    fn reap_leftover(&mut self, context: &mut Context, node_id: NodeId, report: &Report) {
        let node = &mut self.nodes[node_id];
        if let Some(leftover) = node.leftover_assignments.remove(&report.assignment) {
            node.release(&leftover.amounts, &leftover.gpus);
            context.emit_changed(Object::Allocation(report.assignment.allocation));
            context.bump_generation(node_id, node);
        }
    }

    /// Moves an assignment to another state. Returns false if the transition is invalid, because
    /// the report is late or a duplicate.
    fn transition_assignment(
        &mut self,
        id: AllocationId,
        assignment_index: usize,
        new_state: AssignmentState,
    ) -> bool {
        let state = &mut self.allocations[id].assignments[assignment_index].state;
        let is_valid = state.may_become(new_state);
        if is_valid {
            *state = new_state;
        }
        is_valid
    }

    /// Marks an assignment as ready, and starts the gang once all of its assignments are.
    fn on_assignment_ready(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
    ) {
        if !self.transition_assignment(id, assignment_index, AssignmentState::Ready) {
            return;
        }
        let allocation = &mut self.allocations[id];
        let is_gang_ready = allocation
            .assignments
            .iter()
            .all(|assignment| assignment.state == AssignmentState::Ready);
        // A gang that was recalled in the meantime starts on no node.
        if is_gang_ready
            && allocation.startable_task_count > 0
            && allocation.state == AttemptState::Preparing
        {
            allocation.state = AttemptState::Running;
            self.bump_gang_generations(context, id);
        }
    }

    /// Handles the report that an assignment's ranks have started.
    fn on_assignment_started(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
        started_chain: &Chain,
    ) {
        let allocation = &self.allocations[id];
        let is_single_node = allocation.assignments.len() == 1;
        if allocation.state == AttemptState::Preparing {
            // Ignore the report, since the gang was not instructed to start. Accepting it would
            // permanently cancel the deadline by which the rest of the gang must be ready.
            return;
        }
        let chain_position = if is_single_node { allocation.started_task_count } else { 0 };
        if started_chain.is_empty()
            || !allocation.chain_continues_with(chain_position, &started_chain.0)
        {
            return;
        }
        let state = allocation.assignments[assignment_index].state;
        let continues_chain = is_single_node && state == AssignmentState::Running;
        if !continues_chain
            && !self.transition_assignment(id, assignment_index, AssignmentState::Running)
        {
            return;
        }
        let starts_current_task =
            self.allocations[id].started_task_count == self.allocations[id].ended_task_count;
        self.record_started_tasks(id, chain_position + started_chain.len());
        let job = self.allocations[id].job;
        for link in &started_chain.0 {
            let is_preparing = |phase| phase == TaskPhase::Preparing(id);
            self.move_tasks(context, job, link.tasks, is_preparing, TaskPhase::Running(id), None);
        }
        self.restart_time_limit(context.now_ms, id);
        if starts_current_task {
            self.start_chain_task_timer(context.now_ms, id);
        }
    }

    /// Records that the first `started_count` tasks of a chain have started. A task that started
    /// while it was being recalled stays in the allocation.
    fn record_started_tasks(&mut self, id: AllocationId, started_count: u32) {
        // The feature level `NODE_FAULTS` introduced the recall of unstarted tasks.
        let supports_recall = self.feature_level >= feature::replay::NODE_FAULTS;
        let allocation = &mut self.allocations[id];
        allocation.started_task_count = allocation.started_task_count.max(started_count);
        if supports_recall {
            allocation.startable_task_count =
                allocation.startable_task_count.max(allocation.started_task_count);
        }
    }

    /// Makes the time limit count from `now_ms`. Each attempt of a chain gets the whole limit.
    fn restart_time_limit(&mut self, now_ms: u64, id: AllocationId) {
        let allocation = &mut self.allocations[id];
        if allocation.state == AttemptState::Stopping {
            return;
        }
        // Record the start even if the job has no time limit, since a limit that is set later also
        // counts from the start. The field exists only from the feature level `NODE_FAULTS` on.
        allocation.task_started_at_ms =
            (self.feature_level >= feature::replay::NODE_FAULTS).then_some(now_ms);
        let limit_ms = self.jobs[allocation.job].compiled.time_limit_ms;
        let old_deadline_at_ms = allocation.deadline_at_ms;
        allocation.deadline_at_ms = limit_ms.map(|limit_ms| now_ms.saturating_add(limit_ms));
        let new_deadline_at_ms = allocation.deadline_at_ms;
        if let Some(at_ms) = old_deadline_at_ms {
            self.timers.cancel(at_ms, Timer::Deadline(id));
        }
        if let Some(at_ms) = new_deadline_at_ms {
            self.timers.set(at_ms, Timer::Deadline(id));
        }
    }

    /// Handles the exits of successive tasks of a chain, or the exit of one assignment of a gang.
    fn on_assignment_exited(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
        exits: &[Exit],
    ) {
        if self.allocations[id].assignments[assignment_index].is_over() {
            return;
        }
        if self.allocations[id].ends_tasks_one_by_one() {
            for exit in exits {
                self.on_chain_tasks_exited(context, id, exit);
            }
            let has_chain_ended = self.advance_or_end_chain(context, id);
            if !has_chain_ended {
                self.restart_time_limit(context.now_ms, id);
            }
            return;
        }
        let Some(exit) = exits.first() else { return };
        if self.allocations[id].chain.0.first() != Some(&exit.link) {
            return;
        }
        self.record_chain_task_durations(context.now_ms, id, /* task_count */ 1);
        let old_stalled_since_ms = self.allocations[id].stalled_since_ms();
        // Whether this exit ends the attempt, rather than following a stop that had another cause.
        let is_first_cause_of_end = if is_failure_of_reporting_node(exit.cause) {
            let node = self.allocations[id].assignments[assignment_index].node;
            self.blame_node(context, id, node, exit.cause)
        } else {
            self.allocations[id].stop_cause.is_none()
        };
        self.transition_assignment(id, assignment_index, AssignmentState::Exited);
        self.allocations[id].assignments[assignment_index].stalled_since_ms = None;
        if mutant!("gang_released_partly") && !exit.cause.is_success() {
            let node = self.allocations[id].assignments[assignment_index].node;
            self.nodes[node].allocations.remove(&id);
        }
        let allocation = &mut self.allocations[id];
        allocation.assignments[assignment_index].exit_cause = Some(exit.cause);
        let node = allocation.assignments[assignment_index].node;
        let job = allocation.job;
        let decides_outcome = allocation.first_rank_decides_outcome && assignment_index == 0;
        let cause_for_node_record =
            if is_first_cause_of_end { exit.cause } else { ExitCause::StoppedWithGang };
        if decides_outcome || !exit.cause.is_success() {
            self.begin_stop(context, id, exit.cause);
        }
        // During a stop, `exit.cause` is the stop's cause instead of the ranks' exit status.
        let actual_status = exit.actual_status.unwrap_or(exit.cause);
        // A planned stop may be waiting for a checkpoint. None can follow once a rank has failed,
        // or the rank that decides the outcome has exited. After any other successful exit, keep
        // waiting: the exited ranks may have saved their part of the checkpoint.
        if decides_outcome || !actual_status.is_success() {
            self.end_checkpoint_wait(context, id);
        }
        if self.allocations[id].state != AttemptState::Stopping {
            // The attempt may now count as stalled, if all remaining assignments are stalled.
            self.update_stall(context, id, old_stalled_since_ms);
        }
        self.record_exit_on_node(context, node, job, &exit.link, cause_for_node_record);
        self.end_allocation_if_over(context, id);
    }

    /// Handles the exit of the next tasks of a chain.
    fn on_chain_tasks_exited(&mut self, context: &mut Context, id: AllocationId, exit: &Exit) {
        let allocation = &mut self.allocations[id];
        let job = allocation.job;
        if !allocation.chain_continues_with(allocation.ended_task_count, &[exit.link]) {
            return;
        }
        allocation.ended_task_count += exit.link.tasks.len;
        let ended_count = allocation.ended_task_count;
        self.record_started_tasks(id, ended_count);
        self.clear_stall(id);
        self.record_chain_task_durations(context.now_ms, id, exit.link.tasks.len);
        let node = self.allocations[id].assignments[0].node;
        if is_failure_of_reporting_node(exit.cause) {
            self.blame_node(context, id, node, exit.cause);
        }
        let allocation = &mut self.allocations[id];
        allocation.assignments[0].exit_cause = Some(exit.cause);
        let is_stopping = allocation.stop_cause.is_some();
        let cause =
            if is_stopping { allocation.final_cause(self.feature_level) } else { exit.cause };
        if let Some(unsaved_exits) = &mut allocation.unsaved_exits {
            unsaved_exits.push(UnsavedExit { link: exit.link, cause });
            let is_preparing = |phase| phase == TaskPhase::Preparing(id);
            let running = TaskPhase::Running(id);
            self.move_tasks(context, job, exit.link.tasks, is_preparing, running, None);
        } else if allocation.cancelled_tasks.is_empty() {
            self.end_chain_attempts(context, id, job, exit.link.tasks, exit, cause);
        } else {
            for (subrange, cause) in
                split_cancelled(exit.link.tasks, &allocation.cancelled_tasks, cause)
            {
                self.end_chain_attempts(context, id, job, subrange, exit, cause);
            }
        }
        self.record_exit_on_node(context, node, job, &exit.link, cause);
    }

    /// Ends the attempts of some tasks of a chain. Tasks whose start was not reported pass through
    /// `Running` first, unless they failed before starting or were stopped by request.
    fn end_chain_attempts(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        job: JobId,
        tasks: TaskRange,
        exit: &Exit,
        cause: ExitCause,
    ) {
        let is_preparing = |phase| phase == TaskPhase::Preparing(id);
        let failed_before_start = matches!(
            exit.cause,
            ExitCause::PrepareFailed(_) | ExitCause::StartFailed(_) | ExitCause::InputMissing(_)
        );
        let was_stopped_by_request = matches!(cause.fault(), Fault::Request);
        if !was_stopped_by_request && !failed_before_start {
            self.move_tasks(context, job, tasks, is_preparing, TaskPhase::Running(id), None);
        }
        self.end_attempts_and_decide_retries(context, job, tasks, exit.link.attempt, cause, id);
    }

    /// Ends a chain that has no task left, and returns whether it did. Otherwise passes a pending
    /// stop on to the next task.
    fn advance_or_end_chain(&mut self, context: &mut Context, id: AllocationId) -> bool {
        let allocation = &self.allocations[id];
        if allocation.ended_task_count == allocation.unrecalled_chain_len {
            // A chain has only one assignment.
            let assignment_index = 0;
            self.transition_assignment(id, assignment_index, AssignmentState::Exited);
            if self.allocations[id].unsaved_exits.is_some() {
                self.end_allocation_if_over(context, id);
            } else {
                self.end_allocation(context, id);
            }
            return true;
        }
        if let Some(cause) = allocation.stop_cause {
            // The task that was to be stopped has ended. The stop now applies to the next one, if
            // the node started it before it received the stop.
            let current_task = allocation.remaining_chain().tasks().next();
            let job = allocation.job;
            if let Some((index, _)) = current_task
                && cause != ExitCause::NodeLost
                && allocation.started_task_count > allocation.ended_task_count
            {
                let is_running = |phase| phase == TaskPhase::Running(id);
                let task = TaskRange::one(index);
                self.move_tasks(context, job, task, is_running, TaskPhase::Stopping(id), None);
            }
        }
        false
    }

    /// Handles a node's confirmation that the `recalled_tasks`, the last ones of the chain, never
    /// started and never will.
    fn on_tasks_recalled(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
        recalled_tasks: &Chain,
    ) {
        let allocation = &mut self.allocations[id];
        if allocation.assignments[assignment_index].is_over() {
            return;
        }
        let chain_len = allocation.unrecalled_chain_len;
        let recalled_count = recalled_tasks.len();
        let new_len = chain_len.saturating_sub(recalled_count);
        if recalled_count == 0
            || new_len < allocation.started_task_count
            || allocation.chain.slice(new_len, chain_len) != *recalled_tasks
        {
            return;
        }
        if !allocation.ends_tasks_one_by_one() {
            // The assignment was stopped before its ranks started.
            self.transition_assignment(id, assignment_index, AssignmentState::Exited);
            self.allocations[id].assignments[assignment_index].stalled_since_ms = None;
            self.end_allocation_if_over(context, id);
            return;
        }
        // An attempt that was stopped before its start ends with the cause of the stop. But if the
        // cluster took the resources back, as in a preemption, the task counts as never placed.
        let stop_cause = allocation.stop_cause.filter(|cause| cause.fault() != Fault::Reclaim);
        let job = allocation.job;
        // The stop ends the first of the recalled tasks, but only if that is the chain's current
        // task. From the feature level `NODE_FAULTS` on, the task must also be startable. Otherwise
        // it was already being recalled, and would not have started even without the stop.
        let is_below_node_faults_level = self.feature_level < feature::replay::NODE_FAULTS;
        let stop_cause = stop_cause.filter(|_| {
            new_len == allocation.ended_task_count
                && (is_below_node_faults_level || new_len < allocation.startable_task_count)
        });
        let stopped_task_count = u32::from(stop_cause.is_some());
        if let (Some(cause), Some((index, attempt))) = (stop_cause, recalled_tasks.tasks().next()) {
            let cause = self.allocations[id].task_exit_cause(index, cause);
            self.end_attempts_and_decide_retries(
                context,
                job,
                TaskRange::one(index),
                attempt,
                cause,
                id,
            );
        }
        // No node has started these tasks, so their attempt numbers can be reused.
        let never_started = true;
        let returned_tasks = recalled_tasks.slice(stopped_task_count, recalled_count);
        self.return_unstarted_tasks(context, id, &returned_tasks, never_started);
        let allocation = &mut self.allocations[id];
        allocation.unrecalled_chain_len = new_len;
        allocation.startable_task_count = allocation.startable_task_count.min(new_len);
        let has_chain_ended = self.advance_or_end_chain(context, id);
        // Below the feature level `TASK_DEADLINES`, the time limit restarts here, even if that
        // replaces the deadline by which the task must be prepared.
        if !has_chain_ended && self.feature_level < feature::replay::TASK_DEADLINES {
            self.restart_time_limit(context.now_ms, id);
        }
    }

    /// Handles the report that all processes of an assignment have been reaped.
    fn on_assignment_reaped(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
    ) {
        if self.transition_assignment(id, assignment_index, AssignmentState::Reaped) {
            self.allocations[id].assignments[assignment_index].stalled_since_ms = None;
            let node = self.allocations[id].assignments[assignment_index].node;
            self.bump_generation(context, node);
            self.end_allocation_if_over(context, id);
        }
    }
}

/// Pairs each task with its cause: `Cancelled` if it was cancelled, and otherwise `cause`.
fn split_cancelled(
    tasks: TaskRange,
    cancelled_ranges: &[TaskRange],
    cause: ExitCause,
) -> Vec<(TaskRange, ExitCause)> {
    let cause_for = |index| {
        let is_cancelled = cancelled_ranges.iter().any(|range| range.contains(index));
        if is_cancelled { ExitCause::Cancelled } else { cause }
    };
    tasks.indices().map(|index| (TaskRange::one(index), cause_for(index))).collect()
}
