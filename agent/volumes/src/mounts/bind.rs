//! `yard bind-volumes`: bind-mounts volumes and directories of the node into the mount namespace of
//! a job. It reads the list of mounts from standard input.
//!
//! **Invariants:** this program runs as root, before any process of the job. Paths that the job
//! specifies are opened as the job's user, so that private directories stay private. They are
//! bind-mounted through the open descriptor, never by path. No symlink is followed to reach a mount
//! point.

use super::mount_point::MountPoint;
use super::mount_table;
use super::volume::MOUNT_POINT_DIR;
use minicbor::{Decode, Encode};
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2};
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, umask};
use nix::sys::statvfs::{FsFlags, fstatvfs};
use nix::unistd::{Gid, setgroups};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_sys::{FsIdentityGuard, JobMountNamespace};

/// The flags that open a directory without following a symlink in the last path component.
pub(super) const DIRECTORY_OPEN_FLAGS: OFlag =
    OFlag::O_PATH.union(OFlag::O_DIRECTORY).union(OFlag::O_NOFOLLOW).union(OFlag::O_CLOEXEC);

/// All bind mounts of a job: the input of `yard bind-volumes`.
#[derive(Debug, PartialEq, Encode, Decode)]
pub struct BindList {
    /// The uid and gid of the job's user.
    #[n(0)]
    pub owner: (u32, u32),
    /// The gids of all groups of that user.
    #[n(1)]
    pub groups: Vec<u32>,
    /// The job's scratch directory, against which relative targets are resolved.
    #[n(2)]
    pub scratch_dir: String,
    /// The mounts. Each one comes before the mounts that are nested in it.
    #[n(3)]
    pub bind_mounts: Vec<BindMount>,
}

/// One directory that is mounted into a job's namespace.
#[derive(Debug, PartialEq, Encode, Decode)]
pub struct BindMount {
    /// The volume, directory or tmpfs to mount.
    #[n(0)]
    pub source: BindSource,
    /// A directory below the source, to mount instead of the whole source.
    #[n(1)]
    pub subdirectory: Option<String>,
    /// The mount point; a relative path is below the scratch directory.
    #[n(2)]
    pub target: String,
    /// Whether the mount is read-only.
    #[n(3)]
    pub is_read_only: bool,
    /// Whether the job itself requests the mount. False for a volume that the pool mounts for all
    /// jobs, which this job may not need.
    #[n(4)]
    #[cbor(default)]
    pub is_required: bool,
}

/// The source of a bind mount.
#[derive(Debug, PartialEq, Encode, Decode)]
pub enum BindSource {
    /// A mounted volume, identified by its directory on this node (the parent of its mount point).
    #[n(0)]
    Volume(#[n(0)] String),
    /// A directory of this node.
    #[n(1)]
    Local(#[n(0)] String),
    /// A tmpfs that is private to the job, with an optional size limit in bytes.
    #[n(2)]
    Tmpfs(#[n(0)] Option<String>),
}

/// Why a volume cannot be mounted, on the node or into a job.
#[derive(Debug)]
pub struct MountFailure {
    /// The message for the user.
    pub reason: String,
    /// Whether the job or its volume is to blame, rather than the node or a server. If so, the
    /// mount would fail on every other node too.
    pub is_job_fault: bool,
}

impl From<String> for MountFailure {
    fn from(reason: String) -> MountFailure {
        MountFailure { reason, is_job_fault: false }
    }
}

impl MountFailure {
    /// The failure to open a path that the job specifies. `description` identifies that path.
    fn from_open_error(description: &str, errno: Errno) -> MountFailure {
        let job_fault_errnos =
            [Errno::ENOENT, Errno::ENOTDIR, Errno::ELOOP, Errno::EACCES, Errno::EXDEV];
        MountFailure {
            reason: format!("{description}: {}", errno.desc()),
            is_job_fault: job_fault_errnos.contains(&errno),
        }
    }
}

/// The entry point of `yard bind-volumes`.
#[must_use]
pub fn main() -> ExitCode {
    // Replace the umask that is inherited from the job. It could make the directories that are
    // created for mount points inaccessible.
    umask(Mode::from_bits_truncate(0o022));
    let bind_list = read_bind_list().map_err(MountFailure::from);
    match bind_list.and_then(|bind_list| bind_list.mount_in_job_namespace()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(MountFailure { reason, is_job_fault }) => {
            eprintln!("{reason}");
            if is_job_fault { ExitCode::from(EXIT_JOB_ERROR) } else { ExitCode::FAILURE }
        }
    }
}

fn read_bind_list() -> Result<BindList, String> {
    // Reopen stdin, which is a file, to read it from the start: an earlier failed run may have
    // moved its offset.
    let bytes = std::fs::read("/proc/self/fd/0").map_err(|error| error.to_string())?;
    minicbor::decode(&bytes).map_err(|error| error.to_string())
}

impl BindList {
    fn mount_in_job_namespace(&self) -> Result<(), MountFailure> {
        let groups: Vec<Gid> = self.groups.iter().copied().map(Gid::from_raw).collect();
        setgroups(&groups).map_err(|errno| format!("cannot set the user's groups: {errno}"))?;
        let result = JobMountNamespace::take_inherited()
            .and_then(|job_namespace| job_namespace.run_inside(|| self.mount_all()));
        result.map_err(|error| format!("mounts: cannot enter the job's namespace: {error}"))?
    }

    fn mount_all(&self) -> Result<(), MountFailure> {
        // Open the scratch directory first: a mount that the user controls may later cover its
        // path.
        let scratch_dir = open_trusted_dir(&self.scratch_dir)?;
        self.bind_mounts.iter().enumerate().try_for_each(|(index, bind)| {
            let contains_target = |earlier_bind: &BindMount| {
                Path::new(&bind.target).starts_with(&earlier_bind.target)
            };
            let is_nested = self.bind_mounts[..index].iter().any(contains_target);
            let prefix_with_target = |failure: MountFailure| {
                let reason = format!("mounts: {}: {}", bind.target, failure.reason);
                MountFailure { reason, ..failure }
            };
            let mount_point =
                MountPoint::find_or_create(&bind.target, &scratch_dir, self.owner, is_nested);
            mount_point
                .and_then(|mount_point| self.apply_bind(bind, &mount_point))
                .map_err(prefix_with_target)
        })
    }

    fn apply_bind(&self, bind: &BindMount, mount_point: &MountPoint) -> Result<(), MountFailure> {
        let to_failure = |errno: Errno| MountFailure::from(errno.desc().to_string());
        let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        if bind.is_read_only {
            flags |= MsFlags::MS_RDONLY;
        }
        const NONE: Option<&str> = None;
        let (uid, gid) = self.owner;
        let source = match &bind.source {
            BindSource::Tmpfs(size_limit) => {
                let size_option =
                    size_limit.as_ref().map_or(String::new(), |bytes| format!(",size={bytes}"));
                let options = format!("mode=0700,uid={uid},gid={gid}{size_option}");
                let tmpfs = Some("tmpfs");
                let target = mount_point.open().map_err(to_failure)?;
                return mount(tmpfs, &*proc_fd_path(&target), tmpfs, flags, Some(&*options))
                    .map_err(to_failure);
            }
            BindSource::Volume(directory) => open_mounted_volume(directory)?,
            BindSource::Local(path) => {
                let _identity_guard = FsIdentityGuard::switch_to(self.owner);
                let open_flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
                open(&**path, open_flags, Mode::empty()).map_err(|errno| {
                    MountFailure::from_open_error(&format!("{path} on this node"), errno)
                })?
            }
        };
        let source = match &bind.subdirectory {
            Some(subdirectory) => self.open_subdirectory(&source, subdirectory)?,
            None => source,
        };
        self.check_access(bind, &source)?;
        // A bind mount inherits the flags of its source, and the remount must not clear them.
        let source_flags = fstatvfs(&source).map_err(to_failure)?.flags();
        for (source_flag, mount_flag) in [
            (FsFlags::ST_RDONLY, MsFlags::MS_RDONLY),
            (FsFlags::ST_NOEXEC, MsFlags::MS_NOEXEC),
            (FsFlags::ST_NOATIME, MsFlags::MS_NOATIME),
            (FsFlags::ST_NODIRATIME, MsFlags::MS_NODIRATIME),
            (FsFlags::ST_RELATIME, MsFlags::MS_RELATIME),
        ] {
            if source_flags.contains(source_flag) {
                flags |= mount_flag;
            }
        }
        let target = mount_point.open().map_err(to_failure)?;
        let source_path = proc_fd_path(&source);
        mount(Some(&*source_path), &*proc_fd_path(&target), NONE, MsFlags::MS_BIND, NONE)
            .map_err(to_failure)?;
        // Open the target again, to get the new mount instead of the directory under it.
        let target = mount_point.open().map_err(to_failure)?;
        let flags = flags | MsFlags::MS_BIND | MsFlags::MS_REMOUNT;
        mount(NONE, &*proc_fd_path(&target), NONE, flags, NONE).map_err(to_failure)
    }

    /// Fails if the job's user cannot enter a required volume; for an optional volume, only prints
    /// a note. A directory that can be entered but not listed also causes only a note, since the
    /// parent of home directories often has such permissions.
    fn check_access(&self, bind: &BindMount, source: &OwnedFd) -> Result<(), MountFailure> {
        let _identity_guard = FsIdentityGuard::switch_to(self.owner);
        let is_denied = |flags: OFlag| {
            let open_result = openat(source, ".", flags | OFlag::O_CLOEXEC, Mode::empty());
            matches!(open_result, Err(Errno::EACCES))
        };
        let (uid, _gid) = self.owner;
        let target = &bind.target;
        if is_denied(OFlag::O_PATH) {
            let reason = format!(
                "the volume is not accessible to the job's user (uid {uid}): Permission denied; \
                 give that account access to the directory"
            );
            if bind.is_required {
                return Err(MountFailure { reason, is_job_fault: true });
            }
            eprintln!("mounts: {target}: note: {reason}");
        } else if is_denied(OFlag::O_RDONLY) {
            eprintln!("mounts: {target}: note: the job's user (uid {uid}) cannot list the volume");
        }
        Ok(())
    }

    /// Opens a subdirectory of a volume as the job's user, without leaving the volume.
    fn open_subdirectory(
        &self,
        source: &OwnedFd,
        subdirectory: &str,
    ) -> Result<OwnedFd, MountFailure> {
        let _identity_guard = FsIdentityGuard::switch_to(self.owner);
        let resolve_flags = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS;
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        openat2(source, subdirectory, OpenHow::new().flags(flags).resolve(resolve_flags))
            .map_err(|errno| MountFailure::from_open_error(&format!("sub: {subdirectory}"), errno))
    }
}

/// Opens the mount point of the volume in `directory`, and checks that the volume is mounted there.
fn open_mounted_volume(directory: &str) -> Result<OwnedFd, MountFailure> {
    let mount_point = Path::new(directory).join(MOUNT_POINT_DIR);
    let volume_fd = open(&mount_point, DIRECTORY_OPEN_FLAGS, Mode::empty())
        .map_err(|errno| MountFailure::from(errno.desc().to_string()))?;
    // While a volume is being remounted, its mount point is an empty directory that root owns.
    // Anything that a job wrote there would be lost.
    let to_message = |error: std::io::Error| error.to_string();
    let current_mount = mount_table::find(&mount_point);
    let opened_mount_id = mount_table::mount_id_of(&volume_fd);
    match current_mount.map_err(to_message)? {
        Some(entry) if opened_mount_id.map_err(to_message)? == Some(entry.id) => Ok(volume_fd),
        _ => Err("the volume was unmounted while the job was starting".to_string().into()),
    }
}

/// Opens a directory as root, and follows symlinks. Use it only for a path that no user other than
/// root can change.
pub(super) fn open_trusted_dir(path: &str) -> Result<OwnedFd, MountFailure> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    open(path, flags, Mode::empty()).map_err(|errno| format!("{path}: {}", errno.desc()).into())
}

/// A path that refers to an open directory, even if the directory is renamed or replaced.
fn proc_fd_path(directory: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", directory.as_raw_fd())
}

// The suffix `_as_root` marks a test that must run as root.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::mounts::force_unmount::in_private_namespace;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    const ROOT_UID: u32 = 0;
    const JOB_UID: u32 = 60_001;
    const OTHER_UID: u32 = 60_002;
    /// The values of `is_required`.
    const REQUIRED: bool = true;
    const OPTIONAL: bool = false;

    /// Runs a test in a mount namespace with an empty `/mnt`.
    fn with_empty_mnt(test: fn()) {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let result = in_private_namespace(move || {
            umask(Mode::from_bits_truncate(0o022));
            mount(Some("tmpfs"), "/mnt", Some("tmpfs"), MsFlags::empty(), Some("mode=0755"))?;
            test();
            Ok(())
        });
        result.unwrap();
    }

    fn create_directory(path: &str, owner: u32, mode: u32) {
        fs::create_dir(path).unwrap();
        chown(path, Some(owner), Some(owner)).unwrap();
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    /// Bind-mounts directories of the node, given as (source, target), for the user [`JOB_UID`].
    /// Returns the reason of a failure, which must be the job's fault.
    fn bind_directories(mounts: &[(&str, &str)], is_required: bool) -> Result<(), String> {
        let to_bind = |(source, target): &(&str, &str)| BindMount {
            source: BindSource::Local(source.to_string()),
            subdirectory: None,
            target: target.to_string(),
            is_read_only: false,
            is_required,
        };
        let bind_mounts = mounts.iter().map(to_bind).collect();
        let scratch_dir = "/mnt".into();
        let result =
            BindList { owner: (JOB_UID, JOB_UID), groups: Vec::new(), scratch_dir, bind_mounts }
                .mount_all();
        result.map_err(|failure| {
            assert!(failure.is_job_fault, "{}", failure.reason);
            failure.reason
        })
    }

    #[yard_test::needs("root")]
    #[test]
    fn mount_points_are_not_created_or_probed_in_other_users_directories_tested_as_root() {
        with_empty_mnt(|| {
            create_directory("/mnt/source", ROOT_UID, 0o755);
            create_directory("/mnt/private", OTHER_UID, 0o700);
            create_directory("/mnt/private/there", OTHER_UID, 0o755);
            create_directory("/mnt/open", OTHER_UID, 0o755);
            create_directory("/mnt/shared", ROOT_UID, 0o1777);
            let mount_at = |target: &str| bind_directories(&[("/mnt/source", target)], REQUIRED);
            for private_target in ["/mnt/private/new", "/mnt/private/there"] {
                assert!(
                    mount_at(private_target)
                        .unwrap_err()
                        .contains("not accessible to the job's user")
                );
            }
            assert!(mount_at("/mnt/open/new").unwrap_err().contains("cannot create new"));
            let nested_mounts = [("/mnt/source", "/mnt/outer"), ("/mnt/source", "/mnt/outer/new")];
            assert!(
                bind_directories(&nested_mounts, REQUIRED)
                    .unwrap_err()
                    .contains("cannot create new")
            );
            for parent in ["private", "open", "source"] {
                assert!(!Path::new("/mnt").join(parent).join("new").exists(), "{parent}");
            }
            // A missing parent is created as the job's user if that user may write there. Below
            // `/mnt`, in directories that only root can write to, it is created as root.
            for (parent, owner) in [("/mnt/shared/new", JOB_UID), ("/mnt/sets/new", ROOT_UID)] {
                mount_at(&format!("{parent}/deep")).unwrap();
                assert_eq!(fs::metadata(parent).unwrap().uid(), owner, "{parent}");
            }
        });
    }

    #[yard_test::needs("root")]
    #[test]
    fn only_a_required_volume_must_be_accessible_to_the_jobs_user_tested_as_root() {
        with_empty_mnt(|| {
            create_directory("/mnt/closed", OTHER_UID, 0o700);
            create_directory("/mnt/homes", OTHER_UID, 0o711);
            let error = bind_directories(&[("/mnt/closed", "/mnt/a")], REQUIRED).unwrap_err();
            assert!(error.contains("/mnt/a: the volume is not accessible"), "{error}");
            bind_directories(&[("/mnt/closed", "/mnt/of-pool")], OPTIONAL).unwrap();
            bind_directories(&[("/mnt/homes", "/mnt/b")], REQUIRED).unwrap();
        });
    }
}
