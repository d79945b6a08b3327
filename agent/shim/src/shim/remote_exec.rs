//! Remote execution: programs that a job's launcher starts on the nodes of its gang.
//!
//! A process of the job sends a request to its own shim through `job.sock`. The shim runs the
//! program locally, or forwards the request to the other node's shim ([`super::gang`]). The
//! requester receives the exit code.
//!
//! The shim's memory is not charged to the job. So the shim buffers only a few requests at a time,
//! and leaves the others in their sockets.

use super::ShimError;
use super::run::Shim;
use super::task::{start_with_log_files, step_name};
use crate::launch::NodeRole;
use crate::limits::{HELPER_BYTES_MAX, HELPER_WORDS_MAX, HELPERS_BUFFERED_MAX, HELPERS_MAX};
use nix::poll::{PollFd, PollFlags};
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use yard_agent_base::helper::message::{JobReport, RshReply, RshRequest};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::wire::{Wire, WireError, is_trusted};
use yard_agent_sys::WaitStatus;

/// The exit code for a program that did not run, the same as that of `ssh`.
const EXIT_NOT_RUN: i32 = 255;
/// Bytes of unanswered requests to other nodes. Every shim on the route buffers them for a while,
/// even if the requester has exited.
const FORWARDED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Requests of other nodes that may wait for the task to start here. A launcher sends one per node.
const NODE_REQUESTS_MAX: usize = 64;

/// The remote commands that the job's processes, on this or other nodes, have requested.
#[derive(Default)]
pub(super) struct RemoteExec {
    /// Whether the job has asked for a program on another node.
    pub(super) has_used_other_nodes: bool,
    listener: Option<UnixListener>,
    clients: Vec<Client>,
    last_number: u64,
    /// The sizes of unanswered requests to other nodes, by client number.
    forwarded: BTreeMap<u64, usize>,
}

/// One request for a program.
struct Client {
    number: u64,
    requester: Requester,
    state: ClientState,
}

enum Requester {
    /// A process of this node.
    Process(Wire),
    /// Another node, with the number of its request.
    Node { node: u32, number: u64, reply: Option<RshReply> },
}

/// The state of a request.
enum ClientState {
    /// The request has not arrived completely.
    Reading,
    /// The request waits to be served, such as until the task runs on this node.
    Queued(RshRequest),
    /// The program runs on this node with this process id.
    Running(i32),
    /// The request was forwarded to another node.
    Forwarded,
    /// The request has been answered.
    Done,
}

impl RemoteExec {
    /// Serves the connections to this listener, and requests from other nodes.
    pub(super) fn new(listener: Option<UnixListener>) -> RemoteExec {
        RemoteExec { listener, ..RemoteExec::default() }
    }

    /// Adds the descriptors to poll.
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(listener) = &self.listener {
            fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        }
        let is_full = self.buffered() >= HELPERS_BUFFERED_MAX;
        for client in self.clients.iter().filter(|client| !is_full || !client.is_new()) {
            let Requester::Process(wire) = &client.requester else { continue };
            let writable =
                if wire.has_pending_output() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(wire.fd(), PollFlags::POLLIN | writable));
        }
    }

    /// Disconnects all clients.
    pub(super) fn close(&mut self) {
        self.clients.clear();
    }

    /// Handles a reaped process. Returns whether it is a remote command, whose requester then gets
    /// the exit code.
    pub(super) fn on_ended(&mut self, pid: i32, status: WaitStatus) -> bool {
        let code = match status {
            WaitStatus::Exited(code) => code,
            WaitStatus::Signaled(signal) => 128 + signal,
        };
        let runs_pid =
            |client: &&mut Client| matches!(client.state, ClientState::Running(id) if id == pid);
        let Some(client) = self.clients.iter_mut().find(runs_pid) else { return false };
        client.answer(RshReply { code, problem: None });
        true
    }

    fn add(&mut self, requester: Requester, state: ClientState) {
        self.last_number += 1;
        self.clients.push(Client { number: self.last_number, requester, state });
    }

    /// The number of requests that occupy the shim's memory.
    fn buffered(&self) -> usize {
        self.clients.iter().filter(|client| client.is_buffered()).count()
    }

    /// Reads the requests of local processes, up to the limit on buffered requests.
    fn receive(&mut self) {
        let mut buffered = self.buffered();
        self.clients.retain_mut(|client| {
            if client.is_new() && buffered >= HELPERS_BUFFERED_MAX {
                return true;
            }
            let was_buffered = client.is_buffered();
            let is_open = client.receive();
            buffered += usize::from(is_open && !was_buffered && client.is_buffered());
            is_open
        });
    }

    fn accept(&mut self, owner: u32) {
        let Some(listener) = &self.listener else { return };
        let streams: Vec<UnixStream> =
            std::iter::from_fn(|| Some(listener.accept().ok()?.0)).take(HELPERS_MAX).collect();
        for stream in streams.into_iter().filter(|stream| is_trusted(stream, Some(owner))) {
            if self.clients.len() < HELPERS_MAX
                && let Ok(wire) = Wire::with_receive_limit(stream, HELPER_BYTES_MAX)
            {
                self.add(Requester::Process(wire), ClientState::Reading);
            }
        }
    }

    /// Takes the connections that carry a `yard report`, rather than a command.
    fn take_reports(&mut self) -> Vec<(Wire, JobReport)> {
        let is_report = |client: &mut Client| match (&client.requester, &client.state) {
            (Requester::Process(_), ClientState::Queued(request)) => request.report.is_some(),
            _ => false,
        };
        let into_report = |client: Client| match (client.requester, client.state) {
            (Requester::Process(wire), ClientState::Queued(request)) => {
                Some((wire, request.report?))
            }
            _ => None,
        };
        self.clients.extract_if(.., is_report).filter_map(into_report).collect()
    }

    /// Takes the replies that are ready for other nodes: node rank, request number and reply.
    fn take_replies(&mut self) -> Vec<(u32, u64, RshReply)> {
        let mut replies = Vec::new();
        self.clients.retain_mut(|client| {
            let Requester::Node { node, number, reply } = &mut client.requester else {
                return true;
            };
            replies.extend(reply.take().map(|reply| (*node, *number, reply)));
            !matches!(client.state, ClientState::Done)
        });
        replies
    }
}

impl Client {
    /// Whether no byte of the request has been read.
    fn is_new(&self) -> bool {
        matches!(self.state, ClientState::Reading) && !self.has_begun()
    }

    fn is_buffered(&self) -> bool {
        matches!(self.state, ClientState::Queued(_)) || self.has_begun()
    }

    /// Whether a part of a message has been read.
    fn has_begun(&self) -> bool {
        matches!(&self.requester, Requester::Process(wire) if wire.has_partial_message())
    }

    /// Reads from a local client. Returns whether to keep the connection.
    fn receive(&mut self) -> bool {
        let is_reading = matches!(self.state, ClientState::Reading);
        let Requester::Process(wire) = &mut self.requester else { return true };
        match wire.flush().and_then(|()| wire.receive::<RshRequest>()) {
            Ok(requests) => {
                let request = requests.into_iter().next();
                // A connection carries only one request.
                let has_extra_data =
                    !is_reading && (request.is_some() || wire.has_partial_message());
                if let Some(request) = request.filter(|_| is_reading) {
                    self.state = ClientState::Queued(request);
                }
                !has_extra_data
            }
            Err(WireError::TooLong(len)) => {
                self.refuse(format!(
                    "the request has {len} bytes; at most {HELPER_BYTES_MAX} are allowed"
                ));
                false
            }
            Err(_) => false,
        }
    }

    fn answer(&mut self, answer: RshReply) {
        self.state = ClientState::Done;
        match &mut self.requester {
            // The client may have disconnected.
            Requester::Process(wire) => drop(wire.send(&answer)),
            Requester::Node { reply, .. } => *reply = Some(answer),
        }
    }

    fn refuse(&mut self, problem: String) {
        self.answer(RshReply { code: EXIT_NOT_RUN, problem: Some(problem) });
    }
}

impl Shim {
    /// Serves the programs that a launcher starts.
    pub(super) fn serve_remote_exec(&mut self) -> Result<(), ShimError> {
        let Some(sandbox) = &self.sandbox else { return Ok(()) };
        self.remote_exec.accept(sandbox.owner().0);
        self.remote_exec.receive();
        for (wire, report) in self.remote_exec.take_reports() {
            self.on_report(wire, &report);
        }
        self.serve_queued()?;
        for (node, number, reply) in self.remote_exec.take_replies() {
            let reply = minicbor::to_vec(&reply).expect("writing to memory does not fail");
            self.gang.iter_mut().for_each(|gang| gang.answer(node, number, reply.clone()));
        }
        Ok(())
    }

    /// Handles another node's request to run a program on this node.
    pub(super) fn on_remote_exec_request(&mut self, node: u32, number: u64, body: &[u8]) {
        let problem = match minicbor::decode(body) {
            Ok(_) if self.remote_exec.clients.len() >= HELPERS_MAX => {
                format!("too many remote commands on this node; the limit is {HELPERS_MAX}")
            }
            // These requests cannot be left in a socket: they are already in memory.
            Ok(_) if self.remote_exec.buffered() >= NODE_REQUESTS_MAX => {
                format!(
                    "too many remote commands are waiting for the task to start on this \
                     node; the limit is {NODE_REQUESTS_MAX}"
                )
            }
            Ok(request) => {
                let requester = Requester::Node { node, number, reply: None };
                return self.remote_exec.add(requester, ClientState::Queued(request));
            }
            Err(error) => format!("cannot decode the request: {error}"),
        };
        let reply = Some(RshReply { code: EXIT_NOT_RUN, problem: Some(problem) });
        self.remote_exec.add(Requester::Node { node, number, reply }, ClientState::Done);
    }

    /// Handles another node's reply to a forwarded request.
    pub(super) fn on_remote_exec_reply(&mut self, number: u64, body: Result<Vec<u8>, String>) {
        let reply =
            body.and_then(|body| minicbor::decode(&body).map_err(|error| error.to_string()));
        let failure_reply = |problem| RshReply { code: EXIT_NOT_RUN, problem: Some(problem) };
        self.remote_exec.forwarded.remove(&number);
        if let Some(client) =
            self.remote_exec.clients.iter_mut().find(|client| client.number == number)
        {
            client.answer(reply.unwrap_or_else(failure_reply));
        }
    }

    /// Runs or forwards the queued requests that can be served now.
    fn serve_queued(&mut self) -> Result<(), ShimError> {
        for index in 0..self.remote_exec.clients.len() {
            let client = &mut self.remote_exec.clients[index];
            let ClientState::Queued(request) = &client.state else { continue };
            let request = request.clone();
            if request.arguments.is_empty() || request.arguments.len() > HELPER_WORDS_MAX {
                client.refuse(format!(
                    "the command has {} arguments; expected at least 1 and at most \
                     {HELPER_WORDS_MAX}",
                    request.arguments.len()
                ));
                continue;
            }
            let own_rank = self.sandbox.as_ref().map(|sandbox| sandbox.orders.assignment.node_rank);
            let target = match (&request.host, &self.sandbox) {
                (Some(host), Some(sandbox)) => sandbox.node_of(host),
                _ => own_rank,
            };
            match target {
                None => client.refuse("the host is not a node of this gang".to_string()),
                Some(node) if Some(node) == own_rank => self.run_helper(index, &request)?,
                Some(node) => self.forward_request(index, node, request),
            }
        }
        Ok(())
    }

    /// Forwards a request to another node of the gang.
    fn forward_request(&mut self, index: usize, node: u32, request: RshRequest) {
        let RemoteExec { clients, forwarded, .. } = &mut self.remote_exec;
        let client = &mut clients[index];
        if forwarded.values().sum::<usize>() >= FORWARDED_BYTES_MAX {
            // The request stays queued until others have been answered.
            return;
        }
        let Some(gang) = &mut self.gang else {
            client.refuse("the gang has no other nodes".to_string());
            return;
        };
        let request = RshRequest { host: None, ..request };
        let request = minicbor::to_vec(&request).expect("writing to memory does not fail");
        forwarded.insert(client.number, request.len());
        gang.ask(node, client.number, request);
        client.state = ClientState::Forwarded;
        self.remote_exec.has_used_other_nodes = true;
    }

    /// Runs a program on this node. The request stays queued until the task runs here.
    fn run_helper(&mut self, index: usize, request: &RshRequest) -> Result<(), ShimError> {
        let client = &mut self.remote_exec.clients[index];
        let stopping = self.journal.is_stopping();
        let all_tasks_ended = self.journal.ended() >= self.journal.history.len;
        if stopping || self.journal.history.start_given && all_tasks_ended {
            client.refuse("the attempt is being stopped on this node".to_string());
            return Ok(());
        }
        let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) else {
            return Ok(());
        };
        let strict_ms =
            self.lease.as_ref().and_then(LeaseFile::read).map_or(0, |lease| lease.strict_ms);
        let process = match running.plan.helper(sandbox, &request.arguments) {
            Ok(process) => process,
            Err(error) => {
                client.refuse(error.to_string());
                return Ok(());
            }
        };
        match start_with_log_files(sandbox, &process, strict_ms) {
            Ok(pid) => {
                running.has_run_helper |= running.plan.part == NodeRole::Helpers;
                client.state = ClientState::Running(pid);
            }
            Err(error) => {
                let step = step_name(error.step);
                let reason = std::io::Error::from_raw_os_error(error.errno);
                client.refuse(format!("the program did not start ({step}): {reason}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use yard_agent_base::wire::frame;

    fn add_client(remote_exec: &mut RemoteExec, stream: UnixStream) {
        let wire = Wire::with_receive_limit(stream, HELPER_BYTES_MAX).unwrap();
        remote_exec.add(Requester::Process(wire), ClientState::Reading);
    }

    /// A client that has sent the first half of its request. Returns its socket and the other half.
    fn half_sent_request(remote_exec: &mut RemoteExec) -> (UnixStream, Vec<u8>) {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let arguments = vec!["x".repeat(HELPER_BYTES_MAX / 2)];
        let request = frame(&RshRequest { host: None, arguments, report: None });
        let (first, rest) = request.split_at(request.len() / 2);
        ours.write_all(first).unwrap();
        add_client(remote_exec, theirs);
        (ours, rest.to_vec())
    }

    #[test]
    fn only_a_few_requests_are_buffered_and_the_others_wait() {
        let mut remote_exec = RemoteExec::default();
        let senders: Vec<_> =
            (0..3 * HELPERS_BUFFERED_MAX).map(|_| half_sent_request(&mut remote_exec)).collect();
        for (mut process, rest) in senders {
            remote_exec.receive();
            assert!(remote_exec.buffered() <= HELPERS_BUFFERED_MAX);
            process.write_all(&rest).unwrap();
            remote_exec.receive();
            let is_queued = |client: &&mut Client| matches!(client.state, ClientState::Queued(_));
            let client = remote_exec.clients.iter_mut().find(is_queued).expect("each has its turn");
            client.answer(RshReply { code: 0, problem: None });
        }
    }

    #[test]
    fn a_request_that_is_too_long_is_refused() {
        let mut remote_exec = RemoteExec::default();
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        add_client(&mut remote_exec, theirs);
        ours.write_all(&(HELPER_BYTES_MAX as u32 + 1).to_le_bytes()).unwrap();
        remote_exec.receive();
        assert!(remote_exec.clients.is_empty());
        let mut wire = Wire::new(ours).unwrap();
        let reply = wire.receive::<RshReply>().unwrap().remove(0);
        assert!(reply.problem.unwrap().ends_with("at most 131072 are allowed"));
    }
}
