//! Backups. [`yard_coordinator_files::backup`] writes and reads the file; this module collects the
//! stored data for it (code, outputs, logs and history) from all coordinators.
//!
//! - `plan` lists the data of a backup, and `stream` produces its bytes.
//! - `scheduler` follows the `schedule`, and has `store` put each backup at a `destination`.

mod destination;
mod plan;
mod schedule;
pub(crate) mod scheduler;
mod store;
mod stream;
#[cfg(test)]
mod tests;

use crate::sealing_keys::SealingKeys;
pub(crate) use plan::{BackupScope, fetch_chunk, plan_backup};
pub(crate) use schedule::SCHEDULE_FILE_NAME;
use std::path::Path;
pub(crate) use stream::{PreparedBackup, sealing_key_ids, write_backup};
pub use yard_coordinator_files::backup::*;
pub use yard_coordinator_files::bucket::{BackupDownload, BucketUrl, FindBackupError};
use yard_runtime::seal::SealingKey;

/// The names of the backup's secrets whose sealing key is neither in `keys` nor in `key_directory`.
#[must_use]
pub fn secrets_without_key(
    backup: &RestoreContents,
    keys: &[SealingKey],
    key_directory: &Path,
) -> Vec<String> {
    let stored_keys = SealingKeys::load(key_directory.to_path_buf());
    // A restore may run as root. `SealingKeys` then skips the key files, since they belong to the
    // coordinator's account. So also check for a file that is named after the key's id.
    let has_key = |id: u64| {
        keys.iter().any(|key| key.id() == id)
            || stored_keys.get(id).is_some()
            || key_directory.join(format!("{id:016x}.key")).is_file()
    };
    undecryptable_secrets(&backup.state, has_key)
}
