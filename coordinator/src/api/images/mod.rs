//! The calls about images: the digest of an attempt, logins of registries, and what operators ask
//! of the images of a node. No coordinator ever speaks to a registry (docs/adr/0050).

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::files::{PART, response_stream};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::secrets;
use crate::sessions::{Answers, ask};
use futures_util::StreamExt;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Code;
use yard_common::id::{AllocationId, LogIndex, NodeId, PoolId};
use yard_common::image::{Digest, Reference, registry_host};
use yard_core::command::{Access, Actor, Command, Incapacity, NodeCommand, capability};
use yard_core::state::{Secret, SecretName, State};
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{ImageWant, image_want, member_data};
use yard_proto::v1::image_service_server::ImageService;
use yard_proto::{internal, v1};

/// How long one call of a node waits for the node that asks the registry.
const RESOLVER: Duration = Duration::from_secs(5);
/// Between two looks whether that one has answered: at first, and at most.
const LOOK: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

serve!(ImageService [PullStream = v1::PullImageResponse] {
    list: v1::ListImagesRequest => v1::ListImagesResponse = list_images;
    pull: v1::PullImageRequest => PullStream = pull_image;
    remove: v1::RemoveImageRequest => v1::RemoveImageResponse = remove_image;
    set_login: v1::SetRegistryLoginRequest => v1::Changed = set_registry_login;
    list_logins: v1::ListRegistryLoginsRequest => v1::ListSecretsResponse = list_registry_logins;
});

impl Api {
    /// What an attempt runs, for one of its nodes. That may tell what it has found; if it does not,
    /// and gets nothing, it is to find out.
    pub(crate) async fn pin_image_of(
        &self,
        node: NodeId,
        request: &internal::PinImageRequest,
    ) -> Result<internal::PinImageResponse, Refusal> {
        let id = AllocationId(request.allocation_id);
        let (_, mut state) = self.raft.state();
        if !is_on(&state, id, node) {
            state = self.fresh(LogIndex(0)).await?;
        }
        if !is_on(&state, id, node) {
            return Err(Refusal::no_such("assignment", id));
        }
        let found = <[u8; 32]>::try_from(&*request.digest).ok().map(Digest);
        let mut pinned = state.image_of(id);
        let mut is_awaited = false;
        if let (None, Some(digest)) = (pinned, found) {
            let pin = Command::Node(NodeCommand::PinImage { node, allocation: id, digest });
            self.write(Actor::Node(node), &self.any_request_id(), pin).await?;
            pinned = self.raft.state().1.image_of(id);
        } else if pinned.is_none() && state.image_resolver(id) != Some((id, node)) {
            drop(state);
            pinned = self.await_pin(id, node).await;
            is_awaited = pinned.is_none();
        }
        let digest = pinned.map(|digest| digest.0.to_vec().into()).unwrap_or_default();
        Ok(internal::PinImageResponse { digest, is_awaited })
    }

    /// None: it takes long, or the one that was to ask has ended and it is this node's turn.
    async fn await_pin(&self, id: AllocationId, node: NodeId) -> Option<Digest> {
        let until = Instant::now() + RESOLVER;
        let mut pause = LOOK.0;
        while Instant::now() < until {
            sleep(pause).await;
            pause = (pause * 2).min(LOOK.1);
            let (_, state) = self.raft.state();
            let pinned = state.image_of(id);
            if pinned.is_some() || state.image_resolver(id) == Some((id, node)) {
                return pinned;
            }
        }
        None
    }

    /// What the nodes of a pool report about its default and preloaded images.
    pub(crate) fn pool_image_status(&self, state: &State, id: PoolId) -> Vec<v1::PoolImageStatus> {
        let Some(pool) = state.pools.get(id) else { return Vec::new() };
        let mut all: Vec<v1::PoolImageStatus> = Vec::new();
        for reference in pool.set.image.iter().chain(pool.set.preload.iter().flatten()) {
            if all.iter().all(|status| status.reference != *reference) {
                all.push(v1::PoolImageStatus {
                    reference: reference.clone(),
                    ..Default::default()
                });
            }
        }
        if all.is_empty() {
            return all;
        }
        self.sessions.each_facts(|node, facts| {
            let Some(node) = state.nodes.get(node).filter(|node| node.pool == id) else { return };
            for check in &facts.pool_images {
                let status = all.iter_mut().find(|status| status.reference == check.reference);
                let Some(status) = status else { continue };
                status.checked_nodes += 1;
                if !check.problem.is_empty() {
                    status.failed_nodes += 1;
                    (status.node, status.problem) = (node.name.to_string(), check.problem.clone());
                }
            }
        });
        all.retain(|status| status.checked_nodes > 0);
        all
    }

    /// The cluster's login for a registry, for a node.
    pub(crate) async fn registry_login_of(
        &self,
        request: &internal::RegistryLoginRequest,
    ) -> Result<internal::RegistryLoginResponse, Refusal> {
        let state = self.fresh(LogIndex(0)).await?;
        let key = SecretName::of_registry(&request.host);
        let login = match state.secrets.get(&key) {
            Some(secret) => Some(secrets::open(self, &key, secret).await?),
            None => None,
        };
        let login = login.map(|login| v1::SecretValue { data: login.to_vec().into() });
        Ok(internal::RegistryLoginResponse { login })
    }

    async fn set_registry_login(
        &self,
        who: &ApiCaller,
        request: v1::SetRegistryLoginRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let host = registry_host(&request.host);
        let host = host.map_err(|bad| Refusal::invalid("host", &bad.to_string()))?;
        let key = SecretName::of_registry(&host);
        let Some(login) = request.login else {
            let drop = Command::Access(Access::DropRegistryLogin(host));
            return self.changed(who, &request.request_id, drop).await;
        };
        let put = |ciphertext, version| Access::PutRegistryLogin { host, ciphertext, version };
        self.put_sealed(who, &view, &request.request_id, (&key, &login.data), put).await
    }

    async fn list_registry_logins(
        &self,
        who: &ApiCaller,
        _: v1::ListRegistryLoginsRequest,
    ) -> Result<v1::ListSecretsResponse, Refusal> {
        let view = self.view(who, None).await?;
        let told = |(host, secret): (&str, &Secret)| v1::SecretInfo {
            name: host.into(),
            version: secret.version,
            set_by: view.state.name_of_actor(Actor::User(secret.by)),
        };
        let secrets = view.state.registry_logins().map(told).collect();
        Ok(v1::ListSecretsResponse { secrets, page: Some(view.page_info(None)) })
    }

    async fn list_images(
        &self,
        who: &ApiCaller,
        request: v1::ListImagesRequest,
    ) -> Result<v1::ListImagesResponse, Refusal> {
        let want = image_want::What::List(request.clone());
        let told = |what| if let What::Images(list) = what { Some(list) } else { None };
        single_response(self.ask_of_images(who, &request.node, want, told).await?).await
    }

    async fn pull_image(
        &self,
        who: &ApiCaller,
        request: v1::PullImageRequest,
    ) -> Result<Answers<v1::PullImageResponse>, Refusal> {
        let problem = match request.reference.parse() {
            Ok(Reference::Registry(_)) => None,
            Ok(Reference::File(_)) => {
                Some("an image file cannot be pulled; run a job with it instead".to_string())
            }
            Err(bad) => Some(bad.to_string()),
        };
        problem.map_or(Ok(()), |problem| Err(Refusal::invalid("reference", &problem)))?;
        let want = image_want::What::Pull(request.clone());
        let told = |what| if let What::ImagePulled(so_far) = what { Some(so_far) } else { None };
        let answers = self.ask_of_images(who, &request.node, want, told).await?;
        Ok(self.while_admitted(who, None, answers))
    }

    async fn remove_image(
        &self,
        who: &ApiCaller,
        request: v1::RemoveImageRequest,
    ) -> Result<v1::RemoveImageResponse, Refusal> {
        let want = image_want::What::Remove(request.clone());
        let told = |what| if let What::ImageRemoved(freed) = what { Some(freed) } else { None };
        single_response(self.ask_of_images(who, &request.node, want, told).await?).await
    }

    /// Asks the agent of a node, unless it knows of no images.
    async fn ask_of_images<T: Send + 'static>(
        &self,
        who: &ApiCaller,
        name: &str,
        want: image_want::What,
        told: impl Fn(What) -> Option<T> + Send + 'static,
    ) -> Result<Answers<T>, Refusal> {
        let view = self.view(who, None).await?;
        let node = yard_convert::node_id(&view.state, name)?;
        let lack = view.state.nodes[node].facts.incapacity(capability::IMAGE);
        if let Some(Incapacity::Unknown(version)) = lack {
            let problem =
                format!("the agent of {name} ({version}) does not support images; upgrade it");
            return Err(Refusal::plain(Code::FailedPrecondition, problem));
        }
        let want = member_data::What::Image(ImageWant { what: Some(want) });
        Ok(response_stream(ask(self, node, who.user().ok(), want).await?, Some(PART), told))
    }
}

fn is_on(state: &State, id: AllocationId, node: NodeId) -> bool {
    state.allocations.get(id).is_some_and(|one| one.shares.iter().any(|share| share.node == node))
}

/// The answer to a question that has one.
async fn single_response<T>(mut answers: Answers<T>) -> Result<T, Refusal> {
    match answers.next().await {
        Some(answer) => answer.map_err(|status| Refusal::plain(status.code(), status.message())),
        None => Err(Refusal::unavailable("the node closed the stream without a response")),
    }
}
