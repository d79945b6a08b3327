//! The metric of a search, and the few of its values that a node reports to the cluster.

use super::Halving;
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
    /// The early-stopping rule; none: every trial runs to completion.
    #[n(2)]
    pub halving: Option<Halving>,
}

/// The bits of a metric's value. Scores are only compared, so all coordinators agree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct Score(#[n(0)] u64);

/// A value of the metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Observation {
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
    pub rungs: Vec<Score>,
    /// Its latest value.
    #[n(1)]
    pub last: Option<Observation>,
    /// Whether the training is over, so that stopping it would save nothing.
    #[n(2)]
    pub is_finished: bool,
}

impl Score {
    /// The score of a value. Positive and negative zero have the same score.
    #[must_use]
    pub fn new(value: f64) -> Score {
        Score((value + 0.0).to_bits())
    }

    /// The value.
    #[must_use]
    pub fn get(self) -> f64 {
        f64::from_bits(self.0)
    }

    /// Whether it is neither NaN nor infinite.
    #[must_use]
    pub fn is_finite(self) -> bool {
        self.get().is_finite()
    }
}

impl Objective {
    /// Maps a better score to a lower number. NaN and both infinities are the worst.
    pub(super) fn cost(&self, score: Score) -> u64 {
        const SIGN: u64 = 1 << 63;
        let ascending = if score.0 & SIGN == 0 { score.0 | SIGN } else { !score.0 };
        match (score.is_finite(), self.maximizes) {
            (false, _) => u64::MAX,
            (true, false) => ascending,
            (true, true) => !ascending,
        }
    }
}

impl TrialReport {
    /// Records a value. Returns whether the cluster needs the report now, because the value is the
    /// first or reaches a rung.
    pub fn observe(&mut self, objective: &Objective, value: Observation) -> bool {
        let reached = objective.halving.map_or(0, |halving| halving.rungs_at(value.step));
        let is_new_rung = reached > self.rungs.len();
        if is_new_rung {
            self.rungs.resize(reached, value.score);
        }
        self.last.replace(value).is_none() || is_new_rung
    }
}
