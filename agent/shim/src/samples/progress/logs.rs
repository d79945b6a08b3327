//! Reads the new bytes of an attempt's logs, with the times at which they were written.

use crate::limits::PROGRESS_LOG_BYTES_MAX;
use crate::samples::probe_effects::without_probe_lines;
use std::collections::BTreeMap;
use yard_agent_base::logs::{
    AttemptLogs, LogPiece, StreamInfo, StreamKind, StreamTimestamps, WriterId,
};
use yard_watchdog::rhythm::LogId;

/// Consecutive bytes of one log that share a timestamp, which is accurate to about a second.
pub(super) struct LogChunk {
    pub(super) log: LogId,
    pub(super) bytes: Vec<u8>,
    /// Whether bytes before these were skipped.
    pub(super) follows_gap: bool,
    pub(super) written_wall_ms: u64,
}

/// Reads the logs from these offsets, and advances the offsets. If the logs have grown by more than
/// `PROGRESS_LOG_BYTES_MAX`, only their ends are read. The chunks are sorted by time.
pub(super) fn read_new_chunks(
    logs: &AttemptLogs,
    offsets: &mut BTreeMap<LogId, u64>,
) -> Vec<LogChunk> {
    let with_new_len = |stream: StreamInfo| {
        let id = log_id(stream)?;
        let new_len = stream.size.saturating_sub(offsets.get(&id).copied().unwrap_or(0));
        (new_len > 0).then_some((new_len, id, stream))
    };
    let mut grown_streams: Vec<_> =
        logs.streams().unwrap_or_default().into_iter().filter_map(with_new_len).collect();
    // Each stream gets an equal share of the remaining bytes. The streams with the least new data
    // come first, so that the others get the unused part of their shares.
    grown_streams.sort_unstable();
    let mut remaining_bytes = PROGRESS_LOG_BYTES_MAX;
    let mut chunks = Vec::new();
    let remaining_counts = (1..=grown_streams.len() as u64).rev();
    for (remaining_count, (new_len, id, stream)) in remaining_counts.zip(grown_streams) {
        let len = new_len.min(remaining_bytes / remaining_count);
        remaining_bytes -= len;
        offsets.insert(id, stream.size);
        let follows_gap = len < new_len;
        read_stream(logs, (id, stream), stream.size - len, follows_gap, &mut chunks);
    }
    chunks.sort_by_key(|chunk| chunk.written_wall_ms);
    chunks
}

/// Reads a stream from `offset` up to `stream.size`, and appends the bytes to `chunks`.
fn read_stream(
    logs: &AttemptLogs,
    (log, stream): (LogId, StreamInfo),
    mut offset: u64,
    mut follows_gap: bool,
    chunks: &mut Vec<LogChunk>,
) {
    let Ok(reader) = logs.open(stream.writer, stream.kind) else { return };
    let timestamps = StreamTimestamps::read(&logs.path(stream.writer, stream.kind));
    let modified_wall_ms = reader.modified_wall_ms().unwrap_or(u64::MAX);
    while offset < stream.size {
        let mark = timestamps.mark_covering(offset);
        let end_offset = mark.map_or(stream.size, |mark| mark.stream_len.min(stream.size));
        // A mark records when the agent saw the stream at some length. That is up to a second after
        // the write, or later if the agent was down. So use the file's modification time if it is
        // earlier.
        let written_wall_ms = mark.map_or(u64::MAX, |mark| mark.wall_ms).min(modified_wall_ms);
        match reader.read(offset, (end_offset - offset) as usize) {
            Ok(LogPiece::Bytes(bytes)) if !bytes.is_empty() => {
                offset += bytes.len() as u64;
                let bytes = without_probe_lines(bytes);
                if !bytes.is_empty() {
                    chunks.push(LogChunk { log, bytes, follows_gap, written_wall_ms });
                    follows_gap = false;
                }
            }
            Ok(LogPiece::Gap { resume_offset, .. }) if resume_offset > offset => {
                offset = resume_offset;
                follows_gap = true;
            }
            Ok(LogPiece::Bytes(_) | LogPiece::Gap { .. }) | Err(_) => return,
        }
    }
}

/// Numbers the logs in the order of their ranks; `None` for the log of the prepare steps.
fn log_id(stream: StreamInfo) -> Option<LogId> {
    let writer_number = match stream.writer {
        WriterId::Rank(rank) => rank,
        WriterId::Launcher => u32::MAX,
        WriterId::Prepare => return None,
    };
    Some(2 * u64::from(writer_number) + u64::from(stream.kind == StreamKind::Stderr))
}
