//! What a backup says of itself.

use serde_json::{Value, json};
use std::path::Path;
use yard_coordinator::backup::BackupHead;
use yard_present::output::Item;
use yard_present::text;
use yard_present::view::facts;

/// A backup that was written, in one line.
pub(crate) fn line(head: &BackupHead, file: &Path) -> String {
    let (jobs, live) = (head.jobs, head.jobs_live);
    let noun = if jobs == 1 { "job" } else { "jobs" };
    let (cluster, file) = (head.cluster, file.display());
    format!("{file}: cluster {cluster}, {jobs} {noun}, {live} unfinished")
}

/// A backup: one row, with its text.
pub(crate) fn backup(head: &BackupHead) -> Item {
    let id = head.cluster.to_string();
    let members = head.members.iter();
    let places: Vec<String> = members.map(|(id, at)| format!("{id} at {at}")).collect();
    let text = facts(&[
        ("cluster", id.clone()),
        ("life", head.incarnation.to_string()),
        ("made", text::moment(head.wall_ms)),
        ("log", head.last.index.to_string()),
        ("jobs", format!("{} live of {} known", head.jobs_live, head.jobs)),
        ("nodes", head.nodes.to_string()),
        ("members", places.join(", ")),
        (
            "secrets",
            if head.has_secret_keys { "with their keys, encrypted with a passphrase" } else { "" }
                .into(),
        ),
        ("version", format!("{}, feature level {}", head.version, head.feature_level)),
    ]);
    let members = head.members.iter();
    let members = members.map(|(id, at)| json!({ "id": id.0, "address": at }));
    let members: Vec<Value> = members.collect();
    let value = json!({
        "cluster_id": id,
        "incarnation": head.incarnation.0,
        "made": text::moment(head.wall_ms),
        "index": head.last.index.0,
        "jobs": head.jobs,
        "jobs_live": head.jobs_live,
        "nodes": head.nodes,
        "has_secret_keys": head.has_secret_keys,
        "members": members,
        "version": head.version,
        "feature_level": head.feature_level.0,
    });
    Item::new("Backup", id, value, text)
}
