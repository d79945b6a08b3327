//! Keeps jobs off older agents if only a node can determine whether that matters, and the other
//! nodes could run them:
//!
//! - Older agents do not give a job access to the files that its image's `USER` owns.
//! - They do not read a manifest in UTF-16, or one whose lines end with CR alone.

use super::unsatisfiable::find_group_with_too_few_nodes;
use yard_common::id::QueueId;
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_core::command::capability::{BATCH, BATCH_MANIFESTS, IMAGE, IMAGE_USER};
use yard_core::feature;
use yard_core::job::CompiledJob;
use yard_core::state::{Node, State};

/// Restricts a job to nodes with the capabilities that it may need, if those nodes could run it.
pub(super) fn avoid_old_agents_if_possible(
    state: &State,
    queue: QueueId,
    spec: &JobSpec,
    mut compiled: CompiledJob,
) -> CompiledJob {
    let may_have_manifest = spec.batch.as_ref().is_some_and(Batch::may_have_manifest);
    // Each rule has a condition, its feature level, the capability that an older agent has, and the
    // one that it lacks.
    let rules = [
        (compiled.has_image(), feature::RESTORE_AND_ACCESS, IMAGE, IMAGE_USER),
        (may_have_manifest, feature::EXPERIMENTS, BATCH, BATCH_MANIFESTS),
    ];
    for (applies, level, old_capability, new_capability) in rules {
        let has_old_agent = |node: &Node| {
            node.inventory.has_capability(old_capability)
                && !node.inventory.has_capability(new_capability)
        };
        let can_restrict = applies && state.feature_level >= level;
        if !can_restrict || !state.nodes.iter().any(|(_, node)| has_old_agent(node)) {
            continue;
        }
        let mut restricted_job = compiled.clone();
        restricted_job.require_capability(new_capability);
        if find_group_with_too_few_nodes(state, &state.queues[queue], &restricted_job.shape)
            .is_none()
        {
            compiled = restricted_job;
        }
    }
    compiled
}
