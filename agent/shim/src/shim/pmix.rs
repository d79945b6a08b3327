//! The process that serves ranks of Open MPI, see [`crate::pmix`]: it starts before them, and ends
//! after them. If it ends too early, ranks see that by themselves.

use super::rank_server::{Due, RankServer};
use super::run::Shim;
use super::task::start_one;
use crate::launch::Sandbox;
use crate::limits::PMI_BYTES_MAX;
use crate::pmix::{Act, FromServer, Ranks, ToServer, Variables};
use minicbor::bytes::ByteVec;
use nix::libc;
use nix::poll::{PollFd, PollFlags};
use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::process;
use yard_agent_base::wire::{Wire, WireError};
use yard_agent_sys as sys;
use yard_agent_sys::{Space, StartError, StartStep, WaitStatus};

/// How long it may take to be ready: a library on a slow share.
const READY_MS: u64 = 60_000;
/// How long it may take to clean up and leave.
const LEAVE_MS: u64 = 1_000;
/// Fences that may be open, and what is told at them, in bytes. Ranks of MPI wait at each.
const FENCES_MAX: (usize, usize) = (16, PMI_BYTES_MAX);
/// Questions of ranks to other nodes that may be open.
const ASKING_MAX: usize = 1_024;
/// Questions of ranks to other nodes have numbers from here on.
pub(super) const OF_RANKS: u64 = 1 << 63;

/// The process, as the shim sees it.
#[derive(Debug)]
pub(super) struct PmixServer {
    /// None: it has ended.
    pid: Option<i32>,
    /// None: nobody listens any more.
    wire: Option<Wire>,
    space: Space,
    state: State,
    /// When it is killed, if it is not ready by then, or has not left. None: it has no such time,
    /// or was killed.
    until_ms: Option<u64>,
    /// It was let go.
    is_dismissed: bool,
    ranks: Ranks,
    /// The round of the gang that is next for them; the first is that of the start.
    round: u32,
    /// Whether those of all nodes have ended.
    is_over: bool,
    /// Questions of other nodes that it has not answered: node, and number there.
    asked: BTreeMap<u64, (u32, u64)>,
    /// How many questions to other nodes have no answer.
    asking: usize,
    last: u64,
    pub(super) due: VecDeque<Due>,
}

#[derive(Debug)]
enum State {
    Starts,
    /// With variables for each rank.
    Ready(Vec<Variables>),
    /// There will be none, for this reason.
    Failed(String),
    /// Its ranks have started.
    Serves,
}

impl PmixServer {
    fn new(pid: i32, wire: Wire, space: Space) -> PmixServer {
        PmixServer {
            pid: Some(pid),
            wire: Some(wire),
            ranks: Ranks::new(space.ranks().len() as u32),
            space,
            state: State::Starts,
            until_ms: Some(sys::boot_ms() + READY_MS),
            is_dismissed: false,
            round: 1,
            is_over: false,
            asked: BTreeMap::new(),
            asking: 0,
            last: 0,
            due: VecDeque::new(),
        }
    }

    /// What ranks that start now find it by.
    pub(super) fn take_variables(&mut self) -> Vec<Variables> {
        match std::mem::replace(&mut self.state, State::Serves) {
            State::Ready(variables) => variables,
            State::Starts | State::Failed(_) | State::Serves => Vec::new(),
        }
    }

    pub(super) fn add_to<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(wire) = &self.wire {
            let out = if wire.is_waiting() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(wire.fd(), PollFlags::POLLIN | out));
        }
    }

    pub(super) fn due_ms(&self) -> Option<u64> {
        self.until_ms.filter(|_| self.pid.is_some())
    }

    pub(super) fn is(&self, pid: i32) -> bool {
        self.pid == Some(pid)
    }

    pub(super) fn others_go_on(&self) -> bool {
        self.space.nodes.len() > 1 && !self.is_over
    }

    pub(super) fn have_come(&self) -> bool {
        self.ranks.have_come()
    }

    /// Takes in what it says.
    pub(super) fn serve(&mut self) {
        let Some(wire) = &mut self.wire else { return };
        match wire.flush().and_then(|()| wire.receive::<FromServer>()) {
            Ok(messages) => messages.into_iter().for_each(|message| self.on_message(message)),
            // How it ended is seen when it is reaped.
            Err(WireError::Closed) => self.wire = None,
            Err(error) => self.hang_up(&error.to_string()),
        }
    }

    /// Gives it up, and says why.
    fn hang_up(&mut self, why: &str) {
        if self.wire.take().is_some() {
            self.due.push_back(Due::Tell(0, format!("disconnected from the PMIx server: {why}")));
        }
    }

    fn on_message(&mut self, message: FromServer) {
        let acts = match message {
            FromServer::Ready(variables) => return self.is_now(State::Ready(variables)),
            FromServer::Failed(why) => return self.is_now(State::Failed(why)),
            FromServer::Came(rank) => self.ranks.came(rank),
            FromServer::Left(rank) => {
                self.ranks.left(rank);
                Vec::new()
            }
            FromServer::Aborted(rank, code) => return self.due.push_back(Due::Abort(rank, code)),
            FromServer::Fence(bytes) => {
                let (open, told) = self.ranks.open_fences();
                if open >= FENCES_MAX.0 || told + bytes.len() > FENCES_MAX.1 {
                    return self.hang_up("the ranks exceeded the limit on pending barriers");
                }
                self.ranks.fence(bytes.into())
            }
            FromServer::Find(number, rank) => return self.find_elsewhere(number, rank),
            FromServer::Found(number, bytes) => {
                let asker = self.asked.remove(&number);
                self.due.extend(asker.map(|asker| answer(asker, bytes)));
                return;
            }
        };
        self.perform(acts);
    }

    fn is_now(&mut self, state: State) {
        (self.state, self.until_ms) = (state, None);
        self.due.push_back(Due::Look);
    }

    /// A rank wants to know what one of another node has told.
    fn find_elsewhere(&mut self, number: u64, rank: u32) {
        match self.space.node_of(rank) {
            Some(_) if self.asking >= ASKING_MAX => {
                self.hang_up("the ranks have too many pending requests to other nodes");
            }
            Some(node) if node != self.space.here => {
                self.asking += 1;
                let body = minicbor::to_vec(rank).expect("writing to memory does not fail");
                self.due.push_back(Due::Ask(node, OF_RANKS | number, body));
            }
            Some(_) | None => self.tell(&ToServer::Found(number, None)),
        }
    }

    /// A rank has ended.
    pub(super) fn ended(&mut self, rank: u32) {
        // What it has said before is here already.
        self.serve();
        let acts = self.ranks.ended(rank);
        self.perform(acts);
    }

    /// All nodes have given what their ranks say to the others.
    pub(super) fn shared(&mut self, parts: &[Vec<u8>]) {
        let acts = self.ranks.shared(parts);
        self.perform(acts);
    }

    fn perform(&mut self, acts: Vec<Act>) {
        let mut acts = VecDeque::from(acts);
        while let Some(act) = acts.pop_front() {
            match act {
                Act::Share(part) if self.space.nodes.len() == 1 => {
                    acts.extend(self.ranks.shared(&[part]));
                }
                Act::Share(part) => {
                    self.due.push_back(Due::Share(self.round, part));
                    self.round += 1;
                }
                Act::Pass(bytes) => self.tell(&ToServer::Fenced(bytes.map(ByteVec::from))),
                Act::Left(rank) => self.due.push_back(Due::Left(rank)),
                Act::Over => {
                    self.is_over = true;
                    self.due.push_back(Due::Look);
                }
            }
        }
    }

    fn tell(&mut self, message: &ToServer) {
        match self.wire.as_mut().map(|wire| wire.send(message)) {
            Some(Err(error @ (WireError::TooLong(_) | WireError::Backlog))) => {
                self.hang_up(&error.to_string());
            }
            // One that has gone is seen to have.
            Some(Err(WireError::Closed | WireError::Io(_))) => self.wire = None,
            Some(Ok(())) | None => {}
        }
    }

    /// Lets it go, upon which it cleans up and leaves. Returns whether it is still there.
    pub(super) fn dismiss(&mut self) -> bool {
        if self.pid.is_none() {
            return false;
        }
        self.wire = None;
        if !std::mem::replace(&mut self.is_dismissed, true) {
            self.until_ms = Some(sys::boot_ms() + LEAVE_MS);
        }
        self.kill_late();
        true
    }

    /// Lets it go. Returns its process as long as it has time for that.
    pub(super) fn leaving(&mut self) -> Option<i32> {
        self.dismiss();
        self.pid.filter(|_| self.until_ms.is_some())
    }

    /// Kills it if its time is over. Returns whether it was.
    fn kill_late(&mut self) -> bool {
        let is_late = self.until_ms.is_some_and(|until_ms| sys::boot_ms() >= until_ms);
        if let Some(pid) = self.pid.filter(|_| is_late) {
            process::send(pid, libc::SIGKILL);
            self.until_ms = None;
        }
        is_late
    }
}

/// The answer to a node: what a rank has told, if anything.
fn answer((node, number): (u32, u64), found: Option<ByteVec>) -> Due {
    let found = minicbor::to_vec(found).expect("writing to memory does not fail");
    Due::Answer(node, number, found)
}

impl Shim {
    /// Starts it while the task still waits for its start. What fails is said then.
    pub(super) fn start_pmix_ahead(&mut self) {
        let strict_ms = self.lease.as_ref().and_then(LeaseFile::read).map_or(0, |l| l.strict_ms);
        if !self.journal.is_stopping() && sys::boot_ms() < strict_ms {
            let _ = self.is_served(0, strict_ms);
        }
    }

    /// Whether ranks of the task at a position find who serves them. If not yet, it is on its way.
    pub(super) fn is_served(
        &mut self,
        position: u32,
        strict_ms: u64,
    ) -> Result<bool, PrepareError> {
        let Some(sandbox) = self.sandbox.as_ref().filter(|sandbox| sandbox.pmix.is_some()) else {
            return Ok(true);
        };
        let failed = |why: String| {
            Err(PrepareError::RankServer { node: sandbox.orders.settings.node.clone(), why })
        };
        if let Some(server) = self.rank_server.as_mut().and_then(RankServer::pmix) {
            if matches!(server.state, State::Starts) && server.kill_late() {
                server.state = State::Failed(format!("not ready after {} s", READY_MS / 1_000));
            }
            match &server.state {
                State::Starts => return Ok(false),
                State::Ready(_) => return Ok(true),
                State::Failed(why) => {
                    let why = why.clone();
                    // The next task tries anew.
                    self.rank_server = None;
                    return failed(why);
                }
                // That of the task before, or of one whose ranks did not start.
                State::Serves => {
                    if server.dismiss() {
                        return Ok(false);
                    }
                }
            }
        }
        match start(sandbox, position, strict_ms) {
            Ok(server) => self.rank_server = Some(RankServer::Pmix(server)),
            Err(Start::Prepare(error)) => return Err(error),
            Err(Start::Process(StartError { step: StartStep::Deadline, .. })) => {
                self.waits_for_lease = true;
            }
            Err(Start::Process(error)) => {
                return failed(std::io::Error::from_raw_os_error(error.errno).to_string());
            }
        }
        Ok(false)
    }

    /// A process was reaped. Returns whether it is the one that serves ranks.
    pub(super) fn rank_server_ended(&mut self, pid: i32, status: WaitStatus) -> bool {
        let server = self.rank_server.as_mut().and_then(RankServer::pmix);
        let Some(server) = server.filter(|server| server.is(pid)) else { return false };
        // It may have said why.
        server.serve();
        (server.pid, server.until_ms, server.wire) = (None, None, None);
        // Whoever has asked it waits no longer.
        let asked = std::mem::take(&mut server.asked).into_values();
        server.due.extend(asked.map(|asker| answer(asker, None)));
        let why = match status {
            WaitStatus::Exited(code) => format!("the process exited with code {code}"),
            WaitStatus::Signaled(signal) => match yard_common::cause::signal_name(signal) {
                Some(name) => format!("the process was killed by {name}"),
                None => format!("the process was killed by signal {signal}"),
            },
        };
        match server.state {
            State::Starts | State::Ready(_) => server.state = State::Failed(why),
            State::Serves if !server.is_dismissed && !self.is_killing => {
                server.due.push_back(Due::Tell(
                    0,
                    format!("the PMIx server stopped unexpectedly: {why}"),
                ));
            }
            State::Serves | State::Failed(_) => {}
        }
        true
    }

    /// A rank of another node wants to know what one of this node has told.
    pub(super) fn on_rank_asked(&mut self, node: u32, number: u64, body: &[u8]) {
        let server = self.rank_server.as_mut().and_then(RankServer::pmix);
        let server = server.filter(|server| server.wire.is_some());
        if let (Some(server), Ok(rank)) = (server, minicbor::decode(body)) {
            server.last += 1;
            server.asked.insert(server.last, (node, number));
            server.tell(&ToServer::Find(server.last, rank));
        } else if let Due::Answer(node, number, none) = answer((node, number), None) {
            self.gang.iter_mut().for_each(|gang| gang.answer(node, number, none.clone()));
        }
    }

    /// The answer to such a question.
    pub(super) fn on_rank_answered(&mut self, number: u64, body: Option<Vec<u8>>) {
        if let Some(server) = self.rank_server.as_mut().and_then(RankServer::pmix) {
            server.asking = server.asking.saturating_sub(1);
            let found = body.and_then(|body| minicbor::decode::<Option<ByteVec>>(&body).ok()?);
            server.tell(&ToServer::Found(number & !OF_RANKS, found));
        }
    }
}

/// Why it does not start.
enum Start {
    Prepare(PrepareError),
    Process(StartError),
}

fn start(sandbox: &Sandbox, position: u32, strict_ms: u64) -> Result<PmixServer, Start> {
    let system = |error: std::io::Error| {
        let errno = error.raw_os_error().unwrap_or(libc::EIO);
        Start::Process(StartError { step: StartStep::Setup, errno })
    };
    let (ours, theirs) = UnixStream::pair().map_err(system)?;
    let task = sandbox.orders.chain.tasks().nth(position as usize);
    let task = task.map_or_else(|| sandbox.first_task(), Ok).map_err(Start::Prepare)?;
    let process = sandbox.pmix_server(task, File::from(OwnedFd::from(theirs)));
    let (process, space) = process.map_err(Start::Prepare)?;
    let pid = start_one(sandbox, &process, strict_ms).map_err(Start::Process)?;
    let mut server = PmixServer::new(pid, Wire::wide(ours, PMI_BYTES_MAX).map_err(system)?, space);
    server.tell(&ToServer::Begin(server.space.clone()));
    Ok(server)
}
