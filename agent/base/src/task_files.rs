//! Output files of tasks.
//!
//! Output goes to a directory that the job cannot write: so a file in it can be opened as root
//! without meeting a link that somebody planted.

use crate::account::Account;
use crate::prepare_error::PrepareError;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use yard_agent_sys as sys;

/// Where the output of one task goes.
#[derive(Clone, Debug)]
pub struct TaskFiles {
    /// The directory of the attempt on this node.
    pub directory: PathBuf,
}

/// Makes the directory of a task's output. The job's user may list it, and so may the user's main
/// group, which may be that of all users: each file in it is for its owner alone.
pub fn make_task(directory: PathBuf, account: &Account) -> Result<TaskFiles, PrepareError> {
    make_output(&directory)?;
    if nix::unistd::geteuid().is_root() {
        let shown = std::os::unix::fs::lchown(&directory, None, Some(account.gid))
            .and_then(|()| fs::set_permissions(&directory, fs::Permissions::from_mode(0o750)));
        shown.map_err(|source| PrepareError::Scratch { path: directory.clone(), source })?;
    }
    Ok(TaskFiles { directory })
}

fn make_output(directory: &Path) -> Result<(), PrepareError> {
    // Only a job's first task lacks the parent.
    if fs::DirBuilder::new().mode(0o700).create(directory).is_ok() {
        return Ok(());
    }
    if let Some(parent) = directory.parent() {
        make_dir(parent, 0o711)?;
    }
    make_dir(directory, 0o700)
}

/// Says for people why an attempt does not begin, where its output would be. Its cause is told in
/// any case, and on a full disk there may be no room for more.
pub fn explain(directory: &Path, why: &str) {
    if make_output(directory).is_ok() {
        let file = open_stream(&directory.join("prepare.err"));
        let file = file.and_then(|file| file.set_len(0).map(|()| file));
        let _ = file.and_then(|mut file| writeln!(file, "{why}"));
    }
}

impl TaskFiles {
    /// Writes down for people what the task does not get.
    pub fn note(&self, notes: &[String], account: &Account) {
        if notes.is_empty() {
            return;
        }
        // Beside what preparing wrote. Without it the task runs as well.
        let owner = (account.uid, account.gid);
        let file = open_output(&self.directory.join("prepare.err"), owner);
        let _ = file.and_then(|mut file| file.write_all((notes.join("\n") + "\n").as_bytes()));
    }

    /// The two files of a stream's owner: a rank, or the launcher.
    pub fn streams(&self, owner: &str) -> [PathBuf; 2] {
        [self.directory.join(format!("{owner}.out")), self.directory.join(format!("{owner}.err"))]
    }
}

/// Opens an output file for appending.
pub fn open_stream(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    // Its user may hold a lease on it: nobody waits for that.
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
    options.append(true).create(true).mode(0o600).custom_flags(flags);
    sys::open_given(path, &options)
}

/// The same for what a job of this user and group writes, and may read there.
pub fn open_output(path: &Path, (uid, gid): (u32, u32)) -> io::Result<File> {
    let file = open_stream(path)?;
    if nix::unistd::geteuid().is_root() {
        std::os::unix::fs::fchown(&file, Some(uid), Some(gid))?;
    }
    Ok(file)
}

/// Makes a directory, and those above it.
pub fn make_dir(path: &Path, mode: u32) -> Result<(), PrepareError> {
    let made = fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    made.map_err(|source| PrepareError::Scratch { path: path.into(), source })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn output_is_for_its_owner_alone() {
        let place = tempfile::tempdir().unwrap();
        let (at, account) = (place.path().join("812/0.1"), Account::nobody());
        explain(&at, "no room");
        let files = make_task(at.clone(), &account).unwrap();
        files.note(&["no environment".into()], &account);
        let [out, err] = files.streams("0");
        for path in [&out, &err] {
            drop(open_output(path, (account.uid, account.gid)).unwrap());
        }
        for path in [&out, &err, &at.join("prepare.err")] {
            assert_eq!(path.metadata().unwrap().uid(), account.uid);
            assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600, "{}", path.display());
        }
        let found = at.metadata().unwrap();
        let own = nix::unistd::geteuid();
        let mode = if own.is_root() { 0o750 } else { 0o700 };
        assert_eq!((found.uid(), found.mode() & 0o777), (own.as_raw(), mode));
        let said = fs::read_to_string(at.join("prepare.err")).unwrap();
        assert_eq!(said, "no room\nno environment\n");
    }
}
