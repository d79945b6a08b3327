//! Describes one volume: the file operations that it supports, the jobs that mount it, and the
//! effect of rotating its secret.

use crate::json::{self, to_value};
use crate::output::{Format, Item};
use serde_json::Value;
use yard_common::format_duration;
use yard_common::spec::volume::kinds::Abilities;
use yard_common::spec::volume::{VolumeKind, bucket};
use yard_proto::v1;

/// The time from closing a small file until it is uploaded to its bucket.
const UPLOAD_DELAY_S: u32 = 2;

/// A volume as `yard mount show` prints it.
pub fn details(volume: &v1::Volume) -> Item {
    let listing = super::admin::volume_listing(std::slice::from_ref(volume));
    let mut text = listing.render(Format::Wide);
    let mut row = listing.rows.into_iter().next().unwrap_or_default();
    let abilities = abilities_of(&row.value);
    text.extend(abilities.as_ref().map(describe_abilities));
    if let Some(mounted_by) = mounting_jobs_and_pools(volume) {
        text += &format!("mounted by       {mounted_by}\n");
    }
    let abilities_json = abilities.map(|abilities| json::VolumeAbilities {
        rename_in_one_step: abilities.renames,
        append: abilities.appends,
        overwrite: abilities.overwrites,
        lock_between_nodes: abilities.locks,
        seen_by_other_nodes_within_s: abilities.seen_after_s,
    });
    row.value = to_value(json::VolumeDetails {
        volume: volume.into(),
        can: abilities_json,
        running_jobs: volume.running_jobs,
        running_job_ids: volume.running_job_ids.clone(),
        pools: volume.pools.clone(),
    });
    Item { kind: listing.kind, row, text }
}

/// The effect of a new value of `secret` on running jobs: a paragraph for each mounted volume that
/// uses it.
pub fn secret_rotation_notes(volumes: &[v1::Volume], secret: &str) -> Vec<String> {
    let note_for_volume = |volume: &v1::Volume| {
        let definition: Value = serde_json::from_str(&volume.definition).ok()?;
        let mounted_by =
            mounting_jobs_and_pools(volume).filter(|_| definition["secret"] == secret)?;
        let effect =
            match (definition["kind"].as_str()?, &definition["options"][bucket::CLIENT_OPTION]) {
                ("s3", client) if client == "rclone" => "Running mounts switch within 30 seconds",
                ("s3", client) if client == "s3fs" => "Running mounts keep the old key",
                ("s3", _) => {
                    "Mounts by rclone switch within 30 seconds, and by mount-s3 within 15 minutes; \
                 s3fs keeps the old key"
                }
                ("azure-blob", _) => {
                    "Only blobfuse2 switches, between SAS tokens; other mounts keep the old key"
                }
                ("ssh", _) => "Running mounts use the new key when they reconnect",
                ("custom", _) => {
                    "Running mounts switch only if their program reads its secret again"
                }
                _ => "Running mounts keep the old key",
            };
        Some(format!(
            "warning: volume {} uses this secret, and is mounted by {mounted_by}.\n  {effect}.\n  \
             Keep the old key valid until `yard logs` confirms the switch for \
             each job, or writes may be lost.\n  To restart a job with the new key: yard requeue \
             JOB",
            volume.name
        ))
    };
    volumes.iter().filter_map(note_for_volume).collect()
}

/// Lists the running jobs and the pools that mount a volume; `None` if it is not in use.
pub fn mounting_jobs_and_pools(volume: &v1::Volume) -> Option<String> {
    let ids = &volume.running_job_ids;
    let mut descriptions: Vec<String> = ids.iter().map(|id| format!("job {id}")).collect();
    let unlisted_job_count = u64::from(volume.running_jobs).saturating_sub(ids.len() as u64);
    descriptions.extend(
        (unlisted_job_count > 0).then(|| crate::text::count(unlisted_job_count, "other job")),
    );
    descriptions.extend(volume.pools.iter().map(|pool| format!("the jobs of pool {pool}")));
    (!descriptions.is_empty()).then(|| descriptions.join(", "))
}

/// The file operations that a volume supports, given the volume as JSON. `None` if they are not
/// known: for a local directory, a custom mount program, or a kind that is newer than this version
/// of `yard`.
fn abilities_of(volume: &Value) -> Option<Abilities> {
    let kind = volume["kind"].as_str()?;
    let abilities =
        VolumeKind::ALL.iter().find(|known_kind| known_kind.as_str() == kind)?.rules().abilities?;
    let configured_cache_time_s =
        volume["options"][bucket::CACHE_TIME_OPTION].as_str().and_then(bucket::parse_cache_time_s);
    let default_cache_time_s =
        (volume["read_only"] == true).then_some(bucket::READ_ONLY_CACHE_TIME_S);
    let cache_time_s =
        configured_cache_time_s.or(default_cache_time_s).filter(|_| bucket::is_bucket(kind));
    // The delay until other nodes see a closed file.
    let seen_after_s =
        abilities.seen_after_s.max(cache_time_s.map(|cache_s| cache_s + UPLOAD_DELAY_S));
    Some(Abilities { seen_after_s, ..abilities })
}

fn describe_abilities(abilities: &Abilities) -> String {
    let Abilities { renames, appends, overwrites, locks, seen_after_s } = *abilities;
    let yes_or = |is_supported: bool, otherwise: &str| {
        if is_supported { "yes".to_string() } else { otherwise.to_string() }
    };
    let visibility = match seen_after_s {
        None => "never: each node has its own".into(),
        Some(0) => "immediately".into(),
        Some(seconds) => format!("within {}", format_duration(u64::from(seconds) * 1_000)),
    };
    format!(
        "rename           {}\nappend           {}\noverwrite        {}\nlocks            {}\n\
         seen elsewhere   {visibility}\n",
        yes_or(renames, "copies the file"),
        yes_or(appends, "no"),
        yes_or(overwrites, "no"),
        yes_or(locks, "between jobs of one node"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn volume(definition: Value, running_jobs: u32) -> v1::Volume {
        v1::Volume {
            name: "data".into(),
            definition: definition.to_string(),
            running_jobs,
            running_job_ids: (1..=u64::from(running_jobs.min(2))).collect(),
            pools: Vec::new(),
        }
    }

    #[test]
    fn rotation_note_names_the_running_jobs_of_volumes_with_that_secret() {
        let gcs = json!({"kind": "gcs", "secret": "key"});
        let volumes = [volume(gcs.clone(), 5), volume(gcs, 0)];
        let notes = secret_rotation_notes(&volumes, "key");
        assert_eq!(notes.len(), 1);
        assert!(notes[0].contains("job 1, job 2, 3 other jobs.\n  Running mounts keep the old"));
        assert_eq!(secret_rotation_notes(&volumes, "other"), [""; 0]);
    }

    #[test]
    fn the_visibility_delay_includes_the_cache_time() {
        let delay_s = |definition: Value| abilities_of(&definition).unwrap().seen_after_s;
        assert_eq!(delay_s(json!({"kind": "s3"})), Some(10));
        assert_eq!(delay_s(json!({"kind": "s3", "read_only": true})), Some(302));
        assert_eq!(delay_s(json!({"kind": "gcs", "options": {"cache_time": "1h"}})), Some(3_602));
        assert_eq!(delay_s(json!({"kind": "nfs", "read_only": true})), Some(60));
    }
}
