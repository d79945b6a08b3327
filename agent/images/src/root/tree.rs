//! The mounts of an image: an overlay of its layers, what each Linux has, and what is shown of the
//! node.

use super::{Failure, Order, TEMPORARY, step};
use crate::unpack::open_in;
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
use yard_agent_sys::Disguise;

const PLACE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
const DIRECTORY: OFlags = PLACE.union(OFlags::DIRECTORY);
/// The devices that all programs count on.
const DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "tty"];
/// Links in `/dev`, and where they lead.
const LINKS: [(&str, &str); 4] = [
    ("fd", "/proc/self/fd"),
    ("stdin", "/proc/self/fd/0"),
    ("stdout", "/proc/self/fd/1"),
    ("stderr", "/proc/self/fd/2"),
];
/// What root could change in `/proc` without any capability.
const SETTINGS: [&str; 5] =
    ["/proc/sys", "/proc/sysrq-trigger", "/proc/irq", "/proc/bus", "/proc/fs"];
const PTS: &str = "/dev/pts";
const RDMA: &str = "/dev/infiniband";
/// Links on the way to a directory that is to be made.
const LINKS_MAX: u32 = 8;
/// Bytes of a file of the image that is read.
pub(super) const TEXT_BYTES_MAX: u64 = 1 << 20;
/// Names that are read from a directory of the image.
const NAMES_MAX: usize = 4_096;

/// An image that is mounted.
pub(super) struct Tree {
    path: PathBuf,
    root: OwnedFd,
    /// Whose is what is made in it; none: ours, as it is.
    owner: Option<(u32, u32)>,
}

/// Something of the node that is ready to be mounted in an image.
pub(super) struct Bind {
    mount: OwnedFd,
    pub(super) target: PathBuf,
}

impl Bind {
    /// Something that is the node's own, at a path of the image.
    pub(super) fn of(source: &Path, target: &Path, is_read_only: bool) -> io::Result<Bind> {
        let mount = clone(&open(source, PLACE, Mode::empty())?)?;
        if is_read_only {
            sys::make_read_only(mount.as_fd())?;
        }
        Ok(Bind { mount, target: target.into() })
    }

    /// Something that a job names, as its user finds it: at that path, and where links on the way
    /// lead.
    pub(super) fn as_user(path: &Path, user: (u32, u32)) -> io::Result<Vec<Bind>> {
        let disguise = Disguise::of(user);
        // Root would get through the links of `/proc` to where others work.
        let open = |flags| openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS);
        // Only who asks for a directory has it mounted by the automounter.
        let source = open(DIRECTORY).or_else(|_| open(PLACE))?;
        drop(disguise);
        let real = fs::read_link(path_of(&source))?;
        let targets = std::iter::once(path.into()).chain(Some(real).filter(|real| real != path));
        targets.map(|target| Ok(Bind { mount: clone(&source)?, target })).collect()
    }
}

/// A copy of the mounts at a place, which is mounted nowhere yet.
fn clone(source: &OwnedFd) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(open_tree(source, "", flags | OpenTreeFlags::AT_EMPTY_PATH | OpenTreeFlags::AT_RECURSIVE)?)
}

/// The only path that leads to what is open, whatever somebody does to its name.
fn path_of(open: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", open.as_raw_fd())
}

/// Mounts each at its place.
pub(super) fn attach(placed: Vec<(Bind, OwnedFd)>) -> Result<(), Failure> {
    let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    placed.iter().try_for_each(|(Bind { mount, target }, place)| {
        move_mount(mount, "", place, "", flags).map_err(misfit(target))
    })
}

/// What to tell if the image has no place for something.
fn misfit(path: &Path) -> impl Fn(Errno) -> Failure {
    move |errno| match errno {
        Errno::NOTDIR | Errno::ISDIR | Errno::LOOP | Errno::EXIST | Errno::INVAL => {
            Failure::of_job(format!(
                "cannot create {} in the container: a conflicting file exists in the image",
                path.display()
            ))
        }
        errno => step(&format!("create {} in the container", path.display()))(errno),
    }
}

/// The layers, the highest first. `users`: the ID map for their owners.
fn open_layers(order: &Order, users: Option<&OwnedFd>) -> Result<Vec<OwnedFd>, Failure> {
    let mut store =
        open(&order.store, DIRECTORY, Mode::empty()).map_err(step("open the image layers"))?;
    if let Some(users) = users {
        let failed = step("create an ID-mapped mount of the image (requires Linux 5.19)");
        store = clone(&store).map_err(&failed)?;
        sys::map_ids(store.as_fd(), users.as_fd()).map_err(&failed)?;
        // overlayfs takes what is mounted somewhere.
        let at = Path::new(&order.top).join("layers");
        let moved = move_mount(&store, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
        moved.map_err(|errno| failed(errno.into()))?;
    }
    let open = |layer: &String| openat(&store, layer, DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
    order
        .layers
        .iter()
        .rev()
        .map(open)
        .collect::<Result<_, _>>()
        .map_err(step("open the image layers"))
}

impl Tree {
    /// A plain directory in place of a mounted image.
    #[cfg(test)]
    pub(super) fn of_directory(path: &Path) -> Tree {
        Tree { path: path.into(), root: open(path, DIRECTORY, Mode::empty()).unwrap(), owner: None }
    }

    /// Mounts the layers, with an empty one on top.
    ///
    /// `users`: as whom their files appear. `is_rootless`: this process is in a user namespace
    /// where there is nobody else.
    pub(super) fn mount(
        order: &Order,
        users: Option<&OwnedFd>,
        is_rootless: bool,
    ) -> Result<Tree, Failure> {
        let top = Path::new(&order.top);
        // A failed mount leaves a mark in `work` that would fail the next one.
        let _ = fs::remove_dir_all(top.join("work"));
        let mut builder = DirBuilder::new();
        let made = builder.recursive(true).mode(0o700).create(top).and_then(|()| {
            ["upper", "work", "root", "layers"]
                .iter()
                .try_for_each(|it| fs::create_dir_all(top.join(it)))
        });
        made.map_err(step("create the writable layer"))?;
        let owner = Some(order.user.ids).filter(|_| !is_rootless);
        if order.as_root || order.is_squashed {
            let (uid, gid) = owner.unzip();
            std::os::unix::fs::chown(top.join("upper"), uid, gid)
                .map_err(step("change the owner of the writable layer"))?;
        }
        let layers = open_layers(order, users)?;
        let open = |name: &str| open(top.join(name), DIRECTORY, Mode::empty());
        let own = open("upper").and_then(|upper| Ok([upper, open("work")?]));
        let own = own.map_err(step("open the writable layer"))?;
        // The options have one page, and no way to quote: so directories are named by numbers.
        std::env::set_current_dir("/proc/self/fd").map_err(step("enter /proc"))?;
        let lower: Vec<String> = layers.iter().map(|it| it.as_raw_fd().to_string()).collect();
        let (lower, [upper, work]) = (lower.join(":"), own.each_ref().map(AsRawFd::as_raw_fd));
        // Without `volatile`, the end of each attempt would flush the whole disk of the node.
        let mut options = format!("lowerdir={lower},upperdir={upper},workdir={work},volatile");
        options.push_str(if is_rootless { ",userxattr" } else { ",index=off" });
        let (path, flags) = (top.join("root"), MsFlags::MS_NOSUID | MsFlags::MS_NODEV);
        mount(Some("overlay"), &path, Some("overlay"), flags, Some(&*options)).map_err(step(
            "mount an overlay (the agent's directory must be on ext4, XFS, Btrfs or tmpfs)",
        ))?;
        Ok(Tree { root: open("root").map_err(step("open the overlay"))?, path, owner })
    }

    /// Where it is, until it is the root.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the image has something.
    pub(super) fn has(&self, path: &str) -> bool {
        open_in(&self.root, Path::new(path), PLACE).is_ok()
    }

    /// A file of the image; empty if it has none.
    pub(super) fn read(&self, path: &str) -> String {
        let mut bytes = Vec::new();
        // It may be a pipe.
        let file = open_in(&self.root, Path::new(path), OFlags::RDONLY | OFlags::NONBLOCK);
        let _ = file.map(|file| File::from(file).take(TEXT_BYTES_MAX).read_to_end(&mut bytes));
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// A regular file of the image, for reading.
    pub(super) fn open_file(&self, path: &str) -> Option<File> {
        // It may be a pipe.
        let file = open_in(&self.root, Path::new(path), OFlags::RDONLY | OFlags::NONBLOCK);
        file.ok().map(File::from).filter(|file| file.metadata().is_ok_and(|it| it.is_file()))
    }

    /// The names in a directory of the image.
    pub(super) fn list(&self, path: &str) -> Vec<String> {
        let Ok(at) = open_in(&self.root, Path::new(path), DIRECTORY) else { return Vec::new() };
        let entries = fs::read_dir(path_of(&at)).into_iter().flatten().flatten();
        entries.take(NAMES_MAX).filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Puts a file in the place of whatever the image has there.
    pub(super) fn write(&self, path: &Path, bytes: &[u8]) -> Result<(), Failure> {
        let above = self.make_directory(path.parent().unwrap_or(path))?;
        let name = path.file_name().unwrap_or_default();
        let _ = unlinkat(&above, name, AtFlags::empty());
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = openat(&above, name, flags, Mode::from_raw_mode(0o644)).map_err(misfit(path))?;
        self.give(&above, name).map_err(misfit(path))?;
        File::from(file).write_all(bytes).map_err(step("write a file in the container"))
    }

    fn give(&self, above: &OwnedFd, name: &OsStr) -> Result<(), Errno> {
        let Some((uid, gid)) = self.owner else { return Ok(()) };
        let (uid, gid) = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
        chownat(above, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
    }

    /// Opens a directory, and makes what there is not of it, as the user's.
    pub(super) fn make_directory(&self, path: &Path) -> Result<OwnedFd, Failure> {
        self.make_behind(path, LINKS_MAX).map_err(misfit(path))
    }

    /// The same for the home. One that the image has for another number becomes the user's.
    pub(super) fn make_home(&self, path: &Path) -> Result<(), Failure> {
        let home = self.make_directory(path)?;
        if path.parent() == Some(Path::new("/home")) {
            self.give(&home, OsStr::new(".")).map_err(misfit(path))?;
        }
        self.open_way(path)
    }

    /// Gives a directory of the image to the user, if it exists and has this owner.
    pub(super) fn take_over(&self, path: &Path, owner: u32) -> Result<(), Failure> {
        let Ok(at) = open_in(&self.root, path, DIRECTORY) else { return Ok(()) };
        if fstat(&at).map_err(misfit(path))?.st_uid != owner {
            return Ok(());
        }
        self.give(&at, OsStr::new(".")).map_err(misfit(path))
    }

    /// Lets the user pass the directories above a path: the home that Ubuntu brings is for one
    /// number alone.
    fn open_way(&self, path: &Path) -> Result<(), Failure> {
        let Some((uid, _)) = self.owner else { return Ok(()) };
        path.ancestors().skip(1).try_for_each(|above| {
            let at = open_in(&self.root, above, DIRECTORY).map_err(misfit(above))?;
            let found = fstat(&at).map_err(misfit(above))?;
            if found.st_uid == uid || found.st_mode & 0o011 == 0o011 {
                return Ok(());
            }
            chmod(path_of(&at), Mode::from_raw_mode(found.st_mode | 0o011)).map_err(misfit(above))
        })
    }

    fn make_behind(&self, path: &Path, links: u32) -> Result<OwnedFd, Errno> {
        let opened = open_in(&self.root, path, DIRECTORY);
        let (Err(Errno::NOENT), Some(above)) = (&opened, path.parent()) else { return opened };
        let at = self.make_behind(above, links)?;
        match path.file_name().map(|name| (name, mkdirat(&at, name, Mode::from_raw_mode(0o755)))) {
            Some((name, Ok(()))) => self.give(&at, name)?,
            Some((name, Err(Errno::EXIST))) => {
                let target = readlinkat(&at, name, Vec::new())?;
                let target = above.join(OsStr::from_bytes(target.as_bytes()));
                self.make_behind(&target, links.checked_sub(1).ok_or(Errno::LOOP)?)?;
            }
            Some((_, Err(errno))) => return Err(errno),
            None => {}
        }
        open_in(&self.root, path, DIRECTORY)
    }

    /// Makes a place for each, and opens it.
    pub(super) fn places(&self, binds: Vec<Bind>) -> Result<Vec<(Bind, OwnedFd)>, Failure> {
        let place = |bind: Bind| {
            let (path, found) =
                (&*bind.target, fstat(&bind.mount).map_err(step("stat a mount source"))?);
            let place = if FileType::from_raw_mode(found.st_mode) == FileType::Directory {
                self.make_directory(path)?
            } else {
                // Not where a link leads: that may be another version of the same library.
                self.write(path, b"")?;
                open_in(&self.root, path, PLACE | OFlags::NOFOLLOW).map_err(misfit(path))?
            };
            self.open_way(path)?;
            Ok((bind, place))
        };
        binds.into_iter().map(place).collect()
    }

    /// Mounts what the attempt has for itself. Returns what each Linux has of its machine.
    pub(super) fn mount_own(&self, order: &Order) -> Result<Vec<Bind>, Failure> {
        let shm = order.shm_bytes.map_or(String::new(), |bytes| format!(",size={bytes}"));
        let (plain, without_devices) = (MsFlags::MS_NOSUID, MsFlags::MS_NOSUID | MsFlags::MS_NODEV);
        for (path, kind, flags, options) in [
            ("/dev", "tmpfs", plain, "mode=755,size=1m"),
            ("/dev/shm", "tmpfs", without_devices, &format!("mode=1777{shm}")),
        ] {
            let at = self.make_directory(Path::new(path))?;
            let mounted = mount(Some(kind), &*path_of(&at), Some(kind), flags, Some(options));
            mounted.map_err(step(&format!("mount {path}")))?;
        }
        let dev = self.make_directory(Path::new("/dev"))?;
        let link = |(name, to): &(&str, &str)| symlinkat(*to, &dev, *name);
        LINKS.iter().try_for_each(link).map_err(step("create symlinks in /dev"))?;
        let terminals = self.terminals(&dev)?;
        let failed = step("mount devices and kernel file systems in the container");
        // The directory above it is the user's, who could have replaced it with a symlink.
        let tmp = open(&order.tmp, DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
        let tmp = tmp.map_err(step("open the job's /tmp"))?;
        let own = |path: &str| Ok(Bind { mount: clone(&tmp)?, target: path.into() });
        let tmp = TEMPORARY.into_iter().map(own).collect::<io::Result<_>>();
        attach(self.places(tmp.map_err(&failed)?)?)?;
        let mut paths: Vec<PathBuf> = DEVICES.iter().map(|it| Path::new("/dev").join(it)).collect();
        let others = ["/proc", "/sys"].into_iter().chain(order.rdma.then_some(RDMA));
        paths.extend(others.chain(terminals).map(Into::into));
        paths.retain(|path| path.exists());
        let same = |path: PathBuf| Bind::of(&path, &path, path == Path::new("/sys"));
        paths.into_iter().map(same).collect::<io::Result<_>>().map_err(failed)
    }

    /// Lets programs open terminals. Returns the directory of the node's, if those are to be shown:
    /// that of `yard exec` has its name there.
    fn terminals(&self, dev: &OwnedFd) -> Result<Option<&'static str>, Failure> {
        let (mode, failed) = (Mode::from_raw_mode(0o666), step("set up /dev/ptmx"));
        if mknodat(dev, "ptmx", FileType::CharacterDevice, mode, makedev(5, 2)).is_ok() {
            return chmodat(dev, "ptmx", mode, AtFlags::empty())
                .map(|()| Some(PTS))
                .map_err(failed);
        }
        // Who is not root makes no device, and the node's own does not work at another place.
        symlinkat("pts/ptmx", dev, "ptmx").map_err(failed)?;
        let at = self.make_directory(Path::new(PTS))?;
        let (kind, options) = (Some("devpts"), Some("newinstance,ptmxmode=0666,mode=0620"));
        let mounted = mount(kind, &*path_of(&at), kind, MsFlags::MS_NOSUID, options);
        mounted.map(|()| None).map_err(step("mount /dev/pts"))
    }

    /// Makes it the root of the namespace, in which nothing else is left. Returns it.
    pub(super) fn become_root(self) -> Result<OwnedFd, Failure> {
        for path in SETTINGS.map(Path::new) {
            let Ok(place) = open_in(&self.root, path, PLACE) else { continue };
            let mount = clone(&place).and_then(|it| sys::make_read_only(it.as_fd()).map(|()| it));
            let mount =
                mount.map_err(step("make the kernel settings read-only in the container"))?;
            attach(vec![(Bind { mount, target: path.into() }, place)])?;
        }
        let changed = fchdir(&self.root)
            .and_then(|()| pivot_root(".", "."))
            .and_then(|()| umount2(".", MntFlags::MNT_DETACH));
        changed.map_err(step("pivot_root (the node must not run from its initramfs)"))?;
        Ok(self.root)
    }
}
