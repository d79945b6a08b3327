//! Supervises the PMIx server process for Open MPI ranks, see [`crate::pmix`]. The server starts
//! before the ranks, and exits after them. If it exits early, the ranks detect that themselves.

use super::rank_server::{RankServer, ShimAction};
use super::run::Shim;
use super::task::start_with_log_files;
use crate::launch::Sandbox;
use crate::limits::PMI_BYTES_MAX;
use crate::pmix::{Action, FromServer, Ranks, ToServer, Variables};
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
use yard_agent_sys::{Namespace, StartError, StartStep, WaitStatus};
use yard_common::format_duration;

/// How long the server may take to become ready. Its library may be on a slow share.
const READY_TIMEOUT_MS: u64 = 60_000;
/// How long the server may take to clean up and exit.
const EXIT_TIMEOUT_MS: u64 = 1_000;
/// The most PMIx fences (barriers) that may be queued. MPI ranks wait at each one, so they queue
/// few.
const QUEUED_FENCES_MAX: usize = 16;
/// The most pending requests from local ranks to other nodes.
const OUTGOING_REQUESTS_MAX: usize = 1_024;
/// Set in the id of a request between nodes that is for PMIx, rather than for a remote command.
pub(super) const PMIX_REQUEST_BIT: u64 = 1 << 63;

/// The shim's state of the server process.
#[derive(Debug)]
pub(super) struct PmixServer {
    /// `None` once the process has exited.
    pid: Option<i32>,
    /// `None` once the connection is closed.
    wire: Option<Wire>,
    space: Namespace,
    state: State,
    /// When the server is killed for not becoming ready or not exiting. `None` if no timeout
    /// applies, or if it has been killed.
    kill_at_ms: Option<u64>,
    /// Whether the shim has closed the connection to make the server exit.
    is_dismissed: bool,
    ranks: Ranks,
    /// The number of the gang's next all-gather round. Round 0 is the barrier before the start.
    round: u32,
    /// Whether the ranks of all nodes have exited.
    all_ranks_exited: bool,
    /// Unanswered requests of other nodes, by the id under which the server has received them. Each
    /// has the requester's node rank, and the id that the requester has chosen.
    incoming_requests: BTreeMap<u64, (u32, u64)>,
    /// The number of unanswered requests to other nodes.
    outgoing_requests: usize,
    /// The last id that was used for `incoming_requests`.
    last_request_number: u64,
    /// Actions for the shim to perform.
    pub(super) pending: VecDeque<ShimAction>,
}

#[derive(Debug)]
enum State {
    Starting,
    /// Ready, with the environment variables for each rank.
    Ready(Vec<Variables>),
    /// The server failed to start, for this reason.
    Failed(String),
    /// The ranks have started.
    Serving,
}

impl PmixServer {
    fn new(pid: i32, wire: Wire, namespace: Namespace) -> PmixServer {
        PmixServer {
            pid: Some(pid),
            wire: Some(wire),
            ranks: Ranks::new(namespace.ranks().len() as u32),
            space: namespace,
            state: State::Starting,
            kill_at_ms: Some(sys::boot_ms() + READY_TIMEOUT_MS),
            is_dismissed: false,
            round: 1,
            all_ranks_exited: false,
            incoming_requests: BTreeMap::new(),
            outgoing_requests: 0,
            last_request_number: 0,
            pending: VecDeque::new(),
        }
    }

    /// Takes the environment variables with which the ranks find the server, and counts the ranks
    /// as started.
    pub(super) fn take_variables(&mut self) -> Vec<Variables> {
        match std::mem::replace(&mut self.state, State::Serving) {
            State::Ready(variables) => variables,
            State::Starting | State::Failed(_) | State::Serving => Vec::new(),
        }
    }

    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(wire) = &self.wire {
            let writable =
                if wire.has_pending_output() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(wire.fd(), PollFlags::POLLIN | writable));
        }
    }

    pub(super) fn due_ms(&self) -> Option<u64> {
        self.kill_at_ms.filter(|_| self.pid.is_some())
    }

    pub(super) fn has_pid(&self, pid: i32) -> bool {
        self.pid == Some(pid)
    }

    pub(super) fn has_running_remote_ranks(&self) -> bool {
        self.space.nodes.len() > 1 && !self.all_ranks_exited
    }

    pub(super) fn all_ranks_connected(&self) -> bool {
        self.ranks.all_initialized()
    }

    /// Handles the server's messages.
    pub(super) fn serve(&mut self) {
        let Some(wire) = &mut self.wire else { return };
        match wire.flush().and_then(|()| wire.receive::<FromServer>()) {
            Ok(messages) => messages.into_iter().for_each(|message| self.on_message(message)),
            // The exit status is handled when the process is reaped.
            Err(WireError::Closed) => self.wire = None,
            Err(error) => self.disconnect(&error.to_string()),
        }
    }

    /// Closes the connection, and warns the user with the reason.
    fn disconnect(&mut self, reason: &str) {
        if self.wire.take().is_some() {
            // The warning goes to the stderr of local rank 0.
            self.pending.push_back(ShimAction::Warn(
                0,
                format!("disconnected from the PMIx server: {reason}"),
            ));
        }
    }

    fn on_message(&mut self, message: FromServer) {
        let actions = match message {
            FromServer::Ready(variables) => return self.set_state(State::Ready(variables)),
            FromServer::Failed(reason) => return self.set_state(State::Failed(reason)),
            FromServer::Initialized(rank) => self.ranks.on_init(rank),
            FromServer::Finalized(rank) => {
                self.ranks.on_finalize(rank);
                Vec::new()
            }
            FromServer::Aborted(rank, exit_code) => {
                return self.pending.push_back(ShimAction::Abort(rank, exit_code));
            }
            FromServer::Fence(data) => {
                let (fence_count, fence_bytes) = self.ranks.open_fences();
                if fence_count >= QUEUED_FENCES_MAX || fence_bytes + data.len() > PMI_BYTES_MAX {
                    return self.disconnect("the ranks exceeded the limit on pending barriers");
                }
                self.ranks.fence(data.into())
            }
            FromServer::Lookup(request_id, rank) => {
                return self.request_remote_data(request_id, rank);
            }
            FromServer::LookupResult(request_id, data) => {
                let requester = self.incoming_requests.remove(&request_id);
                self.pending.extend(requester.map(|requester| reply_action(requester, data)));
                return;
            }
        };
        self.perform(actions);
    }

    /// Records whether the server has started, and cancels the timeout for that.
    fn set_state(&mut self, state: State) {
        self.state = state;
        self.kill_at_ms = None;
        self.pending.push_back(ShimAction::Wake);
    }

    /// Requests the data that a rank on another node has published.
    fn request_remote_data(&mut self, request_id: u64, rank: u32) {
        match self.space.node_of(rank) {
            Some(_) if self.outgoing_requests >= OUTGOING_REQUESTS_MAX => {
                self.disconnect("the ranks have too many pending requests to other nodes");
            }
            Some(node_rank) if node_rank != self.space.node_index => {
                self.outgoing_requests += 1;
                let body = minicbor::to_vec(rank).expect("writing to memory does not fail");
                self.pending.push_back(ShimAction::Ask(
                    node_rank,
                    PMIX_REQUEST_BIT | request_id,
                    body,
                ));
            }
            Some(_) | None => self.send(&ToServer::LookupResult(request_id, None)),
        }
    }

    /// Handles the exit of a rank.
    pub(super) fn ended(&mut self, rank: u32) {
        // First handle the messages that the rank caused before it exited.
        self.serve();
        let actions = self.ranks.on_exit(rank);
        self.perform(actions);
    }

    /// Handles a completed all-gather round, with the part of every node.
    pub(super) fn shared(&mut self, parts: &[Vec<u8>]) {
        let actions = self.ranks.on_round_complete(parts);
        self.perform(actions);
    }

    fn perform(&mut self, actions: Vec<Action>) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            match action {
                Action::Share(part) if self.space.nodes.len() == 1 => {
                    actions.extend(self.ranks.on_round_complete(&[part]));
                }
                Action::Share(part) => {
                    self.pending.push_back(ShimAction::Share(self.round, part));
                    self.round += 1;
                }
                Action::CompleteFence(data) => {
                    self.send(&ToServer::FenceComplete(data.map(ByteVec::from)))
                }
                Action::Missing(rank) => self.pending.push_back(ShimAction::Left(rank)),
                Action::AllExited => {
                    self.all_ranks_exited = true;
                    self.pending.push_back(ShimAction::Wake);
                }
            }
        }
    }

    fn send(&mut self, message: &ToServer) {
        match self.wire.as_mut().map(|wire| wire.send(message)) {
            Some(Err(error @ (WireError::TooLong(_) | WireError::Backlog))) => {
                self.disconnect(&error.to_string());
            }
            // The server's exit is handled when it is reaped.
            Some(Err(WireError::Closed | WireError::Io(_))) => self.wire = None,
            Some(Ok(())) | None => {}
        }
    }

    /// Closes the connection, so that the server cleans up and exits. Returns whether its process
    /// still exists.
    pub(super) fn dismiss(&mut self) -> bool {
        if self.pid.is_none() {
            return false;
        }
        self.wire = None;
        if !self.is_dismissed {
            self.is_dismissed = true;
            self.kill_at_ms = Some(sys::boot_ms() + EXIT_TIMEOUT_MS);
        }
        self.kill_if_overdue();
        true
    }

    /// Requests the server's exit. Returns its process id while it still has time to exit.
    pub(super) fn dismiss_and_get_pid(&mut self) -> Option<i32> {
        self.dismiss();
        self.pid.filter(|_| self.kill_at_ms.is_some())
    }

    /// Kills the server if its timeout has expired. Returns whether the timeout has expired.
    fn kill_if_overdue(&mut self) -> bool {
        let is_overdue = self.kill_at_ms.is_some_and(|kill_at_ms| sys::boot_ms() >= kill_at_ms);
        if let Some(pid) = self.pid.filter(|_| is_overdue) {
            process::send(pid, libc::SIGKILL);
            self.kill_at_ms = None;
        }
        is_overdue
    }
}

/// The reply to another node's request: the data that the rank has published, if any.
fn reply_action((node_rank, request_id): (u32, u64), data: Option<ByteVec>) -> ShimAction {
    let body = minicbor::to_vec(data).expect("writing to memory does not fail");
    ShimAction::Answer(node_rank, request_id, body)
}

impl Shim {
    /// Starts the server for the first task, before the agent commands that task's start. Errors
    /// are reported when the task starts.
    pub(super) fn start_pmix_ahead(&mut self) {
        let lease_expires_at_ms =
            self.lease.as_ref().and_then(LeaseFile::read).map_or(0, |lease| lease.strict_ms);
        if !self.journal.is_stopping() && sys::boot_ms() < lease_expires_at_ms {
            let _ = self.ensure_pmix_server(0, lease_expires_at_ms);
        }
    }

    /// Starts the server for the task at `position`, if it needs one. Returns whether the ranks can
    /// start: `false` while the server is not ready.
    pub(super) fn ensure_pmix_server(
        &mut self,
        position: u32,
        lease_expires_at_ms: u64,
    ) -> Result<bool, PrepareError> {
        let Some(sandbox) = self.sandbox.as_ref().filter(|sandbox| sandbox.pmix.is_some()) else {
            return Ok(true);
        };
        let server_error = |reason: String| {
            Err(PrepareError::RankServer {
                node: sandbox.orders.settings.node.clone(),
                why: reason,
            })
        };
        if let Some(server) = self.rank_server.as_mut().and_then(RankServer::pmix) {
            if matches!(server.state, State::Starting) && server.kill_if_overdue() {
                server.state =
                    State::Failed(format!("not ready after {}", format_duration(READY_TIMEOUT_MS)));
            }
            match &server.state {
                State::Starting => return Ok(false),
                State::Ready(_) => return Ok(true),
                State::Failed(reason) => {
                    let reason = reason.clone();
                    // The next task starts a new server.
                    self.rank_server = None;
                    return server_error(reason);
                }
                // This is the server of the previous task, or of one whose ranks did not start. It
                // must exit before a new one starts.
                State::Serving => {
                    if server.dismiss() {
                        return Ok(false);
                    }
                }
            }
        }
        match start(sandbox, position, lease_expires_at_ms) {
            Ok(server) => self.rank_server = Some(RankServer::Pmix(server)),
            Err(StartFailure::Prepare(error)) => return Err(error),
            Err(StartFailure::Process(StartError { step: StartStep::Deadline, .. })) => {
                self.waits_for_lease = true;
            }
            Err(StartFailure::Process(error)) => {
                return server_error(std::io::Error::from_raw_os_error(error.errno).to_string());
            }
        }
        Ok(false)
    }

    /// Handles a reaped process. Returns whether it is the PMIx server.
    pub(super) fn rank_server_ended(&mut self, pid: i32, status: WaitStatus) -> bool {
        let server = self.rank_server.as_mut().and_then(RankServer::pmix);
        let Some(server) = server.filter(|server| server.has_pid(pid)) else { return false };
        // The server's last message may give the reason for its exit.
        server.serve();
        server.pid = None;
        server.kill_at_ms = None;
        server.wire = None;
        // Unblock the nodes that wait for a reply.
        let incoming_requests = std::mem::take(&mut server.incoming_requests).into_values();
        server.pending.extend(incoming_requests.map(|requester| reply_action(requester, None)));
        let reason = match status {
            WaitStatus::Exited(code) => format!("the process exited with code {code}"),
            WaitStatus::Signaled(signal) => match yard_common::cause::signal_name(signal) {
                Some(name) => format!("the process was killed by {name}"),
                None => format!("the process was killed by signal {signal}"),
            },
        };
        match server.state {
            State::Starting | State::Ready(_) => server.state = State::Failed(reason),
            State::Serving if !server.is_dismissed && !self.is_killing => {
                // The warning goes to the stderr of local rank 0.
                server.pending.push_back(ShimAction::Warn(
                    0,
                    format!("the PMIx server stopped unexpectedly: {reason}"),
                ));
            }
            State::Serving | State::Failed(_) => {}
        }
        true
    }

    /// Handles another node's request for the data that a local rank has published.
    pub(super) fn on_pmix_request(&mut self, node_rank: u32, request_id: u64, body: &[u8]) {
        let server = self.rank_server.as_mut().and_then(RankServer::pmix);
        let server = server.filter(|server| server.wire.is_some());
        if let (Some(server), Ok(rank)) = (server, minicbor::decode(body)) {
            server.last_request_number += 1;
            server.incoming_requests.insert(server.last_request_number, (node_rank, request_id));
            server.send(&ToServer::Lookup(server.last_request_number, rank));
        } else if let ShimAction::Answer(node_rank, request_id, empty_reply) =
            reply_action((node_rank, request_id), None)
        {
            self.gang
                .iter_mut()
                .for_each(|gang| gang.answer(node_rank, request_id, empty_reply.clone()));
        }
    }

    /// Handles another node's reply to a request for a rank's data.
    pub(super) fn on_pmix_reply(&mut self, request_id: u64, body: Option<Vec<u8>>) {
        if let Some(server) = self.rank_server.as_mut().and_then(RankServer::pmix) {
            server.outgoing_requests = server.outgoing_requests.saturating_sub(1);
            let data = body.and_then(|body| minicbor::decode::<Option<ByteVec>>(&body).ok()?);
            server.send(&ToServer::LookupResult(request_id & !PMIX_REQUEST_BIT, data));
        }
    }
}

/// Why the server cannot be started.
enum StartFailure {
    Prepare(PrepareError),
    Process(StartError),
}

fn start(
    sandbox: &Sandbox,
    position: u32,
    lease_expires_at_ms: u64,
) -> Result<PmixServer, StartFailure> {
    let setup_error = |error: std::io::Error| {
        let errno = error.raw_os_error().unwrap_or(libc::EIO);
        StartFailure::Process(StartError { step: StartStep::Setup, errno })
    };
    let (shim_socket, server_socket) = UnixStream::pair().map_err(setup_error)?;
    let task = sandbox.orders.chain.tasks().nth(position as usize);
    let task = task.map_or_else(|| sandbox.first_task(), Ok).map_err(StartFailure::Prepare)?;
    let process = sandbox.pmix_server(task, File::from(OwnedFd::from(server_socket)));
    let (process, namespace) = process.map_err(StartFailure::Prepare)?;
    let pid = start_with_log_files(sandbox, &process, lease_expires_at_ms)
        .map_err(StartFailure::Process)?;
    let wire = Wire::with_limit(shim_socket, PMI_BYTES_MAX).map_err(setup_error)?;
    let mut server = PmixServer::new(pid, wire, namespace);
    server.send(&ToServer::Begin(server.space.clone()));
    Ok(server)
}
