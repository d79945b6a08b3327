//! One volume, and what jobs can do on it.

use crate::output::{Format, Item};
use serde_json::{Value, json};
use yard_common::spec::volume::VolumeKind;
use yard_common::spec::volume::kinds::Abilities;
use yard_proto::v1;

/// A volume as `yard mount show` prints it.
pub fn details(volume: &v1::Volume) -> Item {
    let listing = super::admin::volumes(std::slice::from_ref(volume));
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
    Item { kind: listing.kind, row, text }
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
        Some(0) => "immediately".into(),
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
