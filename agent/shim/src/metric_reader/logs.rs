//! Follows the stdout and stderr of one rank.

use super::{READ_BYTES, Sink};
use std::io;
use yard_agent_base::logs::{AttemptLogs, Kind, LogError, Piece, Writer};
use yard_core::launch::MetricSources;
use yard_metrics::logs::{HuggingFace, Patterns};
use yard_metrics::report::{Lines, Report};

pub(super) struct Logs {
    directory: AttemptLogs,
    rank: u32,
    streams: [Stream; 2],
    patterns: Patterns,
    trainer: Option<HuggingFace>,
    has_matched: bool,
}

struct Stream {
    kind: Kind,
    offset: u64,
    lines: Lines,
}

impl Logs {
    /// None: the job's logs are no source of metrics.
    pub(super) fn new(directory: AttemptLogs, sources: &MetricSources) -> Option<Logs> {
        (sources.huggingface || !sources.patterns.is_empty()).then(|| Logs {
            directory,
            rank: sources.rank,
            streams: [Kind::Err, Kind::Out].map(|kind| Stream {
                kind,
                offset: 0,
                lines: Lines::default(),
            }),
            patterns: Patterns::new(&sources.patterns),
            trainer: sources.huggingface.then(HuggingFace::default),
            has_matched: false,
        })
    }

    /// Reads both streams to their present end.
    pub(super) fn read(&mut self, is_last: bool, sink: &mut Sink<'_>) -> io::Result<()> {
        for at in 0..self.streams.len() {
            match self.read_stream(at, sink) {
                Ok(()) | Err(LogError::Missing) => {}
                Err(LogError::Io(error)) => {
                    sink(Report::problem(format!("cannot read the logs: {error}")))?
                }
            }
            if is_last {
                self.parse(at, b"\n", sink)?;
            }
        }
        // A line without a progress bar is released by the round after its own.
        for _ in 0..=u8::from(is_last) {
            let reports = self.trainer.iter_mut().flat_map(|it| it.reports(true)).collect();
            self.send(reports, sink)?;
        }
        if is_last && !self.has_matched {
            let rank = self.rank;
            sink(Report::problem(format!(
                "no log line of rank {rank} matched metrics.format or metrics.patterns"
            )))?;
        }
        Ok(())
    }

    fn read_stream(&mut self, at: usize, sink: &mut Sink<'_>) -> Result<(), LogError> {
        let reader = self.directory.open(Writer::Rank(self.rank), self.streams[at].kind)?;
        let size = reader.size()?;
        while self.streams[at].offset < size {
            let stream = &mut self.streams[at];
            match reader.read(stream.offset, READ_BYTES)? {
                Piece::Bytes(bytes) if !bytes.is_empty() => {
                    stream.offset += bytes.len() as u64;
                    self.parse(at, &bytes, sink)?;
                }
                Piece::Gap { upto, why } if upto > stream.offset => {
                    (stream.offset, stream.lines) = (upto, Lines::default());
                    sink(Report::problem(format!("some log lines were not read: {why}")))?;
                }
                Piece::Bytes(_) | Piece::Gap { .. } => break,
            }
        }
        Ok(())
    }

    fn parse(&mut self, at: usize, bytes: &[u8], sink: &mut Sink<'_>) -> io::Result<()> {
        let mut lines = self.streams[at].lines.push(bytes);
        // A pattern must not match the warnings that it causes.
        lines.retain(|line| !line.starts_with("yard: "));
        let mut reports: Vec<Report> =
            lines.iter().filter_map(|line| self.patterns.parse(line)).collect();
        if let Some(trainer) = &mut self.trainer {
            lines.iter().for_each(|line| trainer.line(line));
            trainer.progress_bar(&String::from_utf8_lossy(self.streams[at].lines.unfinished()));
            reports.extend(trainer.reports(false));
        }
        self.send(reports, sink)
    }

    fn send(&mut self, reports: Vec<Report>, sink: &mut Sink<'_>) -> io::Result<()> {
        self.has_matched |= reports.iter().any(|report| !report.values.is_empty());
        reports.into_iter().try_for_each(sink)
    }
}
