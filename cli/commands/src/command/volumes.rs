//! `yard mount`: manages the named volumes of workspaces. The command mounts nothing itself.

use super::references;
use crate::args::{VolumeArgs, VolumeCommand};
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::{Session, fetch_all_pages};
use serde_json::{Map, Value, json};
use yard_present::view;
use yard_proto::v1;
use yard_proto::v1::get_references_request::Target;
use yard_sdk::pages::Rows;

/// Runs a subcommand of `yard mount`.
pub(crate) async fn run(session: &Session, command: &VolumeCommand) -> Result<u8, Failure> {
    let (VolumeCommand::Ls { workspace }
    | VolumeCommand::Show { workspace, .. }
    | VolumeCommand::Create(VolumeArgs { workspace, .. })
    | VolumeCommand::Set(VolumeArgs { workspace, .. })
    | VolumeCommand::Rm { workspace, .. }) = command;
    let workspace = &session.workspace(workspace.as_deref()).await?;
    match command {
        VolumeCommand::Ls { .. } => {
            let volumes = list_volumes(session, workspace).await?;
            session.print_list(&view::admin::volume_listing(&volumes))?;
        }
        VolumeCommand::Show { volume, .. } => {
            let mut volumes = list_volumes(session, workspace).await?;
            volumes.retain(|candidate| candidate.name == *volume);
            if volumes.is_empty() {
                let message = format!("workspace {workspace} has no volume {volume}");
                let hint = "list the volumes: yard mount ls";
                return Err(Failure::new(crate::failure::exit::NOT_FOUND, message, hint));
            }
            session.print_item(&view::volume::details(&volumes[0]))?;
        }
        VolumeCommand::Create(args) => {
            let request = v1::CreateVolumeRequest {
                workspace: workspace.clone(),
                name: args.volume.clone(),
                definition: definition_json(args)?,
                ..Default::default()
            };
            session.client.create_volume(request).await?;
            let name = &args.volume;
            print_message(&format!(
                "volume {name} created; to mount it in a job: mounts: [{{name: {name}, path: \
                 /data}}]"
            ));
        }
        VolumeCommand::Set(args) => set_volume(session, workspace, args).await?,
        VolumeCommand::Rm { volumes, .. } => {
            for name in volumes {
                let request = v1::RemoveVolumeRequest {
                    workspace: workspace.clone(),
                    name: name.clone(),
                    ..Default::default()
                };
                session.client.remove_volume(request).await?;
                references::warn_about_remaining_uses(
                    session,
                    workspace,
                    Target::Volume(name.clone()),
                )
                .await;
            }
            print_message(
                "volume removed; its data is not deleted, and running jobs keep their mounts",
            );
        }
    }
    Ok(0)
}

/// Replaces a volume's definition, and prints a note if the volume is currently mounted.
async fn set_volume(session: &Session, workspace: &str, args: &VolumeArgs) -> Result<(), Failure> {
    let request = v1::SetVolumeRequest {
        workspace: workspace.to_string(),
        name: args.volume.clone(),
        definition: definition_json(args)?,
        ..Default::default()
    };
    session.client.set_volume(request).await?;
    print_message(&format!("volume {} updated; the change applies to new attempts", args.volume));
    let volumes = list_volumes(session, workspace).await.unwrap_or_default();
    let volume = volumes.iter().find(|candidate| candidate.name == args.volume);
    if let Some(used_by) = volume.and_then(view::volume::mounting_jobs_and_pools) {
        print_message(&format!(
            "note: running mounts keep their settings and their key: {used_by}"
        ));
    }
    Ok(())
}

/// Prints a note for each volume that running jobs have mounted with the previous value of
/// `secret`.
pub(super) async fn note_volumes_with_old_secret(session: &Session, workspace: &str, secret: &str) {
    match rotation_notes(session, workspace, secret).await {
        Ok(notes) => notes.iter().for_each(|note| print_message(note)),
        // The secret is already set, so this failure must not fail the command.
        Err(_) => print_message(
            "note: cannot check whether running jobs use it for a volume: yard mount ls",
        ),
    }
}

async fn rotation_notes(
    session: &Session,
    workspace: &str,
    secret: &str,
) -> Result<Vec<String>, Failure> {
    let volumes = list_volumes(session, workspace).await?;
    Ok(view::volume::secret_rotation_notes(&volumes, secret))
}

async fn list_volumes(session: &Session, workspace: &str) -> Result<Vec<v1::Volume>, Failure> {
    let Rows { rows: volumes, .. } = fetch_all_pages(|page| async move {
        let workspace = workspace.to_string();
        let request = v1::ListVolumesRequest { page: Some(page), workspace };
        let response = session.client.volumes(request).await?;
        Ok((response.volumes, response.page))
    })
    .await?;
    Ok(volumes)
}

/// Returns the volume's definition as JSON.
fn definition_json(args: &VolumeArgs) -> Result<String, Failure> {
    let mut options = Map::new();
    for option in &args.option {
        let Some((name, value)) = option.split_once('=') else {
            return Err(Failure::usage(format!("{option:?} has no value"), "write NAME=VALUE"));
        };
        options.insert(name.into(), Value::String(value.into()));
    }
    let fields = json!({
        "kind": args.kind,
        "source": args.source,
        "options": options,
        "secret": args.secret,
        "read_only": args.read_only,
        "public": args.public,
    });
    Ok(fields.to_string())
}
