//! Remote execution: programs that a job's launcher starts on the nodes of its gang.
//!
//! A process of the job asks its own shim through `job.sock`; the shim runs the program here, or
//! asks the shim of the other node ([`super::gang`]). Whoever asked hears the exit code.
//!
//! The shim is no process of the job, and its memory is the machine's. So it has a few requests in
//! hand at a time, and leaves the others where they are.

use super::ShimError;
use super::run::Shim;
use super::task::{start_one, step_name};
use crate::launch::Part;
use crate::limits::{HELPER_BYTES_MAX, HELPER_WORDS_MAX, HELPERS_IN_HAND_MAX, HELPERS_MAX};
use nix::poll::{PollFd, PollFlags};
use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use yard_agent_base::helper::message::{JobReport, RshReply, RshRequest};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::wire::{Wire, WireError, is_trusted};
use yard_agent_sys::WaitStatus;

/// The exit code of a program that did not run, as `ssh` has it.
const NOT_RUN: i32 = 255;
/// Bytes of what other nodes were asked and have not answered: each on the way holds them for a
/// while, also when the process that asked is gone.
const ASKED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Requests of other nodes that may wait until the task runs here. A launcher has one for each.
const NODE_REQUESTS_MAX: usize = 64;

/// What processes of the job, here and on other nodes, ask for.
#[derive(Default)]
pub(super) struct RemoteExec {
    /// Whether the job has asked for a program on another node.
    pub(super) has_used_other_nodes: bool,
    jobs: Option<UnixListener>,
    clients: Vec<Client>,
    last: u64,
    /// Questions to other nodes that have no answer yet, and their bytes.
    asked: BTreeMap<u64, usize>,
}

/// Somebody who asks for a program.
struct Client {
    number: u64,
    asker: Asker,
    state: ClientState,
}

enum Asker {
    /// A process of this node.
    Process(Wire),
    /// Another node, by a question of this number.
    Node { node: u32, number: u64, reply: Option<RshReply> },
}

/// How far a request is.
enum ClientState {
    /// It has not said what it wants.
    Asks,
    /// It wants a program that cannot start yet: the task does not run here.
    Waits(RshRequest),
    /// It waits for a program of this node.
    Runs(i32),
    /// It waits for another node.
    Elsewhere,
    /// It has got its answer.
    Done,
}

impl RemoteExec {
    /// What comes through this listener, and from other nodes.
    pub(super) fn new(jobs: Option<UnixListener>) -> RemoteExec {
        RemoteExec { jobs, ..RemoteExec::default() }
    }

    /// Adds what to poll.
    pub(super) fn add_to<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let Some(jobs) = &self.jobs {
            fds.push(PollFd::new(jobs.as_fd(), PollFlags::POLLIN));
        }
        let is_full = self.in_hand() >= HELPERS_IN_HAND_MAX;
        for client in self.clients.iter().filter(|client| !is_full || !client.is_new()) {
            let Asker::Process(wire) = &client.asker else { continue };
            let out = if wire.is_waiting() { PollFlags::POLLOUT } else { PollFlags::empty() };
            fds.push(PollFd::new(wire.fd(), PollFlags::POLLIN | out));
        }
    }

    /// Nothing arrives any more.
    pub(super) fn close(&mut self) {
        self.clients.clear();
    }

    /// A process has ended; if somebody waits for it, they hear how. Returns whether it was one
    /// of theirs.
    pub(super) fn on_ended(&mut self, pid: i32, status: WaitStatus) -> bool {
        let code = match status {
            WaitStatus::Exited(code) => code,
            WaitStatus::Signaled(signal) => 128 + signal,
        };
        let waiting =
            |client: &&mut Client| matches!(client.state, ClientState::Runs(of) if of == pid);
        let Some(client) = self.clients.iter_mut().find(waiting) else { return false };
        client.answer(RshReply { code, problem: None });
        true
    }

    fn add(&mut self, asker: Asker, state: ClientState) {
        self.last += 1;
        self.clients.push(Client { number: self.last, asker, state });
    }

    /// Requests that take memory of the shim.
    fn in_hand(&self) -> usize {
        self.clients.iter().filter(|client| client.is_in_hand()).count()
    }

    /// Takes in what processes of this node have said.
    fn hear(&mut self) {
        let mut in_hand = self.in_hand();
        self.clients.retain_mut(|client| {
            if client.is_new() && in_hand >= HELPERS_IN_HAND_MAX {
                return true;
            }
            let was_in_hand = client.is_in_hand();
            let stays = client.hear();
            in_hand += usize::from(stays && !was_in_hand && client.is_in_hand());
            stays
        });
    }

    fn accept(&mut self, owner: u32) {
        let Some(jobs) = &self.jobs else { return };
        let streams: Vec<UnixStream> =
            std::iter::from_fn(|| Some(jobs.accept().ok()?.0)).take(HELPERS_MAX).collect();
        for stream in streams.into_iter().filter(|stream| is_trusted(stream, Some(owner))) {
            if self.clients.len() < HELPERS_MAX
                && let Ok(wire) = Wire::bounded(stream, HELPER_BYTES_MAX)
            {
                self.add(Asker::Process(wire), ClientState::Asks);
            }
        }
    }

    /// Processes that have something to report, and want no program.
    fn take_reports(&mut self) -> Vec<(Wire, JobReport)> {
        let reports = |client: &mut Client| match (&client.asker, &client.state) {
            (Asker::Process(_), ClientState::Waits(request)) => request.report.is_some(),
            _ => false,
        };
        let parts = |client: Client| match (client.asker, client.state) {
            (Asker::Process(wire), ClientState::Waits(request)) => Some((wire, request.report?)),
            _ => None,
        };
        self.clients.extract_if(.., reports).filter_map(parts).collect()
    }

    /// The answers to other nodes that are ready: to which, and to which question.
    fn take_replies(&mut self) -> Vec<(u32, u64, RshReply)> {
        let mut replies = Vec::new();
        self.clients.retain_mut(|client| {
            let Asker::Node { node, number, reply } = &mut client.asker else { return true };
            replies.extend(reply.take().map(|reply| (*node, *number, reply)));
            !matches!(client.state, ClientState::Done)
        });
        replies
    }
}

impl Client {
    /// Whether nothing of its request was read.
    fn is_new(&self) -> bool {
        matches!(self.state, ClientState::Asks) && !self.has_begun()
    }

    fn is_in_hand(&self) -> bool {
        matches!(self.state, ClientState::Waits(_)) || self.has_begun()
    }

    fn has_begun(&self) -> bool {
        matches!(&self.asker, Asker::Process(wire) if wire.has_begun())
    }

    /// Takes in what a process says that asks, or has asked. Returns whether it stays.
    fn hear(&mut self) -> bool {
        let asks = matches!(self.state, ClientState::Asks);
        let Asker::Process(wire) = &mut self.asker else { return true };
        match wire.flush().and_then(|()| wire.receive::<RshRequest>()) {
            Ok(requests) => {
                let request = requests.into_iter().next();
                // A connection is for one request.
                let says_more = !asks && (request.is_some() || wire.has_begun());
                if let Some(request) = request.filter(|_| asks) {
                    self.state = ClientState::Waits(request);
                }
                !says_more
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
        match &mut self.asker {
            // Whoever has gone does not need it.
            Asker::Process(wire) => drop(wire.send(&answer)),
            Asker::Node { reply, .. } => *reply = Some(answer),
        }
    }

    fn refuse(&mut self, problem: String) {
        self.answer(RshReply { code: NOT_RUN, problem: Some(problem) });
    }
}

impl Shim {
    /// Serves the programs that a launcher starts.
    pub(super) fn serve_remote_exec(&mut self) -> Result<(), ShimError> {
        let Some(sandbox) = &self.sandbox else { return Ok(()) };
        self.remote_exec.accept(sandbox.owner().0);
        self.remote_exec.hear();
        for (wire, report) in self.remote_exec.take_reports() {
            self.on_report(wire, &report);
        }
        self.serve_waiting()?;
        for (node, number, reply) in self.remote_exec.take_replies() {
            let reply = minicbor::to_vec(&reply).expect("writing to memory does not fail");
            self.gang.iter_mut().for_each(|gang| gang.answer(node, number, reply.clone()));
        }
        Ok(())
    }

    /// Another node asks for a program here.
    pub(super) fn on_asked(&mut self, node: u32, number: u64, body: &[u8]) {
        let refused = match minicbor::decode(body) {
            Ok(_) if self.remote_exec.clients.len() >= HELPERS_MAX => {
                format!("too many remote commands on this node; the limit is {HELPERS_MAX}")
            }
            // It is in the memory of the machine already.
            Ok(_) if self.remote_exec.in_hand() >= NODE_REQUESTS_MAX => {
                format!(
                    "too many remote commands are waiting for the task to start on this \
                     node; the limit is {NODE_REQUESTS_MAX}"
                )
            }
            Ok(request) => {
                let asker = Asker::Node { node, number, reply: None };
                return self.remote_exec.add(asker, ClientState::Waits(request));
            }
            Err(error) => format!("cannot decode the request: {error}"),
        };
        let reply = Some(RshReply { code: NOT_RUN, problem: Some(refused) });
        self.remote_exec.add(Asker::Node { node, number, reply }, ClientState::Done);
    }

    /// Another node has run a program, or has not.
    pub(super) fn on_answered(&mut self, asker: u64, body: Result<Vec<u8>, String>) {
        let reply = body.and_then(|body| minicbor::decode(&body).map_err(|e| e.to_string()));
        let lost = |problem| RshReply { code: NOT_RUN, problem: Some(problem) };
        self.remote_exec.asked.remove(&asker);
        if let Some(client) =
            self.remote_exec.clients.iter_mut().find(|client| client.number == asker)
        {
            client.answer(reply.unwrap_or_else(lost));
        }
    }

    /// Does what clients wait for, as far as it can be done now.
    fn serve_waiting(&mut self) -> Result<(), ShimError> {
        for at in 0..self.remote_exec.clients.len() {
            let client = &mut self.remote_exec.clients[at];
            let ClientState::Waits(request) = &client.state else { continue };
            let request = request.clone();
            if request.words.is_empty() || request.words.len() > HELPER_WORDS_MAX {
                client.refuse(format!(
                    "the command has {} arguments; expected at least 1 and at most \
                     {HELPER_WORDS_MAX}",
                    request.words.len()
                ));
                continue;
            }
            let own = self.sandbox.as_ref().map(|sandbox| sandbox.orders.assignment.node_rank);
            let target = match (&request.host, &self.sandbox) {
                (Some(host), Some(sandbox)) => sandbox.node_of(host),
                _ => own,
            };
            match target {
                None => client.refuse("the host is not a node of this gang".to_string()),
                Some(node) if Some(node) == own => self.run_helper(at, &request)?,
                Some(node) => self.ask_node(at, node, request),
            }
        }
        Ok(())
    }

    /// Asks another node of the gang.
    fn ask_node(&mut self, at: usize, node: u32, request: RshRequest) {
        let RemoteExec { clients, asked, .. } = &mut self.remote_exec;
        let client = &mut clients[at];
        if asked.values().sum::<usize>() >= ASKED_BYTES_MAX {
            // Its turn comes when others have their answers.
            return;
        }
        let Some(gang) = &mut self.gang else {
            client.refuse("the gang has no other nodes".to_string());
            return;
        };
        let request = RshRequest { host: None, ..request };
        let request = minicbor::to_vec(&request).expect("writing to memory does not fail");
        asked.insert(client.number, request.len());
        gang.ask(node, client.number, request);
        client.state = ClientState::Elsewhere;
        self.remote_exec.has_used_other_nodes = true;
    }

    /// Runs a program here, once the task runs here.
    fn run_helper(&mut self, at: usize, request: &RshRequest) -> Result<(), ShimError> {
        let client = &mut self.remote_exec.clients[at];
        let stopping = self.journal.is_stopping();
        let over = self.journal.ended() >= self.journal.history.len;
        if stopping || self.journal.history.start_given && over {
            client.refuse("the attempt is being stopped on this node".to_string());
            return Ok(());
        }
        let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) else {
            return Ok(());
        };
        let strict_ms = self.lease.as_ref().and_then(LeaseFile::read).map_or(0, |l| l.strict_ms);
        let process = match running.plan.helper(sandbox, &request.words) {
            Ok(process) => process,
            Err(error) => {
                client.refuse(error.to_string());
                return Ok(());
            }
        };
        match start_one(sandbox, &process, strict_ms) {
            Ok(pid) => {
                running.has_helped |= running.plan.part == Part::Helpers;
                client.state = ClientState::Runs(pid);
            }
            Err(error) => {
                let (step, why) =
                    (step_name(error.step), std::io::Error::from_raw_os_error(error.errno));
                client.refuse(format!("the program did not start ({step}): {why}"));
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

    fn asks(remote_exec: &mut RemoteExec, stream: UnixStream) {
        let wire = Wire::bounded(stream, HELPER_BYTES_MAX).unwrap();
        remote_exec.add(Asker::Process(wire), ClientState::Asks);
    }

    /// A process that sends the first half of its request, and the other half when it is told.
    fn half_asked(remote_exec: &mut RemoteExec) -> (UnixStream, Vec<u8>) {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let words = vec!["x".repeat(HELPER_BYTES_MAX / 2)];
        let request = frame(&RshRequest { host: None, words, report: None });
        let (first, rest) = request.split_at(request.len() / 2);
        ours.write_all(first).unwrap();
        asks(remote_exec, theirs);
        (ours, rest.to_vec())
    }

    #[test]
    fn a_few_requests_are_in_hand_and_the_others_wait() {
        let mut remote_exec = RemoteExec::default();
        let asking: Vec<_> =
            (0..3 * HELPERS_IN_HAND_MAX).map(|_| half_asked(&mut remote_exec)).collect();
        for (mut process, rest) in asking {
            remote_exec.hear();
            assert!(remote_exec.in_hand() <= HELPERS_IN_HAND_MAX);
            process.write_all(&rest).unwrap();
            remote_exec.hear();
            let waits = |client: &&mut Client| matches!(client.state, ClientState::Waits(_));
            let client = remote_exec.clients.iter_mut().find(waits).expect("each has its turn");
            client.answer(RshReply { code: 0, problem: None });
        }
    }

    #[test]
    fn a_request_that_is_too_long_is_refused() {
        let mut remote_exec = RemoteExec::default();
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        asks(&mut remote_exec, theirs);
        ours.write_all(&(HELPER_BYTES_MAX as u32 + 1).to_le_bytes()).unwrap();
        remote_exec.hear();
        assert!(remote_exec.clients.is_empty());
        let mut wire = Wire::new(ours).unwrap();
        let reply = wire.receive::<RshReply>().unwrap().remove(0);
        assert!(reply.problem.unwrap().ends_with("at most 131072 are allowed"));
    }
}
