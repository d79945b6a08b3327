//! Relays reports and work grants between a batch worker ([`yard_agent_base::helper::batch`]) and
//! the agent. A *grant* lists the *units* of work that the worker may do next.

use super::run::Shim;
use crate::launch::Sandbox;
use nix::poll::{PollFd, PollFlags};
use std::io::{ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use yard_agent_base::cgroup::{OomCause, OomCounters};
use yard_agent_base::helper::batch::KILL_QUERY;
use yard_common::Bytes;
use yard_core::agent::{Permit, Progress};
use yard_core::batch::{WorkGrant, WorkReport, WorkUnit};
use yard_metrics::report::LineSplitter;

/// The worker's socket. It accepts one connection, which the worker opens before its command runs.
#[derive(Default)]
pub(super) struct WorkSocket {
    pub(super) listener: Option<UnixListener>,
    stream: Option<UnixStream>,
    line_splitter: LineSplitter,
    /// The number of work units that have been sent to the worker.
    sent_unit_count: u32,
    /// Whether the worker has reported on its most recent unit, and waits for the next one.
    is_worker_waiting: bool,
    /// The cgroup's out-of-memory counters at the worker's last `KILL_QUERY`.
    oom_counters: OomCounters,
}

impl WorkSocket {
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        let sockets =
            self.listener.iter().map(AsFd::as_fd).chain(self.stream.iter().map(AsFd::as_fd));
        fds.extend(sockets.map(|fd| PollFd::new(fd, PollFlags::POLLIN)));
    }

    /// Reads the worker's report. Only the first report for each unit is returned, so that a job
    /// cannot flood the Raft log. Also answers a `KILL_QUERY`.
    fn receive_report(&mut self, sandbox: &Sandbox) -> Option<WorkReport> {
        if let Some(Ok((stream, _))) = self.listener.as_ref().map(UnixListener::accept) {
            self.listener = None;
            self.stream = stream.set_nonblocking(true).ok().map(|()| stream);
        }
        let mut buffer = [0; 64];
        let line = match self.stream.as_ref()?.read(&mut buffer) {
            Ok(len @ 1..) => self.line_splitter.push(&buffer[..len]).pop()?,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return None,
            Ok(0) | Err(_) => {
                self.stream = None;
                return None;
            }
        };
        if line == KILL_QUERY {
            let reply = self.describe_oom_kill(sandbox).unwrap_or_default() + "\n";
            self.stream.take_if(|stream| stream.write_all(reply.as_bytes()).is_err());
            return None;
        }
        // Whether the cluster stores the job's results.
        let is_managed = sandbox.launch.worker.as_ref().is_some_and(|worker| worker.is_managed());
        // The line holds the values of the last three fields below, in that order.
        let mut numbers = line.split(' ').map(|number| number.parse().ok());
        let report = WorkReport {
            completed_unit_count: self.sent_unit_count,
            listed_item_count: numbers.next()??,
            failed_item_count: numbers.next()??,
            // Ignore this number unless the job has managed results. Other jobs may run on a
            // cluster whose feature level does not allow the field yet.
            stored_batch_size: numbers.next().flatten().filter(|size| is_managed && *size > 0),
        };
        let was_waiting = std::mem::replace(&mut self.is_worker_waiting, true);
        (!was_waiting).then_some(report)
    }

    /// The cause and the fix, if the kernel has killed a process of the job for lack of memory
    /// since the last call.
    fn describe_oom_kill(&mut self, sandbox: &Sandbox) -> Option<String> {
        let earlier = std::mem::replace(&mut self.oom_counters, sandbox.cgroup.oom_counters());
        let assignment = &sandbox.shim_input.assignment;
        let limit_bytes = assignment.amounts.memory_bytes;
        let retry_command = format!("yard retry {} --failed", assignment.job);
        Some(match self.oom_counters.oom_cause_since(earlier)? {
            OomCause::Limit => format!(
                "the program was killed at the job's memory limit of {}; to score failed items \
                 with more memory: {retry_command} --memory {}",
                Bytes(limit_bytes),
                Bytes(limit_bytes.saturating_mul(2))
            ),
            OomCause::Node => format!(
                "the program was killed within the job's memory limit, because the node ran out \
                 of memory; to score failed items again: {retry_command}"
            ),
        })
    }

    /// Sends the next unit of `grant`, or the instruction to exit, if the worker is waiting.
    fn send_next_unit(&mut self, grant: &WorkGrant) {
        let Some(mut stream) = self.stream.as_ref().filter(|_| self.is_worker_waiting) else {
            return;
        };
        // `grant.units` starts after the units that were complete when the grant was made.
        let next_index = self.sent_unit_count.checked_sub(grant.completed_unit_count);
        let next_unit = next_index.and_then(|index| grant.units.get(index as usize));
        let instruction = match next_unit {
            Some(WorkUnit::List) => "list".into(),
            Some(WorkUnit::Score(batch)) => batch.to_string(),
            Some(WorkUnit::Merge) => "merge".into(),
            // The worker is instructed to exit only once all its work is committed, so that its
            // exit cannot be reported before its final result.
            None if grant.is_final_grant && grant.units.is_empty() => "exit".into(),
            None => return,
        };
        self.sent_unit_count += 1;
        self.is_worker_waiting = false;
        // An item list is identified by the allocation that wrote it.
        let item_list_id = grant.list_allocation_id;
        if stream.write_all(format!("{item_list_id} {instruction}\n").as_bytes()).is_err()
            || instruction == "exit"
        {
            self.stream = None;
        }
    }
}

impl Shim {
    /// Passes the worker's report to the agent, and the next granted unit to the worker.
    /// Disconnects the worker during a stop.
    pub(super) fn serve_batch_worker(&mut self) {
        if let Some(sandbox) = &self.sandbox
            && let Some(report) = self.work_socket.receive_report(sandbox)
        {
            self.report_progress(Progress::Work(report));
        }
        if self.journal.is_stopping() {
            self.work_socket.stream = None;
        } else if let Some(Permit::Work(grant)) = &self.permit {
            self.work_socket.send_next_unit(grant);
        }
    }
}
