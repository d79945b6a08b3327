//! Reads a window of a log of any size in constant memory: its end, a part, or a search's matches.

use crate::app::Viewer;
use crate::error::{Result, WebError};
use crate::files::{attachment, send};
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

pub(crate) const LINES_MAX: usize = 500;
/// A longer line is split.
const LINE_BYTES_MAX: usize = 16 << 10;
const WINDOW_BYTES_MAX: usize = 256 << 10;
const SEARCH_BYTES_MAX: usize = 256;
/// How far one step back in a log reads.
const BACK_BYTES: u64 = 128 << 10;
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Which part of a log to show. Without `q`, `from` and `before`, that is its end.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct LogQuery {
    pub(crate) task: Option<u32>,
    pub(crate) attempt: u32,
    /// A number, or `all`.
    pub(crate) rank: String,
    pub(crate) stream: String,
    pub(crate) q: String,
    /// Positions as `RANK.STREAM.OFFSET`, separated by dashes.
    pub(crate) from: Option<String>,
    /// An offset in the selected rank and stream.
    pub(crate) before: Option<u64>,
}

impl LogQuery {
    pub(crate) fn is_tail(&self) -> bool {
        self.q.is_empty() && self.from.is_none() && self.before.is_none()
    }

    pub(crate) fn is_all_ranks(&self) -> bool {
        self.rank.trim() == "all" || self.rank.is_empty() && !self.q.is_empty()
    }

    fn request(&self, job_id: u64) -> Result<v1::LogsRequest> {
        let invalid =
            |field, value: &str, fix| WebError::invalid(format!("invalid {field} {value:?}"), fix);
        let ranks = match self.rank.trim() {
            _ if self.is_all_ranks() => Vec::new(),
            "" => vec![0],
            rank => vec![rank.parse().map_err(|_| invalid("rank", rank, "use a number, or all"))?],
        };
        let stream = match self.stream.as_str() {
            "" | "prepare" => LogStream::Unspecified,
            "stdout" => LogStream::Stdout,
            "stderr" => LogStream::Stderr,
            other => return Err(invalid("stream", other, "use stdout, stderr or prepare")),
        };
        let position = |text: &str| {
            let mut parts = text.split('.');
            Some(v1::LogPosition {
                rank: parts.next()?.parse().ok()?,
                stream: parts.next()?.parse().ok()?,
                offset: parts.next()?.parse().ok()?,
            })
        };
        let from = self.from.as_deref().filter(|it| *it != "0").unwrap_or_default();
        let positions = from.split_terminator('-').map(position).collect::<Option<_>>();
        Ok(v1::LogsRequest {
            job_id,
            task: self.task,
            attempt: self.attempt,
            ranks,
            stream: stream.into(),
            prepare: self.stream == "prepare",
            positions: positions.ok_or_else(|| invalid("from", from, "use 0 for the start"))?,
            offset: self.before.unwrap_or(0).saturating_sub(BACK_BYTES),
            tail_lines: if self.is_tail() { LINES_MAX as u32 } else { 0 },
            ..Default::default()
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Source {
    pub(crate) rank: u32,
    pub(crate) stream: LogStream,
}

impl Source {
    /// A value of [`LogQuery::from`].
    pub(crate) fn at(self, offset: u64) -> String {
        format!("{}.{}.{offset}", self.rank, self.stream as i32)
    }
}

pub(crate) struct Line {
    pub(crate) source: Source,
    pub(crate) offset: u64,
    pub(crate) text: String,
    /// Whether the text explains missing bytes.
    pub(crate) is_gap: bool,
}

/// The bytes of a stream that are not a complete line yet.
#[derive(Default)]
struct Rest {
    offset: u64,
    bytes: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct Window {
    pub(crate) head: v1::LogHead,
    pub(crate) lines: VecDeque<Line>,
    pub(crate) search: Option<AhoCorasick>,
    /// Whether the log has more after this window.
    pub(crate) has_more: bool,
    /// Whether a full window drops its first lines, instead of ending.
    keeps_last: bool,
    end: u64,
    bytes: usize,
    rests: BTreeMap<Source, Rest>,
}

impl Window {
    fn new(query: &LogQuery) -> Result<Window> {
        let search = || {
            let built = (query.q.len() <= SEARCH_BYTES_MAX)
                .then(|| AhoCorasick::builder().ascii_case_insensitive(true).build([&query.q]));
            built.and_then(std::result::Result::ok).ok_or_else(|| {
                WebError::invalid("the search text is too long", "use at most 256 bytes")
            })
        };
        Ok(Window {
            search: (!query.q.is_empty()).then(search).transpose()?,
            keeps_last: query.is_tail() || query.before.is_some(),
            end: query.before.unwrap_or(u64::MAX),
            ..Default::default()
        })
    }

    /// Where the next window starts.
    pub(crate) fn next(&self) -> String {
        self.rests.iter().map(|(source, rest)| source.at(rest.offset)).collect::<Vec<_>>().join("-")
    }

    /// The bytes before the next window.
    pub(crate) fn position(&self) -> u64 {
        self.rests.values().fold(0, |sum, rest| sum.saturating_add(rest.offset))
    }

    /// Adds the complete lines. `is_last`: no more of the last line follows.
    fn feed(&mut self, source: Source, offset: u64, data: &[u8], is_last: bool) {
        let mut rest = self
            .rests
            .remove(&source)
            .filter(|it| !it.bytes.is_empty())
            .unwrap_or(Rest { offset, bytes: Vec::new() });
        rest.bytes.extend_from_slice(data);
        // A color can change within a match, so such lines are searched one by one.
        let mut used = 0;
        let has_escapes = rest.bytes.contains(&0x1b);
        while !self.has_more {
            if let Some(search) = self.search.as_ref().filter(|_| !has_escapes) {
                // Skips to the line of the next match, or of a match that later bytes may complete.
                let left = &rest.bytes[used..];
                let at = search.find(left).map_or(left.len(), |found| found.start());
                let floor = at.saturating_sub(LINE_BYTES_MAX / 2);
                used += floor
                    + left[floor..at]
                        .iter()
                        .rposition(|it| b"\n\r".contains(it))
                        .map_or(0, |it| it + 1);
            }
            let left = &rest.bytes[used..rest.bytes.len().min(used + LINE_BYTES_MAX)];
            let ends = |it: &u8| *it == b'\n' || *it == b'\r' && self.search.is_some();
            let len = match left.iter().position(ends) {
                Some(at) => at + 1,
                None if left.len() == LINE_BYTES_MAX || is_last && !left.is_empty() => left.len(),
                None => break,
            };
            if self
                .search
                .as_ref()
                .is_none_or(|it| it.is_match(&strip_bytes(&left[..len]).into_vec()))
            {
                // A progress bar overwrites itself after each carriage return.
                let shown = left[..len].rsplit(|it| b"\n\r".contains(it)).find(|it| !it.is_empty());
                let text = String::from_utf8_lossy(shown.unwrap_or_default()).into();
                self.push(Line { source, offset: rest.offset + used as u64, text, is_gap: false });
            }
            used += if self.has_more { 0 } else { len };
        }
        self.rests.insert(
            source,
            Rest { offset: rest.offset + used as u64, bytes: rest.bytes.split_off(used) },
        );
    }

    fn push(&mut self, line: Line) {
        let is_full =
            |window: &Window| window.lines.len() >= LINES_MAX || window.bytes >= WINDOW_BYTES_MAX;
        self.has_more |= line.offset >= self.end || is_full(self) && !self.keeps_last;
        while !self.has_more && is_full(self) {
            self.bytes -= self.lines.pop_front().map_or(0, |it| it.text.len());
        }
        if !self.has_more {
            self.bytes += line.text.len();
            self.lines.push_back(line);
        }
    }
}

pub(crate) async fn read(viewer: &Viewer, job_id: u64, query: &LogQuery) -> Result<Window> {
    let request = query.request(job_id)?;
    let mut window = Window::new(query)?;
    for start in &request.positions {
        window.feed(Source { rank: start.rank, stream: start.stream() }, start.offset, &[], false);
    }
    let mut logs = viewer.client.logs(request);
    let deadline = Instant::now() + READ_TIMEOUT;
    while !window.has_more {
        let Some(item) =
            timeout_at(deadline, logs.next()).await.ok().filter(|_| Instant::now() < deadline)
        else {
            viewer
                .add_warnings(["reading the log stopped after 10 seconds, before its end".into()]);
            window.has_more = true;
            break;
        };
        match item? {
            Some(LogItem::Head(head)) => window.head = head,
            Some(LogItem::Chunk(it)) => window.feed(
                Source { rank: it.rank, stream: it.stream() },
                it.offset,
                &it.data,
                false,
            ),
            Some(LogItem::End(it)) => {
                window.feed(Source { rank: it.rank, stream: it.stream() }, it.offset, &[], true)
            }
            Some(LogItem::Gap(gap)) => {
                let source = Source { rank: gap.rank, stream: gap.stream() };
                window.feed(source, gap.offset, &[], true);
                window.push(Line {
                    source,
                    offset: gap.offset,
                    text: describe(&gap),
                    is_gap: true,
                });
            }
            None => break,
        }
    }
    Ok(window)
}

fn describe(gap: &v1::LogGap) -> String {
    let amount = if gap.len == 0 { "the rest".into() } else { text::bytes(gap.len) };
    format!("[yard: {amount} of this log is missing: {}]", gap.reason)
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct LogFile {
    /// The index of a task; required for an array.
    task: Option<u32>,
    /// By default the latest.
    attempt: u32,
    rank: u32,
    /// `stdout`, `stderr` or `prepare`; by default stdout and stderr.
    stream: String,
    /// Only the last lines of each stream; 0: all.
    tail: u32,
    /// Keeps streaming until the attempt has finished.
    follow: bool,
}

/// The log of one rank, as it was written.
pub(crate) async fn download(viewer: Viewer, job_id: u64, file: LogFile) -> Result<Response> {
    let LogFile { task, attempt, rank, stream, tail, follow } = file;
    crate::queries::require_task(&viewer, job_id, task).await?;
    let request = LogQuery { task, attempt, rank: rank.to_string(), stream, ..Default::default() }
        .request(job_id)?;
    let mut logs = viewer.client.logs(v1::LogsRequest { tail_lines: tail, follow, ..request });
    // The first item is the head. An error here can still become the response's status.
    logs.next().await?;
    Ok(attachment(&format!("job-{job_id}-rank-{rank}.log"), |sink| async move {
        while let Some(item) = logs.next().await.map_err(std::io::Error::other)? {
            match item {
                LogItem::Chunk(chunk) => send(&sink, chunk.data).await?,
                LogItem::Gap(gap) => send(&sink, format!("\n{}\n", describe(&gap))).await?,
                LogItem::Head(_) | LogItem::End(_) => {}
            }
        }
        Ok(())
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: Source = Source { rank: 0, stream: LogStream::Stdout };

    /// The lines of all windows of a log that arrives in chunks of one size.
    fn paged(log: &str, q: &str, chunk: usize) -> Vec<String> {
        let mut lines = Vec::new();
        let mut start = 0;
        loop {
            let mut window = Window::new(&LogQuery {
                q: q.into(),
                from: Some("0".into()),
                ..Default::default()
            })
            .unwrap();
            for at in (start..log.len()).step_by(chunk) {
                let end = log.len().min(at + chunk);
                if !window.has_more {
                    window.feed(SOURCE, at as u64, &log.as_bytes()[at..end], end == log.len());
                }
            }
            start = window.position() as usize;
            lines.extend(window.lines.into_iter().map(|line| line.text));
            if !window.has_more {
                return lines;
            }
        }
    }

    #[test]
    fn pages_have_every_line_once_however_the_bytes_arrive() {
        let log = (0..1_300).map(|n| format!("Step {n} é")).collect::<Vec<_>>().join("\r\n");
        for (q, chunk) in [("", 1), ("", 4_096), ("step", 7), ("STEP 12", 3), ("none", 100)] {
            let expected: Vec<_> =
                log.lines().filter(|it| it.to_lowercase().contains(&q.to_lowercase())).collect();
            assert_eq!(paged(&log, q, chunk), expected);
        }
    }

    #[test]
    fn progress_bars_and_endless_lines_can_be_searched() {
        assert_eq!(paged("1%\r2%\r3%\n", "", 2), ["3%"]);
        assert_eq!(paged("1%\r2%\r3%\n", "2", 2), ["2%"]);
        assert_eq!(paged("a\n\x1b[31mERROR\x1b[0m: disk\n", "error: d", 3).len(), 1);
        let endless = format!("{0}needle{0}", "x".repeat(4 * LINE_BYTES_MAX - 3));
        let found = paged(&endless, "needle", LINE_BYTES_MAX);
        assert!(
            found.len() == 1 && found[0].contains("needle") && found[0].len() <= LINE_BYTES_MAX
        );
    }
}
