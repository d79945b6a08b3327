//! Warns about a job that would exceed a quota even on an otherwise empty cluster.

use crate::api::jobs::exclusive_nodes::ExclusiveNodes;
use crate::api::jobs::explain::message::quota_excess_to_proto;
use yard_common::id::PrincipalId;
use yard_core::command::JobSubmission;
use yard_core::job::{RequestedAmount, TaskShape};
use yard_core::sharing::Charge;
use yard_core::state::{QuotaExcess, QuotaSubjects, QuotaTable, QuotaUsage, State};
use yard_present::view::constraint;
use yard_proto::v1;

/// The `field` value of the warning.
pub(super) const QUOTA_FIELD: &str = "quota";

/// A warning if each of the job's alternative task shapes (resource requests) exceeds a quota on
/// its own, even at its smallest size.
pub(super) fn exceeded_quota_warning(
    state: &State,
    owner: PrincipalId,
    submission: &JobSubmission,
) -> Option<v1::Warning> {
    let subjects =
        QuotaSubjects { queue: submission.queue, workspace: submission.workspace, owner };
    let unused_quotas = state.quota_table.without_usage();
    let job = &submission.compiled;
    let warning_for = |shape: &TaskShape| {
        let gpu_model = only_gpu_model(shape);
        let request = minimum_resources(shape);
        let excess = first_excess_on_model(state, &unused_quotas, &subjects, gpu_model, request);
        if let Some(excess) = excess {
            let excess = quota_excess_to_proto(state, &excess);
            return Some(constraint::request_exceeds_quota_warning(&excess));
        }
        let nodes = ExclusiveNodes::find(state, submission.queue, job, shape)?;
        let excess =
            quota_excess_to_proto(state, &nodes.smallest_excess(&unused_quotas, &subjects)?);
        Some(constraint::exclusive_nodes_exceed_quota_warning(&excess))
    };
    let (message, fix) = warning_for(&job.shape)?;
    if job.other_shapes.iter().any(|shape| warning_for(shape).is_none()) {
        return None;
    }
    Some(v1::Warning { field: QUOTA_FIELD.into(), message, fix })
}

/// The first of `quotas` that `usage` would exceed, if its GPUs were of `gpu_model`.
pub(crate) fn first_excess_on_model(
    state: &State,
    quotas: &QuotaTable,
    subjects: &QuotaSubjects,
    gpu_model: Option<&str>,
    usage: QuotaUsage,
) -> Option<QuotaExcess> {
    let gpu_model = gpu_model.and_then(|model| state.sharing.gpu_model_slot(model));
    quotas.first_excess(subjects, &Charge { gpu_model, ..Charge::default() }.applied_to(usage))
}

/// The GPU model that a task must have, if it accepts only one. All GPUs of a gang have one model.
fn only_gpu_model(shape: &TaskShape) -> Option<&str> {
    shape.groups.iter().find_map(|group| match group.gpus.models.as_slice() {
        [model] => Some(model.as_str()),
        _ => None,
    })
}

/// The minimum resources of one task. Default amounts depend on the node, and count as 0.
pub(crate) fn minimum_resources(shape: &TaskShape) -> QuotaUsage {
    let explicit_or_zero = |amount: RequestedAmount| match amount {
        RequestedAmount::Exactly(amount) => amount,
        RequestedAmount::Auto => 0,
    };
    let mut total = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
    for group in &shape.groups {
        let add_for_all_nodes = |sum: &mut u64, per_node: u64| {
            *sum = sum.saturating_add(per_node.saturating_mul(group.nodes_min.into()));
        };
        add_for_all_nodes(&mut total.gpu_parts, group.gpus.parts());
        add_for_all_nodes(&mut total.amounts.cpu_milli, explicit_or_zero(group.cpus));
        add_for_all_nodes(&mut total.amounts.memory_bytes, explicit_or_zero(group.memory));
        add_for_all_nodes(&mut total.amounts.disk_bytes, group.disk.0);
    }
    total
}
