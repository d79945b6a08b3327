//! Writes to standard output and standard error from a dedicated thread.
//!
//! A reader such as a pager may block a write for hours. Only that thread blocks, so connections
//! still answer pings, and signals are still handled. Both streams share one queue, so that a
//! terminal shows their bytes in the order in which they were queued.

use crate::failure::Failure;
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::mpsc;
use std::time::Duration;
use tokio::sync::watch;

/// The number of queued bytes at which [`OutputWriter::wait_for_space`] starts to wait.
const QUEUE_BYTES_MAX: u64 = 1 << 20;
/// How long to wait before retrying a write to a full pipe. Such a write fails only if another
/// program has made the pipe non-blocking.
const WOULD_BLOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Standard output or standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StdStream {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

/// The progress of the writer thread.
#[derive(Clone, Debug, Default)]
struct WriteProgress {
    /// The bytes that were written, or discarded because their stream is closed.
    processed_bytes: u64,
    /// For each [`StdStream`], whether its reader has exited or a write has failed.
    is_closed: [bool; 2],
    /// The last write error. A reader that has exited is not an error.
    failure: Option<Failure>,
}

/// Queues bytes for the writer thread.
#[derive(Debug)]
pub(crate) struct OutputWriter {
    queue: mpsc::Sender<(StdStream, Bytes)>,
    /// The total number of bytes queued so far.
    queued_bytes_total: u64,
    progress_rx: watch::Receiver<WriteProgress>,
}

impl OutputWriter {
    /// Starts a writer for the standard output and standard error of this process.
    ///
    /// # Errors
    /// If the file descriptors cannot be duplicated, or the thread cannot be started.
    pub(crate) fn open() -> Result<OutputWriter, Failure> {
        let duplicate = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map(File::from);
        let files = duplicate(io::stdout().as_fd())
            .and_then(|stdout| Ok([stdout, duplicate(io::stderr().as_fd())?]));
        files
            .and_then(OutputWriter::with_files)
            .map_err(|error| Failure::local(&error, /* fix */ ""))
    }

    /// Starts a writer for `files`, which are indexed by [`StdStream`].
    fn with_files(files: [File; 2]) -> io::Result<OutputWriter> {
        let (queue, queue_rx) = mpsc::channel();
        let (progress_tx, progress_rx) = watch::channel(WriteProgress::default());
        // The thread is never joined: only the exit of the process can abort a blocked write.
        std::thread::Builder::new()
            .name("output-writer".into())
            .spawn(move || run_writer_thread(&files, &queue_rx, &progress_tx))?;
        Ok(OutputWriter { queue, queued_bytes_total: 0, progress_rx })
    }

    /// Queues bytes without blocking. Call [`OutputWriter::wait_for_space`] to limit the queue's
    /// size.
    pub(crate) fn push(&mut self, stream: StdStream, bytes: impl Into<Bytes>) {
        let bytes = bytes.into();
        if !bytes.is_empty() {
            self.queued_bytes_total += bytes.len() as u64;
            // Sending cannot fail: the thread runs until this sender is dropped.
            let _ = self.queue.send((stream, bytes));
        }
    }

    /// Waits until the queue has space for more bytes. Cancel-safe.
    pub(crate) async fn wait_for_space(&mut self) {
        let queued_bytes_total = self.queued_bytes_total;
        let has_space = |progress: &WriteProgress| {
            queued_bytes_total - progress.processed_bytes < QUEUE_BYTES_MAX
        };
        let _ = self.progress_rx.wait_for(has_space).await;
    }

    /// Waits until all queued bytes are written. Cancel-safe.
    ///
    /// # Errors
    /// If a write has failed.
    pub(crate) async fn flush(&mut self) -> Result<(), Failure> {
        let queued_bytes_total = self.queued_bytes_total;
        let _ = self
            .progress_rx
            .wait_for(|progress| progress.processed_bytes == queued_bytes_total)
            .await;
        self.check_write_errors()
    }

    /// Checks for write errors so far, without waiting.
    ///
    /// # Errors
    /// If a write has failed.
    pub(crate) fn check_write_errors(&self) -> Result<(), Failure> {
        self.progress_rx.borrow().failure.clone().map_or(Ok(()), Err)
    }

    /// Whether a stream's reader has exited, or a write to it has failed.
    pub(crate) fn is_closed(&self, stream: StdStream) -> bool {
        self.progress_rx.borrow().is_closed[stream as usize]
    }
}

/// The writer thread: writes queued bytes until the [`OutputWriter`] is dropped.
fn run_writer_thread(
    files: &[File; 2],
    queue_rx: &mpsc::Receiver<(StdStream, Bytes)>,
    progress_tx: &watch::Sender<WriteProgress>,
) {
    for (stream, bytes) in queue_rx {
        let stream_index = stream as usize;
        // Copy the flag, so that the watch channel's lock is not held during a blocking write.
        let is_closed = progress_tx.borrow().is_closed[stream_index];
        let result = if is_closed { Ok(()) } else { write_all(&files[stream_index], &bytes) };
        progress_tx.send_modify(|progress| {
            progress.processed_bytes += bytes.len() as u64;
            if let Err(error) = result {
                progress.is_closed[stream_index] = true;
                if error.kind() != io::ErrorKind::BrokenPipe {
                    progress.failure = Some(Failure::local(&error, "is the disk full?"));
                }
            }
        });
    }
}

/// Like [`Write::write_all`], but also retries if the file is non-blocking and full.
fn write_all(mut file: &File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match file.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written_len) => bytes = &bytes[written_len..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                std::thread::sleep(WOULD_BLOCK_RETRY_DELAY)
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use tokio::time::timeout;

    fn pipe() -> (io::PipeReader, File) {
        let (reader, writer) = io::pipe().unwrap();
        (reader, File::from(std::os::fd::OwnedFd::from(writer)))
    }

    #[tokio::test]
    async fn slow_reader_causes_backpressure_and_loses_no_bytes() {
        let (mut stdout_reader, stdout_file) = pipe();
        let (mut stderr_reader, stderr_file) = pipe();
        let mut writer = OutputWriter::with_files([stdout_file, stderr_file]).unwrap();
        let large_payload = vec![7; 3 << 20];
        writer.push(StdStream::Err, "first");
        writer.push(StdStream::Out, large_payload.clone());
        // The pipe is not read yet, so `wait_for_space` stays pending without blocking the runtime.
        let wait_result = timeout(Duration::from_millis(50), writer.wait_for_space()).await;
        assert!(wait_result.is_err(), "the queue must be full");
        let reader_thread = std::thread::spawn(move || {
            let mut received = Vec::new();
            stdout_reader.read_to_end(&mut received).map(|_| received)
        });
        writer.wait_for_space().await;
        writer.flush().await.unwrap();
        drop(writer);
        assert!(reader_thread.join().unwrap().unwrap() == large_payload);
        let mut stderr_text = String::new();
        stderr_reader.read_to_string(&mut stderr_text).unwrap();
        assert_eq!(stderr_text, "first");
    }

    #[tokio::test]
    async fn closed_pipe_is_ignored_and_full_disk_is_an_error() {
        let (stdout_reader, stdout_file) = pipe();
        let full_device = File::options().write(true).open("/dev/full").unwrap();
        drop(stdout_reader);
        let mut writer = OutputWriter::with_files([stdout_file, full_device]).unwrap();
        writer.push(StdStream::Out, "x");
        writer.flush().await.unwrap();
        assert!(writer.is_closed(StdStream::Out) && !writer.is_closed(StdStream::Err));
        writer.push(StdStream::Err, "x");
        let failure = writer.flush().await.unwrap_err();
        assert!(failure.message.contains("space"), "{failure:?}");
    }
}
