//! Keeps jobs with an image off older agents, which do not give a job access to the files that the
//! image's `USER` owns.
//!
//! Only a node can determine whether an image sets `USER`, and most images work without that
//! access. So a job avoids older agents only if the other nodes could run it.

use super::unsatisfiable::find_group_with_too_few_nodes;
use yard_common::id::QueueId;
use yard_core::command::capability::{IMAGE, IMAGE_USER};
use yard_core::feature;
use yard_core::job::CompiledJob;
use yard_core::state::{Node, State};

/// Restricts a job with an image to nodes with the `IMAGE_USER` capability, if those nodes could
/// run it.
pub(super) fn avoid_old_agents_if_possible(
    state: &State,
    queue: QueueId,
    compiled: CompiledJob,
) -> CompiledJob {
    let has_old_agent = |node: &Node| {
        node.inventory.has_capability(IMAGE) && !node.inventory.has_capability(IMAGE_USER)
    };
    let can_restrict = compiled.has_image() && state.feature_level >= feature::RESTORE_AND_ACCESS;
    if !can_restrict || !state.nodes.iter().any(|(_, node)| has_old_agent(node)) {
        return compiled;
    }
    let mut restricted_job = compiled.clone();
    restricted_job.require_capability(IMAGE_USER);
    let fits_without_old_agents =
        find_group_with_too_few_nodes(state, &state.queues[queue], &restricted_job.shape).is_none();
    if fits_without_old_agents { restricted_job } else { compiled }
}
