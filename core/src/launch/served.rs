//! Volumes that have a server, and the volumes that a pool mounts for all of its jobs.
//!
//! A job requires a *reachability capability* for each volume with a server. A node that has the
//! volume mounted reports that capability as unavailable while the server is unreachable. So no job
//! is placed where it would hang on that server.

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

    /// Whether the volume has a bucket tuning option, which agents before 0.5.0 ignore.
    pub(crate) fn has_tuning_options(&self) -> bool {
        self.options.iter().any(|(name, _)| is_tuning_option(&self.kind, name))
    }

    /// Sets the reachability capability. It is the same for all mounts with the same kind, source,
    /// options and credentials. `workspace` is the owner of the secret.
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
    let pool_mounts = state.pools.get(pool).and_then(|pool| pool.set.mounts.as_ref());
    let volumes = pool_mounts.into_iter().flatten().filter_map(|mount| {
        let mount_spec = volume(state, mount.workspace, &mount.name)?;
        // Two workspaces may have secrets with the same name, so prefix the secret of another
        // workspace with its id. That is unambiguous, since no name contains a slash.
        let secret = mount_spec.secret.map(|name| {
            if mount.workspace == workspace {
                name
            } else {
                format!("{}/{name}", mount.workspace).into()
            }
        });
        Some((
            mount.workspace,
            MountSpec { target: mount.path.as_str().into(), secret, ..mount_spec },
        ))
    });
    volumes.collect()
}

/// Whether one of two paths equals or contains the other.
pub(crate) fn overlap(left: &str, right: &str) -> bool {
    let mut component_pairs = parts(left).zip(parts(right));
    left.starts_with('/') == right.starts_with('/')
        && component_pairs.all(|(left_part, right_part)| left_part == right_part)
}

/// The components of a path, without empty ones and `.`.
pub(super) fn parts(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|component| !matches!(*component, "" | "."))
}

/// Whether a pool's volume overlaps none of a job's mount points. Only then is it mounted for the
/// job, since the mounts would otherwise have to be nested.
pub fn is_beside<'a>(volume: &MountSpec, mut job_targets: impl Iterator<Item = &'a str>) -> bool {
    job_targets.all(|path| !overlap(path, &volume.target))
}

/// Adds the pool's volumes to a launch spec, except those that overlap the job's own mounts.
#[must_use]
pub fn with_pool(mut launch: LaunchSpec, volumes: Vec<(WorkspaceId, MountSpec)>) -> LaunchSpec {
    let job_targets = || launch.mounts.iter().map(|mount| &*mount.target);
    let mount_specs = volumes.into_iter().map(|(_, volume)| volume);
    let mut added_mounts: Vec<MountSpec> =
        mount_specs.filter(|volume| is_beside(volume, job_targets())).collect();
    launch.mounts.append(&mut added_mounts);
    launch.mounts.sort_by(|left, right| left.target.cmp(&right.target));
    launch
}
