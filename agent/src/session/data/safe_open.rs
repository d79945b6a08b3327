//! Opens files below a directory of an attempt or a volume, without following links out of it.
//!
//! **Invariant:** the agent may be root while the job controls an attempt's directory. So the
//! kernel resolves every path beneath that open directory, without following symlinks, magic links
//! or mounts. Only regular files are read. In a directory where the job can create hard links, the
//! agent opens a file with the identity of the directory's owner, and the file must belong to that
//! user. For volumes, see `SafeRoot::open_volume`.

use super::DataError;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::unistd::geteuid;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use yard_agent_base::tree;
use yard_agent_sys::FsIdentityGuard;
use yard_common::limits::FILE_PATH_BYTES_MAX;

/// Who creates the entries of a directory: the agent or the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EntryCreator {
    /// Only the agent. The job's user may own the entries, but cannot replace them.
    Agent,
    /// The job, which may create a hard link to a file that it cannot read.
    Job,
}

/// An open directory, beneath which paths are resolved.
#[derive(Debug)]
pub(super) struct SafeRoot {
    directory: File,
    /// The uid and gid with which files are opened. If set, files must belong to this uid.
    owner: Option<(u32, u32)>,
    /// The restrictions on path resolution.
    resolve_flags: ResolveFlag,
}

/// Resolution flags that keep a path beneath the root directory.
const STAY_BENEATH: ResolveFlag =
    ResolveFlag::RESOLVE_BENEATH.union(ResolveFlag::RESOLVE_NO_MAGICLINKS);
/// Like `STAY_BENEATH`, and also forbids symlinks and mount points.
const NO_SYMLINKS_OR_MOUNTS: ResolveFlag =
    STAY_BENEATH.union(ResolveFlag::RESOLVE_NO_SYMLINKS).union(ResolveFlag::RESOLVE_NO_XDEV);

impl SafeRoot {
    /// Opens a directory whose parents only the agent can change.
    pub(super) fn open(path: &Path, creator: EntryCreator) -> Result<SafeRoot, DataError> {
        let open_result = tree::WalkRoot::open(path).and_then(|root| root.entry().open_directory());
        let directory = File::from(open_result.map_err(|errno| match errno {
            rustix::io::Errno::NOENT => {
                DataError::not_found("the attempt has no such directory on this node")
            }
            // Usually the job has mounted something there. Opening it could hang on the mounted
            // file system.
            rustix::io::Errno::XDEV => DataError::not_allowed("the directory is hidden by a mount"),
            errno => DataError::io(format!("cannot open the directory: {errno}")),
        })?);
        let metadata = directory.metadata().map_err(|error| DataError::io(error.to_string()))?;
        // A running job owns the parent of its outputs. It must not borrow another user's identity
        // by moving that user's directory there.
        let parent_uid = path.parent().and_then(|parent| parent.metadata().ok()).map(|it| it.uid());
        if parent_uid.is_some_and(|uid| uid != metadata.uid() && uid != geteuid().as_raw()) {
            return Err(DataError::not_allowed("the directory belongs to another user"));
        }
        let owner = (creator == EntryCreator::Job).then(|| (metadata.uid(), metadata.gid()));
        Ok(SafeRoot { directory, owner, resolve_flags: NO_SYMLINKS_OR_MOUNTS })
    }

    /// Opens a volume. Symlinks that stay inside it are followed. The process must already run as
    /// the user who accesses the volume.
    pub(super) fn open_volume(path: &Path) -> Result<SafeRoot, DataError> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let open_result = nix::fcntl::open(path, flags, nix::sys::stat::Mode::empty());
        let directory = open_result.map_err(|errno| match errno {
            Errno::ENOENT | Errno::ENOTDIR => DataError::not_found(
                "this node has no such directory; choose another node with --node",
            ),
            Errno::EACCES => DataError::not_allowed(
                "cannot open the volume: permission denied for your account on the node",
            ),
            errno => DataError::io(format!("cannot open the volume: {}", errno.desc())),
        })?;
        Ok(SafeRoot { directory: File::from(directory), owner: None, resolve_flags: STAY_BENEATH })
    }

    /// Opens a directory beneath the root.
    pub(super) fn open_directory(&self, path: &str) -> Result<File, DataError> {
        self.open_beneath(path, OFlag::O_RDONLY | OFlag::O_DIRECTORY)
    }

    /// Opens a regular file beneath the root.
    pub(super) fn open_file(&self, path: &str) -> Result<File, DataError> {
        // `O_NONBLOCK` keeps the open of a FIFO from hanging.
        let file =
            self.open_beneath(path, OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY)?;
        let metadata = file.metadata().map_err(|error| DataError::io(error.to_string()))?;
        if !metadata.is_file() {
            let name = if path.is_empty() { "an output is a directory, and so" } else { path };
            return Err(DataError::not_allowed(format!("{name} is not a regular file")));
        }
        if self.owner.is_some_and(|(uid, _)| uid != metadata.uid()) {
            return Err(DataError::not_allowed(format!("{path} belongs to another user")));
        }
        Ok(file)
    }

    fn open_beneath(&self, path: &str, flags: OFlag) -> Result<File, DataError> {
        let path = validate_relative_path(path)?;
        let how = OpenHow::new().flags(flags | OFlag::O_CLOEXEC).resolve(self.resolve_flags);
        let display_path = path.display();
        let _identity_guard = self.owner.and_then(FsIdentityGuard::switch_to);
        match openat2(&self.directory, &path, how) {
            Ok(fd) => Ok(File::from(fd)),
            Err(Errno::ENOENT | Errno::ENOTDIR) => {
                Err(DataError::not_found(format!("{display_path} does not exist")))
            }
            Err(Errno::ELOOP | Errno::EXDEV) => Err(DataError::not_allowed(format!(
                "{display_path} goes through a symlink or leaves its directory"
            ))),
            Err(Errno::ENOSYS) => Err(DataError::not_allowed(
                "this kernel cannot open files safely; Linux 5.6 or later is required",
            )),
            Err(Errno::EACCES | Errno::EPERM) => {
                let is_attempt_directory = self.resolve_flags == NO_SYMLINKS_OR_MOUNTS;
                let account = if is_attempt_directory { "the job's user" } else { "your account" };
                Err(DataError::not_allowed(format!("{account} may not read {display_path}")))
            }
            Err(errno) => Err(DataError::io(format!("cannot open {display_path}: {errno}"))),
        }
    }
}

/// The `/proc/self/fd` path of an open directory, for listing it without resolving it again.
pub(super) fn proc_fd_path(directory: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()))
}

/// Validates a relative path. An empty path means the root itself.
fn validate_relative_path(path: &str) -> Result<PathBuf, DataError> {
    if path.len() > FILE_PATH_BYTES_MAX {
        return Err(DataError::limit_exceeded(format!(
            "the path is longer than {FILE_PATH_BYTES_MAX} bytes"
        )));
    }
    if path.contains('\0') {
        return Err(DataError::not_allowed("the path contains a NUL byte"));
    }
    let path = Path::new(path);
    let stays_inside = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    if !path.components().all(stays_inside) {
        return Err(DataError::not_allowed("the path escapes its directory"));
    }
    Ok(if path.as_os_str().is_empty() { PathBuf::from(".") } else { path.to_path_buf() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::os::unix::fs::symlink;
    use yard_proto::internal::DataErrorKind;

    fn create_job_root() -> (tempfile::TempDir, SafeRoot) {
        create_root(EntryCreator::Job)
    }

    fn create_root(creator: EntryCreator) -> (tempfile::TempDir, SafeRoot) {
        let directory = tempfile::tempdir().unwrap();
        let root_path = directory.path().join("root");
        std::fs::create_dir_all(root_path.join("sub")).unwrap();
        std::fs::write(root_path.join("sub/a"), "inside").unwrap();
        std::fs::write(directory.path().join("secret"), "outside").unwrap();
        symlink("../secret", root_path.join("link")).unwrap();
        symlink("sub", root_path.join("dir")).unwrap();
        nix::unistd::mkfifo(&root_path.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let root = SafeRoot::open(&root_path, creator).unwrap();
        (directory, root)
    }

    #[test]
    fn files_beneath_the_root_are_readable() {
        let (_directory, root) = create_job_root();
        for path in ["sub/a", "./sub/a", "sub//a"] {
            let mut text = String::new();
            root.open_file(path).unwrap().read_to_string(&mut text).unwrap();
            assert_eq!(text, "inside", "{path}");
        }
        root.open_directory("").unwrap();
        root.open_directory("sub").unwrap();
    }

    #[test]
    fn another_users_file_is_readable_only_in_an_agent_directory() {
        for (creator, is_readable) in [(EntryCreator::Agent, true), (EntryCreator::Job, false)] {
            let (_directory, mut root) = create_root(creator);
            // Pretend that another user owns the directory, since changing the file's owner would
            // need root.
            root.owner = root.owner.map(|(uid, gid)| (uid + 1, gid));
            assert_eq!(root.open_file("sub/a").is_ok(), is_readable, "{creator:?}");
        }
    }

    #[yard_test::needs("root")]
    #[test]
    fn files_are_opened_with_the_job_users_permissions_when_tested_as_root() {
        assert!(geteuid().is_root(), "this test needs root: run it with sudo");
        let nobody_id = 65_534;
        let (_directory, root) = create_job_root();
        let path = proc_fd_path(&root.directory);
        for name in ["sub/a", "sub", ""] {
            std::os::unix::fs::chown(path.join(name), Some(nobody_id), Some(nobody_id)).unwrap();
        }
        std::fs::write(path.join("sub/private"), "only root may read this").unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(path.join("sub/private"), mode).unwrap();
        let root = SafeRoot { owner: Some((nobody_id, nobody_id)), ..root };
        root.open_file("sub/a").unwrap();
        let error = root.open_file("sub/private").unwrap_err();
        assert_eq!(error.message, "the job's user may not read sub/private");
        // The thread is root again afterwards.
        assert!(path.join("sub/private").metadata().is_ok() && geteuid().is_root());
        std::fs::read(path.join("sub/private")).unwrap();
    }

    /// Some kernels forbid hard links to other users' files. The test creates the links as root, to
    /// imitate a user on a kernel that allows them.
    #[yard_test::needs("root")]
    #[test]
    fn a_hard_link_to_another_users_file_is_rejected_when_tested_as_root() {
        assert!(geteuid().is_root(), "this test needs root: run it with sudo");
        let nobody_id = 65_534;
        let (directory, root) = create_job_root();
        let path = proc_fd_path(&root.directory);
        for name in ["sub", ""] {
            std::os::unix::fs::chown(path.join(name), Some(nobody_id), Some(nobody_id)).unwrap();
        }
        let root = SafeRoot { owner: Some((nobody_id, nobody_id)), ..root };
        // Whether the file is private or world-readable, it is rejected, since the job's user does
        // not own it.
        for (mode, expected_message) in [
            (0o600, "the job's user may not read sub/hard"),
            (0o644, "sub/hard belongs to another user"),
        ] {
            let mode = std::os::unix::fs::PermissionsExt::from_mode(mode);
            std::fs::set_permissions(directory.path().join("secret"), mode).unwrap();
            std::fs::hard_link(directory.path().join("secret"), path.join("sub/hard")).unwrap();
            assert_eq!(root.open_file("sub/hard").unwrap_err().message, expected_message);
            std::fs::remove_file(path.join("sub/hard")).unwrap();
        }
        // A hard link to the job's own file is allowed.
        std::os::unix::fs::chown(path.join("sub/a"), Some(nobody_id), Some(nobody_id)).unwrap();
        std::fs::hard_link(path.join("sub/a"), path.join("sub/second")).unwrap();
        root.open_file("sub/second").unwrap();
    }

    #[yard_test::needs("root")]
    #[test]
    fn a_foreign_directory_among_a_jobs_own_entries_is_rejected_when_tested_as_root() {
        let (directory, _) = create_job_root();
        let path = directory.path().join("root");
        std::os::unix::fs::chown(&directory, Some(65_534), None).unwrap();
        assert!(SafeRoot::open(&path, EntryCreator::Job).is_err());
        std::os::unix::fs::chown(&path, Some(65_534), None).unwrap();
        SafeRoot::open(&path, EntryCreator::Job).unwrap();
    }

    #[test]
    fn no_path_escapes_the_root() {
        let (directory, root) = create_job_root();
        let absolute_path = directory.path().join("secret").display().to_string();
        let long_path = "x/".repeat(FILE_PATH_BYTES_MAX);
        for (path, expected_kind) in [
            ("../secret", DataErrorKind::NotAllowed),
            ("sub/../../secret", DataErrorKind::NotAllowed),
            ("link", DataErrorKind::NotAllowed),
            ("dir/a", DataErrorKind::NotAllowed),
            (&absolute_path, DataErrorKind::NotAllowed),
            ("/proc/self/environ", DataErrorKind::NotAllowed),
            ("pipe", DataErrorKind::NotAllowed),
            ("sub", DataErrorKind::NotAllowed),
            ("a\0b", DataErrorKind::NotAllowed),
            (&long_path, DataErrorKind::Limit),
            ("missing", DataErrorKind::NotFound),
            ("sub/a/b", DataErrorKind::NotFound),
        ] {
            assert_eq!(root.open_file(path).unwrap_err().kind, expected_kind, "{path}");
        }
        assert_eq!(root.open_directory("dir").unwrap_err().kind, DataErrorKind::NotAllowed);
        // A root directory that is a symlink is rejected.
        symlink(directory.path(), directory.path().join("symlinked-root")).unwrap();
        assert!(
            SafeRoot::open(&directory.path().join("symlinked-root"), EntryCreator::Job).is_err()
        );
    }
}
