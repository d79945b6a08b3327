//! A pool's record of failures: recent errors, back-offs of offerings, and the circuit breaker.

use crate::apply::Context;
use crate::feature;
use crate::limits::{
    BREAKER_FAILURES, BREAKER_MS, BREAKER_MS_MAX, OFFERING_BACKOFF_MS, OFFERING_BACKOFF_MS_MAX,
    POOL_ERRORS_MAX, POOL_REPAIR_MS, POOL_REPAIRS_MAX,
};
use crate::provision::{
    Backoff, ErrorKind, ManagedPool, Offering, OrderId, PoolError, ProviderError, Reason,
    WasteCause,
};
use crate::state::State;
use yard_common::id::MachineId;

/// The number of machines whose boot logs are kept per offering and kind of error.
const BOOT_LOGS_PER_ERROR: usize = 3;

impl State {
    /// Adds to the errors of a machine's pool, unless the reason is a decision of the cluster.
    pub(super) fn note_error(&mut self, context: &Context, id: MachineId, reason: &Reason) {
        if reason.is_failure() || matches!(reason, Reason::OrderIncomplete | Reason::KeptTooLong) {
            let machine = &self.machines[id];
            // The reboot, the drain and the deletion of a machine all report the same error.
            let is_repeat =
                machine.reason.as_ref() == Some(reason) && self.feature_level >= feature::BUDGETS;
            let error = PoolError {
                wall_ms: context.wall_ms,
                machine: machine.name.clone(),
                offering: machine.offering.clone(),
                reason: reason.clone(),
                boot_log: None,
                count: u32::from(!is_repeat),
            };
            self.pool_of(id).add_error(error);
        }
    }

    /// Updates a pool's back-offs and circuit breaker for a machine that is about to be deleted.
    pub(super) fn note_failed_machine(
        &mut self,
        context: &Context,
        id: MachineId,
        reason: &Reason,
    ) {
        let machine = &self.machines[id];
        let now_ms = context.now_ms;
        let Reason::CreateFailed(error) = reason else {
            // A machine that worked until it was switched off says nothing about the next one.
            let was_switched_off = *reason == Reason::Stopped && machine.ready_ms.is_some();
            let is_one_bad_vm = self.feature_level >= feature::BUDGETS
                && machine.ready_ms.is_none()
                && self.has_ready_peers(machine);
            if reason.is_fault() && !was_switched_off && !is_one_bad_vm {
                self.pool_of(id).count_failure(reason, now_ms);
            }
            return;
        };
        let offering = machine.offering.clone();
        let order = machine.order;
        let is_initial = machine.is_initial;
        let newest = OrderId(MachineId(self.machine_last));
        let pool = self.pool_of(id);
        pool.initial = (pool.initial + u32::from(is_initial)).min(pool.settings.max);
        let is_affected = |other: &Offering| match error.kind {
            ErrorKind::Quota => {
                other.shape == offering.shape && other.fallback == offering.fallback
            }
            ErrorKind::Capacity
            | ErrorKind::Invalid
            | ErrorKind::Throttled
            | ErrorKind::Transient => *other == offering,
        };
        let mut is_new_failure = false;
        for offering in pool.settings.offerings().filter(is_affected).collect::<Vec<_>>() {
            if pool.is_after_backoff(&offering, order) {
                pool.back_off(offering, error, newest, now_ms);
                is_new_failure = true;
            }
        }
        if is_new_failure && !matches!(error.kind, ErrorKind::Capacity | ErrorKind::Quota) {
            pool.count_failure(reason, now_ms);
        }
    }

    /// Ends the back-off of a joined machine's offering, if the machine was ordered after it began.
    pub(super) fn note_available(&mut self, id: MachineId) {
        let machine = &self.machines[id];
        let is_over = |backoff: &Backoff| {
            backoff.offering == machine.offering && backoff.order < machine.order
        };
        if let Some(index) = self.managed_pools[machine.pool].backoffs.iter().position(is_over) {
            self.pool_of(id).backoffs.remove(index);
        }
    }
}

impl ManagedPool {
    /// Appends an error. Repeats replace the oldest of their kind, so other errors stay.
    fn add_error(&mut self, mut new: PoolError) {
        let is_alike = |old: &PoolError| {
            old.offering == new.offering
                && match (&old.reason, &new.reason) {
                    (Reason::CreateFailed(old), Reason::CreateFailed(new)) => old.kind == new.kind,
                    (old, new) => old == new,
                }
        };
        let alike: Vec<usize> =
            (0..self.errors.len()).filter(|index| is_alike(&self.errors[*index])).collect();
        let kept = if new.reason.is_fault() { BOOT_LOGS_PER_ERROR } else { 1 };
        if let Some(&index) = alike.iter().find(|index| self.errors[**index].machine == new.machine)
        {
            let old = self.errors.remove(index);
            new.count = old.count;
            new.boot_log = old.boot_log;
        } else if alike.len() >= kept {
            new.count = self.errors.remove(alike[0]).count.saturating_add(new.count);
        } else if self.errors.len() >= POOL_ERRORS_MAX {
            self.errors.remove(0);
        }
        new.count = new.count.max(1);
        self.errors.push(new);
    }

    /// Whether an order was placed after the last back-off of an offering began.
    fn is_after_backoff(&self, offering: &Offering, order: OrderId) -> bool {
        !self.backoffs.iter().any(|backoff| backoff.offering == *offering && backoff.order >= order)
    }

    fn back_off(&mut self, offering: Offering, error: &ProviderError, order: OrderId, now_ms: u64) {
        let old = self.backoffs.extract_if(.., |backoff| backoff.offering == offering).next();
        // A shortage long ago says nothing about this one.
        let recent = old.filter(|old| now_ms < old.until_ms + OFFERING_BACKOFF_MS_MAX);
        let previous_failures = recent.map_or(0, |old| old.failures);
        // The fallback is reached only if all back-offs overlap, and a cloud takes minutes to fail.
        let head_start = if self.settings.fallback == offering.fallback { 0 } else { 4 };
        let until_ms = now_ms
            + doubled(
                OFFERING_BACKOFF_MS,
                previous_failures.saturating_add(head_start),
                OFFERING_BACKOFF_MS_MAX,
            );
        let index = self.backoffs.partition_point(|backoff| backoff.offering < offering);
        let error = error.clone();
        let failures = previous_failures.saturating_add(1);
        self.backoffs.insert(index, Backoff { offering, error, failures, until_ms, order });
    }

    /// Counts a failure, and opens the circuit breaker after enough of them. Machines that fail
    /// while it is open were ordered earlier, and do not extend the pause.
    fn count_failure(&mut self, reason: &Reason, now_ms: u64) {
        if self.paused_until_ms > now_ms {
            return;
        }
        self.failures = self.failures.saturating_add(1);
        let Some(trips) = self.failures.checked_sub(BREAKER_FAILURES) else { return };
        self.paused_until_ms = now_ms + doubled(BREAKER_MS, trips, BREAKER_MS_MAX);
        if let Some(waste) = &mut self.waste {
            // A call that fails costs nothing, so the pool may keep trying.
            let was_paid = !matches!(reason, Reason::CreateFailed(_));
            waste.pauses = waste.pauses.saturating_add(was_paid.into());
            waste.alarm = Some(WasteCause::Failures(reason.clone()));
            waste.active_ms = now_ms;
        }
    }

    /// Resets the count of consecutive failures, since a new machine is ready. If the circuit
    /// breaker is open for another cause, it stays open.
    pub(super) fn reset_failures(&mut self) {
        self.failures = 0;
        if let Some(waste) = &mut self.waste {
            waste.alarm.take_if(|cause| matches!(cause, WasteCause::Failures(_)));
        }
        if !self.is_failing() {
            self.paused_until_ms = 0;
        }
    }

    pub(super) fn note_repair(&mut self, now_ms: u64) {
        self.repairs_ms.retain(|at_ms| now_ms < at_ms + POOL_REPAIR_MS);
        if self.repairs_ms.len() >= POOL_REPAIRS_MAX {
            self.repairs_ms.remove(0);
        }
        self.repairs_ms.push(now_ms);
    }
}

/// Exponential back-off: `first_ms` doubled `times` times, at most `max_ms`.
pub(super) fn doubled(first_ms: u64, times: u32, max_ms: u64) -> u64 {
    (first_ms << times.min(16)).min(max_ms)
}
