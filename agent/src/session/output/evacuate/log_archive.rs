//! The logs of an attempt as an archive: one file per stream, and an index.
//!
//! A file holds the bytes that the node still has. The index lists the gaps and the timestamps, so
//! that a coordinator can answer `yard logs` as this node would.

use prost::Message;
use std::collections::HashMap;
use std::io::{self, Write};
use yard_agent_base::logs::{AttemptLogs, FINDINGS, Piece, Reader};
use yard_common::limits::LOG_READ_BYTES_MAX;
use yard_proto::EVACUATED_LOG_INDEX;
use yard_proto::internal::{IndexedLog, LogGap, LogIndex, LogMark};
use yard_runtime::archive::{Content, Entry, Kind, Manifest};
use yard_runtime::digest::Sha256;

/// Writes the archive. Each log is read twice, for its hash and for its bytes. If it changes in
/// between, the receiver's hash check fails.
pub(super) fn write(logs: &AttemptLogs, output: &mut dyn Write) -> io::Result<()> {
    let mut readers = Vec::new();
    for stream in logs.streams().map_err(io::Error::other)? {
        let path = logs.path(stream.writer, stream.kind);
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        readers.push((name, logs.open(stream.writer, stream.kind).map_err(io::Error::other)?));
    }
    readers.extend(logs.findings().map(|reader| (FINDINGS.to_string(), reader)));
    let mut index = LogIndex::default();
    let mut entries = Vec::new();
    let mut reader_by_content: HashMap<Content, &Reader> = HashMap::new();
    for (name, reader) in &readers {
        let mut hasher = Hasher::default();
        let (size_bytes, gaps) = copy(reader, &mut hasher)?;
        let content = hasher.finish();
        entries.push(file(name, content));
        reader_by_content.insert(content, reader);
        let modified_wall_ms = reader.modified_wall_ms().unwrap_or(0);
        let name = name.clone();
        let marks = marks(reader);
        index.logs.push(IndexedLog { name, size_bytes, gaps, marks, modified_wall_ms });
    }
    let index = index.encode_to_vec();
    let mut hasher = Hasher::default();
    hasher.write_all(&index)?;
    entries.push(file(EVACUATED_LOG_INDEX, hasher.finish()));
    let manifest = Manifest::new(entries).map_err(io::Error::other)?;
    output.write_all(&Manifest::head_of(&manifest.to_bytes()))?;
    for content in manifest.contents() {
        match reader_by_content.get(&content) {
            Some(reader) => drop(copy(reader, output)?),
            None => output.write_all(&index)?,
        }
    }
    Ok(())
}

/// Writes the bytes of a stream. Returns its size and its gaps.
fn copy(reader: &Reader, output: &mut dyn Write) -> io::Result<(u64, Vec<LogGap>)> {
    let mut offset = 0;
    let mut gaps = Vec::new();
    loop {
        match reader.read(offset, LOG_READ_BYTES_MAX).map_err(io::Error::other)? {
            Piece::Bytes(bytes) if !bytes.is_empty() => {
                output.write_all(&bytes)?;
                offset += bytes.len() as u64;
            }
            Piece::Gap { upto: gap_end, reason } if gap_end > offset => {
                let len = gap_end - offset;
                let reason = reason.into();
                gaps.push(LogGap { offset, len, reason, ..LogGap::default() });
                offset = gap_end;
            }
            Piece::Bytes(_) | Piece::Gap { .. } => return Ok((offset, gaps)),
        }
    }
}

/// The timestamps of a stream: each mark is its size at a point in time.
fn marks(reader: &Reader) -> Vec<LogMark> {
    let times = reader.times();
    let marks = std::iter::successors(times.mark_at(0), |last| {
        times.mark_at(last.upto).filter(|next| next.upto > last.upto)
    });
    marks.map(|mark| LogMark { size_bytes: mark.upto, wall_ms: mark.wall_ms }).collect()
}

fn file(name: &str, content: Content) -> Entry {
    Entry { path: name.into(), kind: Kind::File { content, executable: false } }
}

/// Computes the [`Content`] of the bytes that are written to it.
#[derive(Default)]
struct Hasher {
    hash: Sha256,
    len: u64,
}

impl Hasher {
    fn finish(self) -> Content {
        Content { sha256: self.hash.finish(), len: self.len }
    }
}

impl Write for Hasher {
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
    use yard_agent_base::logs::{self, Times, Writer};
    use yard_agent_base::paths::Paths;
    use yard_common::id::{AttemptNumber, JobId};

    #[test]
    fn the_archive_has_all_bytes_and_the_index_has_the_gaps() {
        let node_dir = tempfile::tempdir().unwrap();
        let unpack_dir = tempfile::tempdir().unwrap();
        let logs = AttemptLogs::new(&Paths::new(node_dir.path()), JobId(8), 0, AttemptNumber(1));
        let path = logs.path(Writer::Rank(0), logs::Kind::Out);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let text: Vec<u8> = (0..500_000u32).flat_map(u32::to_le_bytes).collect();
        fs::write(&path, &text).unwrap();
        Times::default().record(&path, 10, 1_000).unwrap();
        assert!(logs::enforce_limit(&path, 1 << 20).unwrap());
        for name in ["1.out", "prepare.err"] {
            fs::write(path.with_file_name(name), "the same\n").unwrap();
        }
        let mut archive = Vec::new();
        write(&logs, &mut archive).unwrap();
        yard_runtime::archive::unpack(&archive[..], unpack_dir.path(), 1 << 20).unwrap();
        let read_unpacked = |name| fs::read(unpack_dir.path().join(name)).unwrap();
        let index = LogIndex::decode(&read_unpacked(EVACUATED_LOG_INDEX)[..]).unwrap();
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
