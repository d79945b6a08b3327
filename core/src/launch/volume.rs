//! Converts workspace volumes into the mounts of a launch spec.

use super::data::MountSpec;
use super::file_server::{EXPORT_OPTION, export_name};
use crate::command::capability::CUSTOM_VOLUME_KIND;
use crate::state::State;
use yard_common::id::WorkspaceId;
use yard_common::spec::volume::{PROGRAM_OPTION, Volume, VolumeKind};

/// Looks up a workspace volume by name. `None` if it does not exist, or if only a later version can
/// parse its definition. The result has no mount point, since the job sets that.
/// [`super::resolve_mount_on_node`] adapts it to a node.
#[must_use]
pub fn workspace_volume(state: &State, workspace: WorkspaceId, name: &str) -> Option<MountSpec> {
    let volume_id = *state.volume_names.get(&(workspace, name.into()))?;
    let volume = Volume::read(&state.volumes.get(volume_id)?.definition).ok()?;
    let mut mount_spec = to_mount_spec(workspace, &volume);
    if volume.kind == VolumeKind::Node {
        // Add the name under which the file server exports the volume. This must follow
        // `to_mount_spec`, which derives a capability from the options: the one that nodes report
        // if they can reach the volume. Volumes with the same definition must share that
        // capability, although their export names differ.
        mount_spec.options.push((EXPORT_OPTION.into(), export_name(name, volume_id)));
    }
    Some(mount_spec)
}

/// Parses a stored volume definition for `State::apply`. Unlike [`workspace_volume`], it does not
/// validate, so all coordinators get the same result, whatever the validation rules of their
/// version.
pub(crate) fn parse_stored_volume(workspace: WorkspaceId, definition: &str) -> Option<MountSpec> {
    Some(to_mount_spec(workspace, &Volume::read_stored(definition)?))
}

fn to_mount_spec(workspace: WorkspaceId, volume: &Volume) -> MountSpec {
    let mut options: Vec<(Box<str>, Box<str>)> =
        volume.mount_program_options().map(|(name, value)| (name.into(), value.into())).collect();
    // For a custom volume, the name of its mount program becomes part of the kind. Each kind
    // requires a capability, so only nodes with that program mount the volume.
    let program_index = options.iter().position(|(name, _)| **name == *PROGRAM_OPTION);
    let kind = match program_index.filter(|_| volume.kind == VolumeKind::Custom) {
        Some(index) => {
            let (_, mount_program) = options.remove(index);
            format!("{CUSTOM_VOLUME_KIND}.{mount_program}").into()
        }
        None => volume.kind.as_str().into(),
    };
    let mount_spec = MountSpec {
        kind,
        source: volume.source.as_ref().map_or("", |source| source.as_str()).into(),
        options,
        secret: volume.secret.as_ref().map(|name| name.as_str().into()),
        target: "".into(),
        subdirectory: None,
        read_only: volume.read_only,
        reachability_capability: None,
        is_public: volume.public,
    };
    mount_spec.with_reachability_capability(Some(workspace))
}
