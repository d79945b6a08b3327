//! Follows the stdout and stderr of one rank, and parses metrics from their lines.

use super::{READ_CHUNK_BYTES, ReportSink};
use std::io;
use yard_agent_base::logs::{AttemptLogs, LogError, LogPiece, StreamKind, WriterId};
use yard_common::log_labels::NODE_LINE_PREFIX;
use yard_core::launch::MetricSources;
use yard_metrics::logs::{HuggingFaceParser, PatternParser};
use yard_metrics::report::{LineSplitter, Report};

/// Reads metrics from the logs of one rank as they grow.
pub(super) struct LogFollower {
    attempt_logs: AttemptLogs,
    rank: u32,
    streams: [FollowedStream; 2],
    /// The parser for the job's `metrics.patterns`.
    pattern_parser: PatternParser,
    /// Present if the job's `metrics.format` selects the logs of the Hugging Face `Trainer`.
    hugging_face_parser: Option<HuggingFaceParser>,
    /// Whether any line has yielded a metric value.
    has_found_values: bool,
}

/// The read state of stdout or stderr.
struct FollowedStream {
    kind: StreamKind,
    offset: u64,
    line_splitter: LineSplitter,
}

impl LogFollower {
    /// Returns `None` if the job takes no metrics from its logs.
    pub(super) fn new(attempt_logs: AttemptLogs, sources: &MetricSources) -> Option<LogFollower> {
        (sources.has_huggingface_logs || !sources.patterns.is_empty()).then(|| LogFollower {
            attempt_logs,
            rank: sources.rank,
            streams: [StreamKind::Stderr, StreamKind::Stdout].map(|kind| FollowedStream {
                kind,
                offset: 0,
                line_splitter: LineSplitter::default(),
            }),
            pattern_parser: PatternParser::new(&sources.patterns),
            hugging_face_parser: sources.has_huggingface_logs.then(HuggingFaceParser::default),
            has_found_values: false,
        })
    }

    /// Reads both streams to their current end. `is_last_read` means that the ranks have exited.
    pub(super) fn read_to_end(
        &mut self,
        is_last_read: bool,
        sink: &mut ReportSink<'_>,
    ) -> io::Result<()> {
        for stream_index in 0..self.streams.len() {
            match self.read_stream(stream_index, sink) {
                Ok(()) | Err(LogError::Missing) => {}
                Err(LogError::Io(error)) => {
                    sink(Report::from_problem(format!("cannot read the logs: {error}")))?
                }
            }
            if is_last_read {
                // The stream's last line may lack a newline.
                self.parse_and_send(stream_index, b"\n", sink)?;
            }
        }
        // The Hugging Face parser pairs each metrics line with a progress bar, which gives the
        // line's step. A line without a bar stays buffered for one more *round*, that is, one more
        // read of both streams to their end. After the last read no bar can follow, so an extra,
        // empty round flushes those lines.
        let round_count = if is_last_read { 2 } else { 1 };
        for _ in 0..round_count {
            let is_round_over = true;
            let reports = self
                .hugging_face_parser
                .iter_mut()
                .flat_map(|parser| parser.take_reports(is_round_over))
                .collect();
            self.send_reports(reports, sink)?;
        }
        if is_last_read && !self.has_found_values {
            let rank = self.rank;
            sink(Report::from_problem(format!(
                "no log line of rank {rank} matched metrics.format or metrics.patterns"
            )))?;
        }
        Ok(())
    }

    fn read_stream(
        &mut self,
        stream_index: usize,
        sink: &mut ReportSink<'_>,
    ) -> Result<(), LogError> {
        let reader =
            self.attempt_logs.open(WriterId::Rank(self.rank), self.streams[stream_index].kind)?;
        let size = reader.size()?;
        while self.streams[stream_index].offset < size {
            let stream = &mut self.streams[stream_index];
            match reader.read(stream.offset, READ_CHUNK_BYTES)? {
                LogPiece::Bytes(bytes) if !bytes.is_empty() => {
                    stream.offset += bytes.len() as u64;
                    self.parse_and_send(stream_index, &bytes, sink)?;
                }
                LogPiece::Gap { resume_offset, reason } if resume_offset > stream.offset => {
                    stream.offset = resume_offset;
                    stream.line_splitter = LineSplitter::default();
                    sink(Report::from_problem(format!("some log lines were not read: {reason}")))?;
                }
                LogPiece::Bytes(_) | LogPiece::Gap { .. } => break,
            }
        }
        Ok(())
    }

    fn parse_and_send(
        &mut self,
        stream_index: usize,
        bytes: &[u8],
        sink: &mut ReportSink<'_>,
    ) -> io::Result<()> {
        let mut lines = self.streams[stream_index].line_splitter.push(bytes);
        // Skip yard's own warnings: a pattern must not match the warnings that it causes.
        lines.retain(|line| !line.starts_with(NODE_LINE_PREFIX));
        let mut reports: Vec<Report> =
            lines.iter().filter_map(|line| self.pattern_parser.parse(line)).collect();
        if let Some(parser) = &mut self.hugging_face_parser {
            lines.iter().for_each(|line| parser.push_line(line));
            let unfinished_line = self.streams[stream_index].line_splitter.unfinished_line();
            parser.push_progress_bar(&String::from_utf8_lossy(unfinished_line));
            let is_round_over = false;
            reports.extend(parser.take_reports(is_round_over));
        }
        self.send_reports(reports, sink)
    }

    fn send_reports(&mut self, reports: Vec<Report>, sink: &mut ReportSink<'_>) -> io::Result<()> {
        self.has_found_values |= reports.iter().any(|report| !report.values.is_empty());
        reports.into_iter().try_for_each(sink)
    }
}
