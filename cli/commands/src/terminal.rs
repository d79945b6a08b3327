//! The local terminal: its modes, signals and input, for prompts and remote programs.

use crate::failure::Failure;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Signal as SystemSignal, getpgrp, getpid, kill_process};
use rustix::termios::{
    LocalModes, OptionalActions, Termios, tcgetattr, tcgetpgrp, tcgetwinsize, tcsetattr,
};
use std::future::poll_fn;
use std::io::{self, IsTerminal, Read};
use std::task::Poll;
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;
use yard_proto::v1::TerminalSize;

/// The most bytes that are read from standard input at a time.
const CHUNK_BYTES: usize = 32 * 1024;
/// How often to check whether the terminal may be read again, while another process is using it.
const BUSY_TERMINAL_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most chunks that may be read but not yet sent. Reading pauses while the queue is full.
const QUEUE_LEN_MAX: usize = 8;

/// Whether both standard input and standard output are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// The size of the terminal on standard output, or 80 by 24 if it is unknown.
pub(crate) fn size() -> TerminalSize {
    let window_size =
        tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
    window_size.map_or(TerminalSize { columns: 80, rows: 24 }, |size| TerminalSize {
        columns: size.ws_col.into(),
        rows: size.ws_row.into(),
    })
}

/// Keeps typed input hidden. Holds the original terminal modes, and restores them when dropped.
#[derive(Debug)]
pub(crate) struct EchoGuard {
    original_modes: Option<Termios>,
}

impl EchoGuard {
    /// Disables echo, if standard input is a terminal.
    pub(crate) fn disable_echo() -> EchoGuard {
        let original_modes = tcgetattr(io::stdin()).ok();
        if let Some(original_modes) = &original_modes {
            let mut modes = original_modes.clone();
            modes.local_modes.remove(LocalModes::ECHO);
            let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &modes);
        }
        EchoGuard { original_modes }
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        if let Some(original_modes) = &self.original_modes {
            let _ = tcsetattr(io::stdin(), OptionalActions::Flush, original_modes);
        }
    }
}

/// Keeps the terminal in raw mode, so that keys reach the remote program unprocessed. Holds the
/// original terminal modes, and restores them when dropped.
#[derive(Debug)]
pub(crate) struct RawModeGuard {
    original_modes: Option<Termios>,
}

impl RawModeGuard {
    /// Enables raw mode, if standard input is a terminal.
    pub(crate) fn enable() -> RawModeGuard {
        let guard = RawModeGuard { original_modes: tcgetattr(io::stdin()).ok() };
        guard.set_raw_mode();
        guard
    }

    /// A guard that does not change the terminal.
    pub(crate) fn inactive() -> RawModeGuard {
        RawModeGuard { original_modes: None }
    }

    /// Sets raw mode. Needed again after a suspension, because the shell resets the terminal's
    /// modes.
    pub(crate) fn set_raw_mode(&self) {
        if let Some(original_modes) = &self.original_modes {
            let mut modes = original_modes.clone();
            modes.make_raw();
            // Ignore errors: the terminal still works in line mode.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, &modes);
        }
    }

    /// Restores the original modes, for example before this process is suspended.
    pub(crate) fn restore_modes(&self) {
        if let Some(original_modes) = &self.original_modes {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, original_modes);
        }
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        self.restore_modes();
    }
}

/// The action that a signal requests of a process that uses the terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TerminalSignal {
    /// `SIGWINCH`: the terminal's size has changed.
    Resize,
    /// `SIGTSTP`: suspend this process.
    Suspend,
    /// `SIGCONT`: this process was resumed.
    Resume,
    /// Exit because of the signal with this number.
    Terminate(u8),
}

/// Listens for the signals in [`TerminalSignal`], which all affect the use of the terminal.
#[derive(Debug)]
pub(crate) struct SignalListener(Vec<(Signal, TerminalSignal)>);

impl SignalListener {
    /// Starts to listen for the signals.
    ///
    /// # Errors
    /// If a signal handler cannot be installed.
    pub(crate) fn new() -> Result<SignalListener, Failure> {
        let with_terminate_action = |kind: SignalKind| {
            (kind, TerminalSignal::Terminate(kind.as_raw_value().cast_unsigned() as u8))
        };
        let actions = [
            with_terminate_action(SignalKind::hangup()),
            with_terminate_action(SignalKind::interrupt()),
            with_terminate_action(SignalKind::quit()),
            with_terminate_action(SignalKind::terminate()),
            (SignalKind::window_change(), TerminalSignal::Resize),
            (SignalKind::from_raw(SystemSignal::TSTP.as_raw()), TerminalSignal::Suspend),
            (SignalKind::from_raw(SystemSignal::CONT.as_raw()), TerminalSignal::Resume),
        ];
        let listeners = actions.into_iter().map(|(kind, action)| Ok((signal(kind)?, action)));
        let listeners: io::Result<Vec<_>> = listeners.collect();
        let no_fix = "";
        listeners.map(SignalListener).map_err(|error| Failure::local(&error, no_fix))
    }

    /// Waits for the next signal. Cancel-safe.
    pub(crate) async fn next(&mut self) -> TerminalSignal {
        poll_fn(|cx| {
            let SignalListener(listeners) = self;
            let mut received_actions = listeners.iter_mut().filter_map(|(listener, action)| {
                listener.poll_recv(cx).is_ready().then_some(*action)
            });
            received_actions.next().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Suspends this process until it receives `SIGCONT`.
pub(crate) fn suspend_process() {
    // This cannot fail: a process may always signal itself.
    let _ = kill_process(getpid(), SystemSignal::STOP);
}

/// Starts a thread that sends chunks of standard input to the returned channel, until end of file.
///
/// The thread is never joined: only the exit of the process can abort a blocked terminal read.
pub(crate) fn spawn_stdin_reader(is_raw_mode: bool) -> mpsc::Receiver<Vec<u8>> {
    let (chunk_tx, chunk_rx) = mpsc::channel(QUEUE_LEN_MAX);
    std::thread::spawn(move || {
        read_stdin_chunks(is_raw_mode, |bytes| chunk_tx.blocking_send(bytes).is_ok())
    });
    chunk_rx
}

/// Passes chunks of standard input to `on_chunk`, until end of file or until it returns false.
///
/// `is_raw_mode` says whether this process has put the terminal into raw mode. Without raw mode,
/// the terminal may be shared, so this function does not read while another process is using it.
pub(crate) fn read_stdin_chunks(is_raw_mode: bool, mut on_chunk: impl FnMut(Vec<u8>) -> bool) {
    let is_shared_terminal = io::stdin().is_terminal() && !is_raw_mode;
    let mut buffer = [0; CHUNK_BYTES];
    loop {
        if is_shared_terminal && !wait_for_input_and_check_may_read() {
            std::thread::sleep(BUSY_TERMINAL_POLL_INTERVAL);
            continue;
        }
        match io::stdin().lock().read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) | Err(_) => return,
            Ok(read_len) => {
                if !on_chunk(buffer[..read_len].to_vec()) {
                    return;
                }
            }
        }
    }
}

/// Waits for terminal input, and returns whether this process may read it. Returns false while this
/// process is in the background, or while a pager such as `less` has turned off line mode to read
/// single keys.
fn wait_for_input_and_check_may_read() -> bool {
    let stdin = io::stdin();
    let mut fds = [PollFd::new(&stdin, PollFlags::IN)];
    let _ = poll(&mut fds, None);
    let is_line_mode =
        tcgetattr(&stdin).is_ok_and(|modes| modes.local_modes.contains(LocalModes::ICANON));
    is_line_mode && tcgetpgrp(&stdin).is_ok_and(|foreground_group| foreground_group == getpgrp())
}
