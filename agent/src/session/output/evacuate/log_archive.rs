//! The logs of an attempt as an archive: one file per stream, and an index.
//!
//! Each file holds the bytes of its stream that the node still has. The index lists the deleted
//! ranges (gaps) and the timestamps, so that a coordinator can answer `yard logs` as this node
//! would.

use prost::Message;
use std::collections::HashMap;
use std::io::{self, Write};
use yard_agent_base::logs::{AttemptLogs, INTERRUPTED_REASON, LogPiece, LogStreamReader};
use yard_agent_base::task_files::FINDINGS_FILE;
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_proto::EVACUATED_LOG_INDEX_FILE;
use yard_proto::internal::{EvacuatedLogIndex, IndexedLog, LogGap, LogMark};
use yard_runtime::archive::{ContentId, Entry, EntryKind, Manifest};
use yard_runtime::digest::Sha256;

/// Writes the archive. Each log is read twice, for its hash and for its bytes. If it changes in
/// between, the receiver's hash check fails.
pub(super) fn write_archive(logs: &AttemptLogs, output: &mut dyn Write) -> io::Result<()> {
    let mut readers = Vec::new();
    for stream in logs.streams().map_err(io::Error::other)? {
        let path = logs.path(stream.writer, stream.kind);
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        readers.push((name, logs.open(stream.writer, stream.kind).map_err(io::Error::other)?));
    }
    // The attempt's findings, records of job steps, and library state (NCCL status files and flight
    // recorder dumps) are not listed as streams, but are archived like streams.
    readers.extend(logs.open_findings().map(|reader| (FINDINGS_FILE.to_string(), reader)));
    let step_records_name = yard_steps::record::RECORDS_FILE;
    readers.extend(logs.open_step_records().map(|reader| (step_records_name.to_string(), reader)));
    readers.extend(logs.open_library_state());
    let mut index = EvacuatedLogIndex::default();
    let mut entries = Vec::new();
    let mut reader_by_content: HashMap<ContentId, &LogStreamReader> = HashMap::new();
    for (name, reader) in &readers {
        let mut hasher = ContentHasher::default();
        let (size_bytes, mut gaps) = copy_stream(reader, &mut hasher)?;
        // A gap without a length marks an unknown end. The streams of ranks are named by number.
        if logs.is_interrupted() && name.starts_with(|first: char| first.is_ascii_digit()) {
            let reason = INTERRUPTED_REASON.into();
            gaps.push(LogGap { offset: size_bytes, reason, ..LogGap::default() });
        }
        let content_id = hasher.finish();
        entries.push(file_entry(name, content_id));
        reader_by_content.insert(content_id, reader);
        let modified_wall_ms = reader.modified_wall_ms().unwrap_or(0);
        let name = name.clone();
        let marks = read_marks(reader);
        index.logs.push(IndexedLog { name, size_bytes, gaps, marks, modified_wall_ms });
    }
    let index_bytes = index.encode_to_vec();
    let mut hasher = ContentHasher::default();
    hasher.write_all(&index_bytes)?;
    entries.push(file_entry(EVACUATED_LOG_INDEX_FILE, hasher.finish()));
    let manifest = Manifest::new(entries).map_err(io::Error::other)?;
    output.write_all(&Manifest::stream_prefix(&manifest.to_bytes()))?;
    for content_id in manifest.contents() {
        match reader_by_content.get(&content_id) {
            Some(reader) => drop(copy_stream(reader, output)?),
            // The index is the only content that is not a stream.
            None => output.write_all(&index_bytes)?,
        }
    }
    Ok(())
}

/// Writes the bytes of a stream that the node still has. Returns the stream's size, including its
/// gaps, and those gaps.
fn copy_stream(reader: &LogStreamReader, output: &mut dyn Write) -> io::Result<(u64, Vec<LogGap>)> {
    let mut offset = 0;
    let mut gaps = Vec::new();
    loop {
        match reader.read(offset, LOG_READ_BYTES_MAX).map_err(io::Error::other)? {
            LogPiece::Bytes(bytes) if !bytes.is_empty() => {
                output.write_all(&bytes)?;
                offset += bytes.len() as u64;
            }
            LogPiece::Gap { resume_offset, reason } if resume_offset > offset => {
                let len = resume_offset - offset;
                let reason = reason.into();
                gaps.push(LogGap { offset, len, reason, ..LogGap::default() });
                offset = resume_offset;
            }
            LogPiece::Bytes(_) | LogPiece::Gap { .. } => return Ok((offset, gaps)),
        }
    }
}

/// The timestamps of a stream. Each is a *mark*: the stream's size at a point in time.
fn read_marks(reader: &LogStreamReader) -> Vec<LogMark> {
    let timestamps = reader.timestamps();
    let marks = std::iter::successors(timestamps.mark_covering(0), |previous_mark| {
        timestamps
            .mark_covering(previous_mark.stream_len)
            .filter(|next_mark| next_mark.stream_len > previous_mark.stream_len)
    });
    marks.map(|mark| LogMark { size_bytes: mark.stream_len, wall_ms: mark.wall_ms }).collect()
}

fn file_entry(name: &str, content_id: ContentId) -> Entry {
    Entry { path: name.into(), kind: EntryKind::File { content: content_id, executable: false } }
}

/// Computes the [`ContentId`] of the bytes that are written to it.
#[derive(Default)]
struct ContentHasher {
    hash: Sha256,
    len: u64,
}

impl ContentHasher {
    fn finish(self) -> ContentId {
        ContentId { sha256: self.hash.finish(), len: self.len }
    }
}

impl Write for ContentHasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.hash.update(bytes);
        self.len += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use yard_agent_base::logs::{self, StreamTimestamps, WriterId};
    use yard_agent_base::paths::Paths;
    use yard_common::id::{AttemptNumber, JobId};

    #[test]
    fn the_archive_has_all_bytes_and_the_index_has_the_gaps() {
        let node_dir = tempfile::tempdir().unwrap();
        let unpack_dir = tempfile::tempdir().unwrap();
        let logs = AttemptLogs::new(&Paths::new(node_dir.path()), JobId(8), 0, AttemptNumber(1));
        let path = logs.path(WriterId::Rank(0), logs::StreamKind::Stdout);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let text: Vec<u8> = (0..500_000u32).flat_map(u32::to_le_bytes).collect();
        fs::write(&path, &text).unwrap();
        StreamTimestamps::default().record_stream_len(&path, 10, 1_000).unwrap();
        assert!(logs::enforce_size_limit(&path, 1 << 20).unwrap());
        for name in ["1.out", "prepare.err"] {
            fs::write(path.with_file_name(name), "the same\n").unwrap();
        }
        let mut archive = Vec::new();
        write_archive(&logs, &mut archive).unwrap();
        yard_runtime::archive::unpack(&archive[..], unpack_dir.path(), 1 << 20).unwrap();
        let read_unpacked = |name| fs::read(unpack_dir.path().join(name)).unwrap();
        let index =
            EvacuatedLogIndex::decode(&read_unpacked(EVACUATED_LOG_INDEX_FILE)[..]).unwrap();
        let log = &index.logs[0];
        assert_eq!((log.name.as_str(), log.size_bytes), ("0.out", text.len() as u64));
        assert_eq!(log.marks, [LogMark { size_bytes: 10, wall_ms: 1_000 }]);
        let [gap] = &log.gaps[..] else { panic!("{:?}", log.gaps) };
        let gap_start = gap.offset as usize;
        let gap_end = (gap.offset + gap.len) as usize;
        assert!(read_unpacked("0.out") == [&text[..gap_start], &text[gap_end..]].concat());
        assert_eq!([read_unpacked("1.out"), read_unpacked("prepare.err")], [b"the same\n"; 2]);
    }
}
