//! Follows the stdout and stderr of one rank, and parses metrics from their lines.

use super::{READ_BYTES, Sink};
use std::io;
use yard_agent_base::logs::{AttemptLogs, Kind, LogError, Piece, Writer};
use yard_core::launch::MetricSources;
use yard_metrics::logs::{HuggingFace, Patterns};
use yard_metrics::report::{Lines, Report};

/// Reads metrics from the logs of one rank as they grow.
pub(super) struct Logs {
    directory: AttemptLogs,
    rank: u32,
    streams: [Stream; 2],
    /// The job's `metrics.patterns`.
    patterns: Patterns,
    /// Present if the job's `metrics.format` selects the logs of the Hugging Face `Trainer`.
    trainer: Option<HuggingFace>,
    /// Whether any line has yielded a metric value.
    has_matched: bool,
}

/// The read state of stdout or stderr.
struct Stream {
    kind: Kind,
    offset: u64,
    lines: Lines,
}

impl Logs {
    /// Returns `None` if the job takes no metrics from its logs.
    pub(super) fn new(attempt_logs: AttemptLogs, sources: &MetricSources) -> Option<Logs> {
        (sources.huggingface || !sources.patterns.is_empty()).then(|| Logs {
            directory: attempt_logs,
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

    /// Reads both streams to their current end. `is_last_read` means that the ranks have exited.
    pub(super) fn read(&mut self, is_last_read: bool, sink: &mut Sink<'_>) -> io::Result<()> {
        for stream_index in 0..self.streams.len() {
            match self.read_stream(stream_index, sink) {
                Ok(()) | Err(LogError::Missing) => {}
                Err(LogError::Io(error)) => {
                    sink(Report::problem(format!("cannot read the logs: {error}")))?
                }
            }
            if is_last_read {
                // The stream's last line may lack a newline.
                self.parse(stream_index, b"\n", sink)?;
            }
        }
        // The Hugging Face parser takes a line's step from the progress bar, and holds a line
        // without one until the end of the next read round. So the last read ends two rounds.
        let round_count = if is_last_read { 2 } else { 1 };
        for _ in 0..round_count {
            let is_round_over = true;
            let reports =
                self.trainer.iter_mut().flat_map(|parser| parser.reports(is_round_over)).collect();
            self.send(reports, sink)?;
        }
        if is_last_read && !self.has_matched {
            let rank = self.rank;
            sink(Report::problem(format!(
                "no log line of rank {rank} matched metrics.format or metrics.patterns"
            )))?;
        }
        Ok(())
    }

    fn read_stream(&mut self, stream_index: usize, sink: &mut Sink<'_>) -> Result<(), LogError> {
        let reader =
            self.directory.open(Writer::Rank(self.rank), self.streams[stream_index].kind)?;
        let size = reader.size()?;
        while self.streams[stream_index].offset < size {
            let stream = &mut self.streams[stream_index];
            match reader.read(stream.offset, READ_BYTES)? {
                Piece::Bytes(bytes) if !bytes.is_empty() => {
                    stream.offset += bytes.len() as u64;
                    self.parse(stream_index, &bytes, sink)?;
                }
                Piece::Gap { upto: gap_end, reason } if gap_end > stream.offset => {
                    stream.offset = gap_end;
                    stream.lines = Lines::default();
                    sink(Report::problem(format!("some log lines were not read: {reason}")))?;
                }
                Piece::Bytes(_) | Piece::Gap { .. } => break,
            }
        }
        Ok(())
    }

    fn parse(&mut self, stream_index: usize, bytes: &[u8], sink: &mut Sink<'_>) -> io::Result<()> {
        let mut lines = self.streams[stream_index].lines.push(bytes);
        // Skip yard's own warnings: a pattern must not match the warnings that it causes.
        lines.retain(|line| !line.starts_with("yard: "));
        let mut reports: Vec<Report> =
            lines.iter().filter_map(|line| self.patterns.parse(line)).collect();
        if let Some(parser) = &mut self.trainer {
            lines.iter().for_each(|line| parser.line(line));
            let unfinished_line = self.streams[stream_index].lines.unfinished();
            parser.progress_bar(&String::from_utf8_lossy(unfinished_line));
            let is_round_over = false;
            reports.extend(parser.reports(is_round_over));
        }
        self.send(reports, sink)
    }

    fn send(&mut self, reports: Vec<Report>, sink: &mut Sink<'_>) -> io::Result<()> {
        self.has_matched |= reports.iter().any(|report| !report.values.is_empty());
        reports.into_iter().try_for_each(sink)
    }
}
