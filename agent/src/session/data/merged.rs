//! Merges the log streams of one node, in the order in which they were written.
//!
//! A **mark** records the size of a stream at a time. Each scan marks all streams, so marked bytes
//! are older than all unmarked ones. A piece ends where another stream has older data, but is
//! extended to the end of its line if that is already written.

use super::DataError;
use super::logs::data_error;
use std::sync::Arc;
use yard_agent_base::logs::{Kind, Piece, Reader, Times};
use yard_common::limits::LOG_READ_BYTES_MAX;

/// How far to search for the end of a line.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// One requested stream.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) local_rank: u32,
    pub(super) kind: Kind,
    pub(super) offset: u64,
    /// `None` until the file exists.
    pub(super) reader: Option<Arc<Reader>>,
    /// The stream's marks, as of the last poll.
    times: Times,
}

/// The next piece in write order.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NextPiece {
    pub(super) local_rank: u32,
    pub(super) kind: Kind,
    pub(super) offset: u64,
    pub(super) piece: Piece,
    /// The time by which the piece's first byte had been written.
    pub(super) written_wall_ms: Option<u64>,
}

impl Source {
    pub(super) fn new(local_rank: u32, kind: Kind, offset: u64) -> Source {
        Source { local_rank, kind, offset, reader: None, times: Times::default() }
    }
}

/// Reads the next piece; `None` if there is no more data. With `times`, a piece ends where the
/// timestamp changes.
pub(super) fn next(sources: &mut [Source], times: bool) -> Result<Option<NextPiece>, DataError> {
    if let Some(next) = next_marked(sources, times)? {
        return Ok(Some(next));
    }
    let mut changed = Vec::new();
    for (index, source) in sources.iter_mut().enumerate() {
        let Some(reader) = &source.reader else { continue };
        // A stream that has shrunk has a gap to report.
        if reader.size().map_err(data_error)? != source.offset {
            source.times = reader.times();
            changed.push((reader.modified_wall_ms(), index));
        }
    }
    if let Some(next) = next_marked(sources, times)? {
        return Ok(Some(next));
    }
    // Order unmarked bytes by the modification time of their file.
    changed.sort_unstable();
    for (modified_ms, index) in changed {
        let next = read(&mut sources[index], LOG_READ_BYTES_MAX, modified_ms)?;
        if next.is_some() {
            return Ok(next);
        }
    }
    Ok(None)
}

/// Reads the oldest piece that has a mark.
fn next_marked(sources: &mut [Source], times: bool) -> Result<Option<NextPiece>, DataError> {
    let mut oldest = None;
    let mut second_oldest = None;
    for (index, source) in sources.iter().enumerate().filter(|(_, source)| source.reader.is_some())
    {
        let Some(mark) = source.times.mark_at(source.offset) else { continue };
        let candidate = Some((mark.wall_ms, index));
        if oldest.is_none() || candidate < oldest {
            second_oldest = oldest;
            oldest = candidate;
        } else if second_oldest.is_none() || candidate < second_oldest {
            second_oldest = candidate;
        }
    }
    let Some((wall_ms, index)) = oldest else { return Ok(None) };
    let source = &mut sources[index];
    let mark_end = source.times.mark_at(source.offset).map_or(source.offset, |mark| mark.upto);
    let upto = match second_oldest {
        _ if times => mark_end,
        // Equal timestamps are ordered by position in `sources`.
        Some((other_ms, other_index)) => {
            let until_ms = if index < other_index { other_ms } else { other_ms.saturating_sub(1) };
            source.times.end_written_by(source.offset, until_ms).max(mark_end)
        }
        None => u64::MAX,
    };
    let len = usize::try_from(upto - source.offset).unwrap_or(usize::MAX);
    read(source, len, Some(wall_ms))
}

/// Reads up to `bytes_max` bytes, and then to the end of the current line.
fn read(
    source: &mut Source,
    bytes_max: usize,
    written_wall_ms: Option<u64>,
) -> Result<Option<NextPiece>, DataError> {
    let Some(reader) = &source.reader else { return Ok(None) };
    let Source { local_rank, kind, offset, .. } = *source;
    let mut piece = reader.read(offset, bytes_max).map_err(data_error)?;
    match &mut piece {
        Piece::Bytes(bytes) if bytes.is_empty() => return Ok(None),
        Piece::Bytes(bytes) => {
            if bytes.len() == bytes_max && bytes.last() != Some(&b'\n') {
                let next_offset = offset + bytes.len() as u64;
                if let Piece::Bytes(rest) =
                    reader.read(next_offset, LINE_BYTES_MAX).map_err(data_error)?
                    && let Some(end) = rest.iter().position(|byte| *byte == b'\n')
                {
                    bytes.extend_from_slice(&rest[..=end]);
                }
            }
            source.offset += bytes.len() as u64;
        }
        Piece::Gap { upto, .. } => source.offset = *upto,
    }
    Ok(Some(NextPiece { local_rank, kind, offset, piece, written_wall_ms }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_base::logs::{AttemptLogs, Writer};
    use yard_agent_base::paths::Paths;
    use yard_common::id::{AttemptNumber, JobId};

    struct Streams {
        _root: tempfile::TempDir,
        logs: AttemptLogs,
    }

    impl Streams {
        /// Standard output and error of a rank, with the marks of each.
        fn new(out: (&str, &[(u64, u64)]), err: (&str, &[(u64, u64)])) -> Streams {
            let root = tempfile::tempdir().unwrap();
            let logs = AttemptLogs::new(&Paths::new(root.path()), JobId(8), 0, AttemptNumber(1));
            let rank_log = logs.path(Writer::Rank(0), Kind::Out);
            std::fs::create_dir_all(rank_log.parent().unwrap()).unwrap();
            for (kind, (text, marks)) in [(Kind::Out, out), (Kind::Err, err)] {
                let path = logs.path(Writer::Rank(0), kind);
                std::fs::write(&path, text).unwrap();
                let mut times = Times::default();
                marks.iter().for_each(|(upto, ms)| times.record(&path, *upto, *ms).unwrap());
            }
            Streams { _root: root, logs }
        }

        /// The merged pieces and their timestamps.
        fn read(&self, times: bool) -> Vec<(String, Option<u64>)> {
            let source = |kind| Source {
                reader: Some(Arc::new(self.logs.open(Writer::Rank(0), kind).unwrap())),
                ..Source::new(0, kind, 0)
            };
            let mut sources = [Kind::Out, Kind::Err].map(source);
            let mut read = Vec::new();
            while let Some(next) = next(&mut sources, times).unwrap() {
                let Piece::Bytes(bytes) = next.piece else { panic!("{next:?}") };
                read.push((String::from_utf8(bytes).unwrap(), next.written_wall_ms));
            }
            read
        }
    }

    #[test]
    fn streams_come_in_the_order_in_which_they_were_written() {
        let streams = Streams::new(
            ("epoch 1\nepoch 2\nepoch 3\n", &[(8, 100), (16, 200), (24, 300)]),
            ("warning\nend\n", &[(8, 250)]),
        );
        let piece = |text: &str, ms| (text.to_string(), Some(ms));
        let read = streams.read(false);
        // Two epochs form one piece, as no other stream wrote between them. Unmarked bytes are
        // last.
        let expected =
            [piece("epoch 1\nepoch 2\n", 100), piece("warning\n", 250), piece("epoch 3\n", 300)];
        assert_eq!(read[..3], expected);
        assert_eq!(read[3].0, "end\n");
        let texts =
            |times| streams.read(times).into_iter().map(|(text, _)| text).collect::<Vec<_>>();
        assert_eq!(texts(true), ["epoch 1\n", "epoch 2\n", "warning\n", "epoch 3\n", "end\n"]);
    }

    #[test]
    fn a_line_is_not_split() {
        // A mark falls in the middle of a line.
        let streams =
            Streams::new(("a long line\nb\n", &[(6, 100), (14, 300)]), ("x\n", &[(2, 200)]));
        let texts: Vec<_> = streams.read(false).into_iter().map(|(text, _)| text).collect();
        assert_eq!(texts, ["a long line\n", "x\n", "b\n"]);
    }
}
