//! The backup schedule: a file next to `coordinator.toml`.
//!
//! The leader reads it every second, so a change needs no restart.

use super::PublicKey;
use crate::limits::BACKUP_NODES_MAX;
use std::io;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use yard_runtime::config::{self, Section};

/// The name of the file.
pub(crate) const SCHEDULE_FILE_NAME: &str = "backup-schedule.toml";
const HOUR_MS: u64 = 3_600 * 1_000;
const DEFAULT_DIRECTORY: &str = "/var/backups/yard";

/// When, where and for which key the leader makes backups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Schedule {
    pub(super) public_key: PublicKey,
    /// The time from the end of one backup to the start of the next.
    pub(super) interval_ms: u64,
    /// The nodes that store backups if there is no bucket. The first that works is used.
    pub(super) nodes: Vec<String>,
    /// The directory on those nodes.
    pub(super) directory: PathBuf,
    /// When the file was written. An older backup may have another key or destination.
    pub(super) modified_wall_ms: u64,
}

impl Schedule {
    /// Returns `None` if the file does not exist. Blocks.
    pub(super) fn read(path: &Path) -> io::Result<Option<Schedule>> {
        let modified = match path.metadata().and_then(|metadata| metadata.modified()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        };
        let since_epoch = modified.duration_since(UNIX_EPOCH).unwrap_or_default();
        let build = |root: &mut Section<'_>| from_section(root, since_epoch.as_millis() as u64);
        config::read(path, build).map(Some).map_err(io::Error::other)
    }

    /// The time until the next backup, given the time of the last one.
    pub(super) fn delay_ms(&self, last_wall_ms: Option<u64>, now_wall_ms: u64) -> u64 {
        // The name of a backup has whole seconds. A file from the future proves nothing.
        let is_changed_since =
            |wall_ms: &u64| (wall_ms + 1_000..=now_wall_ms).contains(&self.modified_wall_ms);
        let last_wall_ms = last_wall_ms.filter(|wall_ms| !is_changed_since(wall_ms));
        last_wall_ms.map_or(0, |wall_ms| (wall_ms + self.interval_ms).saturating_sub(now_wall_ms))
    }
}

fn from_section(root: &mut Section<'_>, modified_wall_ms: u64) -> Option<Schedule> {
    let public_key = root.required("public_key", "an age public key, such as \"age1...\"");
    // Only `yard deploy` reads this key.
    root.ignore_key("key_number");
    let interval_ms = root.duration_ms("every", HOUR_MS, 1_000..=7 * 24 * HOUR_MS);
    let nodes = root.list("nodes", BACKUP_NODES_MAX, "node names");
    let directory = root.path("directory", Path::new(DEFAULT_DIRECTORY));
    Some(Schedule { public_key: public_key?, interval_ms, nodes, directory, modified_wall_ms })
}
