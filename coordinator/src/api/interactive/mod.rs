//! Exec sessions and port forwarding, which give a user access to the ranks of a running job. The
//! same gRPC service handles a user's checkpoint requests: see `checkpoint`.
//!
//! A session acts as the job's owner, so only the owner and admins of the job's workspace may open
//! one. Each session starts with a Raft command, which is authorized against the replicated state
//! and leaves an audit record. After that, messages are relayed between the client and the agent.

mod checkpoint;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::files::response_stream;
use crate::api::jobs::task_position;
use crate::api::shared::attempt_location::node_display_name;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::limits::{
    EXEC_ARGUMENTS_MAX, EXEC_CHUNK_BYTES_MAX, EXEC_COMMAND_BYTES_MAX, TERMINAL_NAME_BYTES_MAX,
    TERMINAL_SIZE_MAX,
};
use crate::sessions::{AgentResponseStream, ResponseStream, call_agent_streaming};
use futures_util::{Stream, StreamExt};
use std::future::ready;
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{AttemptNumber, JobId, NodeId, TaskIndex};
use yard_core::command::{Command, Interaction, JobCommand, Role};
use yard_core::state::Job;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{
    AssignmentRef, CoordinatorDataMessage, PortForwardRequest, StartExecRequest,
    coordinator_data_message,
};
use yard_proto::v1;
use yard_proto::v1::interactive_service_server::InteractiveService;

/// How long a client may take to send the first message of a stream.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// The rank that a session connects to.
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
    type ExecStream = ResponseStream<v1::ExecOutput>;
    type ForwardStream = ResponseStream<v1::ForwardOutput>;

    async fn exec(
        &self,
        request: Request<Streaming<v1::ExecInput>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let caller = ApiCaller::from_request(&request);
        Ok(Response::new(self.start_exec(&caller, request.into_inner()).await?))
    }

    async fn forward(
        &self,
        request: Request<Streaming<v1::ForwardInput>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let caller = ApiCaller::from_request(&request);
        Ok(Response::new(self.start_forward(&caller, request.into_inner()).await?))
    }

    async fn checkpoint(
        &self,
        request: Request<v1::CheckpointRequest>,
    ) -> Result<Response<v1::CheckpointResponse>, Status> {
        let caller = ApiCaller::from_request(&request);
        Ok(Response::new(self.request_checkpoint(&caller, request.into_inner()).await?))
    }
}

impl Api {
    async fn start_exec(
        &self,
        caller: &ApiCaller,
        mut inputs: Streaming<v1::ExecInput>,
    ) -> Result<ResponseStream<v1::ExecOutput>, Refusal> {
        let first_input = receive_first_message(&mut inputs).await?.what;
        let Some(v1::exec_input::What::Start(start)) = first_input else {
            return Err(Refusal::invalid("start", "must be the first message"));
        };
        check_exec_start(&start)?;
        let target = self.resolve_session_target(caller, start.place.as_ref()).await?;
        self.audit_session(caller, target.job, target.task, Interaction::Exec).await?;
        let exec_request = StartExecRequest {
            assignment: Some(target.assignment),
            local_rank: target.local_rank,
            start: Some(start),
        };
        let agent_inputs = inputs.scan((), |(), input| ready(wrap_exec_input(input)));
        let agent_request = coordinator_data_message::Payload::Exec(exec_request);
        let agent_stream = self.open_session(caller, &target, agent_request, agent_inputs).await?;
        let node_name = target.node_name;
        let job = target.job;
        let idle_timeout = None;
        let responses = response_stream(agent_stream, idle_timeout, move |message| match message {
            AgentPayload::Exec(mut output) => {
                if let Some(v1::exec_output::What::Started(started)) = &mut output.what {
                    started.node.clone_from(&node_name);
                }
                Some(output)
            }
            _ => None,
        });
        Ok(self.while_session_allowed(caller, job, responses))
    }

    async fn start_forward(
        &self,
        caller: &ApiCaller,
        mut inputs: Streaming<v1::ForwardInput>,
    ) -> Result<ResponseStream<v1::ForwardOutput>, Refusal> {
        let first_input = receive_first_message(&mut inputs).await?.what;
        let Some(v1::forward_input::What::Start(start)) = first_input else {
            return Err(Refusal::invalid("start", "must be the first message"));
        };
        let port = u16::try_from(start.port).ok().filter(|port| *port > 0);
        let port = port.ok_or_else(|| Refusal::invalid("start.port", "must be from 1 to 65535"))?;
        let target = self.resolve_session_target(caller, start.place.as_ref()).await?;
        self.audit_session(caller, target.job, target.task, Interaction::Forward(port)).await?;
        let forward_request = PortForwardRequest {
            assignment: Some(target.assignment),
            port: u32::from(port),
            probe_only: start.probe,
            wait_ms: start.wait_ms,
        };
        let agent_inputs = inputs.scan((), |(), input| ready(wrap_forward_input(input)));
        let agent_request = coordinator_data_message::Payload::Forward(forward_request);
        let agent_stream = self.open_session(caller, &target, agent_request, agent_inputs).await?;
        let node_name = target.node_name;
        let job = target.job;
        let idle_timeout = None;
        let responses = response_stream(agent_stream, idle_timeout, move |message| match message {
            AgentPayload::Forward(mut output) => {
                if let Some(v1::forward_output::What::Opened(opened)) = &mut output.what {
                    opened.node.clone_from(&node_name);
                }
                Some(output)
            }
            _ => None,
        });
        Ok(self.while_session_allowed(caller, job, responses))
    }

    /// Sends `request` to the target's agent, followed by `inputs` for as long as the caller is
    /// authorized.
    async fn open_session<S>(
        &self,
        caller: &ApiCaller,
        target: &SessionTarget,
        request: coordinator_data_message::Payload,
        inputs: S,
    ) -> Result<AgentResponseStream, Refusal>
    where
        S: Stream<Item = Result<CoordinatorDataMessage, Status>> + Send + 'static,
    {
        // The response stream rechecks authorization only while the client reads it, and a client
        // might send without reading. So the inputs need their own check.
        let revocation = self.clone().until_session_revoked(caller.clone(), target.job);
        let inputs = inputs.take_until(Box::pin(revocation));
        Ok(call_agent_streaming(self, target.node, caller.user().ok(), request, Box::pin(inputs))
            .await?)
    }

    /// Locates `requested_rank`, if the caller may open a session in its job.
    async fn resolve_session_target(
        &self,
        caller: &ApiCaller,
        requested_rank: Option<&v1::RankPlace>,
    ) -> Result<SessionTarget, Refusal> {
        let requested_rank = requested_rank
            .ok_or_else(|| Refusal::invalid("start.place", "the field is required"))?;
        let view = self.view(caller, None).await?;
        let (id, _) = view.job(requested_rank.job_id)?;
        let job = view.authorize_session(id)?;
        // `task_index` is the older form of `task`, and applies only if `task` is absent.
        let task = task_position(job, requested_rank.task, requested_rank.task_index)?;
        let location =
            self.locate_attempt(&view, id, job, task, AttemptNumber(requested_rank.attempt))?;
        let contains_rank = |first_rank: u32, rank_count: u32| {
            (first_rank..first_rank.saturating_add(rank_count)).contains(&requested_rank.rank)
        };
        let assignment_location = location
            .assignments
            .iter()
            .find(|candidate| contains_rank(candidate.first_rank, candidate.rank_count));
        let assignment_location =
            assignment_location.ok_or_else(|| Refusal::not_found("rank", requested_rank.rank))?;
        Ok(SessionTarget {
            job: id,
            task,
            node: assignment_location.node,
            node_name: node_display_name(&view.state, assignment_location.node),
            assignment: assignment_location.assignment,
            local_rank: requested_rank.rank - assignment_location.first_rank,
        })
    }

    /// Commits a command that records who accessed which task. Must be called before the access.
    pub(crate) async fn audit_session(
        &self,
        caller: &ApiCaller,
        job: JobId,
        task: TaskIndex,
        interaction: Interaction,
    ) -> Result<(), Refusal> {
        let request_id = self.random_request_id();
        let command = Command::Job(JobCommand::Interact { job, task, interaction });
        self.write_as_user(caller, &request_id, command).await?;
        let user = caller.user()?;
        tracing::info!(%user, %job, task, ?interaction, "interactive access to a job");
        Ok(())
    }
}

impl View {
    /// Returns the job, if the user may open a session in it: as its owner, or as an admin of its
    /// workspace.
    pub(crate) fn authorize_session(&self, id: JobId) -> Result<&Job, Refusal> {
        let (_, job) = self.job(id.0)?;
        if self.is_owner_or_has_role(job, Role::Admin) {
            return Ok(job);
        }
        let message = "only the owner of the job, or an admin of its workspace, may do this: the \
             session runs as the job's owner";
        Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message))
    }
}

/// Receives the first message of a client's stream, with a timeout.
pub(crate) async fn receive_first_message<T>(inputs: &mut Streaming<T>) -> Result<T, Refusal> {
    let timeout_error = |_| {
        Refusal::without_error_code(
            Code::DeadlineExceeded,
            "timed out waiting for the first message of the stream",
        )
    };
    let receive_result =
        timeout(FIRST_MESSAGE_TIMEOUT, inputs.message()).await.map_err(timeout_error)?;
    let interruption_error =
        |status: Status| Refusal::without_error_code(status.code(), status.message());
    receive_result
        .map_err(interruption_error)?
        .ok_or_else(|| Refusal::invalid("start", "must be the first message"))
}

fn check_exec_start(start: &v1::ExecStart) -> Result<(), Refusal> {
    let arguments = &start.words;
    let command_bytes: usize = arguments.iter().map(String::len).sum();
    if arguments.len() > EXEC_ARGUMENTS_MAX || command_bytes > EXEC_COMMAND_BYTES_MAX {
        let problem = format!(
            "the command has {} arguments and {command_bytes} bytes; the limits are \
             {EXEC_ARGUMENTS_MAX} arguments and {EXEC_COMMAND_BYTES_MAX} bytes",
            arguments.len()
        );
        return Err(Refusal::invalid("start.words", &problem));
    }
    if arguments.iter().any(|argument| argument.contains('\0')) {
        return Err(Refusal::invalid("start.words", "an argument contains a NUL byte"));
    }
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-+._".contains(&byte);
    if start.term.len() > TERMINAL_NAME_BYTES_MAX || !start.term.bytes().all(is_name_byte) {
        return Err(Refusal::invalid("start.term", "not a valid terminal type"));
    }
    let size = start.terminal.unwrap_or_default();
    if size.columns.max(size.rows) > TERMINAL_SIZE_MAX {
        let problem = format!("at most {TERMINAL_SIZE_MAX} columns and rows");
        return Err(Refusal::invalid("start.terminal", &problem));
    }
    Ok(())
}

/// Wraps a client's input for the agent. Returns `None`, which ends the stream, for an error or an
/// oversized chunk.
fn wrap_exec_input(
    input: Result<v1::ExecInput, Status>,
) -> Option<Result<CoordinatorDataMessage, Status>> {
    let input = input.ok()?;
    let len = match &input.what {
        Some(v1::exec_input::What::Stdin(bytes)) => bytes.len(),
        _ => 0,
    };
    let payload = Some(coordinator_data_message::Payload::ExecInput(input));
    (len <= EXEC_CHUNK_BYTES_MAX).then_some(Ok(CoordinatorDataMessage { payload }))
}

/// Like `wrap_exec_input`, for port forwarding.
fn wrap_forward_input(
    input: Result<v1::ForwardInput, Status>,
) -> Option<Result<CoordinatorDataMessage, Status>> {
    let input = input.ok()?;
    let len = match &input.what {
        Some(v1::forward_input::What::Data(data)) => data.len(),
        _ => 0,
    };
    let payload = Some(coordinator_data_message::Payload::ForwardInput(input));
    (len <= EXEC_CHUNK_BYTES_MAX).then_some(Ok(CoordinatorDataMessage { payload }))
}
