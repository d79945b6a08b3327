//! Finds the directory on which a job's volume is mounted, and creates it if that is allowed.
//!
//! **Invariant:** the path is traversed as the job's user, without following symlinks. Root creates
//! `/mnt` and `/data` if they are missing. Apart from those two, root creates a directory only in
//! these places:
//!
//! - below the job's scratch directory;
//! - directly in `/mnt` or `/data`;
//! - deeper below `/mnt` or `/data`, if only root can write to the parent directory.
//!
//! So a job can neither probe nor change the directories of other users.

use super::bind::{DIRECTORY_OPEN_FLAGS, MountFailure, open_trusted_dir};
use nix::errno::Errno;
use nix::fcntl::openat;
use nix::sys::stat::{Mode, fstat, mkdirat};
use std::os::fd::OwnedFd;
use std::path::{Component, Path};
use yard_agent_sys::FsIdentityGuard;

/// The directories below which missing mount points are created.
const AUTO_CREATE_ROOTS: [&str; 2] = ["/mnt", "/data"];

/// A directory, held as its open parent and its name. A descriptor of the directory itself would
/// not show a later mount on it: only a new lookup in the parent does.
pub(super) struct MountPoint {
    parent: OwnedFd,
    name: String,
}

impl MountPoint {
    /// Finds or creates `target` for the job's user, whose uid and gid are `job_user`. A relative
    /// path starts at `scratch_dir`. `is_inside_volume` means that the path is inside another
    /// volume of the job, where root creates nothing.
    pub(super) fn find_or_create(
        target: &str,
        scratch_dir: &OwnedFd,
        job_user: (u32, u32),
        is_inside_volume: bool,
    ) -> Result<MountPoint, MountFailure> {
        let is_relative = !target.starts_with('/');
        let may_create =
            is_relative || AUTO_CREATE_ROOTS.iter().any(|root| Path::new(target).starts_with(root));
        let mut components = split_path(target)?;
        let name =
            components.pop().ok_or_else(|| job_failure("the mount path must name a directory"))?;
        let open_or_create = |parent: &OwnedFd, component: &str, depth: usize| {
            let open_as_job_user = || {
                let _identity_guard = FsIdentityGuard::switch_to(job_user);
                openat(parent, component, DIRECTORY_OPEN_FLAGS, Mode::empty())
            };
            if may_create && matches!(open_as_job_user(), Err(Errno::ENOENT)) {
                // In an absolute path, the parent is `/` at depth 0, and one of `AUTO_CREATE_ROOTS`
                // at depth 1.
                let should_create_as_root = !is_inside_volume
                    && (is_relative || depth <= 1 || is_writable_only_by_root(parent));
                let owner = if should_create_as_root { None } else { Some(job_user) };
                create_directory(parent, component, owner)?;
            }
            open_as_job_user().map_err(|errno| explain_open_error(component, errno))
        };
        let mut parent = if is_relative {
            scratch_dir.try_clone().map_err(|error| error.to_string())?
        } else {
            open_trusted_dir("/")?
        };
        for (depth, component) in components.iter().enumerate() {
            parent = open_or_create(&parent, component, depth)?;
        }
        open_or_create(&parent, &name, components.len())?;
        Ok(MountPoint { parent, name })
    }

    /// Opens the directory, or the root of the topmost mount on it.
    pub(super) fn open(&self) -> nix::Result<OwnedFd> {
        openat(&self.parent, &*self.name, DIRECTORY_OPEN_FLAGS, Mode::empty())
    }
}

fn split_path(target: &str) -> Result<Vec<String>, MountFailure> {
    let mut names = Vec::new();
    for component in Path::new(target).components() {
        match component {
            Component::Normal(name) => names.push(name.to_string_lossy().into_owned()),
            Component::RootDir | Component::CurDir => {}
            Component::ParentDir | Component::Prefix(_) => {
                return Err(job_failure("the mount path must not contain `..`"));
            }
        }
    }
    Ok(names)
}

/// Whether only root can create entries in a directory. The check also holds for a directory with
/// an ACL, since the group bits then show the ACL's mask.
fn is_writable_only_by_root(directory: &OwnedFd) -> bool {
    fstat(directory).is_ok_and(|stat| stat.st_uid == 0 && stat.st_mode & 0o022 == 0)
}

/// Creates a directory as `owner`, or as root if that is `None`.
fn create_directory(
    parent: &OwnedFd,
    name: &str,
    owner: Option<(u32, u32)>,
) -> Result<(), MountFailure> {
    let _identity_guard = owner.and_then(FsIdentityGuard::switch_to);
    match mkdirat(parent, name, Mode::from_bits_truncate(0o755)) {
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(errno @ (Errno::EACCES | Errno::EPERM | Errno::EROFS)) if owner.is_some() => {
            Err(job_failure(&format!(
                "cannot create {name} as the job's user: {}; mount on an existing directory, or \
                 on a relative path",
                errno.desc()
            )))
        }
        Err(errno) => Err(format!("cannot create {name}: {}", errno.desc()).into()),
    }
}

fn explain_open_error(component: &str, errno: Errno) -> MountFailure {
    match errno {
        Errno::ENOENT => job_failure(&format!(
            "this node has no such directory; ask an operator to create it, or mount under {}",
            AUTO_CREATE_ROOTS.join(" or ")
        )),
        Errno::ENOTDIR | Errno::ELOOP => job_failure(&format!(
            "{component} is a symlink or not a directory; use the real directory path"
        )),
        Errno::EACCES => job_failure(&format!(
            "the parent of {component} is not accessible to the job's user: Permission denied; \
             choose another path"
        )),
        errno => errno.desc().to_string().into(),
    }
}

fn job_failure(reason: &str) -> MountFailure {
    MountFailure { reason: reason.into(), is_job_fault: true }
}
