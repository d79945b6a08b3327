//! Unpacks the archive of a layer into a directory that overlayfs reads.
//!
//! Each layer is unpacked without the others. `gaps` records the parts that depend on lower layers,
//! such as a hard link to a file in one of them. `patch` completes those parts once all layers of
//! an image are unpacked. `stack` looks paths up in unpacked layers.
//!
//! **Invariants:** the agent may be root, and the archive is untrusted. So each name is resolved
//! with the layer's directory as its root, and its last component is never followed. Whiteouts are
//! the only devices that are created, and opaque marks are the only overlayfs attributes that are
//! set.

mod gaps;
mod patch;
mod stack;

pub(crate) use patch::{create_patches, patch_keys};
pub(crate) use stack::LayerStack;

use crate::ImageFailure;
use crate::limits::LAYER_TAR_HEADER_BYTES_MAX;
use gaps::LayerGaps;
use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags,
    chmodat, chownat, fchmod, fchown, fsetxattr, futimens, linkat, mkdirat, mknodat, open, openat,
    openat2, readlinkat, statat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;
use stack::{make_opaque, resolve_symlinks_with};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use tar::EntryType;
use yard_agent_base::disk;
use yard_agent_base::tree::{self, RemoveOutcome};

/// An archive entry named `.wh.NAME` deletes `NAME` from the lower layers.
const WHITEOUT_PREFIX: &[u8] = b".wh.";
/// A file with this name hides the contents of its directory in the lower layers.
const OPAQUE_WHITEOUT_NAME: &[u8] = b".wh..wh..opq";
/// The size of the buffer for writing files.
const BUFFER_BYTES: usize = 256 * 1024;
/// How many bytes are written between two checks of the free disk space.
const DISK_CHECK_INTERVAL_BYTES: u64 = 4 << 20;
/// The disk space that each archive entry is assumed to take, in addition to its contents.
const ENTRY_OVERHEAD_BYTES: u64 = 4_096;
/// The memory limit for the paths that are kept until a layer is fully unpacked: enough for about a
/// million directories.
const PATH_MEMORY_BYTES_MAX: usize = 256 << 20;
/// The memory that each of those paths is assumed to take, in addition to its text.
const PATH_OVERHEAD_BYTES: usize = 128;
/// How many times `open_in_root` tries to open a path.
const OPEN_TRIES_MAX: usize = 1_000;
/// How many characters of a path an error message shows.
const MESSAGE_PATH_CHARS_MAX: usize = 200;
const DIRECTORY_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The file attributes of an archive entry.
struct Attributes {
    mode: u32,
    uid: u32,
    gid: u32,
    mtime_s: i64,
    /// The names and values of the extended attributes.
    xattrs: Vec<(Vec<u8>, Vec<u8>)>,
}

/// The state of unpacking one layer.
struct LayerUnpacker<'a> {
    destination: &'a Path,
    root_fd: OwnedFd,
    /// Whether the agent runs as root, and so can give files the owners that the archive names.
    /// Otherwise the agent owns all files, and sets the mode bits that it needs to read them.
    runs_as_root: bool,
    /// The parent directory of the previous entry: its path as the archive names it, and the open
    /// directory. The next entry usually has the same parent.
    last_parent: Option<(PathBuf, OpenDirectory)>,
    /// The mode and the mtime, in seconds, of each directory. They are applied last, after the
    /// directory's contents are written.
    deferred_attributes: BTreeMap<PathBuf, (u32, i64)>,
    /// The parts of the layer that depend on lower layers.
    gaps: LayerGaps,
    /// The memory that the paths in `deferred_attributes` and `gaps` take.
    path_memory_bytes: usize,
    /// Bytes written since the last check of the free disk space.
    bytes_since_disk_check: u64,
    buffer: Vec<u8>,
}

/// An open directory of the layer.
struct OpenDirectory {
    /// The directory's path in the layer, without symlinks.
    path: PathBuf,
    dir_fd: OwnedFd,
}

/// Why an archive entry could not be extracted.
enum ExtractError {
    /// The archive cannot be read.
    Read(io::Error),
    /// The entry cannot be written to the layer.
    Write(io::Error),
}

impl From<Errno> for ExtractError {
    fn from(errno: Errno) -> ExtractError {
        ExtractError::Write(errno.into())
    }
}

impl From<io::Error> for ExtractError {
    fn from(error: io::Error) -> ExtractError {
        ExtractError::Write(error)
    }
}

/// A reader that fails after a byte limit, because the tar library buffers names of any length.
struct LimitedReader<'a, R> {
    inner: R,
    remaining_bytes: &'a Cell<u64>,
}

impl<R: Read> Read for LimitedReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let remaining = self.remaining_bytes.get().checked_sub(count as u64);
        self.remaining_bytes
            .set(remaining.ok_or_else(|| io::Error::other("a tar header is too long"))?);
        Ok(count)
    }
}

/// Unpacks an archive into an empty directory, and stores its `LayerGaps` next to that directory.
pub(crate) fn unpack(archive: impl Read, destination: &Path) -> Result<(), ImageFailure> {
    let corrupt_layer =
        |error| ImageFailure::job_error(format!("a layer is corrupt ({error}); rebuild the image"));
    let root_mode = 0o755;
    let root_mtime_s = 0;
    let mut unpacker = LayerUnpacker {
        destination,
        root_fd: open(destination, DIRECTORY_FLAGS, Mode::empty()).map_err(io::Error::from)?,
        runs_as_root: rustix::process::geteuid().is_root(),
        last_parent: None,
        deferred_attributes: BTreeMap::from([(PathBuf::new(), (root_mode, root_mtime_s))]),
        gaps: LayerGaps::default(),
        path_memory_bytes: 0,
        bytes_since_disk_check: 0,
        buffer: vec![0; BUFFER_BYTES],
    };
    let read_limit = Cell::new(LAYER_TAR_HEADER_BYTES_MAX);
    let mut archive =
        tar::Archive::new(LimitedReader { inner: archive, remaining_bytes: &read_limit });
    for entry in archive.entries().map_err(corrupt_layer)? {
        let mut entry = entry.map_err(corrupt_layer)?;
        // Only headers are limited, not the contents of a file.
        read_limit.set(u64::MAX);
        let path = confine_path(OsStr::from_bytes(&entry.path_bytes()).as_ref());
        unpacker.extract_entry(&path, &mut entry).map_err(|extract_error| match extract_error {
            ExtractError::Read(error) => corrupt_layer(error),
            ExtractError::Write(error) => extraction_failure(&path, error),
        })?;
        if unpacker.path_memory_bytes > PATH_MEMORY_BYTES_MAX {
            return Err(ImageFailure::job_error(format!(
                "the directory names of a layer exceed {} MiB; split it into several layers",
                PATH_MEMORY_BYTES_MAX >> 20
            )));
        }
        io::copy(&mut entry, &mut io::sink()).map_err(corrupt_layer)?;
        read_limit.set(LAYER_TAR_HEADER_BYTES_MAX);
    }
    Ok(unpacker.finish()?)
}

/// Converts an error in extracting `path` into a failure. The error number decides whether the
/// image or the node is at fault.
fn extraction_failure(path: &Path, error: io::Error) -> ImageFailure {
    let structure_errors = [Errno::NOENT, Errno::NOTDIR, Errno::ISDIR, Errno::LOOP, Errno::EXIST];
    let name_errors = [Errno::NAMETOOLONG, Errno::INVAL, Errno::NOTEMPTY, Errno::PERM];
    let errno = Errno::from_io_error(&error);
    let is_image_fault = errno
        .is_some_and(|errno| structure_errors.contains(&errno) || name_errors.contains(&errno));
    if !is_image_fault {
        return error.into();
    }
    let path: String = path.to_string_lossy().chars().take(MESSAGE_PATH_CHARS_MAX).collect();
    ImageFailure::job_error(format!(
        "cannot extract {path:?} from a layer: {error}; rebuild the image"
    ))
}

/// Normalizes a name from an archive into a relative path that cannot escape its root.
pub(crate) fn confine_path(name: &Path) -> PathBuf {
    let mut path = PathBuf::new();
    for component in name.components() {
        match component {
            Component::Normal(component) => path.push(component),
            Component::ParentDir => drop(path.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    path
}

/// Opens a path with `root` as the root directory, as after `chroot`.
pub(crate) fn open_in_root(root: impl AsFd, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    let resolve_flags = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    // Retry, since the kernel fails `..` with `EAGAIN` if any rename or mount happened
    // concurrently.
    let try_open = |_| openat2(&root, path, flags | OFlags::CLOEXEC, Mode::empty(), resolve_flags);
    let mut results = (0..OPEN_TRIES_MAX).map(try_open);
    results.find(|result| !matches!(result, Err(Errno::AGAIN))).unwrap_or(Err(Errno::AGAIN))
}

fn read_attributes<R: Read>(entry: &mut tar::Entry<'_, R>) -> io::Result<Attributes> {
    let header = entry.header();
    let valid_id_or_zero = |header_id: io::Result<u64>| {
        let id = header_id.ok().and_then(|id| u32::try_from(id).ok());
        id.filter(|id| *id != u32::MAX).unwrap_or(0)
    };
    let mut parsed = Attributes {
        mode: header.mode().unwrap_or(0o755) & 0o7777,
        uid: valid_id_or_zero(header.uid()),
        gid: valid_id_or_zero(header.gid()),
        mtime_s: header.mtime().ok().and_then(|time| time.try_into().ok()).unwrap_or(0),
        xattrs: Vec::new(),
    };
    for record in entry.pax_extensions()?.into_iter().flatten().flatten() {
        let Some(name) = record.key_bytes().strip_prefix(b"SCHILY.xattr.") else { continue };
        if is_preserved_xattr(name) {
            parsed.xattrs.push((name.into(), record.value_bytes().into()));
        }
    }
    Ok(parsed)
}

/// Whether an extended attribute is copied from the archive. Only attributes that describe the file
/// itself are copied, since others could control overlayfs.
fn is_preserved_xattr(name: &[u8]) -> bool {
    let is_user_attribute = name.starts_with(b"user.") && !name.starts_with(b"user.overlay.");
    is_user_attribute || name == b"security.capability" || name.starts_with(b"system.posix_acl_")
}

fn timestamps_from_mtime(mtime_s: i64) -> Timestamps {
    let time = Timespec { tv_sec: mtime_s, tv_nsec: 0 };
    Timestamps { last_access: time, last_modification: time }
}

impl LayerUnpacker<'_> {
    fn extract_entry<R: Read>(
        &mut self,
        path: &Path,
        entry: &mut tar::Entry<'_, R>,
    ) -> Result<(), ExtractError> {
        let kind = entry.header().entry_type();
        let is_device = matches!(kind, EntryType::Char | EntryType::Block);
        let (Some(parent_path), Some(name)) = (path.parent(), path.file_name()) else {
            return Ok(());
        };
        // Containers get their own `/dev`.
        if (is_device && path.starts_with("dev")) || kind == EntryType::XGlobalHeader {
            return Ok(());
        }
        let attributes = read_attributes(entry).map_err(ExtractError::Read)?;
        self.count_bytes_and_check_disk(ENTRY_OVERHEAD_BYTES)?;
        let parent = match self.last_parent.take() {
            Some((last_path, parent)) if last_path == parent_path => parent,
            _ => self.ensure_directory(parent_path)?,
        };
        let dir_fd = &parent.dir_fd;
        // This entry replaces any recorded hard link at the same path.
        if !self.gaps.hard_links.is_empty() {
            self.gaps.hard_links.remove(&parent.path.join(name));
        }
        let target = entry.link_name_bytes().unwrap_or_default().into_owned();
        let is_directory = kind == EntryType::Directory || entry.path_bytes().ends_with(b"/");
        match kind {
            _ if name.as_bytes().starts_with(WHITEOUT_PREFIX) => {
                self.apply_whiteout(&parent, name)?
            }
            _ if is_directory => self.extract_directory(&parent, name, &attributes)?,
            // The device is not created, but must still hide a lower layer's file of that name.
            _ if is_device => self.make_whiteout(&parent, name)?,
            EntryType::Link => {
                self.make_hard_link(
                    &parent,
                    name,
                    &confine_path(OsStr::from_bytes(&target).as_ref()),
                )?;
            }
            EntryType::Symlink => {
                create_or_replace(dir_fd, name, || symlinkat(&*target, dir_fd, name))?;
                self.set_owner_and_mtime_at(dir_fd, name, &attributes)?;
            }
            EntryType::Fifo => {
                create_or_replace(dir_fd, name, || {
                    mknodat(dir_fd, name, FileType::Fifo, Mode::RUSR, 0)
                })?;
                self.set_owner_and_mtime_at(dir_fd, name, &attributes)?;
                chmodat(dir_fd, name, Mode::from_raw_mode(attributes.mode), AtFlags::empty())?;
            }
            _ => self.extract_file(dir_fd, name, entry, &attributes)?,
        }
        self.last_parent = Some((parent_path.into(), parent));
        Ok(())
    }

    /// Counts `path` toward the memory limit for paths, and returns an owned copy.
    fn count_and_copy_path(&mut self, path: &Path) -> PathBuf {
        self.path_memory_bytes += path.as_os_str().len() + PATH_OVERHEAD_BYTES;
        path.into()
    }

    /// Opens a directory whose path has no symlinks.
    fn open_resolved_directory(&self, path: &Path) -> Result<OwnedFd, Errno> {
        let flags = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        openat2(&self.root_fd, Path::new(".").join(path), DIRECTORY_FLAGS, Mode::empty(), flags)
    }

    /// Resolves those symlinks in `path` that this layer contains. The resulting path need not
    /// exist in this layer.
    fn resolve_symlinks(&self, path: &Path) -> io::Result<PathBuf> {
        resolve_symlinks_with(path, |prefix| match readlinkat(&self.root_fd, prefix, Vec::new()) {
            Ok(target) => Ok(Some(OsStr::from_bytes(target.as_bytes()).into())),
            Err(Errno::INVAL | Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(errno) => Err(errno.into()),
        })
    }

    /// Opens a directory, and creates the missing parts of its path.
    fn ensure_directory(&mut self, path: &Path) -> io::Result<OpenDirectory> {
        if let Ok(dir_fd) = self.open_resolved_directory(path) {
            return Ok(OpenDirectory { path: path.into(), dir_fd });
        }
        let mut parent = OpenDirectory { path: PathBuf::new(), dir_fd: self.root_fd.try_clone()? };
        for name in &self.resolve_symlinks(path)? {
            parent.path.push(name);
            parent.dir_fd = match file_type_at(&parent.dir_fd, name)? {
                None => {
                    let path = self.count_and_copy_path(&parent.path);
                    self.gaps.implicit_directories.insert(path);
                    create_directory(&parent.dir_fd, name)?
                }
                // The only character devices in a layer are whiteouts.
                Some(FileType::CharacterDevice) => create_directory(&parent.dir_fd, name)?,
                Some(_) => {
                    openat(&parent.dir_fd, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty())?
                }
            };
        }
        Ok(parent)
    }

    fn extract_directory(
        &mut self,
        parent: &OpenDirectory,
        name: &OsStr,
        attributes: &Attributes,
    ) -> io::Result<()> {
        let open_result =
            openat(&parent.dir_fd, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty());
        let directory = open_result.or_else(|_| create_directory(&parent.dir_fd, name))?;
        self.set_owner_and_xattrs(&directory, attributes)?;
        let path = self.count_and_copy_path(&parent.path.join(name));
        self.gaps.implicit_directories.remove(&path);
        self.deferred_attributes.insert(path, (attributes.mode, attributes.mtime_s));
        Ok(())
    }

    /// Creates a hard link. If its target is not in this layer, records the link in `gaps` instead.
    fn make_hard_link(
        &mut self,
        parent: &OpenDirectory,
        name: &OsStr,
        target: &Path,
    ) -> io::Result<()> {
        let (target_parent, target_name) =
            target.parent().zip(target.file_name()).ok_or(Errno::INVAL)?;
        let (target_parent, target_dir) = match self.open_resolved_directory(target_parent) {
            Ok(target_dir) => (target_parent.to_path_buf(), Some(target_dir)),
            Err(_) => self
                .resolve_symlinks(target_parent)
                .map(|resolved| (resolved.clone(), self.open_resolved_directory(&resolved).ok()))?,
        };
        let target = target_parent.join(target_name);
        let is_whiteout = |kind: FileType| kind == FileType::CharacterDevice;
        if let Some(target_dir) = target_dir
            && file_type_at(&target_dir, target_name)?.is_some_and(|kind| !is_whiteout(kind))
        {
            let dir_fd = &parent.dir_fd;
            return create_or_replace(dir_fd, name, || {
                linkat(&target_dir, target_name, dir_fd, name, AtFlags::empty())
            });
        }
        // If the target is itself a recorded link, use that link's target.
        let target = self.gaps.hard_links.get(&target).cloned().unwrap_or(target);
        let path = self.count_and_copy_path(&parent.path.join(name));
        let target = self.count_and_copy_path(&target);
        self.gaps.hard_links.insert(path, target);
        Ok(())
    }

    fn extract_file(
        &mut self,
        dir_fd: &OwnedFd,
        name: &OsStr,
        content: &mut impl Read,
        attributes: &Attributes,
    ) -> Result<(), ExtractError> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(create_or_replace(dir_fd, name, || {
            openat(dir_fd, name, flags, Mode::RWXU)
        })?);
        loop {
            let count = content.read(&mut self.buffer).map_err(ExtractError::Read)?;
            if count == 0 {
                break;
            }
            file.write_all(&self.buffer[..count]).map_err(ExtractError::Write)?;
            self.count_bytes_and_check_disk(count as u64)?;
        }
        // Set the owner first, since `chown` clears the setuid bits.
        self.set_owner_and_xattrs(&file, attributes)?;
        let agent_access_bits = if self.runs_as_root { 0 } else { 0o400 };
        fchmod(&file, Mode::from_raw_mode(attributes.mode | agent_access_bits))?;
        Ok(futimens(&file, &timestamps_from_mtime(attributes.mtime_s))?)
    }

    fn set_owner_and_xattrs(&self, file: impl AsFd, attributes: &Attributes) -> Result<(), Errno> {
        if self.runs_as_root {
            fchown(
                &file,
                Some(Uid::from_raw(attributes.uid)),
                Some(Gid::from_raw(attributes.gid)),
            )?;
        }
        for (name, value) in &attributes.xattrs {
            // Ignore errors: not every file system supports extended attributes, and some need
            // root.
            let _ = fsetxattr(&file, &**name, value, XattrFlags::empty());
        }
        Ok(())
    }

    /// Sets the owner and the time of a symlink or FIFO, which cannot be opened.
    fn set_owner_and_mtime_at(
        &self,
        dir_fd: &OwnedFd,
        name: &OsStr,
        attributes: &Attributes,
    ) -> Result<(), Errno> {
        if self.runs_as_root {
            let uid = Uid::from_raw(attributes.uid);
            let gid = Gid::from_raw(attributes.gid);
            chownat(dir_fd, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        }
        utimensat(
            dir_fd,
            name,
            &timestamps_from_mtime(attributes.mtime_s),
            AtFlags::SYMLINK_NOFOLLOW,
        )
    }

    /// Applies an archive entry whose name starts with `.wh.`.
    fn apply_whiteout(&mut self, parent: &OpenDirectory, entry_name: &OsStr) -> Result<(), Errno> {
        if entry_name.as_bytes() == OPAQUE_WHITEOUT_NAME {
            return make_opaque(&parent.dir_fd);
        }
        let name = OsStr::from_bytes(&entry_name.as_bytes()[WHITEOUT_PREFIX.len()..]);
        if matches!(name.as_bytes(), b"" | b"." | b"..") {
            return Err(Errno::INVAL);
        }
        self.make_whiteout(parent, name)
    }

    /// Hides `name` in the lower layers. If this layer already has an entry of that name, that
    /// entry is kept instead, and is made opaque if it is a directory.
    fn make_whiteout(&mut self, parent: &OpenDirectory, name: &OsStr) -> Result<(), Errno> {
        match mknodat(&parent.dir_fd, name, FileType::CharacterDevice, Mode::empty(), 0) {
            Err(Errno::EXIST) => {
                self.gaps.implicit_directories.remove(&parent.path.join(name));
                let existing =
                    openat(&parent.dir_fd, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty());
                existing.map_or(Ok(()), make_opaque)
            }
            Ok(()) if !self.gaps.whiteout_directories.contains(&parent.path) => {
                let path = self.count_and_copy_path(&parent.path);
                self.gaps.whiteout_directories.insert(path);
                Ok(())
            }
            result => result,
        }
    }

    /// Counts written bytes, and fails if the disk is nearly full: a small archive can expand to
    /// any size, and the last free space is reserved for running jobs.
    fn count_bytes_and_check_disk(&mut self, bytes: u64) -> Result<(), Errno> {
        self.bytes_since_disk_check += bytes;
        if self.bytes_since_disk_check < DISK_CHECK_INTERVAL_BYTES {
            return Ok(());
        }
        self.bytes_since_disk_check = 0;
        disk::detect_shortage(self.destination).map_or(Ok(()), |_shortage| Err(Errno::NOSPC))
    }

    /// Applies the deferred attributes of directories, and saves the gaps.
    fn finish(self) -> io::Result<()> {
        for (path, (mode, mtime_s)) in &self.deferred_attributes {
            // A later entry may have replaced the directory.
            let Ok(directory) = self.open_resolved_directory(path) else { continue };
            let agent_access_bits = if self.runs_as_root { 0 } else { 0o700 };
            let mode = Mode::from_raw_mode(mode | agent_access_bits);
            let _ = fchmod(&directory, mode)
                .and(futimens(&directory, &timestamps_from_mtime(*mtime_s)));
        }
        self.gaps.save(self.destination)
    }
}

/// The type of a directory entry, or `None` if it does not exist.
fn file_type_at(dir_fd: &OwnedFd, name: &OsStr) -> Result<Option<FileType>, Errno> {
    match statat(dir_fd, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(None),
        stat => Ok(Some(FileType::from_raw_mode(stat?.st_mode))),
    }
}

/// Creates a directory. If it replaces a file or a whiteout, it is made opaque, so that the lower
/// layers stay hidden.
fn create_directory(dir_fd: &OwnedFd, name: &OsStr) -> io::Result<OwnedFd> {
    let was_name_free = mkdirat(dir_fd, name, Mode::RWXU).is_ok();
    if !was_name_free {
        create_or_replace(dir_fd, name, || mkdirat(dir_fd, name, Mode::RWXU))?;
    }
    let directory = openat(dir_fd, name, DIRECTORY_FLAGS | OFlags::NOFOLLOW, Mode::empty())?;
    fchmod(&directory, Mode::from_raw_mode(0o755))?;
    if !was_name_free {
        make_opaque(&directory)?;
    }
    Ok(directory)
}

/// Creates the entry `name` by calling `create`. If the name is taken, removes the earlier entry
/// and calls `create` again.
fn create_or_replace<T>(
    dir_fd: &OwnedFd,
    name: &OsStr,
    create: impl Fn() -> Result<T, Errno>,
) -> io::Result<T> {
    match create() {
        Err(Errno::EXIST) => {
            if unlinkat(dir_fd, name, AtFlags::empty()).is_err() {
                remove_tree(
                    &Path::new(&format!("/proc/self/fd/{}", dir_fd.as_raw_fd())).join(name),
                )?;
            }
            Ok(create()?)
        }
        result => Ok(result?),
    }
}

/// Removes a file or a whole directory, if it exists. A symlink is removed, not followed.
fn remove_tree(path: &Path) -> io::Result<()> {
    let mut should_continue = || true;
    match tree::remove(path, &mut should_continue) {
        RemoveOutcome::Failed(message) => Err(io::Error::other(message)),
        RemoveOutcome::Complete | RemoveOutcome::Interrupted => Ok(()),
    }
}

#[cfg(test)]
mod tests;
