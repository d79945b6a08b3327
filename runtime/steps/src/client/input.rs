//! The ranks' stdin, and the client's terminal.

use crate::limits::CHUNK_BYTES_MAX;
use crate::protocol::TerminalSize;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::getpgrp;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr};
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::time::Duration;
use tokio::sync::mpsc;

/// How often a client in the background checks whether it has moved to the foreground.
const BACKGROUND_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The source of the ranks' stdin. The default is none.
#[derive(Debug, Default)]
pub struct Input {
    /// The file or stream to read.
    pub source: Option<File>,
    /// The only rank that receives it; `None` if each rank gets a copy.
    pub only_rank: Option<u32>,
}

impl Input {
    /// This process's stdin, for all ranks.
    #[must_use]
    pub fn stdin() -> Input {
        use std::os::fd::AsFd;
        let source = io::stdin().as_fd().try_clone_to_owned().ok().map(File::from);
        Input { source, only_rank: None }
    }

    pub(super) fn is_read_by(&self, rank: u32) -> bool {
        self.source.is_some() && self.only_rank.is_none_or(|only_rank| only_rank == rank)
    }

    /// Reads the source in a thread. The channel closes at the end of the input.
    pub(super) fn into_chunks(self) -> mpsc::Receiver<Vec<u8>> {
        let (chunk_tx, chunk_rx) = mpsc::channel(1);
        let Some(mut source) = self.source else { return chunk_rx };
        std::thread::spawn(move || {
            let mut buffer = vec![0; CHUNK_BYTES_MAX];
            let is_terminal = source.is_terminal();
            loop {
                if is_terminal {
                    wait_for_foreground_input(&source);
                }
                let len = match source.read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                    Ok(0) | Err(_) => return,
                    Ok(len) => len,
                };
                if chunk_tx.blocking_send(buffer[..len].to_vec()).is_err() {
                    return;
                }
            }
        });
        chunk_rx
    }
}

/// Waits until the terminal has input and this process is in the foreground. Reading in the
/// background would suspend the client, and its step would stall while it holds its resources.
fn wait_for_foreground_input(terminal: &File) {
    loop {
        // An error is ignored here, because the following read reports it.
        let _ = poll(&mut [PollFd::new(terminal, PollFlags::IN)], None);
        if !tcgetpgrp(terminal).is_ok_and(|foreground| foreground != getpgrp()) {
            return;
        }
        std::thread::sleep(BACKGROUND_POLL_INTERVAL);
    }
}

/// The size of the terminal on stdin; `None` if stdin is not a terminal.
#[must_use]
pub fn terminal_size() -> Option<TerminalSize> {
    let size = tcgetwinsize(io::stdin()).ok()?;
    Some(TerminalSize { columns: size.ws_col, rows: size.ws_row })
}

/// Keeps the terminal on stdin in raw mode, so that a rank's terminal interprets all keys.
#[derive(Debug)]
pub(super) struct RawMode {
    original_modes: Termios,
}

impl RawMode {
    /// Enables raw mode until the result is dropped. `None` if stdin is not a terminal.
    pub(super) fn enable() -> Option<RawMode> {
        let original_modes = tcgetattr(io::stdin()).ok()?;
        let mut raw_modes = original_modes.clone();
        raw_modes.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Drain, &raw_modes).ok()?;
        Some(RawMode { original_modes })
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        let _ = tcsetattr(io::stdin(), OptionalActions::Drain, &self.original_modes);
    }
}
