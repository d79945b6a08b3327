//! Merges the logs of several ranks line by line, so that no line mixes the bytes of two ranks.
//!
//! In a pipe or a file, a line has all the bytes that the rank wrote. On a terminal, escape
//! sequences are removed, and a progress bar, which rewrites its line with `\r`, is updated in
//! place. Only the most recently updated bar is shown, below all complete lines.

use super::escapes::Escapes;
use crate::text;
use std::collections::BTreeMap;

/// The limit on the total size of all ranks' unfinished lines. A line that would exceed it is
/// written in parts.
const HELD_BYTES_MAX: usize = 64 << 20;
/// Moves a terminal's cursor to the first column, and clears the line.
const CLEAR: &[u8] = b"\r\x1b[K";

/// How lines are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Style {
    /// Whether each line begins with its rank, as `[r3] `.
    pub tags: bool,
    /// Whether each line begins with the time at which it was written.
    pub times: bool,
    /// The width of the terminal; 0 if the destination is not a terminal.
    pub columns: usize,
}

/// The line buffers of all ranks for one stream, either stdout or stderr.
#[derive(Debug)]
pub struct Lines {
    style: Style,
    ranks: BTreeMap<u32, Rank>,
    /// The total size of the ranks' unfinished lines.
    held: usize,
    /// The rank whose progress bar is on the last line of the terminal.
    shown: Option<u32>,
}

/// The bytes of one rank that have not been written as a line yet.
#[derive(Debug, Default)]
struct Rank {
    escapes: Escapes,
    /// The bytes since the last line break.
    line: Vec<u8>,
    /// The time and rank tag of the unfinished line.
    head: Vec<u8>,
    /// Whether the unfinished line was rewritten with `\r`. Set only on a terminal.
    changes: bool,
}

impl Lines {
    /// An empty buffer.
    pub fn new(style: Style) -> Lines {
        Lines { style, ranks: BTreeMap::new(), held: 0, shown: None }
    }

    /// Consumes bytes that a rank wrote at `wall_ms`, and appends the lines that they complete to
    /// `out`. Returns whether the buffers were full, so that an unfinished line was written too.
    pub fn take(&mut self, rank: u32, wall_ms: u64, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        let mut buffer = self.ranks.remove(&rank).unwrap_or_default();
        self.held -= buffer.line.len();
        let filtered = if self.on_terminal() { buffer.escapes.filter(bytes) } else { Vec::new() };
        let bytes = if self.on_terminal() { &filtered } else { bytes };
        // All lines that begin in these bytes share this prefix.
        let prefix = self.head(rank, wall_ms);
        let mut rest = bytes;
        if bytes.contains(&b'\n') {
            self.hide(out);
        }
        while let Some(line_end) = rest.iter().position(|byte| *byte == b'\n') {
            let (line, from_line_break) = rest.split_at(line_end);
            if buffer.line.is_empty() {
                self.write(&prefix, line, out)
            } else {
                buffer.line.extend_from_slice(line);
                self.write(&buffer.head, &buffer.line, out);
                buffer.line.clear();
            }
            buffer.changes = false;
            rest = &from_line_break[1..];
        }
        if !rest.is_empty() {
            if buffer.line.is_empty() {
                buffer.head = prefix;
            }
            buffer.line.extend_from_slice(rest);
            if self.on_terminal() {
                buffer.changes |= rest.contains(&b'\r');
                forget_states(&mut buffer.line);
            }
        }
        let is_over_limit = self.held + buffer.line.len() > HELD_BYTES_MAX;
        if is_over_limit {
            self.hide(out);
            self.write(&buffer.head, &buffer.line, out);
            buffer.line.clear();
        }
        self.held += buffer.line.len();
        let is_progress_bar = buffer.changes;
        self.ranks.insert(rank, buffer);
        if is_progress_bar {
            self.shown = Some(rank);
        }
        self.show(out);
        is_over_limit
    }

    /// Writes the unfinished line of `rank` with a line break, or those of all ranks if it is
    /// `None`.
    pub fn end(&mut self, rank: Option<u32>, out: &mut Vec<u8>) {
        let ranks: Vec<u32> = match rank {
            Some(rank) => vec![rank],
            None => self.ranks.keys().copied().collect(),
        };
        for rank in ranks {
            let Some(buffer) = self.ranks.remove(&rank) else { continue };
            self.held -= buffer.line.len();
            if !buffer.line.is_empty() {
                self.hide(out);
                self.write(&buffer.head, &buffer.line, out);
            }
        }
        self.show(out);
    }

    /// Erases the progress bar from the terminal, so that the caller can write other text there.
    pub fn hide(&self, out: &mut Vec<u8>) {
        if self.shown.is_some() {
            out.extend_from_slice(CLEAR);
        }
    }

    /// Redraws the progress bar, if there is one.
    pub fn show(&mut self, out: &mut Vec<u8>) {
        let Some(rank) = self.shown else { return };
        let Some(buffer) = self.ranks.get(&rank).filter(|buffer| buffer.changes) else {
            self.shown = None;
            return;
        };
        let text = [&buffer.head, last_state(&buffer.line)].concat();
        let text = String::from_utf8_lossy(&text);
        // A longer line would wrap, and only its last row would be cleared later.
        let line: String = text.chars().take(self.style.columns.saturating_sub(1)).collect();
        out.extend_from_slice(CLEAR);
        out.extend_from_slice(line.as_bytes());
    }

    fn on_terminal(&self) -> bool {
        self.style.columns > 0
    }

    /// The time and the rank tag that begin a line, as far as the style enables them.
    fn head(&self, rank: u32, wall_ms: u64) -> Vec<u8> {
        let mut prefix = String::new();
        if self.style.times {
            let time = if wall_ms > 0 { text::moment(wall_ms) } else { text::NONE.into() };
            prefix = format!("{time:20} ");
        }
        if self.style.tags {
            prefix.push_str(&format!("[r{rank}] "));
        }
        prefix.into_bytes()
    }

    fn write(&self, prefix: &[u8], line: &[u8], out: &mut Vec<u8>) {
        let line = if self.on_terminal() { last_state(line) } else { line };
        out.extend_from_slice(prefix);
        out.extend_from_slice(line);
        out.push(b'\n');
    }
}

/// The text that a terminal would finally show for a line: the part after the last `\r`, ignoring
/// trailing ones.
fn last_state(line: &[u8]) -> &[u8] {
    let end = line.iter().rposition(|byte| *byte != b'\r').map_or(0, |index| index + 1);
    let line = &line[..end];
    line.rsplit(|byte| *byte == b'\r').next().unwrap_or(line)
}

/// Drops the text that was overwritten after a `\r`, since a progress bar may run for days without
/// a line break.
fn forget_states(line: &mut Vec<u8>) {
    let last_text_index = line.iter().rposition(|byte| *byte != b'\r').unwrap_or(0);
    if let Some(return_index) = line[..last_text_index].iter().rposition(|byte| *byte == b'\r') {
        line.drain(..=return_index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAGGED: Style = Style { tags: true, times: false, columns: 0 };
    const TERMINAL: Style = Style { columns: 80, ..TAGGED };

    /// The bytes that `Lines` writes for these chunks, each of which is a rank and its text.
    fn written(style: Style, chunks: &[(u32, &str)]) -> String {
        let mut lines = Lines::new(style);
        let mut out = Vec::new();
        for (rank, text) in chunks {
            lines.take(*rank, 0, text.as_bytes(), &mut out);
        }
        lines.end(None, &mut out);
        String::from_utf8(out).unwrap()
    }

    /// The text that a terminal shows after it has received `text`.
    fn screen(text: &str) -> String {
        let mut lines = vec![String::new()];
        for part in text.replace("\x1b[K", "").split_inclusive(['\n', '\r']) {
            let last_line = lines.last_mut().unwrap();
            match part.strip_suffix('\n') {
                Some(part) => {
                    last_line.push_str(part);
                    lines.push(String::new());
                }
                None => match part.strip_suffix('\r') {
                    Some(_) => last_line.clear(),
                    None => last_line.push_str(part),
                },
            }
        }
        lines.join("\n")
    }

    #[test]
    fn lines_of_ranks_do_not_mix() {
        let chunks = [(0, "a"), (1, "x\ny"), (0, "b\n"), (1, "z\n"), (0, "end")];
        assert_eq!(written(TAGGED, &chunks), "[r1] x\n[r0] ab\n[r1] yz\n[r0] end\n");
    }

    #[test]
    fn in_a_pipe_a_line_has_all_its_bytes() {
        let chunks = [(0, "a,b\r\n10%\r"), (1, "\x1b[31mred\n"), (0, "20%\n\0\x07")];
        let expected = "[r0] a,b\r\n[r1] \x1b[31mred\n[r0] 10%\r20%\n[r0] \0\x07\n";
        assert_eq!(written(TAGGED, &chunks), expected);
        // Even a very long line is not split.
        let long_line = "x".repeat(1 << 20);
        let merged = written(TAGGED, &[(0, &long_line), (1, "y\n"), (0, "z\n")]);
        assert_eq!(merged.len(), long_line.len() + "[r1] y\n[r0] z\n".len());
    }

    #[test]
    fn on_a_terminal_a_progress_bar_leaves_its_last_state() {
        // Progress bars write the `\r` either after or before each update.
        for chunks in
            [[(0, "10%\r20%\r"), (0, "100%\r\nnext\n")], [(0, "\r10%"), (0, "\r100%\nnext\n")]]
        {
            let text = written(TERMINAL, &chunks);
            assert_eq!(screen(&text), "[r0] 100%\n[r0] next\n", "{text:?}");
        }
    }

    #[test]
    fn a_bar_that_goes_on_for_days_takes_no_room() {
        let mut lines = Lines::new(TERMINAL);
        let mut out = Vec::new();
        for step in 0..100_000 {
            out.clear();
            lines.take(0, 0, format!("\rstep {step}").as_bytes(), &mut out);
        }
        assert!(lines.held < 100 && lines.held == lines.ranks[&0].line.len());
        out.clear();
        lines.end(None, &mut out);
        assert_eq!(screen(std::str::from_utf8(&out).unwrap()), "[r0] step 99999\n");
    }

    #[test]
    fn on_a_terminal_the_newest_bar_stands_below_the_lines() {
        let mut lines = Lines::new(TERMINAL);
        let mut out = Vec::new();
        for (rank, text, expected_screen) in [
            (0, "start\n", "[r0] start\n"),
            (0, "\r10%", "[r0] start\n[r0] 10%"),
            (1, "hello\n", "[r0] start\n[r1] hello\n[r0] 10%"),
            (1, "half", "[r0] start\n[r1] hello\n[r0] 10%"),
            (1, "\r50%", "[r0] start\n[r1] hello\n[r1] 50%"),
            (0, "\r100%\n", "[r0] start\n[r1] hello\n[r0] 100%\n[r1] 50%"),
            (1, "\rok\n", "[r0] start\n[r1] hello\n[r0] 100%\n[r1] ok\n"),
        ] {
            lines.take(rank, 0, text.as_bytes(), &mut out);
            assert_eq!(screen(std::str::from_utf8(&out).unwrap()), expected_screen, "{text:?}");
        }
        // A long progress bar is truncated, so that it does not wrap.
        out.clear();
        lines.take(0, 0, format!("\r{}", "x".repeat(500)).as_bytes(), &mut out);
        assert_eq!(screen(std::str::from_utf8(&out).unwrap()).len(), TERMINAL.columns - 1);
    }

    #[test]
    fn what_would_move_the_cursor_of_a_terminal_is_left_out() {
        let chunks = [(0, "\x1b[2Jcl"), (0, "ean\x1b[0m\n")];
        assert_eq!(written(TERMINAL, &chunks), "[r0] clean\n");
    }

    #[test]
    fn a_line_tells_when_it_began() {
        let mut lines = Lines::new(Style { times: true, ..TAGGED });
        let mut out = Vec::new();
        lines.take(3, 1_000, b"ab", &mut out);
        lines.take(3, 9_000, b"c\nd\n", &mut out);
        lines.take(3, 0, b"e\n", &mut out);
        let expected = "1970-01-01T00:00:01Z [r3] abc\n1970-01-01T00:00:09Z [r3] d\n\
                        -                    [r3] e\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn lines_without_end_are_held_up_to_a_bound() {
        let mut lines = Lines::new(TAGGED);
        let mut out = Vec::new();
        let half_of_limit = vec![b'x'; HELD_BYTES_MAX / 2];
        assert!(
            !lines.take(0, 0, &half_of_limit, &mut out)
                && !lines.take(1, 0, &half_of_limit, &mut out)
        );
        assert!(out.is_empty());
        assert!(lines.take(1, 0, b"y", &mut out), "exceeding the limit is reported");
        assert_eq!(out.len(), half_of_limit.len() + "[r1] y\n".len());
        assert_eq!(lines.held, half_of_limit.len());
        lines.end(Some(0), &mut out);
        assert_eq!(lines.held, 0);
    }
}
