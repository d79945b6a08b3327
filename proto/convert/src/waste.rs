//! Converts a managed pool's waste: its spending on machines that did no work, and the state of its
//! circuit breaker.

use crate::ToProto;
use crate::machine::reason_to_proto;
use yard_core::provision::{BreakerTripCause, GangFailures, ManagedPool, MissingGpus, Offering};
use yard_proto::v1::{self, BreakerCause};

/// Converts a pool's waste at the cluster time `now_ms`.
#[must_use]
pub fn pool_waste_to_proto(pool: &ManagedPool, now_ms: u64) -> v1::PoolWaste {
    let waste = pool.waste.clone().unwrap_or_default();
    let (cause, last_reason) = match &waste.breaker_cause {
        Some(BreakerTripCause::Failures(last_reason)) => {
            (BreakerCause::Failures, Some(last_reason))
        }
        Some(BreakerTripCause::EarlyLosses(last_reason)) => {
            (BreakerCause::EarlyLosses, Some(last_reason))
        }
        Some(BreakerTripCause::NoJobs) => (BreakerCause::NoJobs, None),
        // Below the feature level `BUDGETS`, no cause is recorded, so take the reason from the
        // pool's last error.
        None if pool.is_breaker_tripped() => {
            (BreakerCause::Failures, pool.errors.last().map(|error| &error.reason))
        }
        None => (BreakerCause::Unspecified, None),
    };
    let (reason, error) = last_reason.map(reason_to_proto).unwrap_or_default();
    let avoided_offering_to_proto = |offering: &Offering| v1::AvoidedOffering {
        shape: offering.shape.to_string(),
        zone: offering.zone.as_deref().unwrap_or_default().into(),
        fallback: offering.fallback_capacity_type.is_some(),
        for_ms: waste.avoided_until_ms.saturating_sub(now_ms),
    };
    v1::PoolWaste {
        cause: cause.into(),
        reason: reason.into(),
        error,
        // `stopped`: the pool orders no machines until an operator resets it.
        stopped: pool.is_paused_until_reset(),
        machines: waste.machine_count,
        cost_micros: waste.cost_micros,
        early_losses: waste.early_losses,
        jobless_ms_max: pool.settings.jobless_ms_max(),
        avoided: pool.avoided_offerings(now_ms).iter().map(avoided_offering_to_proto).collect(),
    }
}

/// Converts the failed machine orders of a gang at the cluster time `now_ms`. The job id is left
/// unset.
#[must_use]
pub fn failed_orders_to_proto(failures: &GangFailures, now_ms: u64) -> v1::FailedOrders {
    let (reason, error) = reason_to_proto(&failures.reason);
    v1::FailedOrders {
        job_id: None,
        reason: reason.into(),
        error,
        failed_machines: failures.failed_machine_count,
        // How often the gang's ready machines were released because the rest did not become ready.
        releases: failures.machine_release_count,
        cost_micros: failures.cost_micros,
        pauses: failures.pause_count,
        paused_for_ms: failures
            .paused_until_ms
            .checked_sub(now_ms)
            .filter(|remaining_ms| *remaining_ms > 0),
        // `stopped`: no machines are ordered for the gang until an operator resets the pool.
        stopped: failures.is_paused_until_reset(),
    }
}

impl ToProto for MissingGpus {
    type Proto = v1::MissingGpus;

    fn to_proto(&self) -> v1::MissingGpus {
        v1::MissingGpus {
            machine: self.machine.to_string(),
            expected: self.expected_count.into(),
            found: self.actual_count.into(),
        }
    }
}
