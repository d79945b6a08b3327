//! An agent obeys a desired set only if its fence, (incarnation, generation), is higher than that
//! of every set obeyed before on its machine, across crashes and reboots. This is part of the
//! property that only one attempt of a task has any effect (P2 in the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_core::agent::Fence;

/// Tracks the highest obeyed fence, by machine index.
#[derive(Debug, Default)]
pub struct FencesIncrease {
    highest_fences: BTreeMap<usize, Fence>,
}

impl Invariant for FencesIncrease {
    fn name(&self) -> &'static str {
        "fences_increase"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::DesiredSetObeyed { machine_index, fence } = observation else {
            return Ok(());
        };
        match self.highest_fences.insert(*machine_index, *fence) {
            Some(previous) if previous >= *fence => {
                Err(format!("machine {machine_index} obeys {fence} after {previous}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
