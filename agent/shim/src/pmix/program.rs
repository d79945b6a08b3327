//! The PMIx server process of one node: `yard pmix-server LIBRARY`. Its stdin is a socket to the
//! shim.
//!
//! In PMIx, a *fence* is a barrier at which ranks exchange data. A *lookup* is a request for the
//! data that a rank on another node has published: the server both sends and answers lookups.

use super::{FromServer, ToServer};
use crate::limits::PMI_BYTES_MAX;
use minicbor::bytes::ByteVec;
use nix::sys::signal::Signal;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use yard_agent_base::wire;
use yard_agent_sys as sys;
use yard_agent_sys::{PmixError, PmixEvent, PmixLibraryServer, PmixNamespace, PmixReply};

/// Signals that are meant for the ranks. The server ignores them, since the ranks need it until
/// they exit.
const IGNORED_SIGNALS: [Signal; 6] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// Runs the server until the shim closes the socket.
#[must_use]
pub fn main(library_path: &Path) -> ExitCode {
    match run(library_path) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("pmix-server: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(library_path: &Path) -> io::Result<()> {
    for signal in IGNORED_SIGNALS {
        sys::ignore_signal(signal)?;
    }
    let mut stream = UnixStream::from(sys::take_stdin()?);
    let shim = Arc::new(ShimConnection::new(stream.try_clone()?));
    let ToServer::DescribeJob(namespace) = wire::read_message(&mut stream, PMI_BYTES_MAX)? else {
        return Err(io::Error::other("the shim's first message did not describe the job's ranks"));
    };
    for directory in [namespace.server_directory(), namespace.ranks_directory()] {
        std::fs::create_dir_all(directory)?;
    }
    let server = match start_server(library_path, &namespace, &shim) {
        Ok(server) => server,
        Err(error) => {
            shim.send(&FromServer::Failed(error.to_string()));
            return Ok(());
        }
    };
    loop {
        match wire::read_message(&mut stream, PMI_BYTES_MAX) {
            Ok(ToServer::DescribeJob(_)) => {}
            Ok(ToServer::FenceComplete(data)) => {
                let reply = shim.lock_pending_requests().fences.pop_front();
                if let Some(reply) = reply {
                    reply.send(data.map(Into::into));
                }
            }
            Ok(ToServer::Lookup(request_id, rank)) => server.request_data(rank, request_id),
            Ok(ToServer::LookupResult(request_id, data)) => {
                let reply = shim.lock_pending_requests().lookups.remove(&request_id);
                if let Some(reply) = reply {
                    reply.send(data.map(Into::into));
                }
            }
            // The shim closes the socket once the server is no longer needed.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            Err(error) => return Err(error),
        }
    }
    server.deregister();
    match std::fs::remove_dir_all(&namespace.directory) {
        // The job may have removed the directory already.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Starts the library's server, and sends each rank's environment variables to the shim.
fn start_server(
    library_path: &Path,
    namespace: &PmixNamespace,
    shim: &Arc<ShimConnection>,
) -> Result<PmixLibraryServer, PmixError> {
    let ranks = namespace.ranks_on_this_node();
    let shim_for_events = shim.clone();
    let first_rank = ranks.start;
    let server = PmixLibraryServer::start(library_path, namespace, move |event| {
        shim_for_events.on_event(event, first_rank)
    })?;
    let variables = ranks.map(|rank| server.rank_variables(rank)).collect::<Result<_, _>>()?;
    shim.send(&FromServer::Ready(variables));
    Ok(server)
}

/// The connection to the shim, and the requests that wait for its replies.
struct ShimConnection {
    stream: Mutex<UnixStream>,
    pending_requests: Mutex<PendingRequests>,
}

/// The library's requests that the shim has not answered yet, each with the handle for its reply.
#[derive(Default)]
struct PendingRequests {
    /// The pending fences, oldest first.
    fences: VecDeque<PmixReply>,
    /// The pending lookups, by request id.
    lookups: BTreeMap<u64, PmixReply>,
    last_request_id: u64,
}

impl ShimConnection {
    fn new(stream: UnixStream) -> ShimConnection {
        ShimConnection { stream: Mutex::new(stream), pending_requests: Mutex::default() }
    }

    fn lock_pending_requests(&self) -> MutexGuard<'_, PendingRequests> {
        self.pending_requests.lock()
    }

    fn send(&self, message: &FromServer) {
        let mut stream = self.stream.lock();
        // Ignore errors: this process exits when the shim is gone.
        let _ = stream.write_all(&wire::encode_frame(message));
    }

    /// Forwards a library event to the shim. `first_rank` is this node's first global rank.
    fn on_event(&self, event: PmixEvent, first_rank: u32) {
        let to_local_rank = |rank: u32| rank.saturating_sub(first_rank);
        let message = match event {
            PmixEvent::Connected(rank) => FromServer::Initialized(to_local_rank(rank)),
            PmixEvent::Finalized(rank) => FromServer::Finalized(to_local_rank(rank)),
            PmixEvent::Aborted(rank, exit_code) => {
                FromServer::Aborted(to_local_rank(rank), exit_code)
            }
            PmixEvent::FenceEntered(data, reply) => {
                self.lock_pending_requests().fences.push_back(reply);
                FromServer::Fence(data.into())
            }
            PmixEvent::DataRequested(rank, reply) => {
                let mut pending_requests = self.lock_pending_requests();
                pending_requests.last_request_id += 1;
                let request_id = pending_requests.last_request_id;
                pending_requests.lookups.insert(request_id, reply);
                FromServer::Lookup(request_id, rank)
            }
            PmixEvent::DataReady(request_id, data) => {
                FromServer::LookupResult(request_id, data.map(ByteVec::from))
            }
        };
        self.send(&message);
    }
}
