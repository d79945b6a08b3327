//! Counts the failed orders of gangs, and pauses the orders for a gang that keeps failing.
//!
//! A gang's healthy machines are paid for while they wait for the rest, and are *released* (drained
//! or deleted) if the rest never arrive. The pool's own circuit breaker cannot limit that cost:
//! healthy machines close the breaker, and opening it would stop smaller jobs too.
//!
//! The records are kept in the pool's `waste`, which tracks spending that produced no work.

use super::failures::exponential_backoff_ms;
use crate::apply::Context;
use crate::command::Object;
use crate::limits::{BREAKER_PAUSE_MS, BREAKER_PAUSE_MS_MAX, EARLY_LOSSES_MAX, FAILED_GANGS_MAX};
use crate::mutant;
use crate::provision::{
    GangFailures, Machine, OrderId, ProviderFailureKind, ProvisioningSettings,
    RebootOrRemovalReason,
};
use crate::state::State;
use yard_common::id::{JobId, MachineId, PoolId};

impl State {
    /// Updates a gang's record before one of its machines is drained or deleted: counts a release
    /// if the order is incomplete, and otherwise a failure if the removal is involuntary. Does
    /// nothing unless the gang was waiting for the machine, and the machine has never run a job.
    pub(super) fn record_gang_machine_removal(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
    ) {
        let machine = &self.machines[id];
        let Some(job) = self.waiting_gang_job(machine).filter(|_| machine.has_never_run_jobs())
        else {
            return;
        };
        if *reason == RebootOrRemovalReason::OrderIncomplete {
            self.count_gang_release(context, id, job);
        } else if reason.is_involuntary() {
            self.record_failed_gang_machine(id, job, reason);
        }
    }

    /// Whether a gang waits for `machine`, and another of that gang's machines has become ready. If
    /// so, the pool's settings work, and a failure of `machine` to become ready is its own fault.
    pub(super) fn has_ready_peers(&self, machine: &Machine) -> bool {
        let Some(job) = self.waiting_gang_job(machine) else { return false };
        self.machines_of(machine.pool).any(|(_, peer)| {
            peer.gang_job == Some(job) && peer.is_active() && peer.ready_at_ms.is_some()
        })
    }

    /// Resumes the gangs that were paused for exceeding the cloud's quota, since deleting the
    /// machine `id` frees quota. Does nothing unless that machine has passed its probation. A pause
    /// that is cut short does not count toward a gang's maximum number of pauses.
    pub(super) fn resume_gangs_paused_by_quota(&mut self, context: &Context, id: MachineId) {
        if self.machines[id].meter.as_ref().is_none_or(|meter| !meter.has_passed_probation) {
            return;
        }
        let gangs =
            self.pool_of_machine_mut(id).waste.iter_mut().flat_map(|waste| &mut waste.failed_gangs);
        for gang in gangs
            .filter(|gang| provider_failure_kind(&gang.reason) == Some(ProviderFailureKind::Quota))
        {
            if gang.is_paused(context.now_ms) {
                gang.pause_count = gang.pause_count.saturating_sub(1);
                gang.paused_until_ms = context.now_ms;
            }
        }
    }

    /// Drops the records of jobs that have finished.
    pub(super) fn forget_finished_gangs(&mut self, pool: PoolId) {
        let jobs = &self.jobs;
        let is_unfinished =
            |gang: &GangFailures| jobs.get(gang.job).is_some_and(|job| !job.state.is_terminal());
        if !self.managed_pools[pool].failed_gangs().iter().all(is_unfinished)
            && let Some(waste) = &mut self.managed_pools[pool].waste
        {
            waste.failed_gangs.retain(is_unfinished);
        }
    }

    /// Records the failure of one of a gang's machines, and creates the gang's record if necessary.
    fn record_failed_gang_machine(
        &mut self,
        id: MachineId,
        job: JobId,
        reason: &RebootOrRemovalReason,
    ) {
        let Some(waste) = &mut self.pool_of_machine_mut(id).waste else { return };
        let gang_index =
            waste.failed_gangs.iter().position(|gang| gang.job == job).unwrap_or_else(|| {
                if waste.failed_gangs.len() >= FAILED_GANGS_MAX {
                    waste.failed_gangs.remove(0);
                }
                waste.failed_gangs.push(GangFailures {
                    job,
                    reason: reason.clone(),
                    failed_machine_count: 0,
                    machine_release_count: 0,
                    newest_order_at_last_release: None,
                    cost_micros: 0,
                    pause_count: 0,
                    paused_until_ms: 0,
                });
                waste.failed_gangs.len() - 1
            });
        let gang = &mut waste.failed_gangs[gang_index];
        gang.reason = reason.clone();
        let was_vm_created = provider_failure_kind(reason).is_none();
        if was_vm_created {
            gang.failed_machine_count = gang.failed_machine_count.saturating_add(1);
        }
    }

    /// Counts one release of a gang's healthy machines, which happens when the rest of their order
    /// fails. Pauses the gang's orders after too many releases.
    fn count_gang_release(&mut self, context: &mut Context, id: MachineId, job: JobId) {
        let machine = self.machines[id].clone();
        // An order's id is that of its first machine, so no existing order has a higher id.
        let order_id_max = OrderId(MachineId(self.last_machine_id));
        let pool = self.pool_of_machine_mut(id);
        let mut gangs = pool.waste.iter_mut().flat_map(|waste| &mut waste.failed_gangs);
        let Some(gang) = gangs.find(|gang| gang.job == job) else { return };
        let failure_kind = provider_failure_kind(&gang.reason);
        // Do not count a machine that never joined, if the gang's last failure was a provider
        // error. A cloud that lacks capacity may fail all VMs of an order one by one, but that
        // costs nothing, and users may wait for capacity for days. Quota errors are not exempt: a
        // gang that exceeds the quota fails on every order.
        let is_exempt = failure_kind.is_some_and(|kind| kind != ProviderFailureKind::Quota)
            && machine.node.is_none();
        // This function is called for each released machine, but the release must count only once.
        // So the first call marks all existing orders as counted.
        let is_already_counted = gang
            .newest_order_at_last_release
            .is_some_and(|counted_order| machine.order <= counted_order);
        if is_exempt || is_already_counted || mutant!("waste_ignored") {
            return;
        }
        gang.newest_order_at_last_release = Some(order_id_max);
        gang.machine_release_count = gang.machine_release_count.saturating_add(1);
        if gang.machine_release_count <= immediate_retries_max(&pool.settings, failure_kind) {
            return;
        }
        gang.paused_until_ms = context.now_plus_ms(exponential_backoff_ms(
            BREAKER_PAUSE_MS,
            gang.pause_count,
            BREAKER_PAUSE_MS_MAX,
        ));
        gang.pause_count = gang.pause_count.saturating_add(1);
        let retry_at_ms = gang.paused_until_ms;
        if failure_kind.is_none() {
            pool.avoid_offering(&machine.offering, retry_at_ms);
        }
        context.emit_changed(Object::Pool(machine.pool));
    }
}

/// The kind of the provider's failure, if the VM could not be created.
fn provider_failure_kind(reason: &RebootOrRemovalReason) -> Option<ProviderFailureKind> {
    if let RebootOrRemovalReason::CreateFailed(error) = reason { Some(error.kind) } else { None }
}

/// How many times a gang's machines are ordered again without a pause. After a provider's error,
/// the failed offering is in back-off, so these retries try the pool's other offerings. Any other
/// failure allows no immediate retry. The result is capped at the number of early losses that open
/// the pool's circuit breaker.
fn immediate_retries_max(
    settings: &ProvisioningSettings,
    failure_kind: Option<ProviderFailureKind>,
) -> u32 {
    let alternative_count = match failure_kind {
        None => 0,
        // A quota applies to all zones, so count only the other shapes and capacity types.
        Some(ProviderFailureKind::Quota) => {
            settings.offerings().count() / settings.zones.len().max(1) - 1
        }
        Some(
            ProviderFailureKind::Capacity
            | ProviderFailureKind::Invalid
            | ProviderFailureKind::Throttled
            | ProviderFailureKind::Transient,
        ) => settings.offerings().count(),
    };
    u32::try_from(alternative_count).unwrap_or(u32::MAX).min(EARLY_LOSSES_MAX)
}
