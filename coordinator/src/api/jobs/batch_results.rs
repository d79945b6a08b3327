//! Where the results of a batch scoring job are, and whether they still exist.

use super::submit::vm_paths::pool_with_path_on_vm_disk;
use crate::api::Api;
use crate::api::shared::log_replicas::is_removed;
use crate::api::shared::read::View;
use yard_common::id::JobId;
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_core::state::Job;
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

/// Drops the rows of the output `results` for the workers that have not merged the results, since
/// that output is meant to be empty for them.
pub(super) fn drop_rows_of_other_workers(job: &Job, rows: &mut Vec<v1::JobOutput>) {
    if job.work_queue.is_some()
        && JobSpec::from_json(&job.spec).is_ok_and(|spec| spec.has_managed_batch())
    {
        let results_task = job.batch_results_task();
        rows.retain(|row| row.name != Batch::RESULTS_OUTPUT || Some(row.task) == results_task);
    }
}
