//! Handles requests for *image files*: images that are stored as an archive, an OCI layout or a
//! squashfs file. This code runs in the *reader*, a child process of the agent. A reader that works
//! for a job switches to the job's user before it handles any request.

use super::program::ResponseWriter;
use super::{ImageVolume, PIECE_BYTES_MAX, ReaderRequest};
use crate::ImageFailure;
use crate::compression::{decompressing_reader, is_compressed};
use crate::unpack::confine_path;
use nix::libc;
use rustix::fs::{Mode, OFlags};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use yard_common::image::Digest;
use yard_runtime::digest::Sha256;

/// The search path for `unsquashfs`.
const UNSQUASHFS_SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The most searches of an archive for one request. Finding a file takes one, and each link that is
/// followed takes another. `docker save` stores a repeated layer as a link.
const ARCHIVE_SEARCHES_MAX: usize = 4;
/// The interval between keepalive messages.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);

/// The path of `unsquashfs`, if the node has it.
pub(crate) fn find_unsquashfs() -> Option<String> {
    let path = which::which_in("unsquashfs", Some(UNSQUASHFS_SEARCH_PATH), "/").ok()?;
    Some(path.display().to_string())
}

/// A volume that holds an image file.
pub(super) struct OpenVolume {
    /// Where the job sees the volume.
    job_path: String,
    /// The path by which this process reaches the volume. It replaces `job_path` in requests.
    reader_path: String,
    /// Keeps open the descriptor that `reader_path` refers to.
    _mount_fd: Option<OwnedFd>,
}

impl OpenVolume {
    /// Opens the volume, before the reader drops its privileges. `unsquashfs` inherits the
    /// descriptor.
    pub(super) fn open(
        ImageVolume { job_path, mount_point, source_path }: ImageVolume,
    ) -> io::Result<OpenVolume> {
        let open_mount_point = |mount_point| {
            rustix::fs::open(mount_point, OFlags::PATH | OFlags::DIRECTORY, Mode::empty())
        };
        let mount_fd = mount_point.map(open_mount_point).transpose()?;
        let prefix = mount_fd.as_ref().map(|fd| format!("/proc/self/fd/{}/", fd.as_raw_fd()));
        Ok(OpenVolume {
            job_path,
            reader_path: prefix.unwrap_or_default() + &source_path,
            _mount_fd: mount_fd,
        })
    }

    /// Handles a request whose path is on this volume. Error messages show the job's paths.
    pub(super) fn handle_request(
        &self,
        mut request: ReaderRequest,
        writer: &mut ResponseWriter,
    ) -> Result<(), ImageFailure> {
        if let ReaderRequest::ReadFile(path, _)
        | ReaderRequest::ReadFileFingerprint(path)
        | ReaderRequest::HashFile(path)
        | ReaderRequest::Unsquash(path) = &mut request
        {
            *path = path.replacen(&self.job_path, &self.reader_path, 1);
        }
        let with_job_paths = |failure: ImageFailure| ImageFailure {
            message: failure.message.replace(&self.reader_path, &self.job_path),
            ..failure
        };
        handle_request(&request, writer).map_err(with_job_paths)
    }
}

/// Handles a request for an image file.
pub(super) fn handle_request(
    request: &ReaderRequest,
    writer: &mut ResponseWriter,
) -> Result<(), ImageFailure> {
    match request {
        ReaderRequest::ReadFile(path, None) => send_file(Path::new(path), writer),
        ReaderRequest::ReadFile(path, Some(name)) if Path::new(path).is_dir() => {
            send_file(&Path::new(path).join(confine_path(Path::new(name))), writer)
        }
        ReaderRequest::ReadFile(path, Some(name)) => {
            send_archive_member(Path::new(path), Path::new(name), writer)
        }
        ReaderRequest::ReadFileFingerprint(path) => {
            // A file's fingerprint is a text that changes whenever the file does.
            let path = image_or_index_file(Path::new(path));
            let metadata =
                open_regular_file(&path)?.metadata().map_err(read_error_converter(&path))?;
            let size = metadata.len();
            let inode = (metadata.dev(), metadata.ino());
            let times =
                (metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec());
            writer.send_data(format!("{size} {inode:?} {times:?}").as_bytes())
        }
        ReaderRequest::CheckFileExists(path) => {
            let path = image_or_index_file(Path::new(path));
            match path.metadata() {
                // A denied access counts as success, because this check runs as the agent's user.
                // On an NFS share with `root_squash`, a job's user may have access that the agent
                // lacks.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
                metadata => metadata.map(drop).map_err(read_error_converter(&path)),
            }
        }
        ReaderRequest::HashFile(path) => {
            let path = Path::new(path);
            let mut hash = Sha256::default();
            let mut last_keepalive_at = Instant::now();
            for_each_piece(open_regular_file(path)?, path, |piece| {
                hash.update(piece);
                if last_keepalive_at.elapsed() < KEEPALIVE_INTERVAL {
                    return Ok(());
                }
                last_keepalive_at = Instant::now();
                writer.send_keepalive()
            })?;
            writer.send_data(Digest(hash.finish()).to_string().as_bytes())
        }
        ReaderRequest::Unsquash(path) => unsquash(path, writer),
        ReaderRequest::ResolveDigest(..)
        | ReaderRequest::ReadManifest(..)
        | ReaderRequest::ReadBlob(..)
        | ReaderRequest::CheckBlobs(..) => {
            Err(ImageFailure::node_error("internal error: registry request sent to a file reader"))
        }
    }
}

/// The image file itself, or the `index.json` if the path is an OCI layout directory.
fn image_or_index_file(path: &Path) -> PathBuf {
    if path.is_dir() { path.join("index.json") } else { path.into() }
}

/// Returns a function that converts a read error into a failure. A missing file, a denied access
/// and corrupt content are the job's fault. Any other OS error is blamed on the storage that holds
/// the file (the image's source), and is retried.
fn read_error_converter(path: &Path) -> impl Fn(io::Error) -> ImageFailure {
    move |error| {
        let path = path.display();
        match error.raw_os_error() {
            Some(libc::ENOENT | libc::ENOTDIR) => ImageFailure::job_error(format!(
                "{path} does not exist; put it on storage that all nodes share"
            )),
            Some(libc::EACCES) => {
                ImageFailure::job_error(format!("{path} is not readable by the job's user"))
            }
            Some(_) => ImageFailure::source_error(format!("cannot read {path}: {error}")),
            None => ImageFailure::job_error(format!("{path} is corrupt or not an image archive")),
        }
    }
}

fn open_regular_file(path: &Path) -> Result<File, ImageFailure> {
    // Without `O_NONBLOCK`, opening a FIFO would block until it has a writer.
    let open_result = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let file = open_result.map_err(read_error_converter(path))?;
    if file.metadata().map_err(read_error_converter(path))?.is_file() {
        Ok(file)
    } else {
        Err(ImageFailure::job_error(format!("{} is not a regular file", path.display())))
    }
}

fn for_each_piece(
    mut reader: impl Read,
    path: &Path,
    mut on_piece: impl FnMut(&[u8]) -> Result<(), ImageFailure>,
) -> Result<(), ImageFailure> {
    let mut piece = vec![0; PIECE_BYTES_MAX];
    loop {
        match reader.read(&mut piece).map_err(read_error_converter(path))? {
            0 => return Ok(()),
            count => on_piece(&piece[..count])?,
        }
    }
}

fn send_file(path: &Path, writer: &mut ResponseWriter) -> Result<(), ImageFailure> {
    let file = open_regular_file(path)?;
    writer.send_size(file.metadata().map_err(read_error_converter(path))?.len())?;
    for_each_piece(file, path, |piece| writer.send_data(piece))
}

/// Sends one file (a *member*) of a tar archive. A compressed archive allows no seeking, so it is
/// read up to that member.
fn send_archive_member(
    path: &Path,
    name: &Path,
    writer: &mut ResponseWriter,
) -> Result<(), ImageFailure> {
    let mut name = confine_path(name);
    for _ in 0..ARCHIVE_SEARCHES_MAX {
        let mut file = BufReader::new(open_regular_file(path)?);
        let link_target = if is_compressed(file.fill_buf().map_err(read_error_converter(path))?) {
            let stream = decompressing_reader(file).map_err(read_error_converter(path))?;
            let stream = KeepaliveStream {
                inner: stream,
                writer: writer.try_clone()?,
                last_keepalive_at: Instant::now(),
            };
            let mut archive = tar::Archive::new(stream);
            find_and_send_member(archive.entries(), path, &name, writer)?
        } else {
            find_and_send_member(tar::Archive::new(file).entries_with_seek(), path, &name, writer)?
        };
        let Some(target) = link_target else { return Ok(()) };
        name = confine_path(&target);
    }
    // A longer chain of links counts as a corrupt archive.
    Err(read_error_converter(path)(io::ErrorKind::InvalidData.into()))
}

/// Wraps the decompressed stream of an archive, and sends keepalives while it is read, since
/// skipping unneeded members may take long.
struct KeepaliveStream<R> {
    inner: R,
    writer: ResponseWriter,
    last_keepalive_at: Instant,
}

impl<R: Read> Read for KeepaliveStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.last_keepalive_at.elapsed() >= KEEPALIVE_INTERVAL {
            self.writer.send_keepalive().map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.last_keepalive_at = Instant::now();
        }
        self.inner.read(buffer)
    }
}

/// Sends the member called `name`, one of the `entries` of the archive at `path`. If the member is
/// a link, returns its target instead.
fn find_and_send_member<R: Read>(
    entries: io::Result<tar::Entries<'_, R>>,
    path: &Path,
    name: &Path,
    writer: &mut ResponseWriter,
) -> Result<Option<PathBuf>, ImageFailure> {
    for entry in entries.map_err(read_error_converter(path))? {
        let entry = entry.map_err(read_error_converter(path))?;
        if confine_path(&entry.path().map_err(read_error_converter(path))?) != name {
            continue;
        }
        if let Some(target) = entry.link_name().map_err(read_error_converter(path))? {
            // A symlink's target is relative to the link's directory, and a hard link's to the root
            // of the archive.
            let link_directory = name.parent().filter(|_| entry.header().entry_type().is_symlink());
            return Ok(Some(link_directory.unwrap_or(Path::new("")).join(target)));
        }
        writer.send_size(entry.size())?;
        return for_each_piece(entry, path, |piece| writer.send_data(piece)).map(|()| None);
    }
    Err(ImageFailure::job_error(format!(
        "{} does not contain {name:?}; use docker-archive: for a `docker save` file, and \
         oci: for an OCI layout",
        path.display()
    )))
}

/// Runs `unsquashfs`, which unpacks the image into the working directory.
fn unsquash(path: &str, writer: &mut ResponseWriter) -> Result<(), ImageFailure> {
    let program = find_unsquashfs().ok_or_else(|| {
        ImageFailure::node_error("unsquashfs is not installed on the node; install squashfs-tools")
    })?;
    let mut command = Command::new(program);
    command.args(["-f", "-no-progress", "-no-xattrs", "-d", ".", path]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let stderr = child.stderr.take().map(BufReader::new);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let lines = stderr.into_iter().flat_map(BufRead::lines).map_while(Result::ok);
        sender.send(lines.filter(|line| !line.is_empty()).last().unwrap_or_default())
    });
    let last_line = loop {
        match receiver.recv_timeout(KEEPALIVE_INTERVAL) {
            Ok(last_line) => break last_line,
            // A keepalive fails if the agent has exited. `unsquashfs` is then killed, because only
            // the agent monitors free disk space.
            Err(_) => writer.send_keepalive().inspect_err(|_| drop(child.kill()))?,
        }
    };
    match child.wait()?.code() {
        // Exit code 2 means a non-fatal error, such as a device file that could not be created.
        // Only root can create device files, and no job needs them.
        Some(0 | 2) => Ok(()),
        _ if last_line.contains("No space left") => {
            Err(io::Error::from_raw_os_error(libc::ENOSPC).into())
        }
        Some(_) => {
            Err(ImageFailure::job_error(format!("unsquashfs cannot unpack the image: {last_line}")))
        }
        None => Err(ImageFailure::node_error("unsquashfs was killed")),
    }
}
