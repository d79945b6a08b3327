//! Walks over directories that users fill, and their removal.
//!
//! **Invariants:** whoever walks may be root, and the tree is the work of somebody who made a
//! mistake or worse. So no walk calls itself, however deep the tree; it keeps a bounded number of
//! directories open, and whoever asked can end it at any entry. Each directory is opened beneath
//! the one above it, by a name that is no link. What is mounted in it is neither entered nor asked
//! anything: it may belong to others, or never answer.

mod remove;
mod sweep;
#[cfg(test)]
mod tests;

pub use remove::{RemoveError, Removed, remove, remove_whole};
pub use sweep::{AGAIN, ASIDE, NOW, is_free, main};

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

/// How directories are opened: what is none is left alone.
const DIRECTORY: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// A name in an open directory.
#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// The directory that contains the entry.
    pub above: BorrowedFd<'a>,
    /// The entry's name in that directory.
    pub name: &'a CStr,
}

/// What a walk has come to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalkEvent {
    /// A directory, before what is in it.
    Directory,
    /// Anything else.
    Other,
    /// A directory again, after all that is in it.
    Left,
    /// A directory that lies too deep to be entered.
    Deep,
    /// One that cannot be entered, or be read to its end. `XDEV`: something is mounted there.
    Closed(Errno),
}

/// Where a walk begins. Whatever leads there is the agent's own.
#[derive(Debug)]
pub struct Root {
    above: OwnedFd,
    name: CString,
}

impl Root {
    /// Opens the parent directory of a path.
    pub fn of(at: &Path) -> Result<Root, Errno> {
        let (Some(above), Some(name)) = (at.parent(), at.file_name()) else {
            return Err(Errno::INVAL);
        };
        let above = if above.as_os_str().is_empty() { Path::new(".") } else { above };
        let passing = DIRECTORY.difference(OFlags::NOFOLLOW);
        let above = openat(CWD, above, passing, Mode::empty())?;
        Ok(Root { above, name: CString::new(name.as_bytes()).map_err(|_| Errno::INVAL)? })
    }

    /// The path as an entry of its parent directory.
    pub fn entry(&self) -> Entry<'_> {
        Entry { above: self.above.as_fd(), name: &self.name }
    }
}

impl Entry<'_> {
    /// Opens a directory, unless something is mounted there.
    pub fn enter(self) -> Result<OwnedFd, Errno> {
        let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_XDEV | ResolveFlags::NO_SYMLINKS;
        match openat2(self.above, self.name, DIRECTORY, Mode::empty(), beneath) {
            // Linux has it since 5.6, and some containers do not let it through.
            Err(Errno::NOSYS | Errno::PERM) => self.enter_by_mount(),
            entered => entered,
        }
    }

    /// The same in two steps. The first opens nothing yet: nobody is asked.
    fn enter_by_mount(self) -> Result<OwnedFd, Errno> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let found = openat(self.above, self.name, flags, Mode::empty())?;
        let above = mount_of(self.above);
        if above.is_none() || above != mount_of(found.as_fd()) {
            return Err(Errno::XDEV);
        }
        openat(&found, c".", DIRECTORY, Mode::empty())
    }

    fn is_directory(self, listed: FileType) -> bool {
        let kind = match listed {
            // Some file systems do not list it.
            FileType::Unknown => stat_at(self.above, self.name, StatxFlags::TYPE)
                .map_or(FileType::Unknown, |found| FileType::from_raw_mode(found.stx_mode.into())),
            listed => listed,
        };
        kind == FileType::Directory
    }
}

/// The mount that an open file is on, as the kernel numbers it.
fn mount_of(file: BorrowedFd<'_>) -> Option<String> {
    let told = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id = told.lines().find_map(|line| line.strip_prefix("mnt_id:"))?;
    Some(id.trim().to_string())
}

/// What is known of a name in an open directory. A file system that is mounted there is not asked:
/// what it said last is good enough.
pub fn stat_at(above: BorrowedFd<'_>, name: impl Arg, wanted: StatxFlags) -> Result<Statx, Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC | AtFlags::NO_AUTOMOUNT;
    statx(above, name, flags, wanted)
}

/// Shows all that lies below an open directory, until `visit` breaks off. At most `depth_max`
/// directories are open at a time; what can no more be read is left out.
pub fn walk(
    root: OwnedFd,
    depth_max: usize,
    visit: &mut dyn FnMut(Entry<'_>, WalkEvent) -> ControlFlow<()>,
) -> ControlFlow<()> {
    let Ok(root) = Dir::new(root) else { return ControlFlow::Continue(()) };
    let mut open = vec![(root, CString::default())];
    loop {
        let depth = open.len();
        let Some((directory, _)) = open.last_mut() else { return ControlFlow::Continue(()) };
        let read = directory.read();
        if let (Some(Err(errno)), Ok(above)) = (&read, directory.fd()) {
            visit(Entry { above, name: c"." }, WalkEvent::Closed(*errno))?;
        }
        let Some(Ok(found)) = read else {
            let left = open.pop();
            if let (Some((_, name)), Some((above, _))) = (left, open.last())
                && let Ok(above) = above.fd()
            {
                visit(Entry { above, name: &name }, WalkEvent::Left)?;
            }
            continue;
        };
        let name = found.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let Ok(above) = directory.fd() else { continue };
        let entry = Entry { above, name };
        if !entry.is_directory(found.file_type()) {
            visit(entry, WalkEvent::Other)?;
            continue;
        }
        visit(entry, WalkEvent::Directory)?;
        if depth >= depth_max {
            visit(entry, WalkEvent::Deep)?;
            continue;
        }
        match entry.enter().and_then(Dir::new) {
            Ok(below) => open.push((below, name.to_owned())),
            Err(errno) => visit(entry, WalkEvent::Closed(errno))?,
        }
    }
}
