//! The cluster time never decreases and never runs ahead of true time (the simulator's own clock),
//! whatever the leaders' clocks show. This is part of the property that coordinators tolerate
//! faulty clocks (P8 in the parent module's list).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;

/// Tracks the latest cluster time.
#[derive(Debug, Default)]
pub struct ClusterTimeMonotonic {
    latest_cluster_ms: u64,
}

impl Invariant for ClusterTimeMonotonic {
    fn name(&self) -> &'static str {
        "cluster_time_monotonic"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::CommandApplied(step) = observation else { return Ok(()) };
        let now_ms = step.state.now_ms();
        if now_ms < self.latest_cluster_ms {
            return Err(format!("time fell from {} to {now_ms} ms", self.latest_cluster_ms));
        }
        // A leader advances the cluster time at the rate of its own boot clock. So the cluster time
        // can exceed true time only by that clock's drift and by rounding.
        let true_now_ms = truth.now_us / 1_000;
        // A clock drifts by at most 1/1000. Allow twice that.
        let drift_allowance_ms = true_now_ms / 500;
        let rounding_allowance_ms = 10;
        if now_ms > true_now_ms + drift_allowance_ms + rounding_allowance_ms {
            return Err(format!("the cluster time is {now_ms} ms after only {true_now_ms} ms"));
        }
        self.latest_cluster_ms = now_ms;
        Ok(())
    }
}
