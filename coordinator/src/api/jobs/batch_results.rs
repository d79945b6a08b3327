//! Where the results of a batch scoring job are, and whether they still exist.

use super::submit::vm_paths::{is_on_vm_disk, pool_with_path_on_vm_disk};
use crate::api::Api;
use crate::api::shared::read::View;
use crate::lost_nodes::is_removed;
use yard_common::id::JobId;
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_core::state::{Job, State};
use yard_proto::v1;

impl Api {
    /// The status of a batch scoring job; `None` for other jobs.
    pub(super) fn batch_status(
        &self,
        view: &View,
        id: JobId,
        job: &Job,
    ) -> Option<v1::BatchStatus> {
        let status = yard_convert::batch_status(job, view.now_ms())?;
        Some(v1::BatchStatus { results_deleted: self.are_results_deleted(view, id, job), ..status })
    }

    /// Whether the results of a finished job have expired, or were on the disks of VMs that have
    /// all been deleted.
    fn are_results_deleted(&self, view: &View, id: JobId, job: &Job) -> bool {
        let Some(finished_at) = job.finished_at else { return false };
        let Ok(spec) = JobSpec::from_json(&job.spec) else { return false };
        let Some(batch) = &spec.batch else { return false };
        if batch.is_managed() {
            return self.env.wall_ms() >= finished_at.wall_ms.saturating_add(spec.logs.keep.ms());
        }
        let state = &view.state;
        let path = batch.output.as_str();
        if spec.mounts.iter().any(|mount| mount.covers(path))
            || pool_with_path_on_vm_disk(state, job.queue, &job.compiled, path).is_none()
        {
            return false;
        }
        let allocations = self.attempts.entries_of_job(id);
        let mut assignments = allocations.iter().flat_map(|(_, record)| &record.assignments);
        !allocations.is_empty() && assignments.all(|(node, _)| is_removed(state, *node))
    }
}

/// Marks the results of an archived job as deleted if they were on the VM disks of its pool, and
/// that pool has no node left. The whole pool is checked because the nodes on which an archived job
/// ran are no longer known.
pub(super) fn mark_deleted_results(state: &State, details: &mut v1::GetJobResponse) {
    let Some(status) = &mut details.batch else { return };
    let Ok(spec) = JobSpec::from_json(&details.spec) else { return };
    let Some((batch, pool_name)) = spec.batch.as_ref().zip(spec.pool.as_ref()) else { return };
    let path = batch.output.as_str();
    let pool = state.pools.iter().find(|(_, pool)| *pool.name == *pool_name.as_str());
    status.results_deleted = pool.is_some_and(|(pool_id, _)| {
        is_on_vm_disk(state, pool_id, path)
            && !spec.mounts.iter().any(|mount| mount.covers(path))
            && state.nodes.iter().all(|(id, node)| node.pool != pool_id || is_removed(state, id))
    });
}

/// Removes the output `results` from a job's list of outputs, except for the worker that has merged
/// the results. That output is expected to be empty for the other workers.
pub(super) fn drop_empty_results_outputs(job: &Job, outputs: &mut Vec<v1::JobOutput>) {
    if job.work_queue.is_some()
        && JobSpec::from_json(&job.spec).is_ok_and(|spec| spec.has_managed_batch())
    {
        let results_task = job.batch_results_task();
        outputs.retain(|output| {
            output.name != Batch::RESULTS_OUTPUT || Some(output.task) == results_task
        });
    }
}
