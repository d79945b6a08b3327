//! `MemberService`: the internal calls between coordinators.
//!
//! The names of its methods are part of the protocol and cannot change, so some use former terms.

mod join;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::ResponseFuture;
use crate::api::shared::tree_uploads::respond_with_progress;
use crate::api::shared::write::disk_full_error;
use crate::proposer::{ProposeError, ReadError};
use crate::raft::{InboundRpcError, RpcKind};
use crate::replication;
use crate::sessions::ResponseStream;
use futures_util::StreamExt;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::id::{AllocationId, MemberId, NodeId};
use yard_convert::wire::{ForwardedCommand, ForwardedCommandReply, LeaseSweep, Payload};
use yard_proto::internal::member_service_server::MemberService;
use yard_proto::internal::{
    self, Busy, NotLeader, RaftMessage, forward_response, read_index_response,
};

/// The delay after which a follower should retry a command if the leader is overloaded.
const OVERLOAD_RETRY_DELAY_MS: u64 = 50;

#[tonic::async_trait]
impl MemberService for Api {
    type CopyTreeStream = ResponseStream<internal::CopyTreeResponse>;
    type InventoryStream = ResponseStream<internal::InventoryPage>;
    type AppendStreamStream = ResponseStream<RaftMessage>;
    type ForwardStreamStream = ResponseStream<internal::ForwardResponse>;

    async fn append(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.handle_raft_message(RpcKind::Append, request).await
    }

    async fn append_stream(
        &self,
        request: Request<Streaming<RaftMessage>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        Ok(self.serve_stream_with(request, |api, message| api.append(message)))
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        self.handle_raft_message(RpcKind::Vote, request).await
    }

    async fn pre_vote(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.handle_raft_message(RpcKind::PreVote, request).await
    }

    async fn snapshot(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.handle_raft_message(RpcKind::Snapshot, request).await
    }

    async fn transfer_leader(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.handle_raft_message(RpcKind::LeadershipTransfer, request).await
    }

    /// Handles a message of the consistency check.
    async fn compare(
        &self,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        self.handle_raft_message(RpcKind::ConsistencyCheck, request).await
    }

    async fn read_index(
        &self,
        request: Request<internal::ReadIndexRequest>,
    ) -> Result<Response<internal::ReadIndexResponse>, Status> {
        self.peers.record_forwarded_request(ApiCaller::from_request(&request).member()?);
        let answer = match self.raft.read_barrier().await {
            Ok(index) => read_index_response::Answer::Index(index.0),
            Err(ReadError::NotLeader { leader_hint: hint }) => {
                read_index_response::Answer::NotLeader(self.not_leader_reply(hint))
            }
            Err(error @ (ReadError::Overloaded | ReadError::Stopped)) => {
                return Err(Refusal::unavailable(error.to_string()).into());
            }
        };
        Ok(Response::new(internal::ReadIndexResponse { answer: Some(answer) }))
    }

    async fn forward(
        &self,
        request: Request<internal::ForwardRequest>,
    ) -> Result<Response<internal::ForwardResponse>, Status> {
        self.peers.record_forwarded_request(ApiCaller::from_request(&request).member()?);
        Ok(Response::new(self.propose_forwarded(&request.into_inner()).await?))
    }

    async fn forward_stream(
        &self,
        request: Request<Streaming<internal::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStreamStream>, Status> {
        Ok(self.serve_stream_with(request, |api, message| api.forward(message)))
    }

    /// Answers a *lease sweep*. In it, the leader asks when this coordinator last saw each node,
    /// and requests a promise not to renew the leases of unreachable nodes.
    async fn sweep(
        &self,
        request: Request<internal::LeaseSweepRequest>,
    ) -> Result<Response<internal::LeaseSweepResponse>, Status> {
        let sweep = LeaseSweep::from_payload(&request.get_ref().payload).map_err(Refusal::from)?;
        if ApiCaller::from_request(&request).member()? != sweep.leader.member {
            return Err(Status::permission_denied(
                "cannot sweep leases on behalf of another coordinator",
            ));
        }
        let result = self.answer_lease_sweep(sweep).await;
        let payload = result.to_payload().map_err(Refusal::from)?;
        Ok(Response::new(internal::LeaseSweepResponse { payload }))
    }

    /// Relays a follower's *data call*, which asks an agent to open a data stream, over that
    /// agent's control stream. Only the leader can do this.
    async fn call_agent(
        &self,
        request: Request<internal::CallAgentRequest>,
    ) -> Result<Response<internal::CallAgentResponse>, Status> {
        let internal::CallAgentRequest { node_id, call } = request.into_inner();
        let call = call.ok_or_else(|| Refusal::invalid("call", "the field is required"))?;
        let not_leader_reply = (!self.is_leader()).then(|| self.not_leader_reply(self.leader()));
        let is_delivered =
            not_leader_reply.is_none() && self.sessions.try_send_data_call(NodeId(node_id), call);
        Ok(Response::new(internal::CallAgentResponse {
            delivered: is_delivered,
            not_leader: not_leader_reply,
        }))
    }

    async fn join(
        &self,
        request: Request<internal::JoinMemberRequest>,
    ) -> Result<Response<internal::JoinMemberResponse>, Status> {
        Ok(Response::new(self.join_member(request.into_inner()).await?))
    }

    async fn renew_certificate(
        &self,
        request: Request<internal::RenewMemberCertificateRequest>,
    ) -> Result<Response<internal::MemberCertificate>, Status> {
        let member = ApiCaller::from_request(&request).member()?;
        Ok(Response::new(self.renew_member_certificate(member, &request.into_inner().csr_der)?))
    }

    /// Returns this coordinator's status, and merges the address changes that the caller reports.
    async fn about(
        &self,
        request: Request<internal::MemberStatusRequest>,
    ) -> Result<Response<internal::MemberStatusResponse>, Status> {
        self.peers.address_changes().merge_reports(
            self.id,
            &request.get_ref().address_changes,
            &self.raft.peers(),
        );
        Ok(Response::new(self.local_status()))
    }

    /// Reads a chunk of a log replica: a rank's stdout or stderr, not the Raft log.
    async fn read_log_copy(
        &self,
        request: Request<internal::ReadLogReplicaRequest>,
    ) -> Result<Response<internal::ReadLogReplicaResponse>, Status> {
        Ok(Response::new(self.serve_log_replica(request.into_inner()).await))
    }

    /// Returns a sealing key to the caller, or stores one that the caller sends.
    async fn sealing_key(
        &self,
        request: Request<internal::SealingKeyRequest>,
    ) -> Result<Response<internal::SealingKeyResponse>, Status> {
        Ok(Response::new(self.handle_sealing_key_request(request.into_inner()).await?))
    }

    /// Reports which files of a code upload (a file *tree*) this coordinator lacks, and protects
    /// the other files from eviction for at least an hour.
    async fn hold_tree(
        &self,
        request: Request<internal::MissingCodeRequest>,
    ) -> Result<Response<internal::MissingCodeResponse>, Status> {
        Ok(Response::new(self.report_tree_presence(request.into_inner()).await?))
    }

    /// Stores a code bundle, which the protocol calls a *pack*.
    async fn put_pack(
        &self,
        request: Request<Streaming<internal::PutBundleRequest>>,
    ) -> Result<Response<internal::PutBundleResponse>, Status> {
        Ok(Response::new(self.receive_bundle(request.into_inner()).await?))
    }

    /// Reads from this coordinator's copies of outputs or of uploaded code.
    async fn read_output(
        &self,
        request: Request<internal::ReadOutputRequest>,
    ) -> Result<Response<internal::ReadOutputResponse>, Status> {
        Ok(Response::new(self.answer_from_local_storage(request.get_ref()).await))
    }

    /// Returns a page of the history database's changes after a cursor.
    async fn read_history(
        &self,
        request: Request<internal::HistoryCursor>,
    ) -> Result<Response<internal::HistoryPage>, Status> {
        let page = self.history.changes_after(request.into_inner()).await;
        Ok(Response::new(page.map_err(Refusal::from)?))
    }

    /// Returns specific records of the history database.
    async fn fetch_history(
        &self,
        request: Request<internal::FetchHistoryRequest>,
    ) -> Result<Response<internal::FetchHistoryResponse>, Status> {
        let request = request.into_inner();
        let records = self
            .history
            .read(move |db| db.read_requested_records(&request))
            .await
            .map_err(Refusal::from)?;
        Ok(Response::new(internal::FetchHistoryResponse { records }))
    }

    /// Answers a user's read request that a follower has forwarded, because the request needs agent
    /// reports that only the leader has.
    async fn forward_read(
        &self,
        request: Request<internal::ForwardReadRequest>,
    ) -> Result<Response<internal::ForwardReadResponse>, Status> {
        Ok(Response::new(self.answer_forwarded_read(request.into_inner()).await?))
    }

    /// Lists the stored data (keys, code and copies) that this coordinator has.
    async fn inventory(
        &self,
        request: Request<internal::InventoryRequest>,
    ) -> Result<Response<Self::InventoryStream>, Status> {
        Ok(Response::new(replication::serve_inventory(self, request.into_inner())))
    }

    /// Copies stored data that this coordinator lacks, at another coordinator's request.
    async fn repair(
        &self,
        request: Request<internal::RepairRequest>,
    ) -> Result<Response<internal::RepairResponse>, Status> {
        Ok(Response::new(replication::serve_repair(self, request.into_inner()).await))
    }

    async fn copy_tree(
        &self,
        request: Request<internal::CopyTreeRequest>,
    ) -> Result<Response<Self::CopyTreeStream>, Status> {
        let (api, request) = (self.clone(), request.into_inner());
        let malformed = |_| Status::invalid_argument("the copy is malformed");
        let source = minicbor::decode(&request.source_label).map_err(malformed)?;
        let copy = minicbor::decode(&request.copy).map_err(malformed)?;
        let holder = MemberId(request.holder_id);
        Ok(Response::new(respond_with_progress(|_| async move {
            let result = replication::copy_tree(&api, holder, source, copy).await;
            result.map_err(|error| Refusal::unavailable(error.to_string()))?;
            Ok(internal::CopyTreeResponse { is_stored: true })
        })))
    }

    /// Returns a page of this coordinator's attempt journal.
    async fn recall(
        &self,
        request: Request<internal::AttemptJournalRequest>,
    ) -> Result<Response<internal::AttemptJournalResponse>, Status> {
        let first_allocation = AllocationId(request.get_ref().from_allocation_id);
        let payload =
            self.attempts.page_from(first_allocation).to_payload().map_err(Refusal::from)?;
        Ok(Response::new(internal::AttemptJournalResponse { payload }))
    }
}

impl Api {
    /// Serves each request of a stream with the unary handler `method`, in order.
    fn serve_stream_with<Input: Send + 'static, Output: 'static>(
        &self,
        request: Request<Streaming<Input>>,
        method: fn(&Api, Request<Input>) -> ResponseFuture<'_, Output>,
    ) -> Response<ResponseStream<Output>> {
        let caller = ApiCaller::from_request(&request);
        let api = self.clone();
        let requests = request.into_inner().take_until(self.stop.child_token().cancelled_owned());
        Response::new(Box::pin(requests.then(move |request| {
            let caller = caller.clone();
            let api = api.clone();
            async move {
                // The caller may have been removed since it opened the stream.
                caller.reauthorize(&api)?;
                let mut request = Request::new(request?);
                request.extensions_mut().insert(caller);
                Ok(method(&api, request).await?.into_inner())
            }
        })))
    }

    /// Passes a Raft message to the Raft layer. Authentication has verified that a coordinator sent
    /// it.
    async fn handle_raft_message(
        &self,
        kind: RpcKind,
        request: Request<RaftMessage>,
    ) -> Result<Response<RaftMessage>, Status> {
        let body = request.into_inner().payload;
        let reply = self.raft.handle_rpc(kind, &body).await.map_err(|error| match error {
            InboundRpcError::TooLong(_) | InboundRpcError::UnknownFormat(_) => {
                Status::new(Code::InvalidArgument, error.to_string())
            }
            // The sender retries after a delay, as it does for an unreachable coordinator.
            InboundRpcError::Unavailable(_) | InboundRpcError::DiskFull => {
                Status::new(Code::Unavailable, error.to_string())
            }
        })?;
        Ok(Response::new(RaftMessage { payload: reply }))
    }

    fn not_leader_reply(&self, hint: Option<MemberId>) -> NotLeader {
        NotLeader { leader: hint.and_then(|hint| self.address_of(hint)) }
    }

    /// Proposes a command that a follower has forwarded.
    async fn propose_forwarded(
        &self,
        request: &internal::ForwardRequest,
    ) -> Result<internal::ForwardResponse, Refusal> {
        let ForwardedCommand { actor, request_id, command } =
            ForwardedCommand::from_payload(&request.payload)?;
        let answer = match self.raft.propose(actor, request_id, &command).await {
            Ok(outcome) => {
                let (index, _) = self.raft.state();
                let payload = ForwardedCommandReply::new(index, outcome).to_payload()?;
                forward_response::Answer::Payload(payload)
            }
            Err(ProposeError::NotLeader { leader_hint: hint }) => {
                forward_response::Answer::NotLeader(self.not_leader_reply(hint))
            }
            Err(ProposeError::Overloaded) => {
                forward_response::Answer::Busy(Busy { retry_after_ms: OVERLOAD_RETRY_DELAY_MS })
            }
            Err(
                error @ (ProposeError::TooLarge { .. }
                | ProposeError::Stopped
                | ProposeError::OutcomeUnknown),
            ) => return Err(Refusal::unavailable(error.to_string())),
            Err(error @ ProposeError::DiskFull) => return Err(disk_full_error(&error)),
        };
        Ok(internal::ForwardResponse { answer: Some(answer) })
    }
}
