//! Warns about a job that would exceed a quota even on an otherwise empty cluster.

use yard_common::id::PrincipalId;
use yard_core::command::JobSubmission;
use yard_core::job::{RequestedAmount, TaskShape};
use yard_core::sharing::Charge;
use yard_core::state::{QuotaSubjects, QuotaUsage, State};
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
    let quota_subjects =
        QuotaSubjects { queue: submission.queue, workspace: submission.workspace, owner };
    let quotas_without_usage = state.quota_table.without_usage();
    let excess_of = |shape: &TaskShape| {
        let gpu_model = only_gpu_model(shape).and_then(|model| state.sharing.gpu_model_slot(model));
        let usage = Charge { gpu_model, ..Charge::default() }.applied_to(minimum_resources(shape));
        quotas_without_usage.first_excess(&quota_subjects, &usage)
    };
    let excess_of_first_choice = excess_of(&submission.compiled.shape)?;
    if submission.compiled.other_shapes.iter().any(|shape| excess_of(shape).is_none()) {
        return None;
    }
    let exceeded_limit = v1::LimitPassed {
        scope: Some(yard_convert::quota_scope_to_proto(state, excess_of_first_choice.scope)),
        what: excess_of_first_choice.resource.into(),
        limit: excess_of_first_choice.limit,
        // The amount that other jobs use.
        held: 0,
        asked: excess_of_first_choice.requested,
        gpu_model: excess_of_first_choice
            .gpu_model
            .map_or("", |slot| state.sharing.gpu_model_name(slot))
            .into(),
    };
    let (message, fix) = constraint::request_exceeds_quota_warning(&exceeded_limit);
    Some(v1::Warning { field: QUOTA_FIELD.into(), message, fix })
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
