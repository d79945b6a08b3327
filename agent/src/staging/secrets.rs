//! The stage that fetches a job's secrets, and keeps them in memory while its assignment exists.
//!
//! The job's spec determines its secrets, and a coordinator sends them only to a node that has one
//! of its assignments.

use super::{Stage, StageFuture, StagedAssignment};
use crate::cluster::link;
use crate::driver::PreflightFailure;
use yard_agent_base::secret_files::{self, NO_TMPFS_MESSAGE, SecretDirectory, Value, Values};
use yard_common::cause::PrepareStep;
use yard_core::feature;
use yard_core::launch::LaunchSpec;
use yard_proto::internal::SecretsRequest;

pub(super) struct Secrets;

impl Stage for Secrets {
    fn name(&self) -> &'static str {
        "secrets"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        !launch.secrets.is_empty()
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), PreflightFailure>> {
        Box::pin(store_secrets(staged))
    }

    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        let root = staged.context.paths.root().to_path_buf();
        let id = staged.orders.id;
        Box::pin(async move {
            // A job may have left a tree of any size there.
            let removal = tokio::task::spawn_blocking(move || secret_files::remove(&root, id));
            if let Err(error) = removal.await {
                tracing::warn!(%error, "the removal of a job's secrets was interrupted");
            }
        })
    }
}

async fn store_secrets(staged: &StagedAssignment) -> Result<(), PreflightFailure> {
    let failed = |why: String| PreflightFailure { step: PrepareStep::Secret, why };
    let place = SecretDirectory::of(staged.context.paths.root(), staged.orders.id);
    let place = place.ok_or_else(|| failed(NO_TMPFS_MESSAGE.into()))?;
    let mut values = fetch_all(staged, PrepareStep::Secret).await?;
    // The job must not see the credentials of its volumes or its image.
    let wanted = &staged.launch.secrets;
    values.0.retain(|value| wanted.iter().any(|secret| *secret.name == *value.name));
    place.write(&values).map_err(|error| failed(format!("cannot store the job's secrets: {error}")))
}

/// Fetches the secrets of the job, its volumes and its image. A failure is attributed to `step`,
/// unless the coordinators cannot decrypt a secret.
pub(super) async fn fetch_all(
    staged: &StagedAssignment,
    step: PrepareStep,
) -> Result<Values, PreflightFailure> {
    let id = staged.orders.id;
    let allocation_id = id.allocation.0;
    let group = id.group.into();
    let request = SecretsRequest { allocation_id, group, volumes_only: false };
    let call = |mut client: link::Client| async move { client.secrets(request).await };
    let response =
        link::call_any_with_status(&staged.context.cluster, call).await.map_err(|status| {
            // Below this feature level, an older agent may have to read this attempt's record.
            let is_step_supported = staged.orders.assignment.level >= feature::OPERATIONS;
            let is_key_lost = is_step_supported && status.code() == tonic::Code::DataLoss;
            let step = if is_key_lost { PrepareStep::SecretKey } else { step };
            PreflightFailure { step, why: status.message().into() }
        })?;
    let values = response.secrets.into_iter().map(|secret| Value {
        name: secret.name,
        data: secret.value.unwrap_or_default().data.into(),
    });
    Ok(Values(values.collect()))
}
