//! Scale-in: idle machines, announced reclaims, and the steps from a drain to a deletion.
//!
//! **Invariant:** a reachable machine is deleted only after it has saved its results, or when the
//! operator's limit for keeping it has passed.

use super::{Member, Round};
use std::collections::BTreeSet;
use yard_core::mutant;
use yard_core::notice::NoticeKind;
use yard_core::provision::{Evacuation, Machine, MachinePhase, Payer, Reason, RunningJobs};
use yard_core::state::Node;

/// When a machine with unsaved results is drained again, unless its agent reports them saved.
const EVACUATION_RETRY_MS: u64 = 10 * 60_000;

impl Round<'_> {
    /// Deletes the draining machines that are done, and keeps those that are needed again. Those
    /// that are unreachable and may hold results are left to the repair.
    pub(super) fn finish_drains(&mut self) {
        let settings = &self.pool.settings;
        for member in self.undecided(|it| it.machine.phase == MachinePhase::Draining) {
            let Some(node) = member.node else { continue };
            let reason = member.machine.reason.clone().unwrap_or(Reason::Operator);
            let is_unsaved = answer(member).is_some_and(|answer| answer.unsaved.is_some());
            let is_saved = node.is_idle() && answer(member).is_some() && !is_unsaved;
            if member.is_unreachable() {
                let is_expendable = is_saved
                    || member.is_unused()
                    || node.taken_ms().is_some_and(|at_ms| self.is_due(at_ms))
                    || mutant!("drained_not_rebooted");
                if is_expendable && self.state.may_delete(member.machine) {
                    self.delete(member, reason, false);
                }
            } else if self.is_wanted_again(member, &reason) {
                self.keep(member);
            } else if self.state.may_delete(member.machine) {
                self.delete(member, reason, false);
            } else if is_unsaved && mutant!("unsaved_deleted") {
                self.delete(member, reason, true);
            } else if is_unsaved && node.is_idle() && self.is_kept_too_long(member) {
                self.delete(member, Reason::KeptTooLong, true);
            } else if is_unsaved && node.taken_ms().is_none() {
                self.keep(member);
            } else if reason == Reason::Resized
                && settings.running != RunningJobs::Wait
                && member.machine.running == Some(RunningJobs::Wait)
            {
                // The operator no longer wants to wait for the jobs.
                self.remove(member, reason, settings.running);
            }
        }
    }

    /// Drains the machines that the cloud is about to reclaim, so that they are replaced and save
    /// their results in time. The notice itself stops their jobs.
    pub(super) fn drain_reclaimed(&mut self) {
        for member in self.undecided(|it| it.machine.phase == MachinePhase::Joined) {
            let Some(at_ms) = member.node.and_then(reclaim_ms) else { continue };
            if !self.is_file_server(member)
                && self.is_due(at_ms.saturating_sub(self.pool.settings.boot_timeout_ms))
                && !self.waits_to_save(member)
            {
                self.remove(member, Reason::Reclaimed, RunningJobs::Wait);
            }
        }
    }

    /// Drains the machines that have been idle for the pool's idle time, down to its minimum.
    pub(super) fn drain_idle(&mut self) {
        // Without a provider they could not be deleted, and would only stop accepting jobs.
        if self.connected_ms.is_none() || mutant!("idle_kept") {
            return;
        }
        let incomplete = self.starting_gang_orders();
        let repaired = self.state.repairs.iter().flat_map(|(_, repair)| repair.nodes(0));
        let reserved: BTreeSet<_> = repaired.map(|(node, _)| node).collect();
        let mut idle = self.undecided(|member| {
            let machine = member.machine;
            // An operator who drained a node or put it into maintenance is working on it.
            let is_left_alone = |node: &Node| node.drain.is_none() && !node.is_away(self.now_ms);
            machine.phase == MachinePhase::Joined
                && machine.idle_since_ms.is_some()
                && !member.is_unreachable()
                && member.node.is_some_and(is_left_alone)
                && machine.node.is_none_or(|node| !reserved.contains(&node))
                && !self.demand.needed.contains(&member.id)
                && !incomplete.contains(&machine.order)
                && machine.gang.is_none_or(|job| !self.incomplete_gangs.contains(&job))
                && !self.is_file_server(member)
        });
        idle.sort_by_key(|member| {
            let is_healthy = member.machine.unhealthy_since_ms.is_none();
            (is_healthy, !member.node.is_some_and(Node::is_at_risk), member.machine.idle_since_ms)
        });
        for member in idle {
            let machine = member.machine;
            let idle_ms = if self.is_unfunded(machine) { 0 } else { self.pool.settings.idle_ms };
            let since_ms = machine.idle_since_ms.unwrap_or(0);
            // A machine that was kept only for its results has served its idle time.
            let was_kept = machine.unsaved.is_some() && since_ms <= machine.phase_ms;
            let due_ms = if was_kept { 0 } else { since_ms.saturating_add(idle_ms) };
            if self.size > self.min && self.is_due(due_ms) && !self.waits_to_save(member) {
                self.remove(member, Reason::Idle, RunningJobs::Wait);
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
    pub(super) fn waits_to_save(&mut self, member: Member<'_>) -> bool {
        member.machine.unsaved.is_some()
            && answer(member).is_none_or(|answer| answer.unsaved.is_some())
            && !self.is_due(member.machine.phase_ms + EVACUATION_RETRY_MS)
            && !self.is_kept_too_long(member)
    }

    /// Whether the pool's limit for keeping a machine with unsaved results has passed. The machine
    /// then gets one more try.
    fn is_kept_too_long(&mut self, member: Member<'_>) -> bool {
        let limit = member.machine.kept_since_ms.zip(self.pool.settings.keep_ms_max);
        limit.is_some_and(|(since_ms, for_ms)| self.is_due(since_ms.saturating_add(for_ms)))
    }

    /// Whether the reason for a drain no longer holds.
    fn is_wanted_again(&self, member: Member<'_>, reason: &Reason) -> bool {
        let settings = &self.pool.settings;
        let is_needed = self.size < self.min || self.demand.keep.contains(&member.id);
        let is_reclaimed = member.node.and_then(reclaim_ms).is_some();
        let may_stay = self.size < settings.max && !is_reclaimed;
        match reason {
            Reason::Idle => is_needed && may_stay || self.is_file_server(member),
            Reason::Resized => {
                may_stay && (is_needed || member.node.is_some_and(|node| !node.is_idle()))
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

/// The agent's answer to the current drain.
fn answer(member: Member<'_>) -> Option<&Evacuation> {
    let answer = member.node?.facts.evacuation.as_ref()?;
    (answer.drain == member.machine.drains).then_some(answer)
}

/// From when on a node accepts no jobs because the cloud will or may reclaim it.
fn reclaim_ms(node: &Node) -> Option<u64> {
    let notice = node.notice.as_ref()?;
    match notice.kind {
        NoticeKind::Gone | NoticeKind::AtRisk => notice.drain_ms,
        NoticeKind::Down | NoticeKind::Freeze => None,
    }
}
