//! Readers: helper processes that access one registry with one set of credentials, or read files as
//! one account.
//!
//! The user who submits a job chooses the registry, and so controls its responses. A reader
//! therefore has no privileges and little memory, and cannot reach the addresses that are blocked
//! for jobs. If it hangs or dies, the agent keeps running. An idle reader is kept briefly, so that
//! its connection and the registry's access token can be reused.
//!
//! The agent sends a [`ReaderSetup`], and then one [`ReaderRequest`] at a time. The response to
//! each is a stream of bytes, sent as a sequence of messages.

mod certificates;
mod files;
mod program;
mod registry;

pub(crate) use files::find_unsquashfs;
pub use program::main;

use crate::{ImageFailure, RegistryCredentials};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process_group};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};
use yard_agent_base::cgroup::{CgroupLimits, CgroupSupport};
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::wire::{encode_frame, read_message_async};
use yard_common::format_duration;

/// The cgroup of all readers.
const READERS_CGROUP: &str = "images";
/// How long the agent waits for a reader's next message.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an idle reader is kept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How many idle readers are kept.
const IDLE_READERS_MAX: usize = 8;
/// The maximum size of a piece, the part of a response's bytes that one message carries.
const PIECE_BYTES_MAX: usize = 256 * 1024;
/// The size limit of a message, which holds one piece or the node's CA certificates.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// The environment variables that a registry reader inherits from the agent: proxies and CA
/// certificates.
const INHERITED_VARIABLES: [&str; 8] = [
    "HTTPS_PROXY",
    "https_proxy",
    "HTTP_PROXY",
    "http_proxy",
    "NO_PROXY",
    "no_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

/// The first message to a reader: the user that it runs as, and the registry or volume that it
/// reads.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct ReaderSetup {
    /// The account to switch to, as `(uid, gid, groups)`. If `None`, the reader keeps the agent's
    /// account.
    #[n(0)]
    pub(crate) run_as: Option<(u32, u32, Vec<u32>)>,
    /// The registry to access. If `None`, the reader reads files.
    #[n(1)]
    pub(crate) registry: Option<RegistryAccess>,
    /// The volume that holds the files. If `None`, they are on the node's own file system.
    #[n(2)]
    pub(crate) volume: Option<ImageVolume>,
}

/// The volume that holds a job's image file. Its path on the node differs from the path that the
/// job sees.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ImageVolume {
    /// The path at which the job sees the volume.
    #[n(0)]
    pub job_path: String,
    /// The mount point on the node, which the user may be unable to reach by its path. `None` if
    /// the volume is a directory of the node.
    #[n(1)]
    pub mount_point: Option<String>,
    /// The path that corresponds to `job_path`: relative to `mount_point` if there is one, else an
    /// absolute path on the node.
    #[n(2)]
    pub source_path: String,
}

/// The settings for connecting to a registry.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) struct RegistryAccess {
    #[n(0)]
    pub(crate) host: String,
    #[n(1)]
    pub(crate) credentials: Option<RegistryCredentials>,
    /// Additional CA certificates, as PEM texts.
    #[n(2)]
    pub(crate) ca_certificates: Vec<String>,
    /// The proxy's URL, and the hosts that bypass the proxy, in the formats of `HTTPS_PROXY` and
    /// `NO_PROXY`.
    #[n(3)]
    pub(crate) proxy_and_no_proxy: (Option<String>, Option<String>),
    /// Whether to use plain HTTP.
    #[n(4)]
    pub(crate) is_plain_http: bool,
}

/// A request to a reader.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) enum ReaderRequest {
    /// Resolves a tag or digest. The fields are the repository and the tag or digest. The response
    /// is the digest, as text.
    #[n(0)]
    ResolveDigest(#[n(0)] String, #[n(1)] String),
    /// Reads a manifest or an index. The fields are the repository and the digest.
    #[n(1)]
    ReadManifest(#[n(0)] String, #[n(1)] String),
    /// Reads a blob. The fields are the repository, the digest and the offset to start at.
    #[n(2)]
    ReadBlob(#[n(0)] String, #[n(1)] String, #[n(2)] u64),
    /// Reads the file at a path or, if a name is given, that member of the directory or archive at
    /// the path.
    #[n(3)]
    ReadFile(#[n(0)] String, #[n(1)] Option<String>),
    /// Returns the fingerprint of the file at a path, a text that changes whenever the file does:
    /// its size, a space, and its inode and timestamps.
    #[n(4)]
    ReadFileFingerprint(#[n(0)] String),
    /// Returns the digest of the file at a path, as text.
    #[n(5)]
    HashFile(#[n(0)] String),
    /// Unpacks the squashfs file at a path into the reader's working directory. The response is
    /// empty.
    #[n(6)]
    Unsquash(#[n(0)] String),
    /// Checks that a repository has blobs. The fields are the repository, the image's digest and
    /// the blobs' digests. The response is empty.
    #[n(7)]
    CheckBlobs(#[n(0)] String, #[n(1)] String, #[n(2)] Vec<String>),
    /// Checks that an image file or OCI layout exists at a path. A permission error counts as
    /// success. The response is empty.
    #[n(8)]
    CheckFileExists(#[n(0)] String),
}

/// One message of a response.
#[derive(Debug, Encode, Decode)]
enum ResponseMessage {
    /// The total size, sent first if it is known.
    #[n(0)]
    Size(#[n(0)] u64),
    /// The next bytes; empty in a keepalive.
    #[n(1)]
    Data(#[n(0)] ByteVec),
    #[n(2)]
    End,
    /// Replaces `End` if the request failed.
    #[n(3)]
    Failed(#[n(0)] ImageFailure),
}

/// Starts reader processes, and keeps a pool of idle ones.
#[derive(Clone)]
pub(crate) struct ReaderPool {
    program: PathBuf,
    cgroups: CgroupSupport,
    /// The idle readers, the oldest first, each with the time at which it expires.
    idle_readers: Arc<Mutex<Vec<(Instant, Reader)>>>,
}

impl fmt::Debug for ReaderPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReaderPool")
    }
}

/// A reader process. Dropping it kills the process and its children.
struct Reader {
    setup: ReaderSetup,
    socket: UnixStream,
    child: Child,
}

impl Drop for Reader {
    fn drop(&mut self) {
        // The process has not been reaped, so its pid cannot have been reused.
        if let Some(pid) = self.child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            let _ = kill_process_group(pid, Signal::KILL);
        }
    }
}

/// A reader's streaming response to one request.
pub(crate) struct ResponseStream {
    reader: Option<Reader>,
    /// The pool that the reader returns to afterwards. If `None`, the reader is killed.
    pool: Option<ReaderPool>,
    /// The total size, if the reader has sent it. It arrives before the first bytes.
    pub(crate) total_bytes: Option<u64>,
}

fn connection_lost_failure(error: io::Error) -> ImageFailure {
    ImageFailure::source_error(format!("lost the connection to the image reader process: {error}"))
}

impl ReaderPool {
    pub(crate) fn new(program: PathBuf, cgroups: CgroupSupport) -> ReaderPool {
        ReaderPool { program, cgroups, idle_readers: Arc::default() }
    }

    /// Sends a request to an idle reader with the same setup, or to a new one.
    pub(crate) async fn send_request(
        &self,
        setup: &ReaderSetup,
        request: &ReaderRequest,
    ) -> Result<ResponseStream, ImageFailure> {
        let idle_reader = {
            let mut idle_readers = self.idle_readers.lock();
            let position = idle_readers.iter().rposition(|(_, reader)| reader.setup == *setup);
            position.map(|position| idle_readers.remove(position)).map(|(_, reader)| reader)
        };
        if let Some(mut reader) = idle_reader
            && reader.socket.write_all(&encode_frame(request)).await.is_ok()
        {
            return Ok(ResponseStream {
                reader: Some(reader),
                pool: Some(self.clone()),
                total_bytes: None,
            });
        }
        let response = self.send_request_in_directory(Path::new("/"), setup, request).await?;
        // Do not pool a reader with a volume, since it would keep the volume mounted.
        Ok(ResponseStream { pool: setup.volume.is_none().then(|| self.clone()), ..response })
    }

    /// Sends a request to a new reader whose working directory is `directory`. The reader can use
    /// that directory even if its user cannot reach it by its path.
    pub(crate) async fn send_request_in_directory(
        &self,
        directory: &Path,
        setup: &ReaderSetup,
        request: &ReaderRequest,
    ) -> Result<ResponseStream, ImageFailure> {
        let start_result = self.start_reader(directory, setup);
        let mut reader = start_result.map_err(|error| {
            ImageFailure::node_error(format!("cannot start the image reader process: {error}"))
        })?;
        let messages = [encode_frame(setup), encode_frame(request)].concat();
        reader.socket.write_all(&messages).await.map_err(connection_lost_failure)?;
        Ok(ResponseStream { reader: Some(reader), pool: None, total_bytes: None })
    }

    fn start_reader(&self, directory: &Path, setup: &ReaderSetup) -> io::Result<Reader> {
        let cgroup = self
            .cgroups
            .create_cgroup(READERS_CGROUP, &CgroupLimits::default())
            .map_err(io::Error::other)?;
        let (agent_socket, reader_socket) = std::os::unix::net::UnixStream::pair()?;
        let variables =
            INHERITED_VARIABLES.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
        let cgroups = cgroup.v2_directory().into_iter().map(Into::into).collect();
        let mut command = Command::from(Subprogram::ImageReader { cgroups }.command(&self.program));
        command.current_dir(directory);
        if setup.registry.is_some() {
            command.envs(variables);
        }
        command.stdin(OwnedFd::from(reader_socket)).stdout(Stdio::null()).process_group(0);
        agent_socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(agent_socket)?;
        Ok(Reader { setup: setup.clone(), socket, child: command.spawn()? })
    }

    fn return_to_pool(self, reader: Reader) {
        let mut idle_readers = self.idle_readers.lock();
        idle_readers.push((Instant::now() + IDLE_TIMEOUT, reader));
        if idle_readers.len() > IDLE_READERS_MAX {
            idle_readers.remove(0);
        }
        let idle_readers = Arc::downgrade(&self.idle_readers);
        tokio::spawn(async move {
            sleep(IDLE_TIMEOUT).await;
            if let Some(idle_readers) = idle_readers.upgrade() {
                idle_readers.lock().retain(|(expires_at, _)| *expires_at > Instant::now());
            }
        });
    }
}

impl ResponseStream {
    /// The next bytes, which are empty for a keepalive. Returns `None` at the end of the response.
    pub(crate) async fn next_bytes(&mut self) -> Result<Option<Vec<u8>>, ImageFailure> {
        while let Some(reader) = &mut self.reader {
            let to_timeout_failure = |_| {
                let limit = format_duration(READ_TIMEOUT.as_millis());
                ImageFailure::source_error(format!("no data received for {limit}"))
            };
            match timeout(READ_TIMEOUT, reader.read_message())
                .await
                .map_err(to_timeout_failure)?
                .map_err(connection_lost_failure)?
            {
                ResponseMessage::Size(size) => self.total_bytes = Some(size),
                ResponseMessage::Data(data) => return Ok(Some(data.into())),
                ResponseMessage::Failed(failure) => return Err(failure),
                ResponseMessage::End => {
                    if let (Some(reader), Some(pool)) = (self.reader.take(), self.pool.take()) {
                        pool.return_to_pool(reader);
                    }
                }
            }
        }
        Ok(None)
    }

    /// Reads the whole response, and fails if it exceeds `bytes_max`.
    pub(crate) async fn read_to_end(mut self, bytes_max: usize) -> Result<Vec<u8>, ImageFailure> {
        let mut bytes = Vec::new();
        while let Some(data) = self.next_bytes().await? {
            bytes.extend(data);
            if bytes.len() > bytes_max {
                return Err(ImageFailure::job_error(format!(
                    "the image metadata exceeds {bytes_max} bytes"
                )));
            }
        }
        Ok(bytes)
    }
}

impl Reader {
    async fn read_message(&mut self) -> io::Result<ResponseMessage> {
        read_message_async(&mut self.socket, MESSAGE_BYTES_MAX).await
    }
}
