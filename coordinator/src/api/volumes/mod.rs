//! The gRPC service for the volumes of workspaces, and the checks of the volumes that a job mounts.
//!
//! Volume definitions are validated here. The caller's role is checked before a handler runs, by
//! the table in `api/auth/permissions.rs`.

pub(super) mod file_servers;
pub(super) mod usage;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::{View, collect_page};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use file_servers::check_no_job_needs_file_server;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{VolumeId, WorkspaceId};
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_common::spec::volume::{Volume, VolumeKind};
use yard_core::command::{Command, ConfigCommand};
use yard_core::launch::{serving_node_and_directory, workspace_volume};
use yard_core::state::State;
use yard_proto::convert::page;
use yard_proto::v1;
use yard_proto::v1::volume_service_server::VolumeService;

serve!(VolumeService [] {
    create: v1::CreateVolumeRequest => v1::Changed = create_volume;
    set: v1::SetVolumeRequest => v1::Changed = set_volume;
    list: v1::ListVolumesRequest => v1::ListVolumesResponse = list_volumes;
    remove: v1::RemoveVolumeRequest => v1::Changed = remove_volume;
    list_file_servers: v1::ListFileServersRequest => v1::ListFileServersResponse =
        list_file_servers;
});

impl Api {
    async fn create_volume(
        &self,
        caller: &ApiCaller,
        request: v1::CreateVolumeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let workspace = view.workspace(&request.workspace)?;
        let volume = parse_definition(&request.definition)?;
        let definition = volume.to_json();
        let is_name_taken =
            view.state.volume_names.contains(&(workspace, request.name.as_str().into()));
        let command =
            Command::Config(ConfigCommand::AddVolume { workspace, name: request.name, definition });
        // If the name is taken, the command adds no volume, so do not create a directory for it.
        if !is_name_taken {
            self.prepare_file_server(&view, &volume).await?;
        }
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn set_volume(
        &self,
        caller: &ApiCaller,
        request: v1::SetVolumeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = resolve_volume_id(&view, &request.workspace, &request.name)?;
        let volume = parse_definition(&request.definition)?;
        let old_volume =
            view.state.volumes.get(id).and_then(|record| Volume::read(&record.definition).ok());
        let old_server = old_volume.as_ref().and_then(Volume::server);
        let is_server_changed = old_server != volume.server();
        if is_server_changed {
            check_no_job_needs_file_server(
                &view,
                view.workspace(&request.workspace)?,
                &request.name,
            )?;
        }
        if let (Some((old_node, _)), Some((new_node, _))) = (old_server, volume.server())
            && is_server_changed
            && old_node == new_node
        {
            // NFS clients identify files by the volume's id. That id would stay the same, so their
            // open file handles would refer to the old directory.
            let problem = "cannot change the directory of a volume: remove the volume, and create \
                 another one";
            return Err(Refusal::invalid("source", problem));
        }
        let command = Command::Config(ConfigCommand::SetVolume(id, volume.to_json()));
        if is_server_changed {
            self.prepare_file_server(&view, &volume).await?;
        }
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }

    async fn list_volumes(
        &self,
        caller: &ApiCaller,
        request: v1::ListVolumesRequest,
    ) -> Result<v1::ListVolumesResponse, Refusal> {
        let view = self.view(caller, request.page.as_ref()).await?;
        let workspace = view.workspace(&request.workspace)?;
        let after_name = page::after_key(request.page.as_ref());
        let running_job_ids = usage::running_jobs(&view, workspace);
        let remaining_names = view.state.volume_names.range((workspace, Box::from(after_name))..);
        let remaining_names =
            remaining_names.take_while(|((volume_workspace, _), _)| *volume_workspace == workspace);
        let rows = remaining_names.filter(|((_, name), _)| **name != *after_name).filter_map(
            |((_, name), id)| {
                let definition = view.state.volumes.get(*id)?.definition.to_string();
                let volume = usage::volume_message(
                    &view,
                    (workspace, &**name),
                    definition,
                    &running_job_ids,
                );
                Some((name.clone(), volume))
            },
        );
        let (volumes, next_key) = collect_page(rows, request.page.as_ref());
        Ok(v1::ListVolumesResponse { volumes, page: Some(view.page_info(next_key)) })
    }

    async fn remove_volume(
        &self,
        caller: &ApiCaller,
        request: v1::RemoveVolumeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(caller, None).await?;
        let id = resolve_volume_id(&view, &request.workspace, &request.name)?;
        let workspace = view.workspace(&request.workspace)?;
        check_no_job_needs_file_server(&view, workspace, &request.name)?;
        self.check_no_node_reports_mount(&view, workspace, &request.name)?;
        let command = Command::Config(ConfigCommand::RemoveVolume(id));
        self.write_and_acknowledge(caller, &request.request_id, command).await
    }
}

fn parse_definition(text: &str) -> Result<Volume, Refusal> {
    Volume::read_new(text).map_err(|problems| Refusal::from(&problems))
}

/// Refuses a job in these cases: a volume that it mounts does not exist; the node that served such
/// a volume was removed; or [`check_persistent_paths`] fails.
pub(crate) fn check_job_volumes(
    state: &State,
    workspace: WorkspaceId,
    spec: &JobSpec,
) -> Result<(), Refusal> {
    let names = || spec.mounts.iter().filter_map(|mount| mount.name.as_ref());
    let volumes = names().filter_map(|name| workspace_volume(state, workspace, name.as_str()));
    let mut removed_servers = volumes.filter_map(|volume| {
        let (node, _) = serving_node_and_directory(&volume)?;
        state.nodes.find(node).is_none().then(|| node.to_string())
    });
    if let Some(node) = removed_servers.next() {
        let problem = format!(
            "a volume was served by {node}, which is no longer a node: join it again under \
             that name, or move the volume: yard mount set"
        );
        return Err(Refusal::invalid("mounts", &problem));
    }
    let mut names = names();
    let Some(missing_name) =
        names.find(|name| workspace_volume(state, workspace, name.as_str()).is_none())
    else {
        return check_persistent_paths(state, workspace, spec);
    };
    let workspace_name = state.workspaces.get(workspace).map_or("", |workspace| &workspace.name);
    let problem = format!(
        "workspace {workspace_name} has no volume {missing_name}; `yard mount ls \
         --workspace {workspace_name}` lists them, and an operator adds one: yard mount create"
    );
    Err(Refusal::about_field(Code::NotFound, ErrorCode::NotFound, "mounts", &problem))
}

/// Refuses a job that writes outputs, checkpoints or batch results to a read-only or in-memory
/// volume.
fn check_persistent_paths(
    state: &State,
    workspace: WorkspaceId,
    spec: &JobSpec,
) -> Result<(), Refusal> {
    for PersistentPath { field, path, kind, is_read_only } in
        persistent_paths(state, workspace, spec)
    {
        let prefix = format!("{path} is on a volume");
        let problem = match kind {
            _ if is_read_only => {
                format!("{prefix} that is read-only; mount a writable one there")
            }
            Some(VolumeKind::Tmpfs) => {
                format!(
                    "{prefix} in memory, which is deleted with the attempt; mount a share \
                     there"
                )
            }
            Some(_) | None => continue,
        };
        return Err(Refusal::invalid(&field, &problem));
    }
    Ok(())
}

/// A path on a volume to which a job writes data that must outlive its attempts.
struct PersistentPath<'a> {
    /// The job field that sets the path, for messages.
    field: String,
    path: &'a str,
    /// `None` if this version does not know the volume's kind.
    kind: Option<VolumeKind>,
    is_read_only: bool,
}

/// Those paths of the job's outputs, checkpoint directory and batch results that are on volumes.
fn persistent_paths<'a>(
    state: &State,
    workspace: WorkspaceId,
    spec: &'a JobSpec,
) -> Vec<PersistentPath<'a>> {
    let outputs = spec.outputs.0.iter().filter_map(|(name, output)| {
        let path = match output {
            Output::Default | Output::Workdir(_) => return None,
            Output::Under { under, .. } => under,
            Output::Path(path) => path,
        };
        Some((format!("outputs.{}", name.as_str()), path.as_str()))
    });
    let checkpoint = spec.checkpoint.as_ref();
    let checkpoint =
        checkpoint.map(|settings| ("checkpoint.dir".to_string(), settings.dir.as_str()));
    let batch_results = spec.batch.iter().filter(|batch| !batch.is_managed());
    let batch_results = batch_results.map(|batch| ("batch.output".into(), batch.output.as_str()));
    let paths = outputs.chain(checkpoint).chain(batch_results).filter_map(|(field, path)| {
        // Of nested mounts, the innermost one contains the path.
        let containing_mounts = spec.mounts.iter().filter(|mount| mount.covers(path));
        let mount = containing_mounts.max_by_key(|mount| mount.path.as_str().len())?;
        let named_volume =
            mount.name.as_ref().and_then(|name| workspace_volume(state, workspace, name.as_str()));
        let kind = match &named_volume {
            Some(volume) => {
                VolumeKind::ALL.iter().copied().find(|kind| kind.as_str() == &*volume.kind)
            }
            // A mount that names no volume is an inline NFS mount.
            None => Some(VolumeKind::Nfs),
        };
        let is_read_only = mount.read_only || named_volume.is_some_and(|volume| volume.read_only);
        Some(PersistentPath { field, path, kind, is_read_only })
    });
    paths.collect()
}

/// Warns if a job writes checkpoints to a volume without atomic renames, such as an object store.
pub(crate) fn checkpoint_warnings(
    state: &State,
    workspace: WorkspaceId,
    spec: &JobSpec,
) -> Vec<v1::Warning> {
    let paths = persistent_paths(state, workspace, spec).into_iter();
    let affected_paths = paths.filter(|path| {
        let abilities = path.kind.and_then(|kind| kind.rules().abilities);
        let lacks_atomic_renames = abilities.is_some_and(|abilities| !abilities.renames);
        path.field == "checkpoint.dir" && lacks_atomic_renames
    });
    let to_warning = |PersistentPath { field, path, .. }| v1::Warning {
        field,
        message: format!("{path} is in an object store, where a rename copies the whole file"),
        fix: "write each checkpoint under its own name. If several nodes write parts of it, run \
              `yard report --progress --wait` on each of them before one reports it"
            .into(),
    };
    affected_paths.map(to_warning).collect()
}

/// Looks up a volume by name.
fn resolve_volume_id(view: &View, workspace: &str, name: &str) -> Result<VolumeId, Refusal> {
    let key = (view.workspace(workspace)?, Box::from(name));
    let id = view.state.volume_names.get(&key).copied();
    id.ok_or_else(|| Refusal::not_found("volume", name))
}
