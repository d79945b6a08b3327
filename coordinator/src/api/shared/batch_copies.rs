//! Authorizes workers to store and read the intermediate data of their batch scoring job, and
//! serves that data (docs/adr/experiments.md). The item list and each finished batch are stored
//! like an evacuated output, each as a separate *copy*.
//!
//! **Invariant.** A node has access to the copies of job J only while it runs a worker of J, or a
//! worker of a later job that names J in `batch.from`.

use super::refusal::Refusal;
use super::stored_files::StoredPath;
use crate::api::Api;
use crate::bundles::CopyLabel;
use crate::sessions::ResponseStream;
use futures_util::stream;
use tonic::Code;
use yard_common::id::{JobId, LogIndex, NodeId, PrincipalId, TaskId};
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_core::batch::BatchCopy;
use yard_core::state::{Job, State};
use yard_proto::internal::ReadBatchCopyRequest;
use yard_proto::v1;

/// The start of a name that selects a copy by its job's id: `.from-JOB-items`, `.from-JOB-BATCH` or
/// `.from-JOB-results`. `JOB` is the worker's own job, or an earlier one in its `batch.from`.
const FROM_JOB_PREFIX: &str = ".from-";

impl Api {
    /// Streams a file of a copy, from any coordinator that has it.
    pub(crate) async fn read_batch_file(
        &self,
        node: NodeId,
        request: ReadBatchCopyRequest,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let worker = TaskId { job: JobId(request.job_id), index: request.task_index };
        if let Some(name) = request.name.strip_prefix(FROM_JOB_PREFIX) {
            return self.read_file_of_named_job(node, worker, name, request.path).await;
        }
        self.authorize_batch_copy(node, worker, &request.name).await?;
        self.read_whole_file(&CopyLabel::of_batch_copy(worker.job, request.name), request.path)
            .await
    }

    /// Streams a file of the copy `name`, which has the form `JOB-SUFFIX`. A missing copy is normal
    /// here, so it yields an empty stream: an error would make the agent reconnect.
    async fn read_file_of_named_job(
        &self,
        node: NodeId,
        worker: TaskId,
        name: &str,
        path: String,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let (job_id, suffix) = name.split_once('-').unwrap_or_default();
        let job_id = job_id.parse().ok().map(JobId);
        let job_id = job_id.filter(|id| may_read_copies_of(&state, *id, node, worker));
        let job_id = job_id.ok_or_else(no_worker_refusal)?;
        let label =
            state.jobs.get(job_id).and_then(|job| self.copy_label_for_suffix(job_id, job, suffix));
        let Some(label) = label else { return Ok(Box::pin(stream::empty())) };
        // The only errors at this point mean that no reachable coordinator has the file.
        Ok(self.read_whole_file(&label, path).await.unwrap_or_else(|_| Box::pin(stream::empty())))
    }

    /// The label of the copy that `suffix` selects: the job's merged results for `results`, a batch
    /// for a number, and the item list for anything else.
    fn copy_label_for_suffix(&self, id: JobId, job: &Job, suffix: &str) -> Option<CopyLabel> {
        if suffix != Batch::RESULTS_OUTPUT {
            let list_allocation_id = job.work_queue.as_ref()?.list_allocation_id?;
            let copy = BatchCopy { list_allocation_id, batch: suffix.parse().ok() };
            return Some(CopyLabel::of_batch_copy(id, copy.name()));
        }
        let task = job.batch_results_task()?;
        let attempt = job.tasks.get(task)?.attempt;
        let (_, record) = self.attempts.find_attempt(id, task, attempt)?;
        let (node, _) = *record.assignments.first()?;
        Some(CopyLabel { job: id, task, attempt, node, name: suffix.into() })
    }

    async fn read_whole_file(
        &self,
        label: &CopyLabel,
        path: String,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let offset = 0;
        // A length of 0 reads to the end of the file.
        let len = 0;
        self.read_stored_file(&StoredPath::in_copy(label, path), offset, len).await
    }

    /// Checks that a worker on `node` may use the copy `name`, and returns the owner of its job.
    pub(super) async fn authorize_batch_copy(
        &self,
        node: NodeId,
        worker: TaskId,
        name: &str,
    ) -> Result<PrincipalId, Refusal> {
        // Use a fresh state: an outdated one may lack the work that was already granted to the
        // worker.
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        owner_if_authorized(&state, node, worker, name).ok_or_else(no_worker_refusal)
    }
}

fn owner_if_authorized(
    state: &State,
    node: NodeId,
    worker: TaskId,
    name: &str,
) -> Option<PrincipalId> {
    let job = job_if_on_node(state, node, worker)?;
    let copy = BatchCopy::from_name(name)?;
    job.work_queue.as_ref()?.may_use_copy(worker.index, copy).then_some(job.owner)
}

/// Whether `worker` may read the copies of the job `job_id`. The worker must run on `node`. Its
/// job must have no `batch.output`, and must either be `job_id` or list it in `batch.from`. The
/// owner's permission to read the results of the listed jobs was checked at submission.
fn may_read_copies_of(state: &State, job_id: JobId, node: NodeId, worker: TaskId) -> bool {
    let spec =
        job_if_on_node(state, node, worker).and_then(|job| JobSpec::from_json(&job.spec).ok());
    let batch = spec.as_ref().and_then(|spec| spec.batch.as_ref());
    let is_named = |batch: &Batch| job_id == worker.job || batch.from.contains(&job_id);
    batch.is_some_and(|batch| batch.is_managed() && is_named(batch))
}

fn job_if_on_node(state: &State, node: NodeId, worker: TaskId) -> Option<&Job> {
    let job = state.jobs.get(worker.job)?;
    let allocation = job.tasks.get(worker.index)?.phase.allocation()?;
    state.nodes.get(node)?.allocations.contains(&allocation).then_some(job)
}

fn no_worker_refusal() -> Refusal {
    let message = "the node runs no worker that needs this data";
    Refusal::without_error_code(Code::FailedPrecondition, message)
}
