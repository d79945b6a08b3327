//! The state's own audit finds no inconsistency: every index, count and sum matches the records
//! from which it is derived. Part of guarantee P8 (see the parent module).

use super::{Invariant, Seen};
use crate::clock::{SECOND, Us};
use crate::ground_truth::GroundTruth;

/// The minimum time between two checks. A check costs as much as hundreds of commands, and an
/// inconsistency persists, so a later check still finds it.
const PERIOD_US: Us = 8 * SECOND;

/// Tracks when the next check is due.
#[derive(Debug, Default)]
pub struct StateCheck {
    next_us: Us,
}

impl Invariant for StateCheck {
    fn name(&self) -> &'static str {
        "state_check"
    }

    fn see(&mut self, observation: &Seen<'_>, truth: &GroundTruth) -> Result<(), String> {
        let state = match observation {
            Seen::Audit { state, .. } if truth.now_us >= self.next_us => state,
            Seen::Over { state, .. } => state,
            _ => return Ok(()),
        };
        self.next_us = truth.now_us + PERIOD_US;
        match state.check().first() {
            None => Ok(()),
            Some(inconsistency) => Err(format!("{inconsistency}")),
        }
    }
}
