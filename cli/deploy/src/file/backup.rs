//! The section `backup`, which adjusts the scheduled backups.

use super::ClusterFile;
use super::reader::{Field, Mistake, Reader};
use yard_common::spec::time::DurationMs;

/// The range of `every` that a coordinator accepts: one second to one week.
const INTERVAL_RANGE_MS: std::ops::RangeInclusive<u64> = 1_000..=7 * 24 * 3_600 * 1_000;

/// The settings of scheduled backups. Unset ones have the coordinator's defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSettings {
    /// The time between two backups.
    pub interval_ms: Option<u64>,
    /// The host that stores the backups of a cluster without a bucket. By default, it is chosen.
    pub host: Option<String>,
    /// The directory on that host.
    pub directory: Option<String>,
    /// Whether the key on this machine replaces the cluster's. Only a flag sets this.
    pub replaces_key: bool,
}

pub(super) fn read(reader: &mut Reader<'_>, root: &Field<'_>, cluster: &mut ClusterFile) {
    let Some(section) = root.get("backup") else { return };
    reader.check_keys(&section, &["every", "host", "directory"]);
    let backup = &mut cluster.backup;
    backup.interval_ms =
        section.get("every").and_then(|field| reader.parsed(&field, parse_interval));
    backup.host = section.get("host").and_then(|field| reader.text(&field).map(String::from));
    backup.directory =
        section.get("directory").and_then(|field| reader.parsed(&field, parse_directory));
}

fn parse_interval(text: &str) -> Result<u64, Mistake> {
    let interval_ms = text.parse::<DurationMs>().ok().map(|duration| duration.ms());
    interval_ms.filter(|interval_ms| INTERVAL_RANGE_MS.contains(interval_ms)).ok_or_else(|| {
        Mistake::in_value(text, "is not a duration from 1s to 7d", "write a duration such as 30m")
    })
}

fn parse_directory(text: &str) -> Result<String, Mistake> {
    let fix = "write a path such as /data/backups";
    let is_valid = text.starts_with('/') && !text.contains(char::is_control);
    is_valid.then(|| text.into()).ok_or_else(|| Mistake::in_value(text, "is not absolute", fix))
}
