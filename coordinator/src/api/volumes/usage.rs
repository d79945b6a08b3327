//! The running jobs and the pools that mount a volume.

use crate::api::shared::read::View;
use crate::limits::VOLUME_JOBS_LISTED_MAX;
use std::collections::BTreeSet;
use yard_common::id::{JobId, WorkspaceId};
use yard_core::command::PoolMount;
use yard_core::state::Job;
use yard_proto::v1;

/// Whether a job mounts its workspace's volume called `name`. Parses only the mounts, which is much
/// faster than validating the whole spec.
pub(crate) fn mounts_volume(job: &Job, name: &str) -> bool {
    #[derive(serde::Deserialize)]
    struct SpecMounts {
        mounts: Vec<Mount>,
    }
    #[derive(serde::Deserialize)]
    struct Mount {
        name: Option<String>,
    }
    serde_json::from_str(&job.spec).is_ok_and(|SpecMounts { mounts }| {
        mounts.iter().any(|mount| mount.name.as_deref() == Some(name))
    })
}

/// The jobs of a workspace that have an attempt with allocated resources.
pub(super) fn running_jobs(view: &View, workspace: WorkspaceId) -> Vec<JobId> {
    let state = &view.state;
    let jobs: BTreeSet<JobId> =
        state.allocations.iter().map(|(_, allocation)| allocation.job).collect();
    let is_in_workspace =
        |id: &JobId| state.jobs.get(*id).is_some_and(|job| job.workspace == workspace);
    jobs.into_iter().filter(is_in_workspace).collect()
}

/// The API message for a volume, with the jobs and pools that mount it. `candidate_jobs` is the
/// result of [`running_jobs`] for the volume's workspace.
pub(super) fn volume_message(
    view: &View,
    (workspace, name): (WorkspaceId, &str),
    definition: String,
    candidate_jobs: &[JobId],
) -> v1::Volume {
    let state = &view.state;
    let job_mounts_volume =
        |id: &&JobId| state.jobs.get(**id).is_some_and(|job| mounts_volume(job, name));
    let job_ids: Vec<u64> =
        candidate_jobs.iter().filter(job_mounts_volume).map(|id| id.0).collect();
    let is_this_volume = |mount: &PoolMount| mount.workspace == workspace && mount.name == name;
    let pools = state
        .pools
        .iter()
        .filter(|(_, pool)| pool.settings.volumes.iter().flatten().any(is_this_volume));
    v1::Volume {
        name: name.into(),
        definition,
        running_jobs: u32::try_from(job_ids.len()).unwrap_or(u32::MAX),
        running_job_ids: job_ids.into_iter().take(VOLUME_JOBS_LISTED_MAX).collect(),
        pools: pools.map(|(_, pool)| pool.name.to_string()).collect(),
    }
}
