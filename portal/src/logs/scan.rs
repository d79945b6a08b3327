//! Finds the lines of a log that contain a text, ignoring escape sequences and case.
//!
//! A *segment* is a line, or one state of a progress bar. The search examines each segment
//! separately. That is many times faster than emulating a terminal, and also finds text that was
//! overwritten.

use super::{Position, SEGMENT_BYTES_MAX, Source, gap_message, is_line_break, segment_len};
use crate::error::{Result, WebError};
use aho_corasick::AhoCorasick;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use yard_client::LogItem;
use yard_present::text;
use yard_present::view::escapes::EscapeFilter;
use yard_present::view::terminal::{self, StyledLine, is_continuation_byte};

pub(crate) const SEARCH_TEXT_BYTES_MAX: usize = 256;
/// An overlong line is searched in parts. They overlap by this much, so that a match at the
/// boundary of two parts is found.
const OVERLAP_BYTES: usize = 1 << 10;
const SPELLINGS_MAX: usize = 64;
const ESCAPE: u8 = 0x1b;

/// A segment that contains the text.
pub(crate) struct Match {
    pub(crate) position: Position,
    /// The number of earlier states of the same progress bar that also matched.
    pub(crate) overwritten_count: u64,
    bytes: Vec<u8>,
}

/// The state and the result of a search in one log.
pub(crate) struct Scan {
    pub(crate) matches: Vec<Match>,
    /// A message for each part of the log that is missing.
    pub(crate) gaps: Vec<String>,
    /// Whether the log has more than `matches_max` matches.
    pub(crate) has_more_matches: bool,
    matcher: AhoCorasick,
    matches_max: usize,
    buffers: BTreeMap<Source, Buffer>,
}

/// The bytes of a stream that were received, but not searched yet.
#[derive(Default)]
struct Buffer {
    offset: u64,
    bytes: Vec<u8>,
    /// The byte of the stream that precedes `bytes`; 0 if it is not known.
    previous_byte: u8,
}

pub(crate) fn matcher(search_text: &str) -> Result<AhoCorasick> {
    let build =
        || AhoCorasick::builder().ascii_case_insensitive(true).build(spellings(search_text)).ok();
    let matcher = (search_text.len() <= SEARCH_TEXT_BYTES_MAX).then(build).flatten();
    matcher.ok_or_else(|| WebError::invalid("the search text is too long", "use at most 256 bytes"))
}

/// The spellings of a text that differ in the case of letters outside ASCII, which the matcher does
/// not ignore. Those are all of them for a few such letters. Otherwise they are the text itself,
/// and the text in lower case, in upper case, and with capitalized words.
fn spellings(text: &str) -> BTreeSet<String> {
    let mut all = BTreeSet::from([String::new()]);
    for letter in text.chars() {
        let mut cases = BTreeSet::from([letter.to_string()]);
        if !letter.is_ascii() {
            cases.extend([letter.to_lowercase().to_string(), letter.to_uppercase().to_string()]);
        }
        all = all
            .iter()
            .flat_map(|start| cases.iter().map(move |it| format!("{start}{it}")))
            .collect();
        if all.len() > SPELLINGS_MAX {
            let lower = text.to_lowercase();
            let capitalize = |word: &str| {
                let (first, rest) = word.split_at(word.chars().next().map_or(0, char::len_utf8));
                first.to_uppercase() + rest
            };
            let words = lower.split_inclusive(' ').map(capitalize).collect();
            return [text.into(), text.to_uppercase(), capitalize(&lower), words, lower].into();
        }
    }
    all
}

impl Match {
    /// The matching line, as a terminal shows it. If the segment's own escape sequences erase the
    /// match, the result is the segment's text without those sequences.
    pub(crate) fn line(&self, matcher: &AhoCorasick) -> StyledLine {
        let lines = terminal::lines_of(&self.bytes, self.position.offset);
        lines.into_iter().find(|line| matcher.is_match(&line.text)).unwrap_or_else(|| {
            let plain_text = String::from_utf8_lossy(&strip_escapes(&self.bytes)).into_owned();
            StyledLine { text: text::sanitize(plain_text.trim_end()), ..Default::default() }
        })
    }

    /// Whether the segment ends by moving the cursor back, so that the next segment can overwrite
    /// it.
    fn is_transient(&self) -> bool {
        self.bytes.ends_with(b"\r") || self.bytes.trim_ascii_end().ends_with(b"\x1b[A")
    }
}

impl Scan {
    /// A search that starts each stream at its position in `starts`, or at offset 0 if it has none.
    pub(super) fn new(matcher: AhoCorasick, starts: &[Position], matches_max: usize) -> Scan {
        let buffer = |start: &Position| Buffer { offset: start.offset, ..Buffer::default() };
        Scan {
            matches: Vec::new(),
            gaps: Vec::new(),
            has_more_matches: false,
            matcher,
            matches_max,
            buffers: starts.iter().map(|start| (start.source, buffer(start))).collect(),
        }
    }

    /// The positions from which another search can continue.
    pub(crate) fn ends(&self) -> Vec<Position> {
        self.buffers.iter().map(|(source, buffer)| source.at(buffer.offset)).collect()
    }

    /// Searches the next item. Returns `Break` once there are more than `matches_max` matches.
    pub(super) fn add(&mut self, item: LogItem) -> ControlFlow<()> {
        match item {
            LogItem::Head(_) => {}
            LogItem::Chunk(chunk) => {
                let source = Source { rank: chunk.rank, stream: chunk.stream() };
                let buffer = self.buffers.entry(source).or_default();
                if buffer.bytes.is_empty() {
                    buffer.offset = chunk.offset;
                }
                buffer.bytes.extend_from_slice(&chunk.data);
                let is_at_end = false;
                self.search(source, is_at_end);
            }
            LogItem::Gap(gap) => {
                let source = Source { rank: gap.rank, stream: gap.stream() };
                let is_at_end = true;
                self.search(source, is_at_end);
                self.gaps.push(format!("{}: {}", source.stream_name(), gap_message(&gap)));
            }
            LogItem::End(end) => {
                let is_at_end = true;
                self.search(Source { rank: end.rank, stream: end.stream() }, is_at_end);
            }
        }
        if self.has_more_matches { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    /// Searches the complete segments in a stream's buffer, or all of it if `is_at_end`.
    fn search(&mut self, source: Source, is_at_end: bool) {
        let Some(mut buffer) = self.buffers.remove(&source) else { return };
        let bytes = match buffer.bytes.as_slice() {
            // Hold back a final carriage return: a newline may follow, which would make it the end
            // of an ordinary line.
            [bytes @ .., b'\r'] if !is_at_end => bytes,
            bytes => bytes,
        };
        // The loop skips to the next match with `skippable_len`, which searches the raw bytes. That
        // would miss a match with an escape sequence inside it, so such bytes must not be skipped.
        let has_escape_and_match =
            bytes.contains(&ESCAPE) && self.matcher.is_match(&strip_escapes(bytes));
        let mut start = 0;
        while start < bytes.len() {
            if !has_escape_and_match {
                start += skippable_len(&self.matcher, &bytes[start..]);
            }
            let rest = &bytes[start..];
            let complete_len = segment_len(rest)
                .or_else(|| (is_at_end && rest.len() <= SEGMENT_BYTES_MAX).then_some(rest.len()));
            let Some(segment) = rest.get(..complete_len.unwrap_or(SEGMENT_BYTES_MAX)) else {
                break;
            };
            let is_match = self.matcher.is_match(&strip_escapes(segment));
            if is_match {
                let previous_byte = bytes[..start].last().unwrap_or(&buffer.previous_byte);
                let position = source.at(buffer.offset + start as u64);
                let found = Match { position, overwritten_count: 0, bytes: segment.to_vec() };
                let follows_carriage_return = *previous_byte == b'\r';
                self.push(found, follows_carriage_return);
            }
            if self.has_more_matches {
                break;
            }
            start += match complete_len {
                Some(len) => len,
                // Do not overlap with a part that has matched, or its match could be found twice.
                None if is_match => char_start(rest, SEGMENT_BYTES_MAX - 1),
                None => char_start(rest, SEGMENT_BYTES_MAX - OVERLAP_BYTES),
            };
        }
        buffer.previous_byte = *bytes[..start].last().unwrap_or(&buffer.previous_byte);
        buffer.offset += start as u64;
        buffer.bytes.drain(..start);
        self.buffers.insert(source, buffer);
    }

    /// Adds a match. A later state of a progress bar replaces the previous one.
    fn push(&mut self, found: Match, follows_carriage_return: bool) {
        let is_redraw = follows_carriage_return || found.is_transient();
        let is_replaced = |previous: &&mut Match| {
            is_redraw
                && previous.is_transient()
                && previous.position.source == found.position.source
        };
        if let Some(previous) = self.matches.last_mut().filter(is_replaced) {
            *previous = Match { overwritten_count: previous.overwritten_count + 1, ..found };
        } else if self.matches.len() < self.matches_max {
            self.matches.push(found);
        } else {
            self.has_more_matches = true;
        }
    }
}

fn strip_escapes(bytes: &[u8]) -> Vec<u8> {
    EscapeFilter::default().filter(bytes)
}

/// How many of `bytes` precede the segment of the first match. Without a match, the last partial
/// segment is kept, because later bytes may complete a match in it.
fn skippable_len(matcher: &AhoCorasick, bytes: &[u8]) -> usize {
    let match_start = matcher.find(bytes).map_or(bytes.len(), |found| found.start());
    // In an overlong line, start close enough to the match for one segment to contain it.
    let earliest_start = char_start(bytes, match_start.saturating_sub(SEGMENT_BYTES_MAX / 2));
    let last_break = bytes[earliest_start..match_start].iter().rposition(is_line_break);
    earliest_start + last_break.map_or(0, |index| index + 1)
}

/// The start of the UTF-8 character at `index`, or `index` if the bytes there are invalid.
fn char_start(bytes: &[u8], index: usize) -> usize {
    let is_start = |start: &usize| !bytes.get(*start).is_some_and(is_continuation_byte);
    (index.saturating_sub(3)..=index).rfind(is_start).unwrap_or(index)
}

#[cfg(test)]
mod tests {
    use super::super::test_items::items;
    use super::*;

    /// The matching lines and their counts of overwritten states, from searches that each stop
    /// after 7 matches.
    fn search(log: &str, search_text: &str, chunk_bytes: usize) -> Vec<(String, u64)> {
        let matcher = matcher(search_text).unwrap();
        let mut lines = Vec::new();
        let mut start = 0;
        loop {
            let matches_max = 7;
            let mut scan = Scan::new(matcher.clone(), &[], matches_max);
            let _ = items(log, start, chunk_bytes).try_for_each(|item| scan.add(item));
            let describe = |found: &Match| (found.line(&matcher).text, found.overwritten_count);
            lines.extend(scan.matches.iter().map(describe));
            if !scan.has_more_matches {
                return lines;
            }
            start = scan.ends()[0].offset;
        }
    }

    #[test]
    fn each_matching_line_is_found_once_for_any_chunk_size() {
        let log = (0..300).map(|step| format!("Step {step} é")).collect::<Vec<_>>().join("\r\n");
        for (text, chunk_bytes) in [("step", 1), ("STEP 12", 3), ("9 é", 4_096), ("none", 100)] {
            let lines =
                log.lines().filter(|line| line.to_lowercase().contains(&text.to_lowercase()));
            let expected: Vec<_> = lines.map(|line| (line.to_string(), 0)).collect();
            assert_eq!(search(&log, text, chunk_bytes), expected);
        }
    }

    #[test]
    fn a_progress_bar_is_one_match_and_its_overwritten_states_are_found() {
        let bars = "\ra 1%\ra 2%\ra 3%\n\ra 4%\ra 5%\n";
        assert_eq!(search(bars, "a", 2), [("a 3%".into(), 2), ("a 5%".into(), 1)]);
        assert_eq!(search(bars, "2", 2), [("a 2%".into(), 0)]);
        assert_eq!(search("\n\rb 1\x1b[A\n\rb 2\x1b[A", "b", 5), [("b 2".into(), 1)]);
    }

    #[test]
    fn escape_sequences_hide_no_match() {
        let log = "\x1b]0;unterminated\n\x1b[31mERROR\x1b[0m: disk\nerror: dns\x1b[2K";
        for chunk_bytes in [3, 100] {
            let expected = [("ERROR: disk".into(), 0), ("error: dns".into(), 0)];
            assert_eq!(search(log, "error: d", chunk_bytes), expected);
        }
    }

    #[test]
    fn no_cut_of_an_overlong_line_splits_a_match_or_a_character() {
        for needle in ["needle", "nee\x1b[1mdle"] {
            for filler_len in (1_000..1_400).step_by(7).chain(1_360..1_370).chain([9_000]) {
                let log = format!("{0}{needle}{0}", "█".repeat(filler_len));
                let lines = search(&log, "needle", 5_000);
                assert_eq!(lines.len(), 1, "{filler_len}");
                assert_eq!(lines[0].0.trim_matches('█'), "needle");
            }
        }
    }
}
