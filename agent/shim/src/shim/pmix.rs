//! Supervises the PMIx server process for Open MPI ranks, see [`crate::pmix`]. The server starts
//! before the ranks, and exits after them. If the server exits while the ranks run, the shim only
//! warns, because the ranks detect the failure themselves.

use super::rank_server::{RankServer, ShimAction};
use super::run::Shim;
use super::task::start_with_log_files;
use crate::launch::{Process, Sandbox};
use crate::limits::PMI_BYTES_MAX;
use crate::pmix::{FromServer, PmixAction, RankTracker, RankVariables, ToServer};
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
use yard_agent_base::wire::{FramedConnection, WireError};
use yard_agent_sys as sys;
use yard_agent_sys::{PmixNamespace, StartError, StartOperation, WaitStatus};
use yard_common::format_duration;

/// How long the server may take to become ready. Its library may be on a slow network file system.
const READY_TIMEOUT_MS: u64 = 60_000;
/// How long the server may take to clean up and exit.
const EXIT_TIMEOUT_MS: u64 = 1_000;
/// The most PMIx fences (barriers) that may be queued. MPI ranks block at each fence, so the queue
/// is normally short.
const QUEUED_FENCES_MAX: usize = 16;
/// The most pending requests from local ranks to other nodes.
const OUTGOING_REQUESTS_MAX: usize = 1_024;
/// Nodes send each other requests for PMIx data and for remote commands. This bit is set in the id
/// of a PMIx request.
pub(super) const PMIX_REQUEST_BIT: u64 = 1 << 63;

/// The shim's state for supervising the server process.
#[derive(Debug)]
pub(super) struct PmixServer {
    /// `None` once the process has exited.
    pid: Option<i32>,
    /// `None` once the connection is closed.
    connection: Option<FramedConnection>,
    /// The nodes and ranks of the gang, as PMIx describes them.
    namespace: PmixNamespace,
    state: ServerState,
    /// The deadline for the server's startup or exit, at which the shim kills it. `None` if the
    /// shim awaits neither, or has already killed the server.
    kill_at_ms: Option<u64>,
    /// Whether the shim has closed the connection to make the server exit.
    is_exit_requested: bool,
    rank_tracker: RankTracker,
    /// The number of the gang's next all-gather round, in which each node contributes one *part*
    /// and receives the parts of all nodes. Round 0 is the barrier before the ranks start.
    next_round: u32,
    /// Whether the ranks of all nodes have exited.
    have_all_ranks_exited: bool,
    /// Unanswered requests of other nodes, by the id with which the shim has forwarded them to the
    /// server.
    incoming_requests: BTreeMap<u64, Requester>,
    /// The number of unanswered requests to other nodes.
    outgoing_request_count: usize,
    /// The last id that was used for `incoming_requests`.
    last_request_id: u64,
    /// Actions for the shim to perform.
    pub(super) pending_actions: VecDeque<ShimAction>,
}

/// Another node that waits for the reply to its request.
#[derive(Clone, Copy, Debug)]
struct Requester {
    node_rank: u32,
    /// The id that the node has chosen for its request.
    request_id: u64,
}

#[derive(Debug)]
enum ServerState {
    Starting,
    /// Ready, with the environment variables for each rank.
    Ready(Vec<RankVariables>),
    /// The server failed to start, for this reason.
    Failed(String),
    /// The ranks have started.
    Serving,
}

impl PmixServer {
    fn new(pid: i32, connection: FramedConnection, namespace: PmixNamespace) -> PmixServer {
        PmixServer {
            pid: Some(pid),
            connection: Some(connection),
            rank_tracker: RankTracker::new(namespace.ranks_on_this_node().len() as u32),
            namespace,
            state: ServerState::Starting,
            kill_at_ms: Some(sys::boot_clock_ms() + READY_TIMEOUT_MS),
            is_exit_requested: false,
            next_round: 1,
            have_all_ranks_exited: false,
            incoming_requests: BTreeMap::new(),
            outgoing_request_count: 0,
            last_request_id: 0,
            pending_actions: VecDeque::new(),
        }
    }

    /// Takes the environment variables with which the ranks find the server, and changes the state
    /// to `Serving`.
    pub(super) fn take_variables_and_start_serving(&mut self) -> Vec<RankVariables> {
        match std::mem::replace(&mut self.state, ServerState::Serving) {
            ServerState::Ready(variables) => variables,
            ServerState::Starting | ServerState::Failed(_) | ServerState::Serving => Vec::new(),
        }
    }

    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(connection) = &self.connection {
            let write_flags =
                if connection.has_unsent_bytes() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(connection.fd(), PollFlags::POLLIN | write_flags));
        }
    }

    pub(super) fn due_at_ms(&self) -> Option<u64> {
        self.kill_at_ms.filter(|_| self.pid.is_some())
    }

    pub(super) fn has_pid(&self, pid: i32) -> bool {
        self.pid == Some(pid)
    }

    pub(super) fn has_running_remote_ranks(&self) -> bool {
        self.namespace.nodes.len() > 1 && !self.have_all_ranks_exited
    }

    pub(super) fn have_local_ranks_connected(&self) -> bool {
        self.rank_tracker.have_all_ranks_initialized()
    }

    /// Handles the server's messages.
    pub(super) fn serve(&mut self) {
        let Some(connection) = &mut self.connection else { return };
        match connection.flush().and_then(|()| connection.receive::<FromServer>()) {
            Ok(messages) => messages.into_iter().for_each(|message| self.on_message(message)),
            // The exit status is handled when the process is reaped.
            Err(WireError::Closed) => self.connection = None,
            Err(error) => self.disconnect(&error.to_string()),
        }
    }

    /// Closes the connection, and warns the user with the reason.
    fn disconnect(&mut self, reason: &str) {
        if self.connection.take().is_some() {
            self.warn_user(format!("disconnected from the PMIx server: {reason}"));
        }
    }

    /// Queues a warning about the server. It is attributed to the node's first rank.
    fn warn_user(&mut self, message: String) {
        let local_rank = 0;
        self.pending_actions.push_back(ShimAction::Warn(local_rank, message));
    }

    fn on_message(&mut self, message: FromServer) {
        let actions = match message {
            FromServer::Ready(variables) => {
                return self.finish_startup(ServerState::Ready(variables));
            }
            FromServer::Failed(reason) => return self.finish_startup(ServerState::Failed(reason)),
            FromServer::Initialized(rank) => self.rank_tracker.on_init(rank),
            FromServer::Finalized(rank) => {
                self.rank_tracker.on_finalize(rank);
                Vec::new()
            }
            FromServer::Aborted(rank, exit_code) => {
                return self.pending_actions.push_back(ShimAction::Abort(rank, exit_code));
            }
            FromServer::Fence(data) => {
                let (fence_count, fence_bytes) = self.rank_tracker.queued_fence_count_and_bytes();
                if fence_count >= QUEUED_FENCES_MAX || fence_bytes + data.len() > PMI_BYTES_MAX {
                    return self.disconnect("the ranks exceeded the limit on pending barriers");
                }
                self.rank_tracker.on_fence(data.into())
            }
            FromServer::Lookup(request_id, rank) => {
                return self.request_remote_data(request_id, rank);
            }
            FromServer::LookupResult(request_id, data) => {
                let requester = self.incoming_requests.remove(&request_id);
                self.pending_actions
                    .extend(requester.map(|requester| reply_action(requester, data)));
                return;
            }
        };
        self.perform_actions(actions);
    }

    /// Records whether the server has started, and cancels its startup timeout.
    fn finish_startup(&mut self, state: ServerState) {
        self.state = state;
        self.kill_at_ms = None;
        self.pending_actions.push_back(ShimAction::WakeMainLoop);
    }

    /// Requests the data that a rank on another node has published.
    fn request_remote_data(&mut self, request_id: u64, rank: u32) {
        // The namespace lists the nodes by node rank, so a node's index in it is its node rank.
        match self.namespace.node_index_of(rank) {
            Some(_) if self.outgoing_request_count >= OUTGOING_REQUESTS_MAX => {
                self.disconnect("the ranks have too many pending requests to other nodes");
            }
            Some(node_rank) if node_rank != self.namespace.node_index => {
                self.outgoing_request_count += 1;
                let body = minicbor::to_vec(rank).expect("writing to memory does not fail");
                self.pending_actions.push_back(ShimAction::SendRequest(
                    node_rank,
                    PMIX_REQUEST_BIT | request_id,
                    body,
                ));
            }
            Some(_) | None => self.send(&ToServer::LookupResult(request_id, None)),
        }
    }

    /// Handles the exit of a local rank.
    pub(super) fn on_rank_exit(&mut self, rank: u32) {
        // First handle the messages that the rank caused before it exited.
        self.serve();
        let actions = self.rank_tracker.on_exit(rank);
        self.perform_actions(actions);
    }

    /// Handles a completed all-gather round, with the part of every node.
    pub(super) fn on_round_complete(&mut self, parts: &[Vec<u8>]) {
        let actions = self.rank_tracker.on_round_complete(parts);
        self.perform_actions(actions);
    }

    fn perform_actions(&mut self, actions: Vec<PmixAction>) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            match action {
                PmixAction::Contribute(part) if self.namespace.nodes.len() == 1 => {
                    actions.extend(self.rank_tracker.on_round_complete(&[part]));
                }
                PmixAction::Contribute(part) => {
                    self.pending_actions.push_back(ShimAction::Contribute(self.next_round, part));
                    self.next_round += 1;
                }
                PmixAction::CompleteFence(data) => {
                    self.send(&ToServer::FenceComplete(data.map(ByteVec::from)))
                }
                PmixAction::ExitedWithoutFinalize(rank) => {
                    self.pending_actions.push_back(ShimAction::ExitedWithoutFinalize(rank))
                }
                PmixAction::AllExited => {
                    self.have_all_ranks_exited = true;
                    self.pending_actions.push_back(ShimAction::WakeMainLoop);
                }
            }
        }
    }

    fn send(&mut self, message: &ToServer) {
        match self.connection.as_mut().map(|connection| connection.send(message)) {
            Some(Err(error @ (WireError::TooLong(_) | WireError::SendQueueFull))) => {
                self.disconnect(&error.to_string());
            }
            // The server's exit is handled when it is reaped.
            Some(Err(WireError::Closed | WireError::Io(_))) => self.connection = None,
            Some(Ok(())) | None => {}
        }
    }

    /// Handles the exit of the server's process. Warns the user if the server was still serving
    /// ranks, unless the shim has requested the exit or `is_exit_expected` is set. The caller sets
    /// it while the shim is killing processes.
    pub(super) fn on_process_exit(&mut self, status: WaitStatus, is_exit_expected: bool) {
        // The server's last message may give the reason for its exit.
        self.serve();
        self.pid = None;
        self.kill_at_ms = None;
        self.connection = None;
        // Unblock the nodes that wait for a reply.
        let incoming_requests = std::mem::take(&mut self.incoming_requests).into_values();
        self.pending_actions
            .extend(incoming_requests.map(|requester| reply_action(requester, None)));
        let reason = match status {
            WaitStatus::Exited(code) => format!("the process exited with code {code}"),
            WaitStatus::Signaled(signal) => match yard_common::cause::signal_name(signal) {
                Some(name) => format!("the process was killed by {name}"),
                None => format!("the process was killed by signal {signal}"),
            },
        };
        match self.state {
            ServerState::Starting | ServerState::Ready(_) => {
                self.state = ServerState::Failed(reason)
            }
            ServerState::Serving if !self.is_exit_requested && !is_exit_expected => {
                self.warn_user(format!("the PMIx server stopped unexpectedly: {reason}"));
            }
            ServerState::Serving | ServerState::Failed(_) => {}
        }
    }

    /// Handles another node's request for the data that a local rank has published.
    pub(super) fn on_request(&mut self, node_rank: u32, request_id: u64, body: &[u8]) {
        let requester = Requester { node_rank, request_id };
        match minicbor::decode(body) {
            Ok(rank) if self.connection.is_some() => {
                self.last_request_id += 1;
                self.incoming_requests.insert(self.last_request_id, requester);
                self.send(&ToServer::Lookup(self.last_request_id, rank));
            }
            Ok(_) | Err(_) => self.pending_actions.push_back(reply_action(requester, None)),
        }
    }

    /// Handles another node's reply to a request for a rank's data.
    pub(super) fn on_reply(&mut self, request_id: u64, body: Option<Vec<u8>>) {
        self.outgoing_request_count = self.outgoing_request_count.saturating_sub(1);
        let data = body.and_then(|body| minicbor::decode::<Option<ByteVec>>(&body).ok()?);
        self.send(&ToServer::LookupResult(request_id & !PMIX_REQUEST_BIT, data));
    }

    /// Whether the server is ready, so that the ranks can start. Kills a server whose startup has
    /// timed out.
    ///
    /// # Errors
    /// Why the server has failed to start.
    pub(super) fn poll_startup(&mut self) -> Result<bool, String> {
        self.fail_if_overdue();
        match &self.state {
            ServerState::Starting => Ok(false),
            ServerState::Ready(_) | ServerState::Serving => Ok(true),
            ServerState::Failed(reason) => Err(reason.clone()),
        }
    }

    fn fail_if_overdue(&mut self) {
        if matches!(self.state, ServerState::Starting) && self.kill_if_overdue() {
            let reason = format!("not ready after {}", format_duration(READY_TIMEOUT_MS));
            self.state = ServerState::Failed(reason);
        }
    }

    /// Closes the connection, so that the server cleans up and exits. Returns whether its process
    /// still exists.
    pub(super) fn request_exit(&mut self) -> bool {
        if self.pid.is_none() {
            return false;
        }
        self.connection = None;
        if !self.is_exit_requested {
            self.is_exit_requested = true;
            self.kill_at_ms = Some(sys::boot_clock_ms() + EXIT_TIMEOUT_MS);
        }
        self.kill_if_overdue();
        true
    }

    /// Requests the server's exit. Returns its process id if it is still running and
    /// `EXIT_TIMEOUT_MS` has not expired.
    pub(super) fn request_exit_and_get_pid(&mut self) -> Option<i32> {
        self.request_exit();
        self.pid.filter(|_| self.kill_at_ms.is_some())
    }

    /// Kills the server if its timeout has expired. Returns whether the timeout has expired.
    fn kill_if_overdue(&mut self) -> bool {
        let is_overdue =
            self.kill_at_ms.is_some_and(|kill_at_ms| sys::boot_clock_ms() >= kill_at_ms);
        if let Some(pid) = self.pid.filter(|_| is_overdue) {
            process::send_signal(pid, libc::SIGKILL);
            self.kill_at_ms = None;
        }
        is_overdue
    }
}

/// The reply to another node's request: the data that the rank has published, if any.
fn reply_action(requester: Requester, data: Option<ByteVec>) -> ShimAction {
    let body = minicbor::to_vec(data).expect("writing to memory does not fail");
    ShimAction::SendReply(requester.node_rank, requester.request_id, body)
}

impl Shim {
    /// Starts the server for the first task early, before the agent sends the command to start that
    /// task. An error is ignored here, and reported when the task starts.
    pub(super) fn prestart_pmix_server(&mut self) {
        // No process may start after the node's lease has expired.
        let lease_expires_at_ms = self
            .lease_file
            .as_ref()
            .and_then(LeaseFile::read)
            .map_or(0, |lease| lease.expires_at_ms);
        if !self.journal.is_stopping() && sys::boot_clock_ms() < lease_expires_at_ms {
            let first_position = 0;
            let _ = self.ensure_pmix_server(first_position, lease_expires_at_ms);
        }
    }

    /// Starts the server for the task at `position` in the assignment's chain, if that task needs
    /// one. Returns whether the ranks can start: `false` while the server is not ready.
    pub(super) fn ensure_pmix_server(
        &mut self,
        position: u32,
        lease_expires_at_ms: u64,
    ) -> Result<bool, PrepareError> {
        let Some(sandbox) = self.sandbox.as_ref().filter(|sandbox| sandbox.pmix_setup.is_some())
        else {
            return Ok(true);
        };
        let server_error = |reason: String| {
            Err(PrepareError::OpenMpiServer {
                node: sandbox.shim_input.settings.node_name.clone(),
                reason,
            })
        };
        if let Some(server) = self.rank_server.as_mut().and_then(RankServer::as_pmix_mut) {
            server.fail_if_overdue();
            match &server.state {
                ServerState::Starting => return Ok(false),
                ServerState::Ready(_) => return Ok(true),
                ServerState::Failed(reason) => {
                    let reason = reason.clone();
                    // The next task starts a new server.
                    self.rank_server = None;
                    return server_error(reason);
                }
                // This server was started for the previous task, or for a task whose ranks did not
                // start. It must exit before a new server starts.
                ServerState::Serving => {
                    if server.request_exit() {
                        return Ok(false);
                    }
                }
            }
        }
        let task = sandbox.shim_input.chain.tasks().nth(position as usize);
        let build_process = |socket| {
            sandbox.pmix_server_process(task.map_or_else(|| sandbox.first_task(), Ok)?, socket)
        };
        match start_server_process(sandbox, build_process, lease_expires_at_ms) {
            Ok(server) => self.rank_server = Some(RankServer::Pmix(server)),
            Err(StartFailure::Prepare(error)) => return Err(error),
            Err(StartFailure::Process(StartError {
                operation: StartOperation::Deadline, ..
            })) => {
                self.is_waiting_for_lease = true;
            }
            Err(StartFailure::Process(error)) => {
                return server_error(std::io::Error::from_raw_os_error(error.errno).to_string());
            }
        }
        Ok(false)
    }

    /// Handles a reaped process. Returns whether it is the PMIx server.
    pub(super) fn handle_pmix_server_exit(&mut self, pid: i32, status: WaitStatus) -> bool {
        let server = self.rank_server.as_mut().and_then(RankServer::as_pmix_mut);
        let Some(server) = server.filter(|server| server.has_pid(pid)) else { return false };
        server.on_process_exit(status, self.is_killing);
        true
    }

    /// Handles another node's request for the data that a local rank has published.
    pub(super) fn on_pmix_request(&mut self, node_rank: u32, request_id: u64, body: &[u8]) {
        if let Some(server) = self.rank_server.as_mut().and_then(RankServer::as_pmix_mut) {
            server.on_request(node_rank, request_id, body);
        } else if let ShimAction::SendReply(node_rank, request_id, empty_reply) =
            reply_action(Requester { node_rank, request_id }, None)
        {
            self.gang
                .iter_mut()
                .for_each(|gang| gang.send_reply(node_rank, request_id, empty_reply.clone()));
        }
    }

    /// Handles another node's reply to a request for a rank's data.
    pub(super) fn on_pmix_reply(&mut self, request_id: u64, body: Option<Vec<u8>>) {
        if let Some(server) = self.rank_server.as_mut().and_then(RankServer::as_pmix_mut) {
            server.on_reply(request_id, body);
        }
    }
}

/// Why the server cannot be started.
pub(super) enum StartFailure {
    Prepare(PrepareError),
    Process(StartError),
}

/// Starts a server. `build_process` receives the socket that becomes the server's stdin.
pub(super) fn start_server_process(
    sandbox: &Sandbox,
    build_process: impl FnOnce(File) -> Result<(Process, PmixNamespace), PrepareError>,
    lease_expires_at_ms: u64,
) -> Result<PmixServer, StartFailure> {
    let setup_error = |error: std::io::Error| {
        let errno = error.raw_os_error().unwrap_or(libc::EIO);
        StartFailure::Process(StartError { operation: StartOperation::DescriptorSetup, errno })
    };
    let (shim_socket, server_socket) = UnixStream::pair().map_err(setup_error)?;
    let process = build_process(File::from(OwnedFd::from(server_socket)));
    let (process, namespace) = process.map_err(StartFailure::Prepare)?;
    let pid = start_with_log_files(sandbox, &process, lease_expires_at_ms)
        .map_err(StartFailure::Process)?;
    let connection =
        FramedConnection::with_limit(shim_socket, PMI_BYTES_MAX).map_err(setup_error)?;
    let mut server = PmixServer::new(pid, connection, namespace);
    server.send(&ToServer::DescribeJob(server.namespace.clone()));
    Ok(server)
}
