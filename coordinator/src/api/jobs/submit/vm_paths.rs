//! Warns about a job's paths that will not exist on the VMs of a managed pool, or whose
//! checkpoints are deleted with those VMs. A VM itself refuses other results on its own disk, since
//! only it knows which shares its image mounts.

use std::path::Path;
use yard_common::id::{PoolId, QueueId};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::CheckpointMode;
use yard_core::command::JobSubmission;
use yard_core::job::CompiledJob;
use yard_core::state::{Pool, State};
use yard_proto::v1::Warning;

/// A warning if VMs will lack the working directory. If the user chose the directory
/// (`is_workdir_explicit`), the VM image or the pool's setup is assumed to provide it, except below
/// `/home` and `/root`.
pub(super) fn missing_workdir_warning(
    state: &State,
    submission: &JobSubmission,
    spec: &JobSpec,
    is_workdir_explicit: bool,
) -> Option<Warning> {
    let workdir = spec.workdir.as_ref()?.as_str();
    let is_below = |directory: &str| Path::new(workdir).starts_with(directory);
    let is_relative = !is_below("/");
    let is_provided = is_relative
        || ["/", "/tmp"].contains(&workdir)
        || is_workdir_explicit && !is_below("/home") && !is_below("/root")
        || submission.compiled.has_image()
        || spec.mounts.iter().any(|mount| mount.covers(workdir));
    if is_provided {
        return None;
    }
    let pool = pool_with_path_on_vm_disk(state, submission.queue, &submission.compiled, workdir)?;
    let message = format!(
        "the working directory {workdir} will not exist on the VMs of pool {}, and the job would \
         fail there",
        pool.name
    );
    let fix = "upload the directory with `code: .`, or set `workdir` to a path that the VMs have";
    Some(Warning { field: "workdir".into(), message, fix: fix.into() })
}

/// The warning for a `checkpoint.dir` on a VM's own disk.
pub(super) fn ephemeral_checkpoint_warning(
    state: &State,
    submission: &JobSubmission,
    spec: &JobSpec,
) -> Option<Warning> {
    let checkpoint = spec.checkpoint.as_ref()?;
    let dir = checkpoint.dir.as_str();
    if checkpoint.is_managed() || spec.mounts.iter().any(|mount| mount.covers(dir)) {
        return None;
    }
    let pool = &pool_with_path_on_vm_disk(state, submission.queue, &submission.compiled, dir)?.name;
    // If `checkpoint.format` is set or `checkpoint.mode` is `published`, the cluster records the
    // job's checkpoints. The next attempt then fails if the recorded checkpoint is missing.
    let (consequence, required_settings) =
        if checkpoint.format.is_some() || checkpoint.mode == CheckpointMode::Published {
            ("the job fails if the cloud takes a VM back", "")
        } else {
            ("progress is lost if the cloud takes a VM back", " and set checkpoint.format")
        };
    Some(Warning {
        field: "checkpoint.dir".into(),
        message: format!(
            "{dir} is not on a volume, so checkpoints are deleted with the VMs of pool {pool}, and \
             {consequence}"
        ),
        fix: format!(
            "omit checkpoint.dir{required_settings}: the cluster then stores what the job saves to \
             $YARD_CHECKPOINT_DIR. If the VMs mount shared storage there, an operator can declare \
             it: yard pool set {pool} --needs PATH"
        ),
    })
}

/// A managed pool in which the job may run, and in which `path` is on each VM's own disk.
pub(crate) fn pool_with_path_on_vm_disk<'a>(
    state: &'a State,
    queue: QueueId,
    compiled: &CompiledJob,
    path: &str,
) -> Option<&'a Pool> {
    let queue_pools = &state.queues.get(queue)?.settings.pools;
    state.managed_pools.iter().find_map(|(pool_id, _)| {
        let mut task_shapes = std::iter::once(&compiled.shape).chain(&compiled.other_shapes);
        let may_run = (queue_pools.is_empty() || queue_pools.contains(pool_id))
            && task_shapes
                .any(|task_shape| task_shape.pool.is_none_or(|job_pool| job_pool == *pool_id));
        state.pools.get(*pool_id).filter(|_| may_run && is_on_vm_disk(state, *pool_id, path))
    })
}

/// Whether `path` is on each VM's own disk in a pool: the pool has real VMs, and `path` is neither
/// on one of its volumes nor below one of its required mounts.
pub(crate) fn is_on_vm_disk(state: &State, pool_id: PoolId, path: &str) -> bool {
    yard_convert::vm_disk::shared_paths(state, pool_id).is_some_and(|shared_paths| {
        !shared_paths.iter().any(|directory| Path::new(path).starts_with(&**directory))
    })
}
