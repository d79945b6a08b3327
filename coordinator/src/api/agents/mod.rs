//! The gRPC service for agents: joining, renewal of leases and certificates, streams, and transfers
//! of code, logs, metrics and files.

mod checkpoint_source;
mod checkpoints;
mod input_files;
mod packages;
mod programs;
mod trees;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::certificates::{
    PresentedToken, check_token, key_bound_request_id, parse_token,
};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::tree_uploads::respond_with_progress;
use crate::member::leases::RenewalAnswer;
use crate::sessions::{
    GangRelayError, RelayError, is_within_gang, relay_connection, relay_gang_link,
    serve_control_stream, serve_data_stream, serve_when_admitted,
};
use futures_util::StreamExt;
use std::sync::Arc;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{LogIndex, MemberId, NodeId};
use yard_convert::GangLinkEnds;
use yard_convert::wire::Payload;
use yard_core::command::{Actor, Command, Inventory, NodeCommand, Reply};
use yard_core::lease::Renewal;
use yard_proto::convert;
use yard_proto::internal::agent_service_server::AgentService;
use yard_proto::internal::{self, renew_response};
use yard_proto::{RELAY_TO_HEADER, v1};
use yard_runtime::identity::Principal;

#[tonic::async_trait]
impl AgentService for Api {
    type ControlStream = crate::sessions::ResponseStream<internal::CoordinatorMessage>;
    type RenewStreamStream = crate::sessions::ResponseStream<internal::RenewResponse>;
    type DataStream = crate::sessions::ResponseStream<internal::CoordinatorDataMessage>;
    type RelayStream = crate::sessions::ResponseStream<internal::TunnelChunk>;
    type FetchTreeStream = crate::sessions::ResponseStream<internal::ContentPiece>;
    type FetchPySpyStream = crate::sessions::ResponseStream<internal::ContentPiece>;
    type FetchPackagesStream = crate::sessions::ResponseStream<internal::ContentPiece>;
    type FetchUvStream = crate::sessions::ResponseStream<internal::ContentPiece>;
    type ReadCheckpointPartStream = crate::sessions::ResponseStream<internal::ContentPiece>;
    type ReadTreeStream = crate::sessions::ResponseStream<internal::TreePiece>;
    type ReadInputStream = crate::sessions::ResponseStream<v1::ReadFileResponse>;
    type ListInputTreeStream = crate::sessions::ResponseStream<v1::ListTreeResponse>;
    type ReadInputFilesStream = crate::sessions::ResponseStream<v1::ReadFilesResponse>;
    type ReadBatchCopyStream = crate::sessions::ResponseStream<v1::ReadFileResponse>;
    type PutTreeStream = crate::sessions::ResponseStream<internal::PutOutputResponse>;
    type ReachStream = crate::sessions::ResponseStream<internal::TunnelChunk>;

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
        let caller = ApiCaller::from_request(&request);
        Ok(Response::new(self.renew_lease(&caller, &request.into_inner())?))
    }

    async fn renew_stream(
        &self,
        request: Request<Streaming<internal::RenewRequest>>,
    ) -> Result<Response<Self::RenewStreamStream>, Status> {
        let caller = ApiCaller::from_request(&request);
        let api = self.clone();
        let renewals = request.into_inner().take_until(self.stop.child_token().cancelled_owned());
        Ok(Response::new(Box::pin(renewals.map(move |renewal| {
            // The certificate may have expired or been revoked since the stream was opened.
            caller.reauthorize(&api)?;
            Ok(api.renew_lease(&caller, &renewal?)?)
        }))))
    }

    async fn control(
        &self,
        request: Request<Streaming<internal::AgentMessage>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let caller = ApiCaller::from_request(&request);
        let node = caller.node()?;
        let peer = caller.certificate()?;
        let coordinator = Arc::clone(self);
        let serve = move || serve_control_stream(coordinator, node, peer, request.into_inner());
        Ok(Response::new(serve_when_admitted(Arc::clone(self), node, serve)))
    }

    async fn data(
        &self,
        request: Request<Streaming<internal::AgentDataMessage>>,
    ) -> Result<Response<Self::DataStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(serve_data_stream(self, node, request.into_inner()).await?))
    }

    async fn renew_certificate(
        &self,
        request: Request<internal::RenewAgentCertificateRequest>,
    ) -> Result<Response<internal::AgentCertificate>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.renew_agent_certificate(node, &request.into_inner().csr_der)?))
    }

    async fn secrets(
        &self,
        request: Request<internal::SecretsRequest>,
    ) -> Result<Response<internal::SecretsResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.secrets_for_assignment(node, &request.into_inner()).await?))
    }

    async fn pin_image(
        &self,
        request: Request<internal::PinImageRequest>,
    ) -> Result<Response<internal::PinImageResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.pin_attempt_image(node, &request.into_inner()).await?))
    }

    async fn report_checkpoint_event(
        &self,
        request: Request<internal::ReportCheckpointEventRequest>,
    ) -> Result<Response<internal::ReportCheckpointEventResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        self.commit_checkpoint_event(node, request.get_ref()).await?;
        Ok(Response::new(internal::ReportCheckpointEventResponse {}))
    }

    async fn get_resume_plan(
        &self,
        request: Request<internal::GetResumePlanRequest>,
    ) -> Result<Response<internal::GetResumePlanResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.resume_plan_for(node, request.get_ref()).await?))
    }

    async fn report_surviving_parts(
        &self,
        request: Request<internal::ReportSurvivingPartsRequest>,
    ) -> Result<Response<internal::ReportSurvivingPartsResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.record_surviving_parts(node, request.get_ref()).await?))
    }

    async fn offer_interrupted_part(
        &self,
        request: Request<internal::OfferInterruptedPartRequest>,
    ) -> Result<Response<internal::OfferInterruptedPartResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.reply_to_part_offer(node, request.get_ref()).await?))
    }

    async fn read_checkpoint_part(
        &self,
        request: Request<internal::ReadCheckpointPartRequest>,
    ) -> Result<Response<Self::ReadCheckpointPartStream>, Status> {
        ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.stream_checkpoint_part(request.into_inner()).await?))
    }

    async fn presign_checkpoint_chunk(
        &self,
        request: Request<internal::ReadCheckpointPartRequest>,
    ) -> Result<Response<internal::PresignCheckpointChunkResponse>, Status> {
        ApiCaller::from_request(&request).node()?;
        let url = self.checkpoint_chunk_url(&request.into_inner()).await?;
        Ok(Response::new(internal::PresignCheckpointChunkResponse { url }))
    }

    async fn read_batch_copy(
        &self,
        request: Request<internal::ReadBatchCopyRequest>,
    ) -> Result<Response<Self::ReadBatchCopyStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.read_batch_file(node, request.into_inner()).await?))
    }

    async fn registry_login(
        &self,
        request: Request<internal::RegistryLoginRequest>,
    ) -> Result<Response<internal::RegistryLoginResponse>, Status> {
        ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.read_registry_login(&request.into_inner()).await?))
    }

    async fn fetch_py_spy(
        &self,
        request: Request<internal::FetchProgramRequest>,
    ) -> Result<Response<Self::FetchPySpyStream>, Status> {
        ApiCaller::from_request(&request).node()?;
        Ok(Response::new(programs::serve(Arc::clone(self), "py-spy", &request.into_inner()).await?))
    }

    async fn fetch_uv(
        &self,
        request: Request<internal::FetchProgramRequest>,
    ) -> Result<Response<Self::FetchUvStream>, Status> {
        ApiCaller::from_request(&request).node()?;
        Ok(Response::new(programs::serve(Arc::clone(self), "uv", &request.into_inner()).await?))
    }

    async fn pin_packages(
        &self,
        request: Request<internal::PinPackagesRequest>,
    ) -> Result<Response<internal::PinPackagesResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.pin_job_packages(node, request.into_inner()).await?))
    }

    async fn fetch_packages(
        &self,
        request: Request<internal::FetchPackagesRequest>,
    ) -> Result<Response<Self::FetchPackagesStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.relay_packages(node, request.into_inner()).await?))
    }

    async fn copy_logs(
        &self,
        request: Request<internal::CopyLogsRequest>,
    ) -> Result<Response<internal::CopyLogsResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.receive_log_replicas(node, request.into_inner()).await?))
    }

    async fn put_metrics(
        &self,
        request: Request<internal::PutMetricsRequest>,
    ) -> Result<Response<internal::PutMetricsResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        self.overload.admission.metric_uploads.admit().await;
        Ok(Response::new(self.receive_metrics(node, request.into_inner()).await?))
    }

    async fn fetch_tree(
        &self,
        request: Request<internal::FetchTreeRequest>,
    ) -> Result<Response<Self::FetchTreeStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.fetch_job_code(node, request.into_inner()).await?))
    }

    /// Lists the sources of a job's input, when that input is an output of another job.
    async fn describe_input(
        &self,
        request: Request<internal::InputLocation>,
    ) -> Result<Response<internal::InputSources>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.list_input_sources(node, &request.into_inner()).await?))
    }

    async fn list_input(
        &self,
        request: Request<internal::ListInputRequest>,
    ) -> Result<Response<v1::ListFilesResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.list_input_files(node, request.into_inner()).await?))
    }

    async fn read_input(
        &self,
        request: Request<internal::ReadInputRequest>,
    ) -> Result<Response<Self::ReadInputStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.read_input_file(node, request.into_inner()).await?))
    }

    async fn locate_input_chunk(
        &self,
        _: Request<internal::ReadInputRequest>,
    ) -> Result<Response<internal::InputChunk>, Status> {
        Ok(Response::new(internal::InputChunk {}))
    }

    async fn locate_tree(
        &self,
        request: Request<internal::InputLocation>,
    ) -> Result<Response<internal::LocateTreeResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.locate_job_tree(node, request.get_ref()).await?))
    }

    async fn read_tree(
        &self,
        request: Request<internal::ReadTreeRequest>,
    ) -> Result<Response<Self::ReadTreeStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.read_job_tree(node, request.into_inner()).await?))
    }

    async fn find_tree_peer(
        &self,
        request: Request<internal::FindTreePeerRequest>,
    ) -> Result<Response<internal::FindTreePeerResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        let peer = self.choose_tree_peer(node, request.into_inner()).await?;
        Ok(Response::new(internal::FindTreePeerResponse { peer }))
    }

    /// Lists the directory tree of a job's input, when that input is an output of another job.
    async fn list_input_tree(
        &self,
        request: Request<internal::InputLocation>,
    ) -> Result<Response<Self::ListInputTreeStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        let (view, location) = self.resolve_input(node, request.get_ref())?;
        Ok(Response::new(self.list_tree_at(&view, &location).await?))
    }

    async fn read_input_files(
        &self,
        request: Request<internal::ReadInputFilesRequest>,
    ) -> Result<Response<Self::ReadInputFilesStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        let internal::ReadInputFilesRequest { location, files } = request.into_inner();
        let (view, location) = self.resolve_input(node, &location.unwrap_or_default())?;
        Ok(Response::new(self.read_files_at(&view, &location, files).await?))
    }

    async fn put_output(
        &self,
        request: Request<Streaming<internal::PutOutputRequest>>,
    ) -> Result<Response<internal::PutOutputResponse>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        Ok(Response::new(self.receive_copy(node, request.into_inner(), None).await?))
    }

    async fn put_tree(
        &self,
        request: Request<Streaming<internal::PutOutputRequest>>,
    ) -> Result<Response<Self::PutTreeStream>, Status> {
        let (api, node) = (self.clone(), ApiCaller::from_request(&request).node()?);
        Ok(Response::new(respond_with_progress(|responder| async move {
            api.receive_copy(node, request.into_inner(), Some(responder)).await
        })))
    }

    /// Relays an agent's connection to another coordinator: the one named in the metadata, or else
    /// the leader.
    async fn relay(
        &self,
        request: Request<Streaming<internal::TunnelChunk>>,
    ) -> Result<Response<Self::RelayStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        let target = match request
            .metadata()
            .get(RELAY_TO_HEADER)
            .map(|value| value.to_str().map(str::parse))
        {
            None => None,
            Some(Ok(Ok(id))) => Some(MemberId(id)),
            Some(_) => {
                let problem = format!("`{RELAY_TO_HEADER}` is not a coordinator id");
                return Err(Refusal::without_error_code(Code::InvalidArgument, problem).into());
            }
        };
        let relay_result = relay_connection(self, node, target, request.into_inner()).await;
        let to_refusal = |error: RelayError| {
            let code = match error {
                RelayError::TargetIsSelf => Code::FailedPrecondition,
                RelayError::UnknownMember(_) => Code::NotFound,
                RelayError::TooMany => Code::ResourceExhausted,
                RelayError::NoLeader | RelayError::Unreachable(_) => Code::Unavailable,
            };
            Refusal::without_error_code(code, error.to_string())
        };
        Ok(Response::new(relay_result.map_err(to_refusal)?))
    }

    /// Relays a connection between the shims of two nodes of a gang (a *gang link*).
    async fn reach(
        &self,
        request: Request<Streaming<internal::TunnelChunk>>,
    ) -> Result<Response<Self::ReachStream>, Status> {
        let node = ApiCaller::from_request(&request).node()?;
        let invalid_metadata = || {
            Refusal::without_error_code(
                Code::InvalidArgument,
                "the request's metadata does not identify a gang link",
            )
        };
        let link_ends =
            GangLinkEnds::from_metadata(request.metadata()).ok_or_else(invalid_metadata)?;
        self.local_or_fresh_state(|state| is_within_gang(state, node, &link_ends)).await?;
        let relay_result = relay_gang_link(self, node, &link_ends, request.into_inner()).await;
        let to_refusal = |error: GangRelayError| {
            let code = match error {
                GangRelayError::NotInGang | GangRelayError::NoShim(_) => Code::NotFound,
                GangRelayError::Relay(_) => Code::ResourceExhausted,
                GangRelayError::Agent(_) | GangRelayError::Refused(_) => Code::Unavailable,
            };
            Refusal::without_error_code(code, error.to_string())
        };
        Ok(Response::new(relay_result.map_err(to_refusal)?))
    }
}

impl Api {
    /// Adds a node to a pool in exchange for a join token, and issues its certificate.
    async fn join_node(
        &self,
        request: internal::JoinRequest,
    ) -> Result<internal::JoinResponse, Refusal> {
        let presented_token = parse_token(&request.token_id, request.token_secret.as_ref())?;
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let request_id = key_bound_request_id(&request.request_id, &request.csr_der)?;
        let PresentedToken { id: token_id, secret_sha256 } = presented_token;
        // The token of a managed pool's machine is stored in the machine's record, which
        // `check_token` does not search.
        if state.machine_to_join(&request.name, token_id, &secret_sha256).is_none() {
            check_token(&state, &presented_token, &request_id)?;
        }
        drop(state);
        // Wait for admission only after the token check, so that callers without a valid token
        // cannot delay joins.
        self.overload.admission.joins.admit().await;
        // The agent reports these fields once it starts. Their limits depend on the feature level,
        // and a join that is retried after a raise must be the same request.
        let inventory = Inventory {
            capabilities: None,
            path_results: None,
            evacuation: None,
            ..Inventory::from_payload(&request.inventory)?
        };
        yard_common::version::check_peer("agent", &inventory.version).map_err(|error| {
            Refusal::new(Code::FailedPrecondition, ErrorCode::VersionTooOld, error.to_string())
        })?;
        let names = certificate_names(&inventory);
        // Sign once for a placeholder node, so that an invalid signing request fails before the
        // join consumes the token.
        self.issue_certificate(&request.csr_der, Principal::Node(NodeId(u32::MAX)), &names)?;
        let name = request.name;
        let join = NodeCommand::Join { token: token_id, secret_sha256, name, inventory };
        let committed = self.write(Actor::TokenBearer, &request_id, Command::Node(join)).await?;
        let Reply::Node { node, lease, generation } = committed.reply else {
            tracing::error!(reply = ?committed.reply, "unexpected reply to a node join");
            return Err(Refusal::without_error_code(
                Code::Internal,
                "internal error: the reply to the join has no node id",
            ));
        };
        let certificate =
            self.issue_certificate(&request.csr_der, Principal::Node(node), &names)?;
        let (_, state) = self.raft.state();
        let pool = state.nodes.get(node).map(|node| node.pool);
        Ok(internal::JoinResponse {
            certificate: Some(self.agent_certificate_response(certificate)?),
            node_id: node.0,
            lease_id: lease.0,
            generation: generation.0,
            cluster_id: convert::cluster_id_to_bytes(self.cluster),
            incarnation: state.incarnation.0,
            members: Some(self.member_addresses()),
            lease_ms: pool.map_or(0, |pool| state.lease_ms(pool)),
            is_managed: state.nodes.get(node).is_some_and(|node| node.machine.is_some()),
        })
    }

    fn renew_lease(
        &self,
        caller: &ApiCaller,
        request: &internal::RenewRequest,
    ) -> Result<internal::RenewResponse, Refusal> {
        let renewal = Renewal::from_payload(&request.renewal)?;
        if renewal.node != caller.node()? {
            return Err(Refusal::without_error_code(
                Code::PermissionDenied,
                "cannot renew the lease of another node",
            ));
        }
        let RenewalAnswer { result, interval_ms, overload_delay_ms } =
            self.leases.renew(&renewal, request.interval_ms, self.raft.appended_membership());
        let answer = match result {
            Ok(ack) => renew_response::Answer::Ack(ack.to_payload()?),
            Err(refusal) => renew_response::Answer::Refusal(refusal.to_payload()?),
        };
        Ok(internal::RenewResponse { answer: Some(answer), interval_ms, overload_delay_ms })
    }

    fn renew_agent_certificate(
        &self,
        node: NodeId,
        csr: &[u8],
    ) -> Result<internal::AgentCertificate, Refusal> {
        let (_, state) = self.raft.state();
        let node_record = state.nodes.get(node).ok_or_else(|| Refusal::not_found("node", node))?;
        let certificate = self.issue_certificate(
            csr,
            Principal::Node(node),
            &certificate_names(&node_record.inventory),
        )?;
        self.agent_certificate_response(certificate)
    }
}

/// The names in an agent's server certificate: the address at which other nodes reach the agent.
fn certificate_names(inventory: &Inventory) -> Vec<String> {
    let address = inventory.address.as_str();
    if address.is_empty() { Vec::new() } else { vec![address.to_string()] }
}
