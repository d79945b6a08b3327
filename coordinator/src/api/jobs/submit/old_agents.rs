//! Keeps a job off older agents whose limitations might affect it, provided that the other nodes
//! could run the job. Whether a limitation matters is not known at submission. The limitations are:
//!
//! - Older agents do not give a job access to the files that its image's `USER` owns.
//! - They do not read the item manifest of a batch scoring job if it is in UTF-16, or if its lines
//!   end with CR alone.
//! - They cannot be probed, so `auto_resume` does not restart a job that hangs on their nodes.

use crate::api::jobs::requirements::find_group_with_too_few_nodes;
use yard_common::id::QueueId;
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_core::command::JobSubmission;
use yard_core::command::capability::{
    BATCH, BATCH_MANIFESTS, CHECKPOINT_CHUNKS, IMAGE, IMAGE_USER, LAUNCH, MANAGED_CHECKPOINTS,
    PROBE,
};
use yard_core::feature;
use yard_core::job::CompiledJob;
use yard_core::state::{Node, State};
use yard_proto::v1::Warning;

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
        (compiled.auto_resumes(), feature::AUTO_RESUME, LAUNCH, PROBE),
    ];
    for (applies, level, old_capability, new_capability) in rules {
        let can_restrict = applies && state.feature_level >= level;
        if !can_restrict || !has_old_agent(state, old_capability, new_capability) {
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
    // Older agents would take chunks for damage. They are only slower, so they keep their share of
    // the jobs, which then use no chunks.
    if compiled.has_managed_checkpoints()
        && state.feature_level >= feature::LARGE_CHECKPOINTS
        && !has_old_agent(state, MANAGED_CHECKPOINTS, CHECKPOINT_CHUNKS)
    {
        compiled.require_capability(CHECKPOINT_CHUNKS);
    }
    compiled
}

/// A warning for a job with `auto_resume` that needs nodes whose agents cannot be probed.
pub(super) fn hang_restart_warning(state: &State, submission: &JobSubmission) -> Option<Warning> {
    let compiled = &submission.compiled;
    if !compiled.auto_resumes() || !has_old_agent(state, LAUNCH, PROBE) {
        return None;
    }
    let queue = state.queues.get(submission.queue)?;
    let can_run =
        |job: &CompiledJob| find_group_with_too_few_nodes(state, queue, &job.shape).is_none();
    let mut restricted_job = compiled.clone();
    restricted_job.require_capability(PROBE);
    let message = "the job needs nodes whose agents are older than 0.15.0, and is not restarted \
                   if it hangs there";
    let fix = "ask an operator to upgrade those agents";
    let warning = Warning { field: "auto_resume".into(), message: message.into(), fix: fix.into() };
    (can_run(compiled) && !can_run(&restricted_job)).then_some(warning)
}

/// Whether some node has `old_capability`, but not `new_capability`.
fn has_old_agent(state: &State, old_capability: &str, new_capability: &str) -> bool {
    let is_old = |node: &Node| {
        node.inventory.has_capability(old_capability)
            && !node.inventory.has_capability(new_capability)
    };
    state.nodes.iter().any(|(_, node)| is_old(node))
}
