//! `DataService`: named data, the space that a user takes, and the evacuation of a node.
//!
//! **Invariant.** A version is committed only after two coordinators have its files on disk, if
//! there are two.

mod name_output;
mod usage;

use super::Api;
use super::auth::ApiCaller;
use super::shared::attempt_location::{agent_error, unexpected_reply};
use super::shared::read::{View, collect_page};
use super::shared::refusal::Refusal;
use super::shared::tree_uploads::{
    ReceivedManifest, Responder, receive_segments, respond_with_progress,
};
use crate::replication;
use crate::sessions::{ResponseStream, query_node};
use std::time::Duration;
use tonic::{Code, Request, Response, Status, Streaming};
use yard_common::ErrorCode;
use yard_common::id::{PrincipalId, WorkspaceId};
use yard_common::spec::text::Name;
use yard_coordinator_files::bundles::{CopyLabel, EvacuatedCopy, EvacuationMetadata};
use yard_core::command::{Command, ConfigCommand, Reply, Role};
use yard_core::state::{DataTree, DataVersion};
use yard_proto::convert::page;
use yard_proto::internal::{agent_data_message, coordinator_data_message};
use yard_proto::v1;
use yard_proto::v1::data_service_server::DataService;
use yard_proto::v1::{put_data_request, put_data_response};
use yard_runtime::archive::{EntryKind, Manifest};
use yard_runtime::digest::Hash;

/// How long a node may take to report the progress of its evacuation.
const NODE_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

#[tonic::async_trait]
impl DataService for Api {
    type PutStream = ResponseStream<v1::PutDataResponse>;
    type NameOutputStream = ResponseStream<v1::PutDataResponse>;

    async fn put(
        &self,
        request: Request<Streaming<v1::PutDataRequest>>,
    ) -> Result<Response<Self::PutStream>, Status> {
        let (api, caller) = (self.clone(), ApiCaller::from_request(&request));
        let put =
            |responder| async move { api.put_data(&caller, request.into_inner(), responder).await };
        Ok(Response::new(respond_with_progress(put)))
    }

    async fn name_output(
        &self,
        request: Request<v1::NameOutputRequest>,
    ) -> Result<Response<Self::NameOutputStream>, Status> {
        let (api, caller) = (self.clone(), ApiCaller::from_request(&request));
        let name = |_| async move { api.name_job_output(&caller, request.into_inner()).await };
        Ok(Response::new(respond_with_progress(name)))
    }

    async fn list(
        &self,
        request: Request<v1::ListDataRequest>,
    ) -> Result<Response<v1::ListDataResponse>, Status> {
        let caller = ApiCaller::from_request(&request);
        let view = self.view(&caller, request.get_ref().page.as_ref()).await?;
        Ok(Response::new(list_data(&view, request.get_ref())?))
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveDataRequest>,
    ) -> Result<Response<v1::Changed>, Status> {
        let caller = ApiCaller::from_request(&request);
        let v1::RemoveDataRequest { name, version, request_id } = request.into_inner();
        let v1::DataName { workspace, name } = name.unwrap_or_default();
        let view = self.view(&caller, None).await?;
        let workspace = view.data_workspace(&workspace)?;
        let number = (version > 0).then_some(version);
        let command = Command::Config(ConfigCommand::RemoveData { workspace, name, number });
        let changed = self.write_and_acknowledge(&caller, &request_id, command).await;
        Ok(Response::new(changed?))
    }

    async fn usage(
        &self,
        request: Request<v1::StorageUsageRequest>,
    ) -> Result<Response<v1::StorageUsage>, Status> {
        let view = self.view(&ApiCaller::from_request(&request), None).await?;
        Ok(Response::new(self.storage_usage(&view, &request.get_ref().user).await?))
    }

    async fn evacuate(
        &self,
        request: Request<v1::EvacuateNodeRequest>,
    ) -> Result<Response<v1::EvacuateNodeResponse>, Status> {
        let view = self.view(&ApiCaller::from_request(&request), None).await?;
        view.check_store_level()?;
        let node = yard_convert::node_id(&view.state, &request.get_ref().node);
        let request = coordinator_data_message::Payload::Evacuate(request.into_inner());
        let reply = query_node(self, node.map_err(Refusal::from)?, request, NODE_RESPONSE_TIMEOUT);
        match reply.await.map_err(Refusal::from)? {
            agent_data_message::Payload::Evacuated(response) => Ok(Response::new(response)),
            agent_data_message::Payload::Error(error) => Err(agent_error(&error).into()),
            _ => Err(unexpected_reply().into()),
        }
    }
}

/// The name that is about to get a new version.
struct Destination {
    workspace: WorkspaceId,
    name: String,
}

impl View {
    /// The workspace with this name, if the user may use its named data.
    pub(crate) fn data_workspace(&self, name: &str) -> Result<WorkspaceId, Refusal> {
        let workspace = self.workspace(if name.is_empty() { "default" } else { name })?;
        if self.has_role(Role::User, workspace) {
            return Ok(workspace);
        }
        let message = "only a user of the workspace may access its named data";
        Err(Refusal::new(Code::PermissionDenied, ErrorCode::NotAllowed, message))
    }

    /// A version of named data, with its number. The number 0 selects the newest.
    pub(crate) fn data_version(
        &self,
        workspace: WorkspaceId,
        name: &str,
        number: u32,
    ) -> Result<(u32, &DataVersion), Refusal> {
        let version = self.state.data.get(workspace, name, (number > 0).then_some(number));
        let suffix = if number > 0 { format!("@{number}") } else { String::new() };
        version.ok_or_else(|| {
            let refusal = Refusal::not_found("named data", format!("{name}{suffix}"));
            refusal.with_cli_hint("yard data ls lists the names")
        })
    }

    fn check_store_level(&self) -> Result<(), Refusal> {
        if crate::stored_trees::may_share_segments(&self.state) {
            return Ok(());
        }
        let message = "this needs the newest feature level; an administrator can finish the \
             upgrade by raising the cluster's level";
        Err(Refusal::new(Code::FailedPrecondition, ErrorCode::FeatureLevelTooLow, message))
    }

    /// Checks what can be checked before any file is transferred.
    fn destination(&self, name: v1::DataName) -> Result<Destination, Refusal> {
        self.check_store_level()?;
        let parsed = name.name.parse::<Name>();
        parsed.map_err(|problem| Refusal::invalid("name", &problem.to_string()))?;
        Ok(Destination { workspace: self.data_workspace(&name.workspace)?, name: name.name })
    }
}

impl Api {
    async fn put_data(
        &self,
        caller: &ApiCaller,
        mut messages: Streaming<v1::PutDataRequest>,
        responder: Responder<v1::PutDataResponse>,
    ) -> Result<v1::PutDataResponse, Refusal> {
        let first = super::code::next_upload_message(&mut messages).await?;
        let Some(put_data_request::What::Name(name)) = first.and_then(|first| first.what) else {
            return Err(Refusal::invalid("name", "must be the first message"));
        };
        let destination = self.view(caller, None).await?.destination(name)?;
        let ReceivedManifest { bytes, manifest, following_data } =
            self.receive_manifest_of_tree(&mut messages).await?;
        let tree = describe_tree(caller.user()?, Manifest::hash_of(&bytes), &manifest);
        let copy = copy_of(&tree);
        let upload = self.begin_new_tree(copy.clone(), bytes, manifest).await?;
        let missing = v1::MissingSegments { positions: upload.missing_positions().to_vec() };
        let what = Some(put_data_response::What::Missing(missing));
        // If the client is gone, its messages end too.
        let _ = responder.send(Ok(v1::PutDataResponse { what })).await;
        receive_segments(upload, following_data, &mut messages).await?;
        self.replicate_and_commit(caller, destination, tree, (&copy.label, &[self.id]), &copy).await
    }

    /// Stores `copy` on two coordinators, from the copy `source` that `holders` have, and then
    /// commits the version.
    async fn replicate_and_commit(
        &self,
        caller: &ApiCaller,
        Destination { workspace, name }: Destination,
        tree: DataTree,
        (source, holders): (&CopyLabel, &[yard_common::id::MemberId]),
        copy: &EvacuatedCopy,
    ) -> Result<v1::PutDataResponse, Refusal> {
        if let Err(error) = replication::store_twice(self, source, holders, copy).await {
            let message = format!("cannot store the files on two coordinators: {error}");
            return Err(Refusal::without_error_code(Code::FailedPrecondition, message));
        }
        let command = ConfigCommand::AddData { workspace, name: name.clone(), tree };
        let request_id = self.random_request_id();
        let outcome = self.write_as_user(caller, &request_id, Command::Config(command)).await?;
        let Reply::DataVersion(number) = outcome.reply else { return Err(unexpected_reply()) };
        let view = self.view(caller, None).await?;
        let (_, version) = view.data_version(workspace, &name, number)?;
        let version = version_to_proto(&view, workspace, (&name, number), version);
        Ok(v1::PutDataResponse { what: Some(put_data_response::What::Stored(version)) })
    }
}

fn describe_tree(owner: PrincipalId, manifest_hash: Hash, manifest: &Manifest) -> DataTree {
    let files = manifest.entries().iter().filter(|entry| entry.kind != EntryKind::Directory);
    let (size_bytes, file_count) = (manifest.total_file_bytes(), files.count() as u64);
    DataTree { owner, manifest_hash, size_bytes, file_count, origin: None }
}

fn copy_of(DataTree { owner, manifest_hash, .. }: &DataTree) -> EvacuatedCopy {
    let label = CopyLabel::of_data(*owner, manifest_hash);
    EvacuatedCopy { label, owner: *owner, retention: EvacuationMetadata::permanent(*manifest_hash) }
}

fn list_data(view: &View, request: &v1::ListDataRequest) -> Result<v1::ListDataResponse, Refusal> {
    let is_for_one_name = !request.name.is_empty();
    let has_workspace = is_for_one_name || !request.workspace.is_empty();
    let selected = has_workspace.then(|| view.data_workspace(&request.workspace)).transpose()?;

    let versions = view.state.data.iter().filter(|(workspace, key, _)| {
        let newest_number = || view.state.data.get(*workspace, &key.name, None).map(|(n, _)| n);
        selected.map_or_else(|| view.has_role(Role::User, *workspace), |id| id == *workspace)
            && if is_for_one_name {
                *key.name == request.name
            } else {
                newest_number() == Some(key.number)
            }
    });
    // The keys sort as the versions do.
    let rows = versions.map(|(workspace, key, version)| {
        (format!("{:010} {} {:010}", workspace.0, key.name, key.number), (workspace, key, version))
    });
    let after_key = page::after_key(request.page.as_ref());
    let rows = rows.filter(|(page_key, _)| page_key.as_str() > after_key);
    let (rows, next_key) = collect_page(rows, request.page.as_ref());
    let to_proto = |(workspace, key, version): (_, &yard_core::state::DataKey, _)| {
        version_to_proto(view, workspace, (&key.name, key.number), version)
    };
    let versions = rows.into_iter().map(to_proto).collect();
    Ok(v1::ListDataResponse { versions, page: Some(view.page_info(next_key)) })
}

fn version_to_proto(
    view: &View,
    workspace: WorkspaceId,
    (name, number): (&str, u32),
    DataVersion { tree, created_wall_ms }: &DataVersion,
) -> v1::DataVersion {
    let owner = view.state.principals.get(tree.owner);
    v1::DataVersion {
        workspace: view.state.workspaces[workspace].name.to_string(),
        name: name.into(),
        version: number,
        owner: owner.map(|owner| owner.name.to_string()).unwrap_or_default(),
        size_bytes: tree.size_bytes,
        files: u32::try_from(tree.file_count).unwrap_or(u32::MAX),
        created_wall_ms: *created_wall_ms,
        origin: tree.origin.as_deref().unwrap_or_default().into(),
        tree: tree.manifest_hash.to_vec().into(),
    }
}
