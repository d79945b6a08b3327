//! The progress of a long transfer, on standard error.

use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};
use yard_cli::output::say;

/// The time between updates on a terminal, where each replaces the previous one.
const ON_TERMINAL: Duration = Duration::from_millis(200);
/// The same in a log, where each is a line.
const IN_LOG: Duration = Duration::from_secs(10);
const CLEAR: &str = "\r\x1b[K";

/// Shows nothing for a short transfer. Dropping it clears the terminal's line.
pub(crate) struct Progress {
    is_terminal: bool,
    is_drawn: bool,
    shown: Instant,
}

impl Progress {
    pub(crate) fn start() -> Progress {
        Progress { is_terminal: stderr().is_terminal(), is_drawn: false, shown: Instant::now() }
    }

    /// Shows the text, unless the last update was a moment ago.
    pub(crate) fn update(&mut self, text: impl FnOnce() -> String) {
        if self.shown.elapsed() < if self.is_terminal { ON_TERMINAL } else { IN_LOG } {
            return;
        }
        (self.shown, self.is_drawn) = (Instant::now(), self.is_terminal);
        if self.is_terminal { drop(write!(stderr(), "{CLEAR}{}", text())) } else { say(&text()) }
    }

    /// Shows how much of a file was read. A pipe has the size 0.
    pub(crate) fn read(&mut self, verb: &str, bytes: u64, size: u64) {
        let text = yard_present::text::bytes;
        self.update(|| match size {
            0 => format!("{verb}: {}", text(bytes)),
            _ => format!("{verb}: {} of {}", text(bytes), text(size)),
        });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_drawn {
            let _ = write!(stderr(), "{CLEAR}");
        }
    }
}
