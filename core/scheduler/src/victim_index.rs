//! An index of the attempts that a preemption could stop or wait for.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::AllocationId;
use yard_core::sharing::VictimProfile;
use yard_core::state::State;

/// The running attempts that may be preempted, and all attempts that are being stopped. Part of the
/// scheduler's cache, which outlives a round.
#[derive(Clone, Debug, Default)]
pub(crate) struct VictimIndex {
    /// The attempts that may be preempted, grouped by the properties that preemption rules depend
    /// on. Each is `(unsaved_since_ms, allocation, started_at_ms)`. The first value is the time
    /// since which the attempt has saved no checkpoint.
    pub(crate) preemptible_by_profile: BTreeMap<VictimProfile, BTreeSet<(u64, AllocationId, u64)>>,
    /// The attempts that are being stopped, whether preemptible or not.
    pub(crate) stopping_attempts: BTreeSet<AllocationId>,
}

impl VictimIndex {
    pub(crate) fn has_no_preemptible_attempts(&self) -> bool {
        self.preemptible_by_profile.is_empty()
    }

    pub(crate) fn insert(&mut self, state: &State, allocation_id: AllocationId) {
        let allocation = state.allocations.get(allocation_id);
        let Some(allocation) = allocation.filter(|it| it.holds_resources()) else { return };
        let job = &state.jobs[allocation.job];
        if allocation.stop_cause.is_some() {
            self.stopping_attempts.insert(allocation_id);
        } else if state.is_reclaimable(job) {
            // This one check covers both reasons to preempt, a guarantee and a higher priority: a
            // job that a higher priority may preempt is always reclaimable too.
            let attempts =
                self.preemptible_by_profile.entry(state.victim_profile(allocation)).or_default();
            attempts.insert((
                allocation.unsaved_since_ms(),
                allocation_id,
                allocation.started_at_ms(),
            ));
        }
    }

    pub(crate) fn remove(&mut self, state: &State, allocation_id: AllocationId) {
        let Some(allocation) = state.allocations.get(allocation_id) else { return };
        let profile = state.victim_profile(allocation);
        self.stopping_attempts.remove(&allocation_id);
        let Some(attempts) = self.preemptible_by_profile.get_mut(&profile) else { return };
        attempts.remove(&(
            allocation.unsaved_since_ms(),
            allocation_id,
            allocation.started_at_ms(),
        ));
        if attempts.is_empty() {
            self.preemptible_by_profile.remove(&profile);
        }
    }
}
