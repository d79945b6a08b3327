//! Puts the sealing keys of a restore into the key directory, for the coordinator's account.

use super::coordinator::chown_keys;
use crate::install::account::Account;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use yard_cli::failure::Failure;
use yard_coordinator::{key_file_path, write_key};
use yard_runtime::files::{self, FileError};
use yard_runtime::seal::SealingKey;

/// The key directory of a restore, and what the restore adds to it.
pub(super) struct KeyDirectory<'a> {
    path: &'a Path,
    keys: &'a [SealingKey],
    owner: Option<Account>,
    is_new: bool,
    new_files: Vec<PathBuf>,
}

impl<'a> KeyDirectory<'a> {
    /// Checks that the directory can take `keys`, and changes nothing.
    pub(super) fn prepare(
        path: &'a Path,
        keys: &'a [SealingKey],
        owner: Option<Account>,
    ) -> Result<KeyDirectory<'a>, Failure> {
        let mut new_files: Vec<PathBuf> = keys.iter().map(|key| key_file_path(path, key)).collect();
        new_files.retain(|file| file.symlink_metadata().is_err());
        let directory = KeyDirectory { path, keys, owner, is_new: !path.exists(), new_files };
        if !directory.is_new && !keys.is_empty() {
            directory.ensure_exists()?;
        }
        Ok(directory)
    }

    /// Writes the keys, and gives them to the coordinator's account.
    pub(super) fn store(&self) -> Result<(), Failure> {
        // A service cannot create the directory later, because its parent is read-only to it.
        if !self.keys.is_empty() || (self.is_new && self.owner.is_some()) {
            self.ensure_exists()?;
        }
        for key in self.keys {
            write_key(self.path, key).map_err(|error| failure(&error))?;
        }
        chown_keys(self.path, self.owner)
    }

    /// Deletes what [`Self::store`] has added. Its errors would only hide that of the restore.
    pub(super) fn undo(&self) {
        for file in &self.new_files {
            let _ = std::fs::remove_file(file);
        }
        if self.is_new {
            let _ = std::fs::remove_dir(self.path);
        }
    }

    fn ensure_exists(&self) -> Result<(), Failure> {
        // `yard coordinator install` has given the directory to the coordinator's account.
        let uid = self.path.metadata().ok().filter(|dir| dir.is_dir()).map(|dir| dir.uid());
        if self.owner.is_some_and(|owner| Some(owner.uid) == uid) {
            return Ok(());
        }
        files::ensure_private_directory(self.path).map_err(|error| failure(&error))
    }
}

fn failure(error: &FileError) -> Failure {
    Failure::local(error, "nothing was restored; fix the key directory, or pass --no-keys")
}
