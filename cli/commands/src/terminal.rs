//! The terminal of this process, while a remote program uses it.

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

/// Bytes that are read at a time; from a terminal far fewer come.
const CHUNK_BYTES: usize = 32 * 1024;
/// Pause before it is looked again whether a terminal is ours.
const TAKEN: Duration = Duration::from_millis(50);
/// What was read and not sent yet; whoever types faster waits.
const QUEUE_LEN_MAX: usize = 8;

/// Whether people sit at both ends.
pub(crate) fn is_there() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// Its size; a common one if it has none.
pub(crate) fn size() -> TerminalSize {
    let own = tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_col > 0 && size.ws_row > 0);
    own.map_or(TerminalSize { columns: 80, rows: 24 }, |size| TerminalSize {
        columns: size.ws_col.into(),
        rows: size.ws_row.into(),
    })
}

/// What is typed is not shown. Dropped, the terminal is as it was.
#[derive(Debug)]
pub(crate) struct Silent(Option<Termios>);

impl Silent {
    /// Hides it, if this is a terminal.
    pub(crate) fn take() -> Silent {
        let before = tcgetattr(io::stdin()).ok();
        if let Some(before) = &before {
            let mut silent = before.clone();
            silent.local_modes.remove(LocalModes::ECHO);
            let _ = tcsetattr(io::stdin(), OptionalActions::Flush, &silent);
        }
        Silent(before)
    }
}

impl Drop for Silent {
    fn drop(&mut self) {
        if let Some(before) = &self.0 {
            let _ = tcsetattr(io::stdin(), OptionalActions::Flush, before);
        }
    }
}

/// Keys go to the program as they are. Dropped, the terminal is as it was.
#[derive(Debug)]
pub(crate) struct Raw(Option<Termios>);

impl Raw {
    /// Takes the terminal. One that is none is left alone.
    pub(crate) fn take() -> Raw {
        let raw = Raw(tcgetattr(io::stdin()).ok());
        raw.take_again();
        raw
    }

    /// Leaves it alone.
    pub(crate) fn none() -> Raw {
        Raw(None)
    }

    /// Takes it once more: a shell gave it back as it likes it.
    pub(crate) fn take_again(&self) {
        if let Some(before) = &self.0 {
            let mut raw = before.clone();
            raw.make_raw();
            // One that cannot be changed still works, line by line.
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, &raw);
        }
    }

    /// Lets somebody else have it for a while.
    pub(crate) fn give_back(&self) {
        if let Some(before) = &self.0 {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
        }
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        self.give_back();
    }
}

/// What the system asks of whoever holds a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TerminalSignal {
    /// It has another size now.
    Resize,
    /// To stop until it may go on.
    Stop,
    /// To go on.
    GoOn,
    /// To end, by this signal.
    End(u8),
}

/// Signals after which a terminal must not be left as a program far away likes it.
#[derive(Debug)]
pub(crate) struct Signals(Vec<(Signal, TerminalSignal)>);

impl Signals {
    /// Those that come from now on.
    ///
    /// # Errors
    /// If the system does not tell of them.
    pub(crate) fn new() -> Result<Signals, Failure> {
        let end = |kind: SignalKind| {
            (kind, TerminalSignal::End(kind.as_raw_value().cast_unsigned() as u8))
        };
        let all = [
            end(SignalKind::hangup()),
            end(SignalKind::interrupt()),
            end(SignalKind::quit()),
            end(SignalKind::terminate()),
            (SignalKind::window_change(), TerminalSignal::Resize),
            (SignalKind::from_raw(SystemSignal::TSTP.as_raw()), TerminalSignal::Stop),
            (SignalKind::from_raw(SystemSignal::CONT.as_raw()), TerminalSignal::GoOn),
        ];
        let all = all.into_iter().map(|(kind, asked)| Ok((signal(kind)?, asked)));
        let all: io::Result<Vec<_>> = all.collect();
        all.map(Signals).map_err(|error| Failure::local(&error, ""))
    }

    /// The next one. May be dropped and called again.
    pub(crate) async fn next(&mut self) -> TerminalSignal {
        poll_fn(|cx| {
            let mut came = self
                .0
                .iter_mut()
                .filter_map(|(signal, asked)| signal.poll_recv(cx).is_ready().then_some(*asked));
            came.next().map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Stops this process until somebody lets it go on.
pub(crate) fn stop() {
    // It can always stop itself.
    let _ = kill_process(getpid(), SystemSignal::STOP);
}

/// What is typed, or comes through a pipe, until its end.
///
/// A thread of its own reads it, which ends with the process: nothing else could give a read from
/// a terminal up.
pub(crate) fn typed(is_raw: bool) -> mpsc::Receiver<Vec<u8>> {
    let (out, typed) = mpsc::channel(QUEUE_LEN_MAX);
    std::thread::spawn(move || read_typed(is_raw, |bytes| out.blocking_send(bytes).is_ok()));
    typed
}

/// Reads what is typed, or comes through a pipe, until its end or until nobody takes it. A terminal
/// that we have not taken ourselves may be somebody else's meanwhile.
pub(crate) fn read_typed(is_raw: bool, mut take: impl FnMut(Vec<u8>) -> bool) {
    let is_shared = io::stdin().is_terminal() && !is_raw;
    let mut buffer = [0; CHUNK_BYTES];
    loop {
        if is_shared && !is_ours() {
            std::thread::sleep(TAKEN);
            continue;
        }
        match io::stdin().lock().read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(0) | Err(_) => return,
            Ok(count) => {
                if !take(buffer[..count].to_vec()) {
                    return;
                }
            }
        }
    }
}

/// Waits until something is typed; whether it is for us. It is not in the background, nor if the
/// reader of our output has taken the terminal for its keys, as `less` does.
fn is_ours() -> bool {
    let stdin = io::stdin();
    let mut fds = [PollFd::new(&stdin, PollFlags::IN)];
    let _ = poll(&mut fds, None);
    let has_lines =
        tcgetattr(&stdin).is_ok_and(|modes| modes.local_modes.contains(LocalModes::ICANON));
    has_lines && tcgetpgrp(&stdin).is_ok_and(|group| group == getpgrp())
}
