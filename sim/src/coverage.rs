//! Coverage points: feared states that a run must have reached. A test that never gets there proves
//! nothing.

use std::collections::BTreeMap;

/// Every point, by name. A run of `FULL_SEEDS` seeds or more fails if one was never reached.
pub const POINTS: &[&str] = &[
    "agent came back from maintenance",
    "agent died between writing and starting",
    "agent found its disk older than the truth",
    "answered request asked again",
    "arbiters vouched for a node",
    "attempt ended for its silence",
    "eviction limit held a node back",
    "cancel raced with the exit",
    "chain recalled",
    "closed queue met what had not started",
    "cluster grew",
    "dependency failed",
    "drain met what had not started",
    "duplicate submit answered",
    "exit reported after the node was lost",
    "flush of a member failed",
    "fewer tasks at a time than ran",
    "flush of an agent failed",
    "gang followed a stopped peer",
    "gang grew",
    "gang repaired",
    "gang stopped by one failure",
    "hold met what had not started",
    "in-doubt share reaped",
    "leader lost with uncommitted entries",
    "leader reached through another member",
    "limit set below what was held",
    "loss waited for arbiters",
    "machine had less than its jobs held",
    "member replaced",
    "member restarted from a snapshot",
    "node lost",
    "node returned",
    "node went over to a new lease",
    "overlap of a fenced attempt",
    "promise lifted",
    "retry budget spent",
    "shim died under its ranks",
    "spare replaced",
    "shim killed at its deadline",
    "snapshot installed",
    "snapshot sent to a member that was far behind",
    "stale leader refused",
    "stop waited for a checkpoint",
    "strict attempt killed at its deadline",
    "task ended at its limit by its node",
    "two leaders in one term",
    "uncommitted entries of a lost leader cut",
    "unsynced entries lost",
    "vote moved within a term",
    "wall clock jumped",
];

/// What users do every day, and what must have met work that was given out and had not started in
/// a third of the runs at least.
pub const COMMON: &[&str] = &[
    "hold met what had not started",
    "drain met what had not started",
    "closed queue met what had not started",
    "limit set below what was held",
    "fewer tasks at a time than ran",
];

/// Seeds from which on every point must have been reached.
pub const FULL_SEEDS: u64 = 1_000;

/// In how many runs each point was reached.
#[derive(Clone, Debug, Default)]
pub struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    /// Notes a point, in the coverage of one run.
    ///
    /// # Panics
    /// If the point is not listed.
    pub fn reach(&mut self, point: &'static str) {
        debug_assert!(POINTS.contains(&point), "the point '{point}' is not listed");
        self.0.insert(point, 1);
    }

    /// In how many runs.
    #[must_use]
    pub fn count(&self, point: &str) -> u64 {
        self.0.get(point).copied().unwrap_or(0)
    }

    /// Adds another run.
    pub fn add(&mut self, other: &Coverage) {
        for (point, runs) in &other.0 {
            *self.0.entry(point).or_default() += runs;
        }
    }

    /// The points that none of so many runs reached, or too few of them.
    #[must_use]
    pub fn missing(&self, runs: u64) -> Vec<&'static str> {
        let enough = |point: &str| match COMMON.contains(&point) {
            true => 3 * self.count(point) > runs,
            false => self.count(point) > 0,
        };
        POINTS.iter().copied().filter(|point| !enough(point)).collect()
    }
}
