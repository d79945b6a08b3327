//! Handles requests for image files in the reader process, which has already switched to the job's
//! user.

use super::program::ReplyWriter;
use super::{OnVolume, PIECE_BYTES, Request};
use crate::Failure;
use crate::compression::{decompressed, is_compressed};
use crate::unpack::confine;
use nix::libc;
use rustix::fs::{Mode, OFlags};
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use yard_agent_base::search_path::paths;
use yard_common::image::Digest;
use yard_runtime::digest::Sha256;

/// The search path for `unsquashfs`.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// How many links are followed within an archive. `docker save` stores a repeated layer as a link.
const LINKS_MAX: usize = 4;
/// The interval between keepalive messages.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);

/// The path of `unsquashfs`, if the node has it.
pub(crate) fn unsquashfs() -> Option<String> {
    paths("unsquashfs", PATH).into_iter().find(|path| Path::new(path).is_file())
}

/// A volume that holds an image file.
pub(super) struct Volume {
    /// Where the job sees the volume.
    target: String,
    /// The path by which this process reaches the volume. It replaces `job_path` in requests.
    path: String,
    /// Keeps the descriptor open that `reader_path` refers to.
    _mount: Option<OwnedFd>,
}

impl Volume {
    /// Opens the volume, before the reader drops its privileges. `unsquashfs` inherits the
    /// descriptor.
    pub(super) fn open(OnVolume { target, mount, path }: OnVolume) -> io::Result<Volume> {
        let open_mount_point = |mount_point| {
            rustix::fs::open(mount_point, OFlags::PATH | OFlags::DIRECTORY, Mode::empty())
        };
        let mount = mount.map(open_mount_point).transpose()?;
        let prefix = mount.as_ref().map(|fd| format!("/proc/self/fd/{}/", fd.as_raw_fd()));
        Ok(Volume { target, path: prefix.unwrap_or_default() + &path, _mount: mount })
    }

    /// Handles a request whose path is on this volume. Error messages show the job's paths.
    pub(super) fn answer(
        &self,
        mut request: Request,
        replies: &mut ReplyWriter,
    ) -> Result<(), Failure> {
        if let Request::File(path, _)
        | Request::Stamp(path)
        | Request::Hash(path)
        | Request::Unsquash(path) = &mut request
        {
            *path = path.replacen(&self.target, &self.path, 1);
        }
        let with_job_paths = |failure: Failure| Failure {
            why: failure.why.replace(&self.path, &self.target),
            ..failure
        };
        answer(&request, replies).map_err(with_job_paths)
    }
}

/// Handles a request for an image file.
pub(super) fn answer(request: &Request, replies: &mut ReplyWriter) -> Result<(), Failure> {
    match request {
        Request::File(path, None) => send_file(Path::new(path), replies),
        Request::File(path, Some(name)) if Path::new(path).is_dir() => {
            send_file(&Path::new(path).join(confine(Path::new(name))), replies)
        }
        Request::File(path, Some(name)) => send_member(Path::new(path), Path::new(name), replies),
        Request::Stamp(path) => {
            let path = main_file(Path::new(path));
            let metadata = open(&path)?.metadata().map_err(read_failure(&path))?;
            let size = metadata.len();
            let inode = (metadata.dev(), metadata.ino());
            let times =
                (metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec());
            replies.data(format!("{size} {inode:?} {times:?}").as_bytes())
        }
        Request::Exists(path) => {
            let path = main_file(Path::new(path));
            match path.metadata() {
                // With root squashing, a job's user may have access that the agent lacks.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
                metadata => metadata.map(drop).map_err(read_failure(&path)),
            }
        }
        Request::Hash(path) => {
            let path = Path::new(path);
            let mut hash = Sha256::default();
            let mut last_keepalive_at = Instant::now();
            each_piece(open(path)?, path, |piece| {
                hash.update(piece);
                if last_keepalive_at.elapsed() < KEEPALIVE_INTERVAL {
                    return Ok(());
                }
                last_keepalive_at = Instant::now();
                replies.keepalive()
            })?;
            replies.data(Digest(hash.finish()).to_string().as_bytes())
        }
        Request::Unsquash(path) => unsquash(path, replies),
        Request::Digest(..) | Request::Manifest(..) | Request::Blob(..) | Request::Has(..) => {
            Err(Failure::of_node("internal error: registry request sent to a file reader"))
        }
    }
}

/// The image file itself, or the `index.json` if the path is an OCI layout directory.
fn main_file(path: &Path) -> PathBuf {
    if path.is_dir() { path.join("index.json") } else { path.into() }
}

/// Converts a read error into a failure. Only storage errors are worth a retry.
fn read_failure(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        let path = path.display();
        match error.raw_os_error() {
            Some(libc::ENOENT | libc::ENOTDIR) => Failure::of_job(format!(
                "{path} does not exist; put it on storage that all nodes share"
            )),
            Some(libc::EACCES) => {
                Failure::of_job(format!("{path} is not readable by the job's user"))
            }
            Some(_) => Failure::of_source(format!("cannot read {path}: {error}")),
            None => Failure::of_job(format!("{path} is corrupt or not an image archive")),
        }
    }
}

fn open(path: &Path) -> Result<File, Failure> {
    // Opening a FIFO would otherwise block until it has a writer.
    let open_result = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let file = open_result.map_err(read_failure(path))?;
    if file.metadata().map_err(read_failure(path))?.is_file() {
        Ok(file)
    } else {
        Err(Failure::of_job(format!("{} is not a regular file", path.display())))
    }
}

fn each_piece(
    mut reader: impl Read,
    path: &Path,
    mut on_piece: impl FnMut(&[u8]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let mut piece = vec![0; PIECE_BYTES];
    loop {
        match reader.read(&mut piece).map_err(read_failure(path))? {
            0 => return Ok(()),
            count => on_piece(&piece[..count])?,
        }
    }
}

fn send_file(path: &Path, replies: &mut ReplyWriter) -> Result<(), Failure> {
    let file = open(path)?;
    replies.size(file.metadata().map_err(read_failure(path))?.len())?;
    each_piece(file, path, |piece| replies.data(piece))
}

/// Sends one member of an archive. A compressed archive allows no seeking, so it is read up to that
/// member.
fn send_member(path: &Path, name: &Path, replies: &mut ReplyWriter) -> Result<(), Failure> {
    let mut name = confine(name);
    for _ in 0..LINKS_MAX {
        let mut file = BufReader::new(open(path)?);
        let link_target = if is_compressed(file.fill_buf().map_err(read_failure(path))?) {
            let stream = decompressed(file).map_err(read_failure(path))?;
            let stream = KeepaliveReader {
                inner: stream,
                out: replies.try_clone()?,
                last_keepalive: Instant::now(),
            };
            let mut archive = tar::Archive::new(stream);
            send_entry(archive.entries(), path, &name, replies)?
        } else {
            send_entry(tar::Archive::new(file).entries_with_seek(), path, &name, replies)?
        };
        let Some(target) = link_target else { return Ok(()) };
        name = confine(&target);
    }
    Err(read_failure(path)(io::ErrorKind::InvalidData.into()))
}

/// A reader that sends keepalives while unneeded archive members are skipped.
struct KeepaliveReader<R> {
    inner: R,
    out: ReplyWriter,
    last_keepalive: Instant,
}

impl<R: Read> Read for KeepaliveReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.last_keepalive.elapsed() >= KEEPALIVE_INTERVAL {
            self.out.keepalive().map_err(|_| io::ErrorKind::BrokenPipe)?;
            self.last_keepalive = Instant::now();
        }
        self.inner.read(buffer)
    }
}

/// Sends the entry called `name` of the archive at `path`. If the entry is a link, returns its
/// target instead.
fn send_entry<R: Read>(
    entries: io::Result<tar::Entries<'_, R>>,
    path: &Path,
    name: &Path,
    replies: &mut ReplyWriter,
) -> Result<Option<PathBuf>, Failure> {
    for entry in entries.map_err(read_failure(path))? {
        let entry = entry.map_err(read_failure(path))?;
        if confine(&entry.path().map_err(read_failure(path))?) != name {
            continue;
        }
        if let Some(target) = entry.link_name().map_err(read_failure(path))? {
            let link_directory = name.parent().filter(|_| entry.header().entry_type().is_symlink());
            return Ok(Some(link_directory.unwrap_or(Path::new("")).join(target)));
        }
        replies.size(entry.size())?;
        return each_piece(entry, path, |piece| replies.data(piece)).map(|()| None);
    }
    Err(Failure::of_job(format!(
        "{} does not contain {name:?}; use docker-archive: for a `docker save` file, and \
         oci: for an OCI layout",
        path.display()
    )))
}

/// Runs `unsquashfs`, which unpacks the image into the working directory.
fn unsquash(path: &str, replies: &mut ReplyWriter) -> Result<(), Failure> {
    let program = unsquashfs().ok_or_else(|| {
        Failure::of_node("unsquashfs is not installed on the node; install squashfs-tools")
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
            // If the agent is gone, kill the child: only the agent monitors free disk space.
            Err(_) => replies.keepalive().inspect_err(|_| drop(child.kill()))?,
        }
    };
    match child.wait()?.code() {
        // Exit code 2 is a non-fatal error, such as for device files. Only root can create those,
        // and no job needs them.
        Some(0 | 2) => Ok(()),
        _ if last_line.contains("No space left") => {
            Err(io::Error::from_raw_os_error(libc::ENOSPC).into())
        }
        Some(_) => Err(Failure::of_job(format!("unsquashfs cannot unpack the image: {last_line}"))),
        None => Err(Failure::of_node("unsquashfs was killed")),
    }
}
