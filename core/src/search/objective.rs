//! The metric that a search optimizes, and how trials report its values. A node reports only the
//! values that decide which trials continue and which is best.

use super::{BestValues, Halving};
use minicbor::{Decode, Encode};

/// The metric that ranks the trials of a search, and the early-stopping rule.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Objective {
    /// The name of the metric.
    #[n(0)]
    pub metric: Box<str>,
    /// Whether higher values are better.
    #[n(1)]
    pub maximizes: bool,
    /// The early-stopping rule; if `None`, every trial runs to completion.
    #[n(2)]
    pub halving: Option<Halving>,
    /// `Some(true)` if a trial's result is its best value rather than its last. Otherwise `None`,
    /// which keeps the encoding of older searches.
    #[n(3)]
    pub ranks_by_best: Option<bool>,
}

/// A metric value, stored as the bits of an `f64`. Scores are only compared, never used in
/// arithmetic, so all coordinators get the same results.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Score(#[n(0)] u64);

/// A value of the metric at one training step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MetricObservation {
    /// The training step.
    #[n(0)]
    pub step: u64,
    /// The value.
    #[n(1)]
    pub score: Score,
}

/// The results of one attempt of a trial.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct TrialReport {
    /// For each rung that the attempt has reached, its first score at or after the rung's step.
    #[n(0)]
    pub rung_scores: Vec<Score>,
    /// The attempt's latest metric value. `None` withdraws the trial's earlier values, because
    /// their series was renamed.
    #[n(1)]
    pub last_observation: Option<MetricObservation>,
    /// Whether the training is over, so that stopping the trial early would save no time.
    #[n(2)]
    pub is_finished: bool,
    /// The attempt's best values, if the search ranks by them.
    #[n(3)]
    pub best_values: Option<BestValues>,
}

impl Score {
    /// The score of a value. Positive and negative zero have the same score.
    #[must_use]
    pub fn new(value: f64) -> Score {
        // Adding zero turns -0.0 into 0.0.
        Score((value + 0.0).to_bits())
    }

    /// The metric value.
    #[must_use]
    pub fn to_f64(self) -> f64 {
        f64::from_bits(self.0)
    }

    /// Whether the value is neither NaN nor infinite.
    #[must_use]
    pub fn is_finite(self) -> bool {
        self.to_f64().is_finite()
    }
}

impl Objective {
    /// Maps a score to an integer that is lower for a better score. NaN and both infinities are the
    /// worst.
    pub(super) fn sort_key(&self, score: Score) -> u64 {
        const SIGN_BIT: u64 = 1 << 63;
        if !score.is_finite() {
            return u64::MAX;
        }
        // Transform the bits so that their order as integers is the order of the floats.
        let Score(bits) = score;
        let ascending_key = if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits };
        if self.maximizes { !ascending_key } else { ascending_key }
    }
}

impl TrialReport {
    /// Records a metric value. Returns whether the report must be sent now, because the value is
    /// the first one or reaches a new rung.
    pub fn observe(&mut self, objective: &Objective, observation: MetricObservation) -> bool {
        let rungs_reached =
            objective.halving.map_or(0, |halving| halving.rungs_reached_at(observation.step));
        let is_new_rung = rungs_reached > self.rung_scores.len();
        if is_new_rung {
            self.rung_scores.resize(rungs_reached, observation.score);
        }
        self.last_observation.replace(observation).is_none() || is_new_rung
    }
}
