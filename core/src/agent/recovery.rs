//! Recovery when an agent starts: reconciles its persistent state with the shims on the node.

use super::automaton::{Agent, Effects};
use super::desired::AssignmentId;
use super::machine::{Action, Found, Lease};
use super::persistent_state::{Change, PersistentState};
use super::record::{Order, Record};
use super::report::ReportKind;
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::BootId;
use yard_common::state::AssignmentState;

impl Agent {
    /// Creates an agent from its persistent state. `boot` is the current boot, and `shims` lists
    /// all shims on the node. Adopts the shims that have a record, and kills the others.
    ///
    /// `lease` is the lease that the shims hold in shared memory; `None` after a reboot.
    pub fn restore(
        persistent: PersistentState,
        boot: BootId,
        shims: Vec<Found>,
        lease: Option<Lease>,
        now_ms: u64,
    ) -> (Agent, Vec<Action>) {
        let mut agent = Agent::new(persistent, lease, now_ms);
        let mut effects = Effects::default();
        let has_rebooted = agent.persistent.boot != boot;
        if has_rebooted {
            effects.change(&mut agent.persistent, Change::Booted(boot));
        }
        let mut unadopted_shims: BTreeMap<AssignmentId, Found> =
            shims.into_iter().map(|shim| (shim.id, shim)).collect();
        let ids: Vec<AssignmentId> = agent.persistent.records.keys().copied().collect();
        for id in ids {
            agent.adopt(id, unadopted_shims.remove(&id), has_rebooted, &mut effects);
        }
        // A record is written before its shim is created. So the remaining shims belong to records
        // that were reaped and dropped, or to a persistent state that was lost.
        effects.actions.extend(unadopted_shims.into_keys().map(Action::Kill));
        agent.expire(&mut effects);
        let actions = agent.finish(effects);
        (agent, actions)
    }

    /// Updates one record from the state of its shim, if the node has one.
    fn adopt(
        &mut self,
        id: AssignmentId,
        observed_shim: Option<Found>,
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
        let is_shim_alive = observed_shim.as_ref().is_some_and(|shim| shim.alive) && !has_rebooted;
        let mut reports = Vec::new();
        match &observed_shim {
            Some(shim) => reports = catch_up(record, shim, is_shim_alive),
            // Without a trace of the shim, every task that the start instruction covered may have
            // started.
            None if record.order == Order::Start => record.started = record.len,
            None => {}
        }
        // The agent may have crashed between recording the kill and sending it.
        record.killed = false;
        match observed_shim {
            Some(shim) if is_shim_alive => repeat_orders(record, &shim, now_ms, effects),
            _ if has_rebooted => mark_lost(record, LostReason::Reboot, now_ms),
            Some(_) => mark_lost(record, LostReason::Shim, now_ms),
            None => match record.order {
                Order::Nothing => {}
                Order::Prepare if record.is_live() && record.stop.is_none() => {
                    effects.actions.push(Action::Prepare(id));
                }
                Order::Prepare => {}
                Order::Start => mark_lost(record, LostReason::Shim, now_ms),
            },
        }
        self.report(id, reports, effects);
        if has_rebooted {
            self.reaped(id, effects);
        }
    }
}

/// Records the shim's progress since the record was written, and returns the reports.
fn catch_up(record: &mut Record, shim: &Found, is_shim_alive: bool) -> Vec<ReportKind> {
    let mut reports = Vec::new();
    if !record.is_live() {
        // Every task is accounted for.
        return reports;
    }
    if shim.prepared {
        reports.extend(record.on_prepared());
    }
    if shim.start_given {
        record.order = Order::Start;
        reports.extend(record.on_cut(shim.len));
        if is_shim_alive {
            reports.extend(record.on_started(shim.started));
        } else {
            record.started = record.started.max(shim.started.min(record.len));
        }
        let first_position = 0;
        reports.extend(record.on_ended(first_position, &shim.endings));
    } else if record.order == Order::Start {
        // The agent crashed before it sent the start instruction: the shim's state proves that
        // nothing ran.
        record.order = Order::Prepare;
    }
    if let Some(cause) = shim.failed.filter(|_| record.stop.is_none()) {
        reports.extend(record.on_failed(cause));
    }
    reports
}

/// Repeats the instructions that a live shim may have missed.
fn repeat_orders(record: &mut Record, shim: &Found, now_ms: u64, effects: &mut Effects) {
    let id = record.id();
    if !record.is_live() {
        return;
    }
    match (record.order, record.stop) {
        // Without ranks there is no grace period: the kill is already due.
        (Order::Nothing | Order::Prepare, Some(_)) => {}
        (Order::Nothing | Order::Prepare, None) => {
            if !shim.prepared && shim.failed.is_none() {
                effects.actions.push(Action::Prepare(id));
            }
        }
        (Order::Start, Some(stop)) => {
            if now_ms < stop.kill_at_ms && record.signal_at_ms.is_none() {
                effects.actions.push(Action::SignalStop(id));
            }
        }
        (Order::Start, None) => {
            let startable_tasks = record.assignment.keep;
            if startable_tasks < record.len {
                effects.actions.push(Action::Cut { id, len: startable_tasks });
            }
        }
    }
}

/// Stops an assignment that has no live shim. Its tasks without a recorded exit are lost.
fn mark_lost(record: &mut Record, reason: LostReason, now_ms: u64) {
    if record.is_live() {
        record.stop_immediately(ExitCause::Lost(reason), now_ms);
    }
}
