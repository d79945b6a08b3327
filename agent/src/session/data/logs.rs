//! Output of ranks for a reader, from where it is, until there is no more.
//!
//! **Invariants:** offsets are those of the files, so that whoever asks again goes on where it
//! was. That the ranks have ended is asked before the last look at a file: what was written before
//! the end is read after it.

use super::attempt_ref::{AttemptRef, Progress};
use super::merged::{Next, Source, next};
use super::{Answers, Cut, DataError, Said, blocking};
use crate::limits::{LOG_READ_BYTES_MAX, LOG_STREAMS_MAX, TAIL_BYTES_MAX};
use crate::session::Shared;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use yard_agent_base::logs::{AttemptLogs, Kind, LogError, Piece, Reader, Writer};
use yard_core::launch::Finding;
use yard_proto::internal::{LogData, LogEnd, LogGap, LogSource, LogWant};
use yard_proto::v1::LogStream;

/// The shortest and the longest wait between two looks at files that do not grow.
const WAIT_MS: (u64, u64) = (20, 500);
/// How long to wait for an assignment that nobody here has heard of: its set may be on its way.
const UNKNOWN: Duration = Duration::from_secs(5);

/// Answers a question about output.
pub(super) async fn answer(
    shared: &Arc<Shared>,
    want: LogWant,
    answers: &Answers,
) -> Result<(), Cut> {
    let attempt_ref = AttemptRef::new(shared, want.assignment)?;
    let logs =
        AttemptLogs::new(&shared.paths, attempt_ref.job, attempt_ref.task, attempt_ref.attempt);
    let sources = sources(&want.sources)?;
    let from = Begin { tail: want.tail_lines, since_wall_ms: want.since_wall_ms };
    let (follow, times, prepare) = (want.follow, want.times, want.prepare);
    let (first_rank, looked) = (None, false);
    let following =
        Following { attempt_ref, logs, sources, from, follow, times, prepare, first_rank, looked };
    following.run(answers).await
}

fn sources(wanted: &[LogSource]) -> Result<Vec<Source>, DataError> {
    let mut sources = Vec::new();
    for one in wanted {
        let kinds: &[Kind] = match one.stream() {
            LogStream::Stdout => &[Kind::Out],
            LogStream::Stderr => &[Kind::Err],
            LogStream::Unspecified => &[Kind::Out, Kind::Err],
        };
        sources.extend(kinds.iter().map(|kind| Source::new(one.local_rank, *kind, one.offset)));
        if sources.len() > LOG_STREAMS_MAX {
            return Err(DataError::limit(format!(
                "the request has more than {LOG_STREAMS_MAX} streams"
            )));
        }
    }
    if sources.is_empty() {
        return Err(DataError::not_found("the request does not specify a log stream"));
    }
    Ok(sources)
}

/// An answer in progress.
struct Following {
    attempt_ref: AttemptRef,
    logs: AttemptLogs,
    sources: Vec<Source>,
    from: Begin,
    follow: bool,
    /// Whether pieces end where the time of their bytes changes.
    times: bool,
    /// Whether it is of what was written before the ranks.
    prepare: bool,
    first_rank: Option<u32>,
    /// Whether it was looked which files are there: those that come later are new from their begin.
    looked: bool,
}

/// What is not wanted of the beginning.
#[derive(Clone, Copy, Debug)]
struct Begin {
    /// Only the last lines; 0: all.
    tail: u32,
    /// Only what was written from then on; 0: all.
    since_wall_ms: u64,
}

impl Following {
    async fn run(mut self, answers: &Answers) -> Result<(), Cut> {
        let (begun, mut wait_ms) = (Instant::now(), WAIT_MS.0);
        let mut progress = self.attempt_ref.progress().await?;
        loop {
            let unknown = progress == Progress::Unknown;
            if unknown && (!self.follow || begun.elapsed() > UNKNOWN) {
                let message = "the node has no logs of this attempt: it has not started, \
                               or its logs were deleted";
                return Err(DataError::not_found(message).into());
            }
            let last_look = !unknown && (!self.follow || progress == Progress::Over);
            let moved = self.poll_streams(progress, answers).await?;
            if last_look && !moved {
                return self.end(progress, answers).await;
            }
            if moved {
                wait_ms = WAIT_MS.0;
                continue;
            }
            sleep(Duration::from_millis(wait_ms)).await;
            wait_ms = (wait_ms * 2).min(WAIT_MS.1);
            progress = self.attempt_ref.progress().await?;
        }
    }

    /// Sends what was written next. Returns whether there was anything.
    async fn poll_streams(&mut self, progress: Progress, answers: &Answers) -> Result<bool, Cut> {
        for at in 0..self.sources.len() {
            if self.sources[at].reader.is_none() {
                self.open(at, progress == Progress::Over).await?;
            }
        }
        self.looked |= self.prepare || self.first_rank.is_some();
        let (mut sources, times) = (std::mem::take(&mut self.sources), self.times);
        let read = move || {
            let next = next(&mut sources, times)?;
            Ok((sources, next))
        };
        let (sources, next) = blocking(read).await?;
        self.sources = sources;
        let Some(Next { local_rank, kind, offset, piece, written_wall_ms }) = next else {
            return Ok(false);
        };
        let stream = stream_of(kind);
        let said = match piece {
            Piece::Bytes(bytes) => {
                let (data, written_wall_ms) = (bytes.into(), written_wall_ms.unwrap_or(0));
                Said::Log(LogData { local_rank, stream, offset, data, written_wall_ms })
            }
            Piece::Gap { upto, why } => {
                let (len, reason) = (upto.saturating_sub(offset), why.to_string());
                Said::LogGap(LogGap { local_rank, stream, offset, len, reason })
            }
        };
        answers.send(said).await?;
        Ok(true)
    }

    /// Says that no more comes.
    async fn end(&self, progress: Progress, answers: &Answers) -> Result<(), Cut> {
        let complete = progress == Progress::Over;
        for Source { local_rank, kind, offset, .. } in &self.sources {
            let (local_rank, offset, stream) = (*local_rank, *offset, stream_of(*kind));
            let end = LogEnd { local_rank, stream, offset, complete };
            answers.send(Said::LogEnd(end)).await?;
        }
        Ok(())
    }

    /// Opens the file of a stream, if it is there by now.
    async fn open(&mut self, at: usize, over: bool) -> Result<(), DataError> {
        if self.first_rank.is_none() {
            let attempt_ref = self.attempt_ref.clone();
            self.first_rank = blocking(move || attempt_ref.first_rank()).await?;
        }
        let Source { local_rank, kind, offset, .. } = self.sources[at];
        let (logs, from) = (self.logs.clone(), self.from);
        let (first_rank, prepare, looked) = (self.first_rank, self.prepare, self.looked);
        let opened = blocking(move || {
            let own = match first_rank {
                _ if prepare && local_rank == Finding::LOG_SOURCE => logs.findings(),
                _ if prepare => open(&logs, Writer::Prepare, kind)?,
                Some(first) => {
                    open(&logs, Writer::Rank(AttemptRef::global_rank(first, local_rank)?), kind)?
                }
                None => None,
            };
            let other = match prepare {
                true => None,
                false => instead(&logs, own.as_ref(), local_rank, kind, over)?,
            };
            // Errors have no file before the first one: its last lines alone would say little.
            let is_new = looked && other.is_none();
            let Some(reader) = other.or(own) else { return Ok(None) };
            let begin = if is_new { 0 } else { from.offset(&reader)? };
            let offset = offset.max(begin);
            Ok(Some((reader, offset)))
        });
        if let Some((reader, offset)) = opened.await? {
            self.sources[at].reader = Some(Arc::new(reader));
            self.sources[at].offset = offset;
        }
        Ok(())
    }
}

fn open(logs: &AttemptLogs, writer: Writer, kind: Kind) -> Result<Option<Reader>, DataError> {
    match logs.open(writer, kind) {
        Ok(reader) => Ok(Some(reader)),
        Err(LogError::Missing) => Ok(None),
        Err(error) => Err(data_error(error)),
    }
}

/// What the first rank of a node shows where it never wrote anything: what its launcher said, or
/// why it was never started. The reader of a job that failed to start finds the reason so.
fn instead(
    logs: &AttemptLogs,
    rank: Option<&Reader>,
    local_rank: u32,
    kind: Kind,
    over: bool,
) -> Result<Option<Reader>, DataError> {
    let wrote = match rank {
        Some(reader) => reader.size().map_err(data_error)? > 0,
        None => false,
    };
    if wrote || !over || local_rank != 0 {
        return Ok(None);
    }
    for writer in [Writer::Launcher, Writer::Prepare] {
        if let Some(reader) = open(logs, writer, kind)? {
            return Ok(Some(reader));
        }
    }
    Ok(None)
}

impl Begin {
    /// Where to begin.
    fn offset(self, reader: &Reader) -> Result<u64, DataError> {
        let tail = match self.tail {
            0 => 0,
            lines => tail_offset(reader, lines)?,
        };
        let since = match self.since_wall_ms {
            0 => 0,
            since => since_offset(reader, since)?,
        };
        Ok(tail.max(since))
    }
}

/// Where the bytes begin that were written from a moment on. A stream without marks was written
/// within a second or so, when its file says.
fn since_offset(reader: &Reader, wall_ms: u64) -> Result<u64, DataError> {
    if reader.modified_wall_ms().is_some_and(|at| at < wall_ms) {
        return reader.size().map_err(data_error);
    }
    Ok(reader.times().since(wall_ms).unwrap_or(0))
}

fn stream_of(kind: Kind) -> i32 {
    match kind {
        Kind::Out => LogStream::Stdout,
        Kind::Err => LogStream::Stderr,
    }
    .into()
}

/// Where the last lines begin; at most `TAIL_BYTES_MAX` before the end, and behind what is missing.
fn tail_offset(reader: &Reader, lines: u32) -> Result<u64, DataError> {
    let size = reader.size().map_err(data_error)?;
    let mut least = size.saturating_sub(TAIL_BYTES_MAX);
    let (mut end, mut found) = (size, 0u32);
    while end > least {
        let wanted = end.saturating_sub(LOG_READ_BYTES_MAX as u64).max(least);
        let (begin, bytes) = last_part(reader, wanted, end)?;
        if begin > wanted {
            least = begin;
        }
        for (at, byte) in bytes.iter().enumerate().rev() {
            let offset = begin + at as u64;
            // The end of the last line does not begin another one.
            if *byte == b'\n' && offset + 1 < size {
                found += 1;
                if found == lines {
                    return Ok(offset + 1);
                }
            }
        }
        end = begin.min(end);
    }
    Ok(least)
}

/// The bytes of a part of a stream, as far as they follow each other up to its end, and where they
/// begin.
fn last_part(reader: &Reader, begin: u64, end: u64) -> Result<(u64, Vec<u8>), DataError> {
    let (mut begin, mut bytes) = (begin, Vec::new());
    loop {
        let at = begin + bytes.len() as u64;
        let len = usize::try_from(end.saturating_sub(at)).unwrap_or(usize::MAX);
        if len == 0 {
            return Ok((begin, bytes));
        }
        match reader.read(at, len).map_err(data_error)? {
            Piece::Bytes(more) if more.is_empty() => return Ok((begin, bytes)),
            Piece::Bytes(more) => bytes.extend_from_slice(&more),
            // Of a file that became shorter a moment ago there is no last part.
            Piece::Gap { upto, .. } => (begin, bytes) = (upto.max(at + 1), Vec::new()),
        }
    }
}

pub(super) fn data_error(error: LogError) -> DataError {
    match error {
        LogError::Missing => DataError::not_found(error.to_string()),
        LogError::Io(source) => DataError::io(format!("cannot read the log: {source}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_base::logs::Times;
    use yard_agent_base::paths::Paths;
    use yard_common::id::{AttemptNumber, JobId};

    fn logs(files: &[(&str, &str)]) -> (tempfile::TempDir, AttemptLogs) {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let at = paths.attempt_logs(JobId(8), 3, AttemptNumber(1));
        std::fs::create_dir_all(&at).unwrap();
        for (name, text) in files {
            std::fs::write(at.join(name), text).unwrap();
        }
        (directory, AttemptLogs::new(&paths, JobId(8), 3, AttemptNumber(1)))
    }

    #[test]
    fn the_last_lines_begin_behind_a_line() {
        for (text, lines, expected) in [
            ("a\nb\nc\n", 1, 4),
            ("a\nb\nc\n", 2, 2),
            ("a\nb\nc\n", 9, 0),
            ("a\nb\nunfinished", 1, 4),
            ("\n\n\n", 2, 1),
            ("", 3, 0),
        ] {
            let (_directory, logs) = logs(&[("0.out", text)]);
            let reader = logs.open(Writer::Rank(0), Kind::Out).unwrap();
            assert_eq!(tail_offset(&reader, lines).unwrap(), expected, "{text:?}, {lines}");
        }
    }

    #[test]
    fn lines_are_looked_for_across_pieces() {
        let long = "x".repeat(LOG_READ_BYTES_MAX);
        let text = format!("a\n{long}\nb\n");
        let (_directory, logs) = logs(&[("0.out", &text)]);
        let reader = logs.open(Writer::Rank(0), Kind::Out).unwrap();
        assert_eq!(tail_offset(&reader, 2).unwrap(), 2);
    }

    #[test]
    fn the_last_lines_are_behind_what_was_left_out() {
        let text: String = (0..400_000).map(|at| format!("line {at}\n")).collect();
        let (_directory, logs) = logs(&[("0.out", &text)]);
        yard_agent_base::logs::bound(&logs.path(Writer::Rank(0), Kind::Out), 1 << 20).unwrap();
        let reader = logs.open(Writer::Rank(0), Kind::Out).unwrap();
        let offset = tail_offset(&reader, 3).unwrap() as usize;
        assert_eq!(&text[offset..], "line 399997\nline 399998\nline 399999\n");
        // More lines than there are begin where the newest part does.
        let offset = tail_offset(&reader, 399_999).unwrap();
        let Piece::Bytes(bytes) = reader.read(offset, 100).unwrap() else { panic!() };
        assert_eq!(bytes, text.as_bytes()[offset as usize..][..100]);
        assert!(matches!(reader.read(offset - 1, 100).unwrap(), Piece::Gap { .. }));
    }

    #[test]
    fn what_is_wanted_begins_at_a_moment() {
        let (_directory, logs) = logs(&[("0.out", "old new")]);
        let path = logs.path(Writer::Rank(0), Kind::Out);
        let reader = logs.open(Writer::Rank(0), Kind::Out).unwrap();
        let modified_ms = reader.modified_wall_ms().unwrap();
        let from = |tail, since_wall_ms| Begin { tail, since_wall_ms }.offset(&reader).unwrap();
        assert_eq!(from(0, modified_ms - 5_000), 0, "nothing is known, so nothing is kept back");
        let mut times = Times::default();
        times.note(&path, 4, modified_ms - 9_000).unwrap();
        times.note(&path, 7, modified_ms).unwrap();
        assert_eq!(from(0, modified_ms - 5_000), 4);
        assert_eq!(from(0, modified_ms + 1), 7);
    }

    #[test]
    fn a_rank_that_never_spoke_shows_why() {
        let (_directory, logs) =
            logs(&[("0.err", ""), ("1.err", ""), ("launcher.err", "no mpirun"), ("0.out", "x")]);
        let text = |rank: u32, kind, over| {
            let own = open(&logs, Writer::Rank(rank), kind).unwrap();
            let other = instead(&logs, own.as_ref(), rank, kind, over).unwrap();
            let shown = other.or(own).unwrap();
            match shown.read(0, 100).unwrap() {
                Piece::Bytes(bytes) => String::from_utf8(bytes).unwrap(),
                gap @ Piece::Gap { .. } => panic!("{gap:?}"),
            }
        };
        assert_eq!(text(0, Kind::Err, true), "no mpirun");
        assert_eq!(text(0, Kind::Err, false), "");
        assert_eq!(text(1, Kind::Err, true), "");
        assert_eq!(text(0, Kind::Out, true), "x");
    }
}
