//! Warns about a job that would exceed a quota even on an otherwise empty cluster.

use super::exclusive_gpus::minimum_gpus_by_model;
use yard_common::gpu::WHOLE_GPU_PARTS;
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
    let check = QuotaCheck {
        state,
        submission,
        subjects: QuotaSubjects { queue: submission.queue, workspace: submission.workspace, owner },
        unused_quotas: state.quota_table.without_usage(),
    };
    let warning_of_first_choice = check.warning_for(&submission.compiled.shape)?;
    let other_shapes = &submission.compiled.other_shapes;
    let has_allowed_shape = other_shapes.iter().any(|shape| check.warning_for(shape).is_none());
    (!has_allowed_shape).then_some(warning_of_first_choice)
}

/// Checks the task shapes of a new job against its quotas, as if no other job used them.
struct QuotaCheck<'a> {
    state: &'a State,
    submission: &'a JobSubmission,
    subjects: QuotaSubjects,
    unused_quotas: QuotaTable,
}

impl QuotaCheck<'_> {
    fn warning_for(&self, shape: &TaskShape) -> Option<v1::Warning> {
        let (message, fix) = match self.excess(only_gpu_model(shape), minimum_resources(shape)) {
            Some(excess) => constraint::request_exceeds_quota_warning(&self.to_proto(&excess)),
            None => {
                let excess = self.excess_of_exclusive_nodes(shape)?;
                constraint::exclusive_nodes_exceed_quota_warning(&self.to_proto(&excess))
            }
        };
        Some(v1::Warning { field: QUOTA_FIELD.into(), message, fix })
    }

    /// The smallest excess, if a task is exclusive and every choice of nodes exceeds a quota.
    fn excess_of_exclusive_nodes(&self, shape: &TaskShape) -> Option<QuotaExcess> {
        if !shape.is_exclusive {
            return None;
        }
        let queue = self.state.queues.get(self.submission.queue)?;
        let mut excesses = Vec::new();
        for gpus in minimum_gpus_by_model(self.state, queue, &self.submission.compiled, shape) {
            let gpu_parts = gpus.count * u64::from(WHOLE_GPU_PARTS);
            let usage = QuotaUsage { gpu_parts, ..minimum_resources(shape) };
            excesses.push(self.excess(gpus.model, usage)?);
        }
        excesses.into_iter().min_by_key(|excess| excess.requested)
    }

    fn excess(&self, gpu_model: Option<&str>, usage: QuotaUsage) -> Option<QuotaExcess> {
        let gpu_model = gpu_model.and_then(|model| self.state.sharing.gpu_model_slot(model));
        let charged_usage = Charge { gpu_model, ..Charge::default() }.applied_to(usage);
        self.unused_quotas.first_excess(&self.subjects, &charged_usage)
    }

    fn to_proto(&self, excess: &QuotaExcess) -> v1::LimitPassed {
        let gpu_model = excess.gpu_model.map_or("", |slot| self.state.sharing.gpu_model_name(slot));
        v1::LimitPassed {
            scope: Some(yard_convert::quota_scope_to_proto(self.state, excess.scope)),
            what: excess.resource.into(),
            limit: excess.limit,
            // The amount that other jobs use.
            held: 0,
            asked: excess.requested,
            gpu_model: gpu_model.into(),
        }
    }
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
