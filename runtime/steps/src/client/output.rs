//! Writes the ranks' output in a separate thread. A write can block for a long time, and the client
//! must forward signals meanwhile.

use crate::limits::LINE_BYTES_MAX;
use crate::protocol::{Request, Stream, ToNode};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use tokio::sync::{mpsc, oneshot};

/// Where the ranks' output goes.
#[derive(Debug)]
pub struct Output {
    /// Each destination is a list of files, which all receive the same bytes. The first two are
    /// this process's stdout and stderr.
    destinations: Vec<Vec<File>>,
    /// The destinations of each rank.
    pub ranks: Vec<RankOutput>,
    /// Whether incomplete lines are written immediately, even if other ranks may interrupt them.
    /// The lines of a rank with a label are always buffered.
    pub is_unbuffered: bool,
}

/// The destinations of one rank.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RankOutput {
    /// The prefix of each line; empty for none.
    pub label: String,
    /// The index of stdout's destination.
    pub stdout: usize,
    /// The index of stderr's destination.
    pub stderr: usize,
}

/// Work for the thread.
#[derive(Debug)]
pub(super) enum OutputWork {
    /// Output of a rank on a node.
    Write { node: u32, rank: u32, stream: Stream, bytes: Vec<u8> },
    /// A rank has exited, so its incomplete lines are written.
    Flush { rank: u32 },
    /// A line for the client's stderr.
    Message(String),
    /// Answers once all earlier work is done.
    Synchronize(oneshot::Sender<()>),
}

impl Output {
    /// The index of this process's stdout.
    pub const STDOUT: usize = 0;
    /// The index of this process's stderr.
    pub const STDERR: usize = 1;

    /// Sends the output of all ranks to this process's own streams, without labels.
    #[must_use]
    pub fn standard_streams(rank_count: usize) -> Output {
        let duplicate =
            |stream: &dyn AsFd| Vec::from_iter(stream.as_fd().try_clone_to_owned().map(File::from));
        let rank =
            RankOutput { label: String::new(), stdout: Output::STDOUT, stderr: Output::STDERR };
        Output {
            destinations: vec![duplicate(&io::stdout()), duplicate(&io::stderr())],
            ranks: vec![rank; rank_count],
            is_unbuffered: rank_count == 1,
        }
    }

    /// Adds a destination, and returns its index.
    pub fn add_destination(&mut self, files: Vec<File>) -> usize {
        self.destinations.push(files);
        self.destinations.len() - 1
    }

    /// Starts the thread, which acknowledges output through `requests`. If a write to a file fails,
    /// the thread reports the error through `errors`, and writes no more to that file.
    pub(super) fn spawn(
        self,
        requests: mpsc::UnboundedSender<ToNode>,
        errors: mpsc::UnboundedSender<io::Error>,
    ) -> std::sync::mpsc::Sender<OutputWork> {
        let (work_tx, work_rx) = std::sync::mpsc::channel();
        let mut writer = Writer { output: self, lines: BTreeMap::new(), errors };
        std::thread::spawn(move || {
            for work in work_rx {
                match work {
                    OutputWork::Write { node, rank, stream, bytes } => {
                        writer.write_chunk(rank, stream, &bytes);
                        let request = Request::OutputWritten(bytes.len() as u64);
                        let _ = requests.send(ToNode { node: Some(node), request });
                    }
                    OutputWork::Flush { rank } => writer.flush(rank),
                    OutputWork::Message(line) => writer.write(Output::STDERR, line.as_bytes()),
                    OutputWork::Synchronize(done) => drop(done.send(())),
                }
            }
        });
        work_tx
    }
}

struct Writer {
    output: Output,
    lines: BTreeMap<(u32, Stream), LineBuffer>,
    errors: mpsc::UnboundedSender<io::Error>,
}

impl Writer {
    fn write_chunk(&mut self, rank: u32, stream: Stream, bytes: &[u8]) {
        let Some(rank_output) = self.output.ranks.get(rank as usize) else { return };
        let destination = rank_output.destination(stream);
        if self.output.is_unbuffered && rank_output.label.is_empty() {
            return self.write(destination, bytes);
        }
        let text = self.lines.entry((rank, stream)).or_default().push(bytes, &rank_output.label);
        self.write(destination, &text);
    }

    fn flush(&mut self, rank: u32) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            let Some(buffer) = self.lines.remove(&(rank, stream)) else { continue };
            let rank_output = &self.output.ranks[rank as usize];
            self.write(rank_output.destination(stream), &buffer.finish(&rank_output.label));
        }
    }

    fn write(&mut self, destination: usize, bytes: &[u8]) {
        let errors = &self.errors;
        self.output.destinations[destination].retain_mut(|file| match file.write_all(bytes) {
            Ok(()) => true,
            Err(error) => {
                let _ = errors.send(error);
                false
            }
        });
    }
}

impl RankOutput {
    fn destination(&self, stream: Stream) -> usize {
        match stream {
            Stream::Stdout => self.stdout,
            Stream::Stderr => self.stderr,
        }
    }
}

/// Holds back the incomplete last line of a stream.
#[derive(Debug, Default)]
struct LineBuffer {
    pending: Vec<u8>,
    /// Whether the beginning of the current line, and so its label, has been written.
    is_inside_line: bool,
}

impl LineBuffer {
    /// Adds bytes, and returns the text to write. A carriage return also releases the text before
    /// it, so that progress bars appear.
    fn push(&mut self, bytes: &[u8], label: &str) -> Vec<u8> {
        let held_len = self.pending.len();
        self.pending.extend_from_slice(bytes);
        let last_break = bytes.iter().rposition(|byte| matches!(byte, b'\n' | b'\r'));
        let complete_len = match last_break {
            Some(index) => held_len + index + 1,
            None if self.pending.len() >= LINE_BYTES_MAX => self.pending.len(),
            None => 0,
        };
        let complete: Vec<u8> = self.pending.drain(..complete_len).collect();
        self.add_labels(&complete, label)
    }

    /// The rest of the stream. An incomplete line with a label gets a line break, so that the next
    /// label starts a new line.
    fn finish(mut self, label: &str) -> Vec<u8> {
        let rest = std::mem::take(&mut self.pending);
        let mut text = self.add_labels(&rest, label);
        if self.is_inside_line && !label.is_empty() {
            text.push(b'\n');
        }
        text
    }

    fn add_labels(&mut self, bytes: &[u8], label: &str) -> Vec<u8> {
        let mut text = Vec::with_capacity(bytes.len());
        for line in bytes.split_inclusive(|byte| *byte == b'\n') {
            if !self.is_inside_line {
                text.extend_from_slice(label.as_bytes());
            }
            text.extend_from_slice(line);
            self.is_inside_line = !line.ends_with(b"\n");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_written_whole_and_labeled_once() {
        let mut buffer = LineBuffer::default();
        assert_eq!(buffer.push(b"a", "0: "), b"");
        assert_eq!(buffer.push(b"b\nc\nd", "0: "), b"0: ab\n0: c\n");
        assert_eq!(buffer.push(b" 50%\r", "0: "), b"0: d 50%\r");
        assert_eq!(buffer.push(b"100%", "0: "), b"");
        assert_eq!(buffer.finish("0: "), b"100%\n");
    }

    #[test]
    fn an_unlabeled_stream_keeps_its_bytes_and_an_endless_line_is_not_held() {
        let mut buffer = LineBuffer::default();
        assert_eq!(buffer.push(&vec![b'x'; LINE_BYTES_MAX - 1], "").len(), 0);
        assert_eq!(buffer.push(b"x", "").len(), LINE_BYTES_MAX);
        assert_eq!(buffer.push(b"end", ""), b"");
        assert_eq!(buffer.finish(""), b"end");
    }
}
