//! The calls about secrets: set by admins of a workspace, given to nodes that run a job which names
//! them, and to nobody else.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::{View, page_of};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use crate::env::run_blocking;
use crate::secrets::{self, SecretError};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{AllocationId, LogIndex, NodeId, WorkspaceId};
use yard_common::limits::SECRET_BYTES_MAX;
use yard_common::spec::JobSpec;
use yard_core::command::{Access, Actor, Command};
use yard_core::launch;
use yard_core::state::{Job, SecretName, State};
use yard_proto::convert::page;
use yard_proto::v1::secret_service_server::SecretService;
use yard_proto::{convert, internal, v1};
use yard_runtime::mask::Masker;
use yard_runtime::seal::SEAL_BYTES;
use zeroize::Zeroizing;

/// Replaces an excerpt in which secrets cannot be masked.
const WITHHELD: &str =
    "[not shown: cannot decrypt the job's secrets to mask them; use yard logs]\n";

serve!(SecretService [] {
    set: v1::SetSecretRequest => v1::Changed = set_secret;
    list: v1::ListSecretsRequest => v1::ListSecretsResponse = list_secrets;
    remove: v1::RemoveSecretRequest => v1::Changed = remove_secret;
});

impl Api {
    async fn set_secret(
        &self,
        who: &ApiCaller,
        request: v1::SetSecretRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let value = request.value.unwrap_or_default().data;
        let key = name_of(&view, &request.workspace, &request.name)?;
        let workspace = key.workspace;
        let name = key.name.to_string();
        let put = |ciphertext, version| Access::PutSecret { workspace, name, ciphertext, version };
        self.put_sealed(who, &view, &request.request_id, (&key, &value), put).await
    }

    /// Seals the next value of a secret, and stores it by the command that `put` makes.
    pub(crate) async fn put_sealed(
        &self,
        who: &ApiCaller,
        view: &View,
        request_id: &[u8],
        (key, value): (&SecretName, &[u8]),
        put: impl FnOnce(Vec<u8>, u32) -> Access,
    ) -> Result<v1::Changed, Refusal> {
        let bytes_max = SECRET_BYTES_MAX - SEAL_BYTES;
        if value.is_empty() || value.len() > bytes_max {
            let problem =
                format!("the value has {} bytes; it must have 1 to {bytes_max}", value.len());
            return Err(Refusal::invalid("value", &problem));
        }
        let version = view.state.secrets.get(key).map_or(0, |secret| secret.version) + 1;
        let ciphertext = secrets::seal(self, key, version, value).await?;
        let put = Command::Access(put(ciphertext, version));
        let changed = self.changed(who, request_id, put).await;
        // A retry seals anew, and so asks for something else than the first try did.
        match changed {
            Err(refusal) if !refusal.is_unavailable() => {
                let view = self.view(who, None).await?;
                let request = convert::request_id(request_id)?;
                let first = view.state.dedup.get(Actor::User(view.user), request);
                let applied_index = view.applied_index();
                first.map(|_| v1::Changed { applied_index }).ok_or(refusal)
            }
            changed => changed,
        }
    }

    async fn list_secrets(
        &self,
        who: &ApiCaller,
        request: v1::ListSecretsRequest,
    ) -> Result<v1::ListSecretsResponse, Refusal> {
        let view = self.view(who, request.page.as_ref()).await?;
        let workspace = view.workspace(&request.workspace)?;
        let after = page::after_name(request.page.as_ref());
        let from = SecretName { workspace, name: after.into() };
        let behind = view.state.secrets.range(from..);
        let behind = behind.take_while(|(key, _)| key.workspace == workspace);
        let name = |id| view.state.principals.get(id).map(|user| user.name.to_string());
        let rows = behind.filter(|(key, _)| *key.name != *after).map(|(key, secret)| {
            let set_by = name(secret.by).unwrap_or_default();
            let told =
                v1::SecretInfo { name: key.name.to_string(), version: secret.version, set_by };
            (key.name.clone(), told)
        });
        let (secrets, next_key) = page_of(rows, request.page.as_ref());
        Ok(v1::ListSecretsResponse { secrets, page: Some(view.page_info(next_key)) })
    }

    async fn remove_secret(
        &self,
        who: &ApiCaller,
        request: v1::RemoveSecretRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let SecretName { workspace, name } = name_of(&view, &request.workspace, &request.name)?;
        let drop = Access::DropSecret { workspace, name: name.into() };
        self.changed(who, &request.request_id, Command::Access(drop)).await
    }

    /// The secrets of a job, for a node that has an assignment of it. Which ones follows from the
    /// job, and never from the question.
    pub(crate) async fn secrets_of(
        &self,
        node: NodeId,
        request: &internal::SecretsRequest,
    ) -> Result<internal::SecretsResponse, Refusal> {
        let state = self.fresh(LogIndex(0)).await?;
        let allocation = state.allocations.get(AllocationId(request.allocation_id));
        let group = u8::try_from(request.group).ok();
        let held =
            allocation.filter(|one| group.is_some_and(|at| one.share_of(node, at).is_some()));
        let job = held.and_then(|held| state.jobs.get(held.job));
        let job = job.ok_or_else(|| Refusal::no_such("assignment", request.allocation_id))?;
        let workspace = job.workspace;
        let text = job.spec.clone();
        let known = state.clone();
        let pool = state.nodes.get(node).map(|node| node.pool);
        let volumes_only = request.volumes_only;
        let read = move || -> io::Result<BTreeMap<String, WorkspaceId>> {
            let spec = JobSpec::from_json(&text);
            let spec = spec.map_err(|error| io::Error::other(error.to_string()))?;
            let of_pool = pool.map(|pool| launch::pool_volumes(&known, pool, workspace));
            let own = || spec.mounts.iter().map(|mount| mount.path.as_str());
            let of_pool = of_pool.into_iter().flatten();
            let of_pool = of_pool.filter(|(_, volume)| launch::is_beside(volume, own()));
            let of_pool = of_pool.filter_map(|(of, volume)| Some((volume.secret?.to_string(), of)));
            // By one name the job and the pool mean the same secret.
            let names = if volumes_only {
                names_of_volumes(&known, workspace, &spec)
            } else {
                names(&known, workspace, &spec)
            };
            let names = names.into_iter().map(|name| (name, workspace));
            Ok(names.chain(of_pool).collect())
        };
        let all = run_blocking(&*self.env, read).await;
        let all = all.map_err(|error| Refusal::plain(Code::Internal, error.to_string()))?;
        let mut secrets = Vec::new();
        for (name, workspace) in all {
            // That of another workspace is told with it.
            let own = name.rsplit_once('/').map_or(&*name, |(_, own)| own);
            let key = SecretName { workspace, name: own.into() };
            if volumes_only && !state.secrets.contains(&key) {
                continue;
            }
            let secret = state.secrets.get(&key).ok_or_else(|| missing(&state, &key))?;
            let value = secrets::open(self, &key, secret).await.map_err(|error| match error {
                // By this status, the agent distinguishes a lost key from a removed secret.
                SecretError::NoKey => {
                    Refusal::plain(Code::DataLoss, format!("secret {name}: {error}"))
                }
                error => Refusal::from(error),
            })?;
            let value = Some(v1::SecretValue { data: value.to_vec().into() });
            secrets.push(internal::NamedSecret { name, value });
        }
        Ok(internal::SecretsResponse { secrets })
    }

    /// Masks the values of a job's secrets in an excerpt of its output. If a value cannot be
    /// decrypted, the excerpt is withheld.
    pub(crate) async fn mask_secrets(&self, state: &State, job: &Job, excerpt: &[u8]) -> Vec<u8> {
        if excerpt.is_empty() {
            return Vec::new();
        }
        let text = job.spec.clone();
        let read =
            move || JobSpec::from_json(&text).map_err(|error| io::Error::other(error.to_string()));
        let Ok(spec) = run_blocking(&*self.env, read).await else { return WITHHELD.into() };
        let mut values = Vec::new();
        for name in names(state, job.workspace, &spec) {
            let key = SecretName { workspace: job.workspace, name: name.into() };
            let Some(secret) = state.secrets.get(&key) else { continue };
            let Ok(value) = secrets::open(self, &key, secret).await else { return WITHHELD.into() };
            values.push(value);
        }
        Masker::new(values.iter().map(|value| value.as_slice())).mask_excerpt(excerpt)
    }

    /// Another member asks for a key, or has this one keep it.
    pub(crate) async fn sealing_key_of_another(
        &self,
        request: internal::SealingKeyRequest,
    ) -> Result<internal::SealingKeyResponse, Refusal> {
        if let Some(key) = request.key {
            secrets::keep(self, &Zeroizing::new(key.text)).await?;
            return Ok(internal::SealingKeyResponse { key: None });
        }
        let key = secrets::find(self, request.id).await;
        let key = key.map(|key| v1::Secret::from(key.to_text().to_string()));
        Ok(internal::SealingKeyResponse { key })
    }
}

/// The secrets that a job names, and those of its volumes and its image.
pub(crate) fn names(state: &State, workspace: WorkspaceId, spec: &JobSpec) -> BTreeSet<String> {
    let own = spec.secrets.values().map(|secret| secret.secret.to_string());
    let own = own.chain(spec.container().and_then(|image| Some(image.login.as_ref()?.to_string())));
    own.chain(names_of_volumes(state, workspace, spec)).collect()
}

/// The secrets of the volumes that a job names.
fn names_of_volumes(state: &State, workspace: WorkspaceId, spec: &JobSpec) -> BTreeSet<String> {
    let volumes = spec.mounts.iter().filter_map(|mount| mount.name.as_ref());
    let volumes = volumes.filter_map(|name| launch::volume(state, workspace, name.as_str()));
    volumes.filter_map(|volume| volume.secret.map(String::from)).collect()
}

/// Refuses a job whose secrets are not there: it would fail when it starts.
pub(crate) fn check(state: &State, workspace: WorkspaceId, spec: &JobSpec) -> Result<(), Refusal> {
    let names = names(state, workspace, spec).into_iter();
    let mut keys = names.map(|name| SecretName { workspace, name: name.into() });
    let lacking = keys.find(|key| state.secrets.get(key).is_none());
    lacking.map_or(Ok(()), |key| Err(missing(state, &key)))
}

fn missing(state: &State, key: &SecretName) -> Refusal {
    let workspace = state.workspaces.get(key.workspace).map_or("", |workspace| &workspace.name);
    let name = &key.name;
    let message = format!(
        "secrets: workspace {workspace} has no secret {name}; a workspace admin can set it: \
         yard secret set {name} --workspace {workspace}"
    );
    Refusal::new(Code::NotFound, ErrorCode::NotFound, message)
}

fn name_of(view: &View, workspace: &str, name: &str) -> Result<SecretName, Refusal> {
    Ok(SecretName { workspace: view.workspace(workspace)?, name: name.into() })
}

impl From<SecretError> for Refusal {
    fn from(error: SecretError) -> Refusal {
        tracing::warn!(%error, "cannot encrypt or decrypt a secret");
        match error {
            // These two hold on every member, and agents ask no other one.
            SecretError::NoKey => Refusal::plain(Code::NotFound, error.to_string()),
            SecretError::Seal(_) => Refusal::plain(Code::DataLoss, error.to_string()),
            SecretError::Keep(..) => Refusal::plain(Code::FailedPrecondition, error.to_string()),
            SecretError::Spread(_) | SecretError::Away(_) => {
                Refusal::unavailable(error.to_string())
            }
        }
    }
}
