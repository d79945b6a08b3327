//! Counts the failed orders of gangs, and pauses the orders for a gang that keeps failing.
//!
//! A gang's healthy machines are paid for while they wait for the rest. The pool's own circuit
//! breaker cannot limit that: healthy machines close it, and it would stop smaller jobs too.

use super::failures::doubled;
use crate::apply::Context;
use crate::command::Object;
use crate::limits::{BREAKER_MS, BREAKER_MS_MAX, EARLY_LOSSES_MAX, FAILED_GANGS_MAX};
use crate::mutant;
use crate::provision::{ErrorKind, GangFailures, Machine, OrderId, Provisioning, Reason};
use crate::state::State;
use yard_common::id::{JobId, MachineId, PoolId};

impl State {
    /// Records the failure of a machine that is about to be drained or deleted, if a gang was
    /// waiting for it.
    pub(super) fn note_gang_failure(
        &mut self,
        context: &mut Context,
        id: MachineId,
        reason: &Reason,
    ) {
        let machine = &self.machines[id];
        let Some(job) = self.waiting_gang(machine).filter(|_| machine.is_unused()) else { return };
        if *reason == Reason::OrderIncomplete {
            self.note_release(context, id, job);
        } else if reason.is_failure() {
            self.note_failed_member(id, job, reason);
        }
    }

    /// Whether a gang that waits for a machine has other machines that are ready. Then the fault is
    /// that of the one VM, and not of the pool's settings.
    pub(super) fn has_ready_peers(&self, machine: &Machine) -> bool {
        let Some(job) = self.waiting_gang(machine) else { return false };
        self.machines_of(machine.pool).any(|(_, peer)| {
            peer.gang == Some(job) && peer.counts_toward_min() && peer.ready_ms.is_some()
        })
    }

    /// Ends the pause of gangs that hit the cloud's quota, if a deleted machine had done work: they
    /// may fit now. This extra try does not count toward the gang's limit of pauses.
    pub(super) fn note_freed_quota(&mut self, context: &Context, id: MachineId) {
        if self.machines[id].meter.as_ref().is_none_or(|meter| !meter.has_worked) {
            return;
        }
        let gangs = self.pool_of(id).waste.iter_mut().flat_map(|waste| &mut waste.gangs);
        for gang in gangs.filter(|gang| error_kind(&gang.reason) == Some(ErrorKind::Quota)) {
            if gang.is_paused(context.now_ms) {
                gang.pauses = gang.pauses.saturating_sub(1);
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
            waste.gangs.retain(is_unfinished);
        }
    }

    fn note_failed_member(&mut self, id: MachineId, job: JobId, reason: &Reason) {
        let Some(waste) = &mut self.pool_of(id).waste else { return };
        let position = waste.gangs.iter().position(|gang| gang.job == job).unwrap_or_else(|| {
            if waste.gangs.len() >= FAILED_GANGS_MAX {
                waste.gangs.remove(0);
            }
            waste.gangs.push(GangFailures {
                job,
                reason: reason.clone(),
                failed_machines: 0,
                releases: 0,
                counted: None,
                cost_micros: 0,
                pauses: 0,
                paused_until_ms: 0,
            });
            waste.gangs.len() - 1
        });
        let gang = &mut waste.gangs[position];
        gang.reason = reason.clone();
        if error_kind(reason).is_none() {
            gang.failed_machines = gang.failed_machines.saturating_add(1);
        }
    }

    /// Counts the release of a gang's incomplete order, and pauses its orders after too many.
    fn note_release(&mut self, context: &mut Context, id: MachineId, job: JobId) {
        let machine = self.machines[id].clone();
        let newest = OrderId(MachineId(self.machine_last));
        let pool = self.pool_of(id);
        let mut gangs = pool.waste.iter_mut().flat_map(|waste| &mut waste.gangs);
        let Some(gang) = gangs.find(|gang| gang.job == job) else { return };
        let error = error_kind(&gang.reason);
        // A cloud without capacity may fail all VMs of an order, one by one. That costs nothing,
        // and users wait for capacity for days.
        let was_free = error.is_some_and(|kind| kind != ErrorKind::Quota) && machine.node.is_none();
        let is_counted = gang.counted.is_some_and(|counted| machine.order <= counted);
        if was_free || is_counted || mutant!("waste_ignored") {
            return;
        }
        gang.counted = Some(newest);
        gang.releases = gang.releases.saturating_add(1);
        if gang.releases <= immediate_retries(&pool.settings, error) {
            return;
        }
        gang.paused_until_ms = context.in_ms(doubled(BREAKER_MS, gang.pauses, BREAKER_MS_MAX));
        gang.pauses = gang.pauses.saturating_add(1);
        let retry_ms = gang.paused_until_ms;
        if error.is_none() {
            pool.avoid(&machine.offering, retry_ms);
        }
        context.changed(Object::Pool(machine.pool));
    }
}

/// The class of the provider's error, if the VM could not be created.
fn error_kind(reason: &Reason) -> Option<ErrorKind> {
    if let Reason::CreateFailed(error) = reason { Some(error.kind) } else { None }
}

/// How often a gang is ordered again without a pause. After a provider's error, the back-off of
/// the offering leads to the pool's other choices first.
fn immediate_retries(settings: &Provisioning, error: Option<ErrorKind>) -> u32 {
    let choices = match error {
        None => 0,
        // A quota applies to all zones.
        Some(ErrorKind::Quota) => settings.offerings().count() / settings.zones.len().max(1) - 1,
        Some(
            ErrorKind::Capacity | ErrorKind::Invalid | ErrorKind::Throttled | ErrorKind::Transient,
        ) => settings.offerings().count(),
    };
    u32::try_from(choices).unwrap_or(u32::MAX).min(EARLY_LOSSES_MAX)
}
