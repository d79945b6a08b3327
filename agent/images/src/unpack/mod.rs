//! From the archive of a layer to a directory that overlayfs reads.
//!
//! **Invariants:** whoever unpacks may be root, and the archive is anybody's work. So each name is
//! looked up with the directory as its root, and its last part is never followed. No device is
//! made, and no attribute that overlayfs would obey, but for the marks of what a layer removes.

use crate::Failure;
use crate::limits::IMAGE_HEADER_BYTES_MAX;
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags,
    chownat, fchmod, fchown, fsetxattr, futimens, linkat, mkdirat, mknodat, open, openat, openat2,
    symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use tar::EntryType;
use yard_agent_base::disk;

/// A file whose name begins so removes the rest of its name from the layers below.
const WHITEOUT: &[u8] = b".wh.";
/// A directory with this file hides what the layers below have in it.
const OPAQUE: &[u8] = b".wh..wh..opq";
/// Written at a time.
const PIECE_BYTES: usize = 256 * 1024;
/// Between two looks at the free space; a file counts as a block at least.
const LOOK_BYTES: u64 = 4 << 20;
const BLOCK_BYTES: u64 = 4_096;
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// What an entry says of its file.
struct Attributes {
    mode: u32,
    owner: (u32, u32),
    modified_s: i64,
    extended: Vec<(Vec<u8>, Vec<u8>)>,
}

/// A layer that is being made.
struct Layer<'a> {
    path: &'a Path,
    root: OwnedFd,
    /// Whether files get their owners. If not, all are ours, and we can read all.
    is_root: bool,
    /// The directory of the last entry: the next one is there too, as a rule.
    last: Option<(PathBuf, OwnedFd)>,
    /// Modes and times of directories, which count once all is in them.
    directories: Vec<(PathBuf, u32, i64)>,
    removed: BTreeSet<PathBuf>,
    unlooked_bytes: u64,
    piece: Vec<u8>,
}

/// Why an entry was not made.
enum Fault {
    /// The archive cannot be read.
    Read(io::Error),
    Write(io::Error),
}

impl From<Errno> for Fault {
    fn from(errno: Errno) -> Fault {
        Fault::Write(errno.into())
    }
}

/// Gives so many bytes, and no more: the library keeps names of any length in memory.
struct Bounded<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for Bounded<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(into)?;
        let left = self.1.get().checked_sub(count as u64);
        self.1.set(left.ok_or_else(|| io::Error::other("a tar header is too long"))?);
        Ok(count)
    }
}

/// Unpacks an archive into a directory that is empty.
pub(crate) fn unpack(archive: impl Read, into: &Path) -> Result<(), Failure> {
    let damaged =
        |error| Failure::of_job(format!("a layer is corrupt ({error}); rebuild the image"));
    let mut layer = Layer {
        path: into,
        root: open(into, DIRECTORY, Mode::empty()).map_err(io::Error::from)?,
        is_root: rustix::process::geteuid().is_root(),
        last: None,
        directories: vec![(PathBuf::new(), 0o755, 0)],
        removed: BTreeSet::new(),
        unlooked_bytes: 0,
        piece: vec![0; PIECE_BYTES],
    };
    let left = Cell::new(IMAGE_HEADER_BYTES_MAX);
    let mut archive = tar::Archive::new(Bounded(archive, &left));
    for entry in archive.entries().map_err(damaged)? {
        let mut entry = entry.map_err(damaged)?;
        left.set(u64::MAX);
        let path = within(OsStr::from_bytes(&entry.path_bytes()).as_ref());
        layer.add(&path, &mut entry).map_err(|fault| match fault {
            Fault::Read(error) => damaged(error),
            Fault::Write(error) => failure(&path, error),
        })?;
        io::copy(&mut entry, &mut io::sink()).map_err(damaged)?;
        left.set(IMAGE_HEADER_BYTES_MAX);
    }
    layer.finish();
    Ok(())
}

/// Whose fault it is that a file was not made.
fn failure(path: &Path, error: io::Error) -> Failure {
    let of_archive = [Errno::NOENT, Errno::NOTDIR, Errno::ISDIR, Errno::LOOP, Errno::EXIST];
    let of_names = [Errno::NAMETOOLONG, Errno::INVAL, Errno::NOTEMPTY, Errno::PERM];
    let errno = Errno::from_io_error(&error);
    if !errno.is_some_and(|errno| of_archive.contains(&errno) || of_names.contains(&errno)) {
        return error.into();
    }
    let path: String = path.to_string_lossy().chars().take(200).collect();
    Failure::of_job(format!("cannot extract {path:?} from a layer: {error}; rebuild the image"))
}

/// A name of an archive, below its root.
pub(crate) fn within(name: &Path) -> PathBuf {
    let mut path = PathBuf::new();
    for part in name.components() {
        match part {
            Component::Normal(part) => path.push(part),
            Component::ParentDir => drop(path.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    path
}

/// Opens a path as somebody does whose root is this directory.
pub(crate) fn open_in(root: impl AsFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    // The kernel gives up on `..` if anything was renamed or mounted meanwhile, anywhere.
    let open = |_| openat2(&root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve);
    let mut tries = (0..1_000).map(open);
    tries.find(|opened| !matches!(opened, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
}

fn attributes<R: Read>(entry: &mut tar::Entry<'_, R>) -> io::Result<Attributes> {
    let header = entry.header();
    let id = |id: io::Result<u64>| id.ok().and_then(|id| u32::try_from(id).ok());
    let id = |read| id(read).filter(|id| *id != u32::MAX).unwrap_or(0);
    let mut found = Attributes {
        mode: header.mode().unwrap_or(0o755) & 0o7777,
        owner: (id(header.uid()), id(header.gid())),
        modified_s: header.mtime().ok().and_then(|time| time.try_into().ok()).unwrap_or(0),
        extended: Vec::new(),
    };
    for record in entry.pax_extensions()?.into_iter().flatten().flatten() {
        let Some(name) = record.key_bytes().strip_prefix(b"SCHILY.xattr.") else { continue };
        let is_users = name.starts_with(b"user.") && !name.starts_with(b"user.overlay.");
        if is_users || name == b"security.capability" || name.starts_with(b"system.posix_acl_") {
            found.extended.push((name.into(), record.value_bytes().into()));
        }
    }
    Ok(found)
}

fn times(modified_s: i64) -> Timestamps {
    let time = Timespec { tv_sec: modified_s, tv_nsec: 0 };
    Timestamps { last_access: time, last_modification: time }
}

impl Layer<'_> {
    fn add<R: Read>(&mut self, path: &Path, entry: &mut tar::Entry<'_, R>) -> Result<(), Fault> {
        let kind = entry.header().entry_type();
        let is_device = matches!(kind, EntryType::Char | EntryType::Block);
        let (Some(above), Some(name)) = (path.parent(), path.file_name()) else { return Ok(()) };
        if is_device || kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        let attributes = attributes(entry).map_err(Fault::Read)?;
        self.count(BLOCK_BYTES)?;
        let at = match self.last.take() {
            Some((last, at)) if last == above => at,
            _ => self.directory(above)?,
        };
        let target = entry.link_name_bytes().unwrap_or_default().into_owned();
        let is_directory = kind == EntryType::Directory || entry.path_bytes().ends_with(b"/");
        match kind {
            _ if name.as_bytes().starts_with(WHITEOUT) => self.remove(&at, above, name)?,
            _ if is_directory => self.make_directory(&at, path, &attributes)?,
            EntryType::Link => {
                let target = within(OsStr::from_bytes(&target).as_ref());
                let from = open_in(&self.root, target.parent().unwrap_or(&target), DIRECTORY)?;
                let old = target.file_name().unwrap_or_default();
                anew(&at, name, || linkat(&from, old, &at, name, AtFlags::empty()))?;
            }
            EntryType::Symlink => {
                anew(&at, name, || symlinkat(&*target, &at, name))?;
                self.set_by_name(&at, name, &attributes)?;
            }
            EntryType::Fifo => {
                let mode = Mode::from_raw_mode(attributes.mode);
                anew(&at, name, || mknodat(&at, name, FileType::Fifo, mode, 0))?;
                self.set_by_name(&at, name, &attributes)?;
            }
            _ => self.make_file(&at, name, entry, &attributes)?,
        }
        self.last = Some((above.into(), at));
        Ok(())
    }

    /// Opens a directory, and makes what there is not of the way to it.
    fn directory(&mut self, path: &Path) -> Result<OwnedFd, Errno> {
        match open_in(&self.root, path, DIRECTORY) {
            Err(Errno::NOENT | Errno::NOTDIR) => {}
            opened => return opened,
        }
        let (mut at, mut so_far) = (open_in(&self.root, Path::new(""), DIRECTORY)?, PathBuf::new());
        for name in path {
            so_far.push(name);
            at = match open_in(&self.root, &so_far, DIRECTORY) {
                Err(Errno::NOENT) => self.new_directory(&at, &so_far)?,
                Err(Errno::NOTDIR) if self.removed.contains(&so_far) => {
                    self.new_directory(&at, &so_far)?
                }
                opened => opened?,
            };
        }
        Ok(at)
    }

    /// Makes a directory in the place of whatever else is there.
    fn new_directory(&mut self, at: &OwnedFd, path: &Path) -> Result<OwnedFd, Errno> {
        let name = path.file_name().unwrap_or_default();
        anew(at, name, || mkdirat(at, name, Mode::RWXU))?;
        let made = openat(at, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?;
        fchmod(&made, Mode::from_raw_mode(0o755))?;
        if self.removed.remove(path) {
            self.hide_below(&made)?;
        }
        Ok(made)
    }

    fn make_directory(&mut self, at: &OwnedFd, path: &Path, of: &Attributes) -> Result<(), Errno> {
        let name = path.file_name().unwrap_or_default();
        let opened = openat(at, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty());
        let directory = opened.or_else(|_| self.new_directory(at, path))?;
        self.set_owner(&directory, of)?;
        self.directories.push((path.into(), of.mode, of.modified_s));
        Ok(())
    }

    fn make_file(
        &mut self,
        at: &OwnedFd,
        name: &OsStr,
        content: &mut impl Read,
        of: &Attributes,
    ) -> Result<(), Fault> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(anew(at, name, || openat(at, name, flags, Mode::RWXU))?);
        loop {
            let count = content.read(&mut self.piece).map_err(Fault::Read)?;
            if count == 0 {
                break;
            }
            file.write_all(&self.piece[..count]).map_err(Fault::Write)?;
            self.count(count as u64)?;
        }
        // The owner first: a new one takes the bits of setuid away.
        self.set_owner(&file, of)?;
        fchmod(&file, Mode::from_raw_mode(of.mode | if self.is_root { 0 } else { 0o400 }))?;
        Ok(futimens(&file, &times(of.modified_s))?)
    }

    fn set_owner(&self, file: impl AsFd, of: &Attributes) -> Result<(), Errno> {
        if self.is_root {
            fchown(&file, Some(Uid::from_raw(of.owner.0)), Some(Gid::from_raw(of.owner.1)))?;
        }
        for (name, value) in &of.extended {
            // Not each file system has them, and not everybody may set all.
            let _ = fsetxattr(&file, &**name, value, XattrFlags::empty());
        }
        Ok(())
    }

    /// Owner and time of what cannot be opened.
    fn set_by_name(&self, at: &OwnedFd, name: &OsStr, of: &Attributes) -> Result<(), Errno> {
        if self.is_root {
            let (uid, gid) = (Uid::from_raw(of.owner.0), Gid::from_raw(of.owner.1));
            chownat(at, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        utimensat(at, name, &times(of.modified_s), AtFlags::SYMLINK_NOFOLLOW)
    }

    /// Removes something of the layers below. What this layer has of that name stays.
    fn remove(&mut self, at: &OwnedFd, above: &Path, mark: &OsStr) -> Result<(), Errno> {
        if mark.as_bytes() == OPAQUE {
            return self.hide_below(at);
        }
        let name = OsStr::from_bytes(&mark.as_bytes()[WHITEOUT.len()..]);
        if matches!(name.as_bytes(), b"" | b"." | b"..") {
            return Err(Errno::INVAL);
        }
        match mknodat(at, name, FileType::CharacterDevice, Mode::empty(), 0) {
            Err(Errno::EXIST) => openat(at, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())
                .map_or(Ok(()), |own| self.hide_below(&own)),
            made => made.map(|()| self.removed.extend([above.join(name)])),
        }
    }

    fn hide_below(&self, directory: &OwnedFd) -> Result<(), Errno> {
        let name = if self.is_root { "trusted.overlay.opaque" } else { "user.overlay.opaque" };
        fsetxattr(directory, name, b"y", XattrFlags::empty())
    }

    /// Leaves the rest of the disk to the jobs that run: a small archive can hold any amount.
    fn count(&mut self, bytes: u64) -> Result<(), Errno> {
        self.unlooked_bytes += bytes;
        if self.unlooked_bytes < LOOK_BYTES {
            return Ok(());
        }
        self.unlooked_bytes = 0;
        disk::shortage(self.path).map_or(Ok(()), |_| Err(Errno::NOSPC))
    }

    fn finish(self) {
        for (path, mode, modified_s) in &self.directories {
            // A later entry may have taken its place.
            let flags = DIRECTORY | OFlags::NOFOLLOW;
            let Ok(directory) = open_in(&self.root, path, flags) else { continue };
            let mode = Mode::from_raw_mode(mode | if self.is_root { 0 } else { 0o700 });
            let _ = fchmod(&directory, mode).and(futimens(&directory, &times(*modified_s)));
        }
    }
}

/// Makes something, in the place of what an earlier entry has made there.
fn anew<T>(at: &OwnedFd, name: &OsStr, make: impl Fn() -> Result<T, Errno>) -> Result<T, Errno> {
    match make() {
        Err(Errno::EXIST) => {
            unlinkat(at, name, AtFlags::empty()).or(unlinkat(at, name, AtFlags::REMOVEDIR))?;
            make()
        }
        made => made,
    }
}

#[cfg(test)]
mod tests;
