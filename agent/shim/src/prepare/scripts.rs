//! Writes the job's scripts to files.

use super::Step;
use crate::launch::Sandbox;
use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use yard_agent_base::account::Account;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::task_files::create_directories;

pub(super) struct WriteScripts;

impl Step for WriteScripts {
    fn name(&self) -> &'static str {
        "scripts"
    }

    /// Runs on every node of the gang, since a launcher may start a script on any of them.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        for (script, path) in sandbox.scripts() {
            write_executable(&path, &*script.text, 0o500, &sandbox.account)?;
        }
        Ok(())
    }
}

/// Writes an executable that the job's user owns, in a directory that the user cannot change.
pub(super) fn write_executable(
    path: &Path,
    bytes: impl AsRef<[u8]>,
    mode: u32,
    account: &Account,
) -> Result<(), PrepareError> {
    path.parent().map_or(Ok(()), |directory| create_directories(directory, 0o711))?;
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(mode);
    let write_result = options.open(path).and_then(|mut file| file.write_all(bytes.as_ref()));
    write_result.map_err(|source| PrepareError::FileAccess { path: path.into(), source })?;
    account.chown(path)
}
