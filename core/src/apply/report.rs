//! Reports of agents. They are ordered per node and may be repeated. Only the attempt that holds
//! the resources is affected: a late report changes no task.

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
        report: &NodeReport,
    ) -> Result<Reply, Rejection> {
        let object = Object::Node(report.node);
        let node = self.nodes.get(report.node).ok_or(Rejection::NotFound(object))?;
        if node.state == NodeState::Lost {
            // The node's attempts may run elsewhere by now. It must first return under a new lease.
            return Err(Rejection::Stale(object));
        }
        if report.reports.iter().map(Report::ranges).sum::<usize>() > REPORT_RANGES_MAX {
            return Err(Rejection::LimitReached {
                what: detail::report_too_large(),
                limit: REPORT_RANGES_MAX as u64,
            });
        }
        for entry in &report.reports {
            let node = &mut self.nodes[report.node];
            // Accept no gap, except after a restore: a report that was refused while the node was
            // lost is sent again.
            let is_next = entry.sequence.0 == node.reported.0.saturating_add(1);
            let is_resync = node.resync && entry.sequence > node.reported;
            if is_next || is_resync {
                node.reported = entry.sequence;
                node.resync = false;
                self.apply_report(context, report.node, entry);
            }
        }
        Ok(Reply::Reported(self.nodes[report.node].reported))
    }

    /// Applies one report. If its assignment has ended, the report can only free leftovers.
    fn apply_report(&mut self, context: &mut Context, node: NodeId, report: &Report) {
        let id = report.assignment.allocation;
        let allocation = self.allocations.get(id);
        let share =
            allocation.and_then(|allocation| allocation.share_of(node, report.assignment.group));
        let Some(share) = share else {
            if report.what == ReportKind::Reaped {
                self.reap_leftover(context, node, report);
            } else if let ReportKind::Checkpoint(checkpoint) = &report.what {
                self.checkpoint_came_late(context, node, report.assignment, checkpoint);
            }
            return;
        };
        match &report.what {
            ReportKind::Ready => self.share_ready(context, id, share),
            ReportKind::Started(chain) => self.share_started(context, id, share, chain),
            ReportKind::Exited(exits) => self.share_exited(context, id, share, exits),
            ReportKind::Recalled(tail) => self.share_recalled(context, id, share, tail),
            ReportKind::Reaped => self.share_reaped(context, id, share),
            ReportKind::Silent { for_ms } => {
                self.share_silent(context, id, share, Some(*for_ms));
            }
            ReportKind::Active => self.share_silent(context, id, share, None),
            ReportKind::Checkpoint(report) => self.checkpoint_reported(context, node, id, report),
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

    /// Moves a share to another state. Returns false if the transition is invalid, because the
    /// report is late or a duplicate.
    fn transition_share(&mut self, id: AllocationId, share: usize, to: AssignmentState) -> bool {
        let state = &mut self.allocations[id].shares[share].state;
        let is_valid = state.may_become(to);
        if is_valid {
            *state = to;
        }
        is_valid
    }

    /// Marks a share as ready, and starts the gang once all of its shares are.
    fn share_ready(&mut self, context: &mut Context, id: AllocationId, share: usize) {
        if !self.transition_share(id, share, AssignmentState::Ready) {
            return;
        }
        let allocation = &mut self.allocations[id];
        let all_ready = allocation.shares.iter().all(|other| other.state == AssignmentState::Ready);
        // A gang that was recalled in the meantime starts on no node.
        if all_ready && allocation.keep > 0 && allocation.state == AttemptState::Preparing {
            allocation.state = AttemptState::Running;
            self.push_desired(context, id);
        }
    }

    /// Handles the report that a share's ranks have started.
    fn share_started(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        share: usize,
        chain: &Chain,
    ) {
        let allocation = &self.allocations[id];
        let alone = allocation.shares.len() == 1;
        if allocation.state == AttemptState::Preparing {
            // No start was ordered. Accepting one would permanently cancel the deadline for the
            // rest of the gang.
            return;
        }
        let from = if alone { allocation.started } else { 0 };
        if chain.is_empty() || !allocation.has(from, &chain.0) {
            return;
        }
        let state = allocation.shares[share].state;
        let continues_chain = alone && state == AssignmentState::Running;
        if !continues_chain && !self.transition_share(id, share, AssignmentState::Running) {
            return;
        }
        let starts_current_task = self.allocations[id].started == self.allocations[id].ended;
        self.note_started(id, from + chain.len());
        let job = self.allocations[id].job;
        for link in &chain.0 {
            let preparing = |phase| phase == Phase::Preparing(id);
            self.move_tasks(context, job, link.tasks, preparing, Phase::Running(id), None);
        }
        self.set_time_limit(context.now_ms, id);
        if starts_current_task {
            self.begin_turn(context.now_ms, id);
        }
    }

    /// Records that the first `count` tasks of a chain have started. A task that started while it
    /// was being recalled stays in the allocation.
    fn note_started(&mut self, id: AllocationId, count: u32) {
        let keeps_started = self.feature_level >= feature::NODE_FAULTS;
        let allocation = &mut self.allocations[id];
        allocation.started = allocation.started.max(count);
        if keeps_started {
            allocation.keep = allocation.keep.max(allocation.started);
        }
    }

    /// Restarts the clock of the time limit: it counts from the start of each attempt.
    fn set_time_limit(&mut self, now_ms: u64, id: AllocationId) {
        let allocation = &mut self.allocations[id];
        if allocation.state == AttemptState::Stopping {
            return;
        }
        // A limit that is set later also counts from the start.
        allocation.limit_from_ms = (self.feature_level >= feature::NODE_FAULTS).then_some(now_ms);
        let limit_ms = self.jobs[allocation.job].plan.time_limit_ms;
        let old = allocation.deadline_ms;
        allocation.deadline_ms = limit_ms.map(|limit_ms| now_ms.saturating_add(limit_ms));
        let new = allocation.deadline_ms;
        if let Some(at_ms) = old {
            self.timers.unset(at_ms, Timer::Deadline(id));
        }
        if let Some(at_ms) = new {
            self.timers.set(at_ms, Timer::Deadline(id));
        }
    }

    /// Handles the exits of successive tasks of a chain, or the exit of a gang's share.
    fn share_exited(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        share: usize,
        exits: &[Exit],
    ) {
        if self.allocations[id].shares[share].is_over() {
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
        let before_ms = self.allocations[id].silent_since_ms();
        let is_cause = if is_node_failure(exit.cause) {
            let node = self.allocations[id].shares[share].node;
            self.blame_machine(context, id, node, exit.cause)
        } else {
            self.allocations[id].cause.is_none()
        };
        self.transition_share(id, share, AssignmentState::Exited);
        self.allocations[id].shares[share].silent_ms = None;
        if mutant!("gang_released_partly") && !exit.cause.is_success() {
            let node = self.allocations[id].shares[share].node;
            self.nodes[node].allocations.remove(&id);
        }
        let allocation = &mut self.allocations[id];
        allocation.shares[share].exit = Some(exit.cause);
        let node = allocation.shares[share].node;
        let job = allocation.job;
        let decides = allocation.first_rank_decides && share == 0;
        let cause = if is_cause { exit.cause } else { ExitCause::StoppedWithGang };
        if decides || !exit.cause.is_success() {
            self.begin_stop(context, id, exit.cause);
        }
        // During a stop, `cause` is that of the stop, so check the exit status. Ranks that exited
        // successfully may have saved their part of the checkpoint, but no checkpoint can follow
        // once a rank has failed or the deciding rank has exited.
        if decides || !exit.status.unwrap_or(exit.cause).is_success() {
            self.end_checkpoint_wait(context, id);
        }
        if self.allocations[id].state != AttemptState::Stopping {
            // The remaining shares may all be stalled.
            self.settle_silence(context, id, before_ms);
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
        let ended = allocation.ended;
        self.note_started(id, ended);
        self.forget_silence(id);
        self.end_turns(context.now_ms, id, exit.link.tasks.len);
        let node = self.allocations[id].shares[0].node;
        if is_node_failure(exit.cause) {
            self.blame_machine(context, id, node, exit.cause);
        }
        let allocation = &mut self.allocations[id];
        allocation.shares[0].exit = Some(exit.cause);
        let stopped = allocation.cause.is_some();
        let cause = if stopped { allocation.final_cause(self.feature_level) } else { exit.cause };
        if allocation.cancelled.is_empty() {
            self.finish_part(context, id, job, exit.link.tasks, exit, cause);
        } else {
            for (part, cause) in split_cancelled(exit.link.tasks, &allocation.cancelled, cause) {
                self.finish_part(context, id, job, part, exit, cause);
            }
        }
        self.note_end(context, node, job, &exit.link, cause);
    }

    /// Concludes the attempts of a part of a chain; a start that was not reported is implied.
    fn finish_part(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        job: JobId,
        part: TaskRange,
        exit: &Exit,
        cause: ExitCause,
    ) {
        let preparing = |phase| phase == Phase::Preparing(id);
        let never_started = matches!(
            exit.cause,
            ExitCause::PrepareFailed(_) | ExitCause::StartFailed(_) | ExitCause::InputMissing(_)
        );
        let started = !matches!(cause.fault(), Fault::Request) && !never_started;
        if started {
            self.move_tasks(context, job, part, preparing, Phase::Running(id), None);
        }
        self.conclude_attempts(context, job, part, exit.link.attempt, cause, id);
    }

    /// Ends a chain of which no task is left. Returns whether it did.
    fn end_if_chain_is_over(&mut self, context: &mut Context, id: AllocationId) -> bool {
        let allocation = &self.allocations[id];
        if allocation.ended == allocation.len {
            self.transition_share(id, 0, AssignmentState::Exited);
            self.end_allocation(context, id);
            return true;
        }
        if let Some(cause) = allocation.cause {
            // The task that was to be stopped has ended. The stop now applies to the next one, if
            // the node started it before it received the stop.
            let current = allocation.left().tasks().next();
            let job = allocation.job;
            if let Some((index, _)) = current
                && cause != ExitCause::NodeLost
                && allocation.started > allocation.ended
            {
                let running = |phase| phase == Phase::Running(id);
                let task = TaskRange::one(index);
                self.move_tasks(context, job, task, running, Phase::Stopping(id), None);
            }
        }
        false
    }

    /// Handles a node's confirmation that the tasks in `tail` never started and never will.
    fn share_recalled(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        share: usize,
        tail: &Chain,
    ) {
        let allocation = &mut self.allocations[id];
        if allocation.shares[share].is_over() {
            return;
        }
        let len = allocation.len;
        let count = tail.len();
        let keep = len.saturating_sub(count);
        if count == 0 || keep < allocation.started || allocation.chain.slice(keep, len) != *tail {
            return;
        }
        if !allocation.ends_in_turn() {
            // The share was stopped before its ranks started.
            self.transition_share(id, share, AssignmentState::Exited);
            self.allocations[id].shares[share].silent_ms = None;
            self.end_if_over(context, id);
            return;
        }
        // An attempt that was stopped before its start ends with the cause of the stop. But if the
        // cluster reclaimed its resources, it counts as never placed.
        let stop_cause = allocation.cause.filter(|cause| cause.fault() != Fault::Reclaim);
        let job = allocation.job;
        // A task that had already been recalled was not going to start, so the stop does not end
        // it.
        let is_legacy = self.feature_level < feature::NODE_FAULTS;
        let stop_cause = stop_cause
            .filter(|_| keep == allocation.ended && (is_legacy || keep < allocation.keep));
        let ended = u32::from(stop_cause.is_some());
        if let (Some(cause), Some((index, attempt))) = (stop_cause, tail.tasks().next()) {
            let cause = self.allocations[id].cause_of(index, cause);
            self.conclude_attempts(context, job, TaskRange::one(index), attempt, cause, id);
        }
        self.give_back_tasks(context, id, &tail.slice(ended, count), true);
        let allocation = &mut self.allocations[id];
        allocation.len = keep;
        allocation.keep = allocation.keep.min(keep);
        let is_over = self.end_if_chain_is_over(context, id);
        // Earlier levels restart the time limit here, even in place of the deadline for preparing.
        if !is_over && self.feature_level < feature::TASK_DEADLINES {
            self.set_time_limit(context.now_ms, id);
        }
    }

    /// Handles the report that all processes of a share have been reaped.
    fn share_reaped(&mut self, context: &mut Context, id: AllocationId, share: usize) {
        if self.transition_share(id, share, AssignmentState::Reaped) {
            self.allocations[id].shares[share].silent_ms = None;
            let node = self.allocations[id].shares[share].node;
            self.bump(context, node);
            self.end_if_over(context, id);
        }
    }
}

/// Pairs each task with its cause: `Cancelled` if it was cancelled, and otherwise `cause`.
fn split_cancelled(
    tasks: TaskRange,
    cancelled: &[TaskRange],
    cause: ExitCause,
) -> Vec<(TaskRange, ExitCause)> {
    let cause_for = |index| {
        let is_cancelled = cancelled.iter().any(|range| range.contains(index));
        if is_cancelled { ExitCause::Cancelled } else { cause }
    };
    tasks.indices().map(|index| (TaskRange::one(index), cause_for(index))).collect()
}
