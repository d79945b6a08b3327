//! Prints the logs of ranks: their stdout to stdout, and their stderr to stderr.
//!
//! For a single rank, a pipe or a file gets the exact bytes. For several ranks, it gets whole
//! lines, each prefixed with its rank. On a terminal, control sequences are filtered, and messages
//! from `yard` itself appear on lines of their own.

use crate::failure::Failure;
use crate::message_file;
use crate::output_writer::{OutputWriter, Pipe};
use crate::terminal;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal};
use yard_client::LogItem;
use yard_present::text;
use yard_present::view::escapes::Escapes;
use yard_present::view::lines::{Lines, Style};
use yard_proto::v1;

/// Moves the cursor to the start of its line, and clears the line.
const CLEAR: &str = "\r\x1b[K";
const LINE_UP: &str = "\x1b[A";
const BOTH: [Pipe; 2] = [Pipe::Out, Pipe::Err];

/// How logs are printed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PrintOptions {
    /// Whether to print the exact bytes, even on a terminal.
    pub(crate) raw: bool,
    /// Whether to prefix each line with its time.
    pub(crate) times: bool,
    /// Whether the user selected exactly one rank, so that redirected stdout needs no rank prefix.
    pub(crate) one_rank: bool,
}

/// Prints the logs of an attempt's ranks, together with notes and progress.
pub(crate) struct Printer {
    options: PrintOptions,
    writer: OutputWriter,
    /// The format of stdout and of stderr, indexed by `Pipe`.
    forms: [Form; 2],
    screen: Screen,
    /// The progress text that is currently shown at the bottom of the terminal.
    progress: String,
    /// The messages and progress phases that must not be printed a second time.
    phases: BTreeSet<String>,
    /// Whether bytes of stdout are missing from the logs of the latest attempt.
    lacks: bool,
    /// Whether the note about a split line has been printed.
    has_noted_long_line: bool,
    /// The gaps of unknown length that have been reported.
    interruptions: BTreeSet<Interruption>,
}

/// A gap of unknown length in one stream of a rank.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Interruption {
    rank: u32,
    is_stderr: bool,
    reason: String,
}

/// How the logs are formatted on stdout or on stderr.
enum Form {
    /// The exact bytes. `is_mid_line` is true if the last chunk did not end with a newline.
    Exact { within: bool },
    /// The text of a single rank on a terminal. Control sequences are filtered, but carriage
    /// returns are kept.
    Text(Escapes),
    /// Whole lines, optionally prefixed with the rank and the time.
    Lines(Lines),
}

/// Tracks unfinished lines on a terminal that the stdout and stderr of a single rank share.
#[derive(Clone, Copy, Debug, Default)]
struct Screen {
    /// The stream whose last line is unfinished, if any.
    within: Option<Pipe>,
    /// For each stream, indexed by `Pipe`: whether a newline was inserted to end its line, so that
    /// other text could be printed.
    ended: [bool; 2],
}

impl Printer {
    /// Creates a printer for this process's stdout and stderr.
    ///
    /// # Errors
    /// If a file descriptor cannot be duplicated, or a thread cannot be started.
    pub(crate) fn new(options: PrintOptions) -> Result<Printer, Failure> {
        let formats = BOTH.map(|_| Form::Exact { within: false });
        let writer = OutputWriter::open()?;
        let cursor = Screen::default();
        let progress_text = String::new();
        let printed_keys = BTreeSet::new();
        Ok(Printer {
            options,
            writer,
            forms: formats,
            screen: cursor,
            progress: progress_text,
            phases: printed_keys,
            lacks: false,
            has_noted_long_line: false,
            interruptions: BTreeSet::new(),
        })
    }

    /// Queues a log item for printing. It may not have been written when this returns.
    pub(crate) fn print(&mut self, item: &LogItem) {
        match item {
            LogItem::Head(head) => {
                self.lacks = false;
                self.interruptions.clear();
                self.forms = BOTH.map(|pipe| self.form(pipe, head.ranks));
            }
            LogItem::Chunk(chunk) => self.chunk(chunk),
            LogItem::Gap(gap) => self.gap(gap),
            LogItem::End(end) => {
                let pipe = pipe(end.stream);
                self.lacks |= pipe == Pipe::Out && !end.complete;
                self.write(pipe, |format, out| {
                    if let Form::Lines(lines) = format {
                        lines.end(Some(end.rank), out);
                    }
                });
            }
        }
    }

    fn form(&self, pipe: Pipe, rank_count: u32) -> Form {
        let PrintOptions { raw: is_raw, times: shows_timestamps, one_rank: is_single_rank } =
            self.options;
        let is_on_terminal = is_terminal(pipe);
        // On stderr and on a terminal, the logs mix with messages from `yard`, so even a single
        // selected rank keeps its prefix.
        let is_rank_implied =
            rank_count <= 1 || (is_single_rank && pipe == Pipe::Out && !is_on_terminal);
        if is_raw {
            Form::Exact { within: false }
        } else if is_rank_implied && !shows_timestamps {
            if is_on_terminal {
                Form::Text(Escapes::default())
            } else {
                Form::Exact { within: false }
            }
        } else {
            let columns = if is_on_terminal { terminal::size().columns as usize } else { 0 };
            Form::Lines(Lines::new(Style {
                tags: !is_rank_implied,
                times: shows_timestamps,
                columns,
            }))
        }
    }

    fn chunk(&mut self, chunk: &v1::LogChunk) {
        let v1::LogChunk { rank, data, written_wall_ms, .. } = chunk;
        let pipe = pipe(chunk.stream);
        let mut is_line_split = false;
        match &mut self.forms[pipe as usize] {
            Form::Exact { within: is_mid_line } => {
                *is_mid_line = !data.ends_with(b"\n");
                self.writer.push(pipe, data.clone());
            }
            Form::Text(escapes) => {
                let text = escapes.filter(data);
                let text = self.screen.write(pipe, &text);
                self.writer.push(pipe, text);
            }
            Form::Lines(_) => self.write(pipe, |format, out| {
                if let Form::Lines(lines) = format {
                    is_line_split = lines.take(*rank, *written_wall_ms, data, out);
                }
            }),
        }
        if is_line_split && !std::mem::replace(&mut self.has_noted_long_line, true) {
            self.say(&format!("note: a log line of rank {rank} is too long, and is split"));
        }
    }

    fn gap(&mut self, gap: &v1::LogGap) {
        let pipe = pipe(gap.stream);
        let is_raw = self.options.raw;
        let rank = gap.rank;
        let missing_bytes = gap.len;
        let reason = text::harmless(&gap.reason);
        if missing_bytes == 0 {
            // The gap's length is unknown. Both streams of a rank are interrupted together, so skip
            // the note if it was printed for the other stream.
            let is_stderr = pipe == Pipe::Err;
            let in_other_stream =
                Interruption { rank, is_stderr: !is_stderr, reason: reason.clone() };
            if !self.interruptions.contains(&in_other_stream) {
                self.say(&format!("note: the logs of rank {rank} may be incomplete: {reason}"));
                self.interruptions.insert(Interruption { rank, is_stderr, reason });
            }
            return;
        }
        self.lacks |= pipe == Pipe::Out;
        // End the current line, because the bytes before and after a gap do not form one line.
        self.write(pipe, |format, out| match format {
            Form::Exact { within: is_mid_line } if *is_mid_line && !is_raw => {
                out.push(b'\n');
                *is_mid_line = false;
            }
            Form::Lines(lines) => lines.end(Some(rank), out),
            Form::Exact { .. } | Form::Text(_) => {}
        });
        self.say(&format!("note: {missing_bytes} bytes of rank {rank} is missing: {reason}"));
    }

    /// Writes the bytes that `render` produces to `pipe`. Both streams may share a terminal, so the
    /// other stream's unfinished line is hidden meanwhile.
    fn write(&mut self, pipe: Pipe, render: impl FnOnce(&mut Form, &mut Vec<u8>)) {
        let other_pipe = if pipe == Pipe::Out { Pipe::Err } else { Pipe::Out };
        self.hide(other_pipe);
        let mut out = Vec::new();
        render(&mut self.forms[pipe as usize], &mut out);
        self.writer.push(pipe, out);
        self.show(other_pipe);
    }

    fn hide(&mut self, pipe: Pipe) {
        if let Form::Lines(lines) = &self.forms[pipe as usize] {
            let mut out = Vec::new();
            lines.hide(&mut out);
            self.writer.push(pipe, out);
        }
    }

    fn show(&mut self, pipe: Pipe) {
        if let Form::Lines(lines) = &mut self.forms[pipe as usize] {
            let mut out = Vec::new();
            lines.show(&mut out);
            self.writer.push(pipe, out);
        }
    }

    /// Prints a message from `yard` on stderr, on a line of its own between the logs.
    pub(crate) fn say(&mut self, text: &str) {
        if message_file::send(text) {
            return;
        }
        BOTH.into_iter().for_each(|pipe| self.hide(pipe));
        if is_terminal(Pipe::Err) {
            let line_end = self.screen.end_line();
            self.writer.push(Pipe::Err, line_end);
        }
        self.erase_progress();
        self.writer.push(Pipe::Err, text::harmless(text) + "\n");
        self.writer.push(Pipe::Err, self.progress.clone());
        BOTH.into_iter().for_each(|pipe| self.show(pipe));
    }

    /// Prints a message, unless this method has printed the same text before.
    pub(crate) fn say_once(&mut self, text: &str) {
        if self.phases.insert(text.into()) {
            self.say(text);
        }
    }

    /// Shows progress. A terminal updates it in place; elsewhere it is printed once per `phase`.
    pub(crate) fn show_progress(&mut self, text: &str, phase: &str) {
        if is_terminal(Pipe::Err) {
            // Text that wraps or scrolls would be erased only in part.
            let size = terminal::size();
            let text = text::harmless(text);
            let clip =
                |line: &str| line.chars().take((size.columns as usize).saturating_sub(1)).collect();
            let lines: Vec<String> =
                text.lines().take(size.rows.max(1) as usize).map(clip).collect();
            self.erase_progress();
            self.progress = lines.join("\n");
            self.writer.push(Pipe::Err, format!("{CLEAR}{}", self.progress));
        } else if self.phases.insert(phase.into()) {
            self.say(text);
        }
    }

    fn erase_progress(&mut self) {
        if !self.progress.is_empty() {
            self.writer.push(Pipe::Err, vec![CLEAR; self.progress.lines().count()].join(LINE_UP));
        }
    }

    /// Finishes an attempt's logs: writes all unfinished lines, and erases the progress text.
    pub(crate) fn end(&mut self) {
        for pipe in BOTH {
            self.write(pipe, |format, out| {
                if let Form::Lines(lines) = format {
                    lines.end(None, out);
                }
            });
        }
        self.erase_progress();
        self.progress.clear();
        if let Some(pipe) = self.screen.within {
            // End the line, so that later output on the terminal starts on a new one.
            let line_end = self.screen.end_line();
            self.writer.push(pipe, line_end);
        }
    }

    /// Waits until the write queue has free space. Cancel-safe.
    ///
    /// # Errors
    /// If an earlier write has failed.
    pub(crate) async fn ready(&mut self) -> Result<(), Failure> {
        self.writer.ready().await;
        self.writer.check()
    }

    /// Waits until all queued data is written. Cancel-safe.
    ///
    /// # Errors
    /// If a write has failed.
    pub(crate) async fn flush(&mut self) -> Result<(), Failure> {
        self.writer.flush().await
    }

    /// Returns whether the reader of `pipe` has closed it.
    pub(crate) fn is_closed(&self, pipe: Pipe) -> bool {
        self.writer.is_closed(pipe)
    }

    /// Returns whether stdout is redirected to a file or an open pipe, and is missing bytes of the
    /// latest attempt.
    pub(crate) fn lacks(&self) -> bool {
        self.lacks && !is_terminal(Pipe::Out) && !self.is_closed(Pipe::Out)
    }
}

impl Screen {
    /// Returns the bytes to write for `text` on `pipe`, preceded by a newline if the other stream's
    /// line is unfinished.
    fn write(&mut self, pipe: Pipe, text: &[u8]) -> Vec<u8> {
        if text.is_empty() {
            return Vec::new();
        }
        let mut out = match self.within {
            Some(other_pipe) if other_pipe != pipe => self.end_line(),
            Some(_) | None => Vec::new(),
        };
        // If a newline was inserted for this stream, drop the stream's own one, to avoid a blank
        // line.
        let text = if std::mem::take(&mut self.ended[pipe as usize]) {
            text.strip_prefix(b"\r\n").or(text.strip_prefix(b"\n")).unwrap_or(text)
        } else {
            text
        };
        out.extend_from_slice(text);
        if let Some(last_byte) = out.last() {
            self.within = (*last_byte != b'\n').then_some(pipe);
        }
        out
    }

    /// Returns a newline if a stream's line is unfinished, and records that it was inserted.
    fn end_line(&mut self) -> Vec<u8> {
        let Some(pipe) = self.within.take() else { return Vec::new() };
        self.ended[pipe as usize] = true;
        b"\n".to_vec()
    }
}

fn pipe(stream: i32) -> Pipe {
    if stream == i32::from(v1::LogStream::Stderr) { Pipe::Err } else { Pipe::Out }
}

fn is_terminal(pipe: Pipe) -> bool {
    match pipe {
        Pipe::Out => io::stdout().is_terminal(),
        Pipe::Err => io::stderr().is_terminal(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn on_a_terminal_nothing_stands_within_a_line_of_another() {
        let mut cursor = Screen::default();
        let mut rendered = Vec::new();
        for (pipe, text) in [
            (Pipe::Out, "epoch 1"),
            (Pipe::Err, "warning\n"),
            // The newline that ends "epoch 1" arrives after the warning.
            (Pipe::Out, "\nepoch 2\n"),
            (Pipe::Err, "\r10%"),
            (Pipe::Out, "epoch 3\n"),
            (Pipe::Err, "\r20%\n"),
        ] {
            rendered.extend(cursor.write(pipe, text.as_bytes()));
        }
        let rendered = String::from_utf8(rendered).unwrap();
        assert_eq!(rendered, "epoch 1\nwarning\nepoch 2\n\r10%\nepoch 3\n\r20%\n");
        cursor.write(Pipe::Out, b"last");
        assert_eq!((cursor.end_line(), cursor.end_line()), (b"\n".to_vec(), Vec::new()));
    }
}
