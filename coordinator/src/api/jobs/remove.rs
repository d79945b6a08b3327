//! Removes a finished job: first from the state, then its files from its nodes.
//!
//! Each coordinator deletes its own copies when the job leaves the state: see
//! `member::removed_jobs`.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::{node_display_name, unexpected_reply};
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::attempts::AllocationEntry;
use crate::limits::{SUMMARY_TASK_RANGES_MAX, UNREACHABLE_NODES_LISTED_MAX};
use crate::lost_nodes::{is_lost_or_removed, is_removed};
use crate::sessions::query_node;
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;
use std::time::Duration;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_core::command::{Command, JobCommand};
use yard_core::job::{CompiledJob, RequestedAmount};
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{RemoveOutputsRequest, coordinator_data_message};
use yard_proto::v1;

/// How long a node may take to respond. It may first have to finish cleaning up the job.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of concurrent requests to nodes.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// The problem to report if the attempt history lacks some of the job's attempts.
const UNRECORDED_ATTEMPTS_MESSAGE: &str = "the nodes of some attempts are no longer on record: \
    their files stay there until they expire (logs.keep)";

/// Whether this is a test job with checkpoints. Only a test job can request no CPUs.
fn is_checkpoint_test(job: &CompiledJob) -> bool {
    job.has_managed_checkpoints()
        && job.shape.groups.iter().all(|group| group.cpus == RequestedAmount::Exactly(0))
}

/// Refuses to remove an array while a retry has some of its outputs.
fn check_no_retry_inherits(view: &View, id: JobId) -> Result<(), Refusal> {
    if !view.job(id.0).is_ok_and(|(_, job)| job.compiled.array.is_some()) {
        return Ok(());
    }
    let mut retries = view.state.jobs.iter().filter(|(_, job)| {
        job.inherited_tasks.iter().flatten().any(|inherited| inherited.job == id)
    });
    let Some((retry_id, _)) = retries.next() else { return Ok(()) };
    let message = format!(
        "job {id} has the outputs of the tasks that its retry did not repeat; remove job \
         {retry_id} first"
    );
    Err(Refusal::new(tonic::Code::FailedPrecondition, yard_common::ErrorCode::WrongState, message))
}

impl Api {
    pub(crate) async fn remove_job(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveJobRequest,
    ) -> Result<v1::RemoveJobResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let id = JobId(request.job_id);
        if let Some(archived_job) = self.find_archived_job(&view, request.job_id).await? {
            return self.remove_archived_job(&view, id, &archived_job).await;
        }
        check_no_retry_inherits(&view, id)?;
        // Read the attempt history first: its entries are deleted with the job.
        let attempt_entries = self.attempts.entries_of_job(id);
        // `State::apply` checks permissions and the job's state. If it rejects the command, no
        // files are deleted.
        let command = Command::Job(JobCommand::Remove(id));
        let outcome = self.write_as_user(caller, &request.request_id, command).await?;
        if view.state.jobs.get(id).is_some_and(|job| is_checkpoint_test(&job.compiled)) {
            crate::bucket::delete_objects_of_test_job(self, id).await;
        }
        let mut response = self.remove_files_on_nodes(&view, id, &attempt_entries).await;
        response.applied_index = outcome.index.0;
        if !view.are_all_attempts_recorded(id, &attempt_entries) {
            let problems =
                [std::mem::take(&mut response.problem), UNRECORDED_ATTEMPTS_MESSAGE.into()];
            let problems = problems.into_iter().filter(|problem| !problem.is_empty());
            response.problem = problems.collect::<Vec<String>>().join("; ");
        }
        Ok(response)
    }

    /// Deletes a job's files on all its nodes. The response lists the nodes that may still have
    /// files in `missing_nodes`: those that were unreachable, or reported an error.
    async fn remove_files_on_nodes(
        &self,
        view: &View,
        id: JobId,
        attempt_entries: &[AllocationEntry],
    ) -> v1::RemoveJobResponse {
        let nodes = attempt_entries
            .iter()
            .flat_map(|(_, record)| record.assignments.iter().map(|(node, _)| *node));
        // Skip removed nodes, which are no longer part of the cluster.
        let is_in_cluster = |node: &NodeId| !is_removed(&view.state, *node);
        let mut nodes: BTreeSet<NodeId> = nodes.filter(is_in_cluster).collect();
        // If the attempt history is incomplete, also send the request to all nodes of managed
        // pools: leftover files would keep their VMs running.
        if !view.are_all_attempts_recorded(id, attempt_entries) {
            let managed_nodes = view.state.machines.iter().filter_map(|(_, machine)| machine.node);
            nodes.extend(managed_nodes.filter(|node| !is_lost_or_removed(self, *node)));
        }
        let requests = stream::iter(nodes)
            .map(|node| async move { (node, self.remove_files_on_node(node, id).await) });
        let results: Vec<_> = requests.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;
        let mut response = v1::RemoveJobResponse::default();
        for (node, result) in results {
            let Err(refusal) = result else { continue };
            response.missing_nodes.push(node_display_name(&view.state, node));
            if response.problem.is_empty() {
                response.problem = refusal.message().to_string();
            }
        }
        response.missing_nodes.sort_unstable();
        response.missing_nodes.truncate(UNREACHABLE_NODES_LISTED_MAX);
        response
    }

    /// Deletes a job's files on one node. A `RemoveOutputsRequest` deletes its logs too.
    async fn remove_files_on_node(&self, node: NodeId, id: JobId) -> Result<(), Refusal> {
        let request =
            coordinator_data_message::Payload::RemoveOutput(RemoveOutputsRequest { job_id: id.0 });
        match query_node(self, node, request, NODE_RESPONSE_TIMEOUT).await? {
            AgentPayload::OutputRemoved(_) => Ok(()),
            AgentPayload::Error(error) => {
                Err(crate::api::shared::attempt_location::agent_error(&error))
            }
            _ => Err(unexpected_reply()),
        }
    }
}

impl View {
    /// Whether `attempt_entries` cover all attempts of a job. Only a sample is checked: the first
    /// task of each range of tasks with the same status, for a limited number of ranges. False if
    /// the job is no longer in the state, as when a removal is retried.
    fn are_all_attempts_recorded(&self, id: JobId, attempt_entries: &[AllocationEntry]) -> bool {
        let Some(job) = self.state.jobs.get(id) else { return false };
        let is_recorded = |task, attempt| {
            attempt_entries.iter().any(|(_, record)| record.has_attempt(task, attempt))
        };
        job.tasks.iter().take(SUMMARY_TASK_RANGES_MAX).all(|(tasks, status)| {
            (1..=status.attempt.0).all(|attempt| is_recorded(tasks.first, AttemptNumber(attempt)))
        })
    }
}
