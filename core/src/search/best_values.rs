//! The best value of a trial across its attempts, for `rank_by: best`.
//!
//! An attempt that repeats steps replaces their earlier values, as in the curves of `yard metrics`:
//! the model that had such a value no longer exists. The best value may be among those replaced, so
//! a trial also keeps its latest *improvements*: the finite values that were better than all before
//! them.

use super::{MetricObservation, Objective, Trial};
use crate::limits::TRIAL_BEST_VALUES_MAX;
use minicbor::{Decode, Encode};

/// The best values of one attempt, and the steps that it has repeated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct BestValues {
    /// The attempt's latest improvements, the best last.
    #[n(0)]
    improvements: Vec<MetricObservation>,
    /// The step of the attempt's first value. That value may be a baseline that the program
    /// measures before it loads its checkpoint. So it replaces only an earlier attempt's value at
    /// the same step, and not those at later steps.
    #[n(1)]
    first_step: Option<u64>,
    /// The step of the first value after the attempt has *resumed*: it has reached the step of its
    /// checkpoint, or step 1 if it has no checkpoint. From that value's step on, the values of
    /// earlier attempts are discarded.
    #[n(2)]
    first_resumed_step: Option<u64>,
}

impl BestValues {
    /// Records a value of an attempt whose checkpoint is from `resume_step`, which is 0 without a
    /// checkpoint. Returns whether the value is an improvement, or the first since the attempt
    /// resumed.
    pub fn observe(
        &mut self,
        objective: &Objective,
        observation: MetricObservation,
        resume_step: u64,
    ) -> bool {
        self.first_step.get_or_insert(observation.step);
        // Step 0 never counts, because its value may be a baseline; see `first_step`.
        let has_just_resumed =
            self.first_resumed_step.is_none() && observation.step >= resume_step.max(1);
        if has_just_resumed {
            self.first_resumed_step = Some(observation.step);
        }
        push_if_improvement(&mut self.improvements, objective, observation) || has_just_resumed
    }

    /// Whether this attempt replaces the value that an earlier attempt had at `step`.
    fn replaces_step(&self, step: u64) -> bool {
        self.first_step == Some(step)
            || self.first_resumed_step.is_some_and(|first_resumed_step| step >= first_resumed_step)
    }
}

impl Trial {
    /// The value by which the trial is ranked: its best finite value if the search ranks by that
    /// and the trial has one, and otherwise its last value.
    #[must_use]
    pub fn result(&self) -> Option<MetricObservation> {
        let best = self.improvements.as_ref().and_then(|improvements| improvements.last());
        best.copied().or(self.last_observation)
    }

    /// Merges the best values of the current attempt with those of earlier ones. Repeating a report
    /// does not change the result.
    pub(super) fn merge_best_values(&mut self, objective: &Objective, best_values: &BestValues) {
        let improvements = self.improvements.get_or_insert_default();
        improvements.retain(|improvement| !best_values.replaces_step(improvement.step));
        for observation in &best_values.improvements {
            push_if_improvement(improvements, objective, *observation);
        }
    }
}

/// Appends a finite value that is better than the last of `improvements`. Returns whether it did.
fn push_if_improvement(
    improvements: &mut Vec<MetricObservation>,
    objective: &Objective,
    observation: MetricObservation,
) -> bool {
    let best_key = improvements.last().map_or(u64::MAX, |best| objective.sort_key(best.score));
    let is_improvement = objective.sort_key(observation.score) < best_key;
    if is_improvement {
        if improvements.len() == TRIAL_BEST_VALUES_MAX {
            improvements.remove(0);
        }
        improvements.push(observation);
    }
    is_improvement
}
