//! Exec sessions and port forwarding: programs and ports beside the ranks of a job that runs.
//!
//! Whoever visits acts as the job's user, so only its owner may, and an admin of its workspace.
//! Each visit is a command first: it is judged by the state that everybody agrees on, and stays in
//! the log. What the client sends then goes to the agent as it is, and back.

mod checkpoint;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::files::response_stream;
use crate::api::jobs::position;
use crate::api::shared::attempt_location::name_of;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::limits::{
    EXEC_CHUNK_BYTES_MAX, EXEC_WORDS_BYTES_MAX, EXEC_WORDS_MAX, TERMINAL_NAME_BYTES_MAX,
    TERMINAL_SIZE_MAX,
};
use crate::sessions::{Answer, Answers, ask_on};
use futures_util::{Stream, StreamExt};
use std::future::ready;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{AttemptNumber, JobId, NodeId, TaskIndex};
use yard_core::command::{Command, Interaction, JobCommand, Role};
use yard_core::state::Job;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{AssignmentRef, ExecWant, ForwardWant, MemberData, member_data};
use yard_proto::v1;
use yard_proto::v1::interactive_service_server::InteractiveService;

/// How long a client may take to say what it wants.
const PATIENCE: Duration = Duration::from_secs(10);

/// Where a visit goes.
struct SessionTarget {
    job: JobId,
    task: TaskIndex,
    node: NodeId,
    node_name: String,
    assignment: AssignmentRef,
    local_rank: u32,
}

#[tonic::async_trait]
impl InteractiveService for Api {
    type ExecStream = Answers<v1::ExecOutput>;
    type ForwardStream = Answers<v1::ForwardOutput>;

    async fn exec(
        &self,
        request: Request<Streaming<v1::ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let who = ApiCaller::of(&request);
        Ok(Response::new(self.start_exec(&who, request.into_inner()).await?))
    }

    async fn forward(
        &self,
        request: Request<Streaming<v1::ForwardInput>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let who = ApiCaller::of(&request);
        Ok(Response::new(self.start_forward(&who, request.into_inner()).await?))
    }

    async fn checkpoint(
        &self,
        request: Request<v1::CheckpointRequest>,
    ) -> Result<Response<v1::CheckpointResponse>, Status> {
        let who = ApiCaller::of(&request);
        Ok(Response::new(self.ask_for_checkpoint(&who, request.into_inner()).await?))
    }
}

impl Api {
    async fn start_exec(
        &self,
        who: &ApiCaller,
        mut inputs: Streaming<v1::ExecInput>,
    ) -> Result<Answers<v1::ExecOutput>, Refusal> {
        let first = first_message(&mut inputs).await?.what;
        let Some(v1::exec_input::What::Start(start)) = first else {
            return Err(Refusal::invalid("start", "must be the first message"));
        };
        check(&start)?;
        let target = self.target(who, start.place.as_ref()).await?;
        self.audit_session(who, target.job, target.task, Interaction::Exec).await?;
        let want = ExecWant {
            assignment: Some(target.assignment),
            local_rank: target.local_rank,
            start: Some(start),
        };
        let more = inputs.scan((), |(), input| ready(more_of_exec_input(input)));
        let question = member_data::What::Exec(want);
        let answer = self.open_session(who, &target, question, more).await?;
        let name = target.node_name;
        let job = target.job;
        let parts = response_stream(answer, None, move |what| match what {
            What::Exec(mut output) => {
                if let Some(v1::exec_output::What::Started(started)) = &mut output.what {
                    started.node.clone_from(&name);
                }
                Some(output)
            }
            _ => None,
        });
        Ok(self.while_session_allowed(who, job, parts))
    }

    async fn start_forward(
        &self,
        who: &ApiCaller,
        mut inputs: Streaming<v1::ForwardInput>,
    ) -> Result<Answers<v1::ForwardOutput>, Refusal> {
        let first = first_message(&mut inputs).await?.what;
        let Some(v1::forward_input::What::Start(start)) = first else {
            return Err(Refusal::invalid("start", "must be the first message"));
        };
        let port = u16::try_from(start.port).ok().filter(|port| *port > 0);
        let port = port.ok_or_else(|| Refusal::invalid("start.port", "must be from 1 to 65535"))?;
        let target = self.target(who, start.place.as_ref()).await?;
        self.audit_session(who, target.job, target.task, Interaction::Forward(port)).await?;
        let want = ForwardWant {
            assignment: Some(target.assignment),
            port: u32::from(port),
            probe: start.probe,
            wait_ms: start.wait_ms,
        };
        let more = inputs.scan((), |(), input| ready(more_of_forward_input(input)));
        let question = member_data::What::Forward(want);
        let answer = self.open_session(who, &target, question, more).await?;
        let name = target.node_name;
        let job = target.job;
        let parts = response_stream(answer, None, move |what| match what {
            What::Forward(mut output) => {
                if let Some(v1::forward_output::What::Opened(opened)) = &mut output.what {
                    opened.node.clone_from(&name);
                }
                Some(output)
            }
            _ => None,
        });
        Ok(self.while_session_allowed(who, job, parts))
    }

    /// Asks the agent, and lets what the client sends follow, as long as it may.
    async fn open_session<S>(
        &self,
        who: &ApiCaller,
        target: &SessionTarget,
        question: member_data::What,
        more: S,
    ) -> Result<Answer, Refusal>
    where
        S: Stream<Item = Result<MemberData, Status>> + Send + 'static,
    {
        // Whoever does not read what comes is not seen by the look at the answer.
        let unwelcome = self.clone().until_session_revoked(who.clone(), target.job);
        let more = more.take_until(Box::pin(unwelcome));
        Ok(ask_on(self, target.node, who.user().ok(), question, Box::pin(more)).await?)
    }

    /// Where a rank is, if the caller may visit it.
    async fn target(
        &self,
        who: &ApiCaller,
        place: Option<&v1::RankPlace>,
    ) -> Result<SessionTarget, Refusal> {
        let place =
            place.ok_or_else(|| Refusal::invalid("start.place", "the field is required"))?;
        let view = self.view(who, None).await?;
        let (id, _) = view.job(place.job_id)?;
        let job = view.authorise_session(id)?;
        let task = position(job, place.task, place.task_index)?;
        let location = self.location(&view, id, job, task, AttemptNumber(place.attempt))?;
        let has =
            |first: u32, ranks: u32| (first..first.saturating_add(ranks)).contains(&place.rank);
        let share = location.shares.iter().find(|share| has(share.first_rank, share.ranks));
        let share = share.ok_or_else(|| Refusal::no_such("rank", place.rank))?;
        Ok(SessionTarget {
            job: id,
            task,
            node: share.node,
            node_name: name_of(&view.state, share.node),
            assignment: share.assignment,
            local_rank: place.rank - share.first_rank,
        })
    }

    /// Lets the log say who visited what, before anything happens.
    pub(crate) async fn audit_session(
        &self,
        who: &ApiCaller,
        job: JobId,
        task: TaskIndex,
        interaction: Interaction,
    ) -> Result<(), Refusal> {
        let request = self.any_request_id();
        let command = Command::Job(JobCommand::Interact { job, task, interaction });
        self.change(who, &request, command).await?;
        let user = who.user()?;
        tracing::info!(%user, %job, task, ?interaction, "interactive access to a job");
        Ok(())
    }
}

impl View {
    /// A job that the user may visit.
    pub(crate) fn authorise_session(&self, id: JobId) -> Result<&Job, Refusal> {
        let (_, job) = self.job(id.0)?;
        if self.owns_or_is(job, Role::Admin) {
            return Ok(job);
        }
        let message = "only the owner of the job, or an admin of its workspace, may do this: the \
             session runs as the job's owner";
        Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message))
    }
}

/// The first message of a client.
pub(crate) async fn first_message<T>(inputs: &mut Streaming<T>) -> Result<T, Refusal> {
    let late = |_| {
        Refusal::plain(
            Code::DeadlineExceeded,
            "timed out waiting for the first message of the stream",
        )
    };
    let came = timeout(PATIENCE, inputs.message()).await.map_err(late)?;
    let broken = |status: Status| Refusal::plain(status.code(), status.message());
    came.map_err(broken)?.ok_or_else(|| Refusal::invalid("start", "must be the first message"))
}

fn check(start: &v1::ExecStart) -> Result<(), Refusal> {
    let bytes: usize = start.words.iter().map(String::len).sum();
    if start.words.len() > EXEC_WORDS_MAX || bytes > EXEC_WORDS_BYTES_MAX {
        let problem = format!(
            "the command has {} arguments and {bytes} bytes; the limits are {EXEC_WORDS_MAX} \
             arguments and {EXEC_WORDS_BYTES_MAX} bytes",
            start.words.len()
        );
        return Err(Refusal::invalid("start.words", &problem));
    }
    if start.words.iter().any(|word| word.contains('\0')) {
        return Err(Refusal::invalid("start.words", "an argument contains a NUL byte"));
    }
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-+._".contains(&byte);
    if start.term.len() > TERMINAL_NAME_BYTES_MAX || !start.term.bytes().all(is_name) {
        return Err(Refusal::invalid("start.term", "not a valid terminal type"));
    }
    let size = start.terminal.unwrap_or_default();
    if size.columns.max(size.rows) > TERMINAL_SIZE_MAX {
        let problem = format!("at most {TERMINAL_SIZE_MAX} columns and rows");
        return Err(Refusal::invalid("start.terminal", &problem));
    }
    Ok(())
}

/// What follows a question, as long as the client sends what can be taken.
fn more_of_exec_input(input: Result<v1::ExecInput, Status>) -> Option<Result<MemberData, Status>> {
    let input = input.ok()?;
    let len = match &input.what {
        Some(v1::exec_input::What::Stdin(bytes)) => bytes.len(),
        _ => 0,
    };
    let what = Some(member_data::What::ExecInput(input));
    (len <= EXEC_CHUNK_BYTES_MAX).then_some(Ok(MemberData { what }))
}

/// See [`more_of_exec_input`].
fn more_of_forward_input(
    input: Result<v1::ForwardInput, Status>,
) -> Option<Result<MemberData, Status>> {
    let input = input.ok()?;
    let len = match &input.what {
        Some(v1::forward_input::What::Data(data)) => data.len(),
        _ => 0,
    };
    let what = Some(member_data::What::ForwardInput(input));
    (len <= EXEC_CHUNK_BYTES_MAX).then_some(Ok(MemberData { what }))
}
