//! Container images: pins an attempt's digest, stores registry credentials, and forwards operators'
//! list, pull and remove requests to a node. No coordinator ever contacts a registry
//! (docs/adr/software.md).

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::files::{AGENT_MESSAGE_TIMEOUT, response_stream};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::secrets;
use crate::sessions::{ResponseStream, call_agent};
use futures_util::StreamExt;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_common::id::{AllocationId, LogIndex, NodeId, PoolId};
use yard_common::image::{Digest, Reference, registry_host};
use yard_core::command::{AccessCommand, Actor, Command, NodeCommand};
use yard_core::state::{Secret, SecretName, State};
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{NodeImagesRequest, coordinator_data_message, node_images_request};
use yard_proto::v1::image_service_server::ImageService;
use yard_proto::{internal, v1};

/// How long a request for an attempt's pinned digest waits for the *resolver*: the one assignment,
/// identified by its allocation and node, that queries the registry for the image's digest. All
/// tasks of a job that have the same attempt number share a resolver.
const RESOLVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The first interval for polling whether the resolver has pinned a digest. It doubles each time.
const PIN_POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const PIN_POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

serve!(ImageService [PullStream = v1::PullImageResponse] {
    list: v1::ListImagesRequest => v1::ListImagesResponse = list_images;
    pull: v1::PullImageRequest => PullStream = pull_image;
    remove: v1::RemoveImageRequest => v1::RemoveImageResponse = remove_image;
    set_login: v1::SetRegistryLoginRequest => v1::Changed = set_registry_login;
    list_logins: v1::ListRegistryLoginsRequest => v1::ListSecretsResponse = list_registry_logins;
});

impl Api {
    /// Returns an attempt's pinned digest to one of its nodes.
    ///
    /// If there is no pin yet, the digest in the request becomes the pin. If the request has no
    /// digest either, the resolver gets an empty response and must query the registry. Any other
    /// node waits for the resolver's pin. If that wait fails, the response has
    /// `is_resolver_pending`, and the node must call again.
    pub(crate) async fn pin_attempt_image(
        &self,
        node: NodeId,
        request: &internal::PinImageRequest,
    ) -> Result<internal::PinImageResponse, Refusal> {
        let allocation = AllocationId(request.allocation_id);
        let state =
            self.local_or_fresh_state(|state| has_assignment_on(state, allocation, node)).await?;
        if !has_assignment_on(&state, allocation, node) {
            return Err(Refusal::not_found("assignment", allocation));
        }
        let resolved_digest = <[u8; 32]>::try_from(&*request.digest).ok().map(Digest);
        let mut pinned_digest = state.image_digest(allocation);
        let mut is_resolver_pending = false;
        if let (None, Some(digest)) = (pinned_digest, resolved_digest) {
            let command = Command::Node(NodeCommand::PinImage { node, allocation, digest });
            self.write(Actor::Node(node), &self.random_request_id(), command).await?;
            let (_, updated_state) = self.raft.state();
            pinned_digest = updated_state.image_digest(allocation);
        } else if pinned_digest.is_none()
            && state.image_resolver(allocation) != Some((allocation, node))
        {
            drop(state);
            pinned_digest = self.await_pin(allocation, node).await;
            is_resolver_pending = pinned_digest.is_none();
        }
        let digest = pinned_digest.map(|digest| digest.0.to_vec().into()).unwrap_or_default();
        Ok(internal::PinImageResponse { digest, is_resolver_pending })
    }

    /// Waits for the resolver to pin a digest. `None` on a timeout, or if `node` has become the
    /// resolver.
    async fn await_pin(&self, allocation: AllocationId, node: NodeId) -> Option<Digest> {
        let deadline = Instant::now() + RESOLVER_TIMEOUT;
        let mut interval = PIN_POLL_INTERVAL_MIN;
        while Instant::now() < deadline {
            sleep(interval).await;
            interval = (interval * 2).min(PIN_POLL_INTERVAL_MAX);
            let (_, state) = self.raft.state();
            let pinned_digest = state.image_digest(allocation);
            if pinned_digest.is_some()
                || state.image_resolver(allocation) == Some((allocation, node))
            {
                return pinned_digest;
            }
        }
        None
    }

    /// The status of a pool's default and preloaded images, from the reports of its nodes.
    pub(crate) fn pool_image_status(&self, state: &State, id: PoolId) -> Vec<v1::PoolImageStatus> {
        let Some(pool) = state.pools.get(id) else { return Vec::new() };
        let mut statuses: Vec<v1::PoolImageStatus> = Vec::new();
        for reference in
            pool.settings.image.iter().chain(pool.settings.preload_images.iter().flatten())
        {
            if statuses.iter().all(|status| status.reference != *reference) {
                statuses.push(v1::PoolImageStatus {
                    reference: reference.clone(),
                    ..Default::default()
                });
            }
        }
        if statuses.is_empty() {
            return statuses;
        }
        self.sessions.for_each_node_facts(|node, report| {
            let Some(node) = state.nodes.get(node).filter(|node| node.pool == id) else { return };
            for image_report in &report.pool_images {
                let status =
                    statuses.iter_mut().find(|status| status.reference == image_report.reference);
                let Some(status) = status else { continue };
                status.checked_nodes += 1;
                if !image_report.problem.is_empty() {
                    status.failed_nodes += 1;
                    status.node = node.name.to_string();
                    status.problem = image_report.problem.clone();
                }
            }
        });
        statuses.retain(|status| status.checked_nodes > 0);
        statuses
    }

    /// Returns the cluster's *login* (its stored credentials) for a registry to a node.
    pub(crate) async fn read_registry_login(
        &self,
        request: &internal::RegistryLoginRequest,
    ) -> Result<internal::RegistryLoginResponse, Refusal> {
        let no_min_index = LogIndex(0);
        let state = self.fresh_state(no_min_index).await?;
        let secret_name = SecretName::of_registry(&request.host);
        let login = match state.secrets.get(&secret_name) {
            Some(secret) => Some(secrets::unseal(self, &secret_name, secret).await?),
            None => None,
        };
        let login = login.map(|login| v1::SecretValue { data: login.to_vec().into() });
        Ok(internal::RegistryLoginResponse { login })
    }

    async fn set_registry_login(
        &self,
        caller: &ApiCaller,
        request: v1::SetRegistryLoginRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let host = registry_host(&request.host);
        let host = host.map_err(|error| Refusal::invalid("host", &error.to_string()))?;
        let secret_name = SecretName::of_registry(&host);
        let Some(login) = request.login else {
            let command = Command::Access(AccessCommand::DropRegistryLogin(host));
            return self.write_and_acknowledge(caller, &request.request_id, command).await;
        };
        let build_command =
            |ciphertext, version| AccessCommand::PutRegistryLogin { host, ciphertext, version };
        self.seal_and_commit_secret(
            caller,
            &view,
            &request.request_id,
            (&secret_name, &login.data),
            build_command,
        )
        .await
    }

    async fn list_registry_logins(
        &self,
        caller: &ApiCaller,
        _: v1::ListRegistryLoginsRequest,
    ) -> Result<v1::ListSecretsResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let to_info = |(host, secret): (&str, &Secret)| v1::SecretInfo {
            name: host.into(),
            version: secret.version,
            set_by: view.state.name_of_actor(Actor::User(secret.set_by)),
        };
        let secrets = view.state.registry_credentials().map(to_info).collect();
        Ok(v1::ListSecretsResponse { secrets, page: Some(view.page_info(None)) })
    }

    async fn list_images(
        &self,
        caller: &ApiCaller,
        request: v1::ListImagesRequest,
    ) -> Result<v1::ListImagesResponse, Refusal> {
        let image_request = node_images_request::Payload::List(request.clone());
        let extract_response =
            |message| if let AgentPayload::Images(list) = message { Some(list) } else { None };
        single_response(
            self.send_image_request(caller, &request.node, image_request, extract_response).await?,
        )
        .await
    }

    async fn pull_image(
        &self,
        caller: &ApiCaller,
        request: v1::PullImageRequest,
    ) -> Result<ResponseStream<v1::PullImageResponse>, Refusal> {
        let problem = match request.reference.parse() {
            Ok(Reference::Registry(_)) => None,
            Ok(Reference::File(_)) => {
                Some("an image file cannot be pulled; run a job with it instead".to_string())
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(problem) = problem {
            return Err(Refusal::invalid("reference", &problem));
        }
        let image_request = node_images_request::Payload::Pull(request.clone());
        let extract_response = |message| {
            if let AgentPayload::ImagePulled(pull_progress) = message {
                Some(pull_progress)
            } else {
                None
            }
        };
        let responses =
            self.send_image_request(caller, &request.node, image_request, extract_response).await?;
        Ok(self.while_authorized(caller, None, responses))
    }

    async fn remove_image(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveImageRequest,
    ) -> Result<v1::RemoveImageResponse, Refusal> {
        let image_request = node_images_request::Payload::Remove(request.clone());
        let extract_response = |message| {
            if let AgentPayload::ImageRemoved(removal) = message { Some(removal) } else { None }
        };
        single_response(
            self.send_image_request(caller, &request.node, image_request, extract_response).await?,
        )
        .await
    }

    /// Sends an image request to a node's agent. `extract_response` picks the response out of each
    /// message of the agent.
    async fn send_image_request<T: Send + 'static>(
        &self,
        caller: &ApiCaller,
        node_name: &str,
        request: node_images_request::Payload,
        extract_response: impl Fn(AgentPayload) -> Option<T> + Send + 'static,
    ) -> Result<ResponseStream<T>, Refusal> {
        let view = self.view(caller, None).await?;
        let node = yard_convert::node_id(&view.state, node_name)?;
        let request =
            coordinator_data_message::Payload::Image(NodeImagesRequest { payload: Some(request) });
        let agent_stream = call_agent(self, node, caller.user().ok(), request).await?;
        Ok(response_stream(agent_stream, Some(AGENT_MESSAGE_TIMEOUT), extract_response))
    }
}

fn has_assignment_on(state: &State, id: AllocationId, node: NodeId) -> bool {
    let allocation = state.allocations.get(id);
    allocation.is_some_and(|allocation| {
        allocation.assignments.iter().any(|assignment| assignment.node == node)
    })
}

/// The first message of a stream that should have exactly one.
async fn single_response<T>(mut responses: ResponseStream<T>) -> Result<T, Refusal> {
    match responses.next().await {
        Some(response) => {
            response.map_err(|status| Refusal::without_error_code(status.code(), status.message()))
        }
        None => Err(Refusal::unavailable("the node closed the stream without a response")),
    }
}
