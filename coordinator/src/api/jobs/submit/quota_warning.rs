//! Warns about a job that would exceed a quota even on an otherwise empty cluster.

use crate::api::jobs::exclusive_nodes::ExclusiveNodes;
use crate::api::jobs::explain::message::quota_excess_to_proto;
use crate::api::jobs::requirements::{first_excess_on_model, minimum_resources};
use yard_common::id::PrincipalId;
use yard_core::command::JobSubmission;
use yard_core::job::TaskShape;
use yard_core::state::{QuotaSubjects, State};
use yard_present::view::constraint;
use yard_proto::v1;

/// The `field` value of the warning.
const QUOTA_FIELD: &str = "quota";

/// A warning if a single task of the job exceeds a quota, even at the task's smallest size. If the
/// job has alternative task shapes (resource requests), all of them must exceed a quota.
pub(super) fn exceeded_quota_warning(
    state: &State,
    owner: PrincipalId,
    submission: &JobSubmission,
) -> Option<v1::Warning> {
    let subjects =
        QuotaSubjects { queue: submission.queue, workspace: submission.workspace, owner };
    let quotas_without_usage = state.quota_table.without_usage();
    let job = &submission.compiled;
    let warning_for = |shape: &TaskShape| {
        let gpu_model = only_gpu_model(shape);
        let request = minimum_resources(shape);
        let excess =
            first_excess_on_model(state, &quotas_without_usage, &subjects, gpu_model, request);
        if let Some(excess) = excess {
            let excess = quota_excess_to_proto(state, &excess);
            return Some(constraint::request_exceeds_quota_warning(&excess));
        }
        let nodes = ExclusiveNodes::find(state, submission.queue, job, shape)?;
        let excess = quota_excess_to_proto(
            state,
            &nodes.unavoidable_excess(&quotas_without_usage, &subjects)?,
        );
        Some(constraint::exclusive_nodes_exceed_quota_warning(&excess))
    };
    let (message, fix) = warning_for(&job.shape)?;
    if job.other_shapes.iter().any(|shape| warning_for(shape).is_none()) {
        return None;
    }
    Some(v1::Warning { field: QUOTA_FIELD.into(), message, fix })
}

/// The GPU model that a task must have, if it accepts only one. All GPUs of a gang have the same
/// model, so one group that accepts a single model decides it for the whole task.
fn only_gpu_model(shape: &TaskShape) -> Option<&str> {
    shape.groups.iter().find_map(|group| match group.gpus.models.as_slice() {
        [model] => Some(model.as_str()),
        _ => None,
    })
}
