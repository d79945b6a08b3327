//! The agent's record of one assignment, and what it reports when that changes.
//!
//! Invariants for the positions of the chain: `ended <= started <= len <= chain.len()`; `started`
//! and `ended` only increase, and `len` only decreases. Positions below `ended` were reported as
//! exited, and those from `len` on as recalled, so each is reported once.

use super::chain::{Chain, ChainLink};
use super::desired::{AssignmentId, DesiredAssignment, DesiredPhase};
use super::machine::Ending;
use super::report::{Exit, ReportKind};
use crate::stall::StallReport;
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::{Sequence, TaskRange};
use yard_common::state::AssignmentState;

/// The furthest order given to an assignment's shim. It is on disk before the shim receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Order {
    /// No order was given.
    #[n(0)]
    Nothing,
    /// The shim was ordered to prepare.
    #[n(1)]
    Prepare,
    /// The shim was ordered to run the chain. Ranks may have started, even if none was reported.
    #[n(2)]
    Start,
}

/// The termination of an assignment before its chain has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Stop {
    /// The exit cause of the stopped tasks. A later stop does not change it.
    #[n(0)]
    pub cause: ExitCause,
    /// When to kill, by the boot clock.
    #[n(1)]
    pub kill_at_ms: u64,
    /// Whether the coordinator requested the stop. If not, the agent must report an exit.
    #[n(2)]
    pub asked: bool,
}

/// The persistent record of one assignment.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Record {
    /// The assignment, from the last desired set that listed it.
    #[n(0)]
    pub assignment: DesiredAssignment,
    /// Whether the last set lists it. If not, the record is dropped once it is reaped.
    #[n(1)]
    pub wanted: bool,
    /// The observed state.
    #[n(2)]
    pub state: AssignmentState,
    /// The furthest order given to the shim.
    #[n(3)]
    pub order: Order,
    /// Tasks that have started or may still start.
    #[n(4)]
    pub len: u32,
    /// Tasks that have started, or may have.
    #[n(5)]
    pub started: u32,
    /// Tasks that have ended.
    #[n(6)]
    pub ended: u32,
    /// Set once the assignment must stop early.
    #[n(7)]
    pub stop: Option<Stop>,
    /// Whether the kill was ordered since the agent started.
    #[n(8)]
    pub killed: bool,
    /// The Xid code of the first GPU fault during the current task.
    #[n(9)]
    #[cbor(default)]
    pub fault: Option<u32>,
    /// Whether the current task was last reported as stalled.
    #[n(10)]
    #[cbor(default)]
    pub silent: bool,
    /// When the stop signal is due, by the boot clock, while it is delayed for a checkpoint.
    #[n(11)]
    pub signal_at_ms: Option<u64>,
    /// The number of the last reported checkpoint, and the sequence number of that report.
    #[n(12)]
    pub checkpoint: Option<(u64, Sequence)>,
}

impl Record {
    /// The record of a new assignment, for which no order was given yet.
    #[must_use]
    pub fn new(assignment: DesiredAssignment) -> Record {
        let len = assignment.chain.len();
        Record {
            assignment,
            wanted: true,
            state: AssignmentState::Preparing,
            order: Order::Nothing,
            len,
            started: 0,
            ended: 0,
            stop: None,
            killed: false,
            fault: None,
            silent: false,
            signal_at_ms: None,
            checkpoint: None,
        }
    }

    /// The id of the assignment.
    #[must_use]
    pub fn id(&self) -> AssignmentId {
        self.assignment.id
    }

    /// Whether the chain has not finished yet.
    #[must_use]
    pub fn is_live(&self) -> bool {
        match self.state {
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => true,
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => false,
        }
    }

    /// Whether it was ordered to prepare, and has neither started nor been stopped. If its shim is
    /// gone, it needs a new one.
    pub(super) fn waits_for_shim(&self) -> bool {
        matches!(self.state, AssignmentState::Preparing | AssignmentState::Ready)
            && self.order == Order::Prepare
            && self.stop.is_none()
    }

    /// The tasks that it may still run.
    #[must_use]
    pub fn remaining(&self) -> Chain {
        self.assignment.chain.slice(self.ended, self.len.min(self.assignment.keep))
    }

    /// Moves to the state `next`.
    ///
    /// # Panics
    /// If `AssignmentState` does not allow the transition.
    fn enter(&mut self, next: AssignmentState) {
        let id = self.id();
        let state = self.state;
        assert!(state.may_become(next), "assignment {id} cannot go from {state} to {next}");
        self.state = next;
    }

    /// Records that preparation has finished. Returns `Ready` if the assignment waits for its gang.
    pub(super) fn on_prepared(&mut self) -> Option<ReportKind> {
        if self.state != AssignmentState::Preparing {
            return None;
        }
        self.enter(AssignmentState::Ready);
        let waits_for_gang =
            matches!(self.assignment.phase, DesiredPhase::Prepare) && self.stop.is_none();
        waits_for_gang.then_some(ReportKind::Ready)
    }

    /// Records that `count` tasks have started in total.
    ///
    /// # Panics
    /// If a task started after its recall, or without an order.
    pub(super) fn on_started(&mut self, count: u32) -> Option<ReportKind> {
        if count <= self.started {
            return None;
        }
        let id = self.id();
        let len = self.len;
        assert!(count <= len, "assignment {id} started {count} tasks, {len} are not recalled");
        assert!(self.order == Order::Start, "assignment {id} started without an order");
        if self.state != AssignmentState::Running {
            self.enter(AssignmentState::Running);
        }
        let newly_started = self.assignment.chain.slice(self.started, count);
        self.started = count;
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
            && self.ended == position
            && self.started > position;
        let (silent, report) = match stall {
            StallReport::Silent(for_ms) => (true, ReportKind::Silent { for_ms }),
            StallReport::Active => (false, ReportKind::Active),
        };
        if !is_running || self.silent == silent {
            return None;
        }
        self.silent = silent;
        Some(report)
    }

    /// Records the exits of the tasks from position `first` on, skipping those already known.
    ///
    /// # Panics
    /// If the exit of an earlier task is missing.
    pub(super) fn on_ended(&mut self, first: u32, endings: &[Ending]) -> Option<ReportKind> {
        let id = self.id();
        let known = self.ended;
        assert!(first <= known, "assignment {id} ended at {first}, only {known} are known to have");
        let new_endings = endings.get((known - first) as usize..).unwrap_or_default();
        if new_endings.is_empty() {
            return None;
        }
        let stop = self.stop.map(|stop| stop.cause);
        // A shim may see its ranks killed before it receives the kill order.
        let killed = self.killed;
        let was_stopped =
            |ending: &Ending| ending.stopped || killed && ending.status == ExitCause::Signaled(9);
        self.silent = false;
        // The fault belongs to the task that was running: the first of this batch.
        let mut fault = self.fault.take();
        let ended = new_endings.iter().map(|ending| match (stop, fault.take()) {
            (Some(cause), _) if was_stopped(ending) => (cause, Some(ending.status), ending.rank),
            (_, Some(xid)) if !ending.status.is_success() => {
                (ExitCause::GpuFault(xid), Some(ending.status), ending.rank)
            }
            _ => (ending.status, None, ending.rank),
        });
        let ended: Vec<_> = ended.collect();
        Some(ReportKind::Exited(self.end_tasks(ended.into_iter())))
    }

    /// Records the next tasks as ended. Each item has an [`Exit`]'s cause, status and rank.
    fn end_tasks(
        &mut self,
        ended: impl Iterator<Item = (ExitCause, Option<ExitCause>, Option<u32>)>,
    ) -> Vec<Exit> {
        let tasks = self.assignment.chain.tasks().skip(self.ended as usize);
        let mut exits: Vec<Exit> = Vec::new();
        let mut count = self.ended;
        for ((task, attempt), (cause, status, rank)) in tasks.zip(ended) {
            count += 1;
            let link = ChainLink { tasks: TaskRange::one(task), attempt };
            let exit = Exit { link, cause, status, rank };
            match exits.last_mut() {
                Some(last) if last.continues_with(&exit) => last.link.tasks.len += 1,
                Some(_) | None => exits.push(exit),
            }
        }
        let id = self.id();
        let len = self.len;
        assert!(count <= len, "assignment {id} ended {count} tasks, {len} are not recalled");
        self.ended = count;
        self.started = self.started.max(count);
        exits
    }

    /// Recalls the tasks from position `len` on, which will never start.
    ///
    /// # Panics
    /// If one of those has started.
    pub(super) fn on_cut(&mut self, len: u32) -> Option<ReportKind> {
        if len >= self.len {
            return None;
        }
        let id = self.id();
        let started = self.started;
        assert!(started <= len, "assignment {id} cut at {len}, but {started} have started");
        let tail = self.assignment.chain.slice(len, self.len);
        self.len = len;
        Some(ReportKind::Recalled(tail))
    }

    /// Records a failure before any rank started. The first task gets the cause; the others are
    /// recalled, and may run elsewhere without using a retry.
    pub(super) fn on_failed(&mut self, cause: ExitCause) -> Vec<ReportKind> {
        let mut reports = Vec::new();
        if self.started == 0 && self.len > 0 {
            let first = self.end_tasks(std::iter::once((cause, None, None)));
            reports.push(ReportKind::Exited(first));
        }
        reports.extend(self.on_cut(self.ended));
        reports
    }

    pub(super) fn on_chain_finished(&mut self) {
        self.enter(AssignmentState::Exited);
    }

    /// Records that no process remains, and reports every task that is not accounted for yet.
    pub(super) fn on_reaped(&mut self) -> Vec<ReportKind> {
        let unknown = ExitCause::Lost(LostReason::Shim);
        let (cause, asked) = self.stop.map_or((unknown, false), |stop| (stop.cause, stop.asked));
        let mut reports = Vec::new();
        if self.ended < self.started {
            let missing = (self.started - self.ended) as usize;
            let ends = std::iter::repeat_n((cause, None, None), missing);
            reports.push(ReportKind::Exited(self.end_tasks(ends)));
        } else if !asked && self.is_live() {
            reports.extend(self.on_failed(cause));
        }
        reports.extend(self.on_cut(self.ended));
        self.enter(AssignmentState::Reaped);
        reports.push(ReportKind::Reaped);
        reports
    }

    /// Schedules a kill at `kill_at_ms`. An existing stop keeps its cause, and the earlier kill
    /// time wins.
    pub(super) fn stop_at(&mut self, cause: ExitCause, kill_at_ms: u64, asked: bool) {
        let earlier_ms = self.stop.map_or(kill_at_ms, |stop| stop.kill_at_ms.min(kill_at_ms));
        let stop = self.stop.get_or_insert(Stop { cause, kill_at_ms, asked });
        stop.kill_at_ms = earlier_ms;
    }
}

impl Exit {
    /// Whether `next` is the following task of the same link, and exited in the same way.
    fn continues_with(&self, next: &Exit) -> bool {
        self.link.tasks.end() == next.link.tasks.first
            && self.link.attempt == next.link.attempt
            && (self.cause, self.status, self.rank) == (next.cause, next.status, next.rank)
    }
}
