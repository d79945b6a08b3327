//! Standard output and error, written by a thread of their own.
//!
//! Whoever reads there may take hours over one page. Meanwhile connections answer their pings, and
//! signals are heard: nothing but that thread waits for a reader. Both go through one queue, so
//! that on a terminal everything stands in the order in which it was said.

use crate::failure::Failure;
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::mpsc;
use std::time::Duration;
use tokio::sync::watch;

/// Bytes that wait to be written; whoever has more waits with it.
const QUEUE_BYTES_MAX: u64 = 1 << 20;
/// Pause where a pipe is full that another program has made so that nobody waits for it.
const FULL: Duration = Duration::from_millis(10);

/// One of the two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pipe {
    /// Standard output.
    Out,
    /// Standard error.
    Err,
}

/// What became of what was sent.
#[derive(Clone, Debug, Default)]
struct Written {
    bytes: u64,
    /// Who has no reader any more, or could not be written.
    closed: [bool; 2],
    /// Why it could not. A reader that has gone away is no failure.
    failure: Option<Failure>,
}

/// The way to both.
#[derive(Debug)]
pub(crate) struct OutputWriter {
    queue: mpsc::Sender<(Pipe, Bytes)>,
    sent: u64,
    written: watch::Receiver<Written>,
}

impl OutputWriter {
    /// Of this process.
    ///
    /// # Errors
    /// If the system gives no more files or threads.
    pub(crate) fn open() -> Result<OutputWriter, Failure> {
        let own = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map(File::from);
        let files = own(io::stdout().as_fd()).and_then(|out| Ok([out, own(io::stderr().as_fd())?]));
        files.and_then(OutputWriter::to).map_err(|error| Failure::local(&error, ""))
    }

    fn to(files: [File; 2]) -> io::Result<OutputWriter> {
        let (queue, queued) = mpsc::channel();
        let (progress, written) = watch::channel(Written::default());
        // It ends with the process: nothing else could give a write up that nobody reads.
        std::thread::Builder::new()
            .name("outlet".into())
            .spawn(move || write(&files, &queued, &progress))?;
        Ok(OutputWriter { queue, sent: 0, written })
    }

    /// Sends bytes on their way.
    pub(crate) fn push(&mut self, pipe: Pipe, bytes: impl Into<Bytes>) {
        let bytes = bytes.into();
        if !bytes.is_empty() {
            self.sent += bytes.len() as u64;
            // The thread ends after this does.
            let _ = self.queue.send((pipe, bytes));
        }
    }

    /// Waits until there is room for more. May be dropped and called again.
    pub(crate) async fn ready(&mut self) {
        let sent = self.sent;
        let has_room = |written: &Written| sent - written.bytes < QUEUE_BYTES_MAX;
        let _ = self.written.wait_for(has_room).await;
    }

    /// Waits until all is written. May be dropped and called again.
    ///
    /// # Errors
    /// If something could not be.
    pub(crate) async fn flush(&mut self) -> Result<(), Failure> {
        let sent = self.sent;
        let _ = self.written.wait_for(|written| written.bytes == sent).await;
        self.check()
    }

    /// # Errors
    /// If something could not be written.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.written.borrow().failure.clone().map_or(Ok(()), Err)
    }

    /// Whether nobody reads there any more.
    pub(crate) fn is_closed(&self, pipe: Pipe) -> bool {
        self.written.borrow().closed[pipe as usize]
    }
}

fn write(
    files: &[File; 2],
    queued: &mpsc::Receiver<(Pipe, Bytes)>,
    progress: &watch::Sender<Written>,
) {
    for (pipe, bytes) in queued {
        let at = pipe as usize;
        // Bound first: nobody may hold it while a reader is waited for.
        let closed = progress.borrow().closed[at];
        let written = if closed { Ok(()) } else { write_all(&files[at], &bytes) };
        progress.send_modify(|all| {
            all.bytes += bytes.len() as u64;
            if let Err(error) = written {
                all.closed[at] = true;
                if error.kind() != io::ErrorKind::BrokenPipe {
                    all.failure = Some(Failure::local(&error, "is the disk full?"));
                }
            }
        });
    }
}

fn write_all(mut file: &File, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match file.write(bytes) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::sleep(FULL),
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
    async fn a_reader_that_takes_its_time_holds_up_nothing_but_its_bytes() {
        let (mut out, to_out) = pipe();
        let (mut err, to_err) = pipe();
        let mut writer = OutputWriter::to([to_out, to_err]).unwrap();
        let much = vec![7; 3 << 20];
        writer.push(Pipe::Err, "first");
        writer.push(Pipe::Out, much.clone());
        // Nobody reads yet; whoever waits for room can do something else.
        let wait = timeout(Duration::from_millis(50), writer.ready()).await;
        assert!(wait.is_err(), "there is no room");
        let reads = std::thread::spawn(move || {
            let mut all = Vec::new();
            out.read_to_end(&mut all).map(|_| all)
        });
        writer.ready().await;
        writer.flush().await.unwrap();
        drop(writer);
        assert!(reads.join().unwrap().unwrap() == much);
        let mut progress = String::new();
        err.read_to_string(&mut progress).unwrap();
        assert_eq!(progress, "first");
    }

    #[tokio::test]
    async fn a_reader_that_has_gone_is_no_failure_and_a_full_disk_is_one() {
        let (out, to_out) = pipe();
        let full = File::options().write(true).open("/dev/full").unwrap();
        drop(out);
        let mut writer = OutputWriter::to([to_out, full]).unwrap();
        writer.push(Pipe::Out, "x");
        writer.flush().await.unwrap();
        assert!(writer.is_closed(Pipe::Out) && !writer.is_closed(Pipe::Err));
        writer.push(Pipe::Err, "x");
        let failure = writer.flush().await.unwrap_err();
        assert!(failure.message.contains("space"), "{failure:?}");
    }
}
