//! Sends a spare node the assignments that it would run, so that it can prefetch their data
//! (docs/adr/failures.md).

use yard_common::id::{AllocationId, NodeId};
use yard_convert::detail::spare_assignments_message;
use yard_core::state::State;
use yard_proto::internal::SpareAssignments;

/// The allocations in the last [`SpareAssignments`] list that one control stream has sent.
#[derive(Default)]
pub(super) struct SentSpareAssignments(Option<Vec<AllocationId>>);

impl SentSpareAssignments {
    /// Returns the assignments for which the node is a spare, and records that list as sent.
    /// Returns `None` if the agent already has the list.
    pub(super) fn next_list_to_send(
        &mut self,
        state: &State,
        id: NodeId,
    ) -> Option<SpareAssignments> {
        let allocations = allocations_to_prefetch(state, id);
        if self.0.as_ref() == Some(&allocations) {
            return None;
        }
        Some(spare_assignments_message(state, id, self.0.insert(allocations)))
    }
}

/// The allocations for which a node is a spare, and whose data it can prefetch now.
fn allocations_to_prefetch(state: &State, node: NodeId) -> Vec<AllocationId> {
    let can_prefetch = |id: &AllocationId| {
        let compiled = &state.jobs[state.allocations[*id].job].compiled;
        // A spare must not resolve the image's tag, since the gang may get another digest. The
        // list is checked at every ping, so the spare receives the digest soon after it is pinned.
        let awaits_digest = compiled.has_image() && state.image_digest(*id).is_none();
        compiled.has_data_to_prefetch() && !awaits_digest
    };
    state.spares_on(node).map(|(id, _)| id).filter(can_prefetch).collect()
}
