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
    /// Returns `None` if the job takes no metrics from its logs.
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

    /// Reads both streams to their current end. `is_last`: the ranks have exited.
    pub(super) fn read(&mut self, is_last: bool, sink: &mut Sink<'_>) -> io::Result<()> {
        for index in 0..self.streams.len() {
            match self.read_stream(index, sink) {
                Ok(()) | Err(LogError::Missing) => {}
                Err(LogError::Io(error)) => {
                    sink(Report::problem(format!("cannot read the logs: {error}")))?
                }
            }
            if is_last {
                self.parse(index, b"\n", sink)?;
            }
        }
        // A line without a progress bar is reported one round later, so the last read runs two
        // rounds.
        for _ in 0..=u8::from(is_last) {
            let reports =
                self.trainer.iter_mut().flat_map(|trainer| trainer.reports(true)).collect();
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

    fn read_stream(&mut self, index: usize, sink: &mut Sink<'_>) -> Result<(), LogError> {
        let reader = self.directory.open(Writer::Rank(self.rank), self.streams[index].kind)?;
        let size = reader.size()?;
        while self.streams[index].offset < size {
            let stream = &mut self.streams[index];
            match reader.read(stream.offset, READ_BYTES)? {
                Piece::Bytes(bytes) if !bytes.is_empty() => {
                    stream.offset += bytes.len() as u64;
                    self.parse(index, &bytes, sink)?;
                }
                Piece::Gap { upto, reason } if upto > stream.offset => {
                    stream.offset = upto;
                    stream.lines = Lines::default();
                    sink(Report::problem(format!("some log lines were not read: {reason}")))?;
                }
                Piece::Bytes(_) | Piece::Gap { .. } => break,
            }
        }
        Ok(())
    }

    fn parse(&mut self, index: usize, bytes: &[u8], sink: &mut Sink<'_>) -> io::Result<()> {
        let mut lines = self.streams[index].lines.push(bytes);
        // A pattern must not match the warnings that it causes.
        lines.retain(|line| !line.starts_with("yard: "));
        let mut reports: Vec<Report> =
            lines.iter().filter_map(|line| self.patterns.parse(line)).collect();
        if let Some(trainer) = &mut self.trainer {
            lines.iter().for_each(|line| trainer.line(line));
            trainer.progress_bar(&String::from_utf8_lossy(self.streams[index].lines.unfinished()));
            reports.extend(trainer.reports(false));
        }
        self.send(reports, sink)
    }

    fn send(&mut self, reports: Vec<Report>, sink: &mut Sink<'_>) -> io::Result<()> {
        self.has_matched |= reports.iter().any(|report| !report.values.is_empty());
        reports.into_iter().try_for_each(sink)
    }
}
