//! A simulation of a cluster that several teams share: `yard-sim shared`. Each seed is one run of
//! the real state machine and scheduler, with random policies, jobs, reservations, drains and
//! failovers. Raft, agents and the network are left out, since the main simulation covers them.
//!
//! All nodes are identical and only GPUs are scarce, so the invariants can compute the right answer
//! by counting GPUs. The module `oracle` does the counting; `job_order` and `preemption` check the
//! invariants.

mod job_order;
mod oracle;
mod preemption;
mod world;

use crate::invariants::Violation;
use crate::pools::Outcome;
use crate::runner::take_panic_message;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The names of the invariants.
pub const INVARIANTS: &[&str] = &[
    // Job order and preemption follow the priorities.
    "priority_respected",
    // The workspace or user with the least usage goes first.
    "fair_share_respected",
    // No job waits forever.
    "no_starvation",
    // The expected start time of the first waiting job never moves later.
    "start_not_delayed",
    // Each preemption is one that the policies allow.
    "preemption_allowed",
    // No attempt is preempted unless the preempting job needs its resources.
    "victims_needed",
    // The GPUs that a preemption frees go to the preempting job.
    "freed_resources_held",
    // A workspace keeps its guaranteed resources, and can reclaim them.
    "guarantee_kept",
    // During a reservation, only its workspace runs jobs on its nodes.
    "reservation_exclusive",
];

/// The coverage points: named events. Over many seeds, each must occur at least once. A "promotion"
/// moves a job ahead because of its age, and an "alternative" is a switch to another of a job's
/// resource requests.
pub const COVERAGE_POINTS: &[&str] =
    &["preemption", "promotion", "alternative", "reservation", "repair", "failover"];

/// Returns a violation of the invariant `rule` unless `condition` is true.
fn require(
    condition: bool,
    rule: &'static str,
    message: impl FnOnce() -> String,
) -> Result<(), Violation> {
    if condition { Ok(()) } else { Err(Violation { rule, description: message() }) }
}

/// Runs the simulation for one seed. Returns its violations and coverage counts, in the same result
/// type as the simulation of managed pools.
#[must_use]
pub fn run_seed(seed: u64, should_trace: bool) -> Outcome {
    let mut world = world::World::new(seed, should_trace);
    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    let result = result
        .unwrap_or_else(|_| Err(Violation { rule: "no_panic", description: take_panic_message() }));
    let violations = result.err().map(|violation| (seed, violation)).into_iter().collect();
    Outcome {
        seed_count: 1,
        counts: world.coverage_counts,
        violations,
        trace: world.trace.unwrap_or_default(),
    }
}
