//! The paths of the node that a job sees in its image, and the directory in which its ranks start.
//!
//! A path that cannot be opened is the job's fault only if it would fail on every node. Otherwise
//! one node with a broken share would fail each job that is placed on it, without a retry.

use super::tree::{Bind, Tree};
use super::{Failure, ImageWorkdir, RootRequest, SetupError, accounts};
use rustix::io::Errno;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use yard_agent_sys::FsIdentityGuard;

/// Directories that belong to the image with everything below them, although the node has them too.
const SYSTEM: [&str; 9] =
    ["/bin", "/etc", "/lib", "/lib32", "/lib64", "/proc", "/sbin", "/sys", "/usr"];
/// Directories that belong to the image, but below which paths of the node may be mounted.
const SHARED: [&str; 8] = ["/", "/dev", "/dev/shm", "/opt", "/run", "/tmp", "/var", "/var/tmp"];

/// The node's paths, opened as the job's user.
pub(super) struct HostPaths {
    pub(super) binds: Vec<Bind>,
    pub(super) workdir: Workdir,
}

/// The job's working directory on the node.
pub(super) enum Workdir {
    /// The directory is among the binds.
    Mounted,
    /// The directory is not mounted, because it would hide a part of the image or expose the home
    /// directory.
    Skipped,
    /// The node lacks it, or has it in a private directory of another account.
    Absent(io::Error),
    /// The node cannot open it for any other reason.
    Broken(io::Error),
}

impl HostPaths {
    /// Opens the paths in the mount namespace of the calling thread.
    pub(super) fn open(order: &RootRequest) -> Result<HostPaths, SetupError> {
        let mut binds = Vec::new();
        for path in order.host_paths.iter().map(Path::new) {
            if is_shared(path) {
                return Err(SetupError::Other(Failure::of_job(format!(
                    "the host path {} would hide the same directory in the image; mount a \
                     subdirectory instead",
                    path.display()
                ))));
            }
            let opened = Bind::as_user(path, order.user.ids);
            binds.extend(opened.map_err(|error| unusable_path(order, path, &error))?);
        }
        let path = Path::new(&order.workdir);
        // A home is mounted only on request, or as the directory in which ranks start.
        let starts_elsewhere = matches!(order.default_workdir, Some(ImageWorkdir(Some(_))));
        let is_skipped = belongs_to_image(path)
            || starts_elsewhere && Path::new(&order.user.home).starts_with(path);
        let workdir = match (!is_skipped).then(|| Bind::as_user(path, order.user.ids)) {
            None => Workdir::Skipped,
            Some(Err(error)) => Workdir::from_open_error(path, order.user.ids, error),
            Some(Ok(workdir_binds)) => {
                binds.extend(workdir_binds);
                Workdir::Mounted
            }
        };
        binds.retain(|bind| !is_shared(&bind.target));
        binds.sort_by(|first, second| first.target.cmp(&second.target));
        // A directory includes everything below it.
        binds.dedup_by(|below, above| below.target.starts_with(&above.target));
        Ok(HostPaths { binds, workdir })
    }
}

impl Workdir {
    /// Classifies the error that `user` got when opening the working directory. A job may be
    /// submitted from a directory that no node has, or name one of its image, such as one in root's
    /// home.
    fn from_open_error(path: &Path, user: (u32, u32), error: io::Error) -> Workdir {
        match Errno::from_io_error(&error) {
            Some(Errno::NOENT) => Workdir::Absent(error),
            Some(Errno::ACCESS) if is_private(path, user) => Workdir::Absent(error),
            _ => Workdir::Broken(error),
        }
    }

    /// The directory in which ranks start. Call it before the job's home is created in the image:
    /// an empty home must not replace one that the node lacks.
    pub(super) fn choose(
        &self,
        tree: &Tree,
        order: &RootRequest,
        binds: &[Bind],
        notes: &mut Vec<String>,
    ) -> Result<String, SetupError> {
        let workdir = &order.workdir;
        let is_mount_point = |bind: &Bind| bind.target.starts_with(workdir);
        match (&order.default_workdir, self) {
            (Some(ImageWorkdir(Some(image_workdir))), _) => {
                tree.make_directory(Path::new(image_workdir))?;
                match self {
                    Workdir::Mounted if !order.host_paths.contains(workdir) => notes.push(format!(
                        "image: ranks start in {image_workdir}, the image's WORKDIR; to start in \
                         {workdir}, pass `--workdir .`"
                    )),
                    Workdir::Broken(error) => notes.push(format!(
                        "image: the host path {workdir} is not mounted in the container: {error}"
                    )),
                    Workdir::Mounted | Workdir::Skipped | Workdir::Absent(_) => {}
                }
                Ok(image_workdir.clone())
            }
            (_, Workdir::Mounted) => {
                let home = accounts::home(order);
                if Path::new(home).starts_with(workdir)
                    && order.host_paths.iter().all(|shown_path| shown_path != home)
                {
                    let note = "image: ranks start in your home directory, so it is mounted: \
                                packages in ~/.local override those in the image";
                    notes.push(note.into());
                }
                Ok(workdir.clone())
            }
            (_, Workdir::Broken(error)) => {
                Err(Failure::of_node(cannot_mount(Path::new(workdir), error)).into())
            }
            (Some(ImageWorkdir(None)), _) => {
                if workdir != "/" {
                    notes.push(format!(
                        "image: ranks start in /, because the host path {workdir} is not mounted \
                         in the container; to require that directory, pass `--workdir .`"
                    ));
                }
                Ok("/".into())
            }
            (None, _) if tree.has(workdir) || binds.iter().any(is_mount_point) => {
                Ok(workdir.clone())
            }
            (None, _) if order.as_root && workdir == accounts::home(order) => Ok(workdir.clone()),
            (None, Workdir::Absent(error)) if !is_missing(error) => Err(SetupError::Workdir(
                format!("cannot enter the working directory {workdir}: {error}"),
            )),
            (None, Workdir::Absent(_)) => Err(SetupError::Workdir(format!(
                "the working directory {workdir} does not exist on the node or in the image; set \
                 workdir"
            ))),
            // The node's directory would not be used, so no other node can help.
            (None, Workdir::Skipped) => Err(SetupError::Other(Failure::of_job(format!(
                "the working directory {workdir} does not exist in the image, and system \
                 directories of the node are not mounted; set workdir"
            )))),
        }
    }
}

/// Assigns the blame for a path that cannot be opened.
fn unusable_path(order: &RootRequest, path: &Path, error: &io::Error) -> SetupError {
    let why = cannot_mount(path, error);
    // The job does not choose its home: if that is missing, the account is not set up on this node.
    let lacks_home = is_missing(error) && path == Path::new(&order.user.home);
    if is_missing(error) && Path::new(&order.workdir).starts_with(path) {
        // The coordinator checks whether other nodes have the working directory.
        SetupError::Workdir(why)
    } else if lacks_home || is_node_fault(error) {
        Failure::of_node(why).into()
    } else {
        Failure::of_job(why).into()
    }
}

fn cannot_mount(path: &Path, error: &io::Error) -> String {
    format!("the host path {} cannot be mounted in the container: {error}", path.display())
}

/// Whether a private directory of another account keeps the user from a path. Access is also denied
/// by a file server that rejects the node, and by an unmounted mount point with mode 0.
fn is_private(path: &Path, user: (u32, u32)) -> bool {
    let fs_identity = FsIdentityGuard::switch_to(user);
    // In the user namespace of a non-root agent, owners are not those of the node.
    let is_own = |uid: u32| fs_identity.is_some() && uid == user.0;
    let last_reached = path.ancestors().find_map(|directory| directory.metadata().ok());
    last_reached.is_some_and(|metadata| !is_own(metadata.uid()) && metadata.mode() & 0o101 == 0o100)
}

fn is_missing(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR))
}

/// Whether an error comes from the file system and not from the path, as `ESTALE` and `EIO` do.
fn is_node_fault(error: &io::Error) -> bool {
    let path_errors = [Errno::ACCESS, Errno::PERM, Errno::LOOP, Errno::NAMETOOLONG];
    !is_missing(error)
        && !Errno::from_io_error(error).is_some_and(|errno| path_errors.contains(&errno))
}

fn belongs_to_image(path: &Path) -> bool {
    SYSTEM.iter().any(|system| path.starts_with(system)) || is_shared(path)
}

fn is_shared(path: &Path) -> bool {
    SHARED.iter().chain(&SYSTEM).any(|shared| path == Path::new(shared))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Blame;
    use crate::root::User;
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn a_workdir_is_broken_unless_it_is_missing_or_private_as_root() {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: run it with sudo");
        let directory = tempfile::tempdir_in("/tmp").unwrap();
        let path_of = |name: &str| directory.path().join(name);
        for (name, mode) in [("", 0o755), ("private", 0o700), ("unmounted", 0)] {
            fs::create_dir_all(path_of(name)).unwrap();
            fs::set_permissions(path_of(name), Permissions::from_mode(mode)).unwrap();
        }
        symlink("loop", path_of("loop")).unwrap();
        fs::write(path_of("file"), "").unwrap();
        let is_broken = |name: &str| {
            let path = path_of(name).join("project");
            let user = (60_001, 60_001);
            let error = Bind::as_user(&path, user).err().unwrap();
            matches!(Workdir::from_open_error(&path, user, error), Workdir::Broken(_))
        };
        assert_eq!(["missing", "private"].map(is_broken), [false; 2]);
        assert_eq!(["unmounted", "loop", "file"].map(is_broken), [true; 3]);
    }

    #[test]
    fn a_path_is_the_fault_of_the_job_only_if_no_node_could_open_it() {
        let user = User { home: "/home/ann".into(), ..User::default() };
        let blame = |workdir: &str, path: &str, errno: Errno| {
            let order = RootRequest {
                user: user.clone(),
                workdir: workdir.into(),
                ..RootRequest::default()
            };
            match unusable_path(&order, Path::new(path), &errno.into()) {
                SetupError::Workdir(_) => None,
                SetupError::Other(failure) => Some(failure.blame),
            }
        };
        assert_eq!(blame("/home/ann/exp", "/home/ann", Errno::NOENT), None);
        assert_eq!(blame("/share", "/home/ann", Errno::NOENT), Some(Blame::Node));
        assert_eq!(blame("/share", "/data/set", Errno::NOENT), Some(Blame::Job));
        assert_eq!(blame("/share", "/data/set", Errno::ACCESS), Some(Blame::Job));
        for errno in [Errno::STALE, Errno::IO, Errno::NOTCONN, Errno::TIMEDOUT] {
            assert_eq!(blame("/share", "/share", errno), Some(Blame::Node), "{errno}");
            assert_eq!(blame("/share", "/data/set", errno), Some(Blame::Node), "{errno}");
        }
    }
}
