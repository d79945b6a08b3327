//! Lists a job's outputs and its *undeclared* files, which are the other files that it wrote. The
//! list covers the job's nodes and the coordinators' copies.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::{batch_results, task_position};
use crate::api::shared::attempt_location::{AttemptLocation, agent_error, unexpected_reply};
use crate::api::shared::log_replicas::may_have_evacuated_copies;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_files::output_request;
use crate::lost_nodes::{is_lost_or_removed, is_removed};
use crate::sessions::query_node;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_common::limits::OUTPUT_ROWS_MAX;
use yard_convert::TaskIndices;
use yard_core::command::Role;
use yard_core::search::TrialStatus;
use yard_core::state::Job;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{
    AssignmentRef, ListedOutput, OutputCopy, OutputListing, OutputSizesRequest,
    coordinator_data_message,
};
use yard_proto::v1;

/// How long a node may take to measure its outputs. Short, since a user is waiting.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of concurrent requests to nodes.
const CONCURRENT_REQUESTS_MAX: usize = 32;
/// The problem that is reported for the files of a removed node.
const NODE_REMOVED_MESSAGE: &str = "the node was removed; files without a copy on a coordinator \
    have expired, or were lost with the node";

impl Api {
    /// Lists the outputs of one attempt. With `warnings_only`, lists the undeclared files and the
    /// output problems of the whole job instead.
    pub(crate) async fn list_job_outputs(
        &self,
        caller: &ApiCaller,
        request: v1::ListOutputsRequest,
    ) -> Result<v1::ListOutputsResponse, Refusal> {
        let view = self.view(caller, None).await?;
        self.check_not_archived(&view, request.job_id).await?;
        let (id, job) = view.job(request.job_id)?;
        let mut response = if request.warnings_only {
            self.list_output_warnings(&view, id, job).await
        } else {
            let default_task_index = job.batch_results_task().unwrap_or(0);
            let task = task_position(job, request.task, default_task_index)?;
            let location =
                self.locate_files(&view, id, job, task, AttemptNumber(request.attempt)).await?;
            self.list_attempt_outputs(&view, &location).await
        };
        // A file's name can contain a secret.
        if !view.is_owner_or_has_role(job, Role::Operator) {
            response.undeclared.clear();
        }
        let indices = TaskIndices::for_job(&job.compiled);
        for row in response.outputs.iter_mut().chain(&mut response.undeclared) {
            row.copies_until_wall_ms.take_if(|until_wall_ms| *until_wall_ms == u64::MAX);
            row.task = indices.to_user_index(row.task);
        }
        Ok(response)
    }

    pub(super) async fn list_attempt_outputs(
        &self,
        view: &View,
        location: &AttemptLocation,
    ) -> v1::ListOutputsResponse {
        let queries =
            stream::iter(one_assignment_per_node(location)).map(|(node, assignment)| async move {
                let sizes_request =
                    OutputSizesRequest { assignment: Some(assignment), warnings_only: false };
                let name = location.node_names.name_of(&view.state, node);
                let (rows, copies) = tokio::join!(
                    self.output_rows_of_node(node, &name, sizes_request),
                    self.output_copies_of(node, &assignment)
                );
                (name, assignment, rows, copies)
            });
        let results: Vec<_> = queries.buffered(CONCURRENT_REQUESTS_MAX).collect().await;
        let mut response = v1::ListOutputsResponse::default();
        for (node_name, assignment, mut rows, mut copies) in results {
            // Undeclared files have their own rows, so their copies must not be listed as outputs.
            let is_undeclared =
                |copy: &mut OutputCopy| rows.undeclared.iter().any(|row| row.name == copy.name);
            let undeclared_copies = copies.extract_if(.., is_undeclared).collect();
            add_copies(&mut rows.undeclared, &node_name, undeclared_copies);
            add_copies(&mut rows.outputs, &node_name, copies);
            for row in &mut rows.outputs {
                row.task = assignment.task_index;
                row.attempt = assignment.attempt;
            }
            append_rows(&mut response, rows);
        }
        response
    }

    /// Lists a job's undeclared files, and the outputs that deserve a warning. Those are the
    /// outputs of each task's last attempt that are empty, or whose `note` reports a collection
    /// error. Queries each node once, for all attempts that ran there.
    async fn list_output_warnings(
        &self,
        view: &View,
        id: JobId,
        job: &Job,
    ) -> v1::ListOutputsResponse {
        let allocation_entries = self.attempts.entries_of_job(id);
        let mut nodes: BTreeMap<NodeId, String> = BTreeMap::new();
        for (_, record) in &allocation_entries {
            for (node, _) in &record.assignments {
                nodes.entry(*node).or_insert_with(|| record.node_names.name_of(&view.state, *node));
            }
        }
        let assignment = Some(AssignmentRef { job_id: id.0, ..AssignmentRef::default() });
        let sizes_request = OutputSizesRequest { assignment, warnings_only: true };
        let queries = stream::iter(nodes).map(|(node, name)| async move {
            self.output_rows_of_node(node, &name, sizes_request).await
        });
        let results: Vec<_> = queries.buffered(CONCURRENT_REQUESTS_MAX).collect().await;
        let mut response = v1::ListOutputsResponse::default();
        for rows in results {
            append_rows(&mut response, rows);
        }
        let output_key = |row: &v1::JobOutput| (row.task, row.attempt, row.name.clone());
        let mut node_counts_by_empty_output: BTreeMap<_, usize> = BTreeMap::new();
        for row in response.outputs.iter().filter(|row| row.files == 0) {
            *node_counts_by_empty_output.entry(output_key(row)).or_default() += 1;
        }
        // Keep only the rows of each task's last attempt, and treat an output as empty only if it
        // is empty on all nodes. A row without a name reports a node that did not respond, and is
        // always kept.
        response.outputs.retain(|row| {
            let attempt = AttemptNumber(row.attempt);
            let is_last_attempt =
                job.tasks.get(row.task).is_some_and(|task| task.attempt == attempt);
            let is_empty_everywhere = || {
                let assignments = self
                    .attempts
                    .find_attempt(id, row.task, attempt)
                    .map(|(_, record)| record.assignments);
                let nodes: BTreeSet<_> =
                    assignments.iter().flatten().map(|(node, _)| *node).collect();
                node_counts_by_empty_output.get(&output_key(row)) == Some(&nodes.len())
            };
            row.name.is_empty()
                || is_last_attempt && (!row.note.is_empty() || is_empty_everywhere())
        });
        batch_results::drop_empty_results_outputs(job, &mut response.outputs);
        // A trial that was stopped early is not expected to have saved anything.
        response.outputs.retain(|row| {
            row.name.is_empty()
                || job.trial(row.task).is_none_or(|trial| trial.status == TrialStatus::Completed)
        });
        for rows in [&mut response.outputs, &mut response.undeclared] {
            rows.sort_by_key(|row| (row.task, row.attempt));
            rows.truncate(OUTPUT_ROWS_MAX);
        }
        response
    }

    /// The output rows of one node: from its agent, or from the listing that the node evacuated.
    async fn output_rows_of_node(
        &self,
        node: NodeId,
        node_name: &str,
        sizes_request: OutputSizesRequest,
    ) -> v1::ListOutputsResponse {
        let (_, state) = self.raft.state();
        if !is_lost_or_removed(self, node) {
            let mut rows =
                rows_from_listing(node_name, self.fetch_output_listing(node, sizes_request).await);
            // For a node that still exists, this call only tests whether its pool is managed.
            let is_in_managed_pool = may_have_evacuated_copies(&state, node);
            // A node of a managed pool will evacuate its outputs before its VM is deleted.
            rows.outputs.iter_mut().for_each(|row| row.evacuation_pending = is_in_managed_pool);
            return rows;
        }
        if may_have_evacuated_copies(&state, node) {
            let no_name_filter = "";
            let request =
                output_request(node, &sizes_request.assignment.unwrap_or_default(), no_name_filter);
            let responses = self.query_all_coordinators(&request).await.into_iter();
            let listings = responses.filter_map(|response| response.evacuated_listing);
            let row_count =
                |listing: &OutputListing| listing.outputs.len() + listing.undeclared.len();
            if let Some(listing) = listings.max_by_key(row_count) {
                return evacuated_rows(node_name, listing, self.env.wall_ms());
            }
        }
        let reason =
            if is_removed(&state, node) { NODE_REMOVED_MESSAGE } else { "the node is unreachable" };
        rows_from_listing(node_name, Err(Refusal::unavailable(reason)))
    }

    async fn fetch_output_listing(
        &self,
        node: NodeId,
        sizes_request: OutputSizesRequest,
    ) -> Result<OutputListing, Refusal> {
        let request = coordinator_data_message::Payload::OutputSizes(sizes_request);
        match query_node(self, node, request, NODE_RESPONSE_TIMEOUT).await? {
            AgentPayload::OutputSizes(listing) => Ok(listing),
            AgentPayload::Error(error) => Err(agent_error(&error)),
            _ => Err(unexpected_reply()),
        }
    }

    /// The copies of an assignment's outputs, with one entry for each coordinator that stores one.
    async fn output_copies_of(&self, node: NodeId, assignment: &AssignmentRef) -> Vec<OutputCopy> {
        let no_name_filter = "";
        let responses =
            self.query_all_coordinators(&output_request(node, assignment, no_name_filter)).await;
        responses.into_iter().flat_map(|response| response.copies).collect()
    }
}

/// Converts one node's response to rows. A node that did not respond gets one row without a name.
fn rows_from_listing(
    node_name: &str,
    listing: Result<OutputListing, Refusal>,
) -> v1::ListOutputsResponse {
    let template = v1::JobOutput { node: node_name.into(), ..v1::JobOutput::default() };
    let listing = match listing {
        Ok(listing) => listing,
        Err(refusal) => {
            let outputs = vec![v1::JobOutput { problem: refusal.message().into(), ..template }];
            return v1::ListOutputsResponse { outputs, ..v1::ListOutputsResponse::default() };
        }
    };
    let to_row = |output: ListedOutput| v1::JobOutput {
        name: output.name,
        size_bytes: output.size_bytes,
        files: output.file_count,
        node_until_wall_ms: [output.expires_wall_ms, listing.expires_wall_ms]
            .into_iter()
            .find(|wall_ms| *wall_ms > 0),
        task: output.task_index,
        attempt: output.attempt,
        note: output.collection_error,
        copy_problem: output.copy_problem,
        largest: output.largest,
        ..template.clone()
    };
    v1::ListOutputsResponse {
        outputs: listing.outputs.into_iter().map(to_row).collect(),
        undeclared: listing.undeclared.into_iter().map(to_row).collect(),
        busy_nodes: listing.has_assignment.then(|| node_name.into()).into_iter().collect(),
    }
}

/// The rows for the listing that a node evacuated. `copy_problem` marks the files that the node
/// could not copy.
fn evacuated_rows(
    node_name: &str,
    listing: OutputListing,
    now_wall_ms: u64,
) -> v1::ListOutputsResponse {
    let mut rows = rows_from_listing(node_name, Ok(listing));
    for row in &mut rows.outputs {
        row.evacuated = true;
        row.node_until_wall_ms = None;
    }
    // Undeclared files keep `node_until_wall_ms`, because all clients print that field as the
    // files' expiry date.
    for row in &mut rows.undeclared {
        row.evacuated = true;
        if !row.copy_problem.is_empty() {
            row.files = 0;
            row.note = format!("lost with the node: {}", row.copy_problem);
        } else if row.node_until_wall_ms.is_some_and(|until_wall_ms| until_wall_ms < now_wall_ms) {
            // The files have expired.
            row.files = 0;
            row.size_bytes = 0;
            row.largest = Vec::new();
        }
    }
    rows
}

/// Adds the coordinators' copies to the rows of one node.
fn add_copies(rows: &mut Vec<v1::JobOutput>, node_name: &str, copies: Vec<OutputCopy>) {
    let node_error_row = rows.iter().find(|row| row.name.is_empty());
    let problem = node_error_row.map(|row| row.problem.clone()).unwrap_or_default();
    for OutputCopy { name, size_bytes, file_count, expires_wall_ms } in copies {
        let position = rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            let node_name = node_name.into();
            let problem = problem.clone();
            rows.push(v1::JobOutput {
                name,
                node: node_name,
                size_bytes,
                files: file_count,
                problem,
                ..Default::default()
            });
            rows.len() - 1
        });
        let row = &mut rows[position];
        row.copies += 1;
        row.copies_until_wall_ms = row.copies_until_wall_ms.max(Some(expires_wall_ms));
    }
    rows.sort_by(|a, b| a.name.cmp(&b.name));
}

fn append_rows(response: &mut v1::ListOutputsResponse, rows: v1::ListOutputsResponse) {
    response.outputs.extend(rows.outputs);
    response.undeclared.extend(rows.undeclared);
    response.busy_nodes.extend(rows.busy_nodes);
}

/// One assignment for each node of an attempt. That is enough, since all assignments on a node
/// share their outputs.
fn one_assignment_per_node(location: &AttemptLocation) -> Vec<(NodeId, AssignmentRef)> {
    let mut nodes: Vec<(NodeId, AssignmentRef)> = Vec::new();
    for assignment_location in &location.assignments {
        if !nodes.iter().any(|(node, _)| *node == assignment_location.node) {
            nodes.push((assignment_location.node, assignment_location.assignment));
        }
    }
    nodes
}
