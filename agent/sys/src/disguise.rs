//! Opening files as somebody else.

use nix::unistd::{Gid, Uid, geteuid, setfsgid, setfsuid};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// This thread opens files as somebody else until it is dropped. An agent that is root so opens
/// nothing that the job's user could not.
pub struct Disguise {
    uid: Uid,
    gid: Gid,
}

impl Disguise {
    /// As this user and group; nothing to do where the agent is no root.
    pub fn of((uid, gid): (u32, u32)) -> Option<Disguise> {
        geteuid().is_root().then(|| {
            // The group first: the user may not change it.
            let gid = setfsgid(Gid::from_raw(gid));
            Disguise { uid: setfsuid(Uid::from_raw(uid)), gid }
        })
    }
}

impl Drop for Disguise {
    fn drop(&mut self) {
        setfsuid(self.uid);
        setfsgid(self.gid);
    }
}

/// Opens a file in a directory that jobs cannot change. It may be a job's own, and root that lacks
/// rights (`CAP_DAC_OVERRIDE`), or is nobody on a share (`root_squash`), may not open it: then it
/// is opened as its owner.
pub fn open_given(path: &Path, options: &OpenOptions) -> io::Result<File> {
    match options.open(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && geteuid().is_root() => {
            let found = std::fs::symlink_metadata(path).map_err(|_| error)?;
            let _disguise = Disguise::of((found.uid(), found.gid()));
            options.open(path)
        }
        opened => opened,
    }
}
