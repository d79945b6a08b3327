//! Every plan follows the scheduler's own rules: no job overtakes one with higher precedence,
//! quotas and an array's limit on running tasks hold, and gangs are complete. A plan made with the
//! scheduler's cache equals one made without it. This is part of the scheduling property, P3 in
//! the parent module's list.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use yard_scheduler::{Cache, WorkBudget, lint, plan};

/// Only one in this many plans is checked, because the check costs more than the plan.
const PLANS_PER_CHECK: u64 = 5;

/// Checks a sample of the plans against all of the scheduler's rules, of which queue order is one.
/// Computes each plan again without the cache, and runs the scheduler's linter on it.
#[derive(Debug, Default)]
pub struct QueueOrder {
    plan_count: u64,
}

impl Invariant for QueueOrder {
    fn name(&self) -> &'static str {
        "queue_order"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::Planned { state, round_result, now_ms, scheduler_inputs } = observation
        else {
            return Ok(());
        };
        self.plan_count += 1;
        if !self.plan_count.is_multiple_of(PLANS_PER_CHECK) {
            return Ok(());
        }
        let uncached_result =
            plan(&mut Cache::default(), state, *now_ms, scheduler_inputs, WorkBudget::UNLIMITED);
        if uncached_result != **round_result {
            return Err(format!("with its cache {round_result:?}, without {uncached_result:?}"));
        }
        match lint(state, *now_ms, scheduler_inputs, round_result).first() {
            None => Ok(()),
            Some(problem) => Err(format!("{problem:?}")),
        }
    }
}
