//! Keeps an attempt that may write to shared storage from ending while its ranks on a lost node may
//! still run. Its next attempt, and the jobs that depend on it, would otherwise overlap with them.
//! [`crate::lease`] explains why a fixed wait is enough.

use super::Context;
use crate::command::capability;
use crate::job::IsolationClass;
use crate::limits::FROZEN_AFTER_LOSS_MS;
use crate::state::{Allocation, State, Timer};
use crate::{feature, mutant};
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::AssignmentState;

impl State {
    /// Starts the wait for the ranks on `node`, which is lost, if the attempt needs one.
    pub(super) fn await_frozen_ranks(&mut self, context: &Context, id: AllocationId, node: NodeId) {
        let compiled = &self.jobs[self.allocations[id].job].compiled;
        let node = &self.nodes[node];
        // An image hides the node's own mounts.
        let may_write_shared_storage = compiled.shared_storage_marker.is_some()
            || self.pools[node.pool].has_writable_volumes()
            || node.inventory.has_capability(capability::SHARED_STORAGE) && !compiled.has_image();
        // The ranks of the other classes are dead by now.
        if may_write_shared_storage
            && compiled.isolation.class == IsolationClass::Fenced
            && self.feature_level >= feature::VERIFIED_RESULTS
            && !mutant!("next_attempt_ignores_old_writer")
        {
            let frozen_by_ms = context.now_plus_ms(FROZEN_AFTER_LOSS_MS);
            self.allocations[id].frozen_by_ms = Some(frozen_by_ms);
            self.timers.set(frozen_by_ms, Timer::RanksFrozen(id));
        }
    }

    pub(super) fn on_ranks_frozen(&mut self, context: &mut Context, id: AllocationId) {
        // The node may have returned, or rebooted.
        if self.allocations.get(id).is_some() {
            self.end_allocation_if_over(context, id);
        }
    }
}

impl Allocation {
    /// Whether ranks on a lost node may still write to shared storage.
    pub(super) fn may_have_lost_writer(&self, now_ms: u64) -> bool {
        self.frozen_by_ms.is_some_and(|frozen_by_ms| now_ms < frozen_by_ms)
            && self.assignments.iter().any(|assignment| assignment.state == AssignmentState::Gone)
    }
}
