//! Sends a user's checkpoint request to all nodes of a running job.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::task_positions;
use crate::api::shared::attempt_location::{node_display_name, unexpected_reply};
use crate::api::shared::refusal::Refusal;
use crate::assignment_location::assignment_ref;
use crate::limits::UNREACHABLE_NODES_LISTED_MAX;
use crate::sessions::query_node;
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::time::Duration;
use yard_common::id::{NodeId, TaskRange};
use yard_core::command::Interaction;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{
    AgentCheckpointRequest, AgentCheckpointResponse, AssignmentRef, coordinator_data_message,
};
use yard_proto::v1;

/// How long a node may take to respond.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent requests to nodes.
const CONCURRENT_REQUESTS_MAX: usize = 32;

impl Api {
    /// Requests a checkpoint from the job's ranks. The response counts the ranks that received the
    /// request, and names the nodes that failed.
    pub(crate) async fn request_checkpoint(
        &self,
        caller: &ApiCaller,
        request: v1::CheckpointRequest,
    ) -> Result<v1::CheckpointResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let (id, _) = view.job(request.job_id)?;
        // A checkpoint request is authorized and audited like an exec session.
        let job = view.authorize_session(id)?;
        let tasks = task_positions(job, request.tasks.as_ref())?;
        let first_task = tasks.unwrap_or(job.tasks.range()).first;
        self.audit_session(caller, id, first_task, Interaction::Checkpoint).await?;
        let mut assignments_by_node: BTreeMap<NodeId, Vec<AssignmentRef>> = BTreeMap::new();
        let allocations =
            view.state.allocations.iter().filter(|(_, allocation)| allocation.job == id);
        for (allocation_id, allocation) in allocations {
            for assignment in
                allocation.assignments.iter().filter(|assignment| !assignment.is_over())
            {
                let reference = assignment_ref(allocation_id, id, assignment);
                assignments_by_node.entry(assignment.node).or_default().push(reference);
            }
        }
        let requests = stream::iter(assignments_by_node).map(|(node, assignments)| async move {
            (node, self.request_checkpoint_on(node, assignments, tasks).await)
        });
        let results: Vec<_> = requests.buffer_unordered(CONCURRENT_REQUESTS_MAX).collect().await;
        let mut response = v1::CheckpointResponse::default();
        for (node, result) in results {
            let problem = match result {
                Ok(outcome) => {
                    response.ranks += outcome.rank_count;
                    response.nodes += u32::from(outcome.rank_count > 0);
                    outcome.problem
                }
                Err(refusal) => refusal.message().to_string(),
            };
            if !problem.is_empty() {
                response.missing_nodes.push(node_display_name(&view.state, node));
                if response.problem.is_empty() {
                    response.problem = problem;
                }
            }
        }
        response.missing_nodes.sort_unstable();
        response.missing_nodes.truncate(UNREACHABLE_NODES_LISTED_MAX);
        Ok(response)
    }

    async fn request_checkpoint_on(
        &self,
        node: NodeId,
        assignments: Vec<AssignmentRef>,
        tasks: Option<TaskRange>,
    ) -> Result<AgentCheckpointResponse, Refusal> {
        let tasks = tasks.map(v1::TaskRange::from);
        let request = coordinator_data_message::Payload::Checkpoint(AgentCheckpointRequest {
            assignments,
            tasks,
        });
        match query_node(self, node, request, NODE_RESPONSE_TIMEOUT).await? {
            AgentPayload::Checkpoint(outcome) => Ok(outcome),
            _ => Err(unexpected_reply()),
        }
    }
}
