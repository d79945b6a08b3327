//! The removal of a tree, of any depth and width.
//!
//! What lies deeper than the walk goes is moved up, and is met again with the next pass: so each
//! pass ends, and a tree of n levels takes n / `DEPTH_MAX` of them.

use super::{Entry, Root, WalkEvent, stat_at, walk};
use rustix::fs::{AtFlags, FileType, Mode, StatxFlags, chmodat, renameat, unlinkat};
use rustix::io::Errno;
use rustix::process::geteuid;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use thiserror::Error;

/// Directories that are open at a time.
const DEPTH_MAX: usize = 64;

/// Passes in which nothing had to be moved up, and after which something is there again. Somebody
/// may go on writing, and some file systems keep a file that is open under another name.
const AGAIN_MAX: u32 = 8;

/// What came of a removal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Removed {
    /// Nothing is left.
    All,
    /// It was broken off.
    Part,
    /// Something does not go: why, for people. All else is gone.
    Refused(String),
}

/// Why a directory is still there.
#[derive(Debug, Error)]
pub enum RemoveError {
    /// It cannot be listed, or not be removed when it was empty.
    #[error("cannot remove {}", .0.display())]
    Io(PathBuf, #[source] io::Error),
    /// Something in it does not go.
    #[error("cannot empty {}: {}", .0.display(), .1)]
    Refused(PathBuf, String),
}

/// Removes what is there, a directory with all that is in it or anything else, as long as `goes_on`
/// says so; it is asked at each entry. What is mounted in it stays, with the directories above.
pub fn remove(at: &Path, goes_on: &mut dyn FnMut() -> bool) -> Removed {
    let root = match Root::of(at) {
        Ok(root) => root,
        Err(Errno::NOENT) => return Removed::All,
        Err(errno) => return refused(errno),
    };
    let entry = root.entry();
    make_passable(entry);
    let mut again = 0;
    loop {
        let open = match entry.enter() {
            Ok(open) => open,
            Err(Errno::NOENT) => return Removed::All,
            Err(Errno::NOTDIR | Errno::LOOP) => {
                let gone = unlinkat(entry.above, entry.name, AtFlags::empty());
                return gone.map_or_else(refused, |()| Removed::All);
            }
            Err(errno) => return refused(errno),
        };
        let Ok(top) = open.try_clone() else { return refused(Errno::MFILE) };
        let mut pass = Pass { top: top.as_fd(), moved: false, gone: 0, why: None };
        let mut visit = |entry: Entry<'_>, met| match goes_on() {
            true => {
                pass.meet(entry, met);
                ControlFlow::Continue(())
            }
            false => ControlFlow::Break(()),
        };
        if walk(open, DEPTH_MAX, &mut visit).is_break() {
            return Removed::Part;
        }
        again += u32::from(!pass.moved);
        match unlinkat(entry.above, entry.name, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => return Removed::All,
            Err(errno) if pass.gone == 0 || again > AGAIN_MAX => {
                return pass.why.map_or_else(|| refused(errno), Removed::Refused);
            }
            // What was moved up, came meanwhile or was not listed goes with the next pass.
            Err(_) => {}
        }
    }
}

/// Removes a directory of the machine's owner, with all that users left in it. One that is a disk
/// of its own is emptied. One that is not there is no error.
///
/// # Errors
/// If something of it stays. All else is gone.
pub fn remove_whole(directory: &Path) -> Result<(), RemoveError> {
    let failed = |error| RemoveError::Io(directory.to_path_buf(), error);
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(failed)?,
    };
    let mut stays = None;
    for entry in entries {
        if let Removed::Refused(why) = remove(&entry.map_err(failed)?.path(), &mut || true) {
            stays.get_or_insert(why);
        }
    }
    if let Some(why) = stays {
        return Err(RemoveError::Refused(directory.to_path_buf(), why));
    }
    match std::fs::remove_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Ok(()),
        removed => removed.map_err(failed),
    }
}

/// One walk over what is left.
struct Pass<'a> {
    /// Where what lies too deep is moved to.
    top: BorrowedFd<'a>,
    moved: bool,
    /// What was removed or moved.
    gone: u64,
    /// Why the first thing did not go that stays.
    why: Option<String>,
}

impl Pass<'_> {
    fn meet(&mut self, entry: Entry<'_>, met: WalkEvent) {
        let Entry { above, name } = entry;
        self.moved |= met == WalkEvent::Deep;
        let done = match met {
            WalkEvent::Directory => return make_passable(entry),
            WalkEvent::Other => unlinkat(above, name, AtFlags::empty()),
            WalkEvent::Left => unlinkat(above, name, AtFlags::REMOVEDIR),
            WalkEvent::Deep => {
                renameat(above, name, self.top, format!("{:032x}", rand::random::<u128>()))
            }
            WalkEvent::Closed(errno) => Err(errno),
        };
        match done {
            Ok(()) => self.gone += 1,
            // Somebody was quicker; or it holds what did not go, and that was told.
            Err(Errno::NOENT | Errno::NOTEMPTY | Errno::EXIST) => {}
            Err(errno) => {
                self.why.get_or_insert_with(|| describe_errno(errno));
            }
        }
    }
}

/// Lets us into a directory that its owner has closed, if that is us. Root gets in anyway.
fn make_passable(entry: Entry<'_>) {
    if geteuid().is_root() {
        return;
    }
    let found = stat_at(entry.above, entry.name, StatxFlags::TYPE | StatxFlags::MODE);
    let mode = found.map_or(0, |found| found.stx_mode.into());
    let is_closed = !Mode::from_raw_mode(mode).contains(Mode::RWXU);
    if FileType::from_raw_mode(mode) == FileType::Directory && is_closed {
        // What it does to a link that came there meanwhile, its owner can do as well: that is us.
        let _ = chmodat(entry.above, entry.name, Mode::RWXU, AtFlags::empty());
    }
}

fn refused(errno: Errno) -> Removed {
    Removed::Refused(describe_errno(errno))
}

/// The names of what users had are theirs: others read this too.
fn describe_errno(errno: Errno) -> String {
    match errno {
        Errno::XDEV | Errno::BUSY => "it contains a mount point".into(),
        errno => io::Error::from(errno).to_string(),
    }
}
