//! Pipes for the output of ranks, which the shim writes to files.
//!
//! A program that opens `/dev/stdout` opens what its output is, by name and anew. Of a file it
//! would cut off what stands there, and write over what comes; a pipe is a pipe again.

use super::run::Shim;
use super::write_order::OrderRecorder;
use crate::launch::{OutputPipe, Sandbox};
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags};
use nix::sys::stat::Mode;
use nix::unistd::{Gid, Uid, fchown, geteuid, mkfifo, pipe2, seteuid};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use std::fs::{File, OpenOptions};
use std::io::{self, Seek, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use yard_agent_base::logs::{Kind, SegmentWriter, Writer, stream_of};
use yard_agent_base::task_files::open_output;
use yard_agent_sys as sys;
use yard_runtime::mask::MaskedStream;

/// Bytes of one read: what a pipe holds.
const READ_BYTES: usize = 64 * 1024;
/// Bytes that are held of all pipes together, but for the last read. What is beyond stays in the
/// pipes, where it is memory of the job.
const HELD_BYTES_MAX: usize = 1024 * 1024;
/// Reads when the ranks have ended: somebody who got a pipe from them may write on for ever.
const READS_LAST: u32 = 256;
/// Writes of one look that are told apart.
const TURNS_MAX: usize = 512;
/// Bytes of news that are read at a time.
const NEWS_BYTES: usize = 4 * 1024;

/// The pipes of the ranks that run.
#[derive(Debug, Default)]
pub(super) struct Pipes {
    pipes: Vec<Pipe>,
    /// By which the kernel tells in which order they are written to (`inotify`). It stays for the
    /// next task: to close it waits for all processors, tens of milliseconds if busy.
    news: Option<OwnedFd>,
    /// What it was asked to tell of since the last task.
    watches: Vec<i32>,
    /// In which order that went into the files.
    order: Option<OrderRecorder>,
    /// The directory of the logs, until the first byte creates `order`.
    directory: Option<PathBuf>,
    /// See [`Pipes::keep_open`].
    write_ends: Option<[OwnedFd; 2]>,
}

#[derive(Debug)]
struct Pipe {
    from: File,
    to: Sink,
    stream: Option<(Writer, Kind)>,
    /// What it is called in the news.
    watch: Option<i32>,
    /// What was read, and is not written down.
    held: Vec<u8>,
    /// Present if the job's secrets are masked in its logs.
    masked: Option<MaskedStream>,
}

impl Drop for Pipe {
    fn drop(&mut self) {
        if let Some(masked) = &mut self.masked {
            self.to.write(&masked.finish());
        }
    }
}

/// Where the bytes of a stream go.
#[derive(Debug)]
enum Sink {
    /// Into its file, in whose middle somebody makes a hole when it is too long.
    Whole(Whole),
    /// Where the file system makes no holes.
    Parted(SegmentWriter),
}

/// A stream in one file.
#[derive(Debug)]
struct Whole {
    path: PathBuf,
    /// Whose output it is: user and group.
    owner: (u32, u32),
    /// None before the first byte: most tasks write no errors, and a small disk has few inodes.
    file: Option<File>,
    /// How many bytes could not be written.
    missing: u64,
}

impl Whole {
    /// The file is made at once where its name says something: which ranks there are, and what a
    /// user finds in a directory of output.
    fn new(path: &Path, sandbox: &Sandbox) -> io::Result<Whole> {
        let is_named = matches!(stream_of(path), Some((_, (Writer::Rank(_), Kind::Out))));
        let at_once = is_named || sandbox.launch.output.dir.is_some();
        let owner = sandbox.owner();
        let file = at_once.then(|| open_output(path, owner)).transpose()?;
        Ok(Whole { path: path.into(), owner, file, missing: 0 })
    }

    fn file(&mut self) -> io::Result<&mut File> {
        match &mut self.file {
            Some(file) => Ok(file),
            none => Ok(none.insert(open_output(&self.path, self.owner)?)),
        }
    }

    /// Writes what there is room for. Nobody waits for the disk: the rank goes on.
    fn write(&mut self, bytes: &[u8]) {
        if self.missing > 0 {
            let missing = self.missing;
            let told = format!("\n[yard: {missing} bytes are missing here: the disk was full]\n");
            if self.file().and_then(|file| file.write_all(told.as_bytes())).is_err() {
                self.missing += bytes.len() as u64;
                return;
            }
            self.missing = 0;
        }
        let mut left = bytes;
        while !left.is_empty() {
            match self.file().and_then(|file| file.write(left)) {
                Ok(count) if count > 0 => left = &left[count..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(_) | Err(_) => {
                    self.missing = left.len() as u64;
                    return;
                }
            }
        }
    }
}

impl Sink {
    fn new(stream: &Path, sandbox: &Sandbox) -> io::Result<Sink> {
        // Both streams of a rank share what it may have.
        let bytes_max = sandbox.launch.output.bytes_max / 2;
        match sandbox.orders.settings.lacks_holes {
            true => SegmentWriter::new(stream, bytes_max, sandbox.owner()).map(Sink::Parted),
            false => Whole::new(stream, sandbox).map(Sink::Whole),
        }
    }

    /// Bytes of the stream so far.
    fn len(&mut self) -> u64 {
        match self {
            Sink::Whole(Whole { file, .. }) => {
                file.as_mut().and_then(|file| file.stream_position().ok()).unwrap_or(0)
            }
            Sink::Parted(parted) => parted.len(),
        }
    }

    fn write(&mut self, bytes: &[u8]) {
        match self {
            Sink::Whole(whole) => whole.write(bytes),
            Sink::Parted(parted) => parted.write(bytes),
        }
    }
}

impl Pipes {
    /// A pipe into the file of a stream, which begins with a text of ours. Returns the end that is
    /// written to.
    pub(super) fn open(
        &mut self,
        stream: &Path,
        sandbox: &Sandbox,
        first: &str,
    ) -> io::Result<OwnedFd> {
        let (read, write) = pipe2(OFlag::O_CLOEXEC)?;
        give(&write, sandbox)?;
        fcntl(&read, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        let mut to = Sink::new(stream, sandbox)?;
        to.write(first.as_bytes());
        self.add(File::from(read), to, stream, sandbox);
        Ok(write)
    }

    /// Keeps the write ends of the last process open until its task has finished. Otherwise its
    /// exit would wake the shim three times: once for each pipe, and with `SIGCHLD`.
    pub(super) fn keep_open(&mut self, ends: [OwnedFd; 2]) {
        // A masked stream writes its last bytes when its pipe closes.
        self.write_ends = self.pipes.iter().all(|pipe| pipe.masked.is_none()).then_some(ends);
    }

    /// A pipe with a name, for a process that somebody else starts.
    pub(super) fn open_named(
        &mut self,
        output_pipe: &OutputPipe,
        sandbox: &Sandbox,
    ) -> io::Result<()> {
        let from = make_pipe(&output_pipe.name, sandbox)?;
        self.add(from, Sink::new(&output_pipe.stream, sandbox)?, &output_pipe.stream, sandbox);
        Ok(())
    }

    fn add(&mut self, from: File, to: Sink, stream: &Path, sandbox: &Sandbox) {
        if self.news.is_none() {
            self.news = news_for(sandbox);
        }
        // A machine that has no more of them does without: each stream is whole in any case.
        let name = format!("/proc/self/fd/{}", from.as_raw_fd());
        let watch = self
            .news
            .as_ref()
            .and_then(|news| inotify::add_watch(news, name.as_str(), WatchFlags::MODIFY).ok());
        self.watches.extend(watch);
        let (directory, stream) = stream_of(stream).unzip();
        self.directory = self.directory.take().or(directory);
        let masked = sandbox.masker.clone().map(MaskedStream::new);
        self.pipes.push(Pipe { from, to, stream, watch, held: Vec::new(), masked });
    }

    /// Adds what to poll.
    pub(super) fn add_to<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        let pipes = self.pipes.iter();
        fds.extend(pipes.map(|pipe| PollFd::new(pipe.from.as_fd(), PollFlags::POLLIN)));
    }

    /// Writes down what has come, in the order in which it was written: a warning stands beside its
    /// epoch then, for whoever reads both streams. Returns whether there was anything.
    fn pump(&mut self) -> bool {
        let mut turns = Vec::new();
        self.hear(&mut turns);
        self.read();
        let count = self.pipes.iter().filter(|pipe| !pipe.held.is_empty()).count();
        if count > 0 && self.order.is_none() {
            self.order = self.directory.take().map(OrderRecorder::new);
        }
        if count > 1 {
            self.hear(&mut turns);
            for (at, watch) in turns.iter().enumerate() {
                let wrote = |pipe: &&mut Pipe| pipe.watch == Some(*watch);
                let Some(pipe) = self.pipes.iter_mut().find(wrote) else { continue };
                // Programs write line by line. Who did so several times has the rest at last.
                let goes_on = turns[at + 1..].contains(watch);
                let len = if goes_on { pipe.line_len() } else { pipe.held.len() };
                pipe.write(len, &mut self.order);
            }
        }
        for pipe in &mut self.pipes {
            pipe.write(pipe.held.len(), &mut self.order);
        }
        if let Some(order) = &mut self.order {
            order.note();
        }
        count > 0
    }

    /// Writes all that the pipes hold to the logs.
    pub(super) fn drain(&mut self) {
        let mut reads = 0..READS_LAST;
        while reads.next().is_some() && self.pump() {}
    }

    /// Reads from pipes in turn, as far as there is room.
    fn read(&mut self) {
        let mut bytes = [MaybeUninit::uninit(); READ_BYTES];
        let (mut held, mut read) = (0, 0);
        self.pipes.retain_mut(|pipe| {
            if held >= HELD_BYTES_MAX {
                return true;
            }
            let stays = pipe.read(&mut bytes);
            held += pipe.held.len();
            read += usize::from(stays);
            stays
        });
        // Those that had no turn are the first next time.
        self.pipes.rotate_left(read);
    }

    /// Hears which pipes were written to, in order.
    fn hear(&self, turns: &mut Vec<i32>) {
        let Some(news) = &self.news else { return };
        let mut buffer = [MaybeUninit::uninit(); NEWS_BYTES];
        let mut reader = inotify::Reader::new(news, &mut buffer);
        while let Ok(event) = reader.next() {
            if turns.len() < TURNS_MAX && turns.last() != Some(&event.wd()) {
                turns.push(event.wd());
            }
        }
    }

    /// Writes down what is left of ranks that have ended, and lets go of their pipes.
    pub(super) fn finish(&mut self) {
        self.drain();
        let Pipes { news, watches, order, .. } = std::mem::take(self);
        // One that is watched stays in the kernel's memory.
        for watch in watches {
            let _ = news.as_ref().map(|news| inotify::remove_watch(news, watch));
        }
        self.news = news;
        if let Some(order) = order {
            order.end();
        }
    }
}

impl Pipe {
    /// Reads what it holds. Returns whether more may come.
    fn read(&mut self, buffer: &mut [MaybeUninit<u8>]) -> bool {
        loop {
            match rustix::io::read(&self.from, &mut *buffer) {
                Ok((bytes, _)) => {
                    self.held.extend_from_slice(bytes);
                    return !bytes.is_empty();
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return error == rustix::io::Errno::AGAIN,
            }
        }
    }

    /// Length of the first line that it holds.
    fn line_len(&self) -> usize {
        self.held.iter().position(|byte| *byte == b'\n').map_or(0, |at| at + 1)
    }

    /// Writes down so many bytes of what it holds.
    fn write(&mut self, len: usize, order: &mut Option<OrderRecorder>) {
        if len == 0 {
            return;
        }
        match &mut self.masked {
            Some(masked) => self.to.write(&masked.push(&self.held[..len])),
            None => self.to.write(&self.held[..len]),
        }
        self.held.drain(..len);
        if self.held.is_empty() {
            self.held = Vec::new();
        }
        if let (Some(order), Some(stream)) = (order, self.stream) {
            order.wrote(stream, self.to.len(), (sys::wall_ms(), sys::boot_ms()));
        }
    }
}

/// Makes a pipe with a name, for processes of the job that somebody else starts.
pub(super) fn make_pipe(name: &Path, sandbox: &Sandbox) -> io::Result<File> {
    match mkfifo(name, Mode::S_IRUSR | Mode::S_IWUSR) {
        Ok(()) | Err(Errno::EEXIST) => {}
        Err(errno) => return Err(errno.into()),
    }
    let mut options = OpenOptions::new();
    // For writing too: else it would be over before anybody has begun to write.
    options.read(true).write(true).custom_flags(nix::libc::O_NONBLOCK | nix::libc::O_NOFOLLOW);
    let pipe = options.open(name)?;
    give(&pipe, sandbox)?;
    Ok(pipe)
}

/// A way for the kernel to tell of writes. A user may have few of them (128 by default), and root's
/// are for the daemons of the machine: so it counts as one of the job's user.
fn news_for(sandbox: &Sandbox) -> Option<OwnedFd> {
    let own = geteuid();
    if own.is_root() {
        seteuid(Uid::from_raw(sandbox.owner().0)).ok()?;
    }
    let news = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC).ok();
    seteuid(own).expect("a process can always restore its original user id");
    news
}

/// Whoever writes may open it anew.
fn give(pipe: impl AsFd, sandbox: &Sandbox) -> io::Result<()> {
    if geteuid().is_root() {
        let (uid, gid) = sandbox.owner();
        fchown(pipe, Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)))?;
    }
    Ok(())
}

impl Shim {
    /// Writes down what ranks have written.
    pub(super) fn pump_output(&mut self) {
        self.pipes.pump();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_ranks_that_write_much_take_turns() {
        const COUNT: usize = 40;
        let place = tempfile::tempdir().unwrap();
        let mut pipes = Pipes::default();
        let mut writers = Vec::new();
        for number in 0..COUNT {
            let (read, write) = pipe2(OFlag::O_NONBLOCK | OFlag::O_CLOEXEC).unwrap();
            let mut write = File::from(write);
            write.write_all(&[b'x'; READ_BYTES]).unwrap();
            writers.push(write);
            let path = place.path().join(number.to_string());
            let owner = (geteuid().as_raw(), nix::unistd::getegid().as_raw());
            let to = Sink::Whole(Whole { path, owner, file: None, missing: 0 });
            let (from, held) = (File::from(read), Vec::new());
            pipes.pipes.push(Pipe { from, to, stream: None, watch: None, held, masked: None });
        }
        pipes.read();
        let held: usize = pipes.pipes.iter().map(|pipe| pipe.held.len()).sum();
        assert_eq!(held, HELD_BYTES_MAX);
        while pipes.pump() {}
        for number in 0..COUNT {
            let found = place.path().join(number.to_string()).metadata().unwrap();
            assert_eq!(found.len(), READ_BYTES as u64, "{number}");
        }
    }
}
