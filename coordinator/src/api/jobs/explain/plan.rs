//! `yard plan`: submits a job to a copy of the state, and explains it there as `yard why` would.
//!
//! **Invariant:** the job's id is never used to look up data outside the copy, because a real
//! submission may get the same id at any time.

use super::{SchedulingExplanation, most_relevant_task, policies};
use crate::api::Api;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::env::run_blocking;
use crate::leader::search::advance_command;
use std::io;
use std::sync::Arc;
use yard_common::id::{JobId, RequestId};
use yard_core::command::{Actor, Command, Envelope, JobCommand, JobSubmission, Rejection, Reply};
use yard_core::state::State;
use yard_present::view::remark;
use yard_proto::v1;
use yard_scheduler::Explanation;

/// The explanation of a job that was not submitted.
pub(crate) struct DryRunExplanation {
    /// The copy of the state that has the job.
    pub(crate) state: Arc<State>,
    /// The scheduler's explanation.
    pub(crate) explanation: Explanation,
    /// The explanation for the user.
    pub(crate) message: v1::Explanation,
}

impl Api {
    /// Explains a job as if it had just been submitted. Fails if `State::apply` would reject the
    /// job. `None` if the cluster has never had a leader.
    pub(crate) async fn plan_job(
        &self,
        view: &View,
        submission: JobSubmission,
    ) -> Result<Option<DryRunExplanation>, Refusal> {
        let Some(leader) = view.state.leader else { return Ok(None) };
        let random_bits = u128::from(self.env.random()) << 64 | u128::from(self.env.random());
        let envelope = Envelope {
            actor: Actor::User(view.user),
            leader,
            stamp: self.now(&view.state),
            request_id: Some(RequestId::from_u128(random_bits)),
        };
        let original_state = view.state.clone();
        let permit = self.dry_runs.acquire().await?;
        let submit = move || {
            let _permit = permit;
            let copy = Arc::unwrap_or_clone(original_state);
            io::Result::Ok(simulate_submission(copy, envelope, submission))
        };
        let result = run_blocking(&*self.env, submit).await.map_err(|error| {
            tracing::error!(%error, "dry run failed");
            Refusal::without_error_code(
                tonic::Code::Internal,
                "cannot complete the dry run; see the coordinator's log",
            )
        })?;
        let (state, id) = result?;
        let view = self.view_from_state(Arc::new(state), view.user);
        let job = &view.state.jobs[id];
        let task = most_relevant_task(job);
        let status = job.tasks.get(task).ok_or_else(|| Refusal::not_found("task", task))?;
        let SchedulingExplanation { explanation, mut message } =
            self.explain_scheduling(&view, id, task).await?;
        message.failure = self.failure_report(&view, (id, job), task, status);
        let drains = self.describe_task_drains(&view, (id, job), (task, status), &message);
        let drain_notes = drains.into_iter().map(remark::note);
        for remark in drain_notes.chain(policies::policy_remarks(&view, job, task, status)) {
            remark::append(&mut message, remark);
        }
        Ok(Some(DryRunExplanation { state: view.state, explanation, message }))
    }
}

/// Applies a submission to a copy of the state, and then the command with which the leader starts a
/// search's first trials. Returns that copy, and the job's id in it.
fn simulate_submission(
    mut state: State,
    envelope: Envelope,
    submission: JobSubmission,
) -> Result<(State, JobId), Rejection> {
    let command = Command::Job(JobCommand::Submit(Box::new(submission)));
    let Reply::Job(id) = state.apply(state.applied_index, &envelope, &command).reply? else {
        unreachable!("the reply to a submission with a new request id names the job")
    };
    if let Some(command) = advance_command(&state, id, state.now_ms()) {
        let envelope = Envelope { actor: Actor::Leader, request_id: None, ..envelope };
        state.apply(state.applied_index, &envelope, &command).reply?;
    }
    Ok((state, id))
}

#[cfg(test)]
mod tests;
