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
use yard_agent_sys::{Answer, Event, PmixError, Server, Space};

/// Signals that stop ranks, or tell them something. They need their server to their end.
const PASSED_BY: [Signal; 6] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
];

/// Runs it with the arguments after its name, until the shim hangs up.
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
    for signal in PASSED_BY {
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
            shim.tell(&FromServer::Failed(error.to_string()));
            return Ok(());
        }
    };
    loop {
        match wire::read(&mut stream, PMI_BYTES_MAX) {
            Ok(ToServer::Begin(_)) => {}
            Ok(ToServer::Fenced(bytes)) => {
                let waits = shim.waiting().fences.pop_front();
                waits.into_iter().for_each(|waits| waits.give(bytes.clone().map(Into::into)));
            }
            Ok(ToServer::Find(number, rank)) => server.find(rank, number),
            Ok(ToServer::Found(number, bytes)) => {
                let waits = shim.waiting().asked.remove(&number);
                waits.into_iter().for_each(|waits| waits.give(bytes.clone().map(Into::into)));
            }
            // No rank is left.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => break,
            Err(error) => return Err(error),
        }
    }
    server.clean();
    match std::fs::remove_dir_all(&space.directory) {
        // The job may have done so.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Starts the library's server, and tells the variables of each rank.
fn start(library: &Path, space: &Space, shim: &Arc<Shim>) -> Result<Server, PmixError> {
    let (own, host) = (space.ranks(), shim.clone());
    let first = own.start;
    let server = Server::start(library, space, move |event| host.on(event, first))?;
    let variables = own.map(|rank| server.variables(rank)).collect::<Result<_, _>>()?;
    shim.tell(&FromServer::Ready(variables));
    Ok(server)
}

/// The way to the shim, and who waits for an answer of it.
struct Shim {
    stream: Mutex<UnixStream>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    /// In their order.
    fences: VecDeque<Answer>,
    asked: BTreeMap<u64, Answer>,
    last: u64,
}

impl Shim {
    fn new(stream: UnixStream) -> Shim {
        Shim { stream: Mutex::new(stream), waiting: Mutex::default() }
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        // Nothing panics while it is held.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn tell(&self, message: &FromServer) {
        let mut stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner);
        // A shim that has gone takes this process with it.
        let _ = stream.write_all(&wire::frame(message));
    }

    /// Does what a rank wants. `first`: that of this node.
    fn on(&self, event: Event, first: u32) {
        let local = |rank: u32| rank.saturating_sub(first);
        let message = match event {
            Event::Came(rank) => FromServer::Came(local(rank)),
            Event::Left(rank) => FromServer::Left(local(rank)),
            Event::Aborted(rank, code) => FromServer::Aborted(local(rank), code),
            Event::Fence(bytes, waits) => {
                self.waiting().fences.push_back(waits);
                FromServer::Fence(bytes.into())
            }
            Event::Asked(rank, waits) => {
                let mut waiting = self.waiting();
                waiting.last += 1;
                let number = waiting.last;
                waiting.asked.insert(number, waits);
                FromServer::Find(number, rank)
            }
            Event::Found(number, bytes) => FromServer::Found(number, bytes.map(ByteVec::from)),
        };
        self.tell(&message);
    }
}
