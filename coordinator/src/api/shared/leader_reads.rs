//! Reads that need the agents' reports, which only the leader has.
//!
//! **Invariant:** a follower returns the leader's answer to such a read. If it cannot get one, it
//! answers from its own state. An answer about nodes or a job then has a warning that the agents'
//! reports are missing.

use super::read::View;
use super::refusal::Refusal;
use crate::api::Api;
use crate::api::auth::ApiCaller;
use yard_common::id::{LogIndex, PrincipalId};
use yard_core::state::Pool;
use yard_present::view::remark;
use yard_proto::internal::forward_read_request::Read;
use yard_proto::internal::{ForwardReadRequest, ForwardReadResponse};
use yard_proto::v1;

impl Api {
    pub(crate) async fn get_node(
        &self,
        caller: &ApiCaller,
        request: v1::GetNodeRequest,
    ) -> Result<v1::GetNodeResponse, Refusal> {
        let view = self.view(caller, None).await?;
        Ok(self
            .read_on_leader_or_locally(view, Read::Node(request))
            .await?
            .node
            .unwrap_or_default())
    }

    pub(crate) async fn list_nodes(
        &self,
        caller: &ApiCaller,
        request: v1::ListNodesRequest,
    ) -> Result<v1::ListNodesResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        Ok(self
            .read_on_leader_or_locally(view, Read::Nodes(request))
            .await?
            .nodes
            .unwrap_or_default())
    }

    pub(crate) async fn explain_job(
        &self,
        caller: &ApiCaller,
        request: v1::ExplainRequest,
    ) -> Result<v1::ExplainResponse, Refusal> {
        let view = self.view(caller, None).await?;
        Ok(self
            .read_on_leader_or_locally(view, Read::Explain(request))
            .await?
            .explain
            .unwrap_or_default())
    }

    pub(crate) async fn job_straggler(
        &self,
        caller: &ApiCaller,
        request: v1::GetStragglerRequest,
    ) -> Result<v1::GetStragglerResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let response = self.read_on_leader_or_locally(view, Read::Straggler(request)).await?;
        Ok(response.straggler.unwrap_or_default())
    }

    pub(crate) async fn get_pool(
        &self,
        caller: &ApiCaller,
        request: v1::GetPoolRequest,
    ) -> Result<v1::GetPoolResponse, Refusal> {
        let view = self.view(caller, None).await?;
        Ok(self.read_pools(view, Read::Pool(request)).await?.pool.unwrap_or_default())
    }

    pub(crate) async fn list_pools(
        &self,
        caller: &ApiCaller,
        request: v1::ListPoolsRequest,
    ) -> Result<v1::ListPoolsResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        Ok(self.read_pools(view, Read::Pools(request)).await?.pools.unwrap_or_default())
    }

    /// On the leader, answers a read that a follower has forwarded.
    pub(crate) async fn answer_forwarded_read(
        &self,
        request: ForwardReadRequest,
    ) -> Result<ForwardReadResponse, Refusal> {
        let read = request.read.ok_or_else(|| Refusal::unsupported("this forwarded read"))?;
        let min_index = LogIndex(0);
        let state = self.fresh_state(min_index).await?;
        if !self.is_leader() {
            return Err(self.not_leader_error());
        }
        self.read_locally(self.view_from_state(state, PrincipalId(request.user_id)), read).await
    }

    /// Forwards the read to the leader only if any pool of the cluster has images. The status of
    /// images is the only part of a pool's details that comes from the agents.
    async fn read_pools(&self, view: View, read: Read) -> Result<ForwardReadResponse, Refusal> {
        let has_images =
            |pool: &Pool| pool.settings.image.is_some() || pool.settings.preload_images.is_some();
        if view.state.pools.iter().any(|(_, pool)| has_images(pool)) {
            self.read_on_leader_or_locally(view, read).await
        } else {
            self.read_locally(view, read).await
        }
    }

    async fn read_on_leader_or_locally(
        &self,
        view: View,
        read: Read,
    ) -> Result<ForwardReadResponse, Refusal> {
        if self.is_leader() {
            return self.read_locally(view, read).await;
        }
        let cause = match self.forward_read_to_leader(view.user, read.clone()).await {
            Ok(response) => return Ok(response),
            Err(cause) => cause,
        };
        // If the leader refused the request as invalid, the local read fails with the same error.
        let mut response = self.read_locally(view, read).await?;
        let warning = format!(
            "the agents' latest reports are missing (inventory, health warnings, caches and \
             preparation steps), because coordinator {} cannot query the leader: {cause}",
            self.id
        );
        if let Some(node) = &mut response.node {
            node.warnings = vec![warning];
        } else if let Some(nodes) = &mut response.nodes {
            nodes.warnings.push(warning);
        } else if let Some(v1::ExplainResponse { explanation: Some(explanation), .. }) =
            &mut response.explain
        {
            remark::append(explanation, remark::warning(warning));
        }
        Ok(response)
    }

    async fn forward_read_to_leader(
        &self,
        user: PrincipalId,
        read: Read,
    ) -> Result<ForwardReadResponse, String> {
        let leader = self.leader().and_then(|id| Some((id, self.address_of(id)?.address)));
        let (leader, address) = leader.ok_or("an election is in progress")?;
        let request = ForwardReadRequest { user_id: user.0, read: Some(read) };
        self.peers.forward_read(leader, &address, request).await.map_err(|error| error.to_string())
    }

    async fn read_locally(&self, view: View, read: Read) -> Result<ForwardReadResponse, Refusal> {
        let mut response = ForwardReadResponse::default();
        match read {
            Read::Node(request) => response.node = Some(self.node_details(&view, &request)?),
            Read::Nodes(request) => response.nodes = Some(self.node_page(&view, &request)?),
            Read::Pool(request) => response.pool = Some(self.pool_details(&view, &request).await?),
            Read::Pools(request) => response.pools = Some(self.pool_page(&view, &request)?),
            Read::Straggler(request) => {
                response.straggler = Some(self.find_straggler(&view, request).await?);
            }
            Read::Explain(request) => {
                response.explain = Some(self.explain_task(view, request).await?);
            }
        }
        Ok(response)
    }
}
