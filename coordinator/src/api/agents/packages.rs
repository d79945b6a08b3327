//! Gives all nodes of a job the same versions of its Python packages, and passes cached packages
//! from one node to another (docs/adr/software.md).

use crate::api::Api;
use crate::api::shared::refusal::Refusal;
use crate::limits::PACKAGE_SOURCES_MAX;
use crate::sessions::{ResponseStream, call_agent};
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{StreamExt, TryFutureExt};
use std::sync::Arc;
use tonic::Status;
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_common::state::NodeState;
use yard_core::command::{Actor, Command, NodeCommand};
use yard_core::feature;
use yard_core::state::{Job, State};
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::coordinator_data_message::Payload as Request;
use yard_proto::internal::{
    ContentPiece, FetchPackagesRequest, PinPackagesRequest, PinPackagesResponse,
    ReadPackagesRequest,
};

impl Api {
    /// Returns a job's pins to one of its nodes. If it has none yet, a proposal becomes them.
    pub(super) async fn pin_job_packages(
        &self,
        node: NodeId,
        PinPackagesRequest { allocation_id, proposal }: PinPackagesRequest,
    ) -> Result<PinPackagesResponse, Refusal> {
        let allocation = AllocationId(allocation_id);
        let (mut state, id) = self.job_of_node(node, allocation).await?;
        let may_pin = state.feature_level >= feature::VERIFIED_RESULTS;
        if may_pin && !proposal.is_empty() && state.jobs[id].package_pins.is_none() {
            let command = NodeCommand::PinPackages { node, allocation, pins: proposal.into() };
            self.write(Actor::Node(node), &self.random_request_id(), Command::Node(command))
                .await?;
            let is_pinned = |state: &State| !pins_of(state.jobs.get(id)).is_empty();
            state = self.local_or_fresh_state(is_pinned).await?;
        }
        let job = state.jobs.get(id);
        let retried_job = job.filter(|job| job.package_pins.is_none()).and_then(|job| {
            state.jobs.get(job.compiled.retried_job?).filter(|it| it.owner == job.owner)
        });
        Ok(PinPackagesResponse { pinned: pins_of(job), inherited: pins_of(retried_job) })
    }

    /// Streams a cache entry of the job's owner from the first node that reports having it.
    pub(super) async fn relay_packages(
        &self,
        node: NodeId,
        FetchPackagesRequest { allocation_id, name }: FetchPackagesRequest,
    ) -> Result<ResponseStream<ContentPiece>, Refusal> {
        let (state, id) = self.job_of_node(node, AllocationId(allocation_id)).await?;
        let (job, locality) = (&state.jobs[id], self.sessions.locality());
        let login = state.principals.get(job.owner).and_then(|user| user.unix_login.as_deref());
        let request = ReadPackagesRequest { unix_login: login.unwrap_or_default().into(), name };
        let key = job.compiled.locality.as_ref().and_then(|keys| keys.packages);
        // The nodes of another pool may be less trusted.
        let pool = state.nodes.get(node).map(|it| it.pool);
        let nodes = state.nodes.iter().filter(|(id, _)| *id != node);
        let nodes = nodes.filter(|(_, it)| it.state == NodeState::Up && Some(it.pool) == pool);
        let mut sources: Vec<NodeId> = nodes.map(|(id, _)| id).collect();
        sources.sort_by_key(|&source| {
            let is_in_gang = state.job_prepared_on(AllocationId(allocation_id), source).is_some();
            (!is_in_gang, !key.is_some_and(|key| locality.is_cached_on(key, source)))
        });
        let ask = |&source: &NodeId| {
            let (api, owner, request) = (self.clone(), job.owner, request.clone());
            async move {
                let call = call_agent(&api, source, Some(owner), Request::Packages(request));
                let mut replies = call.await.ok()?;
                matches!(replies.next().await, Ok(Some(Reply::File(_)))).then_some(replies)
            }
        };
        let calls: FuturesUnordered<_> =
            sources.iter().take(PACKAGE_SOURCES_MAX).map(ask).collect();
        let relay = async move {
            let replies = calls.filter_map(std::future::ready).next().await;
            let replies = replies.ok_or_else(|| Status::not_found("no other node has them"))?;
            // The receiver notices a truncated archive.
            Ok(stream::try_unfold(replies, |mut replies| async move {
                let Some(Reply::File(file)) = replies.next().await? else { return Ok(None) };
                Ok(Some((ContentPiece { data: file.data, size_bytes: 0 }, replies)))
            }))
        };
        Ok(Box::pin(relay.try_flatten_stream()))
    }

    /// The job that `node` prepares in an allocation, and a state that has it.
    async fn job_of_node(
        &self,
        node: NodeId,
        allocation: AllocationId,
    ) -> Result<(Arc<State>, JobId), Refusal> {
        let is_known = |state: &State| state.job_prepared_on(allocation, node).is_some();
        let state = self.local_or_fresh_state(is_known).await?;
        let id = state.job_prepared_on(allocation, node);
        Ok((state, id.ok_or_else(|| Refusal::not_found("assignment", allocation))?))
    }
}

fn pins_of(job: Option<&Job>) -> String {
    job.and_then(|job| job.package_pins.as_ref()).map(|pins| pins.to_string()).unwrap_or_default()
}
