//! Lists the outputs and undeclared files of a job: on its nodes, and in the coordinators' copies.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::position;
use crate::api::shared::attempt_location::{AttemptLocation, agent_error, unexpected_reply};
use crate::api::shared::log_replicas::{is_away, is_removed, may_be_evacuated};
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_files::request;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_common::limits::{ENDED_LIFE_MS, OUTPUT_ROWS_MAX};
use yard_convert::TaskIndices;
use yard_core::search::TrialStatus;
use yard_core::state::Job;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{
    AssignmentRef, OutputCopy, OutputSize, OutputSizes, OutputSizesWant, member_data,
};
use yard_proto::v1;

/// How long a node may take to look: people wait.
const PATIENCE: Duration = Duration::from_secs(3);
/// Nodes that are asked at the same time.
const AT_ONCE: usize = 32;
/// Why nothing is known about the files of a removed node.
const REMOVED: &str = "the node was removed; files without a copy on a coordinator have expired, \
                       or were lost with the node";

impl Api {
    pub(crate) async fn list_job_outputs(
        &self,
        who: &ApiCaller,
        request: v1::ListOutputsRequest,
    ) -> Result<v1::ListOutputsResponse, Refusal> {
        let view = self.view(who, None).await?;
        self.refuse_archived(&view, request.job_id).await?;
        let (id, job) = view.job(request.job_id)?;
        let mut response = if request.warnings_only {
            self.list_warnings(&view, id, job).await
        } else {
            let task = position(job, request.task, 0)?;
            let location = self.location(&view, id, job, task, AttemptNumber(request.attempt))?;
            self.list_attempt(&view, &location).await
        };
        // Files cannot be downloaded once the cluster has forgotten their job.
        let last_ms = job.ended.map_or(u64::MAX, |at| at.wall_ms.saturating_add(ENDED_LIFE_MS));
        let indices = TaskIndices::of(&job.plan);
        for row in response.outputs.iter_mut().chain(&mut response.undeclared) {
            row.node_until_wall_ms = row.node_until_wall_ms.map(|until| until.min(last_ms));
            row.copies_until_wall_ms = row.copies_until_wall_ms.map(|until| until.min(last_ms));
            row.task = indices.shown_one(row.task);
        }
        Ok(response)
    }

    async fn list_attempt(&self, view: &View, at: &AttemptLocation) -> v1::ListOutputsResponse {
        let found = stream::iter(by_node(at)).map(|(node, assignment)| async move {
            let want = OutputSizesWant { assignment: Some(assignment), warnings_only: false };
            let name = at.names.of(&view.state, node);
            let (rows, copies) =
                tokio::join!(self.rows_on(node, &name, want), self.copies_of(node, &assignment));
            (name, assignment, rows, copies)
        });
        let found: Vec<_> = found.buffered(AT_ONCE).collect().await;
        let mut response = v1::ListOutputsResponse::default();
        for (node, assignment, mut rows, mut copies) in found {
            copies.retain(|copy| rows.undeclared.iter().all(|row| row.name != copy.name));
            add_copies(&mut rows.outputs, &node, copies);
            for row in &mut rows.outputs {
                (row.task, row.attempt) = (assignment.task_index, assignment.attempt);
            }
            append(&mut response, rows);
        }
        response
    }

    /// Asks each node of a job once, about all attempts that ran there.
    async fn list_warnings(&self, view: &View, id: JobId, job: &Job) -> v1::ListOutputsResponse {
        let known = self.attempts.of(id);
        let mut nodes: BTreeMap<NodeId, String> = BTreeMap::new();
        for (_, kept) in &known {
            for (node, _) in &kept.shares {
                nodes.entry(*node).or_insert_with(|| kept.names.of(&view.state, *node));
            }
        }
        let assignment = Some(AssignmentRef { job_id: id.0, ..AssignmentRef::default() });
        let want = OutputSizesWant { assignment, warnings_only: true };
        let found = stream::iter(nodes)
            .map(|(node, name)| async move { self.rows_on(node, &name, want).await });
        let found: Vec<_> = found.buffered(AT_ONCE).collect().await;
        let mut response = v1::ListOutputsResponse::default();
        for rows in found {
            append(&mut response, rows);
        }
        let key = |row: &v1::JobOutput| (row.task, row.attempt, row.name.clone());
        let mut empty_on: BTreeMap<_, usize> = BTreeMap::new();
        for row in response.outputs.iter().filter(|row| row.files == 0) {
            *empty_on.entry(key(row)).or_default() += 1;
        }
        // An output counts in the last attempt of its task, and is empty if it is on all nodes.
        response.outputs.retain(|row| {
            let attempt = AttemptNumber(row.attempt);
            let is_last = job.tasks.get(row.task).is_some_and(|task| task.attempt == attempt);
            let is_empty = || {
                let shares = self.attempts.find(id, row.task, attempt).map(|(_, kept)| kept.shares);
                let nodes: BTreeSet<_> = shares.iter().flatten().map(|(node, _)| *node).collect();
                empty_on.get(&key(row)) == Some(&nodes.len())
            };
            row.name.is_empty() || is_last && (!row.note.is_empty() || is_empty())
        });
        // A trial that was stopped early is not expected to have saved anything.
        response.outputs.retain(|row| {
            row.name.is_empty()
                || job.trial(row.task).is_none_or(|it| it.status == TrialStatus::Completed)
        });
        for rows in [&mut response.outputs, &mut response.undeclared] {
            rows.sort_by_key(|row| (row.task, row.attempt));
            rows.truncate(OUTPUT_ROWS_MAX);
        }
        response
    }

    /// The rows of one node: from its agent, or from the listing that it evacuated.
    async fn rows_on(
        &self,
        node: NodeId,
        name: &str,
        want: OutputSizesWant,
    ) -> v1::ListOutputsResponse {
        let (_, state) = self.raft.state();
        let is_managed = may_be_evacuated(&state, node);
        if !is_away(self, node) {
            let mut rows = rows_of(name, self.sizes_on(node, want).await);
            rows.outputs.iter_mut().for_each(|row| row.evacuation_pending = is_managed);
            return rows;
        }
        if is_managed {
            let request = request(node, &want.assignment.unwrap_or_default(), "");
            let answers = self.copies_everywhere(&request).await.into_iter();
            let listings = answers.filter_map(|answer| answer.listing);
            let rows = |sizes: &OutputSizes| sizes.outputs.len() + sizes.undeclared.len();
            if let Some(sizes) = listings.max_by_key(rows) {
                return evacuated_rows(name, sizes, self.env.wall_ms());
            }
        }
        let why = if is_removed(&state, node) { REMOVED } else { "the node is unreachable" };
        rows_of(name, Err(Refusal::unavailable(why)))
    }

    async fn sizes_on(&self, node: NodeId, want: OutputSizesWant) -> Result<OutputSizes, Refusal> {
        match self.ask_once(node, member_data::What::OutputSizes(want), PATIENCE).await? {
            What::OutputSizes(sizes) => Ok(sizes),
            What::Error(error) => Err(agent_error(&error)),
            _ => Err(unexpected_reply()),
        }
    }

    /// The copies that members have of what an attempt left on a node: one for each that has it.
    async fn copies_of(&self, node: NodeId, assignment: &AssignmentRef) -> Vec<OutputCopy> {
        let answers = self.copies_everywhere(&request(node, assignment, "")).await;
        answers.into_iter().flat_map(|answer| answer.copies).collect()
    }
}

/// The rows for one node's answer. A node that did not answer has one row without a name.
fn rows_of(node: &str, sizes: Result<OutputSizes, Refusal>) -> v1::ListOutputsResponse {
    let empty = v1::JobOutput { node: node.into(), ..v1::JobOutput::default() };
    let sizes = match sizes {
        Ok(sizes) => sizes,
        Err(refusal) => {
            let outputs = vec![v1::JobOutput { problem: refusal.message().into(), ..empty }];
            return v1::ListOutputsResponse { outputs, ..v1::ListOutputsResponse::default() };
        }
    };
    let row = |one: OutputSize| v1::JobOutput {
        name: one.name,
        size_bytes: one.size_bytes,
        files: one.files,
        node_until_wall_ms: [one.until_wall_ms, sizes.until_wall_ms].into_iter().find(|ms| *ms > 0),
        task: one.task_index,
        attempt: one.attempt,
        note: one.note,
        copy_problem: one.copy_problem,
        largest: one.largest,
        ..empty.clone()
    };
    v1::ListOutputsResponse {
        outputs: sizes.outputs.into_iter().map(row).collect(),
        undeclared: sizes.undeclared.into_iter().map(row).collect(),
        busy_nodes: sizes.is_held.then(|| node.into()).into_iter().collect(),
    }
}

/// The rows for the listing that a node evacuated. `copy_problem` marks what it could not copy.
fn evacuated_rows(node: &str, sizes: OutputSizes, wall_ms: u64) -> v1::ListOutputsResponse {
    let mut rows = rows_of(node, Ok(sizes));
    for row in &mut rows.outputs {
        (row.evacuated, row.node_until_wall_ms) = (true, None);
    }
    // These keep `node_until_wall_ms`, which all clients print as their expiry date.
    for row in &mut rows.undeclared {
        row.evacuated = true;
        if !row.copy_problem.is_empty() {
            (row.files, row.note) = (0, format!("lost with the node: {}", row.copy_problem));
        } else if row.node_until_wall_ms.is_some_and(|until| until < wall_ms) {
            (row.files, row.size_bytes, row.largest) = (0, 0, Vec::new());
        }
    }
    rows
}

/// Adds the coordinators' copies to the rows of one node.
fn add_copies(rows: &mut Vec<v1::JobOutput>, node: &str, copies: Vec<OutputCopy>) {
    let unanswered = rows.iter().find(|row| row.name.is_empty());
    let problem = unanswered.map(|row| row.problem.clone()).unwrap_or_default();
    for OutputCopy { name, size_bytes, files, until_wall_ms } in copies {
        let position = rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            let node = node.into();
            let problem = problem.clone();
            rows.push(v1::JobOutput {
                name,
                node,
                size_bytes,
                files,
                problem,
                ..Default::default()
            });
            rows.len() - 1
        });
        let row = &mut rows[position];
        row.copies += 1;
        row.copies_until_wall_ms = row.copies_until_wall_ms.max(Some(until_wall_ms));
    }
    rows.sort_by(|a, b| a.name.cmp(&b.name));
}

fn append(all: &mut v1::ListOutputsResponse, more: v1::ListOutputsResponse) {
    all.outputs.extend(more.outputs);
    all.undeclared.extend(more.undeclared);
    all.busy_nodes.extend(more.busy_nodes);
}

/// The nodes of an attempt, each once: what several shares leave on one lies in one place.
fn by_node(location: &AttemptLocation) -> Vec<(NodeId, AssignmentRef)> {
    let mut nodes: Vec<(NodeId, AssignmentRef)> = Vec::new();
    for share in &location.shares {
        if !nodes.iter().any(|(node, _)| *node == share.node) {
            nodes.push((share.node, share.assignment));
        }
    }
    nodes
}
