//! Backups. [`yard_coordinator_files::backup`] writes and reads the file; this module collects the
//! stored data for it (code, outputs, logs and history) from all coordinators.

mod plan;
#[cfg(test)]
mod tests;

use crate::sealing_keys::SealingKeys;
pub(crate) use plan::{BackupScope, fetch_chunk, plan_backup};
use std::path::Path;
pub use yard_coordinator_files::backup::*;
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
