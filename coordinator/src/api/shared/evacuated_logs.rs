//! Reads the logs that a node has evacuated, and answers a request as its agent would have.
//!
//! A node evacuates an attempt's logs as a copy of an output with a reserved name,
//! [`EVACUATED_LOGS_OUTPUT_NAME`]. That copy has one file per stream, and an index file
//! ([`EvacuatedLogIndex`]). For each stream, the index lists:
//!
//! - the *gaps*: ranges that the node dropped, and that the stream's file omits;
//! - the *marks*: the stream's size at known times.

use super::log_replicas::{last_lines_offset, may_have_evacuated_copies};
use super::refusal::Refusal;
use super::stored_files::{StoredTreeReader, output_request};
use crate::api::Api;
use crate::limits::{
    EVACUATED_LOG_INDEX_BYTES_MAX, EVACUATED_TAIL_SCAN_BYTES_MAX, LOG_READ_BYTES_MAX,
};
use bytes::Bytes;
use prost::Message;
use yard_common::id::NodeId;
use yard_core::launch::Finding;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{
    EvacuatedLogIndex, IndexedLog, LogData, LogEnd, LogGap, LogSource, ReadLogsRequest,
};
use yard_proto::v1::LogStream;
use yard_proto::{EVACUATED_LOG_INDEX_FILE, EVACUATED_LOGS_OUTPUT_NAME};
use yard_steps::record::{RECORDS_FILE, RECORDS_LOCAL_RANK};

/// Produces the response messages for one log request.
pub(crate) struct EvacuatedLogs {
    reader: StoredTreeReader,
    /// One cursor for each stream that has not been read to its end.
    cursors: Vec<Cursor>,
}

/// The position in one stream.
struct Cursor {
    source: LogSource,
    log: IndexedLog,
    /// The offset at which the stream's file starts in the copy, which stores all its files in one
    /// byte sequence.
    file_offset: u64,
    /// Bytes that were read ahead, from `source.offset` on.
    buffer: Bytes,
}

impl EvacuatedLogs {
    /// Opens the logs of the requested attempt on `node`, whose lowest rank is `first_rank`.
    /// Returns `None` if no reachable coordinator has them.
    pub(crate) async fn open(
        api: &Api,
        node: NodeId,
        first_rank: u32,
        log_request: &ReadLogsRequest,
    ) -> Option<EvacuatedLogs> {
        let assignment = log_request.assignment.filter(|_| {
            let (_, state) = api.raft.state();
            may_have_evacuated_copies(&state, node)
        })?;
        let mut reader = StoredTreeReader::new(
            api,
            output_request(node, &assignment, EVACUATED_LOGS_OUTPUT_NAME),
        );
        let files = reader.file_list().await?;
        let index_range = files
            .byte_range(EVACUATED_LOG_INDEX_FILE)
            .filter(|range| range.end - range.start <= EVACUATED_LOG_INDEX_BYTES_MAX)?;
        let index = EvacuatedLogIndex::decode(reader.read_range(index_range).await?).ok()?;
        let mut cursors = Vec::new();
        for source in &log_request.sources {
            let log = select_log(&index, source, first_rank, log_request.read_prepare_log)
                .cloned()
                .unwrap_or_default();
            let file_offset = files.byte_range(&log.name).map_or(0, |file| file.start);
            let mut cursor = Cursor { source: *source, log, file_offset, buffer: Bytes::new() };
            // A resumed stream continues at its offset, so the limit on lines does not apply.
            let tail_lines = if source.is_resumed { 0 } else { log_request.tail_lines };
            let tail_start = cursor.tail_offset(&mut reader, tail_lines).await?;
            let since_start = since_offset(&cursor.log, log_request.since_wall_ms);
            cursor.source.offset = source.offset.max(tail_start).max(since_start);
            cursors.push(cursor);
        }
        Some(EvacuatedLogs { reader, cursors })
    }

    /// The next message, in the order in which the streams were written.
    pub(crate) async fn next(&mut self) -> Result<Option<AgentPayload>, Refusal> {
        // The oldest data comes first, and the ends of the streams come last.
        let sort_key = |cursor_index: &usize| {
            let Cursor { source, log, .. } = &self.cursors[*cursor_index];
            let WriteTime { is_after_last_mark, wall_ms, .. } = write_time_at(log, source.offset);
            (source.offset >= log.size_bytes, is_after_last_mark, wall_ms)
        };
        let Some(cursor_index) = (0..self.cursors.len()).min_by_key(sort_key) else {
            return Ok(None);
        };
        let cursor = &mut self.cursors[cursor_index];
        let LogSource { local_rank, stream, offset, .. } = cursor.source;
        if offset >= cursor.log.size_bytes {
            // A gap without a length means that the end of the log may be lost.
            if let Some(gap) = cursor.log.gaps.pop_if(|gap| gap.len == 0) {
                return Ok(Some(AgentPayload::LogGap(LogGap {
                    local_rank,
                    stream,
                    offset,
                    ..gap
                })));
            }
            self.cursors.remove(cursor_index);
            return Ok(Some(AgentPayload::LogEnd(LogEnd {
                local_rank,
                stream,
                offset,
                complete: true,
            })));
        }
        let gap = cursor.log.gaps.iter().find(|gap| gap_end(gap) > offset);
        if let Some(gap) = gap.filter(|gap| gap.offset <= offset) {
            let len = gap_end(gap) - offset;
            let reason = gap.reason.clone();
            cursor.source.offset += len;
            return Ok(Some(AgentPayload::LogGap(LogGap {
                local_rank,
                stream,
                offset,
                len,
                reason,
            })));
        }
        if cursor.buffer.is_empty() {
            let bytes_before_gap = gap.map_or(cursor.log.size_bytes, |gap| gap.offset) - offset;
            let chunk = self.reader.read_chunk(cursor.offset_in_copy(offset)).await;
            if !chunk.bucket_problem.is_empty() {
                return Err(Refusal::unavailable(chunk.bucket_problem));
            }
            cursor.buffer = chunk.data;
            cursor.buffer.truncate(usize::try_from(bytes_before_gap).unwrap_or(usize::MAX));
        }
        if cursor.buffer.is_empty() {
            return Err(Refusal::unavailable("no coordinator that has a copy of the log responds"));
        }
        let WriteTime { end_offset: range_end, wall_ms: written_wall_ms, .. } =
            write_time_at(&cursor.log, offset);
        let data = cursor.buffer.split_to(whole_lines_len(&cursor.buffer, range_end - offset));
        cursor.source.offset += data.len() as u64;
        Ok(Some(AgentPayload::Log(LogData { local_rank, stream, offset, data, written_wall_ms })))
    }
}

impl Cursor {
    /// Maps an offset in the stream to its offset in the copy.
    fn offset_in_copy(&self, offset: u64) -> u64 {
        let earlier_gaps = self.log.gaps.iter().filter(|gap| gap.offset < offset);
        let offset_in_file =
            earlier_gaps.fold(offset, |position, gap| position.saturating_sub(gap.len));
        self.file_offset.saturating_add(offset_in_file)
    }

    /// The offset at which the last `line_count` lines start. The backward search stops at the last
    /// gap, or after `EVACUATED_TAIL_SCAN_BYTES_MAX` bytes. A `line_count` of 0 means no limit, and
    /// gives offset 0.
    async fn tail_offset(&self, reader: &mut StoredTreeReader, line_count: u32) -> Option<u64> {
        if line_count == 0 {
            return Some(0);
        }
        // A power failure leaves gaps at the end.
        let before = |end: u64, gap: &LogGap| if gap_end(gap) == end { gap.offset } else { end };
        let size = self.log.gaps.iter().rfold(self.log.size_bytes, before);
        let last_gap_end = self.log.gaps.iter().rfind(|gap| gap.offset < size).map_or(0, gap_end);
        let min_offset = last_gap_end.max(size.saturating_sub(EVACUATED_TAIL_SCAN_BYTES_MAX));
        let mut window_bytes = LOG_READ_BYTES_MAX as u64;
        loop {
            let window_start = size.saturating_sub(window_bytes).max(min_offset);
            let bytes = reader
                .read_range(self.offset_in_copy(window_start)..self.offset_in_copy(size))
                .await?;
            let offset_in_window = last_lines_offset(&bytes, line_count) as u64;
            if offset_in_window > 0 || window_start == min_offset {
                return Some(window_start + offset_in_window);
            }
            window_bytes *= 4;
        }
    }
}

fn gap_end(gap: &LogGap) -> u64 {
    gap.offset.saturating_add(gap.len)
}

/// Selects the log for a requested source. If the first rank of a node wrote nothing, falls back to
/// the launcher's log, and then to the prepare log, which shows why the rank never started.
fn select_log<'a>(
    index: &'a EvacuatedLogIndex,
    source: &LogSource,
    first_rank: u32,
    is_prepare_log: bool,
) -> Option<&'a IndexedLog> {
    let log_named = |name: &str| index.logs.iter().find(|log| log.name == name);
    let extension = if source.stream() == LogStream::Stderr { "err" } else { "out" };
    let log_of = |writer: &str| log_named(&format!("{writer}.{extension}"));
    match (is_prepare_log, source.local_rank) {
        // In a request for the prepare log, two special ranks select other files: the node's
        // findings, and the records of the job's steps.
        (true, Finding::FINDINGS_FILE_LOCAL_RANK) => log_named("findings"),
        (true, RECORDS_LOCAL_RANK) => log_named(RECORDS_FILE),
        (true, _) => log_of("prepare"),
        (false, 0) => {
            let rank_log = log_of(&first_rank.to_string()).filter(|log| log.size_bytes > 0);
            rank_log.or_else(|| log_of("launcher")).or_else(|| log_of("prepare"))
        }
        (false, local_rank) => log_of(&first_rank.saturating_add(local_rank).to_string()),
    }
}

/// The write time of a range of a stream.
#[derive(Debug, PartialEq, Eq)]
struct WriteTime {
    /// The offset at which the range ends.
    end_offset: u64,
    wall_ms: u64,
    /// Whether the range follows the stream's last mark. Such a range was written after all marked
    /// bytes of all streams.
    is_after_last_mark: bool,
}

/// The write time of the range that contains `offset`.
fn write_time_at(log: &IndexedLog, offset: u64) -> WriteTime {
    match log.marks.get(log.marks.partition_point(|mark| mark.size_bytes <= offset)) {
        Some(mark) if mark.size_bytes > offset => WriteTime {
            end_offset: mark.size_bytes,
            wall_ms: mark.wall_ms,
            is_after_last_mark: false,
        },
        _ => WriteTime {
            end_offset: log.size_bytes,
            wall_ms: log.modified_wall_ms,
            is_after_last_mark: true,
        },
    }
}

/// The offset of the first byte that was written at or after `since_wall_ms`.
fn since_offset(log: &IndexedLog, since_wall_ms: u64) -> u64 {
    if log.modified_wall_ms < since_wall_ms {
        return log.size_bytes;
    }
    log.marks.iter().rfind(|mark| mark.wall_ms < since_wall_ms).map_or(0, |mark| mark.size_bytes)
}

/// The length of the shortest prefix of `buffer` that has at least `len_min` bytes (and at least
/// one), and that ends with a newline. Returns the whole length if there is no such prefix.
fn whole_lines_len(buffer: &[u8], len_min: u64) -> usize {
    let len_min = usize::try_from(len_min).unwrap_or(usize::MAX).clamp(1, buffer.len());
    buffer[len_min - 1..]
        .iter()
        .position(|byte| *byte == b'\n')
        .map_or(buffer.len(), |bytes_to_newline| len_min + bytes_to_newline)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::internal::LogMark;

    fn indexed_log(name: &str, size_bytes: u64) -> IndexedLog {
        IndexedLog { name: name.into(), size_bytes, ..IndexedLog::default() }
    }

    #[test]
    fn empty_log_of_first_rank_falls_back_to_prepare_log() {
        let logs = [("4.out", 3), ("4.err", 0), ("5.err", 1), ("prepare.err", 9), ("findings", 2)];
        let index =
            EvacuatedLogIndex { logs: logs.map(|(name, size)| indexed_log(name, size)).into() };
        let first_rank = 4;
        let selected_name = |local_rank, stream: LogStream, is_prepare_log| {
            let source = LogSource { local_rank, stream: stream.into(), ..LogSource::default() };
            select_log(&index, &source, first_rank, is_prepare_log).map(|log| log.name.as_str())
        };
        let rank_log = |local_rank, stream| selected_name(local_rank, stream, false);
        let prepare_log = |local_rank, stream| selected_name(local_rank, stream, true);
        assert_eq!(rank_log(0, LogStream::Stdout), Some("4.out"));
        assert_eq!(rank_log(0, LogStream::Stderr), Some("prepare.err"));
        assert_eq!(rank_log(1, LogStream::Stderr), Some("5.err"));
        assert_eq!(rank_log(1, LogStream::Stdout), None);
        assert_eq!(prepare_log(0, LogStream::Stderr), Some("prepare.err"));
        assert_eq!(
            prepare_log(Finding::FINDINGS_FILE_LOCAL_RANK, LogStream::Stderr),
            Some("findings")
        );
    }

    #[test]
    fn offsets_map_to_write_times_and_skip_gaps_in_the_copy() {
        let mark = |size_bytes, wall_ms| LogMark { size_bytes, wall_ms };
        let log = IndexedLog {
            gaps: vec![LogGap { offset: 10, len: 70, ..LogGap::default() }],
            marks: vec![mark(10, 1_000), mark(90, 2_000)],
            modified_wall_ms: 3_000,
            ..indexed_log("0.out", 100)
        };
        assert_eq!(
            [0, 1_001, 2_001, 3_001].map(|wall_ms| since_offset(&log, wall_ms)),
            [0, 10, 90, 100]
        );
        assert_eq!(
            write_time_at(&log, 10),
            WriteTime { end_offset: 90, wall_ms: 2_000, is_after_last_mark: false }
        );
        assert_eq!(
            write_time_at(&log, 90),
            WriteTime { end_offset: 100, wall_ms: 3_000, is_after_last_mark: true }
        );
        let cursor =
            Cursor { source: LogSource::default(), log, file_offset: 500, buffer: Bytes::new() };
        assert_eq!([9, 80, 100].map(|offset| cursor.offset_in_copy(offset)), [509, 510, 530]);
    }

    #[test]
    fn chunks_end_at_line_boundaries() {
        assert_eq!([2, 3, 6, 99].map(|len| whole_lines_len(b"a\nbc\nde", len)), [2, 5, 7, 7]);
    }
}
