//! The sockets on which the ranks of a node speak PMI.
//!
//! What they say is answered within the wait for events, as output is written down there: a start
//! of many ranks is thousands of short lines, and none of them is a reason to look at all children.

use super::rank_server::Due;
use crate::launch::Sandbox;
use crate::limits::PMI_LINE_BYTES_MAX;
use crate::pmi::{Act, Server};
use nix::poll::{PollFd, PollFlags};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use yard_agent_sys as sys;

/// Bytes that are read of a rank before the others have their turn.
const READ_BYTES: usize = 16 * 1024;
/// How long a rank waits in a barrier before it goes on: see [`Server::release`].
const BARRIER_MS: u64 = 1_000;
/// A rank that has so many bytes of answers before it is not heard until it reads them.
const BACKLOG_BYTES: usize = 64 * 1024;

/// The ranks of one node, as their library speaks to whoever started them.
#[derive(Debug)]
pub(super) struct PmiRanks {
    server: Server,
    /// By their number on this node; none: it has hung up.
    links: Vec<Option<Link>>,
    /// Whether there are no other nodes.
    is_alone: bool,
    /// The round of the gang that is next for them; the first is that of the start.
    round: u32,
    /// Whether those of all nodes have ended.
    is_over: bool,
    /// When those that wait in a barrier are released from it.
    release_at_ms: Option<u64>,
    /// What only the shim can do.
    pub(super) due: VecDeque<Due>,
}

/// One rank.
#[derive(Debug)]
struct Link {
    stream: UnixStream,
    input: Vec<u8>,
    output: Vec<u8>,
}

/// Why nothing more is heard of a rank.
#[derive(Debug)]
enum LinkEnd {
    Closed,
    TooLong,
}

impl PmiRanks {
    /// Those of a task.
    pub(super) fn of(sandbox: &Sandbox) -> PmiRanks {
        let assignment = &sandbox.orders.assignment;
        let ranks: Vec<u32> = assignment.nodes.iter().map(|node| node.ranks).collect();
        PmiRanks::new(&ranks, assignment.node_rank as usize)
    }

    /// For a gang with so many ranks on each of its nodes, on one of them.
    fn new(nodes: &[u32], here: usize) -> PmiRanks {
        let server = Server::new(nodes, here);
        PmiRanks {
            server,
            links: Vec::new(),
            is_alone: nodes.len() == 1,
            round: 1,
            is_over: false,
            release_at_ms: None,
            due: VecDeque::new(),
        }
    }

    /// The socket for the next rank that starts.
    pub(super) fn open(&mut self) -> io::Result<OwnedFd> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let link = Link { stream: ours, input: Vec::new(), output: Vec::new() };
        self.links.push(Some(link));
        Ok(theirs.into())
    }

    /// Adds what to poll.
    pub(super) fn add_to<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        for link in self.links.iter().flatten() {
            let mut events = PollFlags::empty();
            events.set(PollFlags::POLLIN, link.is_heard());
            events.set(PollFlags::POLLOUT, !link.output.is_empty());
            fds.push(PollFd::new(link.stream.as_fd(), events));
        }
    }

    /// When it is to be looked at by itself.
    pub(super) fn due_ms(&self) -> Option<u64> {
        self.release_at_ms
    }

    /// Releases those that have waited in a barrier for long.
    pub(super) fn look_at_barrier(&mut self) {
        if self.release_at_ms.is_some_and(|at_ms| sys::boot_ms() >= at_ms) {
            let acts = self.server.release();
            self.perform(acts);
        }
    }

    /// Whether ranks of other nodes go on.
    pub(super) fn others_go_on(&self) -> bool {
        !self.is_alone && !self.is_over
    }

    /// Whether every rank of this node has begun to look for the others.
    pub(super) fn have_come(&self) -> bool {
        self.server.have_come()
    }

    /// Answers what ranks have said.
    pub(super) fn serve(&mut self) {
        for rank in 0..self.links.len() {
            let Some(link) = &mut self.links[rank] else { continue };
            let number = rank as u32;
            match link.receive() {
                Ok(lines) => {
                    for line in lines {
                        let acts = self.server.on_line(number, &line);
                        self.perform(acts);
                    }
                }
                Err(LinkEnd::Closed) => self.links[rank] = None,
                Err(LinkEnd::TooLong) => {
                    let why =
                        format!("the rank sent a PMI line longer than {PMI_LINE_BYTES_MAX} bytes");
                    self.perform(vec![Act::HangUp(number, why)]);
                }
            }
        }
    }

    /// A rank has ended.
    pub(super) fn ended(&mut self, rank: u32) {
        let acts = self.server.ended(rank);
        self.perform(acts);
    }

    /// All nodes have given what their ranks say to the others.
    pub(super) fn shared(&mut self, parts: &[Vec<u8>]) {
        let acts = self.server.shared(parts);
        self.perform(acts);
    }

    fn perform(&mut self, acts: Vec<Act>) {
        let mut acts = VecDeque::from(acts);
        while let Some(act) = acts.pop_front() {
            match act {
                Act::Say(rank, line) => {
                    if let Some(Some(link)) = self.links.get_mut(rank as usize) {
                        link.output.extend_from_slice(line.as_bytes());
                        link.output.push(b'\n');
                        // Whoever has gone is seen to have, when it is heard next.
                        let _ = link.flush();
                    }
                }
                Act::Share(part) if self.is_alone => acts.extend(self.server.shared(&[part])),
                Act::Share(part) => {
                    self.due.push_back(Due::Share(self.round, part));
                    self.round += 1;
                }
                Act::HangUp(rank, why) => {
                    if let Some(link) = self.links.get_mut(rank as usize) {
                        *link = None;
                    }
                    self.due.push_back(Due::Tell(rank, why));
                }
                Act::Abort(rank, code) => self.due.push_back(Due::Abort(rank, code)),
                Act::Left(rank) => self.due.push_back(Due::Left(rank)),
                Act::Over => {
                    self.is_over = true;
                    self.due.push_back(Due::Look);
                }
            }
        }
        let waits = !self.is_alone && self.server.is_waited();
        let since = |at_ms: Option<u64>| at_ms.unwrap_or_else(|| sys::boot_ms() + BARRIER_MS);
        self.release_at_ms = waits.then(|| since(self.release_at_ms));
    }
}

impl Link {
    /// Whether it reads what it is told.
    fn is_heard(&self) -> bool {
        self.output.len() < BACKLOG_BYTES
    }

    /// Whole lines that have come.
    fn receive(&mut self) -> Result<Vec<String>, LinkEnd> {
        self.flush().map_err(|_| LinkEnd::Closed)?;
        if !self.is_heard() {
            return Ok(Vec::new());
        }
        let mut bytes = [0; READ_BYTES];
        match self.stream.read(&mut bytes) {
            Ok(0) => return Err(LinkEnd::Closed),
            Ok(count) => self.input.extend_from_slice(&bytes[..count]),
            Err(error) if is_later(&error) => {}
            Err(_) => return Err(LinkEnd::Closed),
        }
        let end = self.input.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines: Vec<u8> = self.input.drain(..end).collect();
        let is_long = |line: &[u8]| line.len() > PMI_LINE_BYTES_MAX;
        let lines = lines.split(|byte| *byte == b'\n');
        if is_long(&self.input) || lines.clone().any(is_long) {
            return Err(LinkEnd::TooLong);
        }
        // The last is what stands behind the last end of a line: nothing.
        let lines = lines.filter(|line| !line.is_empty());
        Ok(lines.map(|line| String::from_utf8_lossy(line).into_owned()).collect())
    }

    fn flush(&mut self) -> io::Result<()> {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => drop(self.output.drain(..count)),
                Err(error) if is_later(&error) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

fn is_later(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};

    /// A rank of a node with this many, and what it reads.
    fn ranks(count: u32) -> (PmiRanks, Vec<BufReader<UnixStream>>) {
        let mut pmi = PmiRanks::new(&[count], 0);
        let open = |_| BufReader::new(UnixStream::from(pmi.open().unwrap()));
        let ranks = (0..count).map(open).collect();
        (pmi, ranks)
    }

    fn say(rank: &BufReader<UnixStream>, text: &str) {
        rank.get_ref().write_all(text.as_bytes()).unwrap();
    }

    fn hear(rank: &mut BufReader<UnixStream>) -> String {
        let mut line = String::new();
        rank.read_line(&mut line).unwrap();
        line
    }

    #[test]
    fn lines_are_answered_however_they_come() {
        let (mut pmi, mut ranks) = ranks(2);
        say(&ranks[0], "cmd=get_app");
        pmi.serve();
        say(&ranks[0], "num\ncmd=barrier_in\n");
        say(&ranks[1], "cmd=barrier_in\n");
        pmi.serve();
        assert_eq!(hear(&mut ranks[0]), "cmd=appnum rc=0 appnum=0\n");
        for rank in &mut ranks {
            assert_eq!(hear(rank), "cmd=barrier_out rc=0\n");
        }
        assert!(pmi.due.is_empty());
    }

    #[test]
    fn who_says_too_much_or_reads_nothing_costs_no_memory() {
        let (mut pmi, ranks) = ranks(2);
        say(&ranks[0], &"x".repeat(PMI_LINE_BYTES_MAX + 1));
        pmi.serve();
        assert!(matches!(pmi.due.pop_front(), Some(Due::Tell(0, _))));
        ranks[1].get_ref().set_nonblocking(true).unwrap();
        let (asks, mut at) = ("cmd=get_maxes\n".repeat(1_000), 0);
        for _ in 0..1_000 {
            let written = ranks[1].get_ref().write(&asks.as_bytes()[at..]).unwrap_or(0);
            at = (at + written) % asks.len();
            pmi.serve();
        }
        let link = pmi.links[1].as_ref().unwrap();
        let answers = READ_BYTES / "cmd=get_maxes\n".len() * 100;
        assert!(link.output.len() <= BACKLOG_BYTES + answers, "{}", link.output.len());
    }
}
