//! Writes the output of ranks: what went to standard error there goes to standard error here.
//!
//! A pipe or a file gets the bytes of a single rank as they were written, and nothing else. Of
//! several ranks it gets lines, each with its rank in front. People at a terminal get no more than
//! text, and messages stand on lines of their own.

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

/// Takes a terminal to the beginning of its line, which it clears.
const CLEAR: &str = "\r\x1b[K";
const LINE_UP: &str = "\x1b[A";
const BOTH: [Pipe; 2] = [Pipe::Out, Pipe::Err];

/// What is wanted of the output.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PrintOptions {
    /// Bytes as they are, whoever reads them.
    pub(crate) raw: bool,
    /// Each line with its time.
    pub(crate) times: bool,
    /// One rank was named: it is known whose output this is.
    pub(crate) one_rank: bool,
}

/// Writes the output of an attempt's ranks.
pub(crate) struct Printer {
    options: PrintOptions,
    writer: OutputWriter,
    forms: [Form; 2],
    screen: Screen,
    /// How far something is: the last line of a terminal.
    progress: String,
    /// The phases that were told where there is no terminal.
    phases: BTreeSet<String>,
    /// Whether bytes of standard output are missing in what was written last.
    lacks: bool,
    /// Whether it was told that a line was too long.
    has_noted_long_line: bool,
    /// The rank, stream and reason of each gap of unknown length that was reported.
    interruptions: BTreeSet<(u32, bool, String)>,
}

/// How one of the two is written.
enum Form {
    /// Bytes as they are; whether they end within a line.
    Exact {
        within: bool,
    },
    /// One rank on a terminal, which knows what a return is.
    Text(Escapes),
    Lines(Lines),
}

/// Where a terminal's cursor is, if one rank writes there.
#[derive(Clone, Copy, Debug, Default)]
struct Screen {
    /// Who has not ended its line.
    within: Option<Pipe>,
    /// Whose line was ended for it, so that something else could be written.
    ended: [bool; 2],
}

impl Printer {
    /// For the output that is asked for so.
    ///
    /// # Errors
    /// If the system gives no more files or threads.
    pub(crate) fn new(options: PrintOptions) -> Result<Printer, Failure> {
        let forms = BOTH.map(|_| Form::Exact { within: false });
        let writer = OutputWriter::open()?;
        let screen = Screen::default();
        let progress = String::new();
        let phases = BTreeSet::new();
        Ok(Printer {
            options,
            writer,
            forms,
            screen,
            progress,
            phases,
            lacks: false,
            has_noted_long_line: false,
            interruptions: BTreeSet::new(),
        })
    }

    /// Writes an item; it may still be on its way when this returns.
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
                self.write(pipe, |form, out| {
                    if let Form::Lines(lines) = form {
                        lines.end(Some(end.rank), out);
                    }
                });
            }
        }
    }

    fn form(&self, pipe: Pipe, ranks: u32) -> Form {
        let PrintOptions { raw, times, one_rank } = self.options;
        let on_terminal = is_terminal(pipe);
        // Beside what yard itself says, even a rank that was named keeps its tag.
        let is_known = ranks <= 1 || (one_rank && pipe == Pipe::Out && !on_terminal);
        match on_terminal {
            _ if raw => Form::Exact { within: false },
            false if is_known && !times => Form::Exact { within: false },
            true if is_known && !times => Form::Text(Escapes::default()),
            _ => {
                let columns = if on_terminal { terminal::size().columns as usize } else { 0 };
                Form::Lines(Lines::new(Style { tags: !is_known, times, columns }))
            }
        }
    }

    fn chunk(&mut self, chunk: &v1::LogChunk) {
        let v1::LogChunk { rank, data, written_wall_ms, .. } = chunk;
        let pipe = pipe(chunk.stream);
        let mut is_long = false;
        match &mut self.forms[pipe as usize] {
            Form::Exact { within } => {
                *within = !data.ends_with(b"\n");
                self.writer.push(pipe, data.clone());
            }
            Form::Text(escapes) => {
                let text = escapes.filter(data);
                let text = self.screen.write(pipe, &text);
                self.writer.push(pipe, text);
            }
            Form::Lines(_) => self.write(pipe, |form, out| {
                if let Form::Lines(lines) = form {
                    is_long = lines.take(*rank, *written_wall_ms, data, out);
                }
            }),
        }
        if is_long && !std::mem::replace(&mut self.has_noted_long_line, true) {
            self.say(&format!("note: a log line of rank {rank} is too long, and is split"));
        }
    }

    fn gap(&mut self, gap: &v1::LogGap) {
        let pipe = pipe(gap.stream);
        let raw = self.options.raw;
        let rank = gap.rank;
        let len = gap.len;
        let reason = text::harmless(&gap.reason);
        if len == 0 {
            // Both streams of a rank are interrupted together: one note is enough.
            let is_err = pipe == Pipe::Err;
            if !self.interruptions.contains(&(rank, !is_err, reason.clone())) {
                self.say(&format!("note: the logs of rank {rank} may be incomplete: {reason}"));
                self.interruptions.insert((rank, is_err, reason));
            }
            return;
        }
        self.lacks |= pipe == Pipe::Out;
        // The bytes before and after a gap do not form one line.
        self.write(pipe, |form, out| match form {
            Form::Exact { within } if *within && !raw => {
                out.push(b'\n');
                *within = false;
            }
            Form::Lines(lines) => lines.end(Some(rank), out),
            Form::Exact { .. } | Form::Text(_) => {}
        });
        self.say(&format!("note: {len} bytes of rank {rank} is missing: {reason}"));
    }

    /// Writes in one form. Both may be the same terminal, where the other's last line gives way.
    fn write(&mut self, pipe: Pipe, write: impl FnOnce(&mut Form, &mut Vec<u8>)) {
        let other = if pipe == Pipe::Out { Pipe::Err } else { Pipe::Out };
        self.hide(other);
        let mut out = Vec::new();
        write(&mut self.forms[pipe as usize], &mut out);
        self.writer.push(pipe, out);
        self.show(other);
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

    /// Says something beside the output, on standard error.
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

    /// Prints a line, unless it was printed this way before.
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

    /// Nothing more of this comes: writes what has not ended with a line break.
    pub(crate) fn end(&mut self) {
        for pipe in BOTH {
            self.write(pipe, |form, out| {
                if let Form::Lines(lines) = form {
                    lines.end(None, out);
                }
            });
        }
        self.erase_progress();
        self.progress.clear();
        if let Some(pipe) = self.screen.within {
            // A terminal's next line is somebody else's.
            let line_end = self.screen.end_line();
            self.writer.push(pipe, line_end);
        }
    }

    /// Waits until there is room for more. May be dropped and called again.
    ///
    /// # Errors
    /// If something could not be written.
    pub(crate) async fn ready(&mut self) -> Result<(), Failure> {
        self.writer.ready().await;
        self.writer.check()
    }

    /// Waits until all is written. May be dropped and called again.
    ///
    /// # Errors
    /// If something could not be.
    pub(crate) async fn flush(&mut self) -> Result<(), Failure> {
        self.writer.flush().await
    }

    /// Whether nobody reads there any more.
    pub(crate) fn is_closed(&self, pipe: Pipe) -> bool {
        self.writer.is_closed(pipe)
    }

    /// Whether a pipe or a file did not get all of the standard output of the last attempt.
    pub(crate) fn lacks(&self) -> bool {
        self.lacks && !is_terminal(Pipe::Out) && !self.is_closed(Pipe::Out)
    }
}

impl Screen {
    /// The text with which this one goes on.
    fn write(&mut self, pipe: Pipe, text: &[u8]) -> Vec<u8> {
        if text.is_empty() {
            return Vec::new();
        }
        let mut out = match self.within {
            Some(other) if other != pipe => self.end_line(),
            Some(_) | None => Vec::new(),
        };
        // Its line has ended already.
        let text = if std::mem::take(&mut self.ended[pipe as usize]) {
            text.strip_prefix(b"\r\n").or(text.strip_prefix(b"\n")).unwrap_or(text)
        } else {
            text
        };
        out.extend_from_slice(text);
        if let Some(last) = out.last() {
            self.within = (*last != b'\n').then_some(pipe);
        }
        out
    }

    /// Ends a line for whoever has not.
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
        let mut screen = Screen::default();
        let mut seen = Vec::new();
        for (pipe, text) in [
            (Pipe::Out, "epoch 1"),
            (Pipe::Err, "warning\n"),
            // Its own line end came a moment later.
            (Pipe::Out, "\nepoch 2\n"),
            (Pipe::Err, "\r10%"),
            (Pipe::Out, "epoch 3\n"),
            (Pipe::Err, "\r20%\n"),
        ] {
            seen.extend(screen.write(pipe, text.as_bytes()));
        }
        let seen = String::from_utf8(seen).unwrap();
        assert_eq!(seen, "epoch 1\nwarning\nepoch 2\n\r10%\nepoch 3\n\r20%\n");
        screen.write(Pipe::Out, b"last");
        assert_eq!((screen.end_line(), screen.end_line()), (b"\n".to_vec(), Vec::new()));
    }
}
