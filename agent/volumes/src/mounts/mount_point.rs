//! Finds the directory on which a job's volume is mounted, and creates it if that is allowed.
//!
//! **Invariant:** the path is traversed as the job's user, without following symlinks. Root creates
//! a directory only in `/mnt` and `/data`, below them where only root could, and in the job's
//! scratch directory. So a job can neither probe nor change the directories of other users.

use super::bind::{DIRECTORY, Failure, open_trusted_dir};
use nix::errno::Errno;
use nix::fcntl::openat;
use nix::sys::stat::{Mode, fstat, mkdirat};
use std::os::fd::OwnedFd;
use std::path::{Component, Path};
use yard_agent_sys::FsIdentityGuard;

/// The directories in which missing mount points are created.
const MOUNT_ROOTS: [&str; 2] = ["/mnt", "/data"];

/// A directory, held as parent and name: a mount on it is visible only to a new lookup in the
/// parent.
pub(super) struct MountPoint {
    parent: OwnedFd,
    name: String,
}

impl MountPoint {
    /// Finds `target` for the user and group `owner`. A relative path starts at `scratch`.
    /// `is_nested`: the path is inside another volume of the job, where root creates nothing.
    pub(super) fn find(
        target: &str,
        scratch: &OwnedFd,
        owner: (u32, u32),
        is_nested: bool,
    ) -> Result<MountPoint, Failure> {
        let is_relative = !target.starts_with('/');
        let may_create =
            is_relative || MOUNT_ROOTS.iter().any(|root| Path::new(target).starts_with(root));
        let mut parts = components(target)?;
        let name = parts.pop().ok_or_else(|| invalid("the mount path must name a directory"))?;
        let enter = |parent: &OwnedFd, part: &str, depth: usize| {
            let open = || {
                let _disguise = FsIdentityGuard::switch_to(owner);
                openat(parent, part, DIRECTORY, Mode::empty())
            };
            if may_create && matches!(open(), Err(Errno::ENOENT)) {
                // The parents at depths 0 and 1 are `/` and one of `MOUNT_ROOTS`.
                let as_root = !is_nested && (is_relative || depth <= 1 || only_root_writes(parent));
                create(parent, part, (!as_root).then_some(owner))?;
            }
            open().map_err(|errno| explain(part, errno))
        };
        let mut parent = if is_relative {
            scratch.try_clone().map_err(|error| error.to_string())?
        } else {
            open_trusted_dir("/")?
        };
        for (depth, part) in parts.iter().enumerate() {
            parent = enter(&parent, part, depth)?;
        }
        enter(&parent, &name, parts.len())?;
        Ok(MountPoint { parent, name })
    }

    pub(super) fn open(&self) -> nix::Result<OwnedFd> {
        openat(&self.parent, &*self.name, DIRECTORY, Mode::empty())
    }
}

fn components(target: &str) -> Result<Vec<String>, Failure> {
    let mut parts = Vec::new();
    for part in Path::new(target).components() {
        match part {
            Component::Normal(part) => parts.push(part.to_string_lossy().into_owned()),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(invalid("the mount path must not contain `..`"));
            }
        }
    }
    Ok(parts)
}

/// Whether no user can create entries in a directory. With an ACL, the group bits are its mask.
fn only_root_writes(directory: &OwnedFd) -> bool {
    fstat(directory).is_ok_and(|stat| stat.st_uid == 0 && stat.st_mode & 0o022 == 0)
}

/// Creates a directory as `owner`, or as root.
fn create(parent: &OwnedFd, name: &str, owner: Option<(u32, u32)>) -> Result<(), Failure> {
    let _disguise = owner.and_then(FsIdentityGuard::switch_to);
    match mkdirat(parent, name, Mode::from_bits_truncate(0o755)) {
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(errno @ (Errno::EACCES | Errno::EPERM | Errno::EROFS)) if owner.is_some() => {
            Err(invalid(&format!(
                "cannot create {name} as the job's user: {}; mount on an existing directory, or \
                 on a relative path",
                errno.desc()
            )))
        }
        Err(errno) => Err(format!("cannot create {name}: {}", errno.desc()).into()),
    }
}

fn explain(part: &str, errno: Errno) -> Failure {
    match errno {
        Errno::ENOENT => invalid(&format!(
            "this node has no such directory; ask an operator to create it, or mount under {}",
            MOUNT_ROOTS.join(" or ")
        )),
        Errno::ENOTDIR | Errno::ELOOP => {
            invalid(&format!("{part} is a symlink or not a directory; use the real directory path"))
        }
        Errno::EACCES => invalid(&format!(
            "the parent of {part} is not accessible to the job's user: Permission denied; choose \
             another path"
        )),
        errno => errno.desc().to_string().into(),
    }
}

fn invalid(why: &str) -> Failure {
    Failure { why: why.into(), is_job_fault: true }
}
