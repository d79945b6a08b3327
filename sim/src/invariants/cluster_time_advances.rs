//! The cluster time keeps pace with true time (the simulator's own clock) while a majority of the
//! coordinators is up. This holds even in an idle cluster and across leader changes, because every
//! coordinator keeps counting the cluster time. Time is *lost* when the cluster time falls further
//! behind. Small losses must not accumulate either: the total lag is at most the time lost without
//! a majority, plus the clock drift, plus a constant. Part of property P8 (see the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;

/// The time that may be lost between the timestamps of two log entries ("stamps"), since a new
/// leader receives the other coordinators' time with a delay.
const LOSS_PER_STAMP_MS_MAX: u64 = 1_500;

/// The part of the total lag that neither clock drift nor time without a majority has to explain.
const UNEXPLAINED_LAG_MS_MAX: u64 = 5_000;

/// Tracks the lag of the cluster time behind true time.
#[derive(Debug, Default)]
pub struct ClusterTimeAdvances {
    /// The lag at the previous stamp.
    lag_ms: u64,
    /// The true time of the previous stamp.
    last_stamp_at_ms: u64,
    /// The time that was lost while no majority was up.
    lost_without_majority_ms: u64,
}

impl Invariant for ClusterTimeAdvances {
    fn name(&self) -> &'static str {
        "cluster_time_advances"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let Observation::EntryStamped { cluster_ms, majority_stayed_up } = observation else {
            return Ok(());
        };
        let true_now_ms = truth.now_us / 1_000;
        let lag_ms = true_now_ms.saturating_sub(*cluster_ms);
        // The allowance for drift is 1/500 of the elapsed time: twice the largest drift of a clock.
        let drift_since_stamp_ms = true_now_ms.saturating_sub(self.last_stamp_at_ms) / 500;
        if *majority_stayed_up
            && lag_ms > self.lag_ms + drift_since_stamp_ms + LOSS_PER_STAMP_MS_MAX
        {
            let lost_ms = lag_ms - self.lag_ms;
            return Err(format!("{lost_ms} ms were lost since {} ms", self.last_stamp_at_ms));
        }
        if !*majority_stayed_up {
            self.lost_without_majority_ms += lag_ms.saturating_sub(self.lag_ms);
        }
        let total_drift_ms = true_now_ms / 500;
        if lag_ms > self.lost_without_majority_ms + total_drift_ms + UNEXPLAINED_LAG_MS_MAX {
            let lost_without_majority_ms = self.lost_without_majority_ms;
            return Err(format!(
                "{lag_ms} ms behind, of which {lost_without_majority_ms} ms are explained"
            ));
        }
        self.lag_ms = lag_ms;
        self.last_stamp_at_ms = true_now_ms;
        Ok(())
    }
}
