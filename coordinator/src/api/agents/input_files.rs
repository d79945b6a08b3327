//! Serves an agent the files of an input that is another job's output.
//!
//! **Invariant.** An agent names a job that its node holds and one of that job's inputs, never the
//! producer. It reads with the present rights of the job's owner, and only within that output.

use crate::api::Api;
use crate::api::jobs::position;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::sessions::Answers;
use tonic::Code;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_common::spec::JobSpec;
use yard_common::spec::producer::output_and_path;
use yard_convert::TaskIndices;
use yard_proto::internal::{InputPlace, InputSources, ListInputRequest, ReadInputRequest};
use yard_proto::v1;
use yard_runtime::download::join;

impl Api {
    /// The tasks that an input comes from, or the nodes of one of them.
    pub(crate) fn input_sources(
        &self,
        node: NodeId,
        wanted: &InputPlace,
    ) -> Result<InputSources, Refusal> {
        let (view, place) = self.input_place(node, wanted)?;
        let (id, job) = view.job(place.job_id)?;
        let all = job.tasks.range();
        if place.task.is_none() && all.len > 1 {
            let ranges = TaskIndices::of(&job.plan).shown(all);
            let tasks = ranges.iter().flat_map(|range| range.first..range.end()).collect();
            return Ok(InputSources { tasks, nodes: Vec::new() });
        }
        let task = position(job, place.task, 0)?;
        if job.tasks.get(task).is_none_or(|status| status.attempt.0 == 0) {
            return Err(Refusal::plain(Code::NotFound, "the task has never run"));
        }
        // Each coordinator has its own journal of attempts, so another one may know more.
        let location = self.location(&view, id, job, task, AttemptNumber(0));
        let location = location.map_err(|refusal| Refusal::unavailable(refusal.message()))?;
        let mut nodes = Vec::new();
        for share in &location.shares {
            let name = location.names.of(&view.state, share.node);
            if !nodes.contains(&name) {
                nodes.push(name);
            }
        }
        Ok(InputSources { tasks: Vec::new(), nodes })
    }

    pub(crate) async fn list_input_files(
        &self,
        node: NodeId,
        request: ListInputRequest,
    ) -> Result<v1::ListFilesResponse, Refusal> {
        let (view, place) = self.input_place(node, &request.place.unwrap_or_default())?;
        let size = request.entries_max;
        let after_key = request.after_name;
        self.list_place(&view, place, Some(v1::Page { size, after_key, ..v1::Page::default() }))
            .await
    }

    pub(crate) async fn read_input_file(
        &self,
        node: NodeId,
        request: ReadInputRequest,
    ) -> Result<Answers<v1::ReadFileResponse>, Refusal> {
        let (view, place) = self.input_place(node, &request.place.unwrap_or_default())?;
        let place = Some(place);
        let offset = request.offset;
        self.read_place(&view, v1::ReadFileRequest { place, offset, len: 0, follow: false }).await
    }

    /// The view of the consumer's owner, and the place among the producer's outputs.
    fn input_place(
        &self,
        node: NodeId,
        wanted: &InputPlace,
    ) -> Result<(View, v1::FilePlace), Refusal> {
        let (_, state) = self.raft.state();
        let id = JobId(wanted.job_id);
        let holds = state.nodes.get(node).is_some_and(|node| {
            let mut held = node.allocations.iter();
            held.any(|(held, ())| state.allocations.get(*held).is_some_and(|one| one.job == id))
        });
        // This coordinator may not have applied the allocation yet.
        let job = state.jobs.get(id).filter(|_| holds);
        let job =
            job.ok_or_else(|| Refusal::unavailable("the job is not assigned to this node"))?;
        let spec = JobSpec::from_json(&job.spec).map_err(|problems| Refusal::from(&problems))?;
        let input = spec.inputs.iter().find(|(name, _)| name.as_str() == wanted.input);
        let bound = input.and_then(|(_, input)| {
            let producer = input.job.as_ref()?;
            let output = output_and_path(input.path.as_str()).0;
            if !producer.is_best {
                return Some((producer.id()?, producer.task, output));
            }
            let (task, best) = state.jobs.get(producer.id()?)?.best_trial()?;
            Some((best.job, Some(task), output))
        });
        let (producer, task, output) = bound
            .ok_or_else(|| Refusal::no_such("job or best trial for the input", &wanted.input))?;
        let place = v1::FilePlace {
            job_id: producer.0,
            task: task.or(wanted.task),
            node: wanted.node.clone(),
            root: v1::FileRoot::Output.into(),
            path: join(output, &wanted.path),
            ..v1::FilePlace::default()
        };
        let owner = job.owner;
        Ok((self.view_of(state, owner), place))
    }
}
