//! The calls of agents: to join, to renew leases and certificates, and to hold their streams.

mod input_files;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::certificates::{PresentedToken, parse_token, request_of_key};
use crate::api::shared::refusal::Refusal;
use crate::sessions::{ReachError, RelayError, control, dial_back, reach, relay};
use futures_util::StreamExt;
use std::sync::Arc;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::id::{MemberId, NodeId};
use yard_convert::LinkCall;
use yard_convert::wire::Payload;
use yard_core::command::{Actor, Command, Inventory, NodeCommand, Reply};
use yard_core::feature;
use yard_core::lease::Renewal;
use yard_core::state::State;
use yard_proto::convert;
use yard_proto::internal::agent_service_server::AgentService;
use yard_proto::internal::{self, renew_response};
use yard_proto::{RELAY_TO, v1};
use yard_runtime::identity::Principal;

#[tonic::async_trait]
impl AgentService for Api {
    type ControlStream = crate::sessions::Answers<internal::CoordinatorMessage>;
    type RenewStreamStream = crate::sessions::Answers<internal::RenewResponse>;
    type DataStream = crate::sessions::Answers<internal::MemberData>;
    type RelayStream = crate::sessions::Answers<internal::RelayPiece>;
    type FetchTreeStream = crate::sessions::Answers<internal::TreePiece>;
    type ReadInputStream = crate::sessions::Answers<v1::ReadFileResponse>;
    type ReachStream = crate::sessions::Answers<internal::RelayPiece>;

    async fn join(
        &self,
        request: Request<internal::JoinRequest>,
    ) -> Result<Response<internal::JoinResponse>, Status> {
        Ok(Response::new(self.join_node(request.into_inner()).await?))
    }

    async fn renew(
        &self,
        request: Request<internal::RenewRequest>,
    ) -> Result<Response<internal::RenewResponse>, Status> {
        let who = ApiCaller::of(&request);
        Ok(Response::new(self.renew_lease(&who, &request.into_inner())?))
    }

    async fn renew_stream(
        &self,
        request: Request<Streaming<internal::RenewRequest>>,
    ) -> Result<Response<Self::RenewStreamStream>, Status> {
        let who = ApiCaller::of(&request);
        let api = self.clone();
        let renewals = request.into_inner().take_until(self.stop.child_token().cancelled_owned());
        Ok(Response::new(Box::pin(renewals.map(move |renewal| {
            // The certificate may have expired or been revoked since the stream was opened.
            who.admitted(&api)?;
            Ok(api.renew_lease(&who, &renewal?)?)
        }))))
    }

    async fn control(
        &self,
        request: Request<Streaming<internal::AgentMessage>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let who = ApiCaller::of(&request);
        let node = who.node()?;
        let peer = who.peer()?;
        Ok(Response::new(control(Arc::clone(self), node, peer, request.into_inner())))
    }

    async fn data(
        &self,
        request: Request<Streaming<internal::AgentData>>,
    ) -> Result<Response<Self::DataStream>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(dial_back(self, node, request.into_inner()).await?))
    }

    async fn renew_certificate(
        &self,
        request: Request<internal::RenewAgentCertificateRequest>,
    ) -> Result<Response<internal::AgentCertificate>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.renew_agent(node, &request.into_inner().csr_der)?))
    }

    async fn secrets(
        &self,
        request: Request<internal::SecretsRequest>,
    ) -> Result<Response<internal::SecretsResponse>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.secrets_of(node, &request.into_inner()).await?))
    }

    async fn pin_image(
        &self,
        request: Request<internal::PinImageRequest>,
    ) -> Result<Response<internal::PinImageResponse>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.pin_image_of(node, &request.into_inner()).await?))
    }

    async fn registry_login(
        &self,
        request: Request<internal::RegistryLoginRequest>,
    ) -> Result<Response<internal::RegistryLoginResponse>, Status> {
        ApiCaller::of(&request).node()?;
        Ok(Response::new(self.registry_login_of(&request.into_inner()).await?))
    }

    async fn copy_logs(
        &self,
        request: Request<internal::CopyLogsRequest>,
    ) -> Result<Response<internal::CopyLogsResponse>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.receive_log_copies(node, request.into_inner()).await?))
    }

    async fn put_metrics(
        &self,
        request: Request<internal::PutMetricsRequest>,
    ) -> Result<Response<internal::PutMetricsResponse>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.receive_metrics(node, request.into_inner()).await?))
    }

    async fn fetch_tree(
        &self,
        request: Request<internal::FetchTreeRequest>,
    ) -> Result<Response<Self::FetchTreeStream>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.fetch_job_code(node, request.into_inner()).await?))
    }

    async fn describe_input(
        &self,
        request: Request<internal::InputPlace>,
    ) -> Result<Response<internal::InputSources>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.input_sources(node, &request.into_inner())?))
    }

    async fn list_input(
        &self,
        request: Request<internal::ListInputRequest>,
    ) -> Result<Response<v1::ListFilesResponse>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.list_input_files(node, request.into_inner()).await?))
    }

    async fn read_input(
        &self,
        request: Request<internal::ReadInputRequest>,
    ) -> Result<Response<Self::ReadInputStream>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.read_input_file(node, request.into_inner()).await?))
    }

    async fn put_output(
        &self,
        request: Request<Streaming<internal::PutOutputRequest>>,
    ) -> Result<Response<internal::PutOutputResponse>, Status> {
        let node = ApiCaller::of(&request).node()?;
        Ok(Response::new(self.receive_output(node, request.into_inner()).await?))
    }

    async fn relay(
        &self,
        request: Request<Streaming<internal::RelayPiece>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        let node = ApiCaller::of(&request).node()?;
        let to = match request.metadata().get(RELAY_TO).map(|to| to.to_str().map(str::parse)) {
            None => None,
            Some(Ok(Ok(to))) => Some(MemberId(to)),
            Some(_) => {
                let problem = format!("`{RELAY_TO}` is not a coordinator id");
                return Err(Refusal::plain(Code::InvalidArgument, problem).into());
            }
        };
        let relayed = relay(self, node, to, request.into_inner()).await;
        let refusal = |error: RelayError| {
            let code = match error {
                RelayError::Itself => Code::FailedPrecondition,
                RelayError::NoMember(_) => Code::NotFound,
                RelayError::TooMany => Code::ResourceExhausted,
                RelayError::NoLeader | RelayError::Unreachable(_) => Code::Unavailable,
            };
            Refusal::plain(code, error.to_string())
        };
        Ok(Response::new(relayed.map_err(refusal)?))
    }

    async fn reach(
        &self,
        request: Request<Streaming<internal::RelayPiece>>,
    ) -> Result<Response<Self::ReachStream>, Status> {
        let node = ApiCaller::of(&request).node()?;
        let bad = || {
            Refusal::plain(
                Code::InvalidArgument,
                "the request's metadata does not identify a gang link",
            )
        };
        let call = LinkCall::read(request.metadata()).ok_or_else(bad)?;
        let reached = reach(self, node, &call, request.into_inner()).await;
        let refusal = |error: ReachError| {
            let code = match error {
                ReachError::NoGang | ReachError::NoShim(_) => Code::NotFound,
                ReachError::Relay(_) => Code::ResourceExhausted,
                ReachError::Ask(_) | ReachError::Refused(_) => Code::Unavailable,
            };
            Refusal::plain(code, error.to_string())
        };
        Ok(Response::new(reached.map_err(refusal)?))
    }
}

impl Api {
    /// A machine joins a pool with a token.
    async fn join_node(
        &self,
        request: internal::JoinRequest,
    ) -> Result<internal::JoinResponse, Refusal> {
        let shown = parse_token(&request.token_id, request.token_secret.as_ref())?;
        let (_, state) = self.raft.state();
        let request_id = request_of_key(&state, &request.request_id, &request.csr_der)?;
        let PresentedToken { token, secret_sha256 } = shown;
        // The token of a managed pool's machine is in the machine's record.
        let is_machine =
            |state: &State| state.machine_to_join(&request.name, token, &secret_sha256).is_some();
        if let Err(refusal) = self.check_token(&shown, &request_id).await
            && !is_machine(&self.raft.state().1)
        {
            return Err(refusal);
        }
        // What it can do is told again by the agent that starts there. Here it would depend on the
        // feature level, and a retry after a raise would be another request.
        let inventory = Inventory::from_payload(&request.inventory)?.at_level(feature::INITIAL);
        let names = names(&inventory);
        // A request that cannot be signed must not cost the token.
        self.issue(&request.csr_der, Principal::Node(NodeId(u32::MAX)), &names)?;
        let name = request.name;
        let join = NodeCommand::Join { token, secret_sha256, name, inventory };
        let written = self.write(Actor::Bearer, &request_id, Command::Node(join)).await?;
        let Reply::Node { node, lease, generation } = written.reply else {
            tracing::error!(reply = ?written.reply, "unexpected reply to a node join");
            return Err(Refusal::plain(
                Code::Internal,
                "internal error: the reply to the join has no node id",
            ));
        };
        let issued = self.issue(&request.csr_der, Principal::Node(node), &names)?;
        let (_, state) = self.raft.state();
        let pool = state.nodes.get(node).map(|node| node.pool);
        Ok(internal::JoinResponse {
            certificate: Some(self.agent_certificate(issued)?),
            node_id: node.0,
            lease_id: lease.0,
            generation: generation.0,
            cluster_id: convert::cluster_id_bytes(self.cluster),
            incarnation: state.incarnation.0,
            members: Some(self.members()),
            lease_ms: pool.map_or(0, |pool| state.lease_ms(pool)),
            is_managed: state.nodes.get(node).is_some_and(|node| node.machine.is_some()),
        })
    }

    fn renew_lease(
        &self,
        who: &ApiCaller,
        request: &internal::RenewRequest,
    ) -> Result<internal::RenewResponse, Refusal> {
        let renewal = Renewal::from_payload(&request.renewal)?;
        if renewal.node != who.node()? {
            return Err(Refusal::plain(
                Code::PermissionDenied,
                "cannot renew the lease of another node",
            ));
        }
        let (answer, interval_ms) = self.leases.renew(&renewal, request.interval_ms);
        let answer = match answer {
            Ok(ack) => renew_response::Answer::Ack(ack.to_payload()?),
            Err(refusal) => renew_response::Answer::Refusal(refusal.to_payload()?),
        };
        Ok(internal::RenewResponse { answer: Some(answer), interval_ms })
    }

    fn renew_agent(&self, node: NodeId, csr: &[u8]) -> Result<internal::AgentCertificate, Refusal> {
        let (_, state) = self.raft.state();
        let record = state.nodes.get(node).ok_or_else(|| Refusal::no_such("node", node))?;
        let issued = self.issue(csr, Principal::Node(node), &names(&record.facts))?;
        self.agent_certificate(issued)
    }
}

/// The names of an agent's server: where other nodes reach it.
fn names(inventory: &Inventory) -> Vec<String> {
    let address = inventory.address.as_str();
    if address.is_empty() { Vec::new() } else { vec![address.to_string()] }
}
