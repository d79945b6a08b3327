//! The logs of ranks: lists an attempt's streams on this node, and reads them by offset. A *stream*
//! is the stdout or stderr of one writer, such as a rank. The shim, which receives the ranks'
//! writes, only appends to the files. So an offset stays valid for the lifetime of the file, even
//! across agent restarts. The job owns the files, so it can truncate one. The shim records that
//! before it appends again, and later bytes continue at the stream's previous end.
//!
//! A file's size is limited by punching a hole in its middle (`size_limit`), and a sidecar file
//! records the missing range (`stream_layout`). On file systems without holes, a stream starts in
//! its *main file* and continues in segment files (`segments`). Offsets refer to the stream, not to
//! a file, unless they are named `file_offset`.
//!
//! **Invariant:** a file is opened only by a valid stream name, in a directory that jobs cannot
//! write, and without following symlinks.

mod export_offset;
mod hole_support;
mod retention;
mod segments;
mod size_limit;
mod stream_layout;
mod timestamps;
mod unflushed;
mod write_order;

pub use export_offset::OffsetMapping;
pub use hole_support::supports_holes;
pub use retention::{RemovalTotals, Retention};
pub use segments::{SegmentWriter, append_note, last_file_of_stream};
pub use size_limit::{
    enforce_attempt_size_limits, enforce_size_limit, enforce_size_limit_sparing_unexported,
    stream_size_limit,
};
pub use timestamps::StreamTimestamps;
pub use unflushed::{INTERRUPTED_REASON, UnflushedLogs};
pub use write_order::{WriteOrder, WriteTurn, parse_stream_path};

use stream_layout::StreamLayout;

use crate::library_state::is_kept_file;
use crate::paths::Paths;
use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;
use thiserror::Error;
use yard_agent_sys as sys;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::limits::{LOG_READ_BYTES_MAX, LOG_STREAMS_MAX};

/// Identifies the writer of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WriterId {
    /// A rank, by its global number in the gang.
    Rank(u32),
    /// The program that started the ranks.
    Launcher,
    /// The prepare steps, whose messages explain, for example, why preparation failed.
    Prepare,
}

/// Standard output or error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKind {
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
}

/// The identity and the size of one stream of an attempt on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StreamInfo {
    /// The stream's writer.
    pub writer: WriterId,
    /// Standard output or standard error.
    pub kind: StreamKind,
    /// The bytes written so far, including dropped ones.
    pub size: u64,
}

impl StreamInfo {
    /// The name of the stream's file.
    fn file_name(&self) -> String {
        stream_file_name(self.writer, self.kind)
    }
}

/// The result of reading a stream at an offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogPiece {
    /// Data; empty at the end of the stream.
    Bytes(Vec<u8>),
    /// The bytes from the requested offset to `resume_offset` are missing. If the two are equal,
    /// the number of missing bytes is unknown.
    Gap {
        /// The offset at which the stream resumes.
        resume_offset: u64,
        /// A human-readable reason.
        reason: &'static str,
    },
}

/// The reason for a gap caused by the size limit.
pub const SIZE_LIMIT_REASON: &str = "dropped because the log exceeds logs.max_per_rank";
/// The reason for a gap caused by truncation of the file.
const TRUNCATED_REASON: &str = "the job truncated its log";

/// Why a log cannot be read.
#[derive(Debug, Error)]
pub enum LogError {
    /// There is no such attempt or stream on this node.
    #[error("no such log on this node")]
    Missing,
    /// The underlying OS error.
    #[error("cannot read the log")]
    Io(#[source] io::Error),
}

impl From<io::Error> for LogError {
    fn from(error: io::Error) -> LogError {
        match error.kind() {
            io::ErrorKind::NotFound => LogError::Missing,
            _ => LogError::Io(error),
        }
    }
}

/// The logs of one attempt on this node.
#[derive(Clone, Debug)]
pub struct AttemptLogs {
    directory: PathBuf,
}

impl AttemptLogs {
    /// The logs of an attempt, whether or not they exist.
    #[must_use]
    pub fn new(paths: &Paths, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> AttemptLogs {
        AttemptLogs { directory: paths.attempt_logs(job, task, attempt) }
    }

    /// Whether the node restarted before all of the attempt's logs were on disk.
    pub fn is_interrupted(&self) -> bool {
        self.directory.join(unflushed::INTERRUPTED_FILE).exists()
    }

    /// Lists the streams in order, at most `LOG_STREAMS_MAX`.
    ///
    /// # Errors
    /// If the attempt has no log directory on this node, or it cannot be read.
    pub fn streams(&self) -> Result<Vec<StreamInfo>, LogError> {
        let mut streams = Vec::new();
        let mut segmented_stream_names = BTreeSet::new();
        for entry in std::fs::read_dir(&self.directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let name = name.to_str().unwrap_or_default();
            let Some((writer, kind)) = parse_stream_file_name(name) else {
                segmented_stream_names
                    .extend(name.strip_suffix(segments::DIRECTORY_SUFFIX).map(str::to_string));
                continue;
            };
            let base_offset = StreamLayout::read(&entry.path())?.base_offset;
            let size = base_offset.saturating_add(entry.metadata()?.len());
            streams.push(StreamInfo { writer, kind, size });
        }
        for stream in
            streams.iter_mut().filter(|stream| segmented_stream_names.contains(&stream.file_name()))
        {
            if let Some((end_offset, _)) =
                segments::end_offset_and_last_metadata(&self.path(stream.writer, stream.kind))
            {
                stream.size = stream.size.max(end_offset);
            }
        }
        streams.sort_unstable();
        streams.truncate(LOG_STREAMS_MAX);
        Ok(streams)
    }

    /// Opens a stream for reading.
    ///
    /// # Errors
    /// If the stream does not exist or cannot be opened.
    pub fn open(&self, writer: WriterId, kind: StreamKind) -> Result<LogStreamReader, LogError> {
        let path = self.path(writer, kind);
        let file = open_regular_file(&path, OpenOptions::new().read(true))?;
        Ok(LogStreamReader { file, path })
    }

    /// Opens the attempt's findings for reading; `None` if there are none.
    pub fn open_findings(&self) -> Option<LogStreamReader> {
        self.open_unlisted(crate::task_files::FINDINGS_FILE)
    }

    /// Opens the records of the attempt's steps for reading; `None` if there are none.
    pub fn open_step_records(&self) -> Option<LogStreamReader> {
        self.open_unlisted(yard_steps::record::RECORDS_FILE)
    }

    /// Opens the last output of the attempt's failed steps for reading; `None` if there is none.
    pub fn open_step_tails(&self) -> Option<LogStreamReader> {
        self.open_unlisted(yard_steps::tails::TAILS_FILE)
    }

    /// Opens a file of the attempt that [`AttemptLogs::streams`] does not list.
    fn open_unlisted(&self, name: &str) -> Option<LogStreamReader> {
        let path = self.directory.join(name);
        let file = open_regular_file(&path, OpenOptions::new().read(true)).ok()?;
        Some(LogStreamReader { file, path })
    }

    /// Opens the attempt's NCCL status files and flight recorder dumps (see
    /// [`crate::library_state`]). Returns each with its file name.
    pub fn open_library_state(&self) -> Vec<(String, LogStreamReader)> {
        let open = |entry: std::fs::DirEntry| {
            let name = entry.file_name().into_string().ok().filter(|name| is_kept_file(name))?;
            let path = entry.path();
            let file = open_regular_file(&path, OpenOptions::new().read(true)).ok()?;
            Some((name, LogStreamReader { file, path }))
        };
        std::fs::read_dir(&self.directory)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(open)
            .collect()
    }

    /// Creates the file for the stacks that an assignment's ranks had when their gang failed.
    ///
    /// # Errors
    /// If the file exists, or cannot be created.
    pub fn create_failure_stacks(&self, group_index: u8) -> io::Result<File> {
        let path = self.failure_stacks_path(group_index);
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
    }

    /// Opens the file of [`AttemptLogs::create_failure_stacks`]; `None` if there is none.
    pub fn open_failure_stacks(&self, group_index: u8) -> Option<LogStreamReader> {
        let path = self.failure_stacks_path(group_index);
        let file = open_regular_file(&path, OpenOptions::new().read(true)).ok()?;
        Some(LogStreamReader { file, path })
    }

    fn failure_stacks_path(&self, group_index: u8) -> PathBuf {
        self.directory.join(format!("stacks-{group_index}"))
    }

    /// The file of a stream.
    pub fn path(&self, writer: WriterId, kind: StreamKind) -> PathBuf {
        self.directory.join(stream_file_name(writer, kind))
    }

    /// Records that the job truncated a stream. The file's first byte then has the stream offset
    /// `size_before_truncation`.
    pub fn record_truncation(
        &self,
        stream: StreamInfo,
        size_before_truncation: u64,
    ) -> io::Result<()> {
        record_truncation(&self.path(stream.writer, stream.kind), size_before_truncation).map(drop)
    }
}

/// An open stream.
#[derive(Debug)]
pub struct LogStreamReader {
    file: File,
    path: PathBuf,
}

impl LogStreamReader {
    /// The bytes written so far, including dropped ones.
    ///
    /// # Errors
    /// If an I/O operation fails.
    pub fn size(&self) -> Result<u64, LogError> {
        let base_offset = StreamLayout::read(&self.path)?.base_offset;
        let main_file_end = base_offset.saturating_add(self.file.metadata()?.len());
        Ok(segments::end_offset_and_last_metadata(&self.path)
            .map_or(main_file_end, |(segments_end, _)| segments_end.max(main_file_end)))
    }

    /// The time of the last write, in milliseconds since 1970.
    pub fn modified_wall_ms(&self) -> Option<u64> {
        let metadata = match segments::end_offset_and_last_metadata(&self.path) {
            Some((_, metadata)) => metadata,
            None => self.file.metadata().ok()?,
        };
        let modified = metadata.modified().ok()?;
        u64::try_from(modified.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
    }

    /// The stream's timestamps, refined by the write order of all streams of the attempt.
    pub fn timestamps(&self) -> StreamTimestamps {
        let timestamps = StreamTimestamps::read(&self.path);
        let Some((attempt_dir, stream)) = parse_stream_path(&self.path) else { return timestamps };
        timestamps.refined_by_write_order(&WriteOrder::read(&attempt_dir), stream)
    }

    /// Reads from an offset, at most `bytes_max` bytes and never more than `LOG_READ_BYTES_MAX`.
    /// Returns a gap if the bytes at that offset are missing.
    ///
    /// # Errors
    /// If an I/O operation fails.
    pub fn read(&self, offset: u64, bytes_max: usize) -> Result<LogPiece, LogError> {
        let mut layout = StreamLayout::read(&self.path)?;
        loop {
            let piece = self.read_with_layout(offset, bytes_max, layout)?;
            // A gap of zero length means that this read detected a truncation and changed the
            // layout itself, so the read must not be retried.
            if matches!(piece, LogPiece::Gap { resume_offset, .. } if resume_offset == offset) {
                return Ok(piece);
            }
            // A hole that was punched during the read appears as zeros, so retry if the layout
            // changed.
            let current_layout = StreamLayout::read(&self.path)?;
            if current_layout == layout {
                let marker = || self.path.with_file_name(unflushed::INTERRUPTED_FILE);
                return Ok(match piece {
                    LogPiece::Bytes(bytes) if bytes.contains(&0) && marker().exists() => {
                        unflushed::without_lost_data(offset, bytes)
                    }
                    piece => piece,
                });
            }
            layout = current_layout;
        }
    }

    fn read_with_layout(
        &self,
        offset: u64,
        bytes_max: usize,
        layout: StreamLayout,
    ) -> Result<LogPiece, LogError> {
        let Some(file_offset) = offset.checked_sub(layout.base_offset) else {
            return Ok(LogPiece::Gap {
                resume_offset: layout.base_offset,
                reason: TRUNCATED_REASON,
            });
        };
        if (layout.hole_start..layout.hole_end).contains(&file_offset) {
            return Ok(LogPiece::Gap {
                resume_offset: layout.base_offset.saturating_add(layout.hole_end),
                reason: SIZE_LIMIT_REASON,
            });
        }
        let mut len = bytes_max.min(LOG_READ_BYTES_MAX);
        let has_hole = layout.hole_end > layout.hole_start;
        if has_hole && file_offset < layout.hole_start {
            // Stop before the hole.
            len = len.min(usize::try_from(layout.hole_start - file_offset).unwrap_or(len));
        }
        let bytes = self.read_file_bytes(file_offset, len)?;
        if bytes.is_empty()
            && let Some(piece) = segments::read_piece(&self.path, offset, bytes_max)?
        {
            return Ok(piece);
        }
        // The file is shorter than an offset that was valid earlier, so the job, which owns its log
        // files, has truncated it.
        if bytes.is_empty() && self.file.metadata()?.len() < file_offset {
            record_truncation(&self.path, offset)?;
            return Ok(LogPiece::Gap { resume_offset: offset, reason: TRUNCATED_REASON });
        }
        Ok(LogPiece::Bytes(bytes))
    }

    /// Reads `len` bytes of the main file, or fewer at its end.
    fn read_file_bytes(&self, file_offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; len];
        let mut filled_len = 0;
        while filled_len < bytes.len() {
            match self.file.read_at(&mut bytes[filled_len..], file_offset + filled_len as u64) {
                Ok(0) => break,
                Ok(count) => filled_len += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        bytes.truncate(filled_len);
        Ok(bytes)
    }
}

/// Opens a regular file, and rejects a symlink or special file in its place. The number of hard
/// links is not checked: only the agent can change this directory entry, and it is harmless if a
/// job creates further links to a log file, which it owns.
fn open_regular_file(path: &Path, options: &mut OpenOptions) -> io::Result<File> {
    // Opening a FIFO must not block.
    let flags = nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK | nix::libc::O_NOCTTY;
    let file = sys::open_as_root_or_owner(path, options.custom_flags(flags))?;
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::Error::other("not a regular file")) }
}

/// Maps the file's first byte to the stream offset `size_before_truncation`. Does nothing if the
/// truncation is already recorded. Returns the stream offset of the file's first byte.
///
/// # Errors
/// If the file's size cannot be read, or its sidecar cannot be written.
pub fn record_truncation(path: &Path, size_before_truncation: u64) -> io::Result<u64> {
    let file_len = std::fs::symlink_metadata(path)?.len();
    let layout = StreamLayout::update(path, |layout| {
        let is_truncated = layout.base_offset.saturating_add(file_len) < size_before_truncation;
        is_truncated.then_some(StreamLayout {
            base_offset: size_before_truncation,
            hole_start: 0,
            hole_end: 0,
        })
    })?;
    Ok(layout.base_offset)
}

fn stream_file_name(writer: WriterId, kind: StreamKind) -> String {
    let extension = match kind {
        StreamKind::Stdout => "out",
        StreamKind::Stderr => "err",
    };
    match writer {
        WriterId::Rank(rank) => format!("{rank}.{extension}"),
        WriterId::Launcher => format!("launcher.{extension}"),
        WriterId::Prepare => format!("prepare.{extension}"),
    }
}

/// Parses the file name of a stream. Only the canonical spelling is accepted.
fn parse_stream_file_name(name: &str) -> Option<(WriterId, StreamKind)> {
    let (writer, kind) = name.split_once('.')?;
    let kind = match kind {
        "out" => StreamKind::Stdout,
        "err" => StreamKind::Stderr,
        _ => return None,
    };
    let writer = match writer {
        "launcher" => WriterId::Launcher,
        "prepare" => WriterId::Prepare,
        rank => WriterId::Rank(rank.parse().ok()?),
    };
    (stream_file_name(writer, kind) == name).then_some((writer, kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_attempt_logs() -> (tempfile::TempDir, AttemptLogs) {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let logs = AttemptLogs::new(&paths, JobId(8), 3, AttemptNumber(1));
        std::fs::create_dir_all(&logs.directory).unwrap();
        (directory, logs)
    }

    fn read_bytes(reader: &LogStreamReader, offset: u64, len: usize) -> Vec<u8> {
        match reader.read(offset, len).unwrap() {
            LogPiece::Bytes(bytes) => bytes,
            gap @ LogPiece::Gap { .. } => panic!("{gap:?}"),
        }
    }

    #[test]
    fn streams_are_listed_in_the_order_of_ranks() {
        let (_directory, logs) = empty_attempt_logs();
        for name in ["10.out", "2.err", "2.out", "launcher.err", "hostfile", "02.out", "x.out"] {
            std::fs::write(logs.directory.join(name), "abc").unwrap();
        }
        let streams: Vec<_> = logs
            .streams()
            .unwrap()
            .into_iter()
            .map(|stream| (stream.writer, stream.kind, stream.size))
            .collect();
        assert_eq!(
            streams,
            [
                (WriterId::Rank(2), StreamKind::Stdout, 3),
                (WriterId::Rank(2), StreamKind::Stderr, 3),
                (WriterId::Rank(10), StreamKind::Stdout, 3),
                (WriterId::Launcher, StreamKind::Stderr, 3),
            ]
        );
    }

    #[test]
    fn bytes_are_read_from_an_offset() {
        let (_directory, logs) = empty_attempt_logs();
        std::fs::write(logs.directory.join("0.out"), "hello world").unwrap();
        let reader = logs.open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
        assert_eq!(read_bytes(&reader, 6, 100), b"world");
        assert_eq!(read_bytes(&reader, 0, 5), b"hello");
        assert_eq!(read_bytes(&reader, 11, 5), b"");
        assert_eq!(reader.size().unwrap(), 11);
        assert!(matches!(logs.open(WriterId::Rank(1), StreamKind::Stdout), Err(LogError::Missing)));
    }

    #[test]
    fn dropped_bytes_are_a_gap_and_offsets_stay_valid() {
        let (_directory, logs) = empty_attempt_logs();
        let path = logs.path(WriterId::Rank(0), StreamKind::Stdout);
        let content: Vec<u8> =
            (0..1_000_000u32).flat_map(|counter| counter.to_le_bytes()).collect();
        std::fs::write(&path, &content).unwrap();
        let reader = logs.open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
        assert!(enforce_size_limit(&path, 1 << 20).unwrap());
        let mut offset = 0;
        let mut gaps = Vec::new();
        while offset < content.len() {
            match reader.read(offset as u64, 100_000).unwrap() {
                LogPiece::Bytes(bytes) => {
                    assert_eq!(bytes, content[offset..offset + bytes.len()], "at {offset}");
                    offset += bytes.len();
                }
                LogPiece::Gap { resume_offset, .. } => {
                    gaps.push((offset as u64, resume_offset));
                    offset = resume_offset as usize;
                }
            }
        }
        // The head keeps a quarter of the limit. The tail keeps half of the limit, rounded to a
        // block.
        let gap_start = 1 << 18;
        let gap_end = (content.len() as u64 - (1 << 19)) / 4_096 * 4_096;
        assert_eq!(gaps, [(gap_start, gap_end)]);
        assert_eq!(reader.size().unwrap(), content.len() as u64);
    }

    #[test]
    fn a_truncated_log_continues_at_its_last_known_offset() {
        let (_directory, logs) = empty_attempt_logs();
        let path = logs.path(WriterId::Rank(0), StreamKind::Stdout);
        std::fs::write(&path, "0123456789").unwrap();
        let reader = logs.open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
        assert_eq!(read_bytes(&reader, 0, 100), b"0123456789");
        OpenOptions::new().write(true).truncate(true).open(&path).unwrap();
        let gap = LogPiece::Gap { resume_offset: 10, reason: TRUNCATED_REASON };
        assert_eq!(reader.read(10, 100).unwrap(), gap);
        let mut log_file = OpenOptions::new().append(true).open(&path).unwrap();
        std::io::Write::write_all(&mut log_file, b"new").unwrap();
        assert_eq!(read_bytes(&reader, 10, 100), b"new");
        assert_eq!(reader.size().unwrap(), 13);
        // A later reader gets a gap for the truncated bytes.
        assert_eq!(reader.read(4, 100).unwrap(), gap);
        assert_eq!(logs.streams().unwrap()[0].size, 13);
    }

    #[test]
    fn only_regular_files_are_read_or_size_limited() {
        let (_directory, logs) = empty_attempt_logs();
        let path = |rank| logs.path(WriterId::Rank(rank), StreamKind::Stdout);
        std::os::unix::fs::symlink("/etc/passwd", path(0)).unwrap();
        nix::unistd::mkfifo(&path(1), nix::sys::stat::Mode::S_IRWXU).unwrap();
        std::fs::create_dir(path(2)).unwrap();
        drop(std::os::unix::net::UnixListener::bind(path(3)).unwrap());
        for rank in 0..4 {
            let open_result = logs.open(WriterId::Rank(rank), StreamKind::Stdout);
            assert!(matches!(open_result, Err(LogError::Io(_))), "{rank}");
            assert!(enforce_size_limit(&path(rank), 1 << 20).is_err(), "{rank}");
        }
    }
}
