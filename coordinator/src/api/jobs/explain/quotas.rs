//! The advice for a task that waits because of a quota.

use crate::api::jobs::requirements::is_unsatisfiable;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_core::state::{Job, State};
use yard_present::view::{constraint, remark};
use yard_proto::v1;
use yard_proto::v1::change::What as ChangeKind;
use yard_proto::v1::constraint::What as ConstraintKind;

/// Rounds and rewords the suggestion of a higher quota, so that an administrator can apply it as it
/// is. Also warns if too few nodes could ever run the job. The scheduler does not report that,
/// because it checks the quotas first and stops at one that is exceeded.
pub(super) fn refine_advice(state: &State, job: &Job, explanation: &mut v1::Explanation) {
    let exceeded_quota = explanation.constraints.iter().find_map(|entry| match &entry.what {
        Some(ConstraintKind::Limit(quota)) => Some(quota),
        _ => None,
    });
    let Some(exceeded_quota) = exceeded_quota else { return };
    for change in &mut explanation.changes {
        if let Some(ChangeKind::Limit(higher_quota)) = &mut change.what {
            // GPU quotas are set in whole GPUs.
            if higher_quota.what == "gpus" {
                higher_quota.bound = higher_quota.bound.next_multiple_of(WHOLE_GPU_PARTS.into());
            }
            change.text = constraint::describe_higher_quota(exceeded_quota, higher_quota.bound);
        }
    }
    let Some(queue) = state.queues.get(job.queue) else { return };
    let mut shapes = std::iter::once(&job.compiled.shape).chain(&job.compiled.other_shapes);
    if shapes.all(|shape| is_unsatisfiable(state, queue, shape)) {
        let text = "a higher quota would not be enough: too few nodes could ever run the job";
        remark::append(explanation, remark::warning(text));
    }
}
