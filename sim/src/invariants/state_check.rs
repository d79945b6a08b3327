//! `State::check` finds no inconsistency: every index, count and sum in the state matches the data
//! from which it is derived. Part of property P8 (see the parent module).

use super::{Invariant, Observation};
use crate::clock::{Micros, US_PER_SECOND};
use crate::ground_truth::GroundTruth;

/// The minimum time between two checks. A check costs as much as hundreds of commands, and an
/// inconsistency persists, so a later check still finds it.
const CHECK_INTERVAL_US: Micros = 8 * US_PER_SECOND;

/// Tracks when the next check is due.
#[derive(Debug, Default)]
pub struct StateCheck {
    next_check_at_us: Micros,
}

impl Invariant for StateCheck {
    fn name(&self) -> &'static str {
        "state_check"
    }

    fn observe(
        &mut self,
        observation: &Observation<'_>,
        truth: &GroundTruth,
    ) -> Result<(), String> {
        let state = match observation {
            Observation::PeriodicCheck { state, .. } if truth.now_us >= self.next_check_at_us => {
                state
            }
            Observation::RunFinished { state, .. } => state,
            _ => return Ok(()),
        };
        self.next_check_at_us = truth.now_us + CHECK_INTERVAL_US;
        match state.check().first() {
            None => Ok(()),
            Some(inconsistency) => Err(format!("{inconsistency}")),
        }
    }
}
