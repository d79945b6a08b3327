//! Removal of jobs that have ended: first the job, then what their machines keep of it.
//!
//! Copies on coordinators go wherever a job is forgotten: see `member::forgotten`.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::attempt_location::{name_of, unexpected_reply};
use crate::api::shared::log_replicas::{is_away, is_removed};
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::limits::{MISSING_NODES_MAX, SUMMARY_RUNS_MAX};
use crate::member::attempts::Noted;
use futures_util::{StreamExt, stream};
use std::collections::BTreeSet;
use std::time::Duration;
use yard_common::id::{AttemptNumber, JobId, NodeId};
use yard_core::command::{Command, JobCommand};
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{OutputRemoveWant, member_data};
use yard_proto::v1;

/// How long a machine may take. It may be about to let go of the job.
const PATIENCE: Duration = Duration::from_secs(15);
/// Machines that are asked at the same time.
const AT_ONCE: usize = 32;
/// What is said where the journal of attempts lacks some.
const FORGOTTEN: &str = "the nodes of some attempts are no longer on record: their files stay \
                         there until they expire (logs.keep)";

impl Api {
    pub(crate) async fn remove_job(
        &self,
        who: &ApiCaller,
        request: v1::RemoveJobRequest,
    ) -> Result<v1::RemoveJobResponse, Refusal> {
        let view = self.view(who, None).await?;
        let id = JobId(request.job_id);
        if let Some(record) = self.archived(&view, request.job_id).await? {
            return self.remove_archived(&view, id, &record).await;
        }
        // With the job, this goes too.
        let known = self.attempts.of(id);
        // What is refused, the command refuses, and nothing is gone then.
        let command = Command::Job(JobCommand::Remove(id));
        let written = self.change(who, &request.request_id, command).await?;
        let mut response = self.remove_output(&view, id, &known).await;
        response.applied_index = written.index.0;
        if !view.remembers_all(id, &known) {
            let problems = [std::mem::take(&mut response.problem), FORGOTTEN.into()];
            let problems = problems.into_iter().filter(|problem| !problem.is_empty());
            response.problem = problems.collect::<Vec<String>>().join("; ");
        }
        Ok(response)
    }

    /// Has all machines remove what they keep of a job. Those that cannot be asked are told.
    async fn remove_output(
        &self,
        view: &View,
        id: JobId,
        known: &[Noted],
    ) -> v1::RemoveJobResponse {
        let nodes = known.iter().flat_map(|(_, kept)| kept.shares.iter().map(|(node, _)| *node));
        // One that was taken out for good belongs to nobody here.
        let is_ours = |node: &NodeId| !is_removed(&view.state, *node);
        let mut nodes: BTreeSet<NodeId> = nodes.filter(is_ours).collect();
        // The files of attempts that are not on record would keep their machines running.
        if !view.remembers_all(id, known) {
            let managed = view.state.machines.iter().filter_map(|(_, machine)| machine.node);
            nodes.extend(managed.filter(|node| !is_away(self, *node)));
        }
        let answers = stream::iter(nodes)
            .map(|node| async move { (node, self.remove_output_on(node, id).await) });
        let answers: Vec<_> = answers.buffer_unordered(AT_ONCE).collect().await;
        let mut response = v1::RemoveJobResponse::default();
        for (node, answer) in answers {
            let Err(refusal) = answer else { continue };
            response.missing_nodes.push(name_of(&view.state, node));
            if response.problem.is_empty() {
                response.problem = refusal.message().to_string();
            }
        }
        response.missing_nodes.sort_unstable();
        response.missing_nodes.truncate(MISSING_NODES_MAX);
        response
    }

    async fn remove_output_on(&self, node: NodeId, id: JobId) -> Result<(), Refusal> {
        let question = member_data::What::RemoveOutput(OutputRemoveWant { job_id: id.0 });
        match self.ask_once(node, question, PATIENCE).await? {
            What::OutputRemoved(_) => Ok(()),
            What::Error(error) => Err(crate::api::shared::attempt_location::agent_error(&error)),
            _ => Err(unexpected_reply()),
        }
    }
}

impl View {
    /// Whether these are all attempts of a job. Nobody knows of one that an earlier try removed.
    fn remembers_all(&self, id: JobId, known: &[Noted]) -> bool {
        let Some(job) = self.state.jobs.get(id) else { return false };
        let has = |task, attempt| known.iter().any(|(_, kept)| kept.has(task, attempt));
        job.tasks.iter().take(SUMMARY_RUNS_MAX).all(|(tasks, status)| {
            (1..=status.attempt.0).all(|attempt| has(tasks.first, AttemptNumber(attempt)))
        })
    }
}
