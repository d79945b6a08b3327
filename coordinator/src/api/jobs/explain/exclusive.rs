//! Adds to an explanation what is specific to an exclusive job, which gets whole nodes.

use crate::api::jobs::exclusive_nodes::ExclusiveNodes;
use crate::api::jobs::requirements::minimum_resources;
use yard_core::state::{Job, State};
use yard_present::view::{constraint, remark, unsatisfiable};
use yard_proto::v1;
use yard_proto::v1::constraint::What as ConstraintKind;

/// Amends the explanation of a waiting exclusive job where it would otherwise mislead: if there are
/// enough nodes but too few of one GPU model, or if whole nodes are too large for a quota.
pub(super) fn explain_whole_nodes(state: &State, job: &Job, explanation: &mut v1::Explanation) {
    if explanation.outlook() != v1::Outlook::Waits {
        return;
    }
    let compiled = &job.compiled;
    let Some(nodes) = ExclusiveNodes::find(state, job.queue, compiled, &compiled.shape) else {
        return;
    };
    if nodes.need_mixed_models() {
        return remark::append(explanation, remark::note(unsatisfiable::EXCLUSIVE_MODEL_RULE));
    }
    let quotas_without_usage = state.quota_table.without_usage();
    let has_small_enough_nodes =
        nodes.unavoidable_excess(&quotas_without_usage, &State::quota_subjects(job)).is_none();
    let requested_gpu_parts = minimum_resources(&compiled.shape).gpu_parts;
    for obstacle in &mut explanation.constraints {
        if let Some(ConstraintKind::Limit(excess)) = &obstacle.what
            && excess.asked > excess.limit
        {
            if has_small_enough_nodes {
                obstacle.text = constraint::describe_wait_for_smaller_nodes(excess);
            } else if excess.what == "gpus" && requested_gpu_parts <= excess.limit {
                obstacle.text = constraint::describe_exclusive_nodes_over_quota(excess);
            }
        }
    }
}
