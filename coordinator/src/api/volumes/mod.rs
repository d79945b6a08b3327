//! The calls about volumes of workspaces. What one is, is checked here; who may change it, by
//! apply.

pub(super) mod file_servers;
mod users;

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::read::{View, page_of};
use crate::api::shared::refusal::Refusal;
use crate::api::shared::serve::serve;
use file_servers::check_unused;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{MountId, WorkspaceId};
use yard_common::spec::JobSpec;
use yard_common::spec::storage::Output;
use yard_common::spec::volume::{Volume, VolumeKind};
use yard_core::command::{Command, Holder, Rejection, requires};
use yard_core::feature::JOB_DATA;
use yard_core::launch::{server_of, volume};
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
        who: &ApiCaller,
        request: v1::CreateVolumeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let workspace = view.workspace(&request.workspace)?;
        let volume = read(&request.definition)?;
        let definition = volume.to_json();
        let is_taken = view.state.mount_names.contains(&(workspace, request.name.as_str().into()));
        let add = Command::Holder(Holder::AddMount { workspace, name: request.name, definition });
        // Apply accepts a volume at any level, but no job could use it.
        let needed = requires(&add).max(JOB_DATA);
        let have = view.state.feature_level;
        if have < needed {
            return Err(Rejection::FeatureLevelTooLow { needed, have }.into());
        }
        if !is_taken {
            self.prepare_volume(&view, &volume, &add).await?;
        }
        self.changed(who, &request.request_id, add).await
    }

    async fn set_volume(
        &self,
        who: &ApiCaller,
        request: v1::SetVolumeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let id = id_of(&view, &request.workspace, &request.name)?;
        let volume = read(&request.definition)?;
        let before = view.state.mounts.get(id).and_then(|old| Volume::read(&old.definition).ok());
        let before = before.as_ref().and_then(Volume::server);
        let is_moved = before != volume.server();
        if is_moved {
            check_unused(&view, view.workspace(&request.workspace)?, &request.name)?;
        }
        if let (Some((node, _)), Some((other, _))) = (before, volume.server())
            && is_moved
            && node == other
        {
            // Clients know its files by the number of the volume.
            let problem = "cannot change the directory of a volume: remove the volume, and create \
                 another one";
            return Err(Refusal::invalid("source", problem));
        }
        let set = Command::Holder(Holder::SetMount(id, volume.to_json()));
        if is_moved {
            self.prepare_volume(&view, &volume, &set).await?;
        }
        self.changed(who, &request.request_id, set).await
    }

    async fn list_volumes(
        &self,
        who: &ApiCaller,
        request: v1::ListVolumesRequest,
    ) -> Result<v1::ListVolumesResponse, Refusal> {
        let view = self.view(who, request.page.as_ref()).await?;
        let workspace = view.workspace(&request.workspace)?;
        let after = page::after_name(request.page.as_ref());
        let running = users::running_jobs(&view, workspace);
        let behind = view.state.mount_names.range((workspace, Box::from(after))..);
        let behind = behind.take_while(|((of, _), _)| *of == workspace);
        let rows =
            behind.filter(|((_, name), _)| **name != *after).filter_map(|((_, name), id)| {
                let definition = view.state.mounts.get(*id)?.definition.to_string();
                let volume = users::describe(&view, (workspace, &**name), definition, &running);
                Some((name.clone(), volume))
            });
        let (volumes, next_key) = page_of(rows, request.page.as_ref());
        Ok(v1::ListVolumesResponse { volumes, page: Some(view.page_info(next_key)) })
    }

    async fn remove_volume(
        &self,
        who: &ApiCaller,
        request: v1::RemoveVolumeRequest,
    ) -> Result<v1::Changed, Refusal> {
        let view = self.view(who, None).await?;
        let id = id_of(&view, &request.workspace, &request.name)?;
        let workspace = view.workspace(&request.workspace)?;
        check_unused(&view, workspace, &request.name)?;
        self.check_unmounted(&view, workspace, &request.name)?;
        let remove = Command::Holder(Holder::RemoveMount(id));
        self.changed(who, &request.request_id, remove).await
    }

    /// Makes ready what a node is to serve, unless the cluster cannot write it down yet.
    async fn prepare_volume(
        &self,
        view: &View,
        volume: &Volume,
        command: &Command,
    ) -> Result<(), Refusal> {
        if requires(command) <= view.state.feature_level {
            self.prepare_file_server(view, volume).await
        } else {
            Ok(())
        }
    }
}

fn read(text: &str) -> Result<Volume, Refusal> {
    Volume::read(text).map_err(|problems| Refusal::from(&problems))
}

/// Refuses a job that names volumes which its workspace does not have, or that would write to one
/// what it cannot keep.
pub(crate) fn check(state: &State, workspace: WorkspaceId, spec: &JobSpec) -> Result<(), Refusal> {
    let names = || spec.mounts.iter().filter_map(|mount| mount.name.as_ref());
    let served = names().filter_map(|name| volume(state, workspace, name.as_str()));
    let mut gone = served.filter_map(|volume| {
        let (node, _) = server_of(&volume)?;
        state.nodes.find(node).is_none().then(|| node.to_string())
    });
    if let Some(node) = gone.next() {
        let problem = format!(
            "a volume was served by {node}, which is no longer a node: join it again under \
             that name, or move the volume: yard mount set"
        );
        return Err(Refusal::invalid("mounts", &problem));
    }
    let mut names = names();
    let Some(name) = names.find(|name| volume(state, workspace, name.as_str()).is_none()) else {
        for PersistentPath { field, path, kind, read_only } in
            persistent_paths(state, workspace, spec)
        {
            let at = format!("{path} is on a volume");
            let problem = match kind {
                _ if read_only => format!("{at} that is read-only; mount a writable one there"),
                Some(VolumeKind::Tmpfs) => {
                    format!(
                        "{at} in memory, which is deleted with the attempt; mount a share \
                         there"
                    )
                }
                Some(_) | None => continue,
            };
            return Err(Refusal::invalid(&field, &problem));
        }
        return Ok(());
    };
    let of = state.workspaces.get(workspace).map_or("", |workspace| &workspace.name);
    let message = format!(
        "mounts: workspace {of} has no volume {name}; `yard mount ls --workspace {of}` lists them, \
         and an operator adds one: yard mount create"
    );
    Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
}

/// Something that a job writes to a volume, and that outlives its attempts.
struct PersistentPath<'a> {
    field: String,
    path: &'a str,
    /// None: only its program knows.
    kind: Option<VolumeKind>,
    read_only: bool,
}

/// What a job keeps on volumes: outputs and checkpoints.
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
    let checkpoint = checkpoint.map(|own| ("checkpoint.dir".to_string(), own.dir.as_str()));
    let results = spec.batch.iter().map(|it| ("batch.output".into(), it.output.as_str()));
    let kept = outputs.chain(checkpoint).chain(results).filter_map(|(field, path)| {
        // The nearest one above it.
        let covering = spec.mounts.iter().filter(|mount| mount.covers(path));
        let mount = covering.max_by_key(|mount| mount.path.as_str().len())?;
        let named = mount.name.as_ref().and_then(|name| volume(state, workspace, name.as_str()));
        let kind = match &named {
            Some(volume) => {
                VolumeKind::ALL.iter().copied().find(|kind| kind.as_str() == &*volume.kind)
            }
            None => Some(VolumeKind::Nfs),
        };
        let read_only = mount.read_only || named.is_some_and(|volume| volume.read_only);
        Some(PersistentPath { field, path, kind, read_only })
    });
    kept.collect()
}

/// What is told of volumes that can keep what a job writes, but not as a disk does.
pub(crate) fn notes(state: &State, workspace: WorkspaceId, spec: &JobSpec) -> Vec<v1::Warning> {
    let kept = persistent_paths(state, workspace, spec).into_iter();
    let copies = kept.filter(|kept| {
        let abilities = kept.kind.and_then(|kind| kind.rules().abilities);
        kept.field == "checkpoint.dir" && abilities.is_some_and(|abilities| !abilities.renames)
    });
    let note = |PersistentPath { field, path, .. }| v1::Warning {
        field,
        message: format!("{path} is in an object store, where a rename copies the whole file"),
        fix: "write each checkpoint under its own name. If several nodes write parts of it, run \
              `yard report --progress --wait` on each of them before one reports it"
            .into(),
    };
    copies.map(note).collect()
}

fn id_of(view: &View, workspace: &str, name: &str) -> Result<MountId, Refusal> {
    let key = (view.workspace(workspace)?, Box::from(name));
    let id = view.state.mount_names.get(&key).copied();
    id.ok_or_else(|| Refusal::no_such("volume", name))
}
