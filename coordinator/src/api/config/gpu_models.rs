//! Guarantees and quotas on specific GPU models.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use std::collections::BTreeSet;
use yard_common::gpu::model_name;
use yard_core::command::Command;
use yard_core::sharing::SharingCommand;
use yard_core::state::State;
use yard_proto::v1;

impl Api {
    pub(super) async fn set_model_guarantee(
        &self,
        caller: &ApiCaller,
        request: v1::SetModelGuaranteeRequest,
    ) -> Result<v1::GpuModelChanged, Refusal> {
        let view = self.view(caller, None).await?;
        let gpu_model = resolve_gpu_model(&view.state, &request.gpu_model)?;
        let command = Command::Sharing(SharingCommand::SetModelGuarantee {
            workspace: view.workspace(&request.workspace)?,
            gpu_model: gpu_model.as_str().into(),
            gpu_parts: request.gpu_parts,
        });
        let changed = self.write_and_acknowledge(caller, &request.request_id, command).await?;
        Ok(v1::GpuModelChanged { applied_index: changed.applied_index, gpu_model })
    }

    pub(super) async fn set_model_quota(
        &self,
        caller: &ApiCaller,
        request: v1::SetModelLimitRequest,
    ) -> Result<v1::GpuModelChanged, Refusal> {
        let view = self.view(caller, None).await?;
        let gpu_model = resolve_gpu_model(&view.state, &request.gpu_model)?;
        let command = Command::Sharing(SharingCommand::SetModelQuota {
            scope: yard_convert::quota_scope_from_proto(&view.state, request.scope.as_ref())?,
            gpu_model: gpu_model.as_str().into(),
            gpu_parts: request.gpu_parts,
        });
        let changed = self.write_and_acknowledge(caller, &request.request_id, command).await?;
        Ok(v1::GpuModelChanged { applied_index: changed.applied_index, gpu_model })
    }
}

/// Resolves a user's spelling of a GPU model to the name that nodes report. The model must be that
/// of a node or of a managed pool's shape. A model that a guarantee or a quota has named is
/// accepted too, so that the guarantee or quota can be removed even if no node has the model now.
fn resolve_gpu_model(state: &State, text: &str) -> Result<String, Refusal> {
    let node_gpus = state.nodes.iter().flat_map(|(_, node)| node.inventory.devices.iter());
    let node_sizes = state.pools.iter().flat_map(|(_, pool)| pool.node_sizes.iter().flatten());
    let pool_gpus = node_sizes.filter_map(|size| size.first_gpu.as_ref());
    let models: BTreeSet<&str> = node_gpus.chain(pool_gpus).map(|gpu| gpu.model.as_str()).collect();
    let is_known = |name: &String| {
        models.contains(name.as_str()) || state.sharing.gpu_model_slot(name).is_some()
    };
    spellings(text).into_iter().find(is_known).ok_or_else(|| {
        let fix = if models.is_empty() {
            "add nodes with GPUs first".to_string()
        } else {
            format!("choose from {}", Vec::from_iter(models.iter().copied()).join(", "))
        };
        let problem = format!("no node or pool has the GPU model \"{text:.80}\"; {fix}");
        Refusal::invalid("gpu_model", &problem)
    })
}

/// The names that a text can mean, the most literal one first.
fn spellings(text: &str) -> [String; 3] {
    let hyphenated = text.trim().to_ascii_lowercase().replace([' ', '_'], "-");
    let short_name = model_name(&hyphenated);
    [text.into(), hyphenated, short_name]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn product_names_resolve_to_reported_models() {
        for (text, model) in [
            ("H100", "h100"),
            ("NVIDIA H100 80GB HBM3", "h100"),
            ("RTX_4090", "rtx4090"),
            ("My Own", "my-own"),
        ] {
            assert!(spellings(text).iter().any(|spelling| spelling == model), "{text}");
        }
        assert!(resolve_gpu_model(&State::default(), "h100").is_err());
    }
}
