//! Streams the logs of ranks to a client, from the requested offsets.
//!
//! **Invariants:** offsets are those of the log files, so that a client can resume after a
//! reconnect. Each file is read once more after the ranks are known to have exited, so that no data
//! is missed.

use super::attempt_ref::{AttemptPhase, AttemptRef};
use super::log_merge::{LogCursor, NextPiece, read_next_piece};
use super::{DataError, Reply, ReplySender, ServeError, run_blocking};
use crate::limits::{LOG_READ_BYTES_MAX, LOG_STREAMS_MAX, LOG_TAIL_SCAN_BYTES_MAX};
use crate::session::SessionState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_agent_base::logs::INTERRUPTED_REASON;
use yard_agent_base::logs::{
    AttemptLogs, LogError, LogPiece, LogStreamReader, StreamKind, WriterId,
};
use yard_core::launch::Finding;
use yard_proto::internal::{LogData, LogEnd, LogGap, LogSource, ReadLogsRequest};
use yard_proto::v1::LogStream;
use yard_watchdog::errors::FAILURE_STACKS_LOCAL_RANK;

/// While no file grows, the poll interval doubles from this value up to the maximum.
const POLL_INTERVAL_MS_MIN: u64 = 20;
const POLL_INTERVAL_MS_MAX: u64 = 500;
/// How long to wait for an assignment that this node does not know: the desired set that contains
/// it may be in transit.
const UNKNOWN_ASSIGNMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Serves a request for logs.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: ReadLogsRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let attempt_ref = AttemptRef::new(session, request.assignment)?;
    let logs =
        AttemptLogs::new(&session.paths, attempt_ref.job, attempt_ref.task, attempt_ref.attempt);
    let cursors = cursors_for_sources(&request.sources)?;
    let start_filter =
        StartFilter { tail_lines: request.tail_lines, since_wall_ms: request.since_wall_ms };
    let files = LogFiles {
        attempt_ref: attempt_ref.clone(),
        logs,
        cursors,
        start_filter,
        should_split_by_time: request.include_times,
        // Despite its name, `read_prepare_log` also selects the other files that no rank writes.
        reads_non_rank_files: request.read_prepare_log,
        first_rank: None,
        has_opened_existing_files: false,
    };
    send_logs(attempt_ref, files, request.follow, replies).await
}

fn cursors_for_sources(sources: &[LogSource]) -> Result<Vec<LogCursor>, DataError> {
    let mut cursors = Vec::new();
    for source in sources {
        let kinds: &[StreamKind] = match source.stream() {
            LogStream::Stdout => &[StreamKind::Stdout],
            LogStream::Stderr => &[StreamKind::Stderr],
            LogStream::Unspecified => &[StreamKind::Stdout, StreamKind::Stderr],
        };
        for kind in kinds {
            let mut cursor = LogCursor::new(source.local_rank, *kind, source.offset);
            cursor.is_resumed = source.is_resumed;
            cursors.push(cursor);
        }
        if cursors.len() > LOG_STREAMS_MAX {
            return Err(DataError::limit_exceeded(format!(
                "the request has more than {LOG_STREAMS_MAX} streams"
            )));
        }
    }
    if cursors.is_empty() {
        return Err(DataError::not_found("the request does not specify a log stream"));
    }
    Ok(cursors)
}

/// The files of one request for logs. All methods perform blocking I/O.
struct LogFiles {
    attempt_ref: AttemptRef,
    logs: AttemptLogs,
    cursors: Vec<LogCursor>,
    start_filter: StartFilter,
    /// Whether pieces are split where the timestamp changes.
    should_split_by_time: bool,
    /// Whether the request is for files other than the ranks' logs: the log of the prepare steps,
    /// the findings, the records of job steps, or the stacks at a failure.
    reads_non_rank_files: bool,
    /// The gang-wide number of the assignment's first rank; `None` until it is known.
    first_rank: Option<u32>,
    /// Whether the files that existed at the start of the request have been opened. Files that
    /// appear later are sent in full.
    has_opened_existing_files: bool,
}

/// Selects how much of the beginning of a log is skipped.
#[derive(Clone, Copy, Debug)]
struct StartFilter {
    /// The number of last lines to send; 0 sends all.
    tail_lines: u32,
    /// Skips bytes that were written before this time; 0 skips none.
    since_wall_ms: u64,
}

/// Sends the logs that exist. With `should_follow`, continues until the attempt has finished.
async fn send_logs(
    mut attempt_ref: AttemptRef,
    mut files: LogFiles,
    should_follow: bool,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let started_at = Instant::now();
    let mut poll_interval_ms = POLL_INTERVAL_MS_MIN;
    let mut phase = attempt_ref.fetch_phase().await?;
    loop {
        let is_unknown = phase == AttemptPhase::Unknown;
        if is_unknown && (!should_follow || started_at.elapsed() > UNKNOWN_ASSIGNMENT_TIMEOUT) {
            let message = "the node has no logs of this attempt: it has not started, \
                           or its logs were deleted, or lost in a power failure";
            return Err(DataError::not_found(message).into());
        }
        let has_finished = phase == AttemptPhase::Finished;
        // One blocking call per piece: switching threads costs as much as reading the piece.
        let read_piece = move || files.next_piece(has_finished).map(|piece| (files, piece));
        let next_piece;
        (files, next_piece) = run_blocking(read_piece).await?;
        if let Some(piece) = next_piece {
            replies.send(piece_to_reply(piece)).await?;
            poll_interval_ms = POLL_INTERVAL_MS_MIN;
            continue;
        }
        if !is_unknown && (!should_follow || has_finished) {
            if !files.reads_non_rank_files && files.logs.is_interrupted() {
                send_interruption_gaps(&files.cursors, replies).await?;
            }
            return send_end_markers(&files.cursors, has_finished, replies).await;
        }
        sleep(Duration::from_millis(poll_interval_ms)).await;
        poll_interval_ms = (poll_interval_ms * 2).min(POLL_INTERVAL_MS_MAX);
        phase = attempt_ref.fetch_phase().await?;
    }
}

fn piece_to_reply(next_piece: NextPiece) -> Reply {
    let NextPiece { local_rank, kind, offset, piece, written_wall_ms } = next_piece;
    let stream = stream_to_proto(kind);
    match piece {
        LogPiece::Bytes(bytes) => {
            let data = bytes.into();
            let written_wall_ms = written_wall_ms.unwrap_or(0);
            Reply::Log(LogData { local_rank, stream, offset, data, written_wall_ms })
        }
        LogPiece::Gap { resume_offset, reason } => {
            let len = resume_offset.saturating_sub(offset);
            let reason = reason.to_string();
            Reply::LogGap(LogGap { local_rank, stream, offset, len, reason })
        }
    }
}

/// Sends a gap of unknown length at the end of each stream.
async fn send_interruption_gaps(
    cursors: &[LogCursor],
    replies: &ReplySender,
) -> Result<(), ServeError> {
    for &LogCursor { local_rank, kind, offset, .. } in cursors {
        let piece = LogPiece::Gap { resume_offset: offset, reason: INTERRUPTED_REASON };
        let gap = NextPiece { local_rank, kind, offset, piece, written_wall_ms: None };
        replies.send(piece_to_reply(gap)).await?;
    }
    Ok(())
}

/// Sends the end marker of each stream.
async fn send_end_markers(
    cursors: &[LogCursor],
    is_complete: bool,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    for LogCursor { local_rank, kind, offset, .. } in cursors {
        let stream = stream_to_proto(*kind);
        let end =
            LogEnd { local_rank: *local_rank, stream, offset: *offset, complete: is_complete };
        replies.send(Reply::LogEnd(end)).await?;
    }
    Ok(())
}

impl LogFiles {
    /// Opens the files that have appeared, and reads the next piece in write order.
    fn next_piece(&mut self, has_attempt_finished: bool) -> Result<Option<NextPiece>, DataError> {
        if self.first_rank.is_none() && !self.reads_non_rank_files {
            self.first_rank = self.attempt_ref.first_rank()?;
        }
        for index in 0..self.cursors.len() {
            if self.cursors[index].reader.is_none() {
                self.open_cursor_file(index, has_attempt_finished)?;
            }
        }
        // The logs of ranks cannot be opened until `first_rank` is known. Before that, files may
        // exist that the loop above has not opened.
        self.has_opened_existing_files |= self.reads_non_rank_files || self.first_rank.is_some();
        read_next_piece(&mut self.cursors, self.should_split_by_time)
    }

    /// Opens the file of a stream, if it exists yet.
    fn open_cursor_file(
        &mut self,
        cursor_index: usize,
        has_attempt_finished: bool,
    ) -> Result<(), DataError> {
        let LogCursor { local_rank, kind, offset, is_resumed, .. } = self.cursors[cursor_index];
        let requested_log = self.open_requested_log(local_rank, kind)?;
        let fallback = if self.reads_non_rank_files {
            None
        } else {
            let rank_log = requested_log.as_ref();
            open_fallback_log(&self.logs, rank_log, local_rank, kind, has_attempt_finished)?
        };
        // A file may appear after the request started, since most are created on the first write.
        // All of such a file is new to the client, so the start filter does not apply.
        let is_new_file = self.has_opened_existing_files && fallback.is_none();
        let Some(reader) = fallback.or(requested_log) else { return Ok(()) };
        // In a resumed stream, `tail_lines` would skip lines that were written in the meantime.
        let tail_lines = if is_resumed { 0 } else { self.start_filter.tail_lines };
        let start_filter = StartFilter { tail_lines, ..self.start_filter };
        let start_offset = if is_new_file { 0 } else { start_filter.start_offset(&reader)? };
        // `LogStreamReader` takes an offset beyond the end as proof that the job has truncated its
        // log, and records that for all readers. A client's offset proves nothing, so limit it to
        // the file's size.
        let size = reader.size().map_err(log_error_to_data_error)?;
        let cursor = &mut self.cursors[cursor_index];
        cursor.offset = offset.min(size).max(start_offset);
        cursor.reader = Some(Arc::new(reader));
        Ok(())
    }

    /// Opens the file that a local rank and a stream select; `None` if it does not exist yet.
    fn open_requested_log(
        &self,
        local_rank: u32,
        kind: StreamKind,
    ) -> Result<Option<LogStreamReader>, DataError> {
        let logs = &self.logs;
        if !self.reads_non_rank_files {
            let Some(first_rank) = self.first_rank else { return Ok(None) };
            let rank = AttemptRef::global_rank(first_rank, local_rank)?;
            return open_if_exists(logs, WriterId::Rank(rank), kind);
        }
        // In such a request, `local_rank` is not a rank, and selects a file instead.
        Ok(match local_rank {
            Finding::FINDINGS_FILE_LOCAL_RANK => logs.open_findings(),
            yard_steps::record::RECORDS_LOCAL_RANK => logs.open_step_records(),
            yard_steps::tails::TAILS_LOCAL_RANK => logs.open_step_tails(),
            FAILURE_STACKS_LOCAL_RANK => {
                logs.open_failure_stacks(self.attempt_ref.assignment_id.group_index)
            }
            _ => open_if_exists(logs, WriterId::Prepare, kind)?,
        })
    }
}

fn open_if_exists(
    logs: &AttemptLogs,
    writer: WriterId,
    kind: StreamKind,
) -> Result<Option<LogStreamReader>, DataError> {
    match logs.open(writer, kind) {
        Ok(reader) => Ok(Some(reader)),
        Err(LogError::Missing) => Ok(None),
        Err(error) => Err(log_error_to_data_error(error)),
    }
}

/// Opens the launcher's log or the prepare log as a substitute for a stream of the node's first
/// rank, if the attempt has finished and that stream is empty. The substitute may explain why the
/// job failed to start.
fn open_fallback_log(
    logs: &AttemptLogs,
    rank_log: Option<&LogStreamReader>,
    local_rank: u32,
    kind: StreamKind,
    has_finished: bool,
) -> Result<Option<LogStreamReader>, DataError> {
    let has_rank_written = match rank_log {
        Some(reader) => reader.size().map_err(log_error_to_data_error)? > 0,
        None => false,
    };
    if has_rank_written || !has_finished || local_rank != 0 {
        return Ok(None);
    }
    for writer in [WriterId::Launcher, WriterId::Prepare] {
        if let Some(reader) = open_if_exists(logs, writer, kind)? {
            return Ok(Some(reader));
        }
    }
    Ok(None)
}

impl StartFilter {
    /// The offset of the first byte to send.
    fn start_offset(self, reader: &LogStreamReader) -> Result<u64, DataError> {
        let tail_start = match self.tail_lines {
            0 => 0,
            line_count => tail_offset(reader, line_count)?,
        };
        let since_start = match self.since_wall_ms {
            0 => 0,
            since_wall_ms => since_offset(reader, since_wall_ms)?,
        };
        Ok(tail_start.max(since_start))
    }
}

/// The offset of the first byte written at or after `wall_ms`. The agent records timestamps by
/// polling the sizes of the files, about once a second. A stream that was written entirely between
/// two polls has no timestamps; its file's modification time then applies to all of its bytes.
fn since_offset(reader: &LogStreamReader, wall_ms: u64) -> Result<u64, DataError> {
    if reader.modified_wall_ms().is_some_and(|modified_wall_ms| modified_wall_ms < wall_ms) {
        return reader.size().map_err(log_error_to_data_error);
    }
    Ok(reader.timestamps().first_offset_written_since(wall_ms).unwrap_or(0))
}

fn stream_to_proto(kind: StreamKind) -> i32 {
    match kind {
        StreamKind::Stdout => LogStream::Stdout,
        StreamKind::Stderr => LogStream::Stderr,
    }
    .into()
}

/// The offset at which the last `line_count` lines start. The result is at most
/// [`LOG_TAIL_SCAN_BYTES_MAX`] before the end, and no gap follows it.
fn tail_offset(reader: &LogStreamReader, line_count: u32) -> Result<u64, DataError> {
    let size = reader.size().map_err(log_error_to_data_error)?;
    let mut min_offset = size.saturating_sub(LOG_TAIL_SCAN_BYTES_MAX);
    let mut chunk_end = size;
    let mut newline_count = 0u32;
    while chunk_end > min_offset {
        let chunk_start = chunk_end.saturating_sub(LOG_READ_BYTES_MAX as u64).max(min_offset);
        let (bytes_start, bytes) = read_after_last_gap(reader, chunk_start, chunk_end)?;
        if bytes_start > chunk_start {
            min_offset = bytes_start;
        }
        for (index, byte) in bytes.iter().enumerate().rev() {
            let offset = bytes_start + index as u64;
            // The final newline does not start another line.
            if *byte == b'\n' && offset + 1 < size {
                newline_count += 1;
                if newline_count == line_count {
                    return Ok(offset + 1);
                }
            }
        }
        chunk_end = bytes_start.min(chunk_end);
    }
    Ok(min_offset)
}

/// Reads a range of a stream. Returns the offset and the bytes of the part after its last gap.
fn read_after_last_gap(
    reader: &LogStreamReader,
    mut start: u64,
    end: u64,
) -> Result<(u64, Vec<u8>), DataError> {
    let mut bytes = Vec::new();
    loop {
        let offset = start + bytes.len() as u64;
        let len = usize::try_from(end.saturating_sub(offset)).unwrap_or(usize::MAX);
        if len == 0 {
            return Ok((start, bytes));
        }
        match reader.read(offset, len).map_err(log_error_to_data_error)? {
            // A file that was just truncated yields no bytes.
            LogPiece::Bytes(chunk) if chunk.is_empty() => return Ok((start, bytes)),
            LogPiece::Bytes(chunk) => bytes.extend_from_slice(&chunk),
            // Restart after the gap.
            LogPiece::Gap { resume_offset, .. } => {
                start = resume_offset.max(offset + 1);
                bytes = Vec::new();
            }
        }
    }
}

pub(super) fn log_error_to_data_error(error: LogError) -> DataError {
    match error {
        LogError::Missing => DataError::not_found(error.to_string()),
        LogError::Io(source) => DataError::io(format!("cannot read the log: {source}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_base::logs::StreamTimestamps;
    use yard_agent_base::paths::Paths;
    use yard_common::id::{AttemptNumber, JobId};

    fn create_logs(files: &[(&str, &str)]) -> (tempfile::TempDir, AttemptLogs) {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let log_dir = paths.attempt_logs(JobId(8), 3, AttemptNumber(1));
        std::fs::create_dir_all(&log_dir).unwrap();
        for (name, text) in files {
            std::fs::write(log_dir.join(name), text).unwrap();
        }
        (directory, AttemptLogs::new(&paths, JobId(8), 3, AttemptNumber(1)))
    }

    #[test]
    fn the_tail_starts_after_a_newline() {
        for (text, line_count, expected_offset) in [
            ("a\nb\nc\n", 1, 4),
            ("a\nb\nc\n", 2, 2),
            ("a\nb\nc\n", 9, 0),
            ("a\nb\nunfinished", 1, 4),
            ("\n\n\n", 2, 1),
            ("", 3, 0),
        ] {
            let (_directory, logs) = create_logs(&[("0.out", text)]);
            let reader = logs.open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
            assert_eq!(
                tail_offset(&reader, line_count).unwrap(),
                expected_offset,
                "{text:?}, {line_count}"
            );
        }
    }

    #[test]
    fn a_tail_may_span_several_reads() {
        let long_line = "x".repeat(LOG_READ_BYTES_MAX);
        let text = format!("a\n{long_line}\nb\n");
        let (_directory, logs) = create_logs(&[("0.out", &text)]);
        let reader = logs.open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
        assert_eq!(tail_offset(&reader, 2).unwrap(), 2);
    }

    #[test]
    fn the_tail_starts_after_a_gap() {
        let text: String = (0..400_000).map(|number| format!("line {number}\n")).collect();
        let (_directory, logs) = create_logs(&[("0.out", &text)]);
        yard_agent_base::logs::enforce_size_limit(
            &logs.path(WriterId::Rank(0), StreamKind::Stdout),
            1 << 20,
        )
        .unwrap();
        let reader = logs.open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
        let offset = tail_offset(&reader, 3).unwrap() as usize;
        assert_eq!(&text[offset..], "line 399997\nline 399998\nline 399999\n");
        // A request for more lines than remain starts right after the gap.
        let offset = tail_offset(&reader, 399_999).unwrap();
        let LogPiece::Bytes(bytes) = reader.read(offset, 100).unwrap() else { panic!() };
        assert_eq!(bytes, text.as_bytes()[offset as usize..][..100]);
        assert!(matches!(reader.read(offset - 1, 100).unwrap(), LogPiece::Gap { .. }));
    }

    #[test]
    fn the_since_filter_skips_older_bytes() {
        let (_directory, logs) = create_logs(&[("0.out", "old new")]);
        let path = logs.path(WriterId::Rank(0), StreamKind::Stdout);
        let reader = logs.open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
        let modified_wall_ms = reader.modified_wall_ms().unwrap();
        let start_offset = |tail_lines, since_wall_ms| {
            StartFilter { tail_lines, since_wall_ms }.start_offset(&reader).unwrap()
        };
        assert_eq!(
            start_offset(0, modified_wall_ms - 5_000),
            0,
            "without timestamps nothing is skipped"
        );
        let mut timestamps = StreamTimestamps::default();
        timestamps.record_stream_len(&path, 4, modified_wall_ms - 9_000).unwrap();
        timestamps.record_stream_len(&path, 7, modified_wall_ms).unwrap();
        assert_eq!(start_offset(0, modified_wall_ms - 5_000), 4);
        assert_eq!(start_offset(0, modified_wall_ms + 1), 7);
    }

    #[test]
    fn a_rank_without_logs_shows_the_launchers_log() {
        let (_directory, logs) = create_logs(&[
            ("0.err", ""),
            ("1.err", ""),
            ("launcher.err", "no mpirun"),
            ("0.out", "x"),
        ]);
        let shown_text = |rank: u32, kind, has_finished| {
            let rank_log = open_if_exists(&logs, WriterId::Rank(rank), kind).unwrap();
            let fallback =
                open_fallback_log(&logs, rank_log.as_ref(), rank, kind, has_finished).unwrap();
            let shown_log = fallback.or(rank_log).unwrap();
            match shown_log.read(0, 100).unwrap() {
                LogPiece::Bytes(bytes) => String::from_utf8(bytes).unwrap(),
                gap @ LogPiece::Gap { .. } => panic!("{gap:?}"),
            }
        };
        let after_finish = |rank, kind| shown_text(rank, kind, true);
        let while_running = |rank, kind| shown_text(rank, kind, false);
        assert_eq!(after_finish(0, StreamKind::Stderr), "no mpirun");
        assert_eq!(while_running(0, StreamKind::Stderr), "");
        assert_eq!(after_finish(1, StreamKind::Stderr), "");
        assert_eq!(after_finish(0, StreamKind::Stdout), "x");
    }
}
