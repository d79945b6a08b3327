//! Guarantees and quotas on specific GPU models, and the slots of those models.
//!
//! A *slot* is the index under which the state counts the GPUs of one model. There are at most
//! `NAMED_GPU_MODELS_MAX` slots. Amounts are in *GPU parts*: ten-thousandths of a GPU.

use crate::apply::Context;
use crate::apply::validation::{check_range, limit_reached};
use crate::command::{Object, QuotaScope, Rejection};
use crate::detail;
use crate::limits::{LABEL_BYTES_MAX, NAMED_GPU_MODELS_MAX};
use crate::sharing::{Charge, GpuModelSlot, PartsByModel};
use crate::state::State;
use yard_common::id::WorkspaceId;

impl State {
    pub(super) fn set_model_guarantee(
        &mut self,
        context: &mut Context,
        workspace: WorkspaceId,
        gpu_model: &str,
        gpu_parts: u64,
    ) -> Result<(), Rejection> {
        self.check_workspace_exists(workspace)?;
        check_range("gpus", gpu_parts, 0, u32::MAX.into())?;
        if gpu_parts == 0 && self.sharing.gpu_model_slot(gpu_model).is_none() {
            return Ok(());
        }
        let slot = self.get_or_assign_model_slot(gpu_model)?;
        let mut parts_by_model = self.sharing.guarantee(workspace).gpu_parts_by_model;
        parts_by_model.set(slot, gpu_parts);
        if parts_by_model == PartsByModel::default() {
            self.sharing.model_guarantees.remove(&workspace);
        } else {
            self.sharing.model_guarantees.insert(workspace, parts_by_model);
        }
        context.emit_changed(Object::Workspace(workspace));
        Ok(())
    }

    pub(super) fn set_model_quota(
        &mut self,
        context: &mut Context,
        scope: QuotaScope,
        gpu_model: &str,
        gpu_parts: Option<u64>,
    ) -> Result<(), Rejection> {
        let object = self.object_of_quota_scope(scope)?;
        if gpu_parts.is_none() && self.sharing.gpu_model_slot(gpu_model).is_none() {
            return Ok(());
        }
        let slot = self.get_or_assign_model_slot(gpu_model)?;
        self.quota_table.set_model_quota(scope, slot, gpu_parts);
        context.emit_changed(object);
        self.recall_tasks_over_quota(context, scope);
        Ok(())
    }

    /// Returns the slot of a GPU model. A model without a slot gets the first one that no guarantee
    /// or quota refers to. If that slot belongs to another model, the other model loses it.
    fn get_or_assign_model_slot(&mut self, model: &str) -> Result<GpuModelSlot, Rejection> {
        check_range("length of the GPU model", model.len(), 1, LABEL_BYTES_MAX)?;
        if let Some(slot) = self.sharing.gpu_model_slot(model) {
            return Ok(slot);
        }
        let is_in_use = |slot: GpuModelSlot| {
            let mut guarantees = self.sharing.model_guarantees.iter();
            self.quota_table.has_quota_on_gpu_model(slot)
                || guarantees.any(|(_, parts_by_model)| parts_by_model.get(slot) > 0)
        };
        let mut slots = (0u8..).take(NAMED_GPU_MODELS_MAX).map(GpuModelSlot);
        let slot = slots.find(|slot| !is_in_use(*slot)).ok_or_else(|| {
            limit_reached(detail::too_many_gpu_models(), NAMED_GPU_MODELS_MAX as u64)
        })?;
        self.sharing.gpu_models.insert(slot, model.into());
        self.recount_usage_by_model();
        Ok(slot)
    }

    /// Charges the running attempts to the current slots of their GPU models.
    fn recount_usage_by_model(&mut self) {
        for (id, allocation) in self.allocations.clone().iter() {
            let model = self.gpu_model_of(&allocation.assignments);
            let slot = model.and_then(|model| self.sharing.gpu_model_slot(model));
            if slot == allocation.charge().gpu_model {
                continue;
            }
            let subjects = State::quota_subjects(&self.jobs[allocation.job]);
            self.stop_charging_resources(&subjects, &allocation.quota_usage());
            self.allocations[id].charge =
                Charge { gpu_model: slot, ..allocation.charge() }.stored();
            self.charge_resources(&subjects, &self.allocations[id].quota_usage());
        }
    }
}
