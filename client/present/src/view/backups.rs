//! Scheduled backups and the size of the bucket, for `yard doctor` and `yard cluster status`. A
//! failed backup is not described here, because it raises an alarm.

use crate::text;
use yard_proto::v1;

/// The notes of `yard doctor`: the last backup, what else a restore needs, and the bucket's size.
#[must_use]
pub fn notes(status: &v1::StatusResponse) -> Vec<String> {
    let Some(backups) = &status.backups else {
        let note = "note: did not check backups: this needs a cluster-wide role, and a leader";
        return vec![note.into()];
    };
    let mut notes = vec![match describe_last(status) {
        Some(last) => format!("note: the last backup is {last}"),
        None if backups.interval_ms > 0 => "note: the cluster has no backup yet".into(),
        None => "note: the cluster makes no scheduled backups; `yard deploy` sets them up".into(),
    }];
    if let Some(last) = &backups.last {
        let access = match last.node.as_str() {
            "" => "the bucket's credentials".into(),
            node => format!("the disk of {node}"),
        };
        notes.push(format!(
            "note: a restore also needs the cluster file, {access}, and the private key for {}, \
             which `yard deploy` has saved in ~/.config/yard/backup-keys",
            backups.public_key
        ));
    }
    notes.extend(describe_bucket(status).map(|usage| format!("note: the bucket holds {usage}")));
    notes
}

/// The age, size and location of the last backup.
pub(super) fn describe_last(status: &v1::StatusResponse) -> Option<String> {
    let last = status.backups.as_ref()?.last.as_ref()?;
    let now_wall_ms = status.now.as_ref().map_or(0, |now| now.wall_ms);
    let age = text::duration(now_wall_ms.saturating_sub(last.made_wall_ms));
    let host = if last.node.is_empty() { String::new() } else { format!(" on {}", last.node) };
    Some(format!("{age} old: {}{host} ({})", last.location, text::bytes(last.size_bytes)))
}

/// The size of the bucket, and the share of backups in it.
pub(super) fn describe_bucket(status: &v1::StatusResponse) -> Option<String> {
    let usage = status.backups.as_ref()?.bucket_usage?;
    Some(format!(
        "{} of {}: {} of backups, and {} that only backups refer to",
        text::bytes(usage.total_bytes),
        text::bytes(usage.limit_bytes),
        text::bytes(usage.backup_bytes),
        text::bytes(usage.pinned_bytes)
    ))
}
