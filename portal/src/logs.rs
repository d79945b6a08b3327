//! Reads one window of a log in constant memory, whatever the log's size. A window is the log's
//! tail, the lines before or after a position, or the lines that contain a search text. Also
//! downloads logs.

use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::files::{attachment_response, send_bytes};
use aho_corasick::AhoCorasick;
use anstream::adapter::strip_bytes;
use axum::response::Response;
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use yard_client::LogItem;
use yard_present::text;
use yard_proto::v1::{self, LogStream};

pub(crate) const WINDOW_LINES_MAX: usize = 500;
/// The length at which a line is split.
const LINE_BYTES_MAX: usize = 16 << 10;
const WINDOW_BYTES_MAX: usize = 256 << 10;
const SEARCH_TEXT_BYTES_MAX: usize = 256;
/// How many bytes are read to fill a window that ends at [`LogQuery::end_offset`].
const LOOKBACK_BYTES: u64 = 128 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The first byte of an ANSI escape sequence.
const ESCAPE: u8 = 0x1b;

/// Which part of a log to show. The default is its tail, unless there is a search text, start
/// positions or an end offset.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct LogQuery {
    pub(crate) task: Option<u32>,
    /// The attempt's number; 0 means the latest.
    pub(crate) attempt: u32,
    /// A rank, or `all`. If empty, a text search covers all ranks, and any other query shows rank
    /// 0.
    pub(crate) rank: String,
    /// `stdout`, `stderr` or `prepare`. If empty, both stdout and stderr.
    pub(crate) stream: String,
    #[serde(rename = "q")]
    pub(crate) search_text: String,
    /// Where the window starts in each stream: one `RANK.STREAM.OFFSET` per stream, joined by
    /// dashes. `STREAM` is the number of a [`LogStream`]. The value `0` alone is the start of the
    /// log.
    #[serde(rename = "from")]
    pub(crate) start_positions: Option<String>,
    /// The byte offset at which the window ends, in the selected rank and stream.
    #[serde(rename = "before")]
    pub(crate) end_offset: Option<u64>,
}

impl LogQuery {
    pub(crate) fn is_tail(&self) -> bool {
        self.search_text.is_empty() && self.start_positions.is_none() && self.end_offset.is_none()
    }

    pub(crate) fn is_all_ranks(&self) -> bool {
        self.rank.trim() == "all" || self.rank.is_empty() && !self.search_text.is_empty()
    }

    fn to_request(&self, job_id: u64) -> Result<v1::LogsRequest> {
        let invalid_field =
            |field, value: &str, fix| WebError::invalid(format!("invalid {field} {value:?}"), fix);
        let ranks = match self.rank.trim() {
            _ if self.is_all_ranks() => Vec::new(),
            "" => vec![0],
            rank => vec![
                rank.parse().map_err(|_| invalid_field("rank", rank, "use a number, or all"))?,
            ],
        };
        let stream = match self.stream.as_str() {
            "" | "prepare" => LogStream::Unspecified,
            "stdout" => LogStream::Stdout,
            "stderr" => LogStream::Stderr,
            other => return Err(invalid_field("stream", other, "use stdout, stderr or prepare")),
        };
        let parse_position = |text: &str| {
            let mut parts = text.split('.');
            Some(v1::LogPosition {
                rank: parts.next()?.parse().ok()?,
                stream: parts.next()?.parse().ok()?,
                offset: parts.next()?.parse().ok()?,
            })
        };
        let positions_text =
            self.start_positions.as_deref().filter(|text| *text != "0").unwrap_or_default();
        let positions =
            positions_text.split_terminator('-').map(parse_position).collect::<Option<_>>();
        Ok(v1::LogsRequest {
            job_id,
            task: self.task,
            attempt: self.attempt,
            ranks,
            stream: stream.into(),
            prepare: self.stream == "prepare",
            positions: positions
                .ok_or_else(|| invalid_field("from", positions_text, "use 0 for the start"))?,
            offset: self.end_offset.unwrap_or(0).saturating_sub(LOOKBACK_BYTES),
            tail_lines: if self.is_tail() { WINDOW_LINES_MAX as u32 } else { 0 },
            ..Default::default()
        })
    }
}

/// One stream of one rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RankStream {
    pub(crate) rank: u32,
    pub(crate) stream: LogStream,
}

impl RankStream {
    /// Formats a position in this stream for [`LogQuery::start_positions`].
    pub(crate) fn format_position(self, offset: u64) -> String {
        format!("{}.{}.{offset}", self.rank, self.stream as i32)
    }
}

pub(crate) struct Line {
    pub(crate) source: RankStream,
    pub(crate) offset: u64,
    pub(crate) text: String,
    /// Whether this is a message about missing bytes, instead of a line of the log.
    pub(crate) is_gap: bool,
}

/// The received bytes of a stream that are not yet part of a line.
#[derive(Default)]
struct StreamBuffer {
    /// The offset in the stream of the first of `bytes`.
    offset: u64,
    bytes: Vec<u8>,
}

/// The lines of a log that one page shows.
#[derive(Default)]
pub(crate) struct Window {
    /// The attempt's number and its count of ranks.
    pub(crate) metadata: v1::LogHead,
    pub(crate) lines: VecDeque<Line>,
    /// Finds the search text, if the query has one.
    pub(crate) matcher: Option<AhoCorasick>,
    /// Whether the log may continue after this window: a line did not fit, or the read timed out.
    /// Once it is set, no more lines are added.
    pub(crate) has_more: bool,
    /// Whether a full window drops its oldest lines to accept new ones. Otherwise a full window
    /// accepts no more lines.
    drops_oldest_lines: bool,
    /// Lines that start at or after this offset are outside the window.
    end_offset: u64,
    /// The total size of the text in `lines`.
    text_bytes: usize,
    buffers: BTreeMap<RankStream, StreamBuffer>,
}

impl Window {
    fn new(query: &LogQuery) -> Result<Window> {
        let build_matcher = || {
            let too_long_error =
                || WebError::invalid("the search text is too long", "use at most 256 bytes");
            if query.search_text.len() > SEARCH_TEXT_BYTES_MAX {
                return Err(too_long_error());
            }
            AhoCorasick::builder()
                .ascii_case_insensitive(true)
                .build([&query.search_text])
                .map_err(|_| too_long_error())
        };
        Ok(Window {
            matcher: (!query.search_text.is_empty()).then(build_matcher).transpose()?,
            drops_oldest_lines: query.is_tail() || query.end_offset.is_some(),
            end_offset: query.end_offset.unwrap_or(u64::MAX),
            ..Default::default()
        })
    }

    /// Where the next window starts, as a value of [`LogQuery::start_positions`].
    pub(crate) fn next_start_positions(&self) -> String {
        let positions =
            self.buffers.iter().map(|(source, buffer)| source.format_position(buffer.offset));
        positions.collect::<Vec<_>>().join("-")
    }

    /// The number of bytes before the next window, summed over all streams.
    pub(crate) fn consumed_bytes(&self) -> u64 {
        self.buffers.values().fold(0, |sum, buffer| sum.saturating_add(buffer.offset))
    }

    /// Buffers `data`, which starts at `offset` in its stream, and adds the complete lines to the
    /// window. With `flush_partial_line`, a last line without a line break is added too.
    fn feed(&mut self, source: RankStream, offset: u64, data: &[u8], flush_partial_line: bool) {
        let mut buffer = self
            .buffers
            .remove(&source)
            .filter(|buffer| !buffer.bytes.is_empty())
            .unwrap_or(StreamBuffer { offset, bytes: Vec::new() });
        buffer.bytes.extend_from_slice(data);
        let mut consumed_len = 0;
        // An escape sequence inside a match hides it from a search of the raw bytes. In that case
        // no bytes are skipped, and each line is searched without its escape sequences.
        let has_escapes = buffer.bytes.contains(&ESCAPE);
        while !self.has_more {
            if let Some(matcher) = self.matcher.as_ref().filter(|_| !has_escapes) {
                consumed_len += skippable_len(matcher, &buffer.bytes[consumed_len..]);
            }
            let scan_end = buffer.bytes.len().min(consumed_len + LINE_BYTES_MAX);
            let unread_bytes = &buffer.bytes[consumed_len..scan_end];
            // For a text search, a carriage return also ends a line, so that each state of a
            // progress bar can match.
            let ends_line = |byte: &u8| *byte == b'\n' || *byte == b'\r' && self.matcher.is_some();
            let line_len = match unread_bytes.iter().position(ends_line) {
                Some(index) => index + 1,
                None if unread_bytes.len() == LINE_BYTES_MAX => unread_bytes.len(),
                None if flush_partial_line && !unread_bytes.is_empty() => unread_bytes.len(),
                None => break,
            };
            let line = &unread_bytes[..line_len];
            let is_shown = self
                .matcher
                .as_ref()
                .is_none_or(|matcher| matcher.is_match(&strip_bytes(line).into_vec()));
            if is_shown {
                // A progress bar overwrites itself after each carriage return, so show only its
                // last state.
                let last_state = line.rsplit(is_line_break).find(|part| !part.is_empty());
                let text = String::from_utf8_lossy(last_state.unwrap_or_default()).into();
                let offset = buffer.offset + consumed_len as u64;
                self.push_line(Line { source, offset, text, is_gap: false });
            }
            // A line that did not fit belongs to the next window.
            if !self.has_more {
                consumed_len += line_len;
            }
        }
        let offset = buffer.offset + consumed_len as u64;
        self.buffers
            .insert(source, StreamBuffer { offset, bytes: buffer.bytes.split_off(consumed_len) });
    }

    /// Adds a stream's last partial line, because the stream ends or has a gap at `offset`.
    fn flush_stream(&mut self, source: RankStream, offset: u64) {
        let flush_partial_line = true;
        self.feed(source, offset, &[], flush_partial_line);
    }

    /// Adds a line, or sets `has_more` if the line belongs to a later window.
    fn push_line(&mut self, line: Line) {
        let is_full = |window: &Window| {
            window.lines.len() >= WINDOW_LINES_MAX || window.text_bytes >= WINDOW_BYTES_MAX
        };
        self.has_more |=
            line.offset >= self.end_offset || is_full(self) && !self.drops_oldest_lines;
        while !self.has_more && is_full(self) {
            self.text_bytes -= self.lines.pop_front().map_or(0, |dropped| dropped.text.len());
        }
        if !self.has_more {
            self.text_bytes += line.text.len();
            self.lines.push_back(line);
        }
    }
}

/// How many of `bytes` a search can skip: those before the line of the first match. Without a
/// match, the last partial line is kept, because later bytes may complete a match in it.
fn skippable_len(matcher: &AhoCorasick, bytes: &[u8]) -> usize {
    let match_start = matcher.find(bytes).map_or(bytes.len(), |first_match| first_match.start());
    // Keep at most half of `LINE_BYTES_MAX` before the match, so that an overlong line is not split
    // inside the match.
    let earliest_start = match_start.saturating_sub(LINE_BYTES_MAX / 2);
    let last_break = bytes[earliest_start..match_start].iter().rposition(is_line_break);
    earliest_start + last_break.map_or(0, |index| index + 1)
}

fn is_line_break(byte: &u8) -> bool {
    b"\n\r".contains(byte)
}

/// Reads the window that `query` selects, with the permissions of `user`.
pub(crate) async fn read_window(
    user: &AuthenticatedUser,
    job_id: u64,
    query: &LogQuery,
) -> Result<Window> {
    let request = query.to_request(job_id)?;
    let mut window = Window::new(query)?;
    // Record the start positions, so that a stream without new bytes keeps its position.
    for start in &request.positions {
        let source = RankStream { rank: start.rank, stream: start.stream() };
        window.buffers.insert(source, StreamBuffer { offset: start.offset, bytes: Vec::new() });
    }
    let mut logs = user.client.logs(request);
    let deadline = Instant::now() + READ_TIMEOUT;
    while !window.has_more {
        // `timeout_at` returns a ready item even after the deadline, so check the deadline
        // explicitly.
        let item = timeout_at(deadline, logs.next()).await.ok();
        let Some(item) = item.filter(|_| Instant::now() < deadline) else {
            user.add_warnings(["reading the log stopped after 10 seconds, before its end".into()]);
            window.has_more = true;
            break;
        };
        match item? {
            Some(LogItem::Head(head)) => window.metadata = head,
            Some(LogItem::Chunk(chunk)) => {
                let source = RankStream { rank: chunk.rank, stream: chunk.stream() };
                let flush_partial_line = false;
                window.feed(source, chunk.offset, &chunk.data, flush_partial_line);
            }
            Some(LogItem::End(end)) => {
                window
                    .flush_stream(RankStream { rank: end.rank, stream: end.stream() }, end.offset);
            }
            Some(LogItem::Gap(gap)) => {
                let source = RankStream { rank: gap.rank, stream: gap.stream() };
                window.flush_stream(source, gap.offset);
                window.push_line(Line {
                    source,
                    offset: gap.offset,
                    text: gap_message(&gap),
                    is_gap: true,
                });
            }
            None => break,
        }
    }
    Ok(window)
}

fn gap_message(gap: &v1::LogGap) -> String {
    let amount = if gap.len == 0 { "the rest".into() } else { text::bytes(gap.len) };
    format!("[yard: {amount} of this log is missing: {}]", gap.reason)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct LogDownloadQuery {
    /// The index of a task; required for an array.
    task: Option<u32>,
    /// The attempt's number; by default, the latest attempt.
    attempt: u32,
    rank: u32,
    /// `stdout`, `stderr` or `prepare`; by default stdout and stderr.
    stream: String,
    /// Returns only this many of each stream's last lines; 0 returns all lines.
    tail: u32,
    /// Keeps streaming until the attempt has finished.
    follow: bool,
}

/// Downloads the log of one rank as it was written, with a message in place of any missing bytes.
pub(crate) async fn download(
    user: AuthenticatedUser,
    job_id: u64,
    query: LogDownloadQuery,
) -> Result<Response> {
    let LogDownloadQuery { task, attempt, rank, stream, tail, follow } = query;
    crate::queries::require_task_if_array(&user, job_id, task).await?;
    let request = LogQuery { task, attempt, rank: rank.to_string(), stream, ..Default::default() }
        .to_request(job_id)?;
    let mut logs = user.client.logs(v1::LogsRequest { tail_lines: tail, follow, ..request });
    // Read the first item, which has only metadata, before responding: an error at this point can
    // still set the HTTP status.
    logs.next().await?;
    Ok(attachment_response(&format!("job-{job_id}-rank-{rank}.log"), |sender| async move {
        while let Some(item) = logs.next().await.map_err(std::io::Error::other)? {
            match item {
                LogItem::Chunk(chunk) => send_bytes(&sender, chunk.data).await?,
                LogItem::Gap(gap) => {
                    send_bytes(&sender, format!("\n{}\n", gap_message(&gap))).await?
                }
                LogItem::Head(_) | LogItem::End(_) => {}
            }
        }
        Ok(())
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: RankStream = RankStream { rank: 0, stream: LogStream::Stdout };

    /// The lines of all windows of a log that arrives in chunks of `chunk_bytes`.
    fn read_all_windows(log: &str, search_text: &str, chunk_bytes: usize) -> Vec<String> {
        let mut lines = Vec::new();
        let mut window_start = 0;
        loop {
            let mut window = Window::new(&LogQuery {
                search_text: search_text.into(),
                start_positions: Some("0".into()),
                ..Default::default()
            })
            .unwrap();
            for chunk_start in (window_start..log.len()).step_by(chunk_bytes) {
                let chunk_end = log.len().min(chunk_start + chunk_bytes);
                if !window.has_more {
                    let is_last_chunk = chunk_end == log.len();
                    let chunk = &log.as_bytes()[chunk_start..chunk_end];
                    window.feed(SOURCE, chunk_start as u64, chunk, is_last_chunk);
                }
            }
            window_start = window.consumed_bytes() as usize;
            lines.extend(window.lines.into_iter().map(|line| line.text));
            if !window.has_more {
                return lines;
            }
        }
    }

    #[test]
    fn windows_contain_each_line_once_for_any_chunk_size() {
        let log = (0..1_300).map(|step| format!("Step {step} é")).collect::<Vec<_>>().join("\r\n");
        for (search_text, chunk_bytes) in
            [("", 1), ("", 4_096), ("step", 7), ("STEP 12", 3), ("none", 100)]
        {
            let expected: Vec<_> = log
                .lines()
                .filter(|line| line.to_lowercase().contains(&search_text.to_lowercase()))
                .collect();
            assert_eq!(read_all_windows(&log, search_text, chunk_bytes), expected);
        }
    }

    #[test]
    fn search_finds_text_in_progress_bars_colored_lines_and_overlong_lines() {
        assert_eq!(read_all_windows("1%\r2%\r3%\n", "", 2), ["3%"]);
        assert_eq!(read_all_windows("1%\r2%\r3%\n", "2", 2), ["2%"]);
        assert_eq!(read_all_windows("a\n\x1b[31mERROR\x1b[0m: disk\n", "error: d", 3).len(), 1);
        let overlong_line = format!("{0}needle{0}", "x".repeat(4 * LINE_BYTES_MAX - 3));
        let lines = read_all_windows(&overlong_line, "needle", LINE_BYTES_MAX);
        assert!(
            lines.len() == 1 && lines[0].contains("needle") && lines[0].len() <= LINE_BYTES_MAX
        );
    }
}
