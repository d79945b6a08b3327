//! The gRPC service for nodes: details, drains, maintenance, notices and join tokens.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::drains;
use crate::api::shared::read::{View, collect_page};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::api::volumes::file_servers::check_serves_no_volumes;
use crate::sessions::ResponseStream;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{LogIndex, NodeId};
use yard_common::state::NodeState;
use yard_convert::FromProtoEnum;
use yard_core::command::{Actor, Command, DrainSchedule, NodeCommand, TokenScope};
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::state::State;
use yard_proto::convert::page;
use yard_proto::v1::node_service_server::NodeService;
use yard_proto::{convert, v1};
use yard_runtime::identity::TokenKind;

serve!(NodeService [SetupLogStream = v1::SetupLogResponse] {
    list: v1::ListNodesRequest => v1::ListNodesResponse = list_nodes;
    get: v1::GetNodeRequest => v1::GetNodeResponse = get_node;
    drain: v1::DrainRequest => v1::Changed = drain_node;
    kill_attempts: v1::KillAttemptsRequest => v1::Changed = kill_stopping_attempts;
    undrain: v1::UndrainRequest => v1::Changed = undrain_node;
    confirm_dead: v1::ConfirmDeadRequest => v1::Changed = confirm_dead;
    remove: v1::RemoveNodeRequest => v1::Changed = remove_node;
    maintenance: v1::MaintenanceRequest => v1::Changed = set_maintenance;
    set_notice: v1::SetNoticeRequest => v1::Changed = set_notice;
    check: v1::CheckNodeRequest => v1::Changed = request_node_check;
    forget: v1::ForgetNodeHistoryRequest => v1::Changed = forget_node_history;
    setup_log: v1::SetupLogRequest => ResponseStream<v1::SetupLogResponse> = read_setup_log;
    create_join_token: v1::CreateJoinTokenRequest => v1::CreateJoinTokenResponse = issue_join_token;
});

/// Resolves the actor and the target node of a call that either a user or the node's own agent may
/// make.
fn resolve_actor_and_node(
    caller: &ApiCaller,
    state: &State,
    name: &str,
) -> Result<(Actor, NodeId), Refusal> {
    match caller.node() {
        Ok(caller_node) if state.nodes.find(name) == Some(caller_node) => {
            Ok((Actor::Node(caller_node), caller_node))
        }
        // Return the same error for any other name, so that an agent cannot probe which nodes
        // exist.
        Ok(_) => {
            let message = "an agent may query only its own node";
            Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message))
        }
        Err(_) => Ok((Actor::User(caller.user()?), yard_convert::node_id(state, name)?)),
    }
}

impl Api {
    /// A page of nodes. Agents send their status details only to the leader, so only its answer is
    /// complete.
    pub(crate) fn node_page(
        &self,
        view: &View,
        request: &v1::ListNodesRequest,
    ) -> Result<v1::ListNodesResponse, Refusal> {
        let state = &view.state;
        let after_id = page::after_number::<u32>(request.page.as_ref())?;
        let pool = match request.pool.as_str() {
            "" => None,
            name => Some(yard_convert::pool_id(state, name)?),
        };
        let states = convert::decode_enums::<v1::NodeState, NodeState>("states", &request.states)?;
        let nodes = state.nodes.iter().filter(|(id, node)| {
            after_id.is_none_or(|after_id| id.0 > after_id)
                && pool.is_none_or(|pool| pool == node.pool)
                && (states.is_empty() || states.contains(&node.state))
        });
        let rows = nodes.map(|(id, node)| {
            let heartbeat_age_ms = Some(self.leases.heartbeat_age_ms(id));
            let includes_assignments = request.shares;
            let to_message = if includes_assignments {
                yard_convert::node_to_proto
            } else {
                yard_convert::node_summary_to_proto
            };
            let row = to_message(state, id, node, heartbeat_age_ms);
            (id, view.redact_node(self.with_control_stream_status(row)))
        });
        let (nodes, next_key) = collect_page(rows, request.page.as_ref());
        Ok(v1::ListNodesResponse {
            nodes,
            page: Some(view.page_info(next_key)),
            warnings: Vec::new(),
        })
    }

    /// The details of one node. As for [`Self::node_page`], only the leader's answer is complete.
    pub(crate) fn node_details(
        &self,
        view: &View,
        request: &v1::GetNodeRequest,
    ) -> Result<v1::GetNodeResponse, Refusal> {
        let id = yard_convert::node_id(&view.state, &request.node)?;
        let node = view.state.nodes.get(id).map(|node| {
            let heartbeat_age_ms = Some(self.leases.heartbeat_age_ms(id));
            let node = yard_convert::node_to_proto(&view.state, id, node, heartbeat_age_ms);
            view.redact_node(self.with_control_stream_status(node))
        });
        // The facts are the inventory and status that the node's agent reported last.
        let mut facts = node.as_ref().and_then(|_| self.sessions.node_facts(id));
        if let Some(facts) = &mut facts {
            view.redact_node_facts(facts);
        }
        let applied_index = view.applied_index();
        let now = view.now_proto();
        let cached_bytes = node.as_ref().map_or(0, |_| self.sessions.locality().bytes_on(id));
        let drain_descriptions = drains::describe_for_nodes(view, [id]);
        let machine = view.state.nodes.get(id).and_then(|node| view.state.machine_of(node));
        let machine = machine.map(|machine| view.machine_message(machine));
        let warnings = Vec::from_iter(facts.is_none().then(|| {
            format!(
                "the inventory of {} is unknown: its agent is not connected to the leader, or has \
                 not reported yet",
                request.node
            )
        }));
        Ok(v1::GetNodeResponse {
            node,
            applied_index,
            now,
            facts,
            kept_bytes: cached_bytes,
            leaving: drain_descriptions,
            machine,
            warnings,
        })
    }

    /// Adds what the node's control stream reveals: the coordinator that relays the stream, if any,
    /// and the health conditions in the agent's last report, which supplement those in the state.
    fn with_control_stream_status(&self, node: v1::Node) -> v1::Node {
        let id = NodeId(node.id);
        let through_member_id = self.sessions.relaying_coordinator(id).map(|member| member.0);
        let mut health = node.health;
        health.extend(self.sessions.conditions(id));
        v1::Node { through_member_id, health, ..node }
    }

    async fn resolve_node_id(&self, caller: &ApiCaller, name: &str) -> Result<NodeId, Refusal> {
        let view = self.view(caller, None).await?;
        Ok(yard_convert::node_id(&view.state, name)?)
    }

    async fn drain_node(
        &self,
        caller: &ApiCaller,
        request: v1::DrainRequest,
    ) -> Result<v1::Changed, Refusal> {
        let node = self.resolve_node_id(caller, &request.node).await?;
        let v1::DrainRequest {
            in_ms: delay_ms,
            deadline_ms: grace_ms,
            reason,
            gpu,
            request_id,
            ..
        } = request;
        let command = if gpu.is_empty() {
            NodeCommand::Drain { node, schedule: DrainSchedule { delay_ms, grace_ms, reason } }
        } else if delay_ms > 0 || grace_ms.is_some() {
            return Err(Refusal::unsupported("in_ms and deadline_ms for a single GPU"));
        } else {
            NodeCommand::DrainGpu { node, gpu_uuid: gpu, reason }
        };
        self.write_and_acknowledge(caller, &request_id, Command::Node(command)).await
    }

    async fn kill_stopping_attempts(
        &self,
        caller: &ApiCaller,
        request: v1::KillAttemptsRequest,
    ) -> Result<v1::Changed, Refusal> {
        let node = self.resolve_node_id(caller, &request.node).await?;
        let command = Command::Node(NodeCommand::KillStoppingAttempts(node));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn undrain_node(
        &self,
        caller: &ApiCaller,
        request: v1::UndrainRequest,
    ) -> Result<v1::Changed, Refusal> {
        let node = self.resolve_node_id(caller, &request.node).await?;
        let command = if request.gpu.is_empty() {
            NodeCommand::Undrain(node)
        } else {
            NodeCommand::UndrainGpu { node, gpu_uuid: request.gpu }
        };
        self.write_and_acknowledge(caller, &request.request_id, Command::Node(command)).await
    }

    async fn request_node_check(
        &self,
        caller: &ApiCaller,
        request: v1::CheckNodeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let node = self.resolve_node_id(caller, &request.node).await?;
        let command = Command::Node(NodeCommand::RequestHealthCheck(node));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn forget_node_history(
        &self,
        caller: &ApiCaller,
        request: v1::ForgetNodeHistoryRequest,
    ) -> Result<v1::Changed, Refusal> {
        if !request.incidents && !request.links {
            return Err(Refusal::invalid("incidents", "set `incidents`, `links` or both"));
        }
        let command = Command::Node(NodeCommand::ForgetHistory {
            node: self.resolve_node_id(caller, &request.node).await?,
            forgets_incidents: request.incidents,
            forgets_links: request.links,
        });
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn confirm_dead(
        &self,
        caller: &ApiCaller,
        request: v1::ConfirmDeadRequest,
    ) -> Result<v1::Changed, Refusal> {
        let node = self.resolve_node_id(caller, &request.node).await?;
        let command = Command::Node(NodeCommand::ConfirmDead(node));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn remove_node(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveNodeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let node = yard_convert::node_id(&view.state, &request.node)?;
        check_serves_no_volumes(&view.state, node)?;
        let command = Command::Node(NodeCommand::Remove(node));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn set_maintenance(
        &self,
        caller: &ApiCaller,
        request: v1::MaintenanceRequest,
    ) -> Result<v1::Changed, Refusal> {
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let (actor, node) = resolve_actor_and_node(caller, &state, &request.node)?;
        let is_agent_back = request.back;
        let is_shutting_down = request.goes_down;
        let command = match (is_agent_back, request.for_ms) {
            (false, duration_ms) if is_shutting_down => {
                NodeCommand::ShuttingDown { node, duration_ms }
            }
            (false, duration_ms) => NodeCommand::SetMaintenance { node, duration_ms },
            (true, 0) => NodeCommand::AgentReconnected(node),
            (true, _) => return Err(Refusal::invalid("for_ms", "cannot be combined with `back`")),
        };
        let outcome = self.write(actor, &request.request_id, Command::Node(command)).await?;
        Ok(v1::Changed { applied_index: outcome.index.0 })
    }

    async fn set_notice(
        &self,
        caller: &ApiCaller,
        request: v1::SetNoticeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let state = self.fresh_state(/* min_index */ LogIndex(0)).await?;
        let (actor, node) = resolve_actor_and_node(caller, &state, &request.node)?;
        let v1::SetNoticeRequest { request_id, kind, name, in_ms, lead_ms, .. } = request;
        // An unspecified kind (0) withdraws the notice.
        let kind = (kind != 0).then(|| NoticeKind::from_number("kind", kind));
        let notice = kind.transpose()?.map(|kind| NoticeReport {
            kind,
            name,
            starts_in_ms: in_ms,
            drain_lead_ms: lead_ms,
        });
        let command = Command::Node(NodeCommand::SetNotice { node, notice });
        let outcome = self.write(actor, &request_id, command).await?;
        Ok(v1::Changed { applied_index: outcome.index.0 })
    }

    async fn issue_join_token(
        &self,
        caller: &ApiCaller,
        request: v1::CreateJoinTokenRequest,
    ) -> Result<v1::CreateJoinTokenResponse, Refusal> {
        if !request.renew_node.is_empty() {
            return Err(Refusal::unsupported("renew_node"));
        }
        let view = self.view(caller, None).await?;
        let pool = yard_convert::pool_id(&view.state, &request.pool)?;
        let kind_and_scope = (TokenKind::Join, TokenScope::JoinPool(pool));
        let token =
            self.mint_token(caller, &request.request_id, kind_and_scope, request.life_ms).await?;
        Ok(v1::CreateJoinTokenResponse {
            token: Some(token.text),
            token_id: convert::token_id_to_bytes(token.id),
            expires_wall_ms: token.expires_wall_ms,
        })
    }
}
