//! Relays between a batch worker ([`yard_agent_base::helper::batch`]) and the agent.

use super::run::Shim;
use nix::poll::{PollFd, PollFlags};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use yard_core::agent::{Permit, Progress};
use yard_core::batch::{Unit, WorkGrant, WorkReport};
use yard_metrics::report::Lines;

/// The worker's socket. It accepts one connection, which the worker opens before its command runs.
#[derive(Default)]
pub(super) struct WorkSocket {
    pub(super) listener: Option<UnixListener>,
    stream: Option<UnixStream>,
    lines: Lines,
    /// The number of units that the worker has received.
    sent: u32,
    /// Whether it waits for the next one.
    is_waiting: bool,
}

impl WorkSocket {
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        let sockets =
            self.listener.iter().map(AsFd::as_fd).chain(self.stream.iter().map(AsFd::as_fd));
        fds.extend(sockets.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
    }

    /// Reads the worker's report. Only one counts per unit, so a job cannot flood the cluster's
    /// log.
    fn receive(&mut self) -> Option<WorkReport> {
        if let Some(Ok((stream, _))) = self.listener.as_ref().map(UnixListener::accept) {
            self.listener = None;
            self.stream = stream.set_nonblocking(true).ok().map(|()| stream);
        }
        let mut buffer = [0; 64];
        let line = match self.stream.as_ref()?.read(&mut buffer) {
            Ok(len @ 1..) => self.lines.push(&buffer[..len]).pop()?,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
            Ok(0) | Err(_) => return self.stream.take().and(None),
        };
        let (listed, failed) = line.split_once(' ')?;
        let report = WorkReport {
            completed: self.sent,
            listed: listed.parse().ok()?,
            failed: failed.parse().ok()?,
        };
        (!std::mem::replace(&mut self.is_waiting, true)).then_some(report)
    }

    fn send(&mut self, grant: &WorkGrant) {
        let Some(mut stream) = self.stream.as_ref().filter(|_| self.is_waiting) else { return };
        let unit = match self
            .sent
            .checked_sub(grant.completed)
            .and_then(|index| grant.units.get(index as usize))
        {
            Some(Unit::List) => "list".into(),
            Some(Unit::Score(batch)) => batch.to_string(),
            Some(Unit::Merge) => "merge".into(),
            // The worker exits only once all its work is committed, so its exit cannot overtake a
            // report.
            None if grant.is_last && grant.units.is_empty() => "exit".into(),
            None => return,
        };
        self.sent += 1;
        self.is_waiting = false;
        if stream.write_all(format!("{} {unit}\n", grant.list).as_bytes()).is_err()
            || unit == "exit"
        {
            self.stream = None;
        }
    }
}

impl Shim {
    pub(super) fn serve_work(&mut self) {
        if let Some(report) = self.work.receive() {
            self.report_progress(Progress::Work(report));
        }
        if self.journal.is_stopping() {
            self.work.stream = None;
        } else if let Some(Permit::Work(grant)) = &self.permit {
            self.work.send(grant);
        }
    }
}
