//! The stage that fetches a job's secrets, and keeps them on a tmpfs while its assignment exists.
//!
//! The job's spec determines which secrets it gets. A coordinator sends them only to a node that
//! has an assignment of the job, or is a spare for the job.

use super::{Stage, StageFuture, StagedAssignment};
use crate::cluster::link;
use crate::driver::StartFailure;
use yard_agent_base::secret_files::{
    self, NO_TMPFS_MESSAGE, NamedSecret, SecretDirectory, Secrets,
};
use yard_common::cause::PrepareStep;
use yard_core::launch::LaunchSpec;
use yard_proto::internal::SecretsRequest;

pub(super) struct SecretsStage;

impl Stage for SecretsStage {
    fn name(&self) -> &'static str {
        "secrets"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        !launch.secrets.is_empty()
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(fetch_and_store(staged))
    }

    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        let data_dir = staged.context.paths.root().to_path_buf();
        let id = staged.shim_input.id;
        Box::pin(async move {
            // Use a blocking thread: a job may have left any number of files in the secret
            // directory.
            let removal = tokio::task::spawn_blocking(move || secret_files::remove(&data_dir, id));
            if let Err(error) = removal.await {
                tracing::warn!(%error, "the removal of a job's secrets was interrupted");
            }
        })
    }
}

async fn fetch_and_store(staged: &StagedAssignment) -> Result<(), StartFailure> {
    let secret_failure = |reason: String| StartFailure { step: PrepareStep::Secret, reason };
    let directory =
        SecretDirectory::for_assignment(staged.context.paths.root(), staged.shim_input.id);
    let directory = directory.ok_or_else(|| secret_failure(NO_TMPFS_MESSAGE.into()))?;
    let Secrets(mut secrets) = fetch_all(staged, PrepareStep::Secret).await?;
    // The job must not see the credentials of its volumes or its image.
    let requested_secrets = &staged.launch.secrets;
    secrets
        .retain(|secret| requested_secrets.iter().any(|requested| *requested.name == *secret.name));
    directory
        .write_values(&Secrets(secrets))
        .map_err(|error| secret_failure(format!("cannot store the job's secrets: {error}")))
}

/// Fetches the secrets of the job, its volumes and its image. A failure is attributed to `step`, or
/// to `PrepareStep::SecretKey` if the coordinators cannot decrypt a secret.
pub(super) async fn fetch_all(
    staged: &StagedAssignment,
    step: PrepareStep,
) -> Result<Secrets, StartFailure> {
    let id = staged.shim_input.id;
    let allocation_id = id.allocation.0;
    let group_index = id.group_index.into();
    let request = SecretsRequest { allocation_id, group_index, volumes_only: false };
    let call = |mut client: link::Client| async move { client.secrets(request).await };
    let response = link::call_any_coordinator_with_status(&staged.context.cluster, call)
        .await
        .map_err(|status| {
            let is_key_lost = status.code() == tonic::Code::DataLoss;
            let step = if is_key_lost { PrepareStep::SecretKey } else { step };
            StartFailure { step, reason: status.message().into() }
        })?;
    let secrets = response.secrets.into_iter().map(|secret| NamedSecret {
        name: secret.name,
        data: secret.value.unwrap_or_default().data.into(),
    });
    Ok(Secrets(secrets.collect()))
}
