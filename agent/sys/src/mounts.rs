//! Attributes of mounts that are mounted nowhere yet: mount_setattr(2), since Linux 5.12.

use nix::errno::Errno;
use nix::libc;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Nothing can be written by this mount, nor by those below it.
pub fn make_read_only(mount: BorrowedFd<'_>) -> io::Result<()> {
    set(mount, libc::MOUNT_ATTR_RDONLY, 0)
}

/// Files of this mount belong to whom their numbers stand for in a user namespace.
pub fn map_ids(mount: BorrowedFd<'_>, users: BorrowedFd<'_>) -> io::Result<()> {
    set(mount, libc::MOUNT_ATTR_IDMAP, users.as_raw_fd() as u64)
}

fn set(mount: BorrowedFd<'_>, attr_set: u64, userns_fd: u64) -> io::Result<()> {
    let attributes = libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd };
    let (flags, size) = (libc::AT_EMPTY_PATH | libc::AT_RECURSIVE, size_of_val(&attributes));
    // SAFETY: the pointers are to a text and to a structure of ours, of the size that is given.
    let done = unsafe {
        let (mount, path) = (mount.as_raw_fd(), c"".as_ptr());
        libc::syscall(libc::SYS_mount_setattr, mount, path, flags, &raw const attributes, size)
    };
    Ok(Errno::result(done).map(drop)?)
}
