//! Which secrets a job uses: directly, or through its volumes and its image.

use std::collections::BTreeSet;
use yard_common::id::WorkspaceId;
use yard_common::spec::JobSpec;
use yard_core::launch;
use yard_core::state::State;

/// The names of all secrets that a job uses: the declared secrets, the secrets of its volumes, and
/// the registry credentials for its image.
pub(crate) fn job_secret_names(
    state: &State,
    workspace: WorkspaceId,
    spec: &JobSpec,
) -> BTreeSet<String> {
    let declared_names = spec.secrets.values().map(|secret| secret.secret.to_string());
    let registry_login =
        spec.container_image().and_then(|image| Some(image.login.as_ref()?.to_string()));
    declared_names
        .chain(registry_login)
        .chain(volume_secret_names(state, workspace, spec))
        .collect()
}

/// The names of the secrets of the volumes that a job mounts by name.
pub(crate) fn volume_secret_names(
    state: &State,
    workspace: WorkspaceId,
    spec: &JobSpec,
) -> BTreeSet<String> {
    let volumes = spec.mounts.iter().filter_map(|mount| mount.name.as_ref());
    let volumes =
        volumes.filter_map(|name| launch::workspace_volume(state, workspace, name.as_str()));
    volumes.filter_map(|volume| volume.secret.map(String::from)).collect()
}
