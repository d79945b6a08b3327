//! Volumes that have a server, and the volumes that a pool mounts for all of its jobs.
//!
//! A node that has such a volume mounted reports when the server is unreachable, through the
//! capability that jobs require for it. So no job is placed where it would hang on that server.

use super::data::{MountSpec, Sources, mounts};
use super::spec::LaunchSpec;
use super::volume;
use crate::command::capability;
use crate::encoding::hash_on;
use crate::state::State;
use yard_common::id::{PoolId, WorkspaceId};
use yard_common::spec::JobSpec;
use yard_common::spec::volume::bucket::is_tuning_option;

impl MountSpec {
    /// Whether the volume is remote, and neither a local directory nor a tmpfs.
    #[must_use]
    pub fn has_server(&self) -> bool {
        !["local", "tmpfs"].contains(&&*self.kind)
    }

    /// Whether it has an option that agents before 0.5.0 ignore.
    pub(crate) fn has_tuning_options(&self) -> bool {
        self.options.iter().any(|(name, _)| is_tuning_option(&self.kind, name))
    }

    /// Sets `answers`, the capability for the server's reachability. It is the same for all mounts
    /// with the same source, options and credentials. `workspace` is the owner of the secret.
    pub(super) fn with_reachability_capability(self, workspace: Option<WorkspaceId>) -> MountSpec {
        let MountSpec { kind, source, options, secret, .. } = &self;
        let secret = secret.as_ref().map(|name| (workspace, name));
        let hash = hash_on(0, &(kind, source, options, secret));
        MountSpec { answers: self.has_server().then(|| capability::of_volume(hash)), ..self }
    }
}

/// The reachability capabilities of a job's volumes.
pub(crate) fn answers(spec: &JobSpec, sources: &Sources<'_>) -> Vec<Box<str>> {
    let volumes = mounts(spec, sources).unwrap_or_default();
    volumes.into_iter().filter_map(|volume| volume.answers).collect()
}

/// The volumes that a pool mounts for jobs of `workspace`, each with the workspace that owns it.
#[must_use]
pub fn pool_volumes(
    state: &State,
    pool: PoolId,
    workspace: WorkspaceId,
) -> Vec<(WorkspaceId, MountSpec)> {
    let mounts = state.pools.get(pool).and_then(|pool| pool.set.mounts.as_ref());
    let volumes = mounts.into_iter().flatten().filter_map(|mount| {
        let spec = volume(state, mount.workspace, &mount.name)?;
        // Two workspaces may have secrets with the same name, and no name contains a slash.
        let secret = spec.secret.map(|name| {
            if mount.workspace == workspace {
                name
            } else {
                format!("{}/{name}", mount.workspace).into()
            }
        });
        Some((mount.workspace, MountSpec { target: mount.path.as_str().into(), secret, ..spec }))
    });
    volumes.collect()
}

/// Whether one of two paths equals or contains the other.
pub(crate) fn overlap(a: &str, b: &str) -> bool {
    a.starts_with('/') == b.starts_with('/') && parts(a).zip(parts(b)).all(|(a, b)| a == b)
}

/// The components of a path, without empty ones and `.`.
pub(super) fn parts(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|part| !matches!(*part, "" | "."))
}

/// Whether a pool's volume is mounted for a job with these mount points. It is not if one of them
/// is at, below or above its target, since the mounts would have to be nested.
pub fn is_beside<'a>(volume: &MountSpec, mut job_targets: impl Iterator<Item = &'a str>) -> bool {
    job_targets.all(|path| !overlap(path, &volume.target))
}

/// Adds the pool's volumes to a launch spec, except those that overlap the job's own mounts.
#[must_use]
pub fn with_pool(mut launch: LaunchSpec, volumes: Vec<(WorkspaceId, MountSpec)>) -> LaunchSpec {
    let job_targets = || launch.mounts.iter().map(|mount| &*mount.target);
    let specs = volumes.into_iter().map(|(_, volume)| volume);
    let mut added: Vec<MountSpec> =
        specs.filter(|volume| is_beside(volume, job_targets())).collect();
    launch.mounts.append(&mut added);
    launch.mounts.sort_by(|a, b| a.target.cmp(&b.target));
    launch
}
