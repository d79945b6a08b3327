//! Removes a directory tree of any depth and width.
//!
//! Subtrees that exceed the depth limit are moved to the tree's root, and are removed by the next
//! pass. So each pass terminates, and a tree of n levels takes n / `DEPTH_MAX` passes.

use super::{TreeEntry, WalkEvent, WalkRoot, stat_at, walk};
use rustix::fs::{AtFlags, FileType, Mode, StatxFlags, chmodat, renameat, unlinkat};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use thiserror::Error;

/// The most directories that are open at a time.
const DEPTH_MAX: usize = 64;

/// How many times a pass is repeated because entries remain. Passes that moved a subtree to the
/// tree's root do not count. Entries can remain because a process keeps writing, or because some
/// file systems keep a deleted file under another name while it is open.
const RETRIES_MAX: u32 = 8;

/// The outcome of a removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RemoveOutcome {
    /// The whole tree is gone.
    Complete,
    /// The caller stopped the removal early.
    Interrupted,
    /// Some entries cannot be removed, for this human-readable reason. All others are gone.
    Failed(String),
}

/// Why a directory could not be removed.
#[derive(Debug, Error)]
pub enum RemoveError {
    /// The directory cannot be listed, or cannot be removed although it is empty.
    #[error("cannot remove {}", .0.display())]
    Io(PathBuf, #[source] io::Error),
    /// An entry in the directory cannot be removed.
    #[error("cannot empty {}: {}", .0.display(), .1)]
    UnremovableEntry(PathBuf, String),
}

/// Removes a file or a directory tree. `should_continue` is called at each entry, and can stop the
/// removal. Mount points and their ancestors remain.
pub fn remove(path: &Path, should_continue: &mut dyn FnMut() -> bool) -> RemoveOutcome {
    let root = match WalkRoot::open(path) {
        Ok(root) => root,
        Err(Errno::NOENT) => return RemoveOutcome::Complete,
        Err(errno) => return failure_outcome(errno),
    };
    let entry = root.entry();
    make_accessible(entry);
    let mut retry_count = 0;
    loop {
        let directory = match entry.open_directory() {
            Ok(directory) => directory,
            Err(Errno::NOENT) => return RemoveOutcome::Complete,
            Err(Errno::NOTDIR | Errno::LOOP) => {
                let unlink_result = unlinkat(entry.parent, entry.name, AtFlags::empty());
                return unlink_result.map_or_else(failure_outcome, |()| RemoveOutcome::Complete);
            }
            Err(errno) => return failure_outcome(errno),
        };
        let Ok(root_fd) = directory.try_clone() else { return failure_outcome(Errno::MFILE) };
        let mut pass = RemovalPass {
            root: root_fd.as_fd(),
            has_moved_subtree: false,
            removed_or_moved_count: 0,
            first_failure: None,
        };
        let mut visit = |entry: TreeEntry<'_>, event| {
            if !should_continue() {
                return ControlFlow::Break(());
            }
            pass.handle_event(entry, event);
            ControlFlow::Continue(())
        };
        if walk(directory, DEPTH_MAX, &mut visit).is_break() {
            return RemoveOutcome::Interrupted;
        }
        retry_count += u32::from(!pass.has_moved_subtree);
        match unlinkat(entry.parent, entry.name, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => return RemoveOutcome::Complete,
            Err(errno) if pass.removed_or_moved_count == 0 || retry_count > RETRIES_MAX => {
                return pass
                    .first_failure
                    .map_or_else(|| failure_outcome(errno), RemoveOutcome::Failed);
            }
            // The next pass removes entries that were moved up, newly created or not listed.
            Err(_) => {}
        }
    }
}

/// Removes a data directory that is itself inside a tree of Trainyard, such as that of a provider's
/// machine, with everything in it. Never use it for a configured directory, which may have foreign
/// files. Symlinks in the path `directory` are followed, so the path must be trusted. If the
/// directory is a mount point, it is only emptied. A missing directory is not an error.
///
/// # Errors
/// If an entry cannot be removed. All other entries are still removed.
pub fn remove_data_directory(directory: &Path) -> Result<(), RemoveError> {
    let io_error = |error| RemoveError::Io(directory.to_path_buf(), error);
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(io_error)?,
    };
    let mut first_failure = None;
    let mut always_continue = || true;
    for entry in entries {
        if let RemoveOutcome::Failed(reason) =
            remove(&entry.map_err(io_error)?.path(), &mut always_continue)
        {
            first_failure.get_or_insert(reason);
        }
    }
    if let Some(reason) = first_failure {
        return Err(RemoveError::UnremovableEntry(directory.to_path_buf(), reason));
    }
    match std::fs::remove_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(()),
        remove_result => remove_result.map_err(io_error),
    }
}

/// The state of one removal pass over the tree.
struct RemovalPass<'a> {
    /// The tree's root, to which subtrees that exceed the depth limit are moved.
    root: BorrowedFd<'a>,
    has_moved_subtree: bool,
    removed_or_moved_count: u64,
    /// The reason for the first failure.
    first_failure: Option<String>,
}

impl RemovalPass<'_> {
    fn handle_event(&mut self, entry: TreeEntry<'_>, event: WalkEvent) {
        let TreeEntry { parent, name } = entry;
        self.has_moved_subtree |= event == WalkEvent::TooDeep;
        let result = match event {
            WalkEvent::Directory => return make_accessible(entry),
            WalkEvent::NonDirectory => unlinkat(parent, name, AtFlags::empty()),
            WalkEvent::DirectoryEnd => unlinkat(parent, name, AtFlags::REMOVEDIR),
            WalkEvent::TooDeep => {
                renameat(parent, name, self.root, format!("{:032x}", rand::random::<u128>()))
            }
            WalkEvent::Unreadable(errno) => Err(errno),
        };
        match result {
            Ok(()) => self.removed_or_moved_count += 1,
            // Another process removed the entry, or the entry is a directory with a child whose
            // failure is already recorded.
            Err(Errno::NOENT | Errno::NOTEMPTY | Errno::EXIST) => {}
            Err(errno) => {
                self.first_failure.get_or_insert_with(|| describe_errno(errno));
            }
        }
    }
}

/// Restores the owner's permissions on a directory, if this process owns it. Does nothing for the
/// superuser, who needs no permissions.
fn make_accessible(entry: TreeEntry<'_>) {
    if geteuid().is_root() {
        return;
    }
    let stat = stat_at(entry.parent, entry.name, StatxFlags::TYPE | StatxFlags::MODE);
    let mode = stat.map_or(0, |stat| stat.stx_mode.into());
    let lacks_permissions = !Mode::from_raw_mode(mode).contains(Mode::RWXU);
    if FileType::from_raw_mode(mode) == FileType::Directory && lacks_permissions {
        // If a job swaps in a symlink here, it gains nothing, since it already runs under this
        // process's account.
        let _ = chmodat(entry.parent, entry.name, Mode::RWXU, AtFlags::empty());
    }
}

fn failure_outcome(errno: Errno) -> RemoveOutcome {
    RemoveOutcome::Failed(describe_errno(errno))
}

/// Describes an error without file names, because they are private to the job's user and other
/// users can read the message.
fn describe_errno(errno: Errno) -> String {
    match errno {
        Errno::XDEV | Errno::BUSY => "it contains a mount point".into(),
        errno => io::Error::from(errno).to_string(),
    }
}
