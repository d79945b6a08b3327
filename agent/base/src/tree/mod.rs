//! Safely walks and removes directory trees that users control. The module `sweep` implements the
//! *sweeper*, the process that empties the agent's trash directory.
//!
//! **Invariants:** the caller may be root, and the tree may be pathological or malicious. So a walk
//! never recurses, keeps a limited number of directories open, and can be stopped by its caller at
//! any entry. Each directory is opened relative to its parent, without following symlinks. Mount
//! points are neither entered nor queried, since they may belong to other users or hang.

mod remove;
mod sweep;
#[cfg(test)]
mod tests;

pub use remove::{RemoveError, RemoveOutcome, remove, remove_data_directory};
pub use sweep::{
    IN_PROGRESS_SUFFIX, INTERRUPTED_ONCE_SUFFIX, QUARANTINE_SUFFIX, is_pending_removal,
    sweeper_main,
};

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags, openat, openat2,
    statx,
};
use rustix::io::Errno;
use rustix::path::Arg;
use std::ffi::{CStr, CString};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// The flags for opening directories. Opening any other type of file fails.
const OPEN_DIRECTORY_FLAGS: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A name in an open directory.
#[derive(Clone, Copy, Debug)]
pub struct TreeEntry<'a> {
    /// The directory that contains the entry.
    pub parent: BorrowedFd<'a>,
    /// The entry's name in that directory.
    pub name: &'a CStr,
}

/// What a walk reports about an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalkEvent {
    /// A directory, before its contents.
    Directory,
    /// Any entry that is not a directory.
    NonDirectory,
    /// A directory whose contents have all been visited.
    DirectoryEnd,
    /// A directory that is too deep to be entered. This event follows its `Directory` event.
    TooDeep,
    /// A directory that cannot be opened or read completely. `XDEV` means that it is a mount point.
    /// If a read fails, the entry is named `.`, and the directory's `DirectoryEnd` still follows.
    Unreadable(Errno),
}

/// The starting point of a walk. The path to its parent is trusted, since the agent controls it.
#[derive(Debug)]
pub struct WalkRoot {
    parent: OwnedFd,
    name: CString,
}

impl WalkRoot {
    /// Opens the parent directory of a path.
    pub fn open(path: &Path) -> Result<WalkRoot, Errno> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(Errno::INVAL);
        };
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        let flags_following_symlinks = OPEN_DIRECTORY_FLAGS.difference(OFlags::NOFOLLOW);
        let parent = openat(CWD, parent, flags_following_symlinks, Mode::empty())?;
        Ok(WalkRoot { parent, name: CString::new(name.as_bytes()).map_err(|_| Errno::INVAL)? })
    }

    /// The path as an entry of its parent directory.
    pub fn entry(&self) -> TreeEntry<'_> {
        TreeEntry { parent: self.parent.as_fd(), name: &self.name }
    }
}

impl TreeEntry<'_> {
    /// Opens the entry as a directory, unless it is a mount point.
    pub fn open_directory(self) -> Result<OwnedFd, Errno> {
        let resolve_flags =
            ResolveFlags::BENEATH | ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
        match openat2(self.parent, self.name, OPEN_DIRECTORY_FLAGS, Mode::empty(), resolve_flags) {
            // `openat2` needs Linux 5.6, and some containers block it.
            Err(Errno::NOSYS | Errno::PERM) => self.open_directory_by_mount_id(),
            open_result => open_result,
        }
    }

    /// Opens the entry for reading; `None` if it is not a regular file.
    pub fn open_regular_file(self) -> Result<Option<std::fs::File>, Errno> {
        let is_regular = |mode: u32| FileType::from_raw_mode(mode) == FileType::RegularFile;
        if !is_regular(stat_at(self.parent, self.name, StatxFlags::TYPE)?.stx_mode.into()) {
            return Ok(None);
        }
        // The owner may replace the file by a pipe, or hold a file lease. Neither must block.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = openat(self.parent, self.name, flags, Mode::empty())?;
        Ok(is_regular(rustix::fs::fstat(&file)?.st_mode).then(|| file.into()))
    }

    /// Like `open_directory`, but without `openat2`: detects a mount point by comparing mount ids.
    /// The first open uses `O_PATH`, so it sends no request to a mounted file system.
    fn open_directory_by_mount_id(self) -> Result<OwnedFd, Errno> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let handle = openat(self.parent, self.name, flags, Mode::empty())?;
        let parent_mount_id = mount_id_of(self.parent);
        if parent_mount_id.is_none() || parent_mount_id != mount_id_of(handle.as_fd()) {
            return Err(Errno::XDEV);
        }
        openat(&handle, c".", OPEN_DIRECTORY_FLAGS, Mode::empty())
    }

    fn is_directory(self, listed_type: FileType) -> bool {
        let file_type = match listed_type {
            // Some file systems do not report the type in directory listings.
            FileType::Unknown => stat_at(self.parent, self.name, StatxFlags::TYPE)
                .map_or(FileType::Unknown, |stat| FileType::from_raw_mode(stat.stx_mode.into())),
            listed_type => listed_type,
        };
        file_type == FileType::Directory
    }
}

/// The kernel's id of the mount that an open file is on.
fn mount_id_of(file: BorrowedFd<'_>) -> Option<String> {
    let fdinfo = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id = fdinfo.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    Some(id.trim().to_string())
}

/// Calls `statx` on a name in an open directory. Uses cached attributes, so that a file system
/// mounted there is not queried.
pub fn stat_at(parent: BorrowedFd<'_>, name: impl Arg, fields: StatxFlags) -> Result<Statx, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    statx(parent, name, flags, fields)
}

/// Visits every entry below an open directory, until `visit` breaks. At most `depth_max`
/// directories are open at a time. Directories that cannot be read are reported and then skipped.
pub fn walk(
    root: OwnedFd,
    depth_max: usize,
    visit: &mut dyn FnMut(TreeEntry<'_>, WalkEvent) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let Ok(root) = Dir::new(root) else { return ControlFlow::Continue(()) };
    // The open directories from the root down, each with its name in its parent.
    let mut stack = vec![(root, CString::default())];
    loop {
        let depth = stack.len();
        let Some((directory, _)) = stack.last_mut() else { return ControlFlow::Continue(()) };
        let next_entry = directory.read();
        if let (Some(Err(errno)), Ok(parent)) = (&next_entry, directory.fd()) {
            visit(TreeEntry { parent, name: c"." }, WalkEvent::Unreadable(*errno))?;
        }
        let Some(Ok(dir_entry)) = next_entry else {
            let finished_directory = stack.pop();
            if let (Some((_, name)), Some((parent, _))) = (finished_directory, stack.last())
                && let Ok(parent) = parent.fd()
            {
                visit(TreeEntry { parent, name: &name }, WalkEvent::DirectoryEnd)?;
            }
            continue;
        };
        let name = dir_entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let Ok(parent) = directory.fd() else { continue };
        let entry = TreeEntry { parent, name };
        if !entry.is_directory(dir_entry.file_type()) {
            visit(entry, WalkEvent::NonDirectory)?;
            continue;
        }
        visit(entry, WalkEvent::Directory)?;
        if depth >= depth_max {
            visit(entry, WalkEvent::TooDeep)?;
            continue;
        }
        match entry.open_directory().and_then(Dir::new) {
            Ok(child) => stack.push((child, name.to_owned())),
            Err(errno) => visit(entry, WalkEvent::Unreadable(errno))?,
        }
    }
}
