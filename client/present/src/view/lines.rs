//! Output of several ranks as lines: tagged with the rank, never mixed within a line.
//!
//! In a pipe or a file a line has all the bytes that the rank wrote. On a terminal, what would move
//! its cursor is left out, and a progress bar, which rewrites its line with `\r`, is one line that
//! changes: the newest one of all ranks stands below everything else.

use super::escapes::Escapes;
use crate::text;
use std::collections::BTreeMap;

/// Bytes of lines that have not ended, of all ranks; beyond it one is written in parts.
const HELD_BYTES_MAX: usize = 64 << 20;
/// Takes a terminal to the beginning of its line, which it clears.
const CLEAR: &[u8] = b"\r\x1b[K";

/// How lines are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Style {
    /// Whether each line begins with its rank, as `[r3] `.
    pub tags: bool,
    /// Whether each line begins with the time at which it was written.
    pub times: bool,
    /// The columns of the terminal; 0: it is none.
    pub columns: usize,
}

/// The lines of all ranks of one of the two streams.
#[derive(Debug)]
pub struct Lines {
    style: Style,
    ranks: BTreeMap<u32, Rank>,
    /// Bytes of lines that have not ended.
    held: usize,
    /// Whose unfinished line is the last on the terminal.
    shown: Option<u32>,
}

/// What has come of one rank.
#[derive(Debug, Default)]
struct Rank {
    escapes: Escapes,
    /// A line that has not ended.
    line: Vec<u8>,
    /// What stands before it.
    head: Vec<u8>,
    /// Whether it was rewritten.
    changes: bool,
}

impl Lines {
    /// An empty buffer.
    pub fn new(style: Style) -> Lines {
        Lines { style, ranks: BTreeMap::new(), held: 0, shown: None }
    }

    /// Takes bytes of a rank, which were written at a time, and writes the lines that are complete.
    /// Returns whether one of them was too long to be held, and written in parts.
    pub fn take(&mut self, rank: u32, wall_ms: u64, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        let mut state = self.ranks.remove(&rank).unwrap_or_default();
        self.held -= state.line.len();
        let filtered = if self.on_terminal() { state.escapes.filter(bytes) } else { Vec::new() };
        let bytes = if self.on_terminal() { &filtered } else { bytes };
        // Of all lines that begin here.
        let head = self.head(rank, wall_ms);
        let mut rest = bytes;
        if bytes.contains(&b'\n') {
            self.hide(out);
        }
        while let Some(at) = rest.iter().position(|byte| *byte == b'\n') {
            let (line, more) = rest.split_at(at);
            if state.line.is_empty() {
                self.write(&head, line, out)
            } else {
                state.line.extend_from_slice(line);
                self.write(&state.head, &state.line, out);
                state.line.clear();
            }
            state.changes = false;
            rest = &more[1..];
        }
        if !rest.is_empty() {
            if state.line.is_empty() {
                state.head = head;
            }
            state.line.extend_from_slice(rest);
            if self.on_terminal() {
                state.changes |= rest.contains(&b'\r');
                forget_states(&mut state.line);
            }
        }
        let is_long = self.held + state.line.len() > HELD_BYTES_MAX;
        if is_long {
            self.hide(out);
            self.write(&state.head, &state.line, out);
            state.line.clear();
        }
        self.held += state.line.len();
        let changes = state.changes;
        self.ranks.insert(rank, state);
        if changes {
            self.shown = Some(rank);
        }
        self.show(out);
        is_long
    }

    /// Writes what has not ended with a line break: of one rank, or of all.
    pub fn end(&mut self, rank: Option<u32>, out: &mut Vec<u8>) {
        let ranks: Vec<u32> = match rank {
            Some(rank) => vec![rank],
            None => self.ranks.keys().copied().collect(),
        };
        for rank in ranks {
            let Some(state) = self.ranks.remove(&rank) else { continue };
            self.held -= state.line.len();
            if !state.line.is_empty() {
                self.hide(out);
                self.write(&state.head, &state.line, out);
            }
        }
        self.show(out);
    }

    /// Takes the unfinished line off the terminal, for whoever writes something else there.
    pub fn hide(&self, out: &mut Vec<u8>) {
        if self.shown.is_some() {
            out.extend_from_slice(CLEAR);
        }
    }

    /// Writes the unfinished line once more, if there is one.
    pub fn show(&mut self, out: &mut Vec<u8>) {
        let Some(rank) = self.shown else { return };
        let Some(state) = self.ranks.get(&rank).filter(|state| state.changes) else {
            self.shown = None;
            return;
        };
        let text = [&state.head, last_state(&state.line)].concat();
        let text = String::from_utf8_lossy(&text);
        // A longer one would wrap, and be cleared in part.
        let line: String = text.chars().take(self.style.columns.saturating_sub(1)).collect();
        out.extend_from_slice(CLEAR);
        out.extend_from_slice(line.as_bytes());
    }

    fn on_terminal(&self) -> bool {
        self.style.columns > 0
    }

    fn head(&self, rank: u32, wall_ms: u64) -> Vec<u8> {
        let mut head = String::new();
        if self.style.times {
            let at = if wall_ms > 0 { text::moment(wall_ms) } else { text::NONE.into() };
            head = format!("{at:20} ");
        }
        if self.style.tags {
            head.push_str(&format!("[r{rank}] "));
        }
        head.into_bytes()
    }

    fn write(&self, head: &[u8], line: &[u8], out: &mut Vec<u8>) {
        let line = if self.on_terminal() { last_state(line) } else { line };
        out.extend_from_slice(head);
        out.extend_from_slice(line);
        out.push(b'\n');
    }
}

/// What stands behind the last return is what a terminal would show in the end.
fn last_state(line: &[u8]) -> &[u8] {
    let end = line.iter().rposition(|byte| *byte != b'\r').map_or(0, |at| at + 1);
    let line = &line[..end];
    line.rsplit(|byte| *byte == b'\r').next().unwrap_or(line)
}

/// Drops what was written over: a bar may go on for days without a line break.
fn forget_states(line: &mut Vec<u8>) {
    let end = line.iter().rposition(|byte| *byte != b'\r').unwrap_or(0);
    if let Some(at) = line[..end].iter().rposition(|byte| *byte == b'\r') {
        line.drain(..=at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAGGED: Style = Style { tags: true, times: false, columns: 0 };
    const TERMINAL: Style = Style { columns: 80, ..TAGGED };

    fn written(style: Style, parts: &[(u32, &str)]) -> String {
        let mut lines = Lines::new(style);
        let mut out = Vec::new();
        for (rank, text) in parts {
            lines.take(*rank, 0, text.as_bytes(), &mut out);
        }
        lines.end(None, &mut out);
        String::from_utf8(out).unwrap()
    }

    /// What stands on a terminal after all of this.
    fn screen(text: &str) -> String {
        let mut lines = vec![String::new()];
        for part in text.replace("\x1b[K", "").split_inclusive(['\n', '\r']) {
            let last = lines.last_mut().unwrap();
            match part.strip_suffix('\n') {
                Some(part) => {
                    last.push_str(part);
                    lines.push(String::new());
                }
                None => match part.strip_suffix('\r') {
                    Some(_) => last.clear(),
                    None => last.push_str(part),
                },
            }
        }
        lines.join("\n")
    }

    #[test]
    fn lines_of_ranks_do_not_mix() {
        let parts = [(0, "a"), (1, "x\ny"), (0, "b\n"), (1, "z\n"), (0, "end")];
        assert_eq!(written(TAGGED, &parts), "[r1] x\n[r0] ab\n[r1] yz\n[r0] end\n");
    }

    #[test]
    fn in_a_pipe_a_line_has_all_its_bytes() {
        let parts = [(0, "a,b\r\n10%\r"), (1, "\x1b[31mred\n"), (0, "20%\n\0\x07")];
        let out = "[r0] a,b\r\n[r1] \x1b[31mred\n[r0] 10%\r20%\n[r0] \0\x07\n";
        assert_eq!(written(TAGGED, &parts), out);
        // However long it is.
        let long = "x".repeat(1 << 20);
        assert_eq!(written(TAGGED, &[(0, &long), (1, "y\n"), (0, "z\n")]).len(), (1 << 20) + 14);
    }

    #[test]
    fn on_a_terminal_a_progress_bar_leaves_its_last_state() {
        // Bars as they are usual: the return comes first or last.
        for parts in
            [[(0, "10%\r20%\r"), (0, "100%\r\nnext\n")], [(0, "\r10%"), (0, "\r100%\nnext\n")]]
        {
            let text = written(TERMINAL, &parts);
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
        for (rank, text, seen) in [
            (0, "start\n", "[r0] start\n"),
            (0, "\r10%", "[r0] start\n[r0] 10%"),
            (1, "hello\n", "[r0] start\n[r1] hello\n[r0] 10%"),
            (1, "half", "[r0] start\n[r1] hello\n[r0] 10%"),
            (1, "\r50%", "[r0] start\n[r1] hello\n[r1] 50%"),
            (0, "\r100%\n", "[r0] start\n[r1] hello\n[r0] 100%\n[r1] 50%"),
            (1, "\rok\n", "[r0] start\n[r1] hello\n[r0] 100%\n[r1] ok\n"),
        ] {
            lines.take(rank, 0, text.as_bytes(), &mut out);
            assert_eq!(screen(std::str::from_utf8(&out).unwrap()), seen, "{text:?}");
        }
        // It never wraps.
        out.clear();
        lines.take(0, 0, format!("\r{}", "x".repeat(500)).as_bytes(), &mut out);
        assert_eq!(screen(std::str::from_utf8(&out).unwrap()).len(), 79);
    }

    #[test]
    fn what_would_move_the_cursor_of_a_terminal_is_left_out() {
        let parts = [(0, "\x1b[2Jcl"), (0, "ean\x1b[0m\n")];
        assert_eq!(written(TERMINAL, &parts), "[r0] clean\n");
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
        let half = vec![b'x'; HELD_BYTES_MAX / 2];
        assert!(!lines.take(0, 0, &half, &mut out) && !lines.take(1, 0, &half, &mut out));
        assert!(out.is_empty());
        assert!(lines.take(1, 0, b"y", &mut out), "it is told");
        assert_eq!(out.len(), half.len() + 7);
        assert_eq!(lines.held, half.len());
        lines.end(Some(0), &mut out);
        assert_eq!(lines.held, 0);
    }
}
