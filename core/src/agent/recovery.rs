//! Recovery when an agent starts: reconciles its persistent state with the shims on the node.
//!
//! An assignment may run a chain of several tasks in turn. The leader may *recall* tasks that have
//! not started, which returns them to the queue.

use super::automaton::{AgentAutomaton, Effects};
use super::desired::AssignmentId;
use super::interface::{Action, LeaseDeadlines, ObservedShim};
use super::persistent_state::{PersistentState, StateChange};
use super::record::{AssignmentRecord, ShimInstruction};
use super::report::ReportKind;
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::BootId;
use yard_common::state::AssignmentState;

impl AgentAutomaton {
    /// Creates an agent from its persistent state when the agent process starts. `boot` is the
    /// current boot, and `shims` lists all shims on the node. Adopts the shims that have a record,
    /// and kills the others.
    ///
    /// `lease` is the lease that the shims hold in shared memory; `None` after a reboot.
    pub fn recover(
        persistent: PersistentState,
        boot: BootId,
        shims: Vec<ObservedShim>,
        lease: Option<LeaseDeadlines>,
        now_ms: u64,
    ) -> (AgentAutomaton, Vec<Action>) {
        let mut agent = AgentAutomaton::new(persistent, lease, now_ms);
        let mut effects = Effects::default();
        let has_rebooted = agent.persistent.boot != boot;
        if has_rebooted {
            effects.apply_change(&mut agent.persistent, StateChange::Booted(boot));
        }
        let mut unadopted_shims: BTreeMap<AssignmentId, ObservedShim> =
            shims.into_iter().map(|shim| (shim.id, shim)).collect();
        let ids: Vec<AssignmentId> = agent.persistent.records.keys().copied().collect();
        for id in ids {
            agent.adopt(id, unadopted_shims.remove(&id), has_rebooted, &mut effects);
        }
        // A record is written before its shim is created. So the remaining shims belong to records
        // that were reaped and dropped, or to a persistent state that was lost.
        effects.actions.extend(unadopted_shims.into_keys().map(Action::Kill));
        agent.stop_expired_assignments(&mut effects);
        let actions = agent.finish_step(effects);
        (agent, actions)
    }

    /// Updates one record from the state of its shim, if the node has one.
    fn adopt(
        &mut self,
        id: AssignmentId,
        observed_shim: Option<ObservedShim>,
        has_rebooted: bool,
        effects: &mut Effects,
    ) {
        // Report the checkpoint and the progress before the exit, after which the leader would
        // reject them.
        if let Some(report) = observed_shim.as_ref().and_then(|shim| shim.checkpoint.as_ref()) {
            self.on_checkpoint(id, report, effects);
        }
        if let Some(progress) = observed_shim.as_ref().and_then(|shim| shim.progress.clone()) {
            self.on_progress(id, progress, effects);
        }
        let now_ms = self.now_ms;
        let Some(record) = self.persistent.records.get_mut(&id) else { return };
        if record.state == AssignmentState::Reaped {
            if observed_shim.is_some() {
                effects.actions.push(Action::Release(id));
            }
            return;
        }
        let is_shim_alive =
            observed_shim.as_ref().is_some_and(|shim| shim.is_alive) && !has_rebooted;
        let mut reports = Vec::new();
        match &observed_shim {
            Some(shim) => reports = update_record_from_shim(record, shim, is_shim_alive),
            // Without a trace of the shim, every task that the start instruction covered may have
            // started.
            None if record.instruction == ShimInstruction::Start => {
                record.started_count = record.unrecalled_task_count
            }
            None => {}
        }
        // The agent may have crashed between recording a kill and sending it, so allow the kill to
        // be requested again.
        record.is_kill_requested = false;
        match observed_shim {
            Some(shim) if is_shim_alive => repeat_instructions(record, &shim, now_ms, effects),
            _ if has_rebooted => stop_as_lost(record, LostReason::Reboot, now_ms),
            Some(_) => stop_as_lost(record, LostReason::Shim, now_ms),
            None => match record.instruction {
                ShimInstruction::Nothing => {}
                ShimInstruction::Prepare if record.is_unfinished() && record.stop.is_none() => {
                    effects.actions.push(Action::Prepare(id));
                }
                ShimInstruction::Prepare => {}
                ShimInstruction::Start => stop_as_lost(record, LostReason::Shim, now_ms),
            },
        }
        self.queue_reports(id, reports, effects);
        if has_rebooted {
            self.on_reaped(id, effects);
        }
    }
}

/// Adds the events that the shim has seen since the record was written, and returns their reports.
fn update_record_from_shim(
    record: &mut AssignmentRecord,
    shim: &ObservedShim,
    is_shim_alive: bool,
) -> Vec<ReportKind> {
    let mut reports = Vec::new();
    if !record.is_unfinished() {
        // Every task is accounted for.
        return reports;
    }
    if shim.is_prepared {
        reports.extend(record.on_prepared());
    }
    if shim.has_received_start {
        record.instruction = ShimInstruction::Start;
        // The tasks that the shim will not start are recalled: they return to the queue.
        reports.extend(record.recall_from(shim.startable_count));
        if is_shim_alive {
            reports.extend(record.on_started(shim.started_count));
        } else {
            record.started_count =
                record.started_count.max(shim.started_count.min(record.unrecalled_task_count));
        }
        let first_position = 0;
        reports.extend(record.on_exited(first_position, &shim.exits));
    } else if record.instruction == ShimInstruction::Start {
        // The agent crashed before it sent the start instruction: the shim's state proves that
        // nothing ran.
        record.instruction = ShimInstruction::Prepare;
    }
    if let Some(cause) = shim.failure.filter(|_| record.stop.is_none()) {
        reports.extend(record.on_failed_before_start(cause));
    }
    reports
}

/// Repeats the instructions that a live shim may have missed.
fn repeat_instructions(
    record: &mut AssignmentRecord,
    shim: &ObservedShim,
    now_ms: u64,
    effects: &mut Effects,
) {
    let id = record.id();
    if !record.is_unfinished() {
        return;
    }
    match (record.instruction, record.stop) {
        // No rank has started, so there is no grace period, and the kill is already due.
        (ShimInstruction::Nothing | ShimInstruction::Prepare, Some(_)) => {}
        (ShimInstruction::Nothing | ShimInstruction::Prepare, None) => {
            if !shim.is_prepared && shim.failure.is_none() {
                effects.actions.push(Action::Prepare(id));
            }
        }
        (ShimInstruction::Start, Some(stop)) => {
            let is_delayed_for_checkpoint = record.stop_signal_due_at_ms.is_some();
            if now_ms < stop.kill_at_ms && !is_delayed_for_checkpoint {
                effects.actions.push(Action::SignalStop(id));
            }
        }
        (ShimInstruction::Start, None) => {
            // Repeat a recall that the desired set requests, but the shim has not carried out yet.
            let desired_chain_len = record.assignment.startable_task_count;
            if desired_chain_len < record.unrecalled_task_count {
                effects.actions.push(Action::Truncate { id, len: desired_chain_len });
            }
        }
    }
}

/// Stops an assignment that has no live shim. Its tasks without a recorded exit are lost.
fn stop_as_lost(record: &mut AssignmentRecord, reason: LostReason, now_ms: u64) {
    if record.is_unfinished() {
        record.stop_immediately(ExitCause::Lost(reason), now_ms);
    }
}
