//! Creates and opens the log files of tasks. Each attempt of a task has its own log directory.
//!
//! Logs are stored in a directory that the job cannot write, so root can open them without
//! following a symlink that a user planted.

use crate::account::Account;
use crate::prepare_error::PrepareError;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use yard_agent_sys as sys;
use yard_common::limits::NODE_EVENTS_BYTES_MAX;
use yard_common::node_event::{EventKind, NodeEvent};

/// The location of the logs of one attempt on this node.
#[derive(Clone, Debug)]
pub struct TaskLogFiles {
    /// The attempt's log directory.
    pub directory: PathBuf,
}

/// Creates an attempt's log directory. The job's user can list it through their primary group. That
/// group may include all users, so each file is readable only by its owner.
pub fn create_task_log_directory(
    directory: PathBuf,
    account: &Account,
) -> Result<TaskLogFiles, PrepareError> {
    create_private_log_directory(&directory)?;
    if nix::unistd::geteuid().is_root() {
        let permissions_result = std::os::unix::fs::lchown(&directory, None, Some(account.gid))
            .and_then(|()| fs::set_permissions(&directory, fs::Permissions::from_mode(0o750)));
        permissions_result
            .map_err(|source| PrepareError::FileAccess { path: directory.clone(), source })?;
    }
    Ok(TaskLogFiles { directory })
}

fn create_private_log_directory(directory: &Path) -> Result<(), PrepareError> {
    // Try the common case first: the parent exists for all but a job's first task.
    if fs::DirBuilder::new().mode(0o700).create(directory).is_ok() {
        return Ok(());
    }
    if let Some(parent) = directory.parent() {
        create_directories(parent, 0o711)?;
    }
    create_directories(directory, 0o700)
}

/// Writes the reason why an attempt cannot start to `prepare.err`. Errors are ignored: the exit
/// cause is reported anyway, and the disk may be full.
pub fn write_prepare_error(directory: &Path, reason: &str) {
    if create_private_log_directory(directory).is_ok() {
        let file = open_for_appending(&directory.join("prepare.err"));
        let file = file.and_then(|file| file.set_len(0).map(|()| file));
        let _ = file.and_then(|mut file| writeln!(file, "{reason}"));
    }
}

impl TaskLogFiles {
    /// Appends notes for the user to `prepare.err`, about features that are unavailable to the
    /// task.
    pub fn append_notes(&self, notes: &[String], account: &Account) {
        if notes.is_empty() {
            return;
        }
        // Errors are ignored, since the task can run without the notes.
        let owner = (account.uid, account.gid);
        let file = open_for_appending_with_owner(&self.directory.join("prepare.err"), owner);
        let _ = file.and_then(|mut file| file.write_all((notes.join("\n") + "\n").as_bytes()));
    }

    /// The paths of the stdout and stderr files of `writer`: a rank's number, `launcher` or
    /// `prepare`.
    pub fn stream_paths(&self, writer: &str) -> [PathBuf; 2] {
        [self.directory.join(format!("{writer}.out")), self.directory.join(format!("{writer}.err"))]
    }
}

/// The name of the file with an attempt's events and findings ([`yard_core::launch::Finding`]). It
/// is not listed as a stream, so users do not see it in the logs: what a single node observes does
/// not always justify a warning.
pub const FINDINGS_FILE: &str = "findings";

/// Records an event in the findings file of the attempt with this log directory.
pub fn record_event(log_directory: &Path, event: &NodeEvent) {
    if let Ok(findings) = open_for_appending(&log_directory.join(FINDINGS_FILE)) {
        append_event(&findings, event);
    }
}

/// Appends an event to a findings file, unless that is full. Errors are ignored: a full disk must
/// not fail the task.
pub fn append_event(mut findings: &File, event: &NodeEvent) {
    let record = event.record();
    let reserved_bytes =
        if event.kind == EventKind::WriteLoss { 0 } else { NODE_EVENTS_BYTES_MAX / 4 };
    let free_bytes = |size: u64| (NODE_EVENTS_BYTES_MAX as u64).saturating_sub(size);
    let needed_bytes = (record.len() + reserved_bytes) as u64;
    if findings.metadata().is_ok_and(|metadata| needed_bytes <= free_bytes(metadata.len())) {
        let _ = findings.write_all(record.as_bytes());
    }
}

/// Opens a log file for appending, and creates it if it is missing.
pub fn open_for_appending(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    // The file's owner may hold a file lease (`F_SETLEASE`), which must not block the open.
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK;
    options.append(true).create(true).mode(0o600).custom_flags(flags);
    sys::open_as_root_or_owner(path, &options)
}

/// Like [`open_for_appending`], but if this process is root, also makes `uid` and `gid` the file's
/// owner, so that the job can read the file.
pub fn open_for_appending_with_owner(path: &Path, (uid, gid): (u32, u32)) -> io::Result<File> {
    let file = open_for_appending(path)?;
    if nix::unistd::geteuid().is_root() {
        std::os::unix::fs::fchown(&file, Some(uid), Some(gid))?;
    }
    Ok(file)
}

/// Creates a directory and its missing parents.
pub fn create_directories(path: &Path, mode: u32) -> Result<(), PrepareError> {
    let create_result = fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    create_result.map_err(|source| PrepareError::FileAccess { path: path.into(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_events_leave_space_for_write_losses_within_the_limit() {
        let directory = tempfile::tempdir().unwrap();
        let loss = EventKind::WriteLoss.warning("mounts: /a: writes may be lost");
        for event in [&EventKind::Checkpoint.note("a"), &loss] {
            (0..1_000).for_each(|_| record_event(directory.path(), event));
        }
        let findings = fs::read_to_string(directory.path().join(FINDINGS_FILE)).unwrap();
        assert!(findings.len() <= NODE_EVENTS_BYTES_MAX);
        assert_eq!(NodeEvent::parse_records(&findings).last(), Some(loss));
    }
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn log_files_are_accessible_only_to_their_owner() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("812/0.1");
        let account = Account::nobody();
        write_prepare_error(&directory, "no room");
        let files = create_task_log_directory(directory.clone(), &account).unwrap();
        files.append_notes(&["no environment".into()], &account);
        let [stdout_path, stderr_path] = files.stream_paths("0");
        for path in [&stdout_path, &stderr_path] {
            drop(open_for_appending_with_owner(path, (account.uid, account.gid)).unwrap());
        }
        for path in [&stdout_path, &stderr_path, &directory.join("prepare.err")] {
            assert_eq!(path.metadata().unwrap().uid(), account.uid);
            assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600, "{}", path.display());
        }
        let metadata = directory.metadata().unwrap();
        let own_uid = nix::unistd::geteuid();
        let mode = if own_uid.is_root() { 0o750 } else { 0o700 };
        assert_eq!((metadata.uid(), metadata.mode() & 0o777), (own_uid.as_raw(), mode));
        let text = fs::read_to_string(directory.join("prepare.err")).unwrap();
        assert_eq!(text, "no room\nno environment\n");
    }
}
