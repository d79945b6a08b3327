//! Accesses files as another user, by changing the thread's file system UID and GID.

use nix::libc;
use nix::unistd::{Gid, Uid, geteuid, setfsgid, setfsuid};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A guard that makes this thread access files as another user until it is dropped. An agent that
/// runs as root then cannot open files that the job's user could not.
pub struct FsIdentityGuard {
    previous_uid: Uid,
    previous_gid: Gid,
}

impl FsIdentityGuard {
    /// Switches to this UID and GID. Returns `None`, and does nothing, if the process is not root.
    pub fn switch_to((uid, gid): (u32, u32)) -> Option<FsIdentityGuard> {
        geteuid().is_root().then(|| {
            // Root needs no supplementary groups, so they are not restored.
            // SAFETY: with a count of 0, the call reads no list. It affects only this thread.
            unsafe { libc::syscall(libc::SYS_setgroups, 0, std::ptr::null::<libc::gid_t>()) };
            // Change the group first, since the new user may not be allowed to.
            let previous_gid = setfsgid(Gid::from_raw(gid));
            let previous_uid = setfsuid(Uid::from_raw(uid));
            FsIdentityGuard { previous_uid, previous_gid }
        })
    }
}

impl Drop for FsIdentityGuard {
    fn drop(&mut self) {
        setfsuid(self.previous_uid);
        setfsgid(self.previous_gid);
    }
}

/// Opens a file, which must be in a directory that jobs cannot change. If root is denied access,
/// retries as the file's owner. Root can be denied access to a job's file if the process lacks
/// `CAP_DAC_OVERRIDE`, or if the file is on an NFS export with `root_squash`.
pub fn open_as_root_or_owner(path: &Path, options: &OpenOptions) -> io::Result<File> {
    match options.open(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && geteuid().is_root() => {
            let metadata = std::fs::symlink_metadata(path).map_err(|_| error)?;
            let _identity_guard = FsIdentityGuard::switch_to((metadata.uid(), metadata.gid()));
            options.open(path)
        }
        result => result,
    }
}
