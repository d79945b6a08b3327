//! Remote commands: programs that a job's launcher starts on the nodes of its gang, in place of
//! `ssh`. They are unrelated to the exec sessions of `yard exec`.
//!
//! A process of the job sends a request to its own shim through `job.sock`. The shim runs the
//! program locally, or forwards the request to the other node's shim ([`super::gang`]). The
//! requester receives the exit code.
//!
//! The shim's memory is not charged to the job. So the shim buffers only a few requests at a time,
//! and leaves the others in their sockets.

use super::ShimError;
use super::run::Shim;
use super::task::{operation_name, start_with_log_files};
use crate::launch::ShimDuty;
use crate::limits::{
    REMOTE_COMMAND_ARGUMENTS_MAX, REMOTE_COMMAND_BYTES_MAX, REMOTE_COMMANDS_BUFFERED_MAX,
    REMOTE_COMMANDS_MAX,
};
use nix::poll::{PollFd, PollFlags};
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use yard_agent_base::helper::message::{JobReport, JobSocketReply, JobSocketRequest};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::wire::{FramedConnection, WireError, is_peer_trusted};
use yard_agent_sys::WaitStatus;

/// The exit code for a program that did not run, the same as that of `ssh`.
const EXIT_NOT_RUN: i32 = 255;
/// The maximum total size of unanswered requests to other nodes. Every shim on the route buffers
/// them for a while, even if the requester has exited.
const FORWARDED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A request from another node is refused if this many requests are already buffered, typically
/// because the task has not started on this node. A launcher sends only one request to each node.
const QUEUED_NODE_REQUESTS_MAX: usize = 64;

/// The remote commands that the job's processes, on this or other nodes, have requested.
#[derive(Default)]
pub(super) struct RemoteExec {
    /// Whether the job has requested a command on another node.
    pub(super) has_used_other_nodes: bool,
    listener: Option<UnixListener>,
    clients: Vec<Client>,
    last_client_id: u64,
    /// The sizes of unanswered requests to other nodes, by client id.
    forwarded_bytes_by_client: BTreeMap<u64, usize>,
}

/// A requester and the state of its single request.
struct Client {
    /// Identifies the client. It is also the request id if the request is forwarded to another
    /// node.
    id: u64,
    requester: Requester,
    state: ClientState,
}

enum Requester {
    /// A process on this node, with its connection.
    Process(FramedConnection),
    /// Another node, with its node rank and the id of its request. `reply` is `Some` from when the
    /// reply is ready until it is sent.
    Node { node_rank: u32, request_id: u64, reply: Option<JobSocketReply> },
}

/// The state of a request.
enum ClientState {
    /// The request has not arrived completely.
    Reading,
    /// The request is complete but cannot be served yet, for example because the task has not
    /// started on this node.
    Queued(JobSocketRequest),
    /// The program runs on this node with this process id.
    Running(i32),
    /// The request was forwarded to another node.
    Forwarded,
    /// The request has been answered.
    Answered,
}

impl RemoteExec {
    /// `listener` is the job socket, through which the job's processes on this node connect.
    pub(super) fn new(listener: Option<UnixListener>) -> RemoteExec {
        RemoteExec { listener, ..RemoteExec::default() }
    }

    /// Adds the descriptors to poll.
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(listener) = &self.listener {
            fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        }
        let is_buffer_full = self.buffered_request_count() >= REMOTE_COMMANDS_BUFFERED_MAX;
        for client in
            self.clients.iter().filter(|client| !is_buffer_full || !client.is_request_unread())
        {
            let Requester::Process(connection) = &client.requester else { continue };
            let write_flags =
                if connection.has_unsent_bytes() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(connection.fd(), PollFlags::POLLIN | write_flags));
        }
    }

    /// Disconnects all clients.
    pub(super) fn close(&mut self) {
        self.clients.clear();
    }

    /// Handles a reaped process. If it ran a remote command, sends the exit code to the requester
    /// and returns `true`.
    pub(super) fn on_process_exited(&mut self, pid: i32, status: WaitStatus) -> bool {
        let exit_code = match status {
            WaitStatus::Exited(exit_code) => exit_code,
            WaitStatus::Signaled(signal) => 128 + signal,
        };
        let has_this_pid = |client: &&mut Client| match client.state {
            ClientState::Running(running_pid) => running_pid == pid,
            ClientState::Reading
            | ClientState::Queued(_)
            | ClientState::Forwarded
            | ClientState::Answered => false,
        };
        let Some(client) = self.clients.iter_mut().find(has_this_pid) else { return false };
        client.send_reply(JobSocketReply { exit_code, error_message: None });
        true
    }

    fn add_client(&mut self, requester: Requester, state: ClientState) {
        self.last_client_id += 1;
        self.clients.push(Client { id: self.last_client_id, requester, state });
    }

    /// The number of requests that occupy the shim's memory.
    fn buffered_request_count(&self) -> usize {
        self.clients.iter().filter(|client| client.is_request_buffered()).count()
    }

    /// Reads the requests of local processes, up to the limit on buffered requests.
    fn receive_requests(&mut self) {
        let mut buffered_count = self.buffered_request_count();
        self.clients.retain_mut(|client| {
            if client.is_request_unread() && buffered_count >= REMOTE_COMMANDS_BUFFERED_MAX {
                return true;
            }
            let was_buffered = client.is_request_buffered();
            let is_open = client.receive_request();
            buffered_count += usize::from(is_open && !was_buffered && client.is_request_buffered());
            is_open
        });
    }

    fn accept_clients(&mut self, job_uid: u32) {
        let Some(listener) = &self.listener else { return };
        let accept_stream = || listener.accept().ok().map(|(stream, _address)| stream);
        let streams: Vec<UnixStream> =
            std::iter::from_fn(accept_stream).take(REMOTE_COMMANDS_MAX).collect();
        for stream in streams.into_iter().filter(|stream| is_peer_trusted(stream, Some(job_uid))) {
            if self.clients.len() < REMOTE_COMMANDS_MAX
                && let Ok(connection) =
                    FramedConnection::with_receive_limit(stream, REMOTE_COMMAND_BYTES_MAX)
            {
                self.add_client(Requester::Process(connection), ClientState::Reading);
            }
        }
    }

    /// Removes and returns the connections that carry a `yard report` rather than a command. The
    /// job socket serves both.
    fn take_reports(&mut self) -> Vec<(FramedConnection, JobReport)> {
        let is_report = |client: &mut Client| match (&client.requester, &client.state) {
            (Requester::Process(_), ClientState::Queued(request)) => request.report.is_some(),
            _ => false,
        };
        let into_report = |client: Client| match (client.requester, client.state) {
            (Requester::Process(connection), ClientState::Queued(request)) => {
                Some((connection, request.report?))
            }
            _ => None,
        };
        self.clients.extract_if(.., is_report).filter_map(into_report).collect()
    }

    /// Takes the replies that are ready for other nodes: node rank, request id and reply.
    fn take_replies(&mut self) -> Vec<(u32, u64, JobSocketReply)> {
        let mut replies = Vec::new();
        self.clients.retain_mut(|client| {
            let Requester::Node { node_rank, request_id, reply } = &mut client.requester else {
                return true;
            };
            replies.extend(reply.take().map(|reply| (*node_rank, *request_id, reply)));
            !matches!(client.state, ClientState::Answered)
        });
        replies
    }
}

impl Client {
    /// Whether the client has connected, but no byte of its request has been read.
    fn is_request_unread(&self) -> bool {
        matches!(self.state, ClientState::Reading) && !self.has_partial_message()
    }

    /// Whether the request, or a part of it, occupies the shim's memory.
    fn is_request_buffered(&self) -> bool {
        matches!(self.state, ClientState::Queued(_)) || self.has_partial_message()
    }

    /// Whether a part of a message has been read.
    fn has_partial_message(&self) -> bool {
        match &self.requester {
            Requester::Process(connection) => connection.has_partial_message(),
            Requester::Node { .. } => false,
        }
    }

    /// Reads from a local client. Returns whether to keep the connection.
    fn receive_request(&mut self) -> bool {
        let is_reading = matches!(self.state, ClientState::Reading);
        let Requester::Process(connection) = &mut self.requester else { return true };
        match connection.flush().and_then(|()| connection.receive::<JobSocketRequest>()) {
            Ok(requests) => {
                let request = requests.into_iter().next();
                // A connection carries only one request.
                let has_extra_data =
                    !is_reading && (request.is_some() || connection.has_partial_message());
                if let Some(request) = request.filter(|_| is_reading) {
                    self.state = ClientState::Queued(request);
                }
                !has_extra_data
            }
            Err(WireError::TooLong(len)) => {
                self.refuse(format!(
                    "the request has {len} bytes; at most {REMOTE_COMMAND_BYTES_MAX} are allowed"
                ));
                false
            }
            Err(_) => false,
        }
    }

    fn send_reply(&mut self, reply: JobSocketReply) {
        self.state = ClientState::Answered;
        match &mut self.requester {
            // The client may have disconnected.
            Requester::Process(connection) => drop(connection.send(&reply)),
            Requester::Node { reply: pending_reply, .. } => *pending_reply = Some(reply),
        }
    }

    fn refuse(&mut self, reason: String) {
        self.send_reply(JobSocketReply { exit_code: EXIT_NOT_RUN, error_message: Some(reason) });
    }
}

impl Shim {
    /// Serves the job socket and the requests of other nodes: accepts connections, handles reports,
    /// runs or forwards commands, and sends replies.
    pub(super) fn serve_remote_exec(&mut self) -> Result<(), ShimError> {
        let Some(sandbox) = &self.sandbox else { return Ok(()) };
        let (job_uid, _gid) = sandbox.owner_ids();
        self.remote_exec.accept_clients(job_uid);
        self.remote_exec.receive_requests();
        for (connection, report) in self.remote_exec.take_reports() {
            self.on_report(connection, &report);
        }
        self.serve_queued_requests()?;
        for (node_rank, request_id, reply) in self.remote_exec.take_replies() {
            let reply = minicbor::to_vec(&reply).expect("writing to memory does not fail");
            self.gang
                .iter_mut()
                .for_each(|gang| gang.send_reply(node_rank, request_id, reply.clone()));
        }
        Ok(())
    }

    /// Handles another node's request to run a program on this node.
    pub(super) fn on_remote_exec_request(&mut self, node_rank: u32, request_id: u64, body: &[u8]) {
        let refusal = match minicbor::decode(body) {
            Ok(_) if self.remote_exec.clients.len() >= REMOTE_COMMANDS_MAX => {
                format!("too many remote commands on this node; the limit is {REMOTE_COMMANDS_MAX}")
            }
            // A request from another node is refused rather than left in a socket, since it is
            // already in memory.
            Ok(_) if self.remote_exec.buffered_request_count() >= QUEUED_NODE_REQUESTS_MAX => {
                format!(
                    "too many remote commands are waiting for the task to start on this \
                     node; the limit is {QUEUED_NODE_REQUESTS_MAX}"
                )
            }
            Ok(request) => {
                let requester = Requester::Node { node_rank, request_id, reply: None };
                return self.remote_exec.add_client(requester, ClientState::Queued(request));
            }
            Err(error) => format!("cannot decode the request: {error}"),
        };
        let reply = Some(JobSocketReply { exit_code: EXIT_NOT_RUN, error_message: Some(refusal) });
        self.remote_exec
            .add_client(Requester::Node { node_rank, request_id, reply }, ClientState::Answered);
    }

    /// Handles another node's reply to a forwarded request.
    pub(super) fn on_remote_exec_reply(&mut self, client_id: u64, body: Result<Vec<u8>, String>) {
        let reply =
            body.and_then(|body| minicbor::decode(&body).map_err(|error| error.to_string()));
        let failure_reply =
            |reason| JobSocketReply { exit_code: EXIT_NOT_RUN, error_message: Some(reason) };
        self.remote_exec.forwarded_bytes_by_client.remove(&client_id);
        if let Some(client) =
            self.remote_exec.clients.iter_mut().find(|client| client.id == client_id)
        {
            client.send_reply(reply.unwrap_or_else(failure_reply));
        }
    }

    /// Runs or forwards the queued requests that can be served now.
    fn serve_queued_requests(&mut self) -> Result<(), ShimError> {
        for client_index in 0..self.remote_exec.clients.len() {
            let client = &mut self.remote_exec.clients[client_index];
            let ClientState::Queued(request) = &client.state else { continue };
            let request = request.clone();
            if request.arguments.is_empty()
                || request.arguments.len() > REMOTE_COMMAND_ARGUMENTS_MAX
            {
                client.refuse(format!(
                    "the command has {} arguments; expected at least 1 and at most \
                     {REMOTE_COMMAND_ARGUMENTS_MAX}",
                    request.arguments.len()
                ));
                continue;
            }
            let own_node_rank =
                self.sandbox.as_ref().map(|sandbox| sandbox.shim_input.assignment.node_rank);
            let target_node_rank = match (&request.host, &self.sandbox) {
                (Some(host), Some(sandbox)) => sandbox.node_rank_of(host),
                _ => own_node_rank,
            };
            match target_node_rank {
                None => client.refuse("the host is not a node of this gang".to_string()),
                Some(node_rank) if Some(node_rank) == own_node_rank => {
                    self.run_remote_command(client_index, &request)?;
                }
                Some(node_rank) => self.forward_request(client_index, node_rank, request),
            }
        }
        Ok(())
    }

    /// Forwards a request to another node of the gang.
    fn forward_request(&mut self, client_index: usize, node_rank: u32, request: JobSocketRequest) {
        let RemoteExec { clients, forwarded_bytes_by_client, .. } = &mut self.remote_exec;
        let client = &mut clients[client_index];
        if forwarded_bytes_by_client.values().sum::<usize>() >= FORWARDED_BYTES_MAX {
            // The request stays queued until others have been answered.
            return;
        }
        let Some(gang) = &mut self.gang else {
            client.refuse("the gang has no other nodes".to_string());
            return;
        };
        let request = JobSocketRequest { host: None, ..request };
        let request = minicbor::to_vec(&request).expect("writing to memory does not fail");
        forwarded_bytes_by_client.insert(client.id, request.len());
        gang.send_request(node_rank, client.id, request);
        client.state = ClientState::Forwarded;
        self.remote_exec.has_used_other_nodes = true;
    }

    /// Runs a remote command on this node. If the task has not started here yet, the request stays
    /// queued.
    fn run_remote_command(
        &mut self,
        client_index: usize,
        request: &JobSocketRequest,
    ) -> Result<(), ShimError> {
        let client = &mut self.remote_exec.clients[client_index];
        let is_stopping = self.journal.is_stopping();
        let have_all_chain_tasks_exited =
            self.journal.exit_count() >= self.journal.recorded_state.startable_count;
        let has_finished =
            self.journal.recorded_state.has_received_start && have_all_chain_tasks_exited;
        if is_stopping || has_finished {
            client.refuse("the attempt is being stopped on this node".to_string());
            return Ok(());
        }
        let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox) else {
            return Ok(());
        };
        let lease = self.lease_file.as_ref().and_then(LeaseFile::read);
        let lease_expires_at_ms = lease.map_or(0, |lease| lease.expires_at_ms);
        let process =
            match running_task.task_launch.remote_command_process(sandbox, &request.arguments) {
                Ok(process) => process,
                Err(error) => {
                    client.refuse(error.to_string());
                    return Ok(());
                }
            };
        match start_with_log_files(sandbox, &process, lease_expires_at_ms) {
            Ok(pid) => {
                // The flag matters only on a node that runs nothing but remote commands. There, the
                // task finishes when those commands have exited.
                running_task.has_run_remote_command |=
                    running_task.task_launch.duty == ShimDuty::RunsRemoteCommands;
                client.state = ClientState::Running(pid);
            }
            Err(error) => {
                let failed_operation = operation_name(error.operation);
                let reason = std::io::Error::from_raw_os_error(error.errno);
                client.refuse(format!("the program did not start ({failed_operation}): {reason}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use yard_agent_base::wire::encode_frame;

    fn add_process_client(remote_exec: &mut RemoteExec, stream: UnixStream) {
        let connection =
            FramedConnection::with_receive_limit(stream, REMOTE_COMMAND_BYTES_MAX).unwrap();
        remote_exec.add_client(Requester::Process(connection), ClientState::Reading);
    }

    /// Adds a client that has sent the first half of its request. Returns its socket and the second
    /// half.
    fn add_client_with_half_request(remote_exec: &mut RemoteExec) -> (UnixStream, Vec<u8>) {
        let (mut client_socket, shim_socket) = UnixStream::pair().unwrap();
        let arguments = vec!["x".repeat(REMOTE_COMMAND_BYTES_MAX / 2)];
        let request = encode_frame(&JobSocketRequest { host: None, arguments, report: None });
        let (first_half, second_half) = request.split_at(request.len() / 2);
        client_socket.write_all(first_half).unwrap();
        add_process_client(remote_exec, shim_socket);
        (client_socket, second_half.to_vec())
    }

    #[test]
    fn only_a_few_requests_are_buffered_and_the_others_wait() {
        let mut remote_exec = RemoteExec::default();
        let senders: Vec<_> = (0..3 * REMOTE_COMMANDS_BUFFERED_MAX)
            .map(|_| add_client_with_half_request(&mut remote_exec))
            .collect();
        for (mut client_socket, second_half) in senders {
            remote_exec.receive_requests();
            assert!(remote_exec.buffered_request_count() <= REMOTE_COMMANDS_BUFFERED_MAX);
            client_socket.write_all(&second_half).unwrap();
            remote_exec.receive_requests();
            let is_queued = |client: &&mut Client| matches!(client.state, ClientState::Queued(_));
            let client = remote_exec
                .clients
                .iter_mut()
                .find(is_queued)
                .expect("the completed request is queued");
            client.send_reply(JobSocketReply { exit_code: 0, error_message: None });
        }
    }

    #[test]
    fn a_request_that_is_too_long_is_refused() {
        let mut remote_exec = RemoteExec::default();
        let (mut client_socket, shim_socket) = UnixStream::pair().unwrap();
        add_process_client(&mut remote_exec, shim_socket);
        client_socket.write_all(&(REMOTE_COMMAND_BYTES_MAX as u32 + 1).to_le_bytes()).unwrap();
        remote_exec.receive_requests();
        assert!(remote_exec.clients.is_empty());
        let mut connection = FramedConnection::new(client_socket).unwrap();
        let reply = connection.receive::<JobSocketReply>().unwrap().remove(0);
        assert!(reply.error_message.unwrap().ends_with("at most 131072 are allowed"));
    }
}
