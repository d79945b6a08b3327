//! Scale-in: idle machines, announced reclaims, and the steps from a drain to a deletion.
//!
//! **Invariant:** a reachable machine is deleted only after it has saved its results, or when the
//! operator's limit for keeping it has passed.

use super::{PoolMachine, Round};
use std::collections::BTreeSet;
use yard_core::mutant;
use yard_core::notice::NoticeKind;
use yard_core::provision::{Evacuation, Machine, MachinePhase, Payer, Reason, RunningJobs};
use yard_core::state::Node;

/// When a machine with unsaved results is drained again, unless its agent reports them saved.
const EVACUATION_RETRY_MS: u64 = 10 * 60_000;

impl Round<'_> {
    /// Deletes the draining machines that are done, and keeps those that are needed again.
    /// Unreachable machines that may hold results are left to the `repair` step.
    pub(super) fn finish_drains(&mut self) {
        let settings = &self.pool.settings;
        for entry in self.undecided(|entry| entry.machine.phase == MachinePhase::Draining) {
            let Some(node) = entry.node else { continue };
            let reason = entry.machine.reason.clone().unwrap_or(Reason::Operator);
            let is_unsaved =
                current_evacuation(entry).is_some_and(|report| report.unsaved.is_some());
            let is_saved = node.is_idle() && current_evacuation(entry).is_some() && !is_unsaved;
            if entry.is_unreachable() {
                let is_expendable = is_saved
                    || entry.is_unused()
                    || node.taken_ms().is_some_and(|at_ms| self.is_due(at_ms))
                    || mutant!("drained_not_rebooted");
                if is_expendable && self.state.may_delete(entry.machine) {
                    self.delete(entry, reason, false);
                }
            } else if self.is_wanted_again(entry, &reason) {
                self.keep(entry);
            } else if self.state.may_delete(entry.machine) {
                self.delete(entry, reason, false);
            } else if is_unsaved && mutant!("unsaved_deleted") {
                self.delete(entry, reason, true);
            } else if is_unsaved && node.is_idle() && self.is_kept_too_long(entry) {
                self.delete(entry, Reason::KeptTooLong, true);
            } else if is_unsaved && node.taken_ms().is_none() {
                self.keep(entry);
            } else if reason == Reason::Resized
                && settings.running != RunningJobs::Wait
                && entry.machine.running == Some(RunningJobs::Wait)
            {
                // The operator no longer wants to wait for the jobs.
                self.remove(entry, reason, settings.running);
            }
        }
    }

    /// Drains the machines that the cloud is about to reclaim, so that they are replaced and save
    /// their results in time. The notice itself stops their jobs.
    pub(super) fn drain_reclaimed(&mut self) {
        for entry in self.undecided(|entry| entry.machine.phase == MachinePhase::Joined) {
            let Some(at_ms) = entry.node.and_then(reclaim_ms) else { continue };
            if !self.is_file_server(entry)
                && self.is_due(at_ms.saturating_sub(self.pool.settings.boot_timeout_ms))
                && !self.waits_to_save(entry)
            {
                self.remove(entry, Reason::Reclaimed, RunningJobs::Wait);
            }
        }
    }

    /// Drains the machines that have been idle for the pool's idle time, down to its minimum.
    pub(super) fn drain_idle(&mut self) {
        // Without a provider they could not be deleted, and would only stop accepting jobs.
        if self.connected_ms.is_none() || mutant!("idle_kept") {
            return;
        }
        let starting_orders = self.starting_gang_orders();
        let repair_nodes = self.state.repairs.iter().flat_map(|(_, repair)| repair.nodes(0));
        let reserved: BTreeSet<_> = repair_nodes.map(|(node, _)| node).collect();
        let mut idle = self.undecided(|entry| {
            let machine = entry.machine;
            // An operator who drained a node or put it into maintenance is working on it.
            let is_in_service = |node: &Node| node.drain.is_none() && !node.is_away(self.now_ms);
            machine.phase == MachinePhase::Joined
                && machine.idle_since_ms.is_some()
                && !entry.is_unreachable()
                && entry.node.is_some_and(is_in_service)
                && machine.node.is_none_or(|node| !reserved.contains(&node))
                && !self.demand.needed.contains(&entry.id)
                && !starting_orders.contains(&machine.order)
                && machine.gang.is_none_or(|job| !self.incomplete_gangs.contains(&job))
                && !self.is_file_server(entry)
        });
        idle.sort_by_key(|entry| {
            let is_healthy = entry.machine.unhealthy_since_ms.is_none();
            (is_healthy, !entry.node.is_some_and(Node::is_at_risk), entry.machine.idle_since_ms)
        });
        for entry in idle {
            let machine = entry.machine;
            let idle_ms = if self.is_unfunded(machine) { 0 } else { self.pool.settings.idle_ms };
            let since_ms = machine.idle_since_ms.unwrap_or(0);
            // A machine that was kept only for its results has already waited for the idle time.
            let was_kept = machine.unsaved.is_some() && since_ms <= machine.phase_ms;
            let due_ms = if was_kept { 0 } else { since_ms.saturating_add(idle_ms) };
            if self.size > self.min && self.is_due(due_ms) && !self.waits_to_save(entry) {
                self.remove(entry, Reason::Idle, RunningJobs::Wait);
            }
        }
    }

    /// Whether the pool, or every workspace that pays for a machine, has exhausted its budget.
    fn is_unfunded(&self, machine: &Machine) -> bool {
        let payers = machine.meter.as_ref().map_or(&[][..], |meter| &meter.payers);
        let is_exhausted =
            |payer: &Payer| self.state.exhausted_budget(self.id, Some(payer.workspace)).is_some();
        self.is_over_budget || (!payers.is_empty() && payers.iter().all(is_exhausted))
    }

    /// Whether a machine could not save its results, and it is too early to try again.
    pub(super) fn waits_to_save(&mut self, entry: PoolMachine<'_>) -> bool {
        entry.machine.unsaved.is_some()
            && current_evacuation(entry).is_none_or(|report| report.unsaved.is_some())
            && !self.is_due(entry.machine.phase_ms + EVACUATION_RETRY_MS)
            && !self.is_kept_too_long(entry)
    }

    /// Whether the pool's limit for keeping a machine with unsaved results has passed. The machine
    /// then gets one more try.
    fn is_kept_too_long(&mut self, entry: PoolMachine<'_>) -> bool {
        let limit = entry.machine.kept_since_ms.zip(self.pool.settings.keep_ms_max);
        limit.is_some_and(|(since_ms, for_ms)| self.is_due(since_ms.saturating_add(for_ms)))
    }

    /// Whether the reason for a drain no longer holds.
    fn is_wanted_again(&self, entry: PoolMachine<'_>, reason: &Reason) -> bool {
        let settings = &self.pool.settings;
        let is_needed = self.size < self.min || self.demand.keep.contains(&entry.id);
        let is_reclaimed = entry.node.and_then(reclaim_ms).is_some();
        let may_stay = self.size < settings.max && !is_reclaimed;
        match reason {
            Reason::Idle => is_needed && may_stay || self.is_file_server(entry),
            Reason::Resized => {
                may_stay && (is_needed || entry.node.is_some_and(|node| !node.is_idle()))
            }
            // The cloud has withdrawn its notice.
            Reason::Reclaimed => may_stay,
            Reason::Operator
            | Reason::OrderIncomplete
            | Reason::CreateFailed(_)
            | Reason::NotJoined
            | Reason::SetupFailed
            | Reason::Unhealthy
            | Reason::Unreachable
            | Reason::Stopped
            | Reason::KeptTooLong => false,
        }
    }
}

/// The agent's evacuation report for the current drain.
fn current_evacuation(entry: PoolMachine<'_>) -> Option<&Evacuation> {
    let report = entry.node?.facts.evacuation.as_ref()?;
    (report.drain == entry.machine.drains).then_some(report)
}

/// From when a node accepts no jobs because the cloud will or may reclaim it.
fn reclaim_ms(node: &Node) -> Option<u64> {
    let notice = node.notice.as_ref()?;
    match notice.kind {
        NoticeKind::Gone | NoticeKind::AtRisk => notice.drain_ms,
        NoticeKind::Down | NoticeKind::Freeze => None,
    }
}
