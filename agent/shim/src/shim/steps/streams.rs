//! The shim's ends of the standard streams of a step's rank.

use crate::launch::Sandbox;
use crate::shim::pipes::chown_to_job_user;
use nix::fcntl::{FcntlArg, FdFlag, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags};
use nix::pty::{Winsize, openpty};
use nix::unistd::pipe2;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use yard_agent_sys as sys;
use yard_steps::limits::CHUNK_BYTES_MAX;
use yard_steps::protocol::{RankLaunch, Stream, TerminalSize};

#[derive(Debug, Default)]
pub(super) struct RankStreams {
    /// The rank's stdout and stderr, until they are closed. A terminal has only stdout.
    outputs: Vec<(Stream, File)>,
    /// The rank's stdin; `None` if the rank reads no input, or either side has closed it.
    input: Option<File>,
    unwritten_input: Vec<u8>,
    is_terminal: bool,
}

impl RankStreams {
    /// Creates the streams. Also returns the rank's stdin, stdout and stderr.
    pub(super) fn open(
        rank: &RankLaunch,
        sandbox: &Sandbox,
    ) -> io::Result<(RankStreams, [OwnedFd; 3])> {
        if let Some(size) = rank.terminal {
            return RankStreams::open_terminal(size, sandbox);
        }
        // The job's user owns the pipes, so that a program can reopen `/dev/stdout`.
        let open_pipe = || {
            let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC)?;
            chown_to_job_user(&read_end, sandbox).map(|()| (read_end, write_end))
        };
        let (stdout_reader, stdout) = open_pipe()?;
        let (stderr_reader, stderr) = open_pipe()?;
        let (stdin, input) = if rank.reads_input {
            let (stdin, stdin_writer) = open_pipe()?;
            (stdin, Some(non_blocking(stdin_writer)?))
        } else {
            (File::open("/dev/null")?.into(), None)
        };
        let outputs = vec![
            (Stream::Stdout, non_blocking(stdout_reader)?),
            (Stream::Stderr, non_blocking(stderr_reader)?),
        ];
        Ok((RankStreams { outputs, input, ..RankStreams::default() }, [stdin, stdout, stderr]))
    }

    fn open_terminal(
        size: TerminalSize,
        sandbox: &Sandbox,
    ) -> io::Result<(RankStreams, [OwnedFd; 3])> {
        let terminal = openpty(Some(&to_winsize(size)), None)?;
        for fd in [&terminal.master, &terminal.slave] {
            fcntl(fd, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC))?;
        }
        chown_to_job_user(&terminal.slave, sandbox)?;
        let master = non_blocking(terminal.master)?;
        let streams = RankStreams {
            input: Some(master.try_clone()?),
            outputs: vec![(Stream::Stdout, master)],
            unwritten_input: Vec::new(),
            is_terminal: true,
        };
        Ok((streams, [terminal.slave.try_clone()?, terminal.slave.try_clone()?, terminal.slave]))
    }

    pub(super) fn add_poll_fds<'a>(&'a self, should_poll_output: bool, fds: &mut Vec<PollFd<'a>>) {
        let outputs = self.outputs.iter().filter(|_| should_poll_output);
        fds.extend(outputs.map(|(_, file)| PollFd::new(file.as_fd(), PollFlags::POLLIN)));
        let input = self.input.iter().filter(|_| self.has_unwritten_input());
        fds.extend(input.map(|file| PollFd::new(file.as_fd(), PollFlags::POLLOUT)));
    }

    /// Reads at most one chunk from each stream.
    pub(super) fn read_output(&mut self) -> Vec<(Stream, Vec<u8>)> {
        let mut chunks = Vec::new();
        let mut buffer = [0; CHUNK_BYTES_MAX];
        self.outputs.retain_mut(|(stream, file)| match file.read(&mut buffer) {
            Ok(0) => false,
            Ok(len) => {
                chunks.push((*stream, buffer[..len].to_vec()));
                true
            }
            // A lasting error closes the stream. For example, a read fails with `EIO` once all
            // processes have closed the terminal.
            Err(error) => is_temporary(&error),
        });
        chunks
    }

    pub(super) fn has_unwritten_input(&self) -> bool {
        !self.unwritten_input.is_empty()
    }

    /// Replaces any unwritten input with `bytes`, and writes as much as the rank accepts.
    pub(super) fn replace_input(&mut self, bytes: &[u8]) {
        self.unwritten_input = bytes.to_vec();
        self.write_input();
    }

    /// Writes as much input as the rank accepts.
    pub(super) fn write_input(&mut self) {
        match self.input.as_mut().map(|input| input.write(&self.unwritten_input)) {
            Some(Ok(len)) => drop(self.unwritten_input.drain(..len)),
            Some(Err(error)) if is_temporary(&error) => {}
            Some(Err(_)) | None => self.close_input(),
        }
    }

    pub(super) fn close_input(&mut self) {
        self.input = None;
        self.unwritten_input = Vec::new();
    }

    pub(super) fn resize(&self, size: TerminalSize) {
        if let Some((_, master)) = self.outputs.first().filter(|_| self.is_terminal) {
            // A failed resize is harmless.
            let _ = sys::set_terminal_size(master.as_fd(), &to_winsize(size));
        }
    }
}

fn non_blocking(fd: OwnedFd) -> io::Result<File> {
    fcntl(&fd, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(fd.into())
}

fn is_temporary(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

fn to_winsize(size: TerminalSize) -> Winsize {
    Winsize { ws_row: size.rows, ws_col: size.columns, ws_xpixel: 0, ws_ypixel: 0 }
}
