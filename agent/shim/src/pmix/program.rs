//! The server of one node: `yard pmix-server LIBRARY`. Its standard input is a socket to the shim.

use super::{FromServer, ToServer};
use crate::limits::PMI_BYTES_MAX;
use minicbor::bytes::ByteVec;
use nix::sys::signal::Signal;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use yard_agent_base::wire;
use yard_agent_sys as sys;
use yard_agent_sys::{Event, Namespace, PmixError, Reply, Server};

/// Signals that are meant for the ranks, which need their server until they exit.
const IGNORED_SIGNALS: [Signal; 6] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// Runs the server with the arguments after its name, until the shim closes the socket.
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let Some(library) = arguments.next() else {
        eprintln!("usage: pmix-server LIBRARY");
        return ExitCode::from(64);
    };
    match run(Path::new(&library)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("pmix-server: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(library: &Path) -> io::Result<()> {
    for signal in IGNORED_SIGNALS {
        sys::ignore(signal)?;
    }
    let mut stream = UnixStream::from(sys::take_stdin()?);
    let shim = Arc::new(Shim::new(stream.try_clone()?));
    let ToServer::Begin(space) = wire::read(&mut stream, PMI_BYTES_MAX)? else {
        return Err(io::Error::other("the shim's first message did not describe the job's ranks"));
    };
    for directory in [space.server_directory(), space.ranks_directory()] {
        std::fs::create_dir_all(directory)?;
    }
    let server = match start(library, &space, &shim) {
        Ok(server) => server,
        Err(error) => {
            shim.send(&FromServer::Failed(error.to_string()));
            return Ok(());
        }
    };
    loop {
        match wire::read(&mut stream, PMI_BYTES_MAX) {
            Ok(ToServer::Begin(_)) => {}
            Ok(ToServer::FenceComplete(bytes)) => {
                let reply = shim.waiting().fences.pop_front();
                reply.into_iter().for_each(|reply| reply.send(bytes.clone().map(Into::into)));
            }
            Ok(ToServer::Lookup(request_id, rank)) => server.request_data(rank, request_id),
            Ok(ToServer::LookupResult(request_id, bytes)) => {
                let reply = shim.waiting().lookups.remove(&request_id);
                reply.into_iter().for_each(|reply| reply.send(bytes.clone().map(Into::into)));
            }
            // No rank is left.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            Err(error) => return Err(error),
        }
    }
    server.deregister();
    match std::fs::remove_dir_all(&space.directory) {
        // The job may have removed it already.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Starts the library's server, and sends each rank's variables to the shim.
fn start(library: &Path, space: &Namespace, shim: &Arc<Shim>) -> Result<Server, PmixError> {
    let ranks = space.ranks();
    let host = shim.clone();
    let first = ranks.start;
    let server = Server::start(library, space, move |event| host.on_event(event, first))?;
    let variables = ranks.map(|rank| server.variables(rank)).collect::<Result<_, _>>()?;
    shim.send(&FromServer::Ready(variables));
    Ok(server)
}

/// The connection to the shim, and the requests that wait for its replies.
struct Shim {
    stream: Mutex<UnixStream>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    /// Oldest first.
    fences: VecDeque<Reply>,
    lookups: BTreeMap<u64, Reply>,
    last_request_id: u64,
}

impl Shim {
    fn new(stream: UnixStream) -> Shim {
        Shim { stream: Mutex::new(stream), waiting: Mutex::default() }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        // Nothing panics while it is held.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, message: &FromServer) {
        let mut stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner);
        // Ignore errors: this process exits when the shim is gone.
        let _ = stream.write_all(&wire::frame(message));
    }

    /// Forwards a library event to the shim. `first` is this node's first global rank.
    fn on_event(&self, event: Event, first: u32) {
        let local = |rank: u32| rank.saturating_sub(first);
        let message = match event {
            Event::Connected(rank) => FromServer::Initialized(local(rank)),
            Event::Finalized(rank) => FromServer::Finalized(local(rank)),
            Event::Aborted(rank, code) => FromServer::Aborted(local(rank), code),
            Event::Fence(bytes, reply) => {
                self.waiting().fences.push_back(reply);
                FromServer::Fence(bytes.into())
            }
            Event::DataRequested(rank, reply) => {
                let mut waiting = self.waiting();
                waiting.last_request_id += 1;
                let request_id = waiting.last_request_id;
                waiting.lookups.insert(request_id, reply);
                FromServer::Lookup(request_id, rank)
            }
            Event::DataReady(request_id, bytes) => {
                FromServer::LookupResult(request_id, bytes.map(ByteVec::from))
            }
        };
        self.send(&message);
    }
}
