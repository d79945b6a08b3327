//! Sets the attributes of detached mounts with `mount_setattr(2)`, which needs Linux 5.12. A
//! detached mount is not in the directory tree yet, and is known only by its descriptor from
//! `open_tree(2)`.

use nix::errno::Errno;
use nix::libc;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Makes a mount and its submounts read-only.
pub fn make_read_only(mount: BorrowedFd<'_>) -> io::Result<()> {
    let unused_userns_fd = 0;
    mount_setattr(mount, libc::MOUNT_ATTR_RDONLY, unused_userns_fd)
}

/// Makes a mount ID-mapped: file ownership is translated through the user namespace.
pub fn make_id_mapped(mount: BorrowedFd<'_>, user_namespace: BorrowedFd<'_>) -> io::Result<()> {
    mount_setattr(mount, libc::MOUNT_ATTR_IDMAP, user_namespace.as_raw_fd() as u64)
}

fn mount_setattr(mount: BorrowedFd<'_>, attr_set: u64, userns_fd: u64) -> io::Result<()> {
    let attributes = libc::mount_attr { attr_set, attr_clr: 0, propagation: 0, userns_fd };
    let flags = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
    let size = size_of_val(&attributes);
    // SAFETY: the pointers are to a C string and to a local structure of the given size.
    let result = unsafe {
        let mount = mount.as_raw_fd();
        let path = c"".as_ptr();
        libc::syscall(libc::SYS_mount_setattr, mount, path, flags, &raw const attributes, size)
    };
    Ok(Errno::result(result).map(drop)?)
}
