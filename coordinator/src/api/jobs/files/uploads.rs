//! Uploads a user's files to a running attempt or to a volume. The client's first message names the
//! target directory. All later messages are relayed unchanged between the client and the agent.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::interactive::receive_first_message;
use crate::api::jobs::files::response_stream;
use crate::api::shared::refusal::Refusal;
use crate::sessions::ResponseStream;
use futures_util::StreamExt;
use std::future::ready;
use tonic::{Status, Streaming};
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_core::command::Interaction;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{CoordinatorDataMessage, StartUploadRequest, coordinator_data_message};
use yard_proto::v1;
use yard_proto::v1::write_files_request::What as UploadMessage;

impl Api {
    /// Writes files to an attempt or a volume. An attempt's files are written as the job's owner,
    /// so such a write is authorized and audited like an exec session.
    pub(crate) async fn upload_files(
        &self,
        caller: &ApiCaller,
        mut client_messages: Streaming<v1::WriteFilesRequest>,
    ) -> Result<ResponseStream<v1::WriteFilesResponse>, Refusal> {
        let Some(UploadMessage::Directory(target_directory)) =
            receive_first_message(&mut client_messages).await?.what
        else {
            return Err(Refusal::invalid("directory", "must be the first message"));
        };
        let view = self.view(caller, None).await?;
        let target = self.resolve_file_target(&view, &target_directory).await?;
        let job = target.job();
        let required_role = view.role_for_files(&target_directory)?;
        if let Some((job_id, (_, assignment))) = job.zip(target.node_and_assignment()) {
            view.authorize_session(job_id)?;
            self.audit_session(caller, job_id, assignment.task_index, Interaction::Exec).await?;
        }
        let (assignment, volume) = target.request_fields();
        let start_request = StartUploadRequest {
            assignment,
            root: target_directory.root,
            path: target_directory.path,
            volume,
        };
        let messages_for_agent =
            client_messages.scan((), |(), message| ready(wrap_for_agent(message)));
        let messages_for_agent: ResponseStream<CoordinatorDataMessage> = match job {
            // The response stream rechecks authorization only while the client reads it, and a
            // client might send without reading. So the client's messages need their own check.
            Some(job_id) => {
                let revocation = self.clone().until_session_revoked(caller.clone(), job_id);
                Box::pin(messages_for_agent.take_until(Box::pin(revocation)))
            }
            None => {
                let revocation = self.clone().until_role_lost(caller.clone(), required_role);
                Box::pin(messages_for_agent.take_until(Box::pin(revocation)))
            }
        };
        let request = coordinator_data_message::Payload::WriteFiles(start_request);
        let agent_stream =
            self.send_streaming_file_request(caller, &target, request, messages_for_agent).await?;
        let idle_timeout = None;
        let responses = response_stream(agent_stream, idle_timeout, |message| match message {
            AgentPayload::FileWritten(write_response) => Some(write_response),
            _ => None,
        });
        Ok(match job {
            Some(job_id) => self.while_session_allowed(caller, job_id, responses),
            None => self.while_role_held(caller, /* job */ None, required_role, responses),
        })
    }
}

/// Wraps a client's message for the agent. Returns `None`, which ends the stream, for an error or
/// an oversized chunk.
fn wrap_for_agent(
    message: Result<v1::WriteFilesRequest, Status>,
) -> Option<Result<CoordinatorDataMessage, Status>> {
    let message = message.ok()?;
    let len = match &message.what {
        Some(UploadMessage::Data(data)) => data.len(),
        _ => 0,
    };
    let payload = Some(coordinator_data_message::Payload::FileInput(message));
    // File chunks have the same size limit as log chunks.
    (len <= LOG_READ_BYTES_MAX).then_some(Ok(CoordinatorDataMessage { payload }))
}
