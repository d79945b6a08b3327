//! Remote volumes, which have a server, and the volumes that a pool mounts for all of its jobs.
//!
//! A job requires a *reachability capability* for each volume with a server. A node that has the
//! volume mounted reports that capability as unavailable while the server is unreachable. So no job
//! is placed where it would hang on that server.

use super::data::MountSpec;
use super::spec::LaunchSpec;
use super::workspace_volume;
use crate::command::capability;
use crate::encoding::chained_hash;
use crate::state::State;
use yard_common::id::{PoolId, WorkspaceId};
use yard_common::spec::volume::bucket::is_tuning_option;

impl MountSpec {
    /// Whether the volume has a server. Only local directories and tmpfs have none.
    #[must_use]
    pub fn is_remote(&self) -> bool {
        !["local", "tmpfs"].contains(&&*self.kind)
    }

    /// Whether the volume has an option that tunes the performance of a bucket mount.
    pub(crate) fn has_tuning_options(&self) -> bool {
        self.options.iter().any(|(name, _)| is_tuning_option(&self.kind, name))
    }

    /// Sets the reachability capability if the volume is remote. All mounts with the same kind,
    /// source, options and credentials get the same capability. `workspace` owns the secret that
    /// holds those credentials.
    pub(super) fn with_reachability_capability(self, workspace: Option<WorkspaceId>) -> MountSpec {
        let MountSpec { kind, source, options, secret, .. } = &self;
        let secret = secret.as_ref().map(|name| (workspace, name));
        let seed = 0;
        let hash = chained_hash(seed, &(kind, source, options, secret));
        MountSpec {
            reachability_capability: self
                .is_remote()
                .then(|| capability::for_volume_reachability(hash)),
            ..self
        }
    }
}

/// The volumes that a pool mounts for jobs of `workspace`, each with the workspace that owns it.
#[must_use]
pub fn pool_volumes(
    state: &State,
    pool: PoolId,
    workspace: WorkspaceId,
) -> Vec<(WorkspaceId, MountSpec)> {
    let pool_mounts = state.pools.get(pool).and_then(|pool| pool.settings.volumes.as_ref());
    let volumes = pool_mounts.into_iter().flatten().filter_map(|mount| {
        let mount_spec = workspace_volume(state, mount.workspace, &mount.name)?;
        // Two workspaces may have secrets with the same name. So if another workspace owns the
        // secret, name it `WORKSPACE_ID/NAME`. That is unambiguous, since no name contains a slash.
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
pub(crate) fn paths_overlap(left: &str, right: &str) -> bool {
    let mut component_pairs = normal_components(left).zip(normal_components(right));
    left.starts_with('/') == right.starts_with('/')
        && component_pairs.all(|(left_part, right_part)| left_part == right_part)
}

/// The components of a path, without empty ones and `.`.
pub(super) fn normal_components(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|component| !matches!(*component, "" | "."))
}

/// Whether a pool's volume overlaps none of a job's mount points, `job_targets`. An overlapping
/// volume is not mounted for the job, since that would require nested mounts.
pub fn is_disjoint_from_job_mounts<'a>(
    volume: &MountSpec,
    mut job_targets: impl Iterator<Item = &'a str>,
) -> bool {
    job_targets.all(|path| !paths_overlap(path, &volume.target))
}

/// Adds the pool's volumes to a launch spec, except those that overlap the job's own mounts.
#[must_use]
pub fn with_pool_volumes(
    mut launch: LaunchSpec,
    volumes: Vec<(WorkspaceId, MountSpec)>,
) -> LaunchSpec {
    let job_targets = || launch.mounts.iter().map(|mount| &*mount.target);
    let mount_specs = volumes.into_iter().map(|(_, volume)| volume);
    let mut added_mounts: Vec<MountSpec> =
        mount_specs.filter(|volume| is_disjoint_from_job_mounts(volume, job_targets())).collect();
    launch.mounts.append(&mut added_mounts);
    launch.mounts.sort_by(|left, right| left.target.cmp(&right.target));
    launch
}
