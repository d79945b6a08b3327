//! Merges the log streams of one node, in the order in which they were written.
//!
//! A **mark** records the size of a stream at a point in time. It *covers* the bytes up to that
//! size. Each periodic scan of the logs adds a mark to every stream that has grown, so the bytes
//! that no mark covers yet are the newest. The shim also records a stream's size whenever the
//! writes switch to another stream, which gives further marks between the scans.
//! [`StreamTimestamps`] holds the marks of one stream.
//!
//! The merge yields **pieces**: consecutive bytes of one stream, or a gap, where bytes were
//! deleted. A piece ends where another stream has older data. If that is within a complete line,
//! the piece is extended to the end of the line.

use super::DataError;
use super::logs::log_error_to_data_error;
use std::sync::Arc;
use yard_agent_base::logs::{LogPiece, LogStreamReader, StreamKind, StreamTimestamps};
use yard_common::limits::LOG_READ_BYTES_MAX;

/// How far a piece may be extended to reach the end of its line.
const LINE_EXTENSION_BYTES_MAX: usize = 64 * 1024;

/// The read position in one requested stream.
#[derive(Debug)]
pub(super) struct LogCursor {
    pub(super) local_rank: u32,
    pub(super) kind: StreamKind,
    pub(super) offset: u64,
    /// Whether the request resumes an interrupted read: the client has already received the stream
    /// up to the requested offset.
    pub(super) is_resumed: bool,
    /// `None` until the file exists.
    pub(super) reader: Option<Arc<LogStreamReader>>,
    /// The stream's marks, as last read from disk.
    marks: StreamTimestamps,
}

/// The next piece in write order.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NextPiece {
    pub(super) local_rank: u32,
    pub(super) kind: StreamKind,
    pub(super) offset: u64,
    pub(super) piece: LogPiece,
    /// The time by which the piece's first byte had been written.
    pub(super) written_wall_ms: Option<u64>,
}

impl LogCursor {
    pub(super) fn new(local_rank: u32, kind: StreamKind, offset: u64) -> LogCursor {
        LogCursor {
            local_rank,
            kind,
            offset,
            is_resumed: false,
            reader: None,
            marks: StreamTimestamps::default(),
        }
    }
}

/// Reads the next piece; `None` if there is no more data. With `should_split_by_time`, a piece ends
/// where the timestamp changes.
pub(super) fn read_next_piece(
    cursors: &mut [LogCursor],
    should_split_by_time: bool,
) -> Result<Option<NextPiece>, DataError> {
    if let Some(piece) = read_oldest_marked_piece(cursors, should_split_by_time)? {
        return Ok(Some(piece));
    }
    let mut unread_streams = Vec::new();
    for (index, cursor) in cursors.iter_mut().enumerate() {
        let Some(reader) = &cursor.reader else { continue };
        // A stream that has shrunk counts as unread too: it has a gap to report.
        if reader.size().map_err(log_error_to_data_error)? != cursor.offset {
            cursor.marks = reader.timestamps();
            unread_streams.push((reader.modified_wall_ms(), index));
        }
    }
    // The reloaded marks may cover more bytes.
    if let Some(piece) = read_oldest_marked_piece(cursors, should_split_by_time)? {
        return Ok(Some(piece));
    }
    // Order unmarked bytes by the modification time of their file.
    unread_streams.sort_unstable();
    for (modified_wall_ms, index) in unread_streams {
        let piece = read_piece(&mut cursors[index], LOG_READ_BYTES_MAX, modified_wall_ms)?;
        if piece.is_some() {
            return Ok(piece);
        }
    }
    Ok(None)
}

/// Reads the oldest piece that a mark covers.
fn read_oldest_marked_piece(
    cursors: &mut [LogCursor],
    should_split_by_time: bool,
) -> Result<Option<NextPiece>, DataError> {
    let mut oldest_time_and_index = None;
    let mut runner_up_time_and_index = None;
    for (index, cursor) in cursors.iter().enumerate().filter(|(_, cursor)| cursor.reader.is_some())
    {
        let Some(mark) = cursor.marks.mark_covering(cursor.offset) else { continue };
        let candidate = Some((mark.wall_ms, index));
        if oldest_time_and_index.is_none() || candidate < oldest_time_and_index {
            runner_up_time_and_index = oldest_time_and_index;
            oldest_time_and_index = candidate;
        } else if runner_up_time_and_index.is_none() || candidate < runner_up_time_and_index {
            runner_up_time_and_index = candidate;
        }
    }
    let Some((wall_ms, index)) = oldest_time_and_index else { return Ok(None) };
    let cursor = &mut cursors[index];
    let mark_end_offset =
        cursor.marks.mark_covering(cursor.offset).map_or(cursor.offset, |mark| mark.stream_len);
    let end_offset = match runner_up_time_and_index {
        _ if should_split_by_time => mark_end_offset,
        // Equal timestamps are ordered by index in `cursors`.
        Some((other_wall_ms, other_index)) => {
            let until_wall_ms =
                if index < other_index { other_wall_ms } else { other_wall_ms.saturating_sub(1) };
            cursor.marks.end_offset_written_until(cursor.offset, until_wall_ms).max(mark_end_offset)
        }
        None => u64::MAX,
    };
    let len = usize::try_from(end_offset - cursor.offset).unwrap_or(usize::MAX);
    read_piece(cursor, len, Some(wall_ms))
}

/// Reads `target_len` bytes, or fewer if fewer are available. If that length ends within a line,
/// also reads the rest of the line, provided that its end is within [`LINE_EXTENSION_BYTES_MAX`].
fn read_piece(
    cursor: &mut LogCursor,
    target_len: usize,
    written_wall_ms: Option<u64>,
) -> Result<Option<NextPiece>, DataError> {
    let Some(reader) = &cursor.reader else { return Ok(None) };
    let LogCursor { local_rank, kind, offset, .. } = *cursor;
    let mut piece = reader.read(offset, target_len).map_err(log_error_to_data_error)?;
    match &mut piece {
        LogPiece::Bytes(bytes) if bytes.is_empty() => return Ok(None),
        LogPiece::Bytes(bytes) => {
            if bytes.len() == target_len && bytes.last() != Some(&b'\n') {
                let next_offset = offset + bytes.len() as u64;
                if let LogPiece::Bytes(following_bytes) = reader
                    .read(next_offset, LINE_EXTENSION_BYTES_MAX)
                    .map_err(log_error_to_data_error)?
                    && let Some(newline_index) =
                        following_bytes.iter().position(|byte| *byte == b'\n')
                {
                    bytes.extend_from_slice(&following_bytes[..=newline_index]);
                }
            }
            cursor.offset += bytes.len() as u64;
        }
        LogPiece::Gap { resume_offset, .. } => cursor.offset = *resume_offset,
    }
    Ok(Some(NextPiece { local_rank, kind, offset, piece, written_wall_ms }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_base::logs::{AttemptLogs, WriterId};
    use yard_agent_base::paths::Paths;
    use yard_common::id::{AttemptNumber, JobId};

    /// Values of the `should_split_by_time` argument.
    const SPLIT_BY_TIME: bool = true;
    const DO_NOT_SPLIT: bool = false;

    struct TestStreams {
        _root: tempfile::TempDir,
        logs: AttemptLogs,
    }

    impl TestStreams {
        /// Writes the stdout and stderr of a rank. Each is given as its text and its marks, and a
        /// mark is `(size_bytes, wall_ms)`.
        fn new(stdout: (&str, &[(u64, u64)]), stderr: (&str, &[(u64, u64)])) -> TestStreams {
            let root = tempfile::tempdir().unwrap();
            let logs = AttemptLogs::new(&Paths::new(root.path()), JobId(8), 0, AttemptNumber(1));
            let rank_log = logs.path(WriterId::Rank(0), StreamKind::Stdout);
            std::fs::create_dir_all(rank_log.parent().unwrap()).unwrap();
            for (kind, (text, marks)) in
                [(StreamKind::Stdout, stdout), (StreamKind::Stderr, stderr)]
            {
                let path = logs.path(WriterId::Rank(0), kind);
                std::fs::write(&path, text).unwrap();
                let mut timestamps = StreamTimestamps::default();
                for &(size_bytes, wall_ms) in marks {
                    timestamps.record_stream_len(&path, size_bytes, wall_ms).unwrap();
                }
            }
            TestStreams { _root: root, logs }
        }

        /// The merged pieces and their timestamps.
        fn read_all(&self, should_split_by_time: bool) -> Vec<(String, Option<u64>)> {
            let open_cursor = |kind| LogCursor {
                reader: Some(Arc::new(self.logs.open(WriterId::Rank(0), kind).unwrap())),
                ..LogCursor::new(0, kind, 0)
            };
            let mut cursors = [StreamKind::Stdout, StreamKind::Stderr].map(open_cursor);
            let mut pieces = Vec::new();
            while let Some(next_piece) =
                read_next_piece(&mut cursors, should_split_by_time).unwrap()
            {
                let LogPiece::Bytes(bytes) = next_piece.piece else { panic!("{next_piece:?}") };
                pieces.push((String::from_utf8(bytes).unwrap(), next_piece.written_wall_ms));
            }
            pieces
        }
    }

    #[test]
    fn streams_are_merged_in_write_order() {
        let streams = TestStreams::new(
            ("epoch 1\nepoch 2\nepoch 3\n", &[(8, 100), (16, 200), (24, 300)]),
            ("warning\nend\n", &[(8, 250)]),
        );
        let piece = |text: &str, wall_ms| (text.to_string(), Some(wall_ms));
        let pieces = streams.read_all(DO_NOT_SPLIT);
        // The first two epoch lines form one piece, as no other stream was written between them.
        // Unmarked bytes come last.
        let expected =
            [piece("epoch 1\nepoch 2\n", 100), piece("warning\n", 250), piece("epoch 3\n", 300)];
        assert_eq!(pieces[..3], expected);
        let (unmarked_text, _) = &pieces[3];
        assert_eq!(unmarked_text, "end\n");
        let texts: Vec<_> =
            streams.read_all(SPLIT_BY_TIME).into_iter().map(|(text, _)| text).collect();
        assert_eq!(texts, ["epoch 1\n", "epoch 2\n", "warning\n", "epoch 3\n", "end\n"]);
    }

    #[test]
    fn a_line_is_not_split() {
        // A mark falls in the middle of a line.
        let streams =
            TestStreams::new(("a long line\nb\n", &[(6, 100), (14, 300)]), ("x\n", &[(2, 200)]));
        let texts: Vec<_> =
            streams.read_all(DO_NOT_SPLIT).into_iter().map(|(text, _)| text).collect();
        assert_eq!(texts, ["a long line\n", "x\n", "b\n"]);
    }
}
