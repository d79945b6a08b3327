//! The reader's side of requests for image files. The reader has already switched to the job's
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
    /// The path that replaces `target` in requests.
    path: String,
    _mount: Option<OwnedFd>,
}

impl Volume {
    /// Opens the volume, before the reader drops its privileges. `unsquashfs` inherits the
    /// descriptor.
    pub(super) fn open(OnVolume { target, mount, path }: OnVolume) -> io::Result<Volume> {
        let open = |mount_point| {
            rustix::fs::open(mount_point, OFlags::PATH | OFlags::DIRECTORY, Mode::empty())
        };
        let mount = mount.map(open).transpose()?;
        let prefix = mount.as_ref().map(|fd| format!("/proc/self/fd/{}/", fd.as_raw_fd()));
        Ok(Volume { target, path: prefix.unwrap_or_default() + &path, _mount: mount })
    }

    pub(super) fn answer(
        &self,
        mut request: Request,
        out: &mut ReplyWriter,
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
        answer(&request, out).map_err(with_job_paths)
    }
}

pub(super) fn answer(request: &Request, out: &mut ReplyWriter) -> Result<(), Failure> {
    match request {
        Request::File(path, None) => send_file(Path::new(path), out),
        Request::File(path, Some(name)) if Path::new(path).is_dir() => {
            send_file(&Path::new(path).join(confine(Path::new(name))), out)
        }
        Request::File(path, Some(name)) => send_member(Path::new(path), Path::new(name), out),
        Request::Stamp(path) => {
            let path = main_file(Path::new(path));
            let metadata = open(&path)?.metadata().map_err(read_failure(&path))?;
            let size = metadata.len();
            let file = (metadata.dev(), metadata.ino());
            let times =
                (metadata.mtime(), metadata.mtime_nsec(), metadata.ctime(), metadata.ctime_nsec());
            out.data(format!("{size} {file:?} {times:?}").as_bytes())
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
            let mut last_keepalive = Instant::now();
            each_piece(open(path)?, path, |piece| {
                hash.update(piece);
                if last_keepalive.elapsed() < KEEPALIVE_INTERVAL {
                    return Ok(());
                }
                last_keepalive = Instant::now();
                out.keepalive()
            })?;
            out.data(Digest(hash.finish()).to_string().as_bytes())
        }
        Request::Unsquash(path) => unsquash(path, out),
        Request::Digest(..) | Request::Manifest(..) | Request::Blob(..) | Request::Has(..) => {
            Err(Failure::of_node("internal error: registry request sent to a file reader"))
        }
    }
}

/// The image file itself, or the index of a layout.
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
    let opened = OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK).open(path);
    let file = opened.map_err(read_failure(path))?;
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

fn send_file(path: &Path, out: &mut ReplyWriter) -> Result<(), Failure> {
    let file = open(path)?;
    out.size(file.metadata().map_err(read_failure(path))?.len())?;
    each_piece(file, path, |piece| out.data(piece))
}

/// Sends one member of an archive. A compressed archive cannot seek, and is read up to that member.
fn send_member(path: &Path, name: &Path, out: &mut ReplyWriter) -> Result<(), Failure> {
    let mut name = confine(name);
    for _ in 0..LINKS_MAX {
        let mut file = BufReader::new(open(path)?);
        let link = if is_compressed(file.fill_buf().map_err(read_failure(path))?) {
            let stream = decompressed(file).map_err(read_failure(path))?;
            let stream = KeepaliveReader {
                inner: stream,
                out: out.try_clone()?,
                last_keepalive: Instant::now(),
            };
            let mut archive = tar::Archive::new(stream);
            send_entry(archive.entries(), (path, &name), out)?
        } else {
            send_entry(tar::Archive::new(file).entries_with_seek(), (path, &name), out)?
        };
        let Some(target) = link else { return Ok(()) };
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

/// Sends the entry called `name`. If it is a link, returns its target instead.
fn send_entry<R: Read>(
    entries: io::Result<tar::Entries<'_, R>>,
    (path, name): (&Path, &Path),
    out: &mut ReplyWriter,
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
        out.size(entry.size())?;
        return each_piece(entry, path, |piece| out.data(piece)).map(|()| None);
    }
    Err(Failure::of_job(format!(
        "{} does not contain {name:?}; use docker-archive: for a `docker save` file, and \
         oci: for an OCI layout",
        path.display()
    )))
}

fn unsquash(path: &str, out: &mut ReplyWriter) -> Result<(), Failure> {
    let program = unsquashfs().ok_or_else(|| {
        Failure::of_node("unsquashfs is not installed on the node; install squashfs-tools")
    })?;
    let mut command = Command::new(program);
    command.args(["-f", "-no-progress", "-no-xattrs", "-d", ".", path]);
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let errors = child.stderr.take().map(BufReader::new);
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let lines = errors.into_iter().flat_map(BufRead::lines).map_while(Result::ok);
        sender.send(lines.filter(|line| !line.is_empty()).last().unwrap_or_default())
    });
    let last_line = loop {
        match receiver.recv_timeout(KEEPALIVE_INTERVAL) {
            Ok(last_line) => break last_line,
            // If the agent is gone, kill the child: only the agent monitors free disk space.
            Err(_) => out.keepalive().inspect_err(|_| drop(child.kill()))?,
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
