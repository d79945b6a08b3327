//! A client's connection to a shim, and its simple requests, which wait for an answer. Also the
//! relay program, through which a client outside of the job reaches the shim.

use super::StepError;
use crate::SOCKET_VARIABLE;
use crate::ledger::Demand;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::protocol::{
    Event, FromNode, Grant, JOB_FIRST_NODE, JobInfo, Request, StepCommand, ToNode,
};
use std::fs::OpenOptions;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;

/// The value of this `open` flag on Linux, the only system on which jobs run.
const O_PATH: i32 = 0o10_000_000;

/// A connection to a shim. Dropping it kills the step's ranks, and releases its resources.
///
/// The queues need no limit: the protocol's flow control limits the data that is in transit.
#[derive(Debug)]
pub struct Connection {
    pub(super) requests: UnboundedSender<ToNode>,
    events: UnboundedReceiver<FromNode>,
    _io_tasks: JoinSet<io::Result<()>>,
}

impl Connection {
    /// Connects to the shim of the job that this process runs in; `None` outside of a job with
    /// steps.
    ///
    /// # Errors
    /// If the shim's socket cannot be reached.
    pub fn to_own_job() -> Result<Option<Connection>, StepError> {
        let Some(path) = std::env::var_os(SOCKET_VARIABLE) else { return Ok(None) };
        let connect = || {
            let stream = connect_socket(Path::new(&path))?;
            stream.set_nonblocking(true)?;
            tokio::net::UnixStream::from_std(stream)
        };
        Ok(Some(Connection::over(connect().map_err(StepError::Connect)?)))
    }

    /// A connection over a byte stream that leads to a shim's socket.
    pub fn over(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Connection {
        let (reader, writer) = tokio::io::split(stream);
        let (request_tx, request_rx) = unbounded_channel();
        let (event_tx, event_rx) = unbounded_channel();
        let mut io_tasks = JoinSet::new();
        io_tasks.spawn(write_requests(writer, request_rx));
        io_tasks.spawn(read_events(BufReader::new(reader), event_tx));
        Connection { requests: request_tx, events: event_rx, _io_tasks: io_tasks }
    }

    /// Asks the shim to describe the attempt.
    ///
    /// # Errors
    /// If the shim refuses the request, or the connection closes.
    pub async fn describe(&mut self) -> Result<JobInfo, StepError> {
        // If sending fails, `receive` reports that the connection has closed.
        let _ = self.requests.send(ToNode { node: None, request: Request::Describe });
        loop {
            match self.receive().await?.event {
                Event::Job(job) => return Ok(*job),
                Event::Failed(reason) => return Err(StepError::Refused(reason)),
                _ => {}
            }
        }
    }

    /// Asks the shim to record a note for `yard why`. A note that cannot be recorded is dropped.
    pub async fn record_note(&mut self, text: String) {
        let _ = self.requests.send(ToNode { node: None, request: Request::Note(text) });
        // The shim handles requests in order, so this answer confirms the note.
        let _ = self.describe().await;
    }

    /// Reserves a step's resources. If other steps hold them, calls `on_wait`, and waits for at
    /// most `wait_max`.
    ///
    /// # Errors
    /// If the job could never grant the demand, the wait times out, or the connection closes.
    pub async fn reserve(
        &mut self,
        name: &str,
        demand: Demand,
        wait_max: Option<Duration>,
        on_wait: impl Fn(),
    ) -> Result<Grant, StepError> {
        self.send(JOB_FIRST_NODE, Request::Reserve(name.into(), demand));
        let mut timeout = None;
        loop {
            let receive = tokio::time::timeout(timeout.unwrap_or(Duration::MAX), self.receive());
            match receive.await.map_err(|_| StepError::Busy)??.event {
                Event::Granted(grant) => return Ok(grant),
                Event::Failed(reason) => return Err(StepError::Refused(reason)),
                Event::Waiting => {
                    on_wait();
                    timeout = wait_max;
                }
                _ => {}
            }
        }
    }

    /// Sends a command to the step with this number, or to all running steps. Returns how many
    /// steps have received it.
    ///
    /// # Errors
    /// If the shim refuses the request, or the connection closes.
    pub async fn control(
        &mut self,
        step: Option<u32>,
        command: StepCommand,
    ) -> Result<u32, StepError> {
        self.send(JOB_FIRST_NODE, Request::Control(step, command));
        loop {
            match self.receive().await?.event {
                Event::Controlled(step_count) => return Ok(step_count),
                Event::Failed(reason) => return Err(StepError::Refused(reason)),
                _ => {}
            }
        }
    }

    /// Queues a request. If sending fails, [`Connection::receive`] reports a closed connection.
    pub(super) fn send(&self, node: u32, request: Request) {
        let _ = self.requests.send(ToNode { node: Some(node), request });
    }

    /// The next event. This method is cancel safe.
    pub(super) async fn receive(&mut self) -> Result<FromNode, StepError> {
        self.events.recv().await.ok_or(StepError::Disconnected)
    }
}

/// Connects to a Unix socket on a node, however long its path is.
fn connect_socket(path: &Path) -> io::Result<UnixStream> {
    let (directory, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::NotFound)?;
    // A socket address holds only 108 bytes, so reach the directory through a file descriptor. That
    // needs `O_PATH`, because the job may traverse the directory, but not read it.
    let directory = OpenOptions::new().read(true).custom_flags(O_PATH).open(directory)?;
    UnixStream::connect(format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), name.display()))
}

/// Connects stdin and stdout to the shim's socket. A client outside of the job runs this in an exec
/// session.
#[must_use]
pub fn relay_main() -> ExitCode {
    let Some(path) = std::env::var_os(SOCKET_VARIABLE) else {
        eprintln!("the job cannot run steps; submit it with launch: steps");
        return ExitCode::FAILURE;
    };
    match connect_socket(Path::new(&path)).and_then(relay_standard_streams) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot relay the connection to the job: {error}");
            ExitCode::FAILURE
        }
    }
}

fn relay_standard_streams(mut socket: UnixStream) -> io::Result<()> {
    use std::os::fd::AsFd;
    let mut write_half = socket.try_clone()?;
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin(), &mut write_half);
        let _ = write_half.shutdown(std::net::Shutdown::Write);
    });
    // `io::Stdout` would hold back everything after the last line break.
    let mut stdout = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut buffer = vec![0; crate::limits::CHUNK_BYTES_MAX];
    loop {
        match io::Read::read(&mut socket, &mut buffer)? {
            0 => return Ok(()),
            len => io::Write::write_all(&mut stdout, &buffer[..len])?,
        }
    }
}

/// Writes each request as CBOR, after its length.
async fn write_requests(
    mut writer: impl AsyncWrite + Unpin,
    mut requests: UnboundedReceiver<ToNode>,
) -> io::Result<()> {
    while let Some(request) = requests.recv().await {
        let body = minicbor::to_vec(&request).expect("writing to memory does not fail");
        writer.write_all(&[&(body.len() as u32).to_le_bytes()[..], &body].concat()).await?;
    }
    Ok(())
}

async fn read_events(
    mut reader: impl AsyncRead + Unpin,
    events: UnboundedSender<FromNode>,
) -> io::Result<()> {
    loop {
        let len = reader.read_u32_le().await? as usize;
        if len > MESSAGE_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut body = vec![0; len];
        reader.read_exact(&mut body).await?;
        // Skip an event that cannot be decoded, since a newer shim may send new kinds of events.
        if let Ok(event) = minicbor::decode(&body) {
            events.send(event).map_err(io::Error::other)?;
        }
    }
}
