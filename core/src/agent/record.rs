//! The agent's record of one assignment, and the reports that follow from its changes.
//!
//! An assignment runs a chain of tasks in turn; a task's **position** is its index in that chain. A
//! task is **recalled** if it returns to the queue without starting, which shortens the chain to
//! `unrecalled_task_count`.
//!
//! **Invariants:** `exited_count <= started_count <= unrecalled_task_count <= chain.len()`. The
//! first two counts only increase, and the third only decreases. Positions below `exited_count`
//! were reported as exited, and those from `unrecalled_task_count` on as recalled, so each is
//! reported once.

use super::chain::{Chain, ChainLink};
use super::desired::{AssignmentId, DesiredAssignment, DesiredPhase};
use super::interface::ObservedExit;
use super::report::{Exit, ReportKind};
use crate::feature;
use crate::stall::StallReport;
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::{FeatureLevel, Sequence, TaskRange};
use yard_common::state::AssignmentState;

/// The wait status of a process that `SIGKILL` has killed.
const KILLED_BY_SIGKILL: ExitCause = ExitCause::Signaled(9);

/// The latest instruction to an assignment's shim. An instruction is on disk before the shim
/// receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum ShimInstruction {
    /// No instruction was given, so no shim was created.
    #[n(0)]
    Nothing,
    /// The shim was instructed to prepare.
    #[n(1)]
    Prepare,
    /// The shim was instructed to run the chain. Ranks may have started, even if none was reported.
    #[n(2)]
    Start,
}

/// A stop of an assignment before its chain has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ScheduledStop {
    /// The exit cause of the stopped tasks. A later stop does not change it.
    #[n(0)]
    pub cause: ExitCause,
    /// When to kill, by the boot clock.
    #[n(1)]
    pub kill_at_ms: u64,
    /// Whether a desired set caused the stop. If not, the agent must report an exit even if no task
    /// has started, so that the leader learns the cause.
    #[n(2)]
    pub is_from_desired_set: bool,
}

/// The persistent record of one assignment.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AssignmentRecord {
    /// The assignment, from the last desired set that listed it.
    #[n(0)]
    pub assignment: DesiredAssignment,
    /// Whether the last desired set lists the assignment. If not, the record is dropped once the
    /// assignment is reaped, which means that none of its processes remain.
    #[n(1)]
    pub is_desired: bool,
    /// The observed state.
    #[n(2)]
    pub state: AssignmentState,
    /// The latest instruction that was given to the shim.
    #[n(3)]
    pub instruction: ShimInstruction,
    /// The length of the chain without its recalled tasks. The leader requests a recall by lowering
    /// `assignment.startable_task_count`. This count follows only once those tasks are known not to
    /// have started.
    #[n(4)]
    pub unrecalled_task_count: u32,
    /// The number of tasks that have started, or may have.
    #[n(5)]
    pub started_count: u32,
    /// The number of tasks that have exited.
    #[n(6)]
    pub exited_count: u32,
    /// Set once the assignment must stop early.
    #[n(7)]
    pub stop: Option<ScheduledStop>,
    /// Whether the current agent process has asked for the assignment's processes to be killed.
    #[n(8)]
    pub is_kill_requested: bool,
    /// The XID of the first GPU fault during the current task.
    #[n(9)]
    #[cbor(default)]
    pub gpu_fault_xid: Option<u32>,
    /// Whether the current task was last reported as stalled.
    #[n(10)]
    #[cbor(default)]
    pub is_stalled: bool,
    /// When the stop signal is due, by the boot clock, while it is delayed for a checkpoint.
    #[n(11)]
    pub stop_signal_due_at_ms: Option<u64>,
    /// The last reported checkpoint: its number among the assignment's checkpoints, and the
    /// sequence number of the report that carried it.
    #[n(12)]
    pub last_checkpoint: Option<(u64, Sequence)>,
}

/// How one task exited: the fields of an [`Exit`] other than its tasks.
#[derive(Clone, Copy)]
struct ExitDetails {
    cause: ExitCause,
    actual_status: Option<ExitCause>,
    rank: Option<u32>,
}

impl ExitDetails {
    /// The exit of a task for which no wait status is known.
    fn without_status(cause: ExitCause) -> ExitDetails {
        ExitDetails { cause, actual_status: None, rank: None }
    }
}

impl AssignmentRecord {
    /// The record of a new assignment, for which no instruction was given yet.
    #[must_use]
    pub fn new(assignment: DesiredAssignment) -> AssignmentRecord {
        let len = assignment.chain.len();
        AssignmentRecord {
            assignment,
            is_desired: true,
            state: AssignmentState::Preparing,
            instruction: ShimInstruction::Nothing,
            unrecalled_task_count: len,
            started_count: 0,
            exited_count: 0,
            stop: None,
            is_kill_requested: false,
            gpu_fault_xid: None,
            is_stalled: false,
            stop_signal_due_at_ms: None,
            last_checkpoint: None,
        }
    }

    /// The id of the assignment.
    #[must_use]
    pub fn id(&self) -> AssignmentId {
        self.assignment.id
    }

    /// Whether the chain has not finished yet.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        match self.state {
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => true,
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => false,
        }
    }

    /// Whether the attempt may still succeed, so that its outputs must get their second copy before
    /// the assignment is reported as reaped. `level` is the feature level when it was placed.
    #[must_use]
    pub fn needs_copy(&self, level: FeatureLevel) -> bool {
        let DesiredPhase::Stop { cause, .. } = self.assignment.phase else {
            return self.is_desired;
        };
        // Only the leader knows the outcome of a stopping gang. Below this level it ends no wait.
        let may_succeed = cause.is_success() || level >= feature::VERIFIED_RESULTS;
        // This cause marks the leftover of an attempt that has ended.
        self.is_desired && may_succeed && cause != ExitCause::StoppedWithGang
    }

    /// Whether the assignment has a shim that may need to be killed: the chain is unfinished, a
    /// shim was requested, and no kill was requested yet.
    pub(super) fn has_unkilled_shim(&self) -> bool {
        self.is_unfinished()
            && self.instruction > ShimInstruction::Nothing
            && !self.is_kill_requested
    }

    /// Whether the shim was instructed to prepare, and the assignment has neither started nor been
    /// stopped. If its shim is gone, the assignment needs a new one.
    pub(super) fn is_awaiting_start(&self) -> bool {
        matches!(self.state, AssignmentState::Preparing | AssignmentState::Ready)
            && self.instruction == ShimInstruction::Prepare
            && self.stop.is_none()
    }

    /// The tasks that have not exited, without those whose recall is requested or done.
    #[must_use]
    pub fn remaining_tasks(&self) -> Chain {
        self.assignment.chain.slice(
            self.exited_count,
            self.unrecalled_task_count.min(self.assignment.startable_task_count),
        )
    }

    /// Moves to `next_state`.
    ///
    /// # Panics
    /// If `AssignmentState` does not allow the transition.
    fn transition_to(&mut self, next_state: AssignmentState) {
        let id = self.id();
        let state = self.state;
        assert!(
            state.may_become(next_state),
            "assignment {id} cannot go from {state} to {next_state}"
        );
        self.state = next_state;
    }

    /// Records that preparation has finished. Returns `Ready` if the assignment waits for its gang.
    pub(super) fn on_prepared(&mut self) -> Option<ReportKind> {
        if self.state != AssignmentState::Preparing {
            return None;
        }
        self.transition_to(AssignmentState::Ready);
        let waits_for_gang =
            matches!(self.assignment.phase, DesiredPhase::Prepare) && self.stop.is_none();
        waits_for_gang.then_some(ReportKind::Ready)
    }

    /// Records that `started_count` tasks have started in total.
    ///
    /// # Panics
    /// If a task started after its recall, or without the start instruction.
    pub(super) fn on_started(&mut self, started_count: u32) -> Option<ReportKind> {
        if started_count <= self.started_count {
            return None;
        }
        let id = self.id();
        let unrecalled_count = self.unrecalled_task_count;
        assert!(
            started_count <= unrecalled_count,
            "assignment {id} started {started_count} tasks, but only {unrecalled_count} may start"
        );
        assert!(
            self.instruction == ShimInstruction::Start,
            "assignment {id} started without the start instruction"
        );
        if self.state != AssignmentState::Running {
            self.transition_to(AssignmentState::Running);
        }
        let newly_started = self.assignment.chain.slice(self.started_count, started_count);
        self.started_count = started_count;
        Some(ReportKind::Started(newly_started))
    }

    /// Returns a report if the task at `position` is running and its stall status has changed.
    pub(super) fn on_stall_report(
        &mut self,
        position: u32,
        stall: StallReport,
    ) -> Option<ReportKind> {
        let is_running = self.state == AssignmentState::Running
            && self.stop.is_none()
            && self.exited_count == position
            && self.started_count > position;
        let (is_stalled, report) = match stall {
            StallReport::Stalled(inactive_for_ms) => {
                (true, ReportKind::Stalled { inactive_for_ms })
            }
            StallReport::Active => (false, ReportKind::Active),
        };
        if !is_running || self.is_stalled == is_stalled {
            return None;
        }
        self.is_stalled = is_stalled;
        Some(report)
    }

    /// Records the exits of the tasks from `first_position` on, skipping those already known.
    ///
    /// # Panics
    /// If the exit of an earlier task is missing.
    pub(super) fn on_exited(
        &mut self,
        first_position: u32,
        exits: &[ObservedExit],
    ) -> Option<ReportKind> {
        let id = self.id();
        let known_count = self.exited_count;
        assert!(
            first_position <= known_count,
            "assignment {id} has exits from {first_position} on; only {known_count} are known"
        );
        let new_exits = exits.get((known_count - first_position) as usize..).unwrap_or_default();
        if new_exits.is_empty() {
            return None;
        }
        let stop_cause = self.stop.map(|stop| stop.cause);
        // Once a kill was requested, a rank that died of SIGKILL counts as stopped, even if it died
        // before the shim received the request.
        let is_kill_requested = self.is_kill_requested;
        let was_stopped = |exit: &ObservedExit| {
            exit.was_stopped || is_kill_requested && exit.cause == KILLED_BY_SIGKILL
        };
        self.is_stalled = false;
        // The fault belongs to the task that was running: the first of `new_exits`.
        let mut gpu_fault_xid = self.gpu_fault_xid.take();
        let to_details = |exit: &ObservedExit| {
            let overriding_cause = match (stop_cause, gpu_fault_xid.take()) {
                (Some(cause), _) if was_stopped(exit) => Some(cause),
                (_, Some(xid)) if !exit.cause.is_success() => Some(ExitCause::GpuFault(xid)),
                _ => None,
            };
            ExitDetails {
                cause: overriding_cause.unwrap_or(exit.cause),
                actual_status: overriding_cause.map(|_| exit.cause),
                rank: exit.rank,
            }
        };
        let details: Vec<ExitDetails> = new_exits.iter().map(to_details).collect();
        Some(ReportKind::Exited(self.record_exits(details.into_iter())))
    }

    /// Records the next tasks as exited, one for each item of `details`. Returns their exits, with
    /// equal exits of consecutive tasks merged.
    fn record_exits(&mut self, details: impl Iterator<Item = ExitDetails>) -> Vec<Exit> {
        let tasks = self.assignment.chain.tasks().skip(self.exited_count as usize);
        let mut exits: Vec<Exit> = Vec::new();
        let mut exited_count = self.exited_count;
        for ((task, attempt), ExitDetails { cause, actual_status, rank }) in tasks.zip(details) {
            exited_count += 1;
            let link = ChainLink { tasks: TaskRange::one(task), attempt };
            let exit = Exit { link, cause, actual_status, rank };
            match exits.last_mut() {
                Some(previous_exit) if previous_exit.can_merge_with(&exit) => {
                    previous_exit.link.tasks.len += 1
                }
                Some(_) | None => exits.push(exit),
            }
        }
        let id = self.id();
        let len = self.unrecalled_task_count;
        assert!(
            exited_count <= len,
            "assignment {id} has {exited_count} exits, but only {len} tasks may start"
        );
        self.exited_count = exited_count;
        self.started_count = self.started_count.max(exited_count);
        exits
    }

    /// Recalls the tasks from position `new_len` on: they will never start on this node.
    ///
    /// # Panics
    /// If one of those has started.
    pub(super) fn recall_from(&mut self, new_len: u32) -> Option<ReportKind> {
        if new_len >= self.unrecalled_task_count {
            return None;
        }
        let id = self.id();
        let started_count = self.started_count;
        assert!(
            started_count <= new_len,
            "assignment {id} is truncated to {new_len} tasks, but {started_count} have started"
        );
        let recalled_tasks = self.assignment.chain.slice(new_len, self.unrecalled_task_count);
        self.unrecalled_task_count = new_len;
        Some(ReportKind::Recalled(recalled_tasks))
    }

    /// Records a failure before any rank started. The first task gets the cause; the others are
    /// recalled, and may run elsewhere without using a retry.
    pub(super) fn on_failed_before_start(&mut self, cause: ExitCause) -> Vec<ReportKind> {
        let mut reports = Vec::new();
        if self.started_count == 0 && self.unrecalled_task_count > 0 {
            let exits = self.record_exits(std::iter::once(ExitDetails::without_status(cause)));
            reports.push(ReportKind::Exited(exits));
        }
        reports.extend(self.recall_from(self.exited_count));
        reports
    }

    pub(super) fn on_chain_finished(&mut self) {
        self.transition_to(AssignmentState::Exited);
    }

    /// Records an exit without a wait status for each task that has started but has no exit yet.
    /// The caller must know that no process of the assignment remains.
    pub(super) fn record_unaccounted_exits(&mut self) -> Option<ReportKind> {
        let cause = self.stop.map_or(ExitCause::Lost(LostReason::Shim), |stop| stop.cause);
        let unaccounted_count = self.started_count.saturating_sub(self.exited_count) as usize;
        let details = std::iter::repeat_n(ExitDetails::without_status(cause), unaccounted_count);
        (unaccounted_count > 0).then(|| ReportKind::Exited(self.record_exits(details)))
    }

    /// Records that no process remains, and reports every task that is not accounted for yet.
    pub(super) fn on_reaped(&mut self) -> Vec<ReportKind> {
        let shim_lost = ExitCause::Lost(LostReason::Shim);
        let (cause, is_from_desired_set) =
            self.stop.map_or((shim_lost, false), |stop| (stop.cause, stop.is_from_desired_set));
        let mut reports = Vec::new();
        if let Some(report) = self.record_unaccounted_exits() {
            reports.push(report);
        } else if !is_from_desired_set && self.is_unfinished() {
            reports.extend(self.on_failed_before_start(cause));
        }
        reports.extend(self.recall_from(self.exited_count));
        self.transition_to(AssignmentState::Reaped);
        reports.push(ReportKind::Reaped);
        reports
    }

    /// Schedules a kill for now, on the agent's own initiative.
    pub(super) fn stop_immediately(&mut self, cause: ExitCause, now_ms: u64) {
        self.schedule_stop(ScheduledStop { cause, kill_at_ms: now_ms, is_from_desired_set: false });
    }

    /// Schedules the kill for a stop that a desired set caused.
    pub(super) fn schedule_requested_stop(&mut self, cause: ExitCause, kill_at_ms: u64) {
        self.schedule_stop(ScheduledStop { cause, kill_at_ms, is_from_desired_set: true });
    }

    /// Records a stop. An existing stop keeps its cause, and the earlier kill time wins.
    fn schedule_stop(&mut self, new_stop: ScheduledStop) {
        let stop = self.stop.get_or_insert(new_stop);
        stop.kill_at_ms = stop.kill_at_ms.min(new_stop.kill_at_ms);
    }
}

impl Exit {
    /// Whether `next` is the exit of the following task, with the same attempt number and outcome.
    fn can_merge_with(&self, next: &Exit) -> bool {
        self.link.tasks.end() == next.link.tasks.first
            && self.link.attempt == next.link.attempt
            && (self.cause, self.actual_status, self.rank)
                == (next.cause, next.actual_status, next.rank)
    }
}
