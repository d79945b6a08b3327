//! Reads logs in limited memory and time, whatever their size. A *log* is the stdout and stderr of
//! one rank in one attempt. A *window* is the part of a log that one page shows.
//!
//! - `window`: collects the lines that a terminal would show for a window; `scan`: finds a text
//! - `read`: fetches a log for `window` and `scan`; `download`: the bytes as they were written

mod download;
pub(crate) mod read;
pub(crate) mod scan;
pub(crate) mod window;

pub(crate) use download::download;

use crate::error::{Result, WebError};
use std::fmt;
use yard_present::text;
use yard_proto::v1::{self, LogStream};

/// The most bytes in a segment; see [`segment_len`].
const SEGMENT_BYTES_MAX: usize = 4 << 10;

/// One stream of one rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Source {
    pub(crate) rank: u32,
    pub(crate) stream: LogStream,
}

/// A byte offset in a stream. In a URL it is `RANK.STREAM.OFFSET`, where `STREAM` is the number of
/// a [`LogStream`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) source: Source,
    pub(crate) offset: u64,
}

impl Source {
    pub(crate) fn stream_name(self) -> &'static str {
        if self.stream == LogStream::Stderr { "stderr" } else { "stdout" }
    }

    fn at(self, offset: u64) -> Position {
        Position { source: self, offset }
    }
}

impl Position {
    /// Parses positions that are joined by dashes. `0` is the empty list: the start of the log.
    pub(crate) fn parse_list(text: &str) -> Result<Vec<Position>> {
        let parse = |text: &str| {
            let mut parts = text.split('.');
            let rank = parts.next()?.parse().ok()?;
            let stream = LogStream::try_from(parts.next()?.parse::<i32>().ok()?).ok()?;
            Some(Source { rank, stream }.at(parts.next()?.parse().ok()?))
        };
        let positions: Option<_> = text.split('-').filter(|part| *part != "0").map(parse).collect();
        let invalid = || WebError::invalid(format!("invalid from {text:?}"), "use 0 for the start");
        positions.ok_or_else(invalid)
    }

    /// The inverse of [`Self::parse_list`].
    pub(crate) fn format_list(positions: &[Position]) -> String {
        let after_start = positions.iter().filter(|position| position.offset > 0);
        let texts: Vec<_> = after_start.map(Position::to_string).collect();
        if texts.is_empty() { "0".into() } else { texts.join("-") }
    }

    /// The number of bytes before the positions, summed over their streams.
    pub(crate) fn total_bytes(positions: &[Position]) -> u64 {
        positions.iter().map(|position| position.offset).fold(0, u64::saturating_add)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}.{}", self.source.rank, self.source.stream as i32, self.offset)
    }
}

/// A request for the streams that the query parameter `stream` names. The caller adds the task, the
/// attempt and the ranks.
pub(crate) fn stream_request(job_id: u64, stream_name: &str) -> Result<v1::LogsRequest> {
    let stream = match stream_name {
        "" | "prepare" => LogStream::Unspecified,
        "stdout" => LogStream::Stdout,
        "stderr" => LogStream::Stderr,
        other => {
            let message = format!("invalid stream {other:?}");
            return Err(WebError::invalid(message, "use stdout, stderr or prepare"));
        }
    };
    let prepare = stream_name == "prepare";
    Ok(v1::LogsRequest { job_id, stream: stream.into(), prepare, ..Default::default() })
}

fn gap_message(gap: &v1::LogGap) -> String {
    let amount = if gap.len == 0 { "the rest".into() } else { text::bytes(gap.len) };
    format!("[yard: {amount} of this log is missing: {}]", gap.reason)
}

/// The length of the first *segment* of `bytes`: a line or one state of a progress bar, with its
/// line break. `None` if the first [`SEGMENT_BYTES_MAX`] bytes have no line break.
fn segment_len(bytes: &[u8]) -> Option<usize> {
    let index = bytes.iter().take(SEGMENT_BYTES_MAX).position(is_line_break)?;
    Some(if bytes[index..].starts_with(b"\r\n") { index + 2 } else { index + 1 })
}

fn is_line_break(byte: &u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

#[cfg(test)]
mod test_items {
    use super::*;
    use yard_client::LogItem;

    pub(super) const STDOUT: Source = Source { rank: 0, stream: LogStream::Stdout };
    pub(super) const STDERR: Source = Source { rank: 0, stream: LogStream::Stderr };

    pub(super) fn chunk(Position { source, offset }: Position, data: &[u8]) -> LogItem {
        let data = data.to_vec().into();
        let stream = source.stream.into();
        LogItem::Chunk(v1::LogChunk { rank: source.rank, stream, offset, data, written_wall_ms: 0 })
    }

    /// The items with which a coordinator sends `log` as stdout, from `start` on.
    pub(super) fn items(
        log: &str,
        start: u64,
        chunk_bytes: usize,
    ) -> impl Iterator<Item = LogItem> {
        let offsets = (start..).step_by(chunk_bytes);
        let chunks = log.as_bytes()[start as usize..].chunks(chunk_bytes).zip(offsets);
        let stream = STDOUT.stream.into();
        let end = v1::LogEnd { rank: 0, stream, offset: log.len() as u64, complete: true };
        chunks.map(|(data, offset)| chunk(STDOUT.at(offset), data)).chain([LogItem::End(end)])
    }
}
