//! Reads the logs that a node has evacuated, and answers a request as its agent would have.
//!
//! The copy has one file per stream, without the gaps, and an index with the gaps and timestamps.

use super::log_replicas::{last_lines_at, may_be_evacuated};
use super::refusal::Refusal;
use super::stored_files::{CopyReader, request};
use crate::api::Api;
use crate::limits::{LOG_INDEX_BYTES_MAX, LOG_READ_BYTES_MAX, TAIL_BYTES_MAX};
use bytes::Bytes;
use prost::Message;
use yard_common::id::NodeId;
use yard_core::launch::Finding;
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{IndexedLog, LogData, LogEnd, LogGap, LogIndex, LogSource, LogWant};
use yard_proto::v1::LogStream;
use yard_proto::{EVACUATED_LOG_INDEX, EVACUATED_LOGS};

/// The answer to one request for logs.
pub(crate) struct EvacuatedLogs {
    reader: CopyReader,
    /// The streams that have not ended yet.
    cursors: Vec<Cursor>,
}

/// The position in one stream.
struct Cursor {
    source: LogSource,
    log: IndexedLog,
    /// Where its file begins in the copy.
    start: u64,
    /// Bytes that were read ahead, from `source.offset` on.
    buffer: Bytes,
}

impl EvacuatedLogs {
    /// None: no coordinator that answers has the logs of this attempt and node.
    pub(crate) async fn open(
        api: &Api,
        node: NodeId,
        first_rank: u32,
        want: &LogWant,
    ) -> Option<EvacuatedLogs> {
        let at = want.assignment.filter(|_| may_be_evacuated(&api.raft.state().1, node))?;
        let mut reader = CopyReader::new(api, request(node, &at, EVACUATED_LOGS));
        let files = reader.list().await?;
        let index = files.find(EVACUATED_LOG_INDEX)?;
        let index = Some(index).filter(|file| file.end - file.start <= LOG_INDEX_BYTES_MAX)?;
        let index = LogIndex::decode(reader.read_range(index).await?).ok()?;
        let mut cursors = Vec::new();
        for source in &want.sources {
            let log = choose(&index, source, first_rank, want.prepare).cloned().unwrap_or_default();
            let start = files.find(&log.name).map_or(0, |file| file.start);
            let mut cursor = Cursor { source: *source, log, start, buffer: Bytes::new() };
            let tail = cursor.tail_offset(&mut reader, want.tail_lines).await?;
            let since = since_offset(&cursor.log, want.since_wall_ms);
            cursor.source.offset = source.offset.max(tail).max(since);
            cursors.push(cursor);
        }
        Some(EvacuatedLogs { reader, cursors })
    }

    /// The next message, in the order in which the streams were written.
    pub(crate) async fn next(&mut self) -> Result<Option<What>, Refusal> {
        let order = |at: &usize| {
            let Cursor { source, log, .. } = &self.cursors[*at];
            let Written { is_last, wall_ms, .. } = written(log, source.offset);
            (source.offset >= log.size_bytes, is_last, wall_ms)
        };
        let Some(at) = (0..self.cursors.len()).min_by_key(order) else { return Ok(None) };
        let cursor = &mut self.cursors[at];
        let LogSource { local_rank, stream, offset } = cursor.source;
        if offset >= cursor.log.size_bytes {
            self.cursors.remove(at);
            return Ok(Some(What::LogEnd(LogEnd { local_rank, stream, offset, complete: true })));
        }
        let gap = cursor.log.gaps.iter().find(|gap| gap_end(gap) > offset);
        if let Some(gap) = gap.filter(|gap| gap.offset <= offset) {
            let len = gap_end(gap) - offset;
            let reason = gap.reason.clone();
            cursor.source.offset += len;
            return Ok(Some(What::LogGap(LogGap { local_rank, stream, offset, len, reason })));
        }
        if cursor.buffer.is_empty() {
            let left = gap.map_or(cursor.log.size_bytes, |gap| gap.offset) - offset;
            cursor.buffer = self.reader.read(cursor.position(offset)).await.data;
            cursor.buffer.truncate(usize::try_from(left).unwrap_or(usize::MAX));
        }
        if cursor.buffer.is_empty() {
            return Err(Refusal::unavailable("no coordinator that has a copy of the log responds"));
        }
        let Written { upto, wall_ms: written_wall_ms, .. } = written(&cursor.log, offset);
        let data = cursor.buffer.split_to(whole_lines(&cursor.buffer, upto - offset));
        cursor.source.offset += data.len() as u64;
        Ok(Some(What::Log(LogData { local_rank, stream, offset, data, written_wall_ms })))
    }
}

impl Cursor {
    /// Where a byte of the stream is stored in the copy.
    fn position(&self, offset: u64) -> u64 {
        let before = self.log.gaps.iter().filter(|gap| gap.offset < offset);
        self.start.saturating_add(before.fold(offset, |at, gap| at.saturating_sub(gap.len)))
    }

    /// Where the last lines begin, after the last gap; 0 lines: all.
    async fn tail_offset(&self, reader: &mut CopyReader, lines: u32) -> Option<u64> {
        if lines == 0 {
            return Some(0);
        }
        let size = self.log.size_bytes;
        let least =
            self.log.gaps.last().map_or(0, gap_end).max(size.saturating_sub(TAIL_BYTES_MAX));
        let mut window = LOG_READ_BYTES_MAX as u64;
        loop {
            let begin = size.saturating_sub(window).max(least);
            let bytes = reader.read_range(self.position(begin)..self.position(size)).await?;
            let at = last_lines_at(&bytes, lines) as u64;
            if at > 0 || begin == least {
                return Some(begin + at);
            }
            window *= 4;
        }
    }
}

fn gap_end(gap: &LogGap) -> u64 {
    gap.offset.saturating_add(gap.len)
}

/// The log that a source stands for. If the first rank of a node wrote nothing, it shows what its
/// launcher wrote, or why it was never started.
fn choose<'a>(
    index: &'a LogIndex,
    source: &LogSource,
    first_rank: u32,
    prepare: bool,
) -> Option<&'a IndexedLog> {
    let named = |name: &str| index.logs.iter().find(|log| log.name == name);
    let kind = if source.stream() == LogStream::Stderr { "err" } else { "out" };
    let of = |writer: &str| named(&format!("{writer}.{kind}"));
    match (prepare, source.local_rank) {
        (true, Finding::LOG_SOURCE) => named("findings"),
        (true, _) => of("prepare"),
        (false, 0) => {
            let own = of(&first_rank.to_string()).filter(|log| log.size_bytes > 0);
            own.or_else(|| of("launcher")).or_else(|| of("prepare"))
        }
        (false, local_rank) => of(&first_rank.saturating_add(local_rank).to_string()),
    }
}

/// When a range of a stream was written.
#[derive(Debug, PartialEq, Eq)]
struct Written {
    /// The end of the range.
    upto: u64,
    wall_ms: u64,
    /// It has no mark, so it was written after all marked bytes of all streams.
    is_last: bool,
}

fn written(log: &IndexedLog, offset: u64) -> Written {
    match log.marks.get(log.marks.partition_point(|mark| mark.size_bytes <= offset)) {
        Some(mark) if mark.size_bytes > offset => {
            Written { upto: mark.size_bytes, wall_ms: mark.wall_ms, is_last: false }
        }
        _ => Written { upto: log.size_bytes, wall_ms: log.modified_wall_ms, is_last: true },
    }
}

/// Where the bytes begin that were written at or after a time.
fn since_offset(log: &IndexedLog, wall_ms: u64) -> u64 {
    if log.modified_wall_ms < wall_ms {
        return log.size_bytes;
    }
    log.marks.iter().rfind(|mark| mark.wall_ms < wall_ms).map_or(0, |mark| mark.size_bytes)
}

/// The length of a piece of at least one byte, extended to the end of its last line.
fn whole_lines(buffer: &[u8], len: u64) -> usize {
    let len = usize::try_from(len).unwrap_or(usize::MAX).clamp(1, buffer.len());
    buffer[len - 1..].iter().position(|byte| *byte == b'\n').map_or(buffer.len(), |more| len + more)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::internal::LogMark;

    fn log(name: &str, size_bytes: u64) -> IndexedLog {
        IndexedLog { name: name.into(), size_bytes, ..IndexedLog::default() }
    }

    #[test]
    fn a_silent_first_rank_shows_why_it_never_started() {
        let logs = [("4.out", 3), ("4.err", 0), ("5.err", 1), ("prepare.err", 9), ("findings", 2)];
        let index = LogIndex { logs: logs.map(|(name, size)| log(name, size)).into() };
        let name = |local_rank, stream: LogStream, prepare| {
            let source = LogSource { local_rank, stream: stream.into(), offset: 0 };
            choose(&index, &source, 4, prepare).map(|log| log.name.as_str())
        };
        assert_eq!(name(0, LogStream::Stdout, false), Some("4.out"));
        assert_eq!(name(0, LogStream::Stderr, false), Some("prepare.err"));
        assert_eq!(name(1, LogStream::Stderr, false), Some("5.err"));
        assert_eq!(name(1, LogStream::Stdout, false), None);
        assert_eq!(name(0, LogStream::Stderr, true), Some("prepare.err"));
        assert_eq!(name(Finding::LOG_SOURCE, LogStream::Stderr, true), Some("findings"));
    }

    #[test]
    fn offsets_skip_gaps_and_find_their_times() {
        let mark = |size_bytes, wall_ms| LogMark { size_bytes, wall_ms };
        let log = IndexedLog {
            gaps: vec![LogGap { offset: 10, len: 70, ..LogGap::default() }],
            marks: vec![mark(10, 1_000), mark(90, 2_000)],
            modified_wall_ms: 3_000,
            ..log("0.out", 100)
        };
        assert_eq!([0, 1_001, 2_001, 3_001].map(|ms| since_offset(&log, ms)), [0, 10, 90, 100]);
        assert_eq!(written(&log, 10), Written { upto: 90, wall_ms: 2_000, is_last: false });
        assert_eq!(written(&log, 90), Written { upto: 100, wall_ms: 3_000, is_last: true });
        let cursor = Cursor { source: LogSource::default(), log, start: 500, buffer: Bytes::new() };
        assert_eq!([9, 80, 100].map(|offset| cursor.position(offset)), [509, 510, 530]);
    }

    #[test]
    fn a_piece_does_not_split_a_line() {
        assert_eq!([2, 3, 6, 99].map(|len| whole_lines(b"a\nbc\nde", len)), [2, 5, 7, 7]);
    }
}
