//! A light simulation of managed pools: `yard-sim pools`.
//!
//! It runs the real state machine, scheduler, autoscaler and reconciler against a fake cloud. Raft,
//! leases and the agent's automaton are reduced to their effects, since the main simulation covers
//! them. A schedule is an hour of jobs and faults, after which the cluster has to settle.
//!
//! - `scenario`: what a seed chooses, and the workload
//! - `world`: the event loop and the log
//! - `leader`, `providers`, `agents`, `cloud`: the parties
//! - `faults`: the faults that strike at random times
//! - `trouble`: behaviors of the cloud that last until an operator steps in
//! - `invariants`, `bill`: what must hold

mod agents;
mod bill;
mod cloud;
mod faults;
mod invariants;
mod leader;
mod providers;
mod scenario;
mod trouble;
mod world;

pub use invariants::RULES;

use crate::invariants::Violation;
use crate::runner::take_panic;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use world::World;

/// What has to occur in any `COVERAGE_SEEDS` schedules.
pub const COVERAGE: &[&str] = &[
    "azure",
    "ec2",
    "google",
    "two_active_instances",
    "lost_request",
    "lost_reply",
    "lost_observation",
    "delayed_create",
    "repeated_create",
    "create_after_delete",
    "slow_delete",
    "ignored_delete",
    "not_visible_yet",
    "stale_list",
    "empty_list",
    "throttled",
    "capacity_error",
    "late_create_failure",
    "quota_error",
    "reclaim_with_notice",
    "reclaim_without_notice",
    "stopped_from_outside",
    "bad_machine",
    "node_failure",
    "partition",
    "provider_crash",
    "provider_cut",
    "leader_change",
    "lost_proposal",
    "restore",
    "unknown_vm_reported",
    "resize",
    "breaker_open",
    "reboot",
    "drain_cancelled",
    "results_unsaved",
    "gang_order",
    "removed_idle",
    "removed_resized",
    "removed_order_incomplete",
    "removed_not_joined",
    "removed_setup_failed",
    "removed_unhealthy",
    "removed_unreachable",
    "removed_reclaimed",
    "removed_by_operator",
    "trouble_some_hang",
    "trouble_last_hangs",
    "trouble_early_reclaims",
    "trouble_at_risk",
    "trouble_early_stops",
    "trouble_small_quota",
    "trouble_no_gpus",
    "trouble_no_deletion",
    "pool_stopped",
    "gang_stopped",
    "budget_exhausted",
];
/// Runs of fewer schedules need not reach everything.
const COVERAGE_SEEDS: u64 = 1_000;

/// The result of one schedule, or the sum of several.
#[derive(Debug, Default)]
pub struct Outcome {
    /// The number of schedules.
    pub seeds: u64,
    /// How often each fault and event occurred.
    pub counts: BTreeMap<&'static str, u64>,
    /// Broken rules, by seed.
    pub violations: Vec<(u64, Violation)>,
    /// What happened, if that was asked for.
    pub trace: String,
}

impl Outcome {
    /// The faults and events that should have occurred in so many schedules, and did not.
    #[must_use]
    pub fn missing_coverage(&self, points: &[&'static str]) -> Vec<&'static str> {
        let required = points.iter().copied().filter(|_| self.seeds >= COVERAGE_SEEDS);
        required.filter(|point| !self.counts.contains_key(point)).collect()
    }

    fn add(&mut self, other: Outcome) {
        self.seeds += other.seeds;
        self.violations.extend(other.violations);
        for (point, count) in other.counts {
            *self.counts.entry(point).or_default() += count;
        }
    }
}

/// Runs one schedule.
#[must_use]
pub fn run_seed(seed: u64, trace: bool) -> Outcome {
    let mut world = World::new(seed, trace);
    if catch_unwind(AssertUnwindSafe(|| world.run())).is_err() {
        world.break_rule("no_panic", take_panic());
    }
    let violations = world.violation.map(|violation| (seed, violation)).into_iter().collect();
    Outcome { seeds: 1, counts: world.counts, violations, trace: world.trace.unwrap_or_default() }
}

/// Runs `count` schedules from the seed `from` on, and stops early after `enough` violations.
#[must_use]
pub fn run_seeds(
    run_seed: fn(u64, bool) -> Outcome,
    from: u64,
    count: u64,
    threads: usize,
    enough: usize,
) -> Outcome {
    let next = AtomicU64::new(0);
    let total = Mutex::new(Outcome::default());
    let work = || loop {
        let nth = next.fetch_add(1, Ordering::Relaxed);
        if nth >= count {
            return;
        }
        let outcome = run_seed(from + nth, false);
        let mut total = total.lock().expect("a schedule catches its panics");
        total.add(outcome);
        if total.violations.len() >= enough {
            return;
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(work);
        }
    });
    let mut total = total.into_inner().expect("a schedule catches its panics");
    total.violations.sort_by_key(|(seed, _)| *seed);
    total
}
