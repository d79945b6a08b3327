//! Serves job inputs to agents, where the input is another job's output or named data. In the
//! public API's types, a *place* is the location of a file.
//!
//! The *consumer* is the job that has the input, and the *producer* is the job that wrote the
//! output. A *pinned name*, such as `checkpoint@40#7`, always refers to the same checkpoint.
//!
//! **Invariant.** An agent names only a consumer that is assigned to its node, and one of that
//! consumer's inputs. It never names the producer. The agent reads with the current permissions of
//! the consumer's owner, and only within the producer's output.

use crate::api::Api;
use crate::api::jobs::files::checkpoint::checkpoint_name_in;
use crate::api::jobs::task_position;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::sessions::ResponseStream;
use tonic::Code;
use yard_common::checkpoint_name::CheckpointName;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_common::spec::producer::split_output_and_path;
use yard_convert::TaskIndices;
use yard_core::state::{Job, State};
use yard_proto::internal::{InputLocation, InputSources, ListInputRequest, ReadInputRequest};
use yard_proto::v1;
use yard_runtime::download::join_relative;

impl Api {
    /// Lists the tasks that produced an input. If there is only one such task, or the request
    /// selects one, lists that task's nodes instead.
    pub(crate) async fn list_input_sources(
        &self,
        node: NodeId,
        request: &InputLocation,
    ) -> Result<InputSources, Refusal> {
        let (view, file_location) = self.resolve_input(node, request)?;
        if !file_location.data.is_empty() {
            // Named data is one tree, which belongs to no node.
            return Ok(InputSources { nodes: vec![file_location.data], ..InputSources::default() });
        }
        let (id, job) = view.job(file_location.job_id)?;
        let all_tasks = job.tasks.range();
        if file_location.task.is_none() && all_tasks.len > 1 {
            let ranges = TaskIndices::for_job(&job.compiled).to_user_ranges(all_tasks);
            let tasks = ranges.iter().flat_map(|range| range.first..range.end()).collect();
            return Ok(InputSources { tasks, ..InputSources::default() });
        }
        if let Some(checkpoint) = self.checkpoint_files_at(&view, &file_location).await? {
            // The pinned name takes the place of a node's name. The agent sends it back with each
            // request, and so keeps reading this checkpoint even if a newer one is saved.
            let nodes = vec![checkpoint.pinned_name.to_string()];
            return Ok(InputSources { tasks: Vec::new(), nodes, notes: checkpoint.notes() });
        }
        let default_task_index = 0;
        let position = task_position(job, file_location.task, default_task_index)?;
        // In a task's status, attempt 0 means that no attempt has started.
        if job.tasks.get(position).is_none_or(|status| status.attempt.0 == 0) {
            return Err(Refusal::without_error_code(Code::NotFound, "the task has never run"));
        }
        // As an argument of `locate_attempt`, attempt 0 selects the latest attempt.
        let latest_attempt = AttemptNumber(0);
        let attempt_location = self.locate_attempt(&view, id, job, position, latest_attempt);
        // Each coordinator has its own attempt journal, so the agent should try another
        // coordinator.
        let attempt_location =
            attempt_location.map_err(|refusal| Refusal::unavailable(refusal.message()))?;
        let mut nodes = Vec::new();
        for assignment in &attempt_location.assignments {
            let name = attempt_location.node_names.name_of(&view.state, assignment.node);
            if !nodes.contains(&name) {
                nodes.push(name);
            }
        }
        Ok(InputSources { nodes, ..InputSources::default() })
    }

    pub(crate) async fn list_input_files(
        &self,
        node: NodeId,
        request: ListInputRequest,
    ) -> Result<v1::ListFilesResponse, Refusal> {
        let (view, file_location) =
            self.resolve_input(node, &request.location.unwrap_or_default())?;
        let size = request.entries_max;
        let after_key = request.after_name;
        self.list_directory_at(
            &view,
            file_location,
            Some(v1::Page { size, after_key, ..v1::Page::default() }),
        )
        .await
    }

    pub(crate) async fn read_input_file(
        &self,
        node: NodeId,
        request: ReadInputRequest,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let (view, file_location) =
            self.resolve_input(node, &request.location.unwrap_or_default())?;
        let file_location = Some(file_location);
        let ReadInputRequest { offset, len, .. } = request;
        // A length of 0 reads to the end of the file.
        self.read_file_at(
            &view,
            v1::ReadFileRequest { place: file_location, offset, len, follow: false },
        )
        .await
    }

    /// Authorizes access to an input. Returns the state as the consumer's owner sees it, and the
    /// requested location within the producer's output.
    pub(super) fn resolve_input(
        &self,
        node: NodeId,
        request: &InputLocation,
    ) -> Result<(View, v1::FilePlace), Refusal> {
        let (_, state) = self.raft.state();
        let job_id = JobId(request.job_id);
        let is_assigned = state.nodes.get(node).is_some_and(|node| {
            node.allocations.iter().any(|(allocation_id, ())| {
                state
                    .allocations
                    .get(*allocation_id)
                    .is_some_and(|allocation| allocation.job == job_id)
            })
        });
        // The error is retryable, since this coordinator may not have applied the allocation yet.
        let job = state.jobs.get(job_id).filter(|_| is_assigned);
        let job =
            job.ok_or_else(|| Refusal::unavailable("the job is not assigned to this node"))?;
        let spec = JobSpec::from_json(&job.spec).map_err(|problems| Refusal::from(&problems))?;
        let input = spec.inputs.iter().find(|(name, _)| name.as_str() == request.input);
        let owner = job.owner;
        if let Some(data) = input.and_then(|(_, input)| input.data.as_ref()) {
            let file_location = v1::FilePlace {
                data: data.name.to_string(),
                data_version: data.version.unwrap_or(0),
                workspace: state.workspaces[job.workspace].name.to_string(),
                path: request.path.clone(),
                ..v1::FilePlace::default()
            };
            return Ok((self.view_from_state(state, owner), file_location));
        }
        let producer_output = input.and_then(|(_, input)| {
            let producer = input.job.as_ref()?;
            let (output, _) = split_output_and_path(input.path_text());
            if !producer.is_best {
                // Only one worker of a batch scoring job has its results.
                let results_task = state.jobs.get(producer.id()?).and_then(Job::batch_results_task);
                let default_task = results_task.filter(|_| output == Batch::RESULTS_OUTPUT);
                return Some((producer.id()?, producer.task.or(default_task), output));
            }
            // The producer is a search, and the input is the output of its best trial.
            let (task, best_trial) = state.jobs.get(producer.id()?)?.best_trial()?;
            Some((best_trial.job, Some(task), output))
        });
        let (producer, task, output) = producer_output
            .ok_or_else(|| Refusal::not_found("job or best trial for the input", &request.input))?;
        let (output, node_name) = match pinned_name(&state, producer, output, &request.node) {
            Some(pinned_name) => (pinned_name, ""),
            None => (output, request.node.as_str()),
        };
        let file_location = v1::FilePlace {
            job_id: producer.0,
            task: task.or(request.task),
            node: node_name.into(),
            root: v1::FileRoot::Output.into(),
            path: join_relative(output, &request.path),
            ..v1::FilePlace::default()
        };
        Ok((self.view_from_state(state, owner), file_location))
    }
}

/// The pinned name that an agent has sent in place of a node's name. Returns `None` if `node_name`
/// names no checkpoint, or names one that the input's `output` does not select.
fn pinned_name<'a>(
    state: &State,
    producer: JobId,
    output: &str,
    node_name: &'a str,
) -> Option<&'a str> {
    let pinned = CheckpointName::parse(node_name)?;
    let declared = checkpoint_name_in(state.jobs.get(producer)?, output)?;
    let is_match = declared.step.is_none_or(|step| Some(step) == pinned.step);
    is_match.then_some(node_name)
}
