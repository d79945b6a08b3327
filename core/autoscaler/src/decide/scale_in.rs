//! Scale-in: drains the machines that are idle or that the cloud will reclaim, and then deletes
//! them. In this file, *reclaim* means that the cloud takes a machine back.
//!
//! A machine's *results* are its outputs and logs. It saves them by an evacuation; what it could
//! not save is its `unsaved_data`.
//!
//! **Invariant:** a reachable machine is deleted only after it has saved its results, or after its
//! deletion has been postponed for the pool's `unsaved_data_timeout_ms`.

use super::{PoolMachine, PoolRound};
use std::collections::BTreeSet;
use yard_core::mutant;
use yard_core::notice::NoticeKind;
use yard_core::provision::{
    DrainPolicy, EvacuationResult, Machine, MachinePhase, Payer, RebootOrRemovalReason,
};
use yard_core::state::Node;

/// How long after a failed evacuation a machine is drained again. The wait ends early if the
/// machine's agent reports that the results are saved.
const EVACUATION_RETRY_DELAY_MS: u64 = 10 * 60_000;

impl<'a> PoolRound<'a> {
    /// Deletes the machines whose drain is complete, and cancels the drains of those that are
    /// needed again or could not save their results. An unreachable machine that may store results
    /// is handled by `repair_broken_machines` instead.
    pub(super) fn finish_drains(&mut self) {
        let settings = &self.pool.settings;
        for pool_machine in self
            .undecided_machines(|pool_machine| pool_machine.machine.phase == MachinePhase::Draining)
        {
            let Some(node) = pool_machine.node else { continue };
            let reason =
                pool_machine.machine.reason.clone().unwrap_or(RebootOrRemovalReason::Operator);
            let has_unsaved_results = current_evacuation(pool_machine)
                .is_some_and(|report| report.unsaved_data.is_some());
            let has_saved_results = node.is_idle()
                && current_evacuation(pool_machine).is_some()
                && !has_unsaved_results;
            if pool_machine.is_unreachable() {
                let is_expendable = has_saved_results
                    || pool_machine.has_never_run_jobs()
                    || node.cloud_reclaim_at_ms().is_some_and(|reclaim_at_ms| {
                        self.is_due_else_schedule_round(reclaim_at_ms)
                    })
                    || mutant!("drained_not_rebooted");
                if is_expendable && self.state.may_delete(pool_machine.machine) {
                    self.propose_deletion(pool_machine, reason, /* force */ false);
                }
            } else if self.should_cancel_drain(pool_machine, &reason) {
                self.cancel_drain(pool_machine);
            } else if self.state.may_delete(pool_machine.machine) {
                self.propose_deletion(pool_machine, reason, /* force */ false);
            } else if has_unsaved_results && mutant!("unevacuated_node_deleted") {
                self.propose_deletion(pool_machine, reason, /* force */ true);
            } else if has_unsaved_results
                && node.is_idle()
                && self.has_unsaved_data_timed_out(pool_machine)
            {
                self.propose_deletion(
                    pool_machine,
                    RebootOrRemovalReason::KeptTooLong,
                    /* force */ true,
                );
            } else if has_unsaved_results && node.cloud_reclaim_at_ms().is_none() {
                self.cancel_drain(pool_machine);
            } else if reason == RebootOrRemovalReason::Resized
                && settings.drain_policy != DrainPolicy::Wait
                && pool_machine.machine.last_drain_policy == Some(DrainPolicy::Wait)
            {
                // The operator has changed the pool's policy: drain again, without waiting for the
                // jobs.
                self.drain_or_delete(pool_machine, reason, settings.drain_policy);
            }
        }
    }

    /// Drains the machines that the cloud is about to reclaim. The cloud's notice sets a time at
    /// which the node stops accepting jobs. The drain starts one boot timeout before that time, in
    /// order to boot a replacement and to save the results. The drain waits for running jobs; only
    /// the notice stops them.
    pub(super) fn drain_before_reclaim(&mut self) {
        for pool_machine in self
            .undecided_machines(|pool_machine| pool_machine.machine.phase == MachinePhase::Joined)
        {
            let Some(notice_drain_at_ms) = pool_machine.node.and_then(reclaim_drain_at_ms) else {
                continue;
            };
            if !self.is_file_server(pool_machine)
                && self.is_due_else_schedule_round(
                    notice_drain_at_ms.saturating_sub(self.pool.settings.boot_timeout_ms),
                )
                && !self.awaits_evacuation_retry(pool_machine)
            {
                self.drain_or_delete(
                    pool_machine,
                    RebootOrRemovalReason::Reclaimed,
                    DrainPolicy::Wait,
                );
            }
        }
    }

    /// Drains the machines whose idle timeout has expired, down to the pool's minimum.
    pub(super) fn drain_idle_machines(&mut self) {
        // Without a provider, idle machines could not be deleted, and a drain would only stop them
        // from accepting jobs.
        if self.provider_connected_since_ms.is_none() || mutant!("idle_machine_kept") {
            return;
        }
        let mut idle_machines = self.removable_idle_machines();
        // Drain unhealthy machines first, then those at risk of a reclaim, then the longest idle.
        idle_machines.sort_by_key(|pool_machine| {
            let is_healthy = pool_machine.machine.unusable_since_ms.is_none();
            (
                is_healthy,
                !pool_machine.node.is_some_and(Node::is_at_risk),
                pool_machine.machine.idle_since_ms,
            )
        });
        for pool_machine in idle_machines {
            let machine = pool_machine.machine;
            let idle_timeout_ms =
                if self.is_out_of_budget(machine) { 0 } else { self.pool.settings.idle_timeout_ms };
            let idle_since_ms = machine.idle_since_ms.unwrap_or(0);
            // If the machine's drain was cancelled because of unsaved results, and it has run no
            // job since, its idle timeout has already expired.
            let was_undrained_for_unsaved_results =
                machine.unsaved_data.is_some() && idle_since_ms <= machine.phase_since_ms;
            let drain_at_ms = if was_undrained_for_unsaved_results {
                0
            } else {
                idle_since_ms.saturating_add(idle_timeout_ms)
            };
            if self.active_machine_count > self.min_machines
                && self.is_due_else_schedule_round(drain_at_ms)
                && !self.awaits_evacuation_retry(pool_machine)
            {
                self.drain_or_delete(pool_machine, RebootOrRemovalReason::Idle, DrainPolicy::Wait);
            }
        }
    }

    /// The idle machines that no job, other node or operator relies on, oldest first.
    pub(super) fn removable_idle_machines(&self) -> Vec<PoolMachine<'a>> {
        let starting_gang_orders = self.gang_orders_still_starting();
        // The surviving nodes of a gang that lost nodes are reserved for its next attempt.
        // `surviving_nodes` pairs each with a group index, and needs one for the spares. Only the
        // node ids are used here, so any index will do.
        let any_group_index = 0;
        let surviving_nodes = self
            .state
            .repairs
            .iter()
            .flat_map(|(_, repair)| repair.surviving_nodes(any_group_index));
        let reserved_nodes: BTreeSet<_> = surviving_nodes.map(|(node, _)| node).collect();
        self.undecided_machines(|pool_machine| {
            let machine = pool_machine.machine;
            // Keep a node that an operator drained or put into maintenance, because the operator is
            // working on it.
            let is_in_service =
                |node: &Node| node.drain.is_none() && !node.is_away_for_maintenance(self.now_ms);
            machine.phase == MachinePhase::Joined
                && machine.idle_since_ms.is_some()
                && !pool_machine.is_unreachable()
                && pool_machine.node.is_some_and(is_in_service)
                && machine.node.is_none_or(|node| !reserved_nodes.contains(&node))
                && !self.demand.needed_machines.contains(&pool_machine.id)
                && !starting_gang_orders.contains(&machine.order)
                && machine.gang_job.is_none_or(|job| !self.incomplete_gangs.contains(&job))
                && !self.is_file_server(pool_machine)
        })
    }

    /// Whether the pool, or every workspace that pays for a machine, has exhausted its budget.
    fn is_out_of_budget(&self, machine: &Machine) -> bool {
        let payers = machine.meter.as_ref().map_or(&[][..], |meter| &meter.payers);
        let is_exhausted = |payer: &Payer| {
            self.state.exhausted_budget(self.pool_id, Some(payer.workspace)).is_some()
        };
        self.is_pool_budget_exhausted || (!payers.is_empty() && payers.iter().all(is_exhausted))
    }

    /// Whether a machine could not save its results, and it is too early to try again. If so,
    /// another round is scheduled for the retry.
    pub(super) fn awaits_evacuation_retry(&mut self, pool_machine: PoolMachine<'_>) -> bool {
        pool_machine.machine.unsaved_data.is_some()
            && current_evacuation(pool_machine).is_none_or(|report| report.unsaved_data.is_some())
            && !self.is_due_else_schedule_round(
                pool_machine.machine.phase_since_ms + EVACUATION_RETRY_DELAY_MS,
            )
            && !self.has_unsaved_data_timed_out(pool_machine)
    }

    /// Whether a machine's deletion has been postponed for as long as the pool allows for unsaved
    /// results. The machine then gets one last evacuation before it is deleted. If the timeout is
    /// still running, another round is scheduled for its end.
    fn has_unsaved_data_timed_out(&mut self, pool_machine: PoolMachine<'_>) -> bool {
        let Some(postponed_since_ms) = pool_machine.machine.deletion_postponed_since_ms else {
            return false;
        };
        let Some(timeout_ms) = self.pool.settings.unsaved_data_timeout_ms else { return false };
        self.is_due_else_schedule_round(postponed_since_ms.saturating_add(timeout_ms))
    }

    /// Whether the reason for a drain no longer applies.
    fn should_cancel_drain(
        &self,
        pool_machine: PoolMachine<'_>,
        reason: &RebootOrRemovalReason,
    ) -> bool {
        let settings = &self.pool.settings;
        let is_needed_for_minimum = self.active_machine_count < self.min_machines
            && !self.is_drained_for_old_agent(pool_machine);
        let is_needed =
            is_needed_for_minimum || self.demand.machines_to_undrain.contains(&pool_machine.id);
        let has_reclaim_notice = pool_machine.node.and_then(reclaim_drain_at_ms).is_some();
        let may_stay = self.active_machine_count < settings.machines_max && !has_reclaim_notice;
        match reason {
            RebootOrRemovalReason::Idle => {
                is_needed && may_stay || self.is_file_server(pool_machine)
            }
            RebootOrRemovalReason::Resized => {
                may_stay && (is_needed || pool_machine.node.is_some_and(|node| !node.is_idle()))
            }
            // `may_stay` is true only if the cloud has withdrawn its notice.
            RebootOrRemovalReason::Reclaimed => may_stay,
            RebootOrRemovalReason::Operator
            | RebootOrRemovalReason::OrderIncomplete
            | RebootOrRemovalReason::CreateFailed(_)
            | RebootOrRemovalReason::NotJoined
            | RebootOrRemovalReason::SetupFailed
            | RebootOrRemovalReason::Unhealthy
            | RebootOrRemovalReason::Unreachable
            | RebootOrRemovalReason::Stopped
            | RebootOrRemovalReason::KeptTooLong => false,
        }
    }
}

/// The agent's evacuation report for the current drain.
fn current_evacuation(pool_machine: PoolMachine<'_>) -> Option<&EvacuationResult> {
    let report = pool_machine.node?.inventory.evacuation.as_ref()?;
    (report.number == pool_machine.machine.evacuation_number).then_some(report)
}

/// When a node stops accepting jobs because the cloud will or may reclaim it. `None` without such a
/// notice.
fn reclaim_drain_at_ms(node: &Node) -> Option<u64> {
    let notice = node.notice.as_ref()?;
    match notice.kind {
        // `Gone` announces a power-off or deletion. `Down` and `Freeze` announce only a restart or
        // a pause.
        NoticeKind::Gone | NoticeKind::AtRisk => notice.drain_at_ms,
        NoticeKind::Down | NoticeKind::Freeze => None,
    }
}
