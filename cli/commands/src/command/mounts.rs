//! Volumes of workspaces.

use crate::args::{MountArgs, MountVerb};
use crate::failure::Failure;
use crate::output::{Format, say};
use crate::session::{Session, all_pages};
use crate::view;
use serde_json::{Map, Value, json};
use yard_common::spec::volume::VolumeKind;
use yard_common::spec::volume::kinds::Abilities;
use yard_proto::v1;

/// Does what the command line says.
pub(crate) async fn mount(session: &Session, verb: &MountVerb) -> Result<u8, Failure> {
    match verb {
        MountVerb::Ls { workspace } => {
            let volumes = all(session, workspace).await?;
            session.list(&view::admin::volumes(&volumes))?;
        }
        MountVerb::Show { volume, workspace } => {
            let mut volumes = all(session, workspace).await?;
            volumes.retain(|one| one.name == *volume);
            if volumes.is_empty() {
                let message = format!("workspace {workspace} has no volume {volume}");
                let hint = "yard mount ls lists them";
                return Err(Failure::new(crate::failure::exit::NOT_FOUND, message, hint));
            }
            let listing = view::admin::volumes(&volumes);
            let mut text = listing.render(Format::Wide);
            let mut row = listing.rows.into_iter().next().unwrap_or_default();
            if let Some(abilities) = abilities(&row.value) {
                text += &describe(&abilities);
                row.value["can"] = json!({
                    "rename_in_one_step": abilities.renames,
                    "append": abilities.appends,
                    "overwrite": abilities.overwrites,
                    "lock_between_nodes": abilities.locks,
                    "seen_by_other_nodes_within_s": abilities.seen_after_s,
                });
            }
            session.one(listing.kind, &row, &text)?;
        }
        MountVerb::Create(args) => {
            let request = v1::CreateVolumeRequest {
                workspace: args.workspace.clone(),
                name: args.volume.clone(),
                definition: definition(args)?,
                ..Default::default()
            };
            session.client.create_volume(request).await?;
            let name = &args.volume;
            say(&format!(
                "{name} is there; jobs name it so: mounts: [{{name: {name}, path: /data}}]"
            ));
        }
        MountVerb::Set(args) => {
            let request = v1::SetVolumeRequest {
                workspace: args.workspace.clone(),
                name: args.volume.clone(),
                definition: definition(args)?,
                ..Default::default()
            };
            session.client.set_volume(request).await?;
            say(&format!("{} is changed for attempts that start from now on", args.volume));
        }
        MountVerb::Rm { volumes, workspace } => {
            for name in volumes {
                let (workspace, name) = (workspace.clone(), name.clone());
                let request = v1::RemoveVolumeRequest { workspace, name, ..Default::default() };
                session.client.remove_volume(request).await?;
            }
            say("removed; what is on it stays, and jobs that run keep what they have");
        }
    }
    Ok(0)
}

/// What jobs can do on a volume; none: only its program knows, or a later version of `yard`.
fn abilities(volume: &Value) -> Option<Abilities> {
    let kind = volume["kind"].as_str()?;
    VolumeKind::ALL.iter().find(|known| known.as_str() == kind)?.rules().abilities
}

fn describe(abilities: &Abilities) -> String {
    let Abilities { renames, appends, overwrites, locks, seen_after_s } = *abilities;
    let yes = |can: bool, no: &str| if can { "yes".to_string() } else { no.to_string() };
    let seen = match seen_after_s {
        None => "never: each node has its own".into(),
        Some(0) => "at once".into(),
        Some(seconds) => format!("within {seconds} s"),
    };
    format!(
        "rename           {}\nappend           {}\noverwrite        {}\nlocks            {}\n\
         seen elsewhere   {seen}\n",
        yes(renames, "copies the file"),
        yes(appends, "no"),
        yes(overwrites, "no"),
        yes(locks, "between jobs of one node"),
    )
}

async fn all(session: &Session, workspace: &str) -> Result<Vec<v1::Volume>, Failure> {
    let (volumes, _) = all_pages(|page| async move {
        let workspace = workspace.to_string();
        let request = v1::ListVolumesRequest { page: Some(page), workspace };
        let answer = session.client.volumes(request).await?;
        Ok((answer.volumes, answer.page))
    })
    .await?;
    Ok(volumes)
}

/// What the flags describe, in JSON.
fn definition(args: &MountArgs) -> Result<String, Failure> {
    let mut options = Map::new();
    for option in &args.option {
        let Some((name, value)) = option.split_once('=') else {
            return Err(Failure::usage(format!("{option:?} has no value"), "write NAME=VALUE"));
        };
        options.insert(name.into(), Value::String(value.into()));
    }
    let mut whole = json!({
        "kind": args.kind,
        "source": args.source,
        "options": options,
        "secret": args.secret,
        "read_only": args.read_only,
    });
    // Earlier coordinators do not know it.
    if args.public {
        whole["public"] = json!(true);
    }
    Ok(whole.to_string())
}
