//! The sockets over which the ranks of a node send their requests in PMI, MPI's process management
//! interface. See [`crate::pmi`].
//!
//! Requests are answered while the shim waits in `poll`, without running its main loop: starting
//! many ranks takes thousands of short lines, and none of them warrants a full pass of that loop.

use super::rank_server::ShimAction;
use crate::launch::Sandbox;
use crate::limits::PMI_LINE_BYTES_MAX;
use crate::pmi::{PmiAction, PmiServer};
use nix::poll::{PollFd, PollFlags};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use yard_agent_sys as sys;

/// The most bytes that are read from one rank before the others are served.
const READ_CHUNK_BYTES: usize = 16 * 1024;
/// How long a rank waits in a barrier before it is released early: see
/// [`PmiServer::release_barrier_early`].
const EARLY_RELEASE_DELAY_MS: u64 = 1_000;
/// A rank with this many bytes of unsent replies is not served until it has read some.
const REPLY_BACKLOG_BYTES_MAX: usize = 64 * 1024;

/// The I/O side of a node's PMI server: the connections to the ranks, around the protocol's state
/// machine, [`PmiServer`].
#[derive(Debug)]
pub(super) struct PmiService {
    server: PmiServer,
    /// The connections by local rank; `None` once closed.
    connections: Vec<Option<RankConnection>>,
    is_single_node: bool,
    /// The number of the gang's next all-gather round, in which each node contributes one *part*
    /// and receives the parts of all nodes. Round 0 is the barrier before the ranks start.
    next_round: u32,
    /// Whether the ranks of all nodes have exited.
    have_all_ranks_exited: bool,
    /// When the ranks that wait in a barrier are released early.
    barrier_release_at_ms: Option<u64>,
    /// Actions for the shim to perform.
    pub(super) pending_actions: VecDeque<ShimAction>,
}

/// The connection to one rank.
#[derive(Debug)]
struct RankConnection {
    stream: UnixStream,
    /// The start of a request line that is not complete yet.
    partial_line: Vec<u8>,
    /// Replies that the socket has not accepted yet.
    unsent_replies: Vec<u8>,
}

/// Why a rank's connection can no longer be used.
#[derive(Debug)]
enum ConnectionError {
    Closed,
    LineTooLong,
}

impl PmiService {
    /// Creates the service for a task of this sandbox.
    pub(super) fn for_task(sandbox: &Sandbox) -> PmiService {
        let assignment = &sandbox.shim_input.assignment;
        let rank_counts: Vec<u32> = assignment.nodes.iter().map(|node| node.rank_count).collect();
        PmiService::new(&rank_counts, assignment.node_rank as usize)
    }

    /// `rank_counts` contains the number of ranks on each node of the gang.
    pub(super) fn new(rank_counts: &[u32], node_rank: usize) -> PmiService {
        let server = PmiServer::new(rank_counts, node_rank);
        PmiService {
            server,
            connections: Vec::new(),
            is_single_node: rank_counts.len() == 1,
            next_round: 1,
            have_all_ranks_exited: false,
            barrier_release_at_ms: None,
            pending_actions: VecDeque::new(),
        }
    }

    /// Creates the socket for the next rank that starts, and returns the rank's end.
    pub(super) fn create_rank_socket(&mut self) -> io::Result<OwnedFd> {
        let (shim_socket, rank_socket) = UnixStream::pair()?;
        shim_socket.set_nonblocking(true)?;
        let connection = RankConnection {
            stream: shim_socket,
            partial_line: Vec::new(),
            unsent_replies: Vec::new(),
        };
        self.connections.push(Some(connection));
        Ok(rank_socket.into())
    }

    /// Adds the descriptors to poll.
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        for connection in self.connections.iter().flatten() {
            let mut events = PollFlags::empty();
            events.set(PollFlags::POLLIN, connection.accepts_requests());
            events.set(PollFlags::POLLOUT, !connection.unsent_replies.is_empty());
            fds.push(PollFd::new(connection.stream.as_fd(), events));
        }
    }

    /// When [`Self::release_barrier_if_due`] must be called next.
    pub(super) fn due_at_ms(&self) -> Option<u64> {
        self.barrier_release_at_ms
    }

    /// Releases the ranks from their barrier early, once they have waited for
    /// `EARLY_RELEASE_DELAY_MS`.
    pub(super) fn release_barrier_if_due(&mut self) {
        if self
            .barrier_release_at_ms
            .is_some_and(|release_at_ms| sys::boot_clock_ms() >= release_at_ms)
        {
            let actions = self.server.release_barrier_early();
            self.perform_actions(actions);
        }
    }

    /// Whether ranks on other nodes may still be running.
    pub(super) fn has_running_remote_ranks(&self) -> bool {
        !self.is_single_node && !self.have_all_ranks_exited
    }

    /// Whether every rank of this node has connected to the server, by sending `init`.
    pub(super) fn have_local_ranks_connected(&self) -> bool {
        self.server.have_all_ranks_initialized()
    }

    /// Answers the ranks' requests.
    pub(super) fn serve(&mut self) {
        for index in 0..self.connections.len() {
            let Some(connection) = &mut self.connections[index] else { continue };
            let local_rank = index as u32;
            match connection.receive() {
                Ok(lines) => {
                    for line in lines {
                        let actions = self.server.on_line(local_rank, &line);
                        self.perform_actions(actions);
                    }
                }
                Err(ConnectionError::Closed) => self.connections[index] = None,
                Err(ConnectionError::LineTooLong) => {
                    let reason =
                        format!("the rank sent a PMI line longer than {PMI_LINE_BYTES_MAX} bytes");
                    self.perform_actions(vec![PmiAction::Disconnect(local_rank, reason)]);
                }
            }
        }
    }

    /// Handles the exit of a local rank.
    pub(super) fn on_rank_exit(&mut self, local_rank: u32) {
        let actions = self.server.on_exit(local_rank);
        self.perform_actions(actions);
    }

    /// Handles a completed all-gather round, with the part of every node.
    pub(super) fn on_round_complete(&mut self, parts: &[Vec<u8>]) {
        let actions = self.server.on_round_complete(parts);
        self.perform_actions(actions);
    }

    fn perform_actions(&mut self, actions: Vec<PmiAction>) {
        let mut actions = VecDeque::from(actions);
        while let Some(action) = actions.pop_front() {
            match action {
                PmiAction::Reply(rank, line) => {
                    if let Some(Some(connection)) = self.connections.get_mut(rank as usize) {
                        connection.unsent_replies.extend_from_slice(line.as_bytes());
                        connection.unsent_replies.push(b'\n');
                        // The next receive detects a closed connection.
                        let _ = connection.flush();
                    }
                }
                PmiAction::Contribute(part) if self.is_single_node => {
                    actions.extend(self.server.on_round_complete(&[part]))
                }
                PmiAction::Contribute(part) => {
                    self.pending_actions.push_back(ShimAction::Contribute(self.next_round, part));
                    self.next_round += 1;
                }
                PmiAction::Disconnect(rank, reason) => {
                    if let Some(connection) = self.connections.get_mut(rank as usize) {
                        *connection = None;
                    }
                    self.pending_actions.push_back(ShimAction::Warn(rank, reason));
                }
                PmiAction::Abort(rank, exit_code) => {
                    self.pending_actions.push_back(ShimAction::Abort(rank, exit_code))
                }
                PmiAction::ExitedWithoutFinalize(rank) => {
                    self.pending_actions.push_back(ShimAction::ExitedWithoutFinalize(rank))
                }
                PmiAction::AllExited => {
                    self.have_all_ranks_exited = true;
                    self.pending_actions.push_back(ShimAction::WakeMainLoop);
                }
            }
        }
        let has_waiters = !self.is_single_node && self.server.has_barrier_waiters();
        self.barrier_release_at_ms = if has_waiters {
            self.barrier_release_at_ms
                .or_else(|| Some(sys::boot_clock_ms() + EARLY_RELEASE_DELAY_MS))
        } else {
            None
        };
    }
}

impl RankConnection {
    /// Whether the backlog of unsent replies is small enough to read further requests.
    fn accepts_requests(&self) -> bool {
        self.unsent_replies.len() < REPLY_BACKLOG_BYTES_MAX
    }

    /// Sends the queued replies, and returns the complete request lines that have arrived.
    fn receive(&mut self) -> Result<Vec<String>, ConnectionError> {
        self.flush().map_err(|_| ConnectionError::Closed)?;
        if !self.accepts_requests() {
            return Ok(Vec::new());
        }
        let mut bytes = [0; READ_CHUNK_BYTES];
        match self.stream.read(&mut bytes) {
            Ok(0) => return Err(ConnectionError::Closed),
            Ok(len) => self.partial_line.extend_from_slice(&bytes[..len]),
            Err(error) if is_retryable(&error) => {}
            Err(_) => return Err(ConnectionError::Closed),
        }
        let last_newline = self.partial_line.iter().rposition(|byte| *byte == b'\n');
        let complete_len = last_newline.map_or(0, |offset| offset + 1);
        let complete_bytes: Vec<u8> = self.partial_line.drain(..complete_len).collect();
        let is_too_long = |line: &[u8]| line.len() > PMI_LINE_BYTES_MAX;
        let lines = complete_bytes.split(|byte| *byte == b'\n');
        if is_too_long(&self.partial_line) || lines.clone().any(is_too_long) {
            return Err(ConnectionError::LineTooLong);
        }
        // The split yields an empty item after the last newline.
        let lines = lines.filter(|line| !line.is_empty());
        Ok(lines.map(|line| String::from_utf8_lossy(line).into_owned()).collect())
    }

    fn flush(&mut self) -> io::Result<()> {
        while !self.unsent_replies.is_empty() {
            match self.stream.write(&self.unsent_replies) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(len) => drop(self.unsent_replies.drain(..len)),
                Err(error) if is_retryable(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};

    /// Creates a service for `rank_count` ranks, and the ranks' ends of their sockets.
    fn service_with_ranks(rank_count: u32) -> (PmiService, Vec<BufReader<UnixStream>>) {
        let mut pmi = PmiService::new(&[rank_count], /* node_rank */ 0);
        let connect_rank = |_| BufReader::new(UnixStream::from(pmi.create_rank_socket().unwrap()));
        let rank_sockets = (0..rank_count).map(connect_rank).collect();
        (pmi, rank_sockets)
    }

    fn send(rank_socket: &BufReader<UnixStream>, text: &str) {
        rank_socket.get_ref().write_all(text.as_bytes()).unwrap();
    }

    fn receive_line(rank_socket: &mut BufReader<UnixStream>) -> String {
        let mut line = String::new();
        rank_socket.read_line(&mut line).unwrap();
        line
    }

    #[test]
    fn a_request_split_across_reads_is_answered() {
        let (mut pmi, mut rank_sockets) = service_with_ranks(2);
        send(&rank_sockets[0], "cmd=get_app");
        pmi.serve();
        send(&rank_sockets[0], "num\ncmd=barrier_in\n");
        send(&rank_sockets[1], "cmd=barrier_in\n");
        pmi.serve();
        assert_eq!(receive_line(&mut rank_sockets[0]), "cmd=appnum rc=0 appnum=0\n");
        for rank_socket in &mut rank_sockets {
            assert_eq!(receive_line(rank_socket), "cmd=barrier_out rc=0\n");
        }
        assert!(pmi.pending_actions.is_empty());
    }

    #[test]
    fn a_rank_that_sends_long_lines_or_reads_no_replies_uses_limited_memory() {
        let (mut pmi, rank_sockets) = service_with_ranks(2);
        send(&rank_sockets[0], &"x".repeat(PMI_LINE_BYTES_MAX + 1));
        pmi.serve();
        assert!(matches!(pmi.pending_actions.pop_front(), Some(ShimAction::Warn(0, _))));
        rank_sockets[1].get_ref().set_nonblocking(true).unwrap();
        let requests = "cmd=get_maxes\n".repeat(1_000);
        let mut offset = 0;
        for _ in 0..1_000 {
            let written_bytes =
                rank_sockets[1].get_ref().write(&requests.as_bytes()[offset..]).unwrap_or(0);
            offset = (offset + written_bytes) % requests.len();
            pmi.serve();
        }
        let connection = pmi.connections[1].as_ref().unwrap();
        // The replies to one more read may exceed the limit. Each has fewer than 100 bytes.
        let reply_bytes_per_read = READ_CHUNK_BYTES / "cmd=get_maxes\n".len() * 100;
        assert!(
            connection.unsent_replies.len() <= REPLY_BACKLOG_BYTES_MAX + reply_bytes_per_read,
            "{}",
            connection.unsent_replies.len()
        );
    }
}
