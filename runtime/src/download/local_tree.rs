//! Writes downloaded files to the local disk.
//!
//! **Invariants.** No symlink below the local directory is followed: if a symlink exists where a
//! file or directory is to be written, it is replaced. An existing file is replaced only by a
//! complete one, and an interrupted download resumes. A new file gets its final name only when it
//! is complete, with one exception that [`LocalTree::write_file`] describes.

use super::attributes::{file_mode, finish_directory, finish_file, set_time};
use super::batches::run_blocking;
use super::progress::ProgressMeter;
use super::scan::RemoteFile;
use super::{
    DownloadError, DownloadOptions, FileAttributes, LocatedEntry, RemoteDirectory, RemoteEntryKind,
    RemoteError,
};
use crate::archive::ContentHasher;
use crate::digest::{Hash, Sha256, hex};
use bytes::Bytes;
use futures_util::StreamExt;
use rustix::fs::OFlags;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use tokio::sync::mpsc;

/// The suffix of a file's name until the file is complete. The suffix is not the common `.part`,
/// because a download would then overwrite the `.part` files of users and other programs.
pub const PARTIAL_SUFFIX: &str = ".yard-part";
/// The longest file name on common file systems.
const FILE_NAME_BYTES_MAX: usize = 255;
/// How many bytes at the end of a partial file are compared with the remote file before the
/// download resumes.
const COMPARED_TAIL_BYTES: u64 = 64 * 1024;
/// Up to this many small files are flushed one by one. For more, flushing the whole file system is
/// faster, although that also waits for the writes of other programs.
#[cfg(target_os = "linux")]
const SEPARATELY_FLUSHED_FILES_MAX: usize = 64;
/// The largest read while a local file is hashed.
const HASH_BUFFER_BYTES_MAX: usize = 256 * 1024;
/// The most received chunks of one file that wait for the disk.
const QUEUED_CHUNKS_MAX: usize = 8;

/// Downloads one file from the first of `file.nodes`; no other node is tried. Returns the file's
/// size, and the number of its bytes that an earlier, interrupted download had already stored.
/// Creates the parent directories of `local_path`.
///
/// # Errors
/// If the remote file cannot be read, or the local disk cannot be written.
pub async fn download_file<R: RemoteDirectory>(
    remote: &R,
    file: &LocatedEntry,
    local_path: &Path,
    options: DownloadOptions,
) -> Result<(u64, u64), DownloadError<R::Error>> {
    let len = if let RemoteEntryKind::File { len, .. } = file.kind { len } else { 0 };
    check_space(len, options)?;
    let is_executable = matches!(file.kind, RemoteEntryKind::File { executable: Some(true), .. });
    let (path, attributes) = (file.path.clone(), file.attributes);
    let remote_file = RemoteFile { node: file.nodes[0], path, len, is_executable, attributes };
    if let Some(parent) = local_path.parent() {
        fs::create_dir_all(parent).map_err(local_error(parent))?;
    }
    let meter = ProgressMeter::start(remote, /* total_files */ 1, len);
    fetch_resumable(remote, &remote_file, local_path, options, &meter).await
}

/// Flushes the file system that contains `directory`.
///
/// # Errors
/// If data cannot be written.
pub fn flush_file_system(directory: &Path) -> io::Result<()> {
    let directory = File::open(directory)?;
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(&directory)?;
    #[cfg(not(target_os = "linux"))]
    rustix::fs::sync();
    directory.sync_all()
}

/// Fails if `needed_bytes` exceeds the free disk space in `options`.
pub(super) fn check_space<E>(
    needed_bytes: u64,
    options: DownloadOptions,
) -> Result<(), DownloadError<E>> {
    let Some(free_bytes) = options.free_bytes.filter(|free_bytes| needed_bytes > *free_bytes)
    else {
        return Ok(());
    };
    let needed_mib = needed_bytes.div_ceil(1 << 20);
    let free_mib = free_bytes >> 20;
    Err(DownloadError::NoSpace(format!(
        "the download needs {needed_mib} MiB of disk, and {free_mib} MiB are free"
    )))
}

/// The local directory that a download is written to. The paths that its methods take are relative
/// to `root`.
#[derive(Clone)]
pub(super) struct LocalTree {
    root: PathBuf,
    options: DownloadOptions,
    was_empty: bool,
}

impl LocalTree {
    pub(super) fn create<E>(
        root: &Path,
        options: DownloadOptions,
    ) -> Result<LocalTree, DownloadError<E>> {
        let was_empty = match fs::read_dir(root) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let local_tree = LocalTree { root: root.into(), options, was_empty };
        fs::create_dir_all(root)
            .and_then(|()| local_tree.make_readable_if_job_input(root))
            .map_err(local_error(root))?;
        Ok(local_tree)
    }

    /// Whether the directory was empty or absent before this download.
    pub(super) fn was_empty(&self) -> bool {
        self.was_empty
    }

    pub(super) fn local_path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// Creates a directory and its parents, replacing any symlinks among them.
    pub(super) fn create_directory<E>(&self, path: &str) -> Result<(), DownloadError<E>> {
        let mut local_path = self.root.clone();
        for component in path.split('/') {
            local_path.push(component);
            if !local_path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
                remove_if_symlink(&local_path)
                    .and_then(|()| fs::create_dir(&local_path))
                    .and_then(|()| self.make_readable_if_job_input(&local_path))
                    .map_err(local_error(&local_path))?;
            }
        }
        Ok(())
    }

    /// Sets the attributes of a directory whose entries are complete.
    pub(super) fn finish_directory<E>(
        &self,
        path: &str,
        attributes: FileAttributes,
    ) -> Result<(), DownloadError<E>> {
        let local_path = self.local_path(path);
        finish_directory(&local_path, attributes, self.options).map_err(local_error(&local_path))
    }

    /// Sets the attributes of a file that an earlier download has stored.
    pub(super) fn update_attributes(&self, path: &str, file: &RemoteFile) -> io::Result<()> {
        finish_file(&File::open(self.local_path(path))?, file, self.options)
    }

    /// Downloads a file, and returns its size.
    pub(super) async fn fetch_file<R: RemoteDirectory>(
        &self,
        remote: &R,
        file: &RemoteFile,
        path: &str,
        meter: &ProgressMeter<'_, R>,
    ) -> Result<u64, DownloadError<R::Error>> {
        fetch_resumable(remote, file, &self.local_path(path), self.options, meter)
            .await
            .map(|(len, _)| len)
    }

    /// Writes a file whose data has arrived completely, without flushing it.
    ///
    /// If `root` was empty before the download, the file is created under its final name, which
    /// saves a rename. If the process is killed between creating and writing the file, the file
    /// stays empty until the download is repeated.
    pub(super) fn write_file(
        &self,
        path: &str,
        data: &[u8],
        remote_file: &RemoteFile,
    ) -> io::Result<()> {
        let mut new_file = OpenOptions::new();
        new_file.write(true).create_new(true).mode(file_mode(remote_file, self.options));
        let write = |mut file: File, file_path: &Path| {
            let result = file.write_all(data).and_then(|()| {
                if self.options.is_job_input {
                    finish_file(&file, remote_file, self.options)
                } else {
                    set_time(&file, remote_file.attributes)
                }
            });
            result.inspect_err(|_| drop(fs::remove_file(file_path)))
        };
        let local_path = self.local_path(path);
        if self.was_empty {
            match new_file.open(&local_path) {
                // On a file system that ignores case, this download may have created the file under
                // a name that differs only in case. It is then replaced below.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                file => return write(file?, &local_path),
            }
        }
        let partial_path = partial_file_path(&local_path);
        remove_if_exists(&partial_path)?;
        write(new_file.open(&partial_path)?, &partial_path)?;
        fs::rename(&partial_path, &local_path)
    }

    /// Flushes files that [`LocalTree::write_file`] wrote. A job's input is not flushed: it is a
    /// temporary copy for one assignment, which does not survive a crash of its node either.
    pub(super) fn flush_files(&self, paths: &[String]) -> io::Result<()> {
        if self.options.is_job_input || self.options.skips_flush {
            return Ok(());
        }
        #[cfg(target_os = "linux")]
        if paths.len() > SEPARATELY_FLUSHED_FILES_MAX {
            return flush_file_system(&self.root);
        }
        paths.iter().try_for_each(|path| File::open(self.local_path(path))?.sync_all())
    }

    /// The hash of the local file at `path`, if that is a regular file with the size and the mode
    /// that a download of `remote_file` would give it. The hash is of the same kind as `kind`.
    pub(super) fn hash_if_metadata_matches(
        &self,
        path: &str,
        remote_file: &RemoteFile,
        kind: &Hash,
    ) -> Option<Hash> {
        let local_path = self.local_path(path);
        let metadata = local_path.symlink_metadata().ok()?;
        let mode = metadata.permissions().mode();
        let metadata_matches = metadata.is_file()
            && metadata.len() == remote_file.len
            && (mode & 0o100 != 0) == remote_file.is_executable
            && (!self.options.is_job_input || mode & 0o644 == 0o644);
        if !metadata_matches {
            return None;
        }
        let mut file = File::open(&local_path).ok()?;
        let len = usize::try_from(remote_file.len).unwrap_or(usize::MAX);
        let mut buffer = vec![0; len.clamp(1, HASH_BUFFER_BYTES_MAX)];
        let mut hasher = ContentHasher::default();
        loop {
            match file.read(&mut buffer).ok()? {
                0 => return Some(hasher.finish(kind)),
                read_bytes => hasher.update(kind, &buffer[..read_bytes]),
            }
        }
    }

    /// Creates a symlink, replacing any file or symlink at `path`.
    pub(super) fn create_symlink<E>(
        &self,
        path: &str,
        target: &str,
    ) -> Result<(), DownloadError<E>> {
        let local_path = self.local_path(path);
        remove_if_exists(&local_path)
            .and_then(|()| symlink(target, &local_path))
            .map_err(local_error(&local_path))
    }

    /// Hard-links a downloaded file, or copies it if the file system has no hard links.
    pub(super) fn link_or_copy<E>(
        &self,
        source_path: &str,
        destination_path: &str,
    ) -> Result<(), DownloadError<E>> {
        let source_path = self.local_path(source_path);
        let destination_path = self.local_path(destination_path);
        remove_if_exists(&destination_path).map_err(local_error(&destination_path))?;
        fs::hard_link(&source_path, &destination_path)
            .or_else(|_| fs::copy(&source_path, &destination_path).map(drop))
            .map_err(local_error(&destination_path))
    }

    /// Makes a directory world-readable if the download is a job's input.
    fn make_readable_if_job_input(&self, directory: &Path) -> io::Result<()> {
        if self.options.is_job_input {
            fs::set_permissions(directory, Permissions::from_mode(0o755))
        } else {
            Ok(())
        }
    }
}

/// Whether a remote file has the same content as a local file. A remote file that its node cannot
/// read counts as different, but an unreachable node is an error.
pub(super) async fn has_same_content<R: RemoteDirectory>(
    remote: &R,
    file: &RemoteFile,
    local_path: &Path,
) -> Result<bool, DownloadError<R::Error>> {
    let mut local_file = File::open(local_path).map_err(local_error(local_path))?;
    let mut chunks = remote.read(file.node, &file.path, 0);
    while let Some(chunk) = chunks.next().await {
        let chunk = match chunk {
            Ok(chunk) => chunk,
            Err(error) if error.is_unreachable() => return Err(DownloadError::Remote(error)),
            Err(_) => return Ok(false),
        };
        let mut local_chunk = vec![0; chunk.len()];
        if local_file.read_exact(&mut local_chunk).is_err() || local_chunk != chunk {
            return Ok(false);
        }
    }
    // The local file must end here too.
    Ok(local_file.read(&mut [0]).map_err(local_error(local_path))? == 0)
}

/// Downloads a file to its partial file, and then renames it to `local_path`.
/// Returns the file's size, and the offset at which the download resumed.
async fn fetch_resumable<R: RemoteDirectory>(
    remote: &R,
    file: &RemoteFile,
    local_path: &Path,
    options: DownloadOptions,
    meter: &ProgressMeter<'_, R>,
) -> Result<(u64, u64), DownloadError<R::Error>> {
    let partial_path = partial_file_path(local_path);
    let mut partial_file = open_partial_file(&partial_path, file_mode(file, options))
        .map_err(local_error(&partial_path))?;
    let resume_offset = resumable_len(remote, file, &partial_file).await;
    partial_file
        .set_len(resume_offset)
        .and_then(|()| partial_file.seek(SeekFrom::Start(resume_offset)))
        .map_err(local_error(&partial_path))?;
    meter.add_kept(/* files */ 0, resume_offset);
    // Another thread writes, so that this one keeps receiving.
    let (sender, mut receiver) = mpsc::channel::<Bytes>(QUEUED_CHUNKS_MAX);
    let write = run_blocking(move || {
        while let Some(chunk) = receiver.blocking_recv() {
            partial_file.write_all(&chunk)?;
        }
        io::Result::Ok(partial_file)
    });
    let mut stored_len = resume_offset;
    let receive = async {
        let sender = sender;
        let mut chunks = remote.read(file.node, &file.path, resume_offset);
        while let Some(chunk) = chunks.next().await.transpose()? {
            stored_len += chunk.len() as u64;
            meter.add_received(/* files */ 0, chunk.len() as u64);
            if sender.send(chunk).await.is_err() {
                break;
            }
        }
        Ok::<(), R::Error>(())
    };
    let (written, received) = futures_util::future::join(write, receive).await;
    if received.is_err() && stored_len == 0 {
        // There is nothing to resume.
        let _ = fs::remove_file(&partial_path);
    }
    let partial_file = written.map_err(local_error(&partial_path))?;
    received.map_err(DownloadError::Remote)?;
    let (remote_file, final_path) = (file.clone(), local_path.to_path_buf());
    let finish = move || {
        finish_file(&partial_file, &remote_file, options)?;
        if !options.is_job_input && !options.skips_flush {
            partial_file.sync_all()?;
        }
        fs::rename(&partial_path, final_path)
    };
    run_blocking(finish).await.map_err(local_error(local_path))?;
    meter.add_received(/* files */ 1, /* bytes */ 0);
    Ok((stored_len, resume_offset))
}

/// The path of a file until its download is complete: `local_path` with `PARTIAL_SUFFIX`. The
/// suffix is repeated while a directory exists at that path.
#[must_use]
pub fn partial_file_path(local_path: &Path) -> PathBuf {
    let mut partial_path = append_partial_suffix(local_path);
    while partial_path.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        partial_path = append_partial_suffix(&partial_path);
    }
    partial_path
}

/// Appends `PARTIAL_SUFFIX` to a path. A file name that would become too long is replaced by its
/// hash.
fn append_partial_suffix(local_path: &Path) -> PathBuf {
    let name = local_path.file_name().unwrap_or_default();
    if name.len() + PARTIAL_SUFFIX.len() > FILE_NAME_BYTES_MAX {
        let mut hasher = Sha256::default();
        hasher.update(name.as_encoded_bytes());
        return local_path.with_file_name(format!("{}{PARTIAL_SUFFIX}", hex(&hasher.finish())));
    }
    let mut partial_path = local_path.as_os_str().to_os_string();
    partial_path.push(PARTIAL_SUFFIX);
    PathBuf::from(partial_path)
}

fn open_partial_file(partial_path: &Path, mode: u32) -> io::Result<File> {
    // A write through a symlink or a hard link would change another file. A read-only file remains
    // if a download is interrupted after it has set the mode.
    let is_unusable = |metadata: fs::Metadata| {
        metadata.is_symlink() || metadata.nlink() > 1 || metadata.permissions().readonly()
    };
    if partial_path.symlink_metadata().is_ok_and(is_unusable) {
        remove_if_exists(partial_path)?;
    }
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(mode | 0o200);
    options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(partial_path)
}

/// How many bytes of a partial file can be kept: all of them if its end matches the remote file,
/// otherwise none.
async fn resumable_len<R: RemoteDirectory>(
    remote: &R,
    file: &RemoteFile,
    partial_file: &File,
) -> u64 {
    let partial_len = partial_file.metadata().map_or(0, |metadata| metadata.len());
    let tail_offset = partial_len.saturating_sub(COMPARED_TAIL_BYTES);
    let mut local_tail = vec![0; usize::try_from(partial_len - tail_offset).unwrap_or(0)];
    if partial_len == 0 || partial_file.read_exact_at(&mut local_tail, tail_offset).is_err() {
        return 0;
    }
    let mut chunks = remote.read(file.node, &file.path, tail_offset);
    let mut remote_tail = Vec::new();
    while remote_tail.len() < local_tail.len()
        && let Some(Ok(chunk)) = chunks.next().await
    {
        remote_tail.extend_from_slice(&chunk);
    }
    if remote_tail.starts_with(&local_tail) { partial_len } else { 0 }
}

fn remove_if_symlink(path: &Path) -> io::Result<()> {
    if path.is_symlink() { remove_if_exists(path) } else { Ok(()) }
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn local_error<E>(path: &Path) -> impl Fn(io::Error) -> DownloadError<E> {
    move |error| DownloadError::Local(path.into(), error)
}
