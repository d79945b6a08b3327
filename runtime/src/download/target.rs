//! Writes downloaded files to the local disk.
//!
//! **Invariants.** No symlink below the target directory is followed: one that is in the way is
//! replaced. A file gets its name when it is complete, and an interrupted download resumes.

use super::scan::RemoteFile;
use super::{DownloadError, Kind, Located, Options, Remote, RemoteError};
use futures_util::StreamExt;
use rustix::fs::OFlags;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

/// Ends the name of a file until it is complete.
pub(super) const PART: &str = ".part";
/// Bytes at the end of a partial file that are compared before the download resumes.
const COMPARED_BYTES: u64 = 64 * 1024;

/// Downloads one file from the first node that has it. Returns its size, and how many of these
/// bytes an interrupted download had already stored.
///
/// # Errors
/// If it cannot be read, or the local disk cannot be written.
pub async fn download_file<R: Remote>(
    remote: &R,
    file: &Located,
    to: &Path,
    options: Options,
) -> Result<(u64, u64), DownloadError<R::Error>> {
    if let Kind::File { len, .. } = file.kind {
        check_space(len, options)?;
    }
    let executable = matches!(file.kind, Kind::File { executable: Some(true), .. });
    let file = RemoteFile { node: file.nodes[0], path: file.path.clone(), len: 0, executable };
    fetch(remote, &file, to, options).await
}

/// Refuses a download that would not fit.
pub(super) fn check_space<E>(bytes: u64, options: Options) -> Result<(), DownloadError<E>> {
    let Some(free) = options.bytes_max.filter(|free| bytes > *free) else { return Ok(()) };
    let (needed, free) = (bytes.div_ceil(1 << 20), free >> 20);
    Err(DownloadError::NoSpace(format!(
        "the download needs {needed} MiB of disk, and {free} MiB are free"
    )))
}

/// The directory that a download is written to.
pub(super) struct Target {
    root: PathBuf,
    options: Options,
}

impl Target {
    pub(super) fn create<E>(root: &Path, options: Options) -> Result<Target, DownloadError<E>> {
        let target = Target { root: root.into(), options };
        fs::create_dir_all(root).and_then(|()| target.open_up(root)).map_err(local(root))?;
        Ok(target)
    }

    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// Makes a path and all its parents real directories.
    pub(super) fn directory<E>(&self, path: &str) -> Result<(), DownloadError<E>> {
        let mut at = self.root.clone();
        for part in path.split('/') {
            at.push(part);
            if !at.symlink_metadata().is_ok_and(|found| found.is_dir()) {
                let made = remove_link(&at).and_then(|()| fs::create_dir(&at));
                made.and_then(|()| self.open_up(&at)).map_err(local(&at))?;
            }
        }
        Ok(())
    }

    /// Downloads a file, and returns its size.
    pub(super) async fn file<R: Remote>(
        &self,
        remote: &R,
        file: &RemoteFile,
        path: &str,
    ) -> Result<u64, DownloadError<R::Error>> {
        fetch(remote, file, &self.path(path), self.options).await.map(|(len, _)| len)
    }

    pub(super) fn link<E>(&self, path: &str, target: &str) -> Result<(), DownloadError<E>> {
        let at = self.path(path);
        remove(&at).and_then(|()| symlink(target, &at)).map_err(local(&at))
    }

    /// Gives a downloaded file a second name; a copy where the file system has no hard links.
    pub(super) fn duplicate<E>(&self, from: &str, to: &str) -> Result<(), DownloadError<E>> {
        let (from, to) = (self.path(from), self.path(to));
        remove(&to).map_err(local(&to))?;
        fs::hard_link(&from, &to).or_else(|_| fs::copy(&from, &to).map(drop)).map_err(local(&to))
    }

    fn open_up(&self, directory: &Path) -> io::Result<()> {
        match self.options.for_job {
            true => fs::set_permissions(directory, Permissions::from_mode(0o755)),
            false => Ok(()),
        }
    }
}

/// Whether a remote file has the content of a local one. One that cannot be read has not.
pub(super) async fn is_same<R: Remote>(
    remote: &R,
    file: &RemoteFile,
    here: &Path,
) -> Result<bool, DownloadError<R::Error>> {
    let mut local_file = File::open(here).map_err(local(here))?;
    let mut pieces = remote.read(file.node, &file.path, 0);
    while let Some(piece) = pieces.next().await {
        let piece = match piece {
            Ok(piece) => piece,
            Err(error) if error.is_unreachable() => return Err(DownloadError::Remote(error)),
            Err(_) => return Ok(false),
        };
        let mut expected = vec![0; piece.len()];
        if local_file.read_exact(&mut expected).is_err() || expected != piece {
            return Ok(false);
        }
    }
    Ok(local_file.read(&mut [0]).map_err(local(here))? == 0)
}

async fn fetch<R: Remote>(
    remote: &R,
    file: &RemoteFile,
    to: &Path,
    options: Options,
) -> Result<(u64, u64), DownloadError<R::Error>> {
    let mut part = to.as_os_str().to_os_string();
    part.push(PART);
    let part = PathBuf::from(part);
    let mut out = open_part(&part).map_err(local(&part))?;
    let offset = resumable(remote, file, &out).await;
    out.set_len(offset).and_then(|()| out.seek(SeekFrom::Start(offset))).map_err(local(&part))?;
    let (mut pieces, mut len) = (remote.read(file.node, &file.path, offset), offset);
    while let Some(piece) = pieces.next().await {
        if piece.is_err() && len == 0 {
            // There is nothing to resume.
            let _ = fs::remove_file(&part);
        }
        let piece = piece.map_err(DownloadError::Remote)?;
        out.write_all(&piece).map_err(local(&part))?;
        len += piece.len() as u64;
    }
    finish(&out, file.executable, options)
        .and_then(|()| fs::rename(&part, to))
        .map_err(local(to))?;
    Ok((len, offset))
}

fn open_part(part: &Path) -> io::Result<File> {
    remove_link(part)?;
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false);
    options.custom_flags(OFlags::NOFOLLOW.bits().cast_signed()).open(part)
}

fn finish(file: &File, executable: bool, options: Options) -> io::Result<()> {
    let before = file.metadata()?.permissions().mode() & 0o777;
    let plain = if options.for_job { 0o644 } else { before & 0o666 };
    // Executable for those who may read it, so that the umask applies.
    let mode = if executable { plain | (plain & 0o444) >> 2 } else { plain };
    // Some file systems have fixed modes, in which every file is executable.
    if mode != before && (executable || options.for_job) {
        file.set_permissions(Permissions::from_mode(mode))?;
    }
    if options.for_job { Ok(()) } else { file.sync_all() }
}

/// How many bytes of a partial file can be kept: all if its end matches the remote file, else none.
async fn resumable<R: Remote>(remote: &R, file: &RemoteFile, part: &File) -> u64 {
    let len = part.metadata().map_or(0, |found| found.len());
    let from = len.saturating_sub(COMPARED_BYTES);
    let mut here = vec![0; usize::try_from(len - from).unwrap_or(0)];
    if len == 0 || part.read_exact_at(&mut here, from).is_err() {
        return 0;
    }
    let (mut pieces, mut there) = (remote.read(file.node, &file.path, from), Vec::new());
    while there.len() < here.len()
        && let Some(Ok(piece)) = pieces.next().await
    {
        there.extend_from_slice(&piece);
    }
    if there.starts_with(&here) { len } else { 0 }
}

fn remove_link(path: &Path) -> io::Result<()> {
    if path.is_symlink() { remove(path) } else { Ok(()) }
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn local<E>(path: &Path) -> impl Fn(io::Error) -> DownloadError<E> {
    move |error| DownloadError::Local(path.into(), error)
}
