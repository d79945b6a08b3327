//! The state machine of an agent: one input in, a list of actions out.
//!
//! The handler of an input mainly updates the agent's state. [`AgentAutomaton::advance`] then makes
//! whichever transition is due for each assignment in its current state. So if a transition needs
//! several inputs, they may arrive in any order. Times are on the **boot clock**, which counts from
//! the node's boot and includes suspensions.

use super::desired::{AssignmentId, DesiredPhase};
use super::interface::{Action, Input, LeaseDeadlines, ShimEvent};
use super::persistent_state::{PersistentState, StateChange};
use super::record::{AssignmentRecord, ShimInstruction};
use super::report::{Report, ReportKind};
use crate::limits::{AGENT_REPORT_BACKLOG_MAX, REPORTS_IN_FLIGHT_MAX};
use crate::mutant;
use crate::stall::StallReport;
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::{AllocationId, Sequence};
use yard_common::state::AssignmentState;

/// The state machine of one agent. See the [module](super) for its invariants.
#[derive(Clone, Debug)]
pub struct AgentAutomaton {
    pub(super) persistent: PersistentState,
    lease: Option<LeaseDeadlines>,
    /// Whether a leader has confirmed, since the agent started, that it has received no reports
    /// beyond those in the persistent state. Until then nothing is prepared or started: the
    /// persistent state may be stale, and list work that finished long ago.
    is_state_confirmed: bool,
    /// The sequence number of the last report that was sent on this connection.
    last_sent_sequence: Sequence,
    /// When the last requested timer is due. `None` once it has fired.
    timer_at_ms: Option<u64>,
    pub(super) now_ms: u64,
}

/// The state changes and actions that one step accumulates.
#[derive(Default)]
pub(super) struct Effects {
    pub(super) changes: Vec<StateChange>,
    /// The assignments whose records must be written to disk, or deleted there.
    pub(super) dirty_records: BTreeSet<AssignmentId>,
    /// Assignments that became ready and need no `Ready` report. That change needs no flush, since
    /// their shims repeat the event after a crash.
    ready_without_report: BTreeSet<AssignmentId>,
    pub(super) actions: Vec<Action>,
    /// Whether the changes must be flushed, even if [`Effects::is_recoverable`] would allow losing
    /// them.
    must_flush: bool,
}

impl AgentAutomaton {
    /// An agent with this persistent state, which has not connected to a leader yet.
    pub(super) fn new(
        persistent: PersistentState,
        lease: Option<LeaseDeadlines>,
        now_ms: u64,
    ) -> AgentAutomaton {
        let last_sent_sequence = persistent.last_sequence;
        AgentAutomaton {
            persistent,
            lease,
            is_state_confirmed: false,
            last_sent_sequence,
            timer_at_ms: None,
            now_ms,
        }
    }

    /// The state that is on disk once the `WriteAndFlush` or `WriteUnflushed` of the last step is
    /// done.
    #[must_use]
    pub fn persistent_state(&self) -> &PersistentState {
        &self.persistent
    }

    /// Handles an input at `now_ms` on the boot clock, and returns the actions to perform.
    ///
    /// # Panics
    /// If a shim breaks its contract: a count decreases, or a task starts after it was recalled
    /// (returned to the queue).
    pub fn step(&mut self, input: Input, now_ms: u64) -> Vec<Action> {
        if let Input::Connected(last_received) = input
            && self.persistent.is_stale(last_received)
        {
            return vec![Action::ResetState(last_received)];
        }
        self.now_ms = self.now_ms.max(now_ms);
        let mut effects = Effects::default();
        // If the node was suspended, deadlines that passed meanwhile must take effect before any
        // new input.
        self.stop_expired_assignments(&mut effects);
        match input {
            Input::Desired(desired) => self.reconcile(desired, &mut effects),
            Input::Shim(id, event) => self.on_shim_event(id, &event, &mut effects),
            // The expiry is 0 until a coordinator first renews the lease. Such a lease is ignored,
            // so that it does not count as expired.
            Input::Lease(lease) => self.lease = Some(lease).filter(|lease| lease.expires_at_ms > 0),
            Input::Connected(last_received) => self.on_connected(last_received, &mut effects),
            Input::Acknowledged(up_to) => self.on_acknowledged(up_to, &mut effects),
            Input::Tick => self.timer_at_ms = self.timer_at_ms.filter(|at_ms| *at_ms > self.now_ms),
            Input::GpuFault { id, xid, is_fatal } => {
                self.on_gpu_fault(id, xid, is_fatal, &mut effects)
            }
            Input::DiskLimitExceeded(id) => self.on_disk_limit_exceeded(id, &mut effects),
            Input::Checkpoint(id, report) => self.on_checkpoint(id, &report, &mut effects),
            Input::CheckpointProgress(id) => self.on_checkpoint_progress(id, &mut effects),
            Input::Saving(id) => self.on_saving(id, &mut effects),
            Input::WritesLost(id) => self.report_save(id, ReportKind::WritesLost, &mut effects),
            Input::TasksSaved(id, count) => {
                self.report_save(id, ReportKind::TasksSaved(count), &mut effects);
            }
            Input::AwaitsCopy(id) => self.report_save(id, ReportKind::AwaitsCopy, &mut effects),
            Input::Progress(id, progress) => self.on_progress(id, progress, &mut effects),
            Input::Stall { id, position, report: stall } => {
                self.on_stall_report(id, position, stall, &mut effects);
            }
        }
        self.finish_step(effects)
    }

    /// Advances every assignment, and returns the actions of the step, with the disk write first.
    pub(super) fn finish_step(&mut self, mut effects: Effects) -> Vec<Action> {
        let ids: Vec<AssignmentId> = self.persistent.records.keys().copied().collect();
        for id in ids {
            self.advance(id, &mut effects);
        }
        self.drop_obsolete_records(&mut effects);
        for id in std::mem::take(&mut effects.dirty_records) {
            effects.changes.push(match self.persistent.records.get(&id) {
                Some(record) => StateChange::RecordUpdated(record.clone()),
                None => StateChange::RecordDeleted(id),
            });
        }
        if !self.is_state_confirmed {
            // Prepare nothing yet. `on_connected` issues these actions again once the state is
            // confirmed.
            effects.actions.retain(|action| !matches!(action, Action::Prepare(_)));
        }
        let mut actions = Vec::new();
        if !effects.changes.is_empty() {
            // A flush delays short jobs, so it is skipped for changes that can be recovered.
            let write_action = if effects.is_recoverable() {
                Action::WriteUnflushed
            } else {
                Action::WriteAndFlush
            };
            actions.push(write_action(effects.changes));
        }
        actions.append(&mut effects.actions);
        self.send_pending_reports(&mut actions);
        self.set_timer(&mut actions);
        actions
    }

    /// Advances one assignment, if a transition is due for it.
    fn advance(&mut self, id: AssignmentId, effects: &mut Effects) {
        let may_start = self.may_start();
        let awaits_older_incarnation = self.waits_for_older_incarnation(id);
        let has_report_capacity = self.persistent.outbox.len() < AGENT_REPORT_BACKLOG_MAX;
        let is_state_confirmed = self.is_state_confirmed;
        let now_ms = self.now_ms;
        let lease = self.lease;
        let Some(record) = self.persistent.records.get_mut(&id) else { return };
        let is_recall_requested =
            record.assignment.startable_task_count < record.unrecalled_task_count;
        if record.is_unfinished()
            && record.instruction < ShimInstruction::Start
            && is_recall_requested
        {
            // Before the start instruction, tasks are recalled (returned to the queue unstarted)
            // without involving the shim. After a disk rollback, the record may count started tasks
            // that left no trace on the node; those are not recalled.
            let recall_report = record
                .recall_from(record.assignment.startable_task_count.max(record.started_count));
            self.queue_reports(id, recall_report, effects);
        }
        let Some(record) = self.persistent.records.get_mut(&id) else { return };
        if record.is_unfinished() && record.exited_count == record.unrecalled_task_count {
            record.on_chain_finished();
            effects.dirty_records.insert(id);
        }
        match (record.state, record.stop) {
            (AssignmentState::Reaped, _) => {}
            (AssignmentState::Exited | AssignmentState::Gone, _) => effects.request_kill(record),
            (_, Some(_)) if record.instruction == ShimInstruction::Nothing => {
                self.on_reaped(id, effects)
            }
            (_, Some(stop)) => {
                if now_ms >= stop.kill_at_ms {
                    effects.request_kill(record);
                } else if record.stop_signal_due_at_ms.take_if(|at_ms| now_ms >= *at_ms).is_some() {
                    effects.instruct_shim(id, Action::SignalStop(id));
                }
            }
            (_, None) => {
                let should_start = match record.assignment.phase {
                    DesiredPhase::Start | DesiredPhase::Run => may_start,
                    DesiredPhase::Prepare | DesiredPhase::Stop { .. } => false,
                };
                // A shim that is created after its lease deadline would be killed immediately,
                // which would cost a retry.
                let is_before_deadline = lease
                    .is_none_or(|lease| now_ms < record.assignment.lease_kill_at_ms(&lease))
                    || mutant!("prepares_without_lease");
                let may_prepare = has_report_capacity && is_before_deadline;
                if record.instruction == ShimInstruction::Nothing
                    && may_prepare
                    && !awaits_older_incarnation
                    && is_state_confirmed
                {
                    record.instruction = ShimInstruction::Prepare;
                    effects.instruct_shim(id, Action::Prepare(id));
                }
                if record.instruction == ShimInstruction::Prepare && should_start {
                    record.instruction = ShimInstruction::Start;
                    let chain_len = record.unrecalled_task_count;
                    effects.instruct_shim(id, Action::Start { id, len: chain_len });
                }
            }
        }
    }

    /// Drops the records of reaped assignments that have left the desired set. While the set lists
    /// an assignment, its record stays, so that it is not mistaken for a new one.
    fn drop_obsolete_records(&mut self, effects: &mut Effects) {
        self.persistent.records.retain(|id, record| {
            let is_obsolete = record.state == AssignmentState::Reaped && !record.is_desired;
            if is_obsolete {
                effects.dirty_records.insert(*id);
            }
            !is_obsolete
        });
    }

    /// Whether `id` must wait until the assignments of older incarnations are reaped. A cluster
    /// that was restored from a backup may not know them, and may allocate the resources that they
    /// hold.
    fn waits_for_older_incarnation(&self, id: AssignmentId) -> bool {
        let first_allocation_number = self.persistent.fence.incarnation.first_number();
        let is_older = |id: &AssignmentId| id.allocation < AllocationId(first_allocation_number);
        let mut older_records = self.persistent.records.iter().take_while(|(id, _)| is_older(id));
        !is_older(&id) && older_records.any(|(_, record)| record.state != AssignmentState::Reaped)
    }

    /// Whether a rank may start now: the state is confirmed, and the node has an unexpired lease
    /// that a majority has renewed. It must be the same lease under which the desired set was
    /// created.
    fn may_start(&self) -> bool {
        let is_valid = |lease: LeaseDeadlines| {
            lease.id == self.persistent.lease && self.now_ms < lease.expires_at_ms
        };
        self.is_state_confirmed && self.lease.is_some_and(is_valid)
    }

    /// Stops the assignments whose lease deadline has passed.
    pub(super) fn stop_expired_assignments(&mut self, effects: &mut Effects) {
        let Some(lease) = self.lease else { return };
        let now_ms = self.now_ms;
        for (id, record) in &mut self.persistent.records {
            if record.has_unkilled_shim() && now_ms >= record.assignment.lease_kill_at_ms(&lease) {
                record.stop_immediately(ExitCause::Lost(LostReason::LeaseExpired), now_ms);
                effects.dirty_records.insert(*id);
            }
        }
    }

    /// Records an event from a shim.
    fn on_shim_event(&mut self, id: AssignmentId, event: &ShimEvent, effects: &mut Effects) {
        let now_ms = self.now_ms;
        let Some(record) = self.persistent.records.get_mut(&id) else {
            // The agent has no record of this shim: `AgentAutomaton::recover` found it at startup,
            // and requested its kill.
            if *event == ShimEvent::Reaped {
                effects.actions.push(Action::Release(id));
            }
            return;
        };
        if record.state == AssignmentState::Reaped {
            return;
        }
        effects.dirty_records.insert(id);
        let is_unfinished = record.is_unfinished();
        let reports: Vec<ReportKind> = match event {
            ShimEvent::Prepared => {
                let ready_report = record.on_prepared();
                if ready_report.is_none() {
                    effects.ready_without_report.insert(id);
                }
                ready_report.into_iter().collect()
            }
            // During a stop, the cause of the stop takes precedence over the failure.
            ShimEvent::Failed(cause) if is_unfinished && record.stop.is_none() => {
                record.on_failed_before_start(*cause)
            }
            ShimEvent::Failed(_) => Vec::new(),
            ShimEvent::Started(count) => record.on_started(*count).into_iter().collect(),
            ShimEvent::Exited { first_position, exits } => {
                record.on_exited(*first_position, exits).into_iter().collect()
            }
            // The shim replies to a recall with the chain's new length. That reply may race with a
            // failure that ended the whole chain.
            ShimEvent::Truncated(chain_len) if is_unfinished => {
                record.recall_from(*chain_len).into_iter().collect()
            }
            ShimEvent::Truncated(_) => Vec::new(),
            ShimEvent::Died { started_count } => {
                if is_unfinished {
                    record.started_count = record
                        .started_count
                        .max((*started_count).min(record.unrecalled_task_count));
                    let cause = if mutant!("unknown_exit_succeeds") {
                        ExitCause::Exited(0)
                    } else {
                        ExitCause::Lost(LostReason::Shim)
                    };
                    record.stop_immediately(cause, now_ms);
                }
                Vec::new()
            }
            ShimEvent::Reaped => return self.on_reaped(id, effects),
        };
        self.queue_reports(id, reports, effects);
    }

    /// Handles an assignment that has no processes left, while the agent still stores its files,
    /// such as outputs and a managed checkpoint. Reports any exit that a dead shim could not
    /// record. That report cannot wait for `Reaped`, which follows once the files are stored. A
    /// managed checkpoint is stored only after the whole gang has reported its exit, so the wait
    /// would deadlock.
    fn on_saving(&mut self, id: AssignmentId, effects: &mut Effects) {
        let record = self.persistent.records.get_mut(&id);
        if let Some(report) = record.and_then(|record| record.record_unaccounted_exits()) {
            self.queue_reports(id, [report], effects);
        }
    }

    fn report_save(&mut self, id: AssignmentId, kind: ReportKind, effects: &mut Effects) {
        let record = self.persistent.records.get(&id);
        if record.is_some_and(|record| record.state != AssignmentState::Reaped) {
            self.queue_reports(id, [kind], effects);
        }
    }

    /// Records that a GPU of an assignment has failed, and kills the assignment if the fault is
    /// fatal.
    fn on_gpu_fault(&mut self, id: AssignmentId, xid: u32, is_fatal: bool, effects: &mut Effects) {
        let now_ms = self.now_ms;
        let Some(record) = self.persistent.records.get_mut(&id) else { return };
        if !record.is_unfinished() || record.instruction == ShimInstruction::Nothing {
            return;
        }
        // Later faults are consequences of the first one.
        let first_xid = *record.gpu_fault_xid.get_or_insert(xid);
        if is_fatal {
            record.stop_immediately(ExitCause::GpuFault(first_xid), now_ms);
        }
        effects.dirty_records.insert(id);
    }

    /// Kills an assignment that exceeds its disk limit. The input repeats for as long as the limit
    /// is exceeded.
    fn on_disk_limit_exceeded(&mut self, id: AssignmentId, effects: &mut Effects) {
        let now_ms = self.now_ms;
        let Some(record) = self.persistent.records.get_mut(&id) else { return };
        if record.has_unkilled_shim() {
            record.stop_immediately(ExitCause::DiskFull, now_ms);
            effects.dirty_records.insert(id);
        }
    }

    /// Reports that the ranks of the task at `position` in the chain have stalled or resumed. The
    /// report is dropped if many reports are unacknowledged, since the condition is detected again.
    fn on_stall_report(
        &mut self,
        id: AssignmentId,
        position: u32,
        stall: StallReport,
        effects: &mut Effects,
    ) {
        if self.persistent.outbox.len() >= AGENT_REPORT_BACKLOG_MAX / 2 {
            return;
        }
        let Some(record) = self.persistent.records.get_mut(&id) else { return };
        if let Some(report) = record.on_stall_report(position, stall) {
            self.queue_reports(id, [report], effects);
        }
    }

    /// Handles an assignment whose last process is gone.
    pub(super) fn on_reaped(&mut self, id: AssignmentId, effects: &mut Effects) {
        let Some(record) = self.persistent.records.get_mut(&id) else { return };
        let reports = record.on_reaped();
        if record.instruction > ShimInstruction::Nothing {
            effects.actions.push(Action::Release(id));
        }
        self.queue_reports(id, reports, effects);
    }

    /// Queues reports, and marks the assignment's record as changed. The reports are sent once they
    /// are on disk.
    pub(super) fn queue_reports(
        &mut self,
        assignment: AssignmentId,
        kinds: impl IntoIterator<Item = ReportKind>,
        effects: &mut Effects,
    ) {
        effects.dirty_records.insert(assignment);
        for kind in kinds {
            let report = Report { sequence: self.persistent.next_sequence(), assignment, kind };
            effects.apply_change(&mut self.persistent, StateChange::ReportQueued(report));
        }
    }

    /// Handles a new control stream, whose leader has received reports up to `last_received`.
    fn on_connected(&mut self, last_received: Sequence, effects: &mut Effects) {
        let is_unconfirmed_on_disk = self.persistent.unconfirmed_since_sequence.is_some();
        if is_unconfirmed_on_disk || last_received > self.last_acknowledged_sequence() {
            let checkpoints_to_resend = self.checkpoints_to_resend(last_received);
            effects.apply_change(&mut self.persistent, StateChange::Acknowledged(last_received));
            checkpoints_to_resend
                .iter()
                .for_each(|(id, report)| self.report_checkpoint(*id, report, effects));
            // The acknowledgment confirms the state. Flush it before sending any report that was
            // created while the state was unconfirmed.
            effects.must_flush = true;
        }
        self.last_sent_sequence = self.last_acknowledged_sequence();
        if !self.is_state_confirmed {
            self.is_state_confirmed = true;
            let records_awaiting_start =
                self.persistent.records.values().filter(|record| record.is_awaiting_start());
            effects
                .actions
                .extend(records_awaiting_start.map(|record| Action::Prepare(record.id())));
        }
    }

    /// The sequence number of the last acknowledged report.
    fn last_acknowledged_sequence(&self) -> Sequence {
        match self.persistent.outbox.front() {
            Some(oldest_report) => Sequence(oldest_report.sequence.0 - 1),
            None => self.persistent.last_sequence,
        }
    }

    fn on_acknowledged(&mut self, up_to: Sequence, effects: &mut Effects) {
        // Until a leader has confirmed the state, an acknowledgment refers to reports of an earlier
        // agent process, so it is ignored.
        if self.is_state_confirmed && up_to > self.last_acknowledged_sequence() {
            effects.apply_change(&mut self.persistent, StateChange::Acknowledged(up_to));
        }
    }

    /// Sends unsent reports in order, up to the limit of reports in flight.
    fn send_pending_reports(&mut self, actions: &mut Vec<Action>) {
        if !self.is_state_confirmed {
            return;
        }
        let last_sendable_sequence =
            Sequence(self.last_acknowledged_sequence().0.saturating_add(REPORTS_IN_FLIGHT_MAX));
        let last_sent = self.last_sent_sequence;
        let unsent_reports =
            self.persistent.outbox.iter().skip_while(|report| report.sequence <= last_sent);
        for report in unsent_reports.take_while(|report| report.sequence <= last_sendable_sequence)
        {
            self.last_sent_sequence = report.sequence;
            actions.push(Action::Send(report.clone()));
        }
    }

    /// Requests a tick at the next deadline, unless an earlier tick is already pending.
    fn set_timer(&mut self, actions: &mut Vec<Action>) {
        let active_records =
            self.persistent.records.values().filter(|record| record.has_unkilled_shim());
        let deadlines_ms = active_records.filter_map(|record| {
            let stop_kill_at_ms = record.stop.map(|stop| stop.kill_at_ms);
            let lease_kill_at_ms =
                self.lease.map(|lease| record.assignment.lease_kill_at_ms(&lease));
            stop_kill_at_ms
                .into_iter()
                .chain(lease_kill_at_ms)
                .chain(record.stop_signal_due_at_ms)
                .min()
        });
        let Some(next_deadline_at_ms) = deadlines_ms.min() else { return };
        if self.timer_at_ms.is_none_or(|at_ms| next_deadline_at_ms < at_ms) {
            self.timer_at_ms = Some(next_deadline_at_ms);
            actions.push(Action::SetTimer(next_deadline_at_ms));
        }
    }
}

impl Effects {
    /// Whether every change would be made again if a power loss discarded it. This holds for
    /// acknowledgments, since the reports are then resent, and for a shim becoming ready, since
    /// nothing has started yet.
    fn is_recoverable(&self) -> bool {
        let is_change_recoverable = |change: &StateChange| match change {
            StateChange::Acknowledged(_) => true,
            StateChange::RecordUpdated(record) => self.ready_without_report.contains(&record.id()),
            StateChange::Booted(_)
            | StateChange::DesiredSetAccepted { .. }
            | StateChange::RecordDeleted(_)
            | StateChange::ReportQueued(_) => false,
        };
        !self.must_flush
            && self.actions.is_empty()
            && self.changes.iter().all(is_change_recoverable)
    }

    /// Applies a change to the persistent state, and queues it for writing.
    pub(super) fn apply_change(&mut self, persistent: &mut PersistentState, change: StateChange) {
        persistent.apply(change.clone());
        self.changes.push(change);
    }

    /// Queues an action for a shim, and marks the record as changed so that it is written first.
    pub(super) fn instruct_shim(&mut self, id: AssignmentId, action: Action) {
        self.dirty_records.insert(id);
        self.actions.push(action);
    }

    /// Queues the kill of an assignment, unless it was already requested.
    fn request_kill(&mut self, record: &mut AssignmentRecord) {
        if !record.is_kill_requested {
            record.is_kill_requested = true;
            self.instruct_shim(record.id(), Action::Kill(record.id()));
        }
    }
}
