//! Merges the streams of one machine, in the order in which they were written.
//!
//! What has a mark was written before all that has none: marks are made of whole looks. A piece
//! ends where another stream went on, and not within a line if that is there already.

use super::DataError;
use super::logs::data_error;
use std::sync::Arc;
use yard_agent_base::logs::{Kind, Piece, Reader, Times};
use yard_common::limits::LOG_READ_BYTES_MAX;

/// How far the end of a line is looked for.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// One stream that is wanted.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) local_rank: u32,
    pub(super) kind: Kind,
    pub(super) offset: u64,
    /// None: it is not there yet.
    pub(super) reader: Option<Arc<Reader>>,
    /// When its bytes were written, as far as that was known at the last look.
    times: Times,
}

/// What was written next.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Next {
    pub(super) local_rank: u32,
    pub(super) kind: Kind,
    pub(super) offset: u64,
    pub(super) piece: Piece,
    /// By when its first byte was there.
    pub(super) written_wall_ms: Option<u64>,
}

impl Source {
    pub(super) fn new(local_rank: u32, kind: Kind, offset: u64) -> Source {
        Source { local_rank, kind, offset, reader: None, times: Times::default() }
    }
}

/// Reads what was written next; none: nothing more is there. With `times`, a piece ends where the
/// time of its bytes changes.
pub(super) fn next(sources: &mut [Source], times: bool) -> Result<Option<Next>, DataError> {
    if let Some(next) = marked(sources, times)? {
        return Ok(Some(next));
    }
    let mut fresh = Vec::new();
    for (at, source) in sources.iter_mut().enumerate() {
        let Some(reader) = &source.reader else { continue };
        // One that became shorter has something to tell, too.
        if reader.size().map_err(data_error)? != source.offset {
            source.times = reader.times();
            fresh.push((reader.modified_wall_ms(), at));
        }
    }
    if let Some(next) = marked(sources, times)? {
        return Ok(Some(next));
    }
    // What came since the last mark came now, or when the file was written last.
    fresh.sort_unstable();
    for (modified_ms, at) in fresh {
        let next = read(&mut sources[at], LOG_READ_BYTES_MAX, modified_ms)?;
        if next.is_some() {
            return Ok(next);
        }
    }
    Ok(None)
}

/// The oldest of what has a mark.
fn marked(sources: &mut [Source], times: bool) -> Result<Option<Next>, DataError> {
    let (mut first, mut second) = (None, None);
    for (at, source) in sources.iter().enumerate().filter(|(_, source)| source.reader.is_some()) {
        let Some(mark) = source.times.of(source.offset) else { continue };
        let own = Some((mark.wall_ms, at));
        if first.is_none() || own < first {
            (first, second) = (own, first);
        } else if second.is_none() || own < second {
            second = own;
        }
    }
    let Some((wall_ms, at)) = first else { return Ok(None) };
    let source = &mut sources[at];
    let own = source.times.of(source.offset).map_or(source.offset, |mark| mark.upto);
    let upto = match second {
        _ if times => own,
        // At the same moment, the order is that of the list.
        Some((other_ms, other)) => {
            let by = if at < other { other_ms } else { other_ms.saturating_sub(1) };
            source.times.by(source.offset, by).max(own)
        }
        None => u64::MAX,
    };
    let len = usize::try_from(upto - source.offset).unwrap_or(usize::MAX);
    read(source, len, Some(wall_ms))
}

/// Reads a piece, and a line to its end that goes on behind it.
fn read(
    source: &mut Source,
    bytes_max: usize,
    written_wall_ms: Option<u64>,
) -> Result<Option<Next>, DataError> {
    let Some(reader) = &source.reader else { return Ok(None) };
    let Source { local_rank, kind, offset, .. } = *source;
    let mut piece = reader.read(offset, bytes_max).map_err(data_error)?;
    match &mut piece {
        Piece::Bytes(bytes) if bytes.is_empty() => return Ok(None),
        Piece::Bytes(bytes) => {
            if bytes.len() == bytes_max && bytes.last() != Some(&b'\n') {
                let behind = offset + bytes.len() as u64;
                if let Piece::Bytes(more) =
                    reader.read(behind, LINE_BYTES_MAX).map_err(data_error)?
                    && let Some(end) = more.iter().position(|byte| *byte == b'\n')
                {
                    bytes.extend_from_slice(&more[..=end]);
                }
            }
            source.offset += bytes.len() as u64;
        }
        Piece::Gap { upto, .. } => source.offset = *upto,
    }
    Ok(Some(Next { local_rank, kind, offset, piece, written_wall_ms }))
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
            let of_rank = logs.path(Writer::Rank(0), Kind::Out);
            std::fs::create_dir_all(of_rank.parent().unwrap()).unwrap();
            for (kind, (text, marks)) in [(Kind::Out, out), (Kind::Err, err)] {
                let path = logs.path(Writer::Rank(0), kind);
                std::fs::write(&path, text).unwrap();
                let mut times = Times::default();
                marks.iter().for_each(|(upto, ms)| times.note(&path, *upto, *ms).unwrap());
            }
            Streams { _root: root, logs }
        }

        /// The pieces in the order in which they come, and when they were written.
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
        // Two epochs are one piece, as nothing came between; what has no mark came last.
        let expected =
            [piece("epoch 1\nepoch 2\n", 100), piece("warning\n", 250), piece("epoch 3\n", 300)];
        assert_eq!(read[..3], expected);
        assert_eq!(read[3].0, "end\n");
        let texts =
            |times| streams.read(times).into_iter().map(|(text, _)| text).collect::<Vec<_>>();
        assert_eq!(texts(true), ["epoch 1\n", "epoch 2\n", "warning\n", "epoch 3\n", "end\n"]);
    }

    #[test]
    fn a_line_is_not_taken_apart() {
        // The agent looked while the rank wrote.
        let streams =
            Streams::new(("a long line\nb\n", &[(6, 100), (14, 300)]), ("x\n", &[(2, 200)]));
        let texts: Vec<_> = streams.read(false).into_iter().map(|(text, _)| text).collect();
        assert_eq!(texts, ["a long line\n", "x\n", "b\n"]);
    }
}
