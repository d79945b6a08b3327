//! A pool's record of failures: recent errors, back-offs of offerings, and the circuit breaker.
//!
//! A pool may have a **fallback** capacity type, such as on-demand VMs if spot VMs are unavailable.
//! Its other offerings are the **primary** ones.

use crate::apply::Context;
use crate::feature;
use crate::limits::{
    BREAKER_PAUSE_MS, BREAKER_PAUSE_MS_MAX, FAILURES_TO_OPEN_BREAKER, OFFERING_BACKOFF_MS,
    OFFERING_BACKOFF_MS_MAX, POOL_ERRORS_MAX, POOL_REPAIR_RETENTION_MS, POOL_REPAIRS_MAX,
};
use crate::provision::{
    BreakerTripCause, ManagedPool, Offering, OfferingBackoff, OrderId, PoolError, ProviderError,
    ProviderFailureKind, RebootOrRemovalReason,
};
use crate::state::State;
use yard_common::id::MachineId;

/// The most entries in a pool's error list for similar machine faults, each with its own boot log.
/// Two errors are *similar* if they have the same offering and the same kind of reason.
const SIMILAR_MACHINE_FAULTS_MAX: usize = 3;
/// Extra doublings of a primary offering's back-off, if the pool has a fallback capacity type. The
/// fallback is used only while all primary offerings are in back-off together, and a cloud may take
/// minutes to reject each of them.
const PRIMARY_EXTRA_DOUBLINGS: u32 = 4;
/// The maximum number of doublings of any back-off, so that the shift cannot overflow.
const DOUBLINGS_MAX: u32 = 16;

impl State {
    /// Records `reason` as an error of the machine's pool, unless it is a routine removal: an idle
    /// machine, a resized pool or an operator's request.
    pub(super) fn record_pool_error(
        &mut self,
        context: &Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
    ) {
        // `KeptTooLong` means that the machine could not evacuate its data in time.
        if reason.is_involuntary()
            || matches!(
                reason,
                RebootOrRemovalReason::OrderIncomplete | RebootOrRemovalReason::KeptTooLong
            )
        {
            let machine = &self.machines[id];
            // Count the error only once: the reboot, the drain and the deletion of a machine all
            // report it.
            let is_repeat = machine.reason.as_ref() == Some(reason)
                && self.feature_level >= feature::replay::BUDGETS;
            let error = PoolError {
                wall_ms: context.wall_ms,
                machine: machine.name.clone(),
                offering: machine.offering.clone(),
                reason: reason.clone(),
                boot_log: None,
                count: u32::from(!is_repeat),
            };
            self.pool_of_machine_mut(id).add_error(error);
        }
    }

    /// Updates a pool's back-offs and circuit breaker for a machine that is about to be deleted.
    pub(super) fn record_failed_machine(
        &mut self,
        context: &Context,
        id: MachineId,
        reason: &RebootOrRemovalReason,
    ) {
        let machine = &self.machines[id];
        let now_ms = context.now_ms;
        let RebootOrRemovalReason::CreateFailed(error) = reason else {
            // A machine that worked until it was stopped from outside the cluster is no sign that
            // the next one will fail.
            let was_stopped_externally =
                *reason == RebootOrRemovalReason::Stopped && machine.ready_at_ms.is_some();
            // If other machines for the same gang became ready, the pool's settings are not at
            // fault.
            let is_specific_to_this_vm = self.feature_level >= feature::replay::BUDGETS
                && machine.ready_at_ms.is_none()
                && self.has_ready_peers(machine);
            if reason.is_machine_fault() && !was_stopped_externally && !is_specific_to_this_vm {
                self.pool_of_machine_mut(id).count_failure(reason, now_ms);
            }
            return;
        };
        let offering = machine.offering.clone();
        let order = machine.order;
        let is_initial = machine.is_initial;
        // An order's id is that of its first machine, so the last machine id is an upper bound on
        // the ids of all existing orders.
        let newest_order = OrderId(MachineId(self.last_machine_id));
        let pool = self.pool_of_machine_mut(id);
        // A machine of the pool's initial size (`--initial`) that could not be created must be
        // ordered again.
        pool.initial_machines_remaining = (pool.initial_machines_remaining + u32::from(is_initial))
            .min(pool.settings.machines_max);
        let is_affected = |candidate: &Offering| match error.kind {
            ProviderFailureKind::Quota => {
                candidate.shape == offering.shape
                    && candidate.fallback_capacity_type == offering.fallback_capacity_type
            }
            ProviderFailureKind::Capacity
            | ProviderFailureKind::Invalid
            | ProviderFailureKind::Throttled
            | ProviderFailureKind::Transient => *candidate == offering,
        };
        let mut is_new_failure = false;
        for offering in pool.settings.offerings().filter(is_affected).collect::<Vec<_>>() {
            if pool.is_order_newer_than_backoff(&offering, order) {
                pool.begin_backoff(offering, error, newest_order, now_ms);
                is_new_failure = true;
            }
        }
        if is_new_failure
            && !matches!(error.kind, ProviderFailureKind::Capacity | ProviderFailureKind::Quota)
        {
            pool.count_failure(reason, now_ms);
        }
    }

    /// Ends the back-off of the offering of a machine that has joined. Does nothing if the machine
    /// was ordered before the back-off began.
    pub(super) fn end_offering_backoff(&mut self, id: MachineId) {
        let machine = &self.machines[id];
        let is_ended_by_join = |backoff: &OfferingBackoff| {
            backoff.offering == machine.offering
                && backoff.last_order_before_backoff < machine.order
        };
        if let Some(index) =
            self.managed_pools[machine.pool].backoffs.iter().position(is_ended_by_join)
        {
            self.pool_of_machine_mut(id).backoffs.remove(index);
        }
    }
}

impl ManagedPool {
    /// Appends an error. So that repeats do not displace other errors, this removes the first of
    /// the following that applies:
    ///
    /// 1. A similar error of the same machine.
    /// 2. The oldest similar error, if the limit of similar errors is reached.
    /// 3. The oldest error, if the list is full.
    fn add_error(&mut self, mut new_error: PoolError) {
        let is_similar = |old_error: &PoolError| {
            old_error.offering == new_error.offering
                && match (&old_error.reason, &new_error.reason) {
                    (
                        RebootOrRemovalReason::CreateFailed(old),
                        RebootOrRemovalReason::CreateFailed(new),
                    ) => old.kind == new.kind,
                    (old_reason, new_reason) => old_reason == new_reason,
                }
        };
        let similar_indices: Vec<usize> =
            (0..self.errors.len()).filter(|index| is_similar(&self.errors[*index])).collect();
        let similar_max =
            if new_error.reason.is_machine_fault() { SIMILAR_MACHINE_FAULTS_MAX } else { 1 };
        if let Some(&index) =
            similar_indices.iter().find(|index| self.errors[**index].machine == new_error.machine)
        {
            let old_error = self.errors.remove(index);
            new_error.count = old_error.count;
            new_error.boot_log = old_error.boot_log;
        } else if similar_indices.len() >= similar_max {
            new_error.count =
                self.errors.remove(similar_indices[0]).count.saturating_add(new_error.count);
        } else if self.errors.len() >= POOL_ERRORS_MAX {
            self.errors.remove(0);
        }
        new_error.count = new_error.count.max(1);
        self.errors.push(new_error);
    }

    /// Whether an order was placed after the last back-off of an offering began. True if the
    /// offering has no back-off.
    fn is_order_newer_than_backoff(&self, offering: &Offering, order: OrderId) -> bool {
        !self.backoffs.iter().any(|backoff| {
            backoff.offering == *offering && backoff.last_order_before_backoff >= order
        })
    }

    /// Starts or lengthens the back-off of an offering. Failures of orders up to `newest_order` do
    /// not lengthen it again.
    fn begin_backoff(
        &mut self,
        offering: Offering,
        error: &ProviderError,
        newest_order: OrderId,
        now_ms: u64,
    ) {
        let old_backoff =
            self.backoffs.extract_if(.., |backoff| backoff.offering == offering).next();
        // A failure long ago does not lengthen this back-off.
        let recent_backoff = old_backoff
            .filter(|old_backoff| now_ms < old_backoff.until_ms + OFFERING_BACKOFF_MS_MAX);
        let previous_failures =
            recent_backoff.map_or(0, |old_backoff| old_backoff.consecutive_failures);
        // A primary offering has no `fallback_capacity_type`, and a fallback offering has that of
        // its pool. So an offering differs from its pool only if it is primary and the pool has a
        // fallback.
        let is_primary_with_fallback =
            self.settings.fallback_capacity_type != offering.fallback_capacity_type;
        let extra_doublings = if is_primary_with_fallback { PRIMARY_EXTRA_DOUBLINGS } else { 0 };
        let doublings = previous_failures.saturating_add(extra_doublings);
        let until_ms = now_ms
            + exponential_backoff_ms(OFFERING_BACKOFF_MS, doublings, OFFERING_BACKOFF_MS_MAX);
        let index = self.backoffs.partition_point(|backoff| backoff.offering < offering);
        let error = error.clone();
        let consecutive_failures = previous_failures.saturating_add(1);
        self.backoffs.insert(
            index,
            OfferingBackoff {
                offering,
                error,
                consecutive_failures,
                until_ms,
                last_order_before_backoff: newest_order,
            },
        );
    }

    /// Counts a failure. After enough of them, opens the circuit breaker, which pauses the pool's
    /// orders for a time. Machines that fail during that pause were ordered earlier, and do not
    /// extend it.
    fn count_failure(&mut self, reason: &RebootOrRemovalReason, now_ms: u64) {
        if self.paused_until_ms > now_ms {
            return;
        }
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
        let Some(doublings) = self.consecutive_failures.checked_sub(FAILURES_TO_OPEN_BREAKER)
        else {
            return;
        };
        self.paused_until_ms =
            now_ms + exponential_backoff_ms(BREAKER_PAUSE_MS, doublings, BREAKER_PAUSE_MS_MAX);
        if let Some(waste) = &mut self.waste {
            // `waste` tracks the pool's spending that produced no work. A failed create call costs
            // nothing, so it does not count toward the maximum number of pauses.
            let was_billed = !matches!(reason, RebootOrRemovalReason::CreateFailed(_));
            waste.pause_count = waste.pause_count.saturating_add(was_billed.into());
            waste.breaker_cause = Some(BreakerTripCause::Failures(reason.clone()));
            waste.last_spending_at_ms = now_ms;
        }
    }

    /// Resets the count of consecutive failures, since a new machine is ready. If the circuit
    /// breaker was opened for a cause other than such failures, it stays open.
    pub(super) fn reset_failures(&mut self) {
        self.consecutive_failures = 0;
        if let Some(waste) = &mut self.waste {
            waste.breaker_cause.take_if(|cause| matches!(cause, BreakerTripCause::Failures(_)));
        }
        // After these resets, the breaker is still tripped only if it has another cause.
        if !self.is_breaker_tripped() {
            self.paused_until_ms = 0;
        }
    }

    /// Records the time at which a faulty machine is rebooted or replaced. A pool limits the rate
    /// of these machine repairs.
    pub(super) fn record_machine_repair(&mut self, now_ms: u64) {
        self.repair_times_ms.retain(|at_ms| now_ms < at_ms + POOL_REPAIR_RETENTION_MS);
        if self.repair_times_ms.len() >= POOL_REPAIRS_MAX {
            self.repair_times_ms.remove(0);
        }
        self.repair_times_ms.push(now_ms);
    }
}

/// Exponential back-off: `initial_ms` doubled `doublings` times, at most `max_ms`.
pub(super) fn exponential_backoff_ms(initial_ms: u64, doublings: u32, max_ms: u64) -> u64 {
    (initial_ms << doublings.min(DOUBLINGS_MAX)).min(max_ms)
}
