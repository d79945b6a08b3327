//! Coverage points: risky situations that the seeds must reach. A seed that passes proves nothing
//! about a situation that never occurred in its run.

use crate::managed_checkpoints::FIRST_CHECKPOINT_SEED;
use crate::preemption::FIRST_PREEMPTION_SEED;
use crate::watchdog::FIRST_WATCHDOG_SEED;
use std::collections::BTreeMap;

/// The names of the coverage points that any seed can reach. [`Coverage::missing_points`] decides
/// which ones a set of seeds must reach.
pub const GENERAL_POINTS: &[&str] = &[
    "agent returned from maintenance",
    "agent died between writing and starting",
    "agent detected a rolled-back disk",
    "answered request retried",
    "arbiters vouched for a node",
    "attempt waited for copies of outputs",
    "stalled attempt stopped",
    "eviction limit delayed a node loss",
    "cancel raced with the exit",
    // Tasks that were placed on a node were taken back before they started.
    "chain recalled",
    "queue closed with placed, unstarted tasks",
    "cluster grew",
    "dependency failed",
    "node drained with placed, unstarted tasks",
    "duplicate submit answered",
    "exit reported after the node was lost",
    "coordinator flush failed",
    "throttle set below the running task count",
    "agent flush failed",
    "ranks exited after a peer was stopped",
    "gang grew",
    "gang repaired",
    "gang stopped by one failure",
    "hello of an earlier boot delayed",
    "job held with placed, unstarted tasks",
    "in-doubt assignment reaped",
    "leader lost with uncommitted entries",
    // A partitioned agent connected to the leader through another coordinator.
    "leader reached through a relay",
    "quota set below current usage",
    "node loss waited for arbiters",
    "node shrank below its allocations",
    "coordinator replaced",
    "coordinator restarted from a snapshot",
    "node lost",
    "node returned",
    "node switched to new lease terms",
    // An attempt started while an earlier attempt of its task was still running.
    "overlap of a fenced attempt",
    // The leader lifted the promises not to renew a node's lease.
    "promise released",
    "retry budget exhausted",
    "shim died while its ranks ran",
    "spare replaced",
    "shim killed at its deadline",
    "snapshot installed",
    "snapshot sent to a lagging coordinator",
    "stale leader refused",
    "stop waited for a checkpoint",
    "strict attempt killed at its deadline",
    "node killed a task at its time limit",
    // This is safe: as in openraft, votes are ordered by (term, member).
    "two leaders in one term",
    "uncommitted entries of a lost leader truncated",
    "unsynced entries lost",
    // A coordinator voted again in the same term, for a candidate with a higher id.
    "vote moved within a term",
    // The attempt had failed or was stopped.
    "wait for copies of outputs ended early",
    "wall clock jumped",
];

/// The points that only seeds with managed checkpoints can reach. The first
/// [`CI_CHECKPOINT_SEED_COUNT`] of those seeds must reach all of them.
pub const CHECKPOINT_POINTS: &[&str] = &[
    "attempt waited for the copy of a checkpoint",
    // An attempt resumed from an older checkpoint, because a newer one had no reachable copy.
    "checkpoint bypassed",
    "checkpoint lost",
    "checkpoint restored from a replica",
    "checkpoint restored from durable storage",
    "checkpoint upload failed",
    "disk with checkpoints lost",
    // A node captured files that belong to no reported checkpoint, such as a final model.
    "final files captured",
    "rank files missing",
    "restore of a checkpoint failed",
    "spare prefetched a checkpoint",
];

/// CI runs this many seeds from [`FIRST_CHECKPOINT_SEED`] on.
pub const CI_CHECKPOINT_SEED_COUNT: u64 = 40;

/// The points that only seeds with a watchdog can reach. The first [`CI_WATCHDOG_SEED_COUNT`] of
/// those seeds must reach all of them.
pub const WATCHDOG_POINTS: &[&str] = &[
    "culprit node cordoned",
    "diagnosis timed out",
    "hung attempt restarted",
    "resume declined after a repeated error",
    "resume declined without progress",
    "task resumed",
];

/// CI runs this many seeds from [`FIRST_WATCHDOG_SEED`] on.
pub const CI_WATCHDOG_SEED_COUNT: u64 = 20;

/// The points that the first [`CI_PREEMPTION_SEED_COUNT`] seeds with preemption must reach.
pub const PREEMPTION_POINTS: &[&str] = &[
    "attempt preempted",
    "leader changed during a preemption",
    // This promise is a hold that the scheduler has stored for a waiting gang.
    "leader changed during a promise",
];

/// CI runs this many seeds from [`FIRST_PREEMPTION_SEED`] on.
pub const CI_PREEMPTION_SEED_COUNT: u64 = 20;

/// The subset of [`GENERAL_POINTS`] that more than a third of the seeds must reach. Each is reached
/// when a common command of an operator or a user affects tasks that are already placed.
pub const COMMON_POINTS: &[&str] = &[
    "job held with placed, unstarted tasks",
    "node drained with placed, unstarted tasks",
    "queue closed with placed, unstarted tasks",
    "quota set below current usage",
    "throttle set below the running task count",
];

/// Points that the first [`CI_SEED_COUNT`] seeds do not reach. Keep this list short: CI does not
/// cover them.
pub const RARE_POINTS: &[&str] = &[];

/// CI runs the seeds from 1 to this number. They must reach all [`GENERAL_POINTS`] except
/// the [`RARE_POINTS`].
pub const CI_SEED_COUNT: u64 = 100;

/// Any set of this many seeds must reach all [`GENERAL_POINTS`].
pub const FULL_COVERAGE_SEED_COUNT: u64 = 1_000;

/// The points of all kinds of seeds.
pub fn listed_points() -> impl Iterator<Item = &'static str> {
    [GENERAL_POINTS, CHECKPOINT_POINTS, WATCHDOG_POINTS, PREEMPTION_POINTS]
        .into_iter()
        .flatten()
        .copied()
}

/// The number of runs that reached each point. A run is the simulation of one seed.
#[derive(Clone, Debug, Default)]
pub struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    /// Marks a point as reached. Call it only on the coverage of a single run.
    ///
    /// # Panics
    /// If the point is not listed.
    pub fn mark_reached(&mut self, point: &'static str) {
        if self.0.insert(point, 1).is_none() {
            let is_listed = listed_points().any(|listed_point| listed_point == point);
            assert!(is_listed, "the point '{point}' is not listed");
        }
    }

    /// The number of runs that reached a point.
    #[must_use]
    pub fn run_count(&self, point: &str) -> u64 {
        self.0.get(point).copied().unwrap_or(0)
    }

    /// Adds the coverage of other runs.
    pub fn add(&mut self, other: &Coverage) {
        for (point, run_count) in &other.0 {
            *self.0.entry(point).or_default() += run_count;
        }
    }

    /// The points that these seeds must reach, but never reached or reached too rarely.
    #[must_use]
    pub fn missing_points(&self, seeds: &[u64]) -> Vec<&'static str> {
        let seed_count = seeds.len() as u64;
        // A set of fewer than `FULL_COVERAGE_SEED_COUNT` seeds may miss a point by chance, so it is
        // checked only if it includes the CI seeds.
        let has_ci_seeds = (1..=CI_SEED_COUNT).all(|seed| seeds.contains(&seed));
        let is_required = |point: &str| {
            seed_count >= FULL_COVERAGE_SEED_COUNT || has_ci_seeds && !RARE_POINTS.contains(&point)
        };
        let is_covered = |point: &str| {
            if COMMON_POINTS.contains(&point) {
                3 * self.run_count(point) > seed_count
            } else {
                self.run_count(point) > 0
            }
        };
        let has_seeds = |first_seed: u64, count: u64| {
            (first_seed..first_seed + count).all(|seed| seeds.contains(&seed))
        };
        let has_checkpoint_seeds = has_seeds(FIRST_CHECKPOINT_SEED, CI_CHECKPOINT_SEED_COUNT);
        let has_watchdog_seeds = has_seeds(FIRST_WATCHDOG_SEED, CI_WATCHDOG_SEED_COUNT);
        let has_preemption_seeds = has_seeds(FIRST_PREEMPTION_SEED, CI_PREEMPTION_SEED_COUNT);
        let general_points = GENERAL_POINTS.iter().filter(|point| is_required(point));
        let checkpoint_points = CHECKPOINT_POINTS.iter().filter(|_| has_checkpoint_seeds);
        general_points
            .chain(checkpoint_points)
            .chain(WATCHDOG_POINTS.iter().filter(|_| has_watchdog_seeds))
            .chain(PREEMPTION_POINTS.iter().filter(|_| has_preemption_seeds))
            .copied()
            .filter(|point| !is_covered(point))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_is_required_only_of_the_ci_seeds_and_of_large_seed_sets() {
        let missing_count = |first_seed: u64, seed_count: u64| {
            Coverage::default()
                .missing_points(&(first_seed..first_seed + seed_count).collect::<Vec<_>>())
                .len()
        };
        assert_eq!(missing_count(1, CI_SEED_COUNT), GENERAL_POINTS.len() - RARE_POINTS.len());
        assert_eq!(missing_count(5_000, FULL_COVERAGE_SEED_COUNT), GENERAL_POINTS.len());
        assert_eq!(
            missing_count(FIRST_CHECKPOINT_SEED, CI_CHECKPOINT_SEED_COUNT),
            CHECKPOINT_POINTS.len()
        );
        assert_eq!(
            missing_count(FIRST_WATCHDOG_SEED, CI_WATCHDOG_SEED_COUNT),
            WATCHDOG_POINTS.len()
        );
        assert_eq!(
            (missing_count(1, CI_SEED_COUNT - 1), missing_count(5_000, CI_SEED_COUNT)),
            (0, 0)
        );
    }

    #[test]
    fn common_points_need_more_than_a_third_of_the_seeds() {
        let seeds: Vec<u64> = (1..=CI_SEED_COUNT).collect();
        let coverage_with =
            |run_count| Coverage(GENERAL_POINTS.iter().map(|point| (*point, run_count)).collect());
        assert_eq!(
            coverage_with(CI_SEED_COUNT / 3).missing_points(&seeds).len(),
            COMMON_POINTS.len()
        );
        assert!(coverage_with(CI_SEED_COUNT / 3 + 1).missing_points(&seeds).is_empty());
    }
}
