//! Merges the logs of several ranks line by line, so that no line mixes the bytes of two ranks.
//!
//! In a pipe or a file, a line has all the bytes that the rank wrote. On a terminal, escape
//! sequences are removed, and a progress bar, which rewrites its line with `\r`, is updated in
//! place. Only the most recently updated bar is shown, below all complete lines.

use super::escapes::EscapeFilter;
use crate::text;
use std::collections::BTreeMap;

/// The limit on the total size of all ranks' unfinished lines. A line that would exceed it is
/// written in parts.
const BUFFERED_BYTES_MAX: usize = 64 << 20;
/// Moves a terminal's cursor to the first column, and clears the line.
const CLEAR_LINE: &[u8] = b"\r\x1b[K";

/// How lines are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LineStyle {
    /// Whether each line begins with its rank, as `[r3] `.
    pub tags: bool,
    /// Whether each line begins with the time at which it was written.
    pub times: bool,
    /// The width of the terminal; 0 if the destination is not a terminal.
    pub columns: usize,
}

/// Merges one stream of all ranks, either stdout or stderr. It buffers each rank's unfinished line.
#[derive(Debug)]
pub struct LineMerger {
    style: LineStyle,
    ranks: BTreeMap<u32, RankBuffer>,
    /// The total size of the ranks' unfinished lines.
    buffered_bytes: usize,
    /// The rank whose progress bar is on the last line of the terminal.
    progress_bar_rank: Option<u32>,
}

/// The bytes of one rank that have not been written as a line yet.
#[derive(Debug, Default)]
struct RankBuffer {
    escape_filter: EscapeFilter,
    /// The bytes since the last line break.
    unfinished_line: Vec<u8>,
    /// The time and rank tag of the unfinished line.
    prefix: Vec<u8>,
    /// Whether the unfinished line was rewritten with `\r`. Set only on a terminal.
    is_progress_bar: bool,
}

impl LineMerger {
    /// Creates a merger with empty buffers.
    pub fn new(style: LineStyle) -> LineMerger {
        LineMerger { style, ranks: BTreeMap::new(), buffered_bytes: 0, progress_bar_rank: None }
    }

    /// Consumes bytes that a rank wrote at `wall_ms`, and appends the lines that they complete to
    /// `out`. A `wall_ms` of 0 means that the time is unknown. Returns `true` if the buffer limit
    /// was exceeded, in which case the rank's unfinished line was written too.
    pub fn push(&mut self, rank: u32, wall_ms: u64, bytes: &[u8], out: &mut Vec<u8>) -> bool {
        let mut buffer = self.ranks.remove(&rank).unwrap_or_default();
        self.buffered_bytes -= buffer.unfinished_line.len();
        let filtered_bytes =
            if self.is_terminal() { buffer.escape_filter.filter(bytes) } else { Vec::new() };
        let bytes = if self.is_terminal() { &filtered_bytes } else { bytes };
        // All lines that begin in these bytes share this prefix.
        let prefix = self.line_prefix(rank, wall_ms);
        let mut rest = bytes;
        if bytes.contains(&b'\n') {
            self.hide_progress_bar(out);
        }
        while let Some(line_end) = rest.iter().position(|byte| *byte == b'\n') {
            let (line, from_line_break) = rest.split_at(line_end);
            if buffer.unfinished_line.is_empty() {
                self.write_line(&prefix, line, out)
            } else {
                buffer.unfinished_line.extend_from_slice(line);
                self.write_line(&buffer.prefix, &buffer.unfinished_line, out);
                buffer.unfinished_line.clear();
            }
            buffer.is_progress_bar = false;
            rest = &from_line_break[1..];
        }
        if !rest.is_empty() {
            if buffer.unfinished_line.is_empty() {
                buffer.prefix = prefix;
            }
            buffer.unfinished_line.extend_from_slice(rest);
            if self.is_terminal() {
                buffer.is_progress_bar |= rest.contains(&b'\r');
                drop_overwritten_text(&mut buffer.unfinished_line);
            }
        }
        let is_over_limit = self.buffered_bytes + buffer.unfinished_line.len() > BUFFERED_BYTES_MAX;
        if is_over_limit {
            self.hide_progress_bar(out);
            self.write_line(&buffer.prefix, &buffer.unfinished_line, out);
            buffer.unfinished_line.clear();
        }
        self.buffered_bytes += buffer.unfinished_line.len();
        let is_progress_bar = buffer.is_progress_bar;
        self.ranks.insert(rank, buffer);
        if is_progress_bar {
            self.progress_bar_rank = Some(rank);
        }
        self.show_progress_bar(out);
        is_over_limit
    }

    /// Flushes the unfinished line of `rank`, with a line break. With `None`, flushes those of all
    /// ranks.
    pub fn flush_unfinished_lines(&mut self, rank: Option<u32>, out: &mut Vec<u8>) {
        let ranks: Vec<u32> = match rank {
            Some(rank) => vec![rank],
            None => self.ranks.keys().copied().collect(),
        };
        for rank in ranks {
            let Some(buffer) = self.ranks.remove(&rank) else { continue };
            self.buffered_bytes -= buffer.unfinished_line.len();
            if !buffer.unfinished_line.is_empty() {
                self.hide_progress_bar(out);
                self.write_line(&buffer.prefix, &buffer.unfinished_line, out);
            }
        }
        self.show_progress_bar(out);
    }

    /// Erases the progress bar from the terminal, so that the caller can write other text there.
    pub fn hide_progress_bar(&self, out: &mut Vec<u8>) {
        if self.progress_bar_rank.is_some() {
            out.extend_from_slice(CLEAR_LINE);
        }
    }

    /// Redraws the progress bar, if there is one.
    pub fn show_progress_bar(&mut self, out: &mut Vec<u8>) {
        let Some(rank) = self.progress_bar_rank else { return };
        let Some(buffer) = self.ranks.get(&rank).filter(|buffer| buffer.is_progress_bar) else {
            self.progress_bar_rank = None;
            return;
        };
        let text = [&buffer.prefix, visible_text(&buffer.unfinished_line)].concat();
        let text = String::from_utf8_lossy(&text);
        // A longer line would wrap, and only its last row would be cleared later.
        let line: String = text.chars().take(self.style.columns.saturating_sub(1)).collect();
        out.extend_from_slice(CLEAR_LINE);
        out.extend_from_slice(line.as_bytes());
    }

    fn is_terminal(&self) -> bool {
        self.style.columns > 0
    }

    /// The prefix of a line: its time and its rank tag, each only if the style enables it.
    fn line_prefix(&self, rank: u32, wall_ms: u64) -> Vec<u8> {
        let mut prefix = String::new();
        if self.style.times {
            let time = if wall_ms > 0 { text::timestamp(wall_ms) } else { text::NONE.into() };
            prefix = format!("{time:20} ");
        }
        if self.style.tags {
            prefix.push_str(&format!("[r{rank}] "));
        }
        prefix.into_bytes()
    }

    fn write_line(&self, prefix: &[u8], line: &[u8], out: &mut Vec<u8>) {
        let line = if self.is_terminal() { visible_text(line) } else { line };
        out.extend_from_slice(prefix);
        out.extend_from_slice(line);
        out.push(b'\n');
    }
}

/// The text that a terminal would finally show for a line: the part after the last `\r`, ignoring
/// trailing ones.
fn visible_text(line: &[u8]) -> &[u8] {
    let end = line.iter().rposition(|byte| *byte != b'\r').map_or(0, |index| index + 1);
    let line = &line[..end];
    line.rsplit(|byte| *byte == b'\r').next().unwrap_or(line)
}

/// Drops the text that was overwritten after a `\r`, since a progress bar may run for days without
/// a line break.
fn drop_overwritten_text(line: &mut Vec<u8>) {
    let last_text_index = line.iter().rposition(|byte| *byte != b'\r').unwrap_or(0);
    if let Some(return_index) = line[..last_text_index].iter().rposition(|byte| *byte == b'\r') {
        line.drain(..=return_index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UNKNOWN_TIME: u64 = 0;
    const TAGGED_PIPE_STYLE: LineStyle = LineStyle { tags: true, times: false, columns: 0 };
    const TERMINAL_STYLE: LineStyle = LineStyle { columns: 80, ..TAGGED_PIPE_STYLE };

    /// The bytes that `LineMerger` writes for these chunks, each of which is a rank and its text.
    fn merge_chunks(style: LineStyle, chunks: &[(u32, &str)]) -> String {
        let mut merger = LineMerger::new(style);
        let mut out = Vec::new();
        for (rank, text) in chunks {
            merger.push(*rank, UNKNOWN_TIME, text.as_bytes(), &mut out);
        }
        merger.flush_unfinished_lines(None, &mut out);
        String::from_utf8(out).unwrap()
    }

    /// The text that a terminal shows after it has received `text`.
    fn render_screen(text: &str) -> String {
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
        assert_eq!(
            merge_chunks(TAGGED_PIPE_STYLE, &chunks),
            "[r1] x\n[r0] ab\n[r1] yz\n[r0] end\n"
        );
    }

    #[test]
    fn line_in_a_pipe_keeps_all_its_bytes() {
        let chunks = [(0, "a,b\r\n10%\r"), (1, "\x1b[31mred\n"), (0, "20%\n\0\x07")];
        let expected = "[r0] a,b\r\n[r1] \x1b[31mred\n[r0] 10%\r20%\n[r0] \0\x07\n";
        assert_eq!(merge_chunks(TAGGED_PIPE_STYLE, &chunks), expected);
        // Even a very long line is not split.
        let long_line = "x".repeat(1 << 20);
        let merged = merge_chunks(TAGGED_PIPE_STYLE, &[(0, &long_line), (1, "y\n"), (0, "z\n")]);
        assert_eq!(merged.len(), long_line.len() + "[r1] y\n[r0] z\n".len());
    }

    #[test]
    fn terminal_shows_only_the_final_text_of_a_progress_bar() {
        // Progress bars write the `\r` either after or before each update.
        for chunks in
            [[(0, "10%\r20%\r"), (0, "100%\r\nnext\n")], [(0, "\r10%"), (0, "\r100%\nnext\n")]]
        {
            let text = merge_chunks(TERMINAL_STYLE, &chunks);
            assert_eq!(render_screen(&text), "[r0] 100%\n[r0] next\n", "{text:?}");
        }
    }

    #[test]
    fn progress_bar_updates_do_not_grow_the_buffer() {
        let mut merger = LineMerger::new(TERMINAL_STYLE);
        let mut out = Vec::new();
        for step in 0..100_000 {
            out.clear();
            merger.push(0, UNKNOWN_TIME, format!("\rstep {step}").as_bytes(), &mut out);
        }
        assert!(
            merger.buffered_bytes < 100
                && merger.buffered_bytes == merger.ranks[&0].unfinished_line.len()
        );
        out.clear();
        merger.flush_unfinished_lines(None, &mut out);
        assert_eq!(render_screen(std::str::from_utf8(&out).unwrap()), "[r0] step 99999\n");
    }

    #[test]
    fn terminal_shows_the_newest_progress_bar_below_complete_lines() {
        let mut merger = LineMerger::new(TERMINAL_STYLE);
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
            merger.push(rank, UNKNOWN_TIME, text.as_bytes(), &mut out);
            assert_eq!(
                render_screen(std::str::from_utf8(&out).unwrap()),
                expected_screen,
                "{text:?}"
            );
        }
        // A long progress bar is truncated, so that it does not wrap.
        out.clear();
        merger.push(0, UNKNOWN_TIME, format!("\r{}", "x".repeat(500)).as_bytes(), &mut out);
        assert_eq!(
            render_screen(std::str::from_utf8(&out).unwrap()).len(),
            TERMINAL_STYLE.columns - 1
        );
    }

    #[test]
    fn escape_sequences_are_removed_on_a_terminal() {
        let chunks = [(0, "\x1b[2Jcl"), (0, "ean\x1b[0m\n")];
        assert_eq!(merge_chunks(TERMINAL_STYLE, &chunks), "[r0] clean\n");
    }

    #[test]
    fn line_is_prefixed_with_the_time_of_its_first_byte() {
        let mut merger = LineMerger::new(LineStyle { times: true, ..TAGGED_PIPE_STYLE });
        let mut out = Vec::new();
        merger.push(3, 1_000, b"ab", &mut out);
        merger.push(3, 9_000, b"c\nd\n", &mut out);
        merger.push(3, UNKNOWN_TIME, b"e\n", &mut out);
        let expected = "1970-01-01T00:00:01Z [r3] abc\n1970-01-01T00:00:09Z [r3] d\n\
                        -                    [r3] e\n";
        assert_eq!(String::from_utf8(out).unwrap(), expected);
    }

    #[test]
    fn unfinished_lines_are_buffered_up_to_the_limit() {
        let mut merger = LineMerger::new(TAGGED_PIPE_STYLE);
        let mut out = Vec::new();
        let half_of_limit = vec![b'x'; BUFFERED_BYTES_MAX / 2];
        assert!(
            !merger.push(0, UNKNOWN_TIME, &half_of_limit, &mut out)
                && !merger.push(1, UNKNOWN_TIME, &half_of_limit, &mut out)
        );
        assert!(out.is_empty());
        assert!(merger.push(1, UNKNOWN_TIME, b"y", &mut out), "exceeding the limit is reported");
        assert_eq!(out.len(), half_of_limit.len() + "[r1] y\n".len());
        assert_eq!(merger.buffered_bytes, half_of_limit.len());
        merger.flush_unfinished_lines(Some(0), &mut out);
        assert_eq!(merger.buffered_bytes, 0);
    }
}
