//! Schedules of a shared cluster: random policies, teams, reservations, drains and failovers over
//! the real state machine and scheduler. The main simulator covers Raft, agents and the network.
//!
//! Nodes are alike and only GPUs are scarce, so that the invariants can compute the right answer by
//! counting: `oracle` has those counts, `order` and `preemption` the rules.

mod oracle;
mod order;
mod preemption;
mod world;

use crate::invariants::Violation;
use crate::pools::Outcome;
use crate::runner::take_panic;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The invariants.
pub const RULES: &[&str] = &[
    "priority_respected",
    "fair_share_respected",
    "no_starvation",
    "start_not_delayed",
    "preemption_allowed",
    "victims_needed",
    "freed_resources_held",
    "guarantee_kept",
    "reservation_exclusive",
];

/// What has to occur in a long run.
pub const COVERAGE: &[&str] =
    &["preemption", "promotion", "alternative", "reservation", "repair", "failover"];

/// Fails with a rule unless a condition holds.
fn require(
    holds: bool,
    rule: &'static str,
    what: impl FnOnce() -> String,
) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation { rule, what: what() }) }
}

/// Runs one schedule.
#[must_use]
pub fn run_seed(seed: u64, trace: bool) -> Outcome {
    let mut world = world::World::new(seed, trace);
    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    let result = result.unwrap_or_else(|_| Err(Violation { rule: "no_panic", what: take_panic() }));
    let violations = result.err().map(|violation| (seed, violation)).into_iter().collect();
    Outcome { seeds: 1, counts: world.counts, violations, trace: world.trace.unwrap_or_default() }
}
