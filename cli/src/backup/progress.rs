//! Shows the progress of a long transfer on standard error.

use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};
use yard_cli::output::print_message;

/// The time between updates on a terminal, where each replaces the previous one.
const TERMINAL_UPDATE_INTERVAL: Duration = Duration::from_millis(200);
/// The time between updates without a terminal, where each adds a line.
const NON_TERMINAL_UPDATE_INTERVAL: Duration = Duration::from_secs(10);
/// The escape sequence that erases the terminal's current line.
const CLEAR_LINE: &str = "\r\x1b[K";

/// A progress line, which first appears after one update interval. Dropping it erases the line from
/// a terminal.
pub(crate) struct ProgressLine {
    is_terminal: bool,
    /// Whether the terminal currently shows the line.
    is_drawn: bool,
    last_update_at: Instant,
}

impl ProgressLine {
    pub(crate) fn start() -> ProgressLine {
        ProgressLine {
            is_terminal: stderr().is_terminal(),
            is_drawn: false,
            last_update_at: Instant::now(),
        }
    }

    /// Shows the text from `make_text`, unless the update interval has not passed yet.
    pub(crate) fn update(&mut self, make_text: impl FnOnce() -> String) {
        let interval =
            if self.is_terminal { TERMINAL_UPDATE_INTERVAL } else { NON_TERMINAL_UPDATE_INTERVAL };
        if self.last_update_at.elapsed() < interval {
            return;
        }
        self.last_update_at = Instant::now();
        self.is_drawn = self.is_terminal;
        if self.is_terminal {
            let _ = write!(stderr(), "{CLEAR_LINE}{}", make_text());
        } else {
            print_message(&make_text());
        }
    }

    /// Shows how much of a file has been read. `total_bytes` is 0 if the size is unknown, as for a
    /// pipe.
    pub(crate) fn show_bytes_read(&mut self, verb: &str, read_bytes: u64, total_bytes: u64) {
        let format_bytes = yard_present::text::bytes;
        self.update(|| match total_bytes {
            0 => format!("{verb}: {}", format_bytes(read_bytes)),
            _ => format!("{verb}: {} of {}", format_bytes(read_bytes), format_bytes(total_bytes)),
        });
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.is_drawn {
            let _ = write!(stderr(), "{CLEAR_LINE}");
        }
    }
}
