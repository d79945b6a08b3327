//! Sets a pool's setup script, and reads the script's log from a node's agent.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::files::{AGENT_MESSAGE_TIMEOUT, response_stream};
use crate::api::shared::refusal::Refusal;
use crate::sessions::{ResponseStream, call_agent};
use yard_convert::FromProto;
use yard_core::command::{Command, ConfigCommand, PoolSetupScript};
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{ReadSetupLogRequest, coordinator_data_message};
use yard_proto::v1;

impl Api {
    /// Sets or removes the script that a pool's nodes run before they accept jobs.
    pub(crate) async fn set_pool_setup(
        &self,
        caller: &ApiCaller,
        request: v1::SetPoolSetupRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, /* page */ None).await?;
        let id = yard_convert::pool_id(&view.state, &request.pool)?;
        let command = Command::Config(ConfigCommand::SetPoolSetup(
            id,
            request.setup.map(PoolSetupScript::from_proto),
        ));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    /// Streams the log of the script's latest run on a node, or of the previous run if requested.
    pub(crate) async fn read_setup_log(
        &self,
        caller: &ApiCaller,
        request: v1::SetupLogRequest,
    ) -> Result<ResponseStream<v1::SetupLogResponse>, Refusal> {
        let view = self.view(caller, /* page */ None).await?;
        let node = yard_convert::node_id(&view.state, &request.node)?;
        let log_request = ReadSetupLogRequest { runs_ago: u32::from(request.previous) };
        let agent_stream = call_agent(
            self,
            node,
            caller.user().ok(),
            coordinator_data_message::Payload::SetupLog(log_request),
        )
        .await?;
        let responses =
            response_stream(agent_stream, Some(AGENT_MESSAGE_TIMEOUT), |message| match message {
                AgentPayload::SetupLog(log) => Some(v1::SetupLogResponse { data: log.data }),
                _ => None,
            });
        Ok(self.while_authorized(caller, /* job */ None, responses))
    }
}
