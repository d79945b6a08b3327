//! Authorizes workers to store and read the intermediate data of their batch scoring job, and
//! serves that data (docs/adr/0090).
//!
//! **Invariant.** A node has access to a job's copies only while it runs one of the job's workers.

use super::refusal::Refusal;
use super::stored_files::StoredPath;
use crate::api::Api;
use crate::bundles::CopyLabel;
use crate::sessions::ResponseStream;
use tonic::Code;
use yard_common::id::{JobId, LogIndex, NodeId, PrincipalId, TaskId};
use yard_common::spec::batch::Batch;
use yard_core::batch::BatchCopy;
use yard_core::state::State;
use yard_proto::internal::ReadBatchCopyRequest;
use yard_proto::v1;

impl Api {
    /// Streams a file of a copy, from any coordinator that has it.
    pub(crate) async fn read_batch_file(
        &self,
        node: NodeId,
        request: ReadBatchCopyRequest,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let worker = TaskId { job: JobId(request.job_id), index: request.task_index };
        self.authorize_batch_copy(node, worker, &request.name).await?;
        let label = CopyLabel::of_batch_copy(worker.job, request.name);
        let offset = 0;
        let len_of_whole_file = 0;
        let path = StoredPath::in_copy(&label, request.path);
        self.read_stored_file(&path, offset, len_of_whole_file).await
    }

    /// Checks that a worker on `node` may use the copy `name`, and returns the owner of its job.
    pub(super) async fn authorize_batch_copy(
        &self,
        node: NodeId,
        worker: TaskId,
        name: &str,
    ) -> Result<PrincipalId, Refusal> {
        // An outdated state may not have the grant that the worker has already received.
        let state = self.fresh_state(LogIndex(0)).await?;
        owner_if_authorized(&state, node, worker, name).ok_or_else(|| {
            let message = "the node runs no worker that needs this data";
            Refusal::without_error_code(Code::FailedPrecondition, message)
        })
    }
}

/// Whether a label is that of the merged results of a job without `batch.output`.
pub(super) fn is_batch_results(state: &State, label: &CopyLabel) -> bool {
    let work_queue = state.jobs.get(label.job).and_then(|job| job.work_queue.as_ref());
    label.name == Batch::RESULTS_OUTPUT
        && work_queue.is_some_and(|work_queue| work_queue.has_managed_results())
}

fn owner_if_authorized(
    state: &State,
    node: NodeId,
    worker: TaskId,
    name: &str,
) -> Option<PrincipalId> {
    let job = state.jobs.get(worker.job)?;
    let allocation = job.tasks.get(worker.index)?.phase.allocation()?;
    let is_authorized = state.nodes.get(node)?.allocations.contains(&allocation)
        && job.work_queue.as_ref()?.may_use_copy(worker.index, BatchCopy::from_name(name)?);
    is_authorized.then_some(job.owner)
}
