//! Exec sessions: programs that people run beside the ranks by `yard exec`.
//!
//! The agent connects to `visit.sock`, sends the program's files and then what it wants. The shim
//! starts the program as it starts a rank: as the job's user, in the groups and the directory of
//! the assignment. So it ends with the assignment, and whatever counts or limits the ranks counts
//! it too. When the connection ends, the program is hung up.

use super::message::{ExecProgram, ExecReply, ExecRequest};
use super::run::Shim;
use super::task::{start_on, step_name};
use crate::limits::{EXEC_SESSIONS_MAX, EXEC_WORDS_MAX};
use nix::libc;
use nix::poll::{PollFd, PollFlags};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::process;
use yard_agent_base::wire::{Wire, is_trusted};
use yard_agent_sys as sys;
use yard_agent_sys::{SessionKind, WaitStatus};

/// How long a program has to end after it was hung up.
const HANG_UP_MS: u64 = 2_000;

/// The exec sessions of an assignment.
#[derive(Default)]
pub(super) struct ExecSessions {
    listener: Option<UnixListener>,
    list: Vec<ExecSession>,
    /// Sessions of programs that were started: what they leave behind is in them.
    sessions: BTreeSet<i32>,
}

/// One connection, or what is left of it.
enum ExecSession {
    /// The files have not come.
    AwaitsFiles(UnixStream),
    /// It has not said what it wants.
    AwaitsRequest(Wire, Vec<OwnedFd>),
    /// Its program runs.
    Running(Wire, i32),
    /// It is gone, and its program was hung up: killed at this time, if it is still there.
    HungUp(i32, Option<u64>),
    /// It has heard all.
    Done(Wire),
}

impl ExecSessions {
    /// Those that come through this listener.
    pub(super) fn new(listener: UnixListener) -> ExecSessions {
        ExecSessions { listener: Some(listener), ..ExecSessions::default() }
    }

    /// Adds what to poll.
    pub(super) fn add_to<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        let mut add = |fd, flags| fds.push(PollFd::new(fd, flags));
        if let Some(listener) = &self.listener {
            add(listener.as_fd(), PollFlags::POLLIN);
        }
        for exec in &self.list {
            match exec {
                ExecSession::AwaitsFiles(stream) => add(stream.as_fd(), PollFlags::POLLIN),
                ExecSession::AwaitsRequest(wire, _)
                | ExecSession::Running(wire, _)
                | ExecSession::Done(wire) => {
                    let waits = wire.is_waiting();
                    let out = if waits { PollFlags::POLLOUT } else { PollFlags::empty() };
                    add(wire.fd(), PollFlags::POLLIN | out);
                }
                ExecSession::HungUp(..) => {}
            }
        }
    }

    /// When a program that was hung up is to be killed.
    pub(super) fn due_ms(&self) -> Option<u64> {
        let due = self.list.iter().filter_map(|exec| match exec {
            ExecSession::HungUp(_, kill_at_ms) => *kill_at_ms,
            _ => None,
        });
        due.min()
    }

    /// Whether a session of Unix is that of an `exec`.
    pub(super) fn has_session(&self, session: i32) -> bool {
        self.sessions.contains(&session)
    }

    /// A process has ended; if it was that of an `exec`, its client hears how.
    pub(super) fn on_ended(&mut self, pid: i32, status: WaitStatus) {
        let is = |exec: &ExecSession| match exec {
            ExecSession::Running(_, of) | ExecSession::HungUp(of, _) => *of == pid,
            ExecSession::AwaitsFiles(_) | ExecSession::AwaitsRequest(..) | ExecSession::Done(_) => {
                false
            }
        };
        let Some(at) = self.list.iter().position(is) else { return };
        let code = match status {
            WaitStatus::Exited(code) => code,
            WaitStatus::Signaled(signal) => 128 + signal,
        };
        if let ExecSession::Running(mut wire, _) = self.list.swap_remove(at) {
            // Whoever has gone does not need it.
            let _ = wire.send(&ExecReply::Ended(code));
            self.list.push(ExecSession::Done(wire));
        }
    }

    fn accept(&mut self) {
        let Some(listener) = &self.listener else { return };
        while let Some(stream) = yard_agent_base::wire::accept(listener) {
            let is_welcome = is_trusted(&stream, None) && stream.set_nonblocking(true).is_ok();
            if is_welcome && self.list.len() < EXEC_SESSIONS_MAX {
                self.list.push(ExecSession::AwaitsFiles(stream));
            }
        }
    }
}

impl Shim {
    /// Serves exec sessions.
    pub(super) fn serve_exec_sessions(&mut self) {
        self.exec_sessions.accept();
        for exec in std::mem::take(&mut self.exec_sessions.list) {
            let exec = self.advance(exec);
            self.exec_sessions.list.extend(exec);
        }
    }

    /// The next state of an exec session; none: it is over.
    fn advance(&mut self, exec: ExecSession) -> Option<ExecSession> {
        match exec {
            ExecSession::AwaitsFiles(stream) => {
                let mut byte = [0];
                match sys::receive_files(stream.as_fd(), &mut byte) {
                    Ok((1, files)) => {
                        self.advance(ExecSession::AwaitsRequest(Wire::new(stream).ok()?, files))
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                        Some(ExecSession::AwaitsFiles(stream))
                    }
                    Ok(_) | Err(_) => None,
                }
            }
            ExecSession::AwaitsRequest(mut wire, files) => {
                match wire.receive::<ExecRequest>().ok()?.into_iter().next() {
                    Some(request) => Some(self.handle_request(wire, files, &request)),
                    None => Some(ExecSession::AwaitsRequest(wire, files)),
                }
            }
            ExecSession::Running(mut wire, pid) => {
                let heard = wire.flush().and_then(|()| wire.receive::<ExecRequest>());
                if heard.is_ok() {
                    return Some(ExecSession::Running(wire, pid));
                }
                // The program leads a session, and so a group: what it started hears it too.
                process::send(-pid, libc::SIGHUP);
                Some(ExecSession::HungUp(pid, Some(sys::boot_ms() + HANG_UP_MS)))
            }
            ExecSession::HungUp(pid, Some(at_ms)) if sys::boot_ms() >= at_ms => {
                process::send(-pid, libc::SIGKILL);
                Some(ExecSession::HungUp(pid, None))
            }
            ExecSession::Done(mut wire) => {
                let heard = wire.flush().and_then(|()| wire.receive::<ExecRequest>());
                heard.is_ok().then_some(ExecSession::Done(wire))
            }
            hung_up @ ExecSession::HungUp(..) => Some(hung_up),
        }
    }

    fn handle_request(
        &mut self,
        mut wire: Wire,
        files: Vec<OwnedFd>,
        request: &ExecRequest,
    ) -> ExecSession {
        let (reply, pid) = match request {
            ExecRequest::Members => (ExecReply::Members(self.members()), None),
            ExecRequest::Run(program) => match self.run_beside(program, files) {
                Ok(pid) => (ExecReply::Started, Some(pid)),
                Err(problem) => (ExecReply::Refused(problem), None),
            },
            ExecRequest::Checkpoint(tasks) => match self.ask_for_checkpoint(*tasks, "user") {
                Ok(count) => (ExecReply::Asked(count), None),
                Err(problem) => (ExecReply::Refused(problem), None),
            },
        };
        // One that has gone is noticed at the next look.
        let _ = wire.send(&reply);
        match pid {
            Some(pid) => ExecSession::Running(wire, pid),
            None => ExecSession::Done(wire),
        }
    }

    /// Every process of the assignment.
    fn members(&self) -> Vec<i32> {
        let group = self.sandbox.as_ref().map(|sandbox| sandbox.group.members());
        let all = process::descendants(std::process::id() as i32);
        all.into_iter()
            .chain(group.unwrap_or_default())
            .collect::<BTreeSet<_>>()
            .into_iter()
            .collect()
    }

    fn run_beside(&mut self, program: &ExecProgram, files: Vec<OwnedFd>) -> Result<i32, String> {
        let files = <[OwnedFd; 3]>::try_from(files)
            .map_err(|files| format!("expected 3 file descriptors, received {}", files.len()))?;
        if program.words.len() > EXEC_WORDS_MAX {
            return Err(format!(
                "the command has {} arguments; at most {EXEC_WORDS_MAX} are allowed",
                program.words.len()
            ));
        }
        let (Some(running), Some(sandbox)) = (&self.running, &self.sandbox) else {
            return Err("the job's ranks are not running".into());
        };
        let now = sandbox.orders.chain.tasks().nth(running.position as usize);
        if now != Some((program.task, program.attempt)) {
            return Err("this attempt of the task is not running".into());
        }
        if self.journal.is_stopping() || self.is_killing {
            return Err("the attempt is being stopped on this node".into());
        }
        let term = program.term.as_deref();
        let process = running.plan.exec_process(sandbox, program.local_rank, &program.words, term);
        let process = process.map_err(|error| error.to_string())?;
        let strict_ms = self.lease.as_ref().and_then(LeaseFile::read).map_or(0, |l| l.strict_ms);
        let session_kind = match program.on_terminal {
            true => SessionKind::Terminal,
            false => SessionKind::Session,
        };
        let [input, output, errors] = &files;
        let stdio = [input.as_fd(), output.as_fd(), errors.as_fd()];
        let started = start_on(sandbox, &process, (stdio, None), session_kind, strict_ms);
        let name = process.words.first().map(|word| word.to_string_lossy().into_owned());
        let pid = started.map_err(|error| {
            let why = io::Error::from_raw_os_error(error.errno);
            let step = step_name(error.step);
            format!("{} did not start ({step}): {why}", name.unwrap_or_default())
        })?;
        let living: BTreeSet<i32> =
            self.living().into_iter().filter_map(|pid| Some(process::stat(pid)?.session)).collect();
        self.exec_sessions.sessions.retain(|session| living.contains(session));
        self.exec_sessions.sessions.insert(pid);
        Ok(pid)
    }
}
