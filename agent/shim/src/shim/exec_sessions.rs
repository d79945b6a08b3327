//! Exec sessions: programs that users run next to the ranks with `yard exec`.
//!
//! The agent connects to the shim's exec socket, and sends the program's file descriptors and then
//! its request. The shim starts the program like a rank: as the job's user, in the assignment's
//! cgroups and directory. So the program is killed with the assignment, and counts towards the
//! ranks' usage and limits. When the connection closes, the program gets SIGHUP.
//!
//! The same socket serves requests to list the assignment's processes, and to save a checkpoint.

use super::message::{ExecProgram, ExecReply, ExecRequest};
use super::run::Shim;
use super::task::{operation_name, start_with_stdio};
use crate::limits::{EXEC_ARGUMENTS_MAX, EXEC_SESSIONS_MAX};
use nix::libc;
use nix::poll::{PollFd, PollFlags};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::process;
use yard_agent_base::wire::{FramedConnection, is_peer_trusted};
use yard_agent_sys as sys;
use yard_agent_sys::{SessionKind, WaitStatus};

/// How long a program has to exit after SIGHUP.
const HANG_UP_GRACE_MS: u64 = 2_000;

/// The exec sessions of an assignment.
#[derive(Default)]
pub(super) struct ExecSessions {
    listener: Option<UnixListener>,
    sessions: Vec<ExecSession>,
    /// The Unix session ids of the started programs, which also identify their leftover processes.
    unix_session_ids: BTreeSet<i32>,
}

/// The state of one connection to the exec socket. A connection whose request starts no program
/// goes from `AwaitingRequest` directly to `Done`.
enum ExecSession {
    /// The file descriptors have not arrived.
    AwaitingFileDescriptors(UnixStream),
    /// The request has not arrived.
    AwaitingRequest(FramedConnection, Vec<OwnedFd>),
    /// The program runs with this process id.
    Running(FramedConnection, i32),
    /// The client has disconnected, and the program got SIGHUP.
    HungUp {
        pid: i32,
        /// When the program will get SIGKILL; `None` once that signal has been sent.
        kill_at_ms: Option<u64>,
    },
    /// The last reply is queued, and the client has yet to disconnect.
    Done(FramedConnection),
}

impl ExecSessions {
    /// Serves the connections to this listener.
    pub(super) fn new(listener: UnixListener) -> ExecSessions {
        ExecSessions { listener: Some(listener), ..ExecSessions::default() }
    }

    /// Adds the descriptors to poll.
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        let mut add_fd = |fd, flags| fds.push(PollFd::new(fd, flags));
        if let Some(listener) = &self.listener {
            add_fd(listener.as_fd(), PollFlags::POLLIN);
        }
        for session in &self.sessions {
            match session {
                ExecSession::AwaitingFileDescriptors(stream) => {
                    add_fd(stream.as_fd(), PollFlags::POLLIN)
                }
                ExecSession::AwaitingRequest(connection, _)
                | ExecSession::Running(connection, _)
                | ExecSession::Done(connection) => {
                    let has_pending_output = connection.has_unsent_bytes();
                    let write_flags =
                        if has_pending_output { PollFlags::POLLOUT } else { PollFlags::empty() };
                    add_fd(connection.fd(), PollFlags::POLLIN | write_flags);
                }
                ExecSession::HungUp { .. } => {}
            }
        }
    }

    /// The earliest time at which a program that got SIGHUP is due for SIGKILL.
    pub(super) fn next_kill_at_ms(&self) -> Option<u64> {
        let kill_times_ms = self.sessions.iter().filter_map(|session| match session {
            ExecSession::HungUp { kill_at_ms, .. } => *kill_at_ms,
            _ => None,
        });
        kill_times_ms.min()
    }

    /// Whether this Unix session belongs to an exec session.
    pub(super) fn owns_unix_session(&self, unix_session_id: i32) -> bool {
        self.unix_session_ids.contains(&unix_session_id)
    }

    /// Handles a reaped process. If it is an exec program, its client gets the exit code.
    pub(super) fn on_process_exit(&mut self, pid: i32, status: WaitStatus) {
        let has_pid = |session: &ExecSession| match session {
            ExecSession::Running(_, session_pid) | ExecSession::HungUp { pid: session_pid, .. } => {
                *session_pid == pid
            }
            ExecSession::AwaitingFileDescriptors(_)
            | ExecSession::AwaitingRequest(..)
            | ExecSession::Done(_) => false,
        };
        let Some(index) = self.sessions.iter().position(has_pid) else { return };
        let exit_code = match status {
            WaitStatus::Exited(exit_code) => exit_code,
            WaitStatus::Signaled(signal) => 128 + signal,
        };
        if let ExecSession::Running(mut connection, _) = self.sessions.swap_remove(index) {
            // The client may have disconnected.
            let _ = connection.send(&ExecReply::Exited(exit_code));
            self.sessions.push(ExecSession::Done(connection));
        }
    }

    fn accept_connections(&mut self) {
        let Some(listener) = &self.listener else { return };
        while let Some(stream) = yard_agent_base::wire::accept(listener) {
            let is_accepted = is_peer_trusted(&stream, /* trusted_uid */ None)
                && stream.set_nonblocking(true).is_ok();
            if is_accepted && self.sessions.len() < EXEC_SESSIONS_MAX {
                self.sessions.push(ExecSession::AwaitingFileDescriptors(stream));
            }
        }
    }
}

impl Shim {
    /// Accepts new connections, and does the pending I/O of every exec session.
    pub(super) fn serve_exec_sessions(&mut self) {
        self.exec_sessions.accept_connections();
        for session in std::mem::take(&mut self.exec_sessions.sessions) {
            let session = self.advance_session(session);
            self.exec_sessions.sessions.extend(session);
        }
    }

    /// Does the pending I/O of an exec session, and returns its next state; `None` once it is
    /// finished.
    fn advance_session(&mut self, session: ExecSession) -> Option<ExecSession> {
        match session {
            ExecSession::AwaitingFileDescriptors(stream) => {
                // The file descriptors arrive together with one byte of data.
                let mut byte = [0];
                match sys::receive_with_fds(stream.as_fd(), &mut byte) {
                    Ok((1, stdio_fds)) => self.advance_session(ExecSession::AwaitingRequest(
                        FramedConnection::new(stream).ok()?,
                        stdio_fds,
                    )),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        Some(ExecSession::AwaitingFileDescriptors(stream))
                    }
                    Ok(_) | Err(_) => None,
                }
            }
            ExecSession::AwaitingRequest(mut connection, stdio_fds) => {
                match connection.receive::<ExecRequest>().ok()?.into_iter().next() {
                    Some(request) => Some(self.handle_request(connection, stdio_fds, &request)),
                    None => Some(ExecSession::AwaitingRequest(connection, stdio_fds)),
                }
            }
            ExecSession::Running(mut connection, pid) => {
                if flush_and_check_connected(&mut connection) {
                    return Some(ExecSession::Running(connection, pid));
                }
                // The program leads a Unix session and thus a process group, so its children get
                // the signal too.
                process::send_signal(-pid, libc::SIGHUP);
                let kill_at_ms = Some(sys::boot_clock_ms() + HANG_UP_GRACE_MS);
                Some(ExecSession::HungUp { pid, kill_at_ms })
            }
            ExecSession::HungUp { pid, kill_at_ms: Some(kill_at_ms) }
                if sys::boot_clock_ms() >= kill_at_ms =>
            {
                process::send_signal(-pid, libc::SIGKILL);
                Some(ExecSession::HungUp { pid, kill_at_ms: None })
            }
            ExecSession::Done(mut connection) => {
                flush_and_check_connected(&mut connection).then_some(ExecSession::Done(connection))
            }
            hung_up @ ExecSession::HungUp { .. } => Some(hung_up),
        }
    }

    fn handle_request(
        &mut self,
        mut connection: FramedConnection,
        stdio_fds: Vec<OwnedFd>,
        request: &ExecRequest,
    ) -> ExecSession {
        let (reply, pid) = match request {
            ExecRequest::ListProcesses => (ExecReply::ProcessIds(self.assignment_pids()), None),
            ExecRequest::Run(program) => match self.start_exec_program(program, stdio_fds) {
                Ok(pid) => (ExecReply::Started, Some(pid)),
                Err(problem) => (ExecReply::Refused(problem), None),
            },
            ExecRequest::Checkpoint(tasks) => {
                let reason = "user";
                match self.request_checkpoint(*tasks, reason) {
                    Ok(process_count) => (ExecReply::CheckpointRequested(process_count), None),
                    Err(problem) => (ExecReply::Refused(problem), None),
                }
            }
        };
        // The next poll detects a disconnected client.
        let _ = connection.send(&reply);
        match pid {
            Some(pid) => ExecSession::Running(connection, pid),
            None => ExecSession::Done(connection),
        }
    }

    /// The ids of all processes of the assignment: the shim's descendants, and those in the cgroup.
    fn assignment_pids(&self) -> Vec<i32> {
        let cgroup_pids = self.sandbox.as_ref().map(|sandbox| sandbox.cgroup.pids());
        let descendants = process::descendants(std::process::id() as i32);
        let unique_pids: BTreeSet<i32> =
            descendants.into_iter().chain(cgroup_pids.unwrap_or_default()).collect();
        unique_pids.into_iter().collect()
    }

    fn start_exec_program(
        &mut self,
        program: &ExecProgram,
        stdio_fds: Vec<OwnedFd>,
    ) -> Result<i32, String> {
        let stdio_fds = <[OwnedFd; 3]>::try_from(stdio_fds).map_err(|stdio_fds| {
            format!("expected 3 file descriptors, received {}", stdio_fds.len())
        })?;
        if program.arguments.len() > EXEC_ARGUMENTS_MAX {
            return Err(format!(
                "the command has {} arguments; at most {EXEC_ARGUMENTS_MAX} are allowed",
                program.arguments.len()
            ));
        }
        let (Some(running_task), Some(sandbox)) = (&self.running_task, &self.sandbox) else {
            return Err("the job's ranks are not running".into());
        };
        let task_and_attempt = sandbox.shim_input.chain.tasks().nth(running_task.position as usize);
        if task_and_attempt != Some((program.task, program.attempt)) {
            return Err("this attempt of the task is not running".into());
        }
        if self.journal.is_stopping() || self.is_killing {
            return Err("the attempt is being stopped on this node".into());
        }
        let term = program.term.as_deref();
        let process_spec = running_task.task_launch.exec_process(
            sandbox,
            program.local_rank,
            &program.arguments,
            term,
        );
        let process_spec = process_spec.map_err(|error| error.to_string())?;
        let lease_expires_at_ms = self
            .lease_file
            .as_ref()
            .and_then(LeaseFile::read)
            .map_or(0, |lease| lease.expires_at_ms);
        let unix_session_kind = if program.is_on_terminal {
            SessionKind::NewSessionWithTerminal
        } else {
            SessionKind::NewSession
        };
        let [stdin, stdout, stderr] = &stdio_fds;
        let stdio = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
        let start_result = start_with_stdio(
            sandbox,
            &process_spec,
            (stdio, /* extra_fd */ None),
            unix_session_kind,
            lease_expires_at_ms,
        );
        let program_name =
            process_spec.argv.first().map(|argument| argument.to_string_lossy().into_owned());
        let pid = start_result.map_err(|error| {
            let reason = io::Error::from_raw_os_error(error.errno);
            let operation = operation_name(error.operation);
            format!("{} did not start ({operation}): {reason}", program_name.unwrap_or_default())
        })?;
        // Forget the Unix sessions that have no process left, since their ids may be reused.
        let live_session_ids: BTreeSet<i32> = self
            .live_children()
            .into_iter()
            .filter_map(|pid| Some(process::stat(pid)?.session_id))
            .collect();
        self.exec_sessions
            .unix_session_ids
            .retain(|session_id| live_session_ids.contains(session_id));
        self.exec_sessions.unix_session_ids.insert(pid);
        Ok(pid)
    }
}

/// Sends the queued replies, and returns whether the client is still connected. A connection has
/// only one request, so this reads just to detect a disconnection, and discards further requests.
fn flush_and_check_connected(connection: &mut FramedConnection) -> bool {
    connection.flush().and_then(|()| connection.receive::<ExecRequest>()).is_ok()
}
