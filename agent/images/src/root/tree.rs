//! The mounts of a container: an overlay of the image's layers, the standard Linux file systems,
//! and bind mounts from the node. *The user* is the job's user.

use super::{ImageFailure, MappedPath, RootFsRequest, TMP_DIRECTORIES, to_node_error};
use crate::unpack::open_in_root;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::unistd::{fchdir, pivot_root};
use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Uid, chmod, chmodat, chownat, fstat,
    makedev, mkdirat, mknodat, open, openat, openat2, readlinkat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use yard_agent_sys as sys;
use yard_agent_sys::FsIdentityGuard;

const PATH_FLAGS: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
const DIRECTORY_FLAGS: OFlags = PATH_FLAGS.union(OFlags::DIRECTORY);
/// The standard devices that programs rely on.
const STANDARD_DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];
/// The symlinks in `/dev`, and their targets.
const DEV_SYMLINKS: [(&str, &str); 4] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
];
/// The parts of `/proc` that uid 0 could change even without Linux capabilities.
const KERNEL_SETTINGS_PATHS: [&str; 5] =
    ["/proc/sys", "/proc/sysrq-trigger", "/proc/irq", "/proc/bus", "/proc/fs"];
const PTS_DIRECTORY: &str = "/dev/pts";
const RDMA_DIRECTORY: &str = "/dev/infiniband";
/// How many dangling symlinks are followed when a directory is created.
const DANGLING_SYMLINKS_MAX: u32 = 8;
/// How many bytes are read from a text file of the image.
pub(super) const TEXT_BYTES_MAX: u64 = 1 << 20;
/// How many names are read from a directory of the image.
const DIRECTORY_ENTRIES_MAX: usize = 4_096;
/// The major and minor device numbers of `/dev/ptmx`.
const PTMX_MAJOR: u32 = 5;
const PTMX_MINOR: u32 = 2;
/// The mode bits that let the group and others enter a directory.
const GROUP_AND_OTHER_EXECUTE: u32 = 0o011;

/// The directory tree of a mounted image.
pub(super) struct ImageTree {
    mount_point: PathBuf,
    root_fd: OwnedFd,
    /// The uid and gid of the job's user, who gets the files that are created in the image. `None`
    /// if this process is rootless: then no owner is changed.
    user_ids: Option<(u32, u32)>,
}

/// A detached bind mount of a node's path, and its target in the container.
pub(super) struct Bind {
    mount: OwnedFd,
    pub(super) target: PathBuf,
}

impl Bind {
    /// Creates a bind of a trusted path of the node, to be attached at `target`.
    pub(super) fn of_trusted_path(
        source: &Path,
        target: &Path,
        is_read_only: bool,
    ) -> io::Result<Bind> {
        let mount = clone_mount(&open(source, PATH_FLAGS, Mode::empty())?)?;
        if is_read_only {
            sys::make_read_only(mount.as_fd())?;
        }
        Ok(Bind { mount, target: target.into() })
    }

    /// Creates a bind of a path that a job names. The path is opened as the job's user. If it
    /// contains symlinks, a second bind is created for the resolved path.
    pub(super) fn of_job_path(path: &Path, user_ids: (u32, u32)) -> io::Result<Vec<Bind>> {
        let fs_identity = FsIdentityGuard::switch_to(user_ids);
        // Refuse the magic links in `/proc`, through which root could reach other users'
        // directories.
        let open = |flags| openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS);
        // Try `O_DIRECTORY` first, since only that flag triggers the automounter.
        let source = open(DIRECTORY_FLAGS).or_else(|_| open(PATH_FLAGS))?;
        drop(fs_identity);
        let resolved_path = fs::read_link(proc_fd_path(&source))?;
        let second_target = (resolved_path != path).then_some(resolved_path);
        let targets = std::iter::once(path.into()).chain(second_target);
        targets.map(|target| Ok(Bind { mount: clone_mount(&source)?, target })).collect()
    }

    /// Creates a bind of a path that a job maps into its container. The source is opened as the
    /// job's user.
    pub(super) fn of_mapped_job_path(path: &MappedPath, user_ids: (u32, u32)) -> io::Result<Bind> {
        let bind = Bind::of_job_path(Path::new(&path.source), user_ids)?.swap_remove(0);
        if path.is_read_only {
            sys::make_read_only(bind.mount.as_fd())?;
        }
        Ok(Bind { target: PathBuf::from(&path.target), ..bind })
    }
}

/// Creates a detached, recursive copy of the mounts at `source`.
fn clone_mount(source: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(open_tree(source, "", flags | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE)?)
}

/// A path that refers to an open file, even if the file is renamed or replaced.
fn proc_fd_path(file: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

/// Attaches each bind to its open mount point.
pub(super) fn attach_binds(binds: Vec<(Bind, OwnedFd)>) -> Result<(), ImageFailure> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    binds.iter().try_for_each(|(Bind { mount, target }, mount_point)| {
        move_mount(mount, "", mount_point, "", flags).map_err(path_setup_failure(target))
    })
}

/// Returns a function that converts an error in creating or adjusting `path` into a failure. A
/// conflicting file in the image is the job's fault.
fn path_setup_failure(path: &Path) -> impl Fn(Errno) -> ImageFailure {
    move |errno| match errno {
        Errno::NOTDIR | Errno::ISDIR | Errno::LOOP | Errno::EXIST | Errno::INVAL => {
            ImageFailure::job_error(format!(
                "cannot create {} in the container: a conflicting file exists in the image",
                path.display()
            ))
        }
        errno => to_node_error(&format!("create {} in the container", path.display()))(errno),
    }
}

/// Opens the layers, the highest first. If the user namespace `idmap_namespace` is given, they are
/// opened through a mount with its ID mapping.
fn open_layers(
    request: &RootFsRequest,
    idmap_namespace: Option<&OwnedFd>,
) -> Result<Vec<OwnedFd>, ImageFailure> {
    let mut store = open(&request.store_directory, DIRECTORY_FLAGS, Mode::empty())
        .map_err(to_node_error("open the image layers"))?;
    if let Some(idmap_namespace) = idmap_namespace {
        let to_failure =
            to_node_error("create an ID-mapped mount of the image (requires Linux 5.19)");
        store = clone_mount(&store).map_err(&to_failure)?;
        sys::make_id_mapped(store.as_fd(), idmap_namespace.as_fd()).map_err(&to_failure)?;
        // overlayfs accepts only mounts that are attached.
        let mount_point = Path::new(&request.writable_layer_directory).join("layers");
        let move_result =
            move_mount(&store, "", CWD, mount_point, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
        move_result.map_err(|errno| to_failure(errno.into()))?;
    }
    let open_layer =
        |layer: &String| openat(&store, layer, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty());
    let layers: Result<Vec<OwnedFd>, Errno> = request.layers.iter().rev().map(open_layer).collect();
    layers.map_err(to_node_error("open the image layers"))
}

impl ImageTree {
    /// For tests: treats a plain directory as a mounted image.
    #[cfg(test)]
    pub(super) fn of_directory(path: &Path) -> ImageTree {
        ImageTree {
            mount_point: path.into(),
            root_fd: open(path, DIRECTORY_FLAGS, Mode::empty()).unwrap(),
            user_ids: None,
        }
    }

    /// Mounts the layers, with an empty writable layer on top.
    ///
    /// `idmap_namespace` is the user namespace that maps the owners of the layers' files.
    /// `is_rootless` is whether this process is in a user namespace with a single user.
    pub(super) fn mount(
        request: &RootFsRequest,
        idmap_namespace: Option<&OwnedFd>,
        is_rootless: bool,
    ) -> Result<ImageTree, ImageFailure> {
        // The writable layer itself is the subdirectory `upper`.
        let overlay_directory = Path::new(&request.writable_layer_directory);
        // After a failed mount, overlayfs leaves a marker in its directory `work` that would make
        // the next mount fail.
        let _ = fs::remove_dir_all(overlay_directory.join("work"));
        let mut builder = DirBuilder::new();
        let create_result =
            builder.recursive(true).mode(0o700).create(overlay_directory).and_then(|()| {
                ["upper", "work", "root", "layers"]
                    .iter()
                    .try_for_each(|name| fs::create_dir_all(overlay_directory.join(name)))
            });
        create_result.map_err(to_node_error("create the writable layer"))?;
        let user_ids = Some(request.user.uid_and_gid).filter(|_| !is_rootless);
        if request.runs_as_root || request.is_squashfs {
            let (uid, gid) = user_ids.unzip();
            std::os::unix::fs::chown(overlay_directory.join("upper"), uid, gid)
                .map_err(to_node_error("change the owner of the writable layer"))?;
        }
        let layers = open_layers(request, idmap_namespace)?;
        let open_subdirectory =
            |name: &str| open(overlay_directory.join(name), DIRECTORY_FLAGS, Mode::empty());
        let upper_and_work =
            open_subdirectory("upper").and_then(|upper| Ok([upper, open_subdirectory("work")?]));
        let upper_and_work = upper_and_work.map_err(to_node_error("open the writable layer"))?;
        // Mount options are limited to one page and have no quoting, so directories are named by
        // their descriptor numbers.
        std::env::set_current_dir("/proc/self/fd").map_err(to_node_error("enter /proc"))?;
        let lower: Vec<String> = layers.iter().map(|layer| layer.as_raw_fd().to_string()).collect();
        let lower = lower.join(":");
        let [upper, work] = upper_and_work.each_ref().map(AsRawFd::as_raw_fd);
        // Without `volatile`, unmounting after each attempt would flush the node's whole disk.
        let mut options = format!("lowerdir={lower},upperdir={upper},workdir={work},volatile");
        options.push_str(if is_rootless { ",userxattr" } else { ",index=off" });
        let mount_point = overlay_directory.join("root");
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        mount(Some("overlay"), &mount_point, Some("overlay"), flags, Some(&*options)).map_err(
            to_node_error(
                "mount an overlay (the agent's directory must be on ext4, XFS, Btrfs or tmpfs)",
            ),
        )?;
        Ok(ImageTree {
            root_fd: open_subdirectory("root").map_err(to_node_error("open the overlay"))?,
            mount_point,
            user_ids,
        })
    }

    /// The mount point of the image, until it becomes the root.
    pub(super) fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Whether a path exists in the image.
    pub(super) fn exists(&self, path: &str) -> bool {
        open_in_root(&self.root_fd, Path::new(path), PATH_FLAGS).is_ok()
    }

    /// Reads a text file of the image; empty if it does not exist.
    pub(super) fn read_text(&self, path: &str) -> String {
        let mut bytes = Vec::new();
        // Do not block if it is a FIFO.
        let file = open_in_root(&self.root_fd, Path::new(path), OFlags::RDONLY | OFlags::NONBLOCK);
        let _ = file.map(|file| File::from(file).take(TEXT_BYTES_MAX).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Opens a regular file of the image for reading.
    pub(super) fn open_file(&self, path: &str) -> Option<File> {
        // Do not block if it is a FIFO.
        let file = open_in_root(&self.root_fd, Path::new(path), OFlags::RDONLY | OFlags::NONBLOCK);
        file.ok()
            .map(File::from)
            .filter(|file| file.metadata().is_ok_and(|metadata| metadata.is_file()))
    }

    /// The names in a directory of the image.
    pub(super) fn list_directory(&self, path: &str) -> Vec<String> {
        let Ok(directory) = open_in_root(&self.root_fd, Path::new(path), DIRECTORY_FLAGS) else {
            return Vec::new();
        };
        let entries = fs::read_dir(proc_fd_path(&directory)).into_iter().flatten().flatten();
        entries
            .take(DIRECTORY_ENTRIES_MAX)
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect()
    }

    /// Writes a file, replacing any file or symlink that the image has at that path.
    pub(super) fn write_file(&self, path: &Path, bytes: &[u8]) -> Result<(), ImageFailure> {
        let parent = self.make_directory(path.parent().unwrap_or(path))?;
        let name = path.file_name().unwrap_or_default();
        let _ = unlinkat(&parent, name, AtFlags::empty());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = openat(&parent, name, flags, Mode::from_raw_mode(0o644))
            .map_err(path_setup_failure(path))?;
        self.chown_to_user(&parent, name).map_err(path_setup_failure(path))?;
        File::from(file).write_all(bytes).map_err(to_node_error("write a file in the container"))
    }

    fn chown_to_user(&self, parent: &OwnedFd, name: &OsStr) -> Result<(), Errno> {
        let Some((uid, gid)) = self.user_ids else { return Ok(()) };
        let uid = Some(Uid::from_raw(uid));
        let gid = Some(Gid::from_raw(gid));
        chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
    }

    /// Opens a directory, and creates its missing components, owned by the user.
    pub(super) fn make_directory(&self, path: &Path) -> Result<OwnedFd, ImageFailure> {
        self.create_directory_all(path, DANGLING_SYMLINKS_MAX).map_err(path_setup_failure(path))
    }

    /// Creates the home directory. If it is directly below `/home`, the user becomes its owner,
    /// even if the image has that directory with another owner.
    pub(super) fn make_home(&self, path: &Path) -> Result<(), ImageFailure> {
        let home = self.make_directory(path)?;
        if path.parent() == Some(Path::new("/home")) {
            self.chown_to_user(&home, OsStr::new(".")).map_err(path_setup_failure(path))?;
        }
        self.allow_traversal(path)
    }

    /// Makes the user the owner of a directory of the image, if it exists and belongs to
    /// `owner_uid`.
    pub(super) fn chown_if_owned_by(
        &self,
        path: &Path,
        owner_uid: u32,
    ) -> Result<(), ImageFailure> {
        let Ok(directory) = open_in_root(&self.root_fd, path, DIRECTORY_FLAGS) else {
            return Ok(());
        };
        if fstat(&directory).map_err(path_setup_failure(path))?.st_uid != owner_uid {
            return Ok(());
        }
        self.chown_to_user(&directory, OsStr::new(".")).map_err(path_setup_failure(path))
    }

    /// Lets the user traverse the ancestors of a path. The image's permissions may forbid that: for
    /// example, the home directory in Ubuntu's image is accessible to only one uid.
    fn allow_traversal(&self, path: &Path) -> Result<(), ImageFailure> {
        let Some((uid, _)) = self.user_ids else { return Ok(()) };
        path.ancestors().skip(1).try_for_each(|ancestor| {
            let directory = open_in_root(&self.root_fd, ancestor, DIRECTORY_FLAGS)
                .map_err(path_setup_failure(ancestor))?;
            let stat = fstat(&directory).map_err(path_setup_failure(ancestor))?;
            if stat.st_uid == uid
                || stat.st_mode & GROUP_AND_OTHER_EXECUTE == GROUP_AND_OTHER_EXECUTE
            {
                return Ok(());
            }
            chmod(
                proc_fd_path(&directory),
                Mode::from_raw_mode(stat.st_mode | GROUP_AND_OTHER_EXECUTE),
            )
            .map_err(path_setup_failure(ancestor))
        })
    }

    /// Creates a directory and its parents. Follows at most `symlinks_max` dangling symlinks, and
    /// creates their targets.
    fn create_directory_all(&self, path: &Path, symlinks_max: u32) -> Result<OwnedFd, Errno> {
        let open_result = open_in_root(&self.root_fd, path, DIRECTORY_FLAGS);
        let (Err(Errno::NOENT), Some(parent)) = (&open_result, path.parent()) else {
            return open_result;
        };
        let parent_fd = self.create_directory_all(parent, symlinks_max)?;
        if let Some(name) = path.file_name() {
            match mkdirat(&parent_fd, name, Mode::from_raw_mode(0o755)) {
                Ok(()) => self.chown_to_user(&parent_fd, name)?,
                // The name exists but could not be opened, so it is a dangling symlink.
                Err(Errno::EXIST) => {
                    let target = readlinkat(&parent_fd, name, Vec::new())?;
                    let target = parent.join(OsStr::from_bytes(target.as_bytes()));
                    let symlinks_left = symlinks_max.checked_sub(1).ok_or(Errno::LOOP)?;
                    self.create_directory_all(&target, symlinks_left)?;
                }
                Err(errno) => return Err(errno),
            }
        }
        open_in_root(&self.root_fd, path, DIRECTORY_FLAGS)
    }

    /// Creates and opens a mount point for each bind.
    pub(super) fn create_mount_points(
        &self,
        binds: Vec<Bind>,
    ) -> Result<Vec<(Bind, OwnedFd)>, ImageFailure> {
        let with_mount_point = |bind: Bind| {
            let path = &*bind.target;
            let stat = fstat(&bind.mount).map_err(to_node_error("stat a mount source"))?;
            let mount_point = if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                self.make_directory(path)?
            } else {
                // Replace a symlink rather than follow it. If the bound file is a library of the
                // node, the symlink's target may be another version of that library.
                self.write_file(path, b"")?;
                open_in_root(&self.root_fd, path, PATH_FLAGS | OFlags::NOFOLLOW)
                    .map_err(path_setup_failure(path))?
            };
            self.allow_traversal(path)?;
            Ok((bind, mount_point))
        };
        binds.into_iter().map(with_mount_point).collect()
    }

    /// Mounts the attempt's private `/dev`, `/dev/shm` and temporary directories. Returns the binds
    /// that the caller still has to attach: those of the node's standard devices, `/proc` and
    /// `/sys`, and where needed its RDMA devices and `/dev/pts`.
    pub(super) fn set_up_system_directories(
        &self,
        request: &RootFsRequest,
    ) -> Result<Vec<Bind>, ImageFailure> {
        let shm_size_option =
            request.shm_bytes.map_or(String::new(), |bytes| format!(",size={bytes}"));
        let with_devices = MsFlags::MS_NOSUID;
        let without_devices = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        for (path, fs_type, flags, options) in [
            ("/dev", "tmpfs", with_devices, "mode=755,size=1m"),
            ("/dev/shm", "tmpfs", without_devices, &format!("mode=1777{shm_size_option}")),
        ] {
            let mount_point = self.make_directory(Path::new(path))?;
            let mount_result = mount(
                Some(fs_type),
                &*proc_fd_path(&mount_point),
                Some(fs_type),
                flags,
                Some(options),
            );
            mount_result.map_err(to_node_error(&format!("mount {path}")))?;
        }
        let dev = self.make_directory(Path::new("/dev"))?;
        let create_symlink = |(name, target): &(&str, &str)| symlinkat(*target, &dev, *name);
        DEV_SYMLINKS
            .iter()
            .try_for_each(create_symlink)
            .map_err(to_node_error("create symlinks in /dev"))?;
        let node_pts_directory = self.set_up_terminals(&dev)?;
        let to_failure = to_node_error("mount devices and kernel file systems in the container");
        // The user owns the parent of the job's temporary directory, and could have replaced that
        // directory with a symlink, which must not be followed.
        let tmp = open(&request.tmp_directory, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty());
        let tmp = tmp.map_err(to_node_error("open the job's /tmp"))?;
        let bind_tmp = |path: &str| Ok(Bind { mount: clone_mount(&tmp)?, target: path.into() });
        let tmp_binds = TMP_DIRECTORIES.into_iter().map(bind_tmp).collect::<io::Result<_>>();
        attach_binds(self.create_mount_points(tmp_binds.map_err(&to_failure)?)?)?;
        let mut paths: Vec<PathBuf> =
            STANDARD_DEVICES.iter().map(|name| Path::new("/dev").join(name)).collect();
        let other_paths = ["/proc", "/sys"]
            .into_iter()
            .chain(request.needs_rdma_devices.then_some(RDMA_DIRECTORY));
        paths.extend(other_paths.chain(node_pts_directory).map(Into::into));
        paths.retain(|path| path.exists());
        let bind_in_place = |path: PathBuf| {
            let is_read_only = path == Path::new("/sys");
            Bind::of_trusted_path(&path, &path, is_read_only)
        };
        paths.into_iter().map(bind_in_place).collect::<io::Result<_>>().map_err(to_failure)
    }

    /// Sets up `/dev/ptmx`. Returns the path of the node's `/dev/pts` if the caller must bind-mount
    /// it. That mount makes the terminal of `yard exec` visible in the container.
    fn set_up_terminals(&self, dev: &OwnedFd) -> Result<Option<&'static str>, ImageFailure> {
        let mode = Mode::from_raw_mode(0o666);
        let to_failure = to_node_error("set up /dev/ptmx");
        if mknodat(dev, "ptmx", FileType::CharacterDevice, mode, makedev(PTMX_MAJOR, PTMX_MINOR))
            .is_ok()
        {
            return chmodat(dev, "ptmx", mode, AtFlags::empty())
                .map(|()| Some(PTS_DIRECTORY))
                .map_err(to_failure);
        }
        // An unprivileged process cannot create devices, and the node's `ptmx` does not work at
        // another path. So the container gets a devpts instance of its own.
        symlinkat("pts/ptmx", dev, "ptmx").map_err(to_failure)?;
        let mount_point = self.make_directory(Path::new(PTS_DIRECTORY))?;
        let fs_type = Some("devpts");
        let options = Some("newinstance,ptmxmode=0666,mode=0620");
        let mount_result =
            mount(fs_type, &*proc_fd_path(&mount_point), fs_type, MsFlags::MS_NOSUID, options);
        mount_result.map(|()| None).map_err(to_node_error("mount /dev/pts"))
    }

    /// Makes the kernel settings read-only, makes the image the root of the mount namespace, and
    /// detaches the old root. Returns the new root directory.
    pub(super) fn pivot_into(self) -> Result<OwnedFd, ImageFailure> {
        for path in KERNEL_SETTINGS_PATHS.map(Path::new) {
            let Ok(mount_point) = open_in_root(&self.root_fd, path, PATH_FLAGS) else { continue };
            let mount = clone_mount(&mount_point)
                .and_then(|copy| sys::make_read_only(copy.as_fd()).map(|()| copy));
            let mount = mount
                .map_err(to_node_error("make the kernel settings read-only in the container"))?;
            attach_binds(vec![(Bind { mount, target: path.into() }, mount_point)])?;
        }
        let pivot_result = fchdir(&self.root_fd)
            .and_then(|()| pivot_root(".", "."))
            .and_then(|()| umount2(".", MntFlags::MNT_DETACH));
        pivot_result
            .map_err(to_node_error("pivot_root (the node must not run from its initramfs)"))?;
        Ok(self.root_fd)
    }
}
