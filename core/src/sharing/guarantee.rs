//! Guarantees: the resources that a workspace may always use, and may reclaim from others.
//!
//! GPUs are counted in *GPU parts*: ten-thousandths of a GPU.

use super::{GpuModelSlot, PartsByModel, Sharing};
use crate::state::QuotaUsage;
use yard_common::id::WorkspaceId;

/// The guaranteed resources of a workspace. An amount of 0 means no guarantee.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Guarantee {
    /// GPUs of any model that has no guarantee of its own, in ten-thousandths.
    pub gpu_parts: u64,
    /// GPUs of specific models, in addition to `gpu_parts`.
    pub gpu_parts_by_model: PartsByModel,
    /// CPUs, in thousandths. They apply to jobs without GPUs, and to all jobs if no GPUs are
    /// guaranteed.
    pub cpu_milli: u64,
}

/// Which part of a guarantee applies to a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ResourceKind {
    /// The job requests no GPUs.
    Cpus,
    /// The job requests GPUs. The value is their model, if a guarantee or a quota has named it.
    Gpus(Option<GpuModelSlot>),
}

impl ResourceKind {
    /// The kind of a job that does or does not request GPUs.
    #[must_use]
    pub fn new(uses_gpus: bool, gpu_model: Option<GpuModelSlot>) -> ResourceKind {
        if uses_gpus { ResourceKind::Gpus(gpu_model) } else { ResourceKind::Cpus }
    }
}

impl Guarantee {
    /// Whether a workspace's total usage is within the part of the guarantee for `kind`.
    #[must_use]
    pub fn covers(&self, total_usage: &QuotaUsage, kind: ResourceKind) -> bool {
        self.unused_amount(total_usage, kind).is_some()
    }

    /// Whether one of the GPU guarantees, for a specific model or for any model, has at least
    /// `needed_gpu_parts` unused. If that amount is 0, or no GPUs are guaranteed, returns whether
    /// any guaranteed CPUs are unused instead.
    #[must_use]
    pub fn has_unused(&self, total_usage: &QuotaUsage, needed_gpu_parts: u64) -> bool {
        let has_at_least = |kind, amount: u64| {
            self.unused_amount(total_usage, kind).is_some_and(|unused| unused >= amount)
        };
        if needed_gpu_parts == 0 || !self.has_gpus() {
            return has_at_least(ResourceKind::Cpus, 1);
        }
        let mut models = self.gpu_parts_by_model.iter().map(|(slot, _)| Some(slot)).chain([None]);
        models.any(|model| has_at_least(ResourceKind::Gpus(model), needed_gpu_parts))
    }

    fn has_gpus(&self) -> bool {
        self.gpu_parts > 0 || self.gpu_parts_by_model != PartsByModel::default()
    }

    /// How much of the guarantee for `kind` is unused; `None` if there is no such guarantee, or if
    /// it is exceeded.
    fn unused_amount(&self, total_usage: &QuotaUsage, kind: ResourceKind) -> Option<u64> {
        let unused =
            |guaranteed: u64, used| guaranteed.checked_sub(used).filter(|_| guaranteed > 0);
        let used = total_usage.toward_guarantee();
        let used_by_model = &total_usage.charged.toward_guarantee_by_model;
        match kind {
            ResourceKind::Gpus(Some(slot)) if self.gpu_parts_by_model.get(slot) > 0 => {
                unused(self.gpu_parts_by_model.get(slot), used_by_model.get(slot))
            }
            ResourceKind::Gpus(_) if self.has_gpus() => {
                let guaranteed_models = self.gpu_parts_by_model.iter();
                let guaranteed_models_usage: u64 =
                    guaranteed_models.map(|(slot, _)| used_by_model.get(slot)).sum();
                unused(self.gpu_parts, used.gpu_parts.saturating_sub(guaranteed_models_usage))
            }
            ResourceKind::Gpus(_) | ResourceKind::Cpus => unused(self.cpu_milli, used.cpu_milli),
        }
    }
}

impl Sharing {
    /// The guarantee of a workspace. Its amounts for specific GPU models are stored separately from
    /// the others, which are in the workspace's *entitlement*, next to its fair-share weight.
    #[must_use]
    pub fn guarantee(&self, workspace: WorkspaceId) -> Guarantee {
        let entitlement = self.entitlement(workspace);
        Guarantee {
            gpu_parts: entitlement.gpu_parts,
            gpu_parts_by_model: self.model_guarantees.get(&workspace).copied().unwrap_or_default(),
            cpu_milli: entitlement.cpu_milli,
        }
    }

    /// The workspaces that have a guarantee. A workspace may appear twice.
    pub fn workspaces_with_guarantee(&self) -> impl Iterator<Item = WorkspaceId> {
        let entitlements = self.entitlements.iter();
        let guarantees = entitlements
            .filter(|(_, entitlement)| entitlement.gpu_parts > 0 || entitlement.cpu_milli > 0);
        guarantees.map(|(id, _)| *id).chain(self.model_guarantees.iter().map(|(id, _)| *id))
    }

    /// The *slot* of a GPU model: its index in `gpu_models`. `None` if no guarantee or quota has
    /// named the model.
    #[must_use]
    pub fn gpu_model_slot(&self, model: &str) -> Option<GpuModelSlot> {
        self.gpu_models.iter().find(|(_, name)| ***name == *model).map(|(slot, _)| *slot)
    }

    /// The name of the GPU model in a slot.
    #[must_use]
    pub fn gpu_model_name(&self, slot: GpuModelSlot) -> &str {
        self.gpu_models.get(&slot).map_or("", |name| name)
    }
}
