//! The counters of managed pools.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use std::time::Duration;
use yard_core::provision::{Observation, ProviderFailureKind};

/// The counters of managed pools. Except for `program_downloads`, only the leader increases them.
#[derive(Default)]
pub(crate) struct ProvisioningCounters {
    rounds: Counter,
    autoscaler_time_us: Counter,
    /// Rounds in which the autoscaler panicked.
    pub(crate) panics: Counter,
    /// Decisions of the autoscaler that were rejected or not committed.
    pub(crate) rejections: Counter,
    orders: Counter,
    machines_ordered: Counter,
    provider_errors: Family<[(&'static str, &'static str); 1], Counter>,
    /// Started downloads of the `yard` executable by new machines.
    pub(crate) program_downloads: Counter,
}

impl ProvisioningCounters {
    /// Counts a round of the autoscaler.
    pub(crate) fn count_round(&self, elapsed: Duration) {
        self.rounds.inc();
        self.autoscaler_time_us.inc_by(u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX));
    }

    /// Counts a committed order for machines.
    pub(crate) fn count_order(&self, machine_count: u32) {
        self.orders.inc();
        self.machines_ordered.inc_by(machine_count.into());
    }

    /// Counts the error in an observation (a provider's report about a machine or shape), if it has
    /// one.
    pub(crate) fn count_provider_error(&self, observation: &Observation) {
        let (Observation::CreateFailed(_, error)
        | Observation::Retrying(_, Some(error))
        | Observation::ShapeDescribed(_, Err(error))) = observation
        else {
            return;
        };
        let kind = match error.kind {
            ProviderFailureKind::Capacity => "capacity",
            ProviderFailureKind::Quota => "quota",
            ProviderFailureKind::Invalid => "invalid",
            ProviderFailureKind::Throttled => "throttled",
            ProviderFailureKind::Transient => "transient",
        };
        self.provider_errors.get_or_create(&[("kind", kind)]).inc();
    }

    /// Registers the counters.
    pub(crate) fn register(&self, registry: &mut Registry) {
        for (name, help, counter) in [
            ("autoscaler_rounds", "Autoscaler rounds", &self.rounds),
            ("autoscaler_microseconds", "Time spent in the autoscaler", &self.autoscaler_time_us),
            ("autoscaler_failures", "Autoscaler rounds that panicked", &self.panics),
            ("autoscaler_rejections", "Decisions that were not accepted", &self.rejections),
            ("machine_orders", "Orders of machines", &self.orders),
            ("machines_ordered", "Machines of those orders", &self.machines_ordered),
            (
                "program_downloads",
                "Downloads of the program by new machines",
                &self.program_downloads,
            ),
        ] {
            registry.register(name, help, counter.clone());
        }
        let errors = self.provider_errors.clone();
        // Create the series, so that they are exported as 0 before the first error.
        for kind in ["capacity", "quota", "invalid", "throttled", "transient"] {
            errors.get_or_create(&[("kind", kind)]).inc_by(0);
        }
        registry.register("provider_errors", "Errors that providers reported", errors);
    }
}
