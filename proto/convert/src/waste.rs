//! What a managed pool has spent without getting work done.

use crate::ToProto;
use crate::machine::reason;
use yard_core::provision::{GangFailures, ManagedPool, MissingGpus, Offering, WasteCause};
use yard_proto::v1::{self, BreakerCause};

/// The setbacks of a pool at `now_ms`, in `cluster_ms`.
#[must_use]
pub fn pool_waste(pool: &ManagedPool, now_ms: u64) -> v1::PoolWaste {
    let waste = pool.waste.clone().unwrap_or_default();
    let (cause, last) = match &waste.alarm {
        Some(WasteCause::Failures(last)) => (BreakerCause::Failures, Some(last)),
        Some(WasteCause::EarlyLosses(last)) => (BreakerCause::EarlyLosses, Some(last)),
        Some(WasteCause::NoJobs) => (BreakerCause::NoJobs, None),
        // Below feature level 18, only the list of errors has the reason.
        None if pool.is_failing() => {
            (BreakerCause::Failures, pool.errors.last().map(|error| &error.reason))
        }
        None => (BreakerCause::Unspecified, None),
    };
    let (reason, error) = last.map(reason).unwrap_or_default();
    let avoided = |offering: &Offering| v1::AvoidedOffering {
        shape: offering.shape.to_string(),
        zone: offering.zone.as_deref().unwrap_or_default().into(),
        fallback: offering.fallback.is_some(),
        for_ms: waste.avoided_until_ms.saturating_sub(now_ms),
    };
    v1::PoolWaste {
        cause: cause.into(),
        reason: reason.into(),
        error,
        stopped: pool.is_stopped(),
        machines: waste.machines,
        cost_micros: waste.cost_micros,
        early_losses: waste.early_losses,
        jobless_ms_max: pool.settings.jobless_ms_max(),
        avoided: pool.avoided(now_ms).iter().map(avoided).collect(),
    }
}

/// The failed orders of a gang at `now_ms`, without the id of its job.
#[must_use]
pub fn failed_orders(gang: &GangFailures, now_ms: u64) -> v1::FailedOrders {
    let (reason, error) = reason(&gang.reason);
    v1::FailedOrders {
        job_id: None,
        reason: reason.into(),
        error,
        failed_machines: gang.failed_machines,
        releases: gang.releases,
        cost_micros: gang.cost_micros,
        pauses: gang.pauses,
        paused_for_ms: gang.paused_until_ms.checked_sub(now_ms).filter(|ms| *ms > 0),
        stopped: gang.is_stopped(),
    }
}

impl ToProto for MissingGpus {
    type Proto = v1::MissingGpus;

    fn to_proto(&self) -> v1::MissingGpus {
        v1::MissingGpus {
            machine: self.machine.to_string(),
            expected: self.expected.into(),
            found: self.found.into(),
        }
    }
}
