//! Applies the reports of agents. They are ordered per node and may be repeated. Only the attempt
//! that holds the resources is affected: a late report changes no task.

use super::Context;
use super::repair::is_node_failure;
use crate::agent::{Chain, Exit, Report, ReportKind};
use crate::command::{NodeReport, Object, Rejection, Reply};
use crate::detail;
use crate::feature;
use crate::mutant;
use crate::state::{Phase, State, Timer};
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange};
use yard_common::limits::REPORT_RANGES_MAX;
use yard_common::state::{AssignmentState, AttemptState, NodeState};

impl State {
    pub(super) fn run_report(
        &mut self,
        context: &mut Context,
        node_report: &NodeReport,
    ) -> Result<Reply, Rejection> {
        let object = Object::Node(node_report.node);
        let node = self.nodes.get(node_report.node).ok_or(Rejection::NotFound(object))?;
        if node.state == NodeState::Lost {
            // The node's attempts may run elsewhere by now. It must first return under a new lease.
            return Err(Rejection::Stale(object));
        }
        if node_report.reports.iter().map(Report::ranges).sum::<usize>() > REPORT_RANGES_MAX {
            return Err(Rejection::LimitReached {
                what: detail::report_too_large(),
                limit: REPORT_RANGES_MAX as u64,
            });
        }
        for report in &node_report.reports {
            let node = &mut self.nodes[node_report.node];
            // Accept no gap in the sequence, except after a restore. A report that was refused
            // while the node was lost is sent again, so no other gap is legitimate.
            let is_next = report.sequence.0 == node.reported.0.saturating_add(1);
            let is_resync = node.resync && report.sequence > node.reported;
            if is_next || is_resync {
                node.reported = report.sequence;
                node.resync = false;
                self.apply_report(context, node_report.node, report);
            }
        }
        Ok(Reply::Reported(self.nodes[node_report.node].reported))
    }

    /// Applies one report. If its assignment has ended, the report can only free leftovers.
    fn apply_report(&mut self, context: &mut Context, node: NodeId, report: &Report) {
        let id = report.assignment.allocation;
        let allocation = self.allocations.get(id);
        let assignment_index =
            allocation.and_then(|allocation| allocation.share_of(node, report.assignment.group));
        let Some(assignment_index) = assignment_index else {
            if report.what == ReportKind::Reaped {
                self.reap_leftover(context, node, report);
            } else if let ReportKind::Checkpoint(checkpoint) = &report.what {
                self.checkpoint_came_late(context, node, report.assignment, checkpoint);
            }
            return;
        };
        match &report.what {
            ReportKind::Ready => self.share_ready(context, id, assignment_index),
            ReportKind::Started(chain) => self.share_started(context, id, assignment_index, chain),
            ReportKind::Exited(exits) => self.share_exited(context, id, assignment_index, exits),
            ReportKind::Recalled(tasks) => {
                self.share_recalled(context, id, assignment_index, tasks)
            }
            ReportKind::Reaped => self.share_reaped(context, id, assignment_index),
            ReportKind::Silent { for_ms: stalled_for_ms } => {
                self.share_silent(context, id, assignment_index, Some(*stalled_for_ms));
            }
            ReportKind::Active => self.share_silent(context, id, assignment_index, None),
            ReportKind::Checkpoint(checkpoint) => {
                self.checkpoint_reported(context, node, id, checkpoint)
            }
            ReportKind::Progress(progress) => self.progress_reported(context, id, progress),
            ReportKind::CheckpointProgress => self.checkpoint_progressed(context, id),
        }
    }

    /// Frees the resources that an ended attempt still held on a node.
    fn reap_leftover(&mut self, context: &mut Context, id: NodeId, report: &Report) {
        let node = &mut self.nodes[id];
        if let Some(leftover) = node.leftovers.remove(&report.assignment) {
            node.give_back(&leftover.amounts, &leftover.gpus);
            context.changed(Object::Allocation(report.assignment.allocation));
            context.bump(id, node);
        }
    }

    /// Moves an assignment to another state. Returns false if the transition is invalid, because
    /// the report is late or a duplicate.
    fn transition_share(
        &mut self,
        id: AllocationId,
        assignment_index: usize,
        new_state: AssignmentState,
    ) -> bool {
        let state = &mut self.allocations[id].shares[assignment_index].state;
        let is_valid = state.may_become(new_state);
        if is_valid {
            *state = new_state;
        }
        is_valid
    }

    /// Marks an assignment as ready, and starts the gang once all of its assignments are.
    fn share_ready(&mut self, context: &mut Context, id: AllocationId, assignment_index: usize) {
        if !self.transition_share(id, assignment_index, AssignmentState::Ready) {
            return;
        }
        let allocation = &mut self.allocations[id];
        let all_ready =
            allocation.shares.iter().all(|assignment| assignment.state == AssignmentState::Ready);
        // A gang that was recalled in the meantime starts on no node.
        if all_ready && allocation.keep > 0 && allocation.state == AttemptState::Preparing {
            allocation.state = AttemptState::Running;
            self.push_desired(context, id);
        }
    }

    /// Handles the report that an assignment's ranks have started.
    fn share_started(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
        started_chain: &Chain,
    ) {
        let allocation = &self.allocations[id];
        let is_single_node = allocation.shares.len() == 1;
        if allocation.state == AttemptState::Preparing {
            // Ignore the report, since no start was ordered. Accepting it would permanently cancel
            // the deadline by which the rest of the gang must be ready.
            return;
        }
        let chain_position = if is_single_node { allocation.started } else { 0 };
        if started_chain.is_empty() || !allocation.has(chain_position, &started_chain.0) {
            return;
        }
        let state = allocation.shares[assignment_index].state;
        let continues_chain = is_single_node && state == AssignmentState::Running;
        if !continues_chain
            && !self.transition_share(id, assignment_index, AssignmentState::Running)
        {
            return;
        }
        let starts_current_task = self.allocations[id].started == self.allocations[id].ended;
        self.note_started(id, chain_position + started_chain.len());
        let job = self.allocations[id].job;
        for link in &started_chain.0 {
            let is_preparing = |phase| phase == Phase::Preparing(id);
            self.move_tasks(context, job, link.tasks, is_preparing, Phase::Running(id), None);
        }
        self.set_time_limit(context.now_ms, id);
        if starts_current_task {
            self.begin_turn(context.now_ms, id);
        }
    }

    /// Records that the first `count` tasks of a chain have started. A task that started while it
    /// was being recalled stays in the allocation.
    fn note_started(&mut self, id: AllocationId, started_count: u32) {
        let keeps_started_tasks = self.feature_level >= feature::NODE_FAULTS;
        let allocation = &mut self.allocations[id];
        allocation.started = allocation.started.max(started_count);
        if keeps_started_tasks {
            allocation.keep = allocation.keep.max(allocation.started);
        }
    }

    /// Restarts the clock of the time limit: it counts from the start of each attempt.
    fn set_time_limit(&mut self, now_ms: u64, id: AllocationId) {
        let allocation = &mut self.allocations[id];
        if allocation.state == AttemptState::Stopping {
            return;
        }
        // Record the start even without a limit: one that is set later also counts from the start.
        allocation.limit_from_ms = (self.feature_level >= feature::NODE_FAULTS).then_some(now_ms);
        let limit_ms = self.jobs[allocation.job].plan.time_limit_ms;
        let old_deadline_at_ms = allocation.deadline_ms;
        allocation.deadline_ms = limit_ms.map(|limit_ms| now_ms.saturating_add(limit_ms));
        let new_deadline_at_ms = allocation.deadline_ms;
        if let Some(at_ms) = old_deadline_at_ms {
            self.timers.unset(at_ms, Timer::Deadline(id));
        }
        if let Some(at_ms) = new_deadline_at_ms {
            self.timers.set(at_ms, Timer::Deadline(id));
        }
    }

    /// Handles the exits of successive tasks of a chain, or the exit of one assignment of a gang.
    fn share_exited(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
        exits: &[Exit],
    ) {
        if self.allocations[id].shares[assignment_index].is_over() {
            return;
        }
        if self.allocations[id].ends_in_turn() {
            for exit in exits {
                self.chain_exited(context, id, exit);
            }
            if !self.end_if_chain_is_over(context, id) {
                self.set_time_limit(context.now_ms, id);
            }
            return;
        }
        let Some(exit) = exits.first() else { return };
        if self.allocations[id].chain.0.first() != Some(&exit.link) {
            return;
        }
        let old_stalled_since_ms = self.allocations[id].silent_since_ms();
        let ends_attempt = if is_node_failure(exit.cause) {
            let node = self.allocations[id].shares[assignment_index].node;
            self.blame_machine(context, id, node, exit.cause)
        } else {
            self.allocations[id].cause.is_none()
        };
        self.transition_share(id, assignment_index, AssignmentState::Exited);
        self.allocations[id].shares[assignment_index].silent_ms = None;
        if mutant!("gang_released_partly") && !exit.cause.is_success() {
            let node = self.allocations[id].shares[assignment_index].node;
            self.nodes[node].allocations.remove(&id);
        }
        let allocation = &mut self.allocations[id];
        allocation.shares[assignment_index].exit = Some(exit.cause);
        let node = allocation.shares[assignment_index].node;
        let job = allocation.job;
        let decides_outcome = allocation.first_rank_decides && assignment_index == 0;
        let cause = if ends_attempt { exit.cause } else { ExitCause::StoppedWithGang };
        if decides_outcome || !exit.cause.is_success() {
            self.begin_stop(context, id, exit.cause);
        }
        // During a stop, `exit.cause` is that of the stop, so check the exit status. Ranks that
        // exited successfully may have saved their part of the checkpoint, but no checkpoint can
        // follow once a rank has failed or the deciding rank has exited.
        if decides_outcome || !exit.status.unwrap_or(exit.cause).is_success() {
            self.end_checkpoint_wait(context, id);
        }
        if self.allocations[id].state != AttemptState::Stopping {
            // The attempt may now count as stalled, if all remaining assignments are.
            self.settle_silence(context, id, old_stalled_since_ms);
        }
        self.note_end(context, node, job, &exit.link, cause);
        self.end_if_over(context, id);
    }

    /// Handles the exit of the next tasks of a chain.
    fn chain_exited(&mut self, context: &mut Context, id: AllocationId, exit: &Exit) {
        let allocation = &mut self.allocations[id];
        let job = allocation.job;
        if !allocation.has(allocation.ended, &[exit.link]) {
            return;
        }
        allocation.ended += exit.link.tasks.len;
        let ended_count = allocation.ended;
        self.note_started(id, ended_count);
        self.forget_silence(id);
        self.end_turns(context.now_ms, id, exit.link.tasks.len);
        let node = self.allocations[id].shares[0].node;
        if is_node_failure(exit.cause) {
            self.blame_machine(context, id, node, exit.cause);
        }
        let allocation = &mut self.allocations[id];
        allocation.shares[0].exit = Some(exit.cause);
        let is_stopping = allocation.cause.is_some();
        let cause =
            if is_stopping { allocation.final_cause(self.feature_level) } else { exit.cause };
        if allocation.cancelled.is_empty() {
            self.finish_part(context, id, job, exit.link.tasks, exit, cause);
        } else {
            for (subrange, cause) in split_cancelled(exit.link.tasks, &allocation.cancelled, cause)
            {
                self.finish_part(context, id, job, subrange, exit, cause);
            }
        }
        self.note_end(context, node, job, &exit.link, cause);
    }

    /// Concludes the attempts of some tasks of a chain. Tasks whose start was not reported pass
    /// through `Running` first, unless they failed before starting or were stopped by request.
    fn finish_part(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        job: JobId,
        tasks: TaskRange,
        exit: &Exit,
        cause: ExitCause,
    ) {
        let is_preparing = |phase| phase == Phase::Preparing(id);
        let never_started = matches!(
            exit.cause,
            ExitCause::PrepareFailed(_) | ExitCause::StartFailed(_) | ExitCause::InputMissing(_)
        );
        let has_started = !matches!(cause.fault(), Fault::Request) && !never_started;
        if has_started {
            self.move_tasks(context, job, tasks, is_preparing, Phase::Running(id), None);
        }
        self.conclude_attempts(context, job, tasks, exit.link.attempt, cause, id);
    }

    /// Ends the allocation of a chain that has no task left, and returns whether it did. Otherwise
    /// passes a pending stop on to the next task.
    fn end_if_chain_is_over(&mut self, context: &mut Context, id: AllocationId) -> bool {
        let allocation = &self.allocations[id];
        if allocation.ended == allocation.len {
            // A chain has only one assignment.
            let assignment_index = 0;
            self.transition_share(id, assignment_index, AssignmentState::Exited);
            self.end_allocation(context, id);
            return true;
        }
        if let Some(cause) = allocation.cause {
            // The task that was to be stopped has ended. The stop now applies to the next one, if
            // the node started it before it received the stop.
            let current_task = allocation.left().tasks().next();
            let job = allocation.job;
            if let Some((index, _)) = current_task
                && cause != ExitCause::NodeLost
                && allocation.started > allocation.ended
            {
                let is_running = |phase| phase == Phase::Running(id);
                let task = TaskRange::one(index);
                self.move_tasks(context, job, task, is_running, Phase::Stopping(id), None);
            }
        }
        false
    }

    /// Handles a node's confirmation that the `recalled_tasks`, the last ones of the chain, never
    /// started and never will.
    fn share_recalled(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        assignment_index: usize,
        recalled_tasks: &Chain,
    ) {
        let allocation = &mut self.allocations[id];
        if allocation.shares[assignment_index].is_over() {
            return;
        }
        let chain_len = allocation.len;
        let recalled_count = recalled_tasks.len();
        let new_len = chain_len.saturating_sub(recalled_count);
        if recalled_count == 0
            || new_len < allocation.started
            || allocation.chain.slice(new_len, chain_len) != *recalled_tasks
        {
            return;
        }
        if !allocation.ends_in_turn() {
            // The assignment was stopped before its ranks started.
            self.transition_share(id, assignment_index, AssignmentState::Exited);
            self.allocations[id].shares[assignment_index].silent_ms = None;
            self.end_if_over(context, id);
            return;
        }
        // An attempt that was stopped before its start ends with the cause of the stop. But if the
        // cluster took its resources back, as in a preemption, it counts as never placed.
        let stop_cause = allocation.cause.filter(|cause| cause.fault() != Fault::Reclaim);
        let job = allocation.job;
        // A task that had already been recalled was not going to start, so the stop does not end
        // it.
        let is_legacy = self.feature_level < feature::NODE_FAULTS;
        let stop_cause = stop_cause
            .filter(|_| new_len == allocation.ended && (is_legacy || new_len < allocation.keep));
        let concluded_count = u32::from(stop_cause.is_some());
        if let (Some(cause), Some((index, attempt))) = (stop_cause, recalled_tasks.tasks().next()) {
            let cause = self.allocations[id].cause_of(index, cause);
            self.conclude_attempts(context, job, TaskRange::one(index), attempt, cause, id);
        }
        let never_started = true;
        let returned_tasks = recalled_tasks.slice(concluded_count, recalled_count);
        self.give_back_tasks(context, id, &returned_tasks, never_started);
        let allocation = &mut self.allocations[id];
        allocation.len = new_len;
        allocation.keep = allocation.keep.min(new_len);
        let is_over = self.end_if_chain_is_over(context, id);
        // Below the feature level `TASK_DEADLINES`, the time limit restarts here, even if that
        // replaces the deadline for preparing.
        if !is_over && self.feature_level < feature::TASK_DEADLINES {
            self.set_time_limit(context.now_ms, id);
        }
    }

    /// Handles the report that all processes of an assignment have been reaped.
    fn share_reaped(&mut self, context: &mut Context, id: AllocationId, assignment_index: usize) {
        if self.transition_share(id, assignment_index, AssignmentState::Reaped) {
            self.allocations[id].shares[assignment_index].silent_ms = None;
            let node = self.allocations[id].shares[assignment_index].node;
            self.bump(context, node);
            self.end_if_over(context, id);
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
