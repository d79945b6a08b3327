//! Prints the logs of ranks: their stdout to stdout, and their stderr to stderr.
//!
//! If the destination is a pipe or a file, it gets the exact bytes of a single rank. The logs of
//! several ranks are printed as whole lines, each prefixed with its rank. On a terminal, control
//! sequences are filtered, and messages from `yard` itself appear on lines of their own.

use crate::failure::Failure;
use crate::message_file;
use crate::output_writer::{OutputWriter, StdStream};
use crate::terminal;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use yard_client::LogItem;
use yard_present::text;
use yard_present::view::escapes::EscapeFilter;
use yard_present::view::lines::{LineMerger, LineStyle};
use yard_proto::v1;

/// Moves the cursor to the start of its line, and clears the line.
const CLEAR_LINE: &str = "\r\x1b[K";
const CURSOR_UP: &str = "\x1b[A";
const BOTH_STREAMS: [StdStream; 2] = [StdStream::Out, StdStream::Err];

/// How logs are printed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PrintOptions {
    /// Whether to print the exact bytes, even on a terminal.
    pub(crate) is_raw: bool,
    /// Whether to prefix each line with its time.
    pub(crate) shows_timestamps: bool,
    /// Whether the user selected exactly one rank, so that redirected stdout needs no rank prefix.
    pub(crate) is_single_rank: bool,
}

/// Prints the logs of an attempt's ranks, together with notes and progress.
pub(crate) struct LogPrinter {
    options: PrintOptions,
    writer: OutputWriter,
    /// The formats of stdout and stderr, indexed by [`StdStream`].
    formats: [StreamFormat; 2],
    cursor: CursorState,
    /// The progress text that is currently shown at the bottom of the terminal.
    progress_text: String,
    /// The texts that `print_message_once` has printed, and the keys of those that `show_progress`
    /// has printed.
    printed_keys: BTreeSet<String>,
    /// Whether bytes of stdout are missing from the logs of the latest attempt.
    has_stdout_gap: bool,
    /// Whether the note that a long line was split has been printed.
    has_noted_long_line: bool,
    /// The gaps of unknown length that have been reported.
    reported_interruptions: BTreeSet<Interruption>,
}

/// A gap of unknown length in one stream of a rank.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Interruption {
    rank: u32,
    is_stderr: bool,
    reason: String,
}

/// How the logs are formatted on stdout or on stderr.
enum StreamFormat {
    /// The exact bytes. `is_mid_line` is true if the last chunk did not end with a newline.
    Exact { is_mid_line: bool },
    /// The text of a single rank on a terminal. Control sequences are filtered, but carriage
    /// returns are kept.
    Text(EscapeFilter),
    /// Whole lines, optionally prefixed with the rank and the time.
    Lines(LineMerger),
}

/// Tracks unfinished lines on a terminal that the stdout and stderr of a single rank share.
#[derive(Clone, Copy, Debug, Default)]
struct CursorState {
    /// The stream whose last line is unfinished, if any.
    mid_line_stream: Option<StdStream>,
    /// For each [`StdStream`]: whether a newline was inserted to end its line, so that other text
    /// could be printed.
    has_inserted_newline: [bool; 2],
}

impl LogPrinter {
    /// Creates a printer for this process's stdout and stderr.
    ///
    /// # Errors
    /// If a file descriptor cannot be duplicated, or a thread cannot be started.
    pub(crate) fn new(options: PrintOptions) -> Result<LogPrinter, Failure> {
        let formats = BOTH_STREAMS.map(|_| StreamFormat::Exact { is_mid_line: false });
        let writer = OutputWriter::open()?;
        let cursor = CursorState::default();
        let progress_text = String::new();
        Ok(LogPrinter {
            options,
            writer,
            formats,
            cursor,
            progress_text,
            printed_keys: BTreeSet::new(),
            has_stdout_gap: false,
            has_noted_long_line: false,
            reported_interruptions: BTreeSet::new(),
        })
    }

    /// Queues a log item for printing. It may not have been written when this returns.
    pub(crate) fn print(&mut self, item: &LogItem) {
        match item {
            LogItem::Head(attempt_header) => {
                // The logs of a new attempt begin.
                self.has_stdout_gap = false;
                self.reported_interruptions.clear();
                let rank_count = attempt_header.ranks;
                self.formats = BOTH_STREAMS.map(|stream| self.choose_format(stream, rank_count));
            }
            LogItem::Chunk(chunk) => self.print_chunk(chunk),
            LogItem::Gap(gap) => self.report_gap(gap),
            LogItem::End(end) => {
                let stream = to_std_stream(end.stream);
                self.has_stdout_gap |= stream == StdStream::Out && !end.complete;
                self.write_formatted(stream, |format, buffer| {
                    if let StreamFormat::Lines(lines) = format {
                        lines.flush_unfinished_lines(Some(end.rank), buffer);
                    }
                });
            }
        }
    }

    /// Chooses the format of one stream, for an attempt with `rank_count` ranks.
    fn choose_format(&self, stream: StdStream, rank_count: u32) -> StreamFormat {
        let PrintOptions { is_raw, shows_timestamps, is_single_rank } = self.options;
        let is_on_terminal = is_terminal(stream);
        // On stderr and on a terminal, the logs mix with messages from `yard`, so even a single
        // selected rank keeps its prefix.
        let is_rank_implied =
            rank_count <= 1 || (is_single_rank && stream == StdStream::Out && !is_on_terminal);
        if is_raw {
            StreamFormat::Exact { is_mid_line: false }
        } else if is_rank_implied && !shows_timestamps {
            if is_on_terminal {
                StreamFormat::Text(EscapeFilter::default())
            } else {
                StreamFormat::Exact { is_mid_line: false }
            }
        } else {
            let columns = if is_on_terminal { terminal::size().columns as usize } else { 0 };
            let shows_rank_prefixes = !is_rank_implied;
            StreamFormat::Lines(LineMerger::new(LineStyle {
                tags: shows_rank_prefixes,
                times: shows_timestamps,
                columns,
            }))
        }
    }

    fn print_chunk(&mut self, chunk: &v1::LogChunk) {
        let v1::LogChunk { rank, data, written_wall_ms, .. } = chunk;
        let stream = to_std_stream(chunk.stream);
        let mut is_line_split = false;
        match &mut self.formats[stream as usize] {
            StreamFormat::Exact { is_mid_line } => {
                *is_mid_line = !data.ends_with(b"\n");
                self.writer.push(stream, data.clone());
            }
            StreamFormat::Text(escapes) => {
                let text = escapes.filter(data);
                let text = self.cursor.render_text(stream, &text);
                self.writer.push(stream, text);
            }
            StreamFormat::Lines(_) => self.write_formatted(stream, |format, buffer| {
                if let StreamFormat::Lines(lines) = format {
                    is_line_split = lines.push(*rank, *written_wall_ms, data, buffer);
                }
            }),
        }
        if is_line_split && !std::mem::replace(&mut self.has_noted_long_line, true) {
            self.print_message(&format!(
                "note: a log line of rank {rank} is too long, and is split"
            ));
        }
    }

    fn report_gap(&mut self, gap: &v1::LogGap) {
        let stream = to_std_stream(gap.stream);
        let is_raw = self.options.is_raw;
        let rank = gap.rank;
        let missing_bytes = gap.len;
        let reason = text::sanitize(&gap.reason);
        if missing_bytes == 0 {
            // The gap's length is unknown. Both streams of a rank are interrupted together, so skip
            // the note if it was printed for the other stream.
            let is_stderr = stream == StdStream::Err;
            let other_stream_interruption =
                Interruption { rank, is_stderr: !is_stderr, reason: reason.clone() };
            if !self.reported_interruptions.contains(&other_stream_interruption) {
                self.print_message(&format!(
                    "note: the logs of rank {rank} may be incomplete: {reason}"
                ));
                self.reported_interruptions.insert(Interruption { rank, is_stderr, reason });
            }
            return;
        }
        self.has_stdout_gap |= stream == StdStream::Out;
        // End the current line, because the bytes before and after a gap do not form one line.
        self.write_formatted(stream, |format, buffer| match format {
            StreamFormat::Exact { is_mid_line } if *is_mid_line && !is_raw => {
                buffer.push(b'\n');
                *is_mid_line = false;
            }
            StreamFormat::Lines(lines) => lines.flush_unfinished_lines(Some(rank), buffer),
            StreamFormat::Exact { .. } | StreamFormat::Text(_) => {}
        });
        self.print_message(&format!(
            "note: {missing_bytes} bytes of rank {rank} are missing: {reason}"
        ));
    }

    /// Writes the bytes that `render` produces to `stream`. Both streams may share a terminal, so
    /// the other stream's progress bar is erased first and redrawn afterwards.
    fn write_formatted(
        &mut self,
        stream: StdStream,
        render: impl FnOnce(&mut StreamFormat, &mut Vec<u8>),
    ) {
        let other_stream = if stream == StdStream::Out { StdStream::Err } else { StdStream::Out };
        self.hide_progress_bar(other_stream);
        let mut buffer = Vec::new();
        render(&mut self.formats[stream as usize], &mut buffer);
        self.writer.push(stream, buffer);
        self.restore_progress_bar(other_stream);
    }

    fn hide_progress_bar(&mut self, stream: StdStream) {
        if let StreamFormat::Lines(lines) = &self.formats[stream as usize] {
            let mut buffer = Vec::new();
            lines.hide_progress_bar(&mut buffer);
            self.writer.push(stream, buffer);
        }
    }

    fn restore_progress_bar(&mut self, stream: StdStream) {
        if let StreamFormat::Lines(lines) = &mut self.formats[stream as usize] {
            let mut buffer = Vec::new();
            lines.show_progress_bar(&mut buffer);
            self.writer.push(stream, buffer);
        }
    }

    /// Prints a message from `yard` on stderr, on a line of its own between the logs.
    pub(crate) fn print_message(&mut self, text: &str) {
        if message_file::append_messages(text) {
            return;
        }
        BOTH_STREAMS.into_iter().for_each(|stream| self.hide_progress_bar(stream));
        if is_terminal(StdStream::Err) {
            let line_end = self.cursor.end_line();
            self.writer.push(StdStream::Err, line_end);
        }
        self.erase_progress();
        self.writer.push(StdStream::Err, text::sanitize(text) + "\n");
        self.writer.push(StdStream::Err, self.progress_text.clone());
        BOTH_STREAMS.into_iter().for_each(|stream| self.restore_progress_bar(stream));
    }

    /// Prints a message, unless this method has printed the same text before.
    pub(crate) fn print_message_once(&mut self, text: &str) {
        if self.printed_keys.insert(text.into()) {
            self.print_message(text);
        }
    }

    /// Shows a progress text. On a terminal, it replaces the previous one. Otherwise only the first
    /// text for each `dedup_key` is printed.
    pub(crate) fn show_progress(&mut self, text: &str, dedup_key: &str) {
        if is_terminal(StdStream::Err) {
            // Text that wraps or scrolls would be erased only in part.
            let size = terminal::size();
            let text = text::sanitize(text);
            let clip =
                |line: &str| line.chars().take((size.columns as usize).saturating_sub(1)).collect();
            let lines: Vec<String> =
                text.lines().take(size.rows.max(1) as usize).map(clip).collect();
            self.erase_progress();
            self.progress_text = lines.join("\n");
            self.writer.push(StdStream::Err, format!("{CLEAR_LINE}{}", self.progress_text));
        } else if self.printed_keys.insert(dedup_key.into()) {
            self.print_message(text);
        }
    }

    fn erase_progress(&mut self) {
        if !self.progress_text.is_empty() {
            self.writer.push(
                StdStream::Err,
                vec![CLEAR_LINE; self.progress_text.lines().count()].join(CURSOR_UP),
            );
        }
    }

    /// Finishes an attempt's logs: writes all unfinished lines, and erases the progress text.
    pub(crate) fn finish_attempt_logs(&mut self) {
        for stream in BOTH_STREAMS {
            self.write_formatted(stream, |format, buffer| {
                if let StreamFormat::Lines(lines) = format {
                    lines.flush_unfinished_lines(None, buffer);
                }
            });
        }
        self.erase_progress();
        self.progress_text.clear();
        if let Some(stream) = self.cursor.mid_line_stream {
            // End the line, so that later output on the terminal starts on a new one.
            let line_end = self.cursor.end_line();
            self.writer.push(stream, line_end);
        }
    }

    /// Waits until the write queue has free space. Cancel-safe.
    ///
    /// # Errors
    /// If an earlier write has failed.
    pub(crate) async fn wait_for_space(&mut self) -> Result<(), Failure> {
        self.writer.wait_for_space().await;
        self.writer.check_write_errors()
    }

    /// Waits until all queued data is written. Cancel-safe.
    ///
    /// # Errors
    /// If a write has failed.
    pub(crate) async fn flush(&mut self) -> Result<(), Failure> {
        self.writer.flush().await
    }

    /// Returns whether the reader of `stream` has closed it.
    pub(crate) fn is_closed(&self, stream: StdStream) -> bool {
        self.writer.is_closed(stream)
    }

    /// Returns whether stdout is redirected to a file or an open pipe, and is missing bytes of the
    /// latest attempt.
    pub(crate) fn is_redirected_stdout_incomplete(&self) -> bool {
        self.has_stdout_gap && !is_terminal(StdStream::Out) && !self.is_closed(StdStream::Out)
    }
}

impl CursorState {
    /// Returns the bytes to write for `text` on `stream`, preceded by a newline if the other
    /// stream's line is unfinished.
    fn render_text(&mut self, stream: StdStream, text: &[u8]) -> Vec<u8> {
        if text.is_empty() {
            return Vec::new();
        }
        let mut rendered = match self.mid_line_stream {
            Some(other_stream) if other_stream != stream => self.end_line(),
            Some(_) | None => Vec::new(),
        };
        // If a newline was already inserted for this stream, drop the newline at the start of
        // `text`, to avoid a blank line.
        let text = if std::mem::take(&mut self.has_inserted_newline[stream as usize]) {
            text.strip_prefix(b"\r\n").or(text.strip_prefix(b"\n")).unwrap_or(text)
        } else {
            text
        };
        rendered.extend_from_slice(text);
        if let Some(last_byte) = rendered.last() {
            self.mid_line_stream = (*last_byte != b'\n').then_some(stream);
        }
        rendered
    }

    /// Returns a newline if a stream's line is unfinished, and records that it was inserted.
    fn end_line(&mut self) -> Vec<u8> {
        let Some(stream) = self.mid_line_stream.take() else { return Vec::new() };
        self.has_inserted_newline[stream as usize] = true;
        b"\n".to_vec()
    }
}

fn to_std_stream(log_stream: i32) -> StdStream {
    if log_stream == i32::from(v1::LogStream::Stderr) { StdStream::Err } else { StdStream::Out }
}

fn is_terminal(stream: StdStream) -> bool {
    match stream {
        StdStream::Out => io::stdout().is_terminal(),
        StdStream::Err => io::stderr().is_terminal(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stdout_and_stderr_never_share_a_terminal_line() {
        let mut cursor = CursorState::default();
        let mut rendered = Vec::new();
        for (stream, text) in [
            (StdStream::Out, "epoch 1"),
            (StdStream::Err, "warning\n"),
            // The newline that ends "epoch 1" arrives after the warning.
            (StdStream::Out, "\nepoch 2\n"),
            (StdStream::Err, "\r10%"),
            (StdStream::Out, "epoch 3\n"),
            (StdStream::Err, "\r20%\n"),
        ] {
            rendered.extend(cursor.render_text(stream, text.as_bytes()));
        }
        let rendered = String::from_utf8(rendered).unwrap();
        assert_eq!(rendered, "epoch 1\nwarning\nepoch 2\n\r10%\nepoch 3\n\r20%\n");
        cursor.render_text(StdStream::Out, b"last");
        assert_eq!((cursor.end_line(), cursor.end_line()), (b"\n".to_vec(), Vec::new()));
    }
}
