//! The order in which an attempt's streams were written. A *turn* is a run of consecutive writes to
//! one stream. Each attempt has one file of turns, to which the shim appends a record whenever the
//! writes switch to another stream.
//!
//! A record gives the stream's length at the end of its turn. When the file has more than
//! `LOG_STREAM_SWITCHES_MAX` records, every second record of the older half is dropped. The bytes
//! of a dropped turn are then attributed to the stream's next turn.

use super::timestamps::Mark;
use super::{StreamKind, WriterId, parse_stream_file_name};
use crate::limits::LOG_STREAM_SWITCHES_MAX;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use yard_runtime::files;

/// The name of the file in an attempt's directory.
const FILE_NAME: &str = "turns";
/// The size of an encoded turn: three `u64` values.
const TURN_BYTES: usize = 24;
/// The number that encodes `WriterId::Launcher`; this number plus one encodes `WriterId::Prepare`.
/// Both are above all rank numbers.
const LAUNCHER_WRITER_NUMBER: u64 = 1 << 32;

/// A run of consecutive writes to one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WriteTurn {
    /// The stream that was written.
    pub stream: (WriterId, StreamKind),
    /// The stream's length at the end of the turn.
    pub stream_len: u64,
    /// When the turn ended, in milliseconds since 1970; always later than the previous turn.
    pub end_wall_ms: u64,
}

impl WriteTurn {
    fn encode(&self) -> [u8; TURN_BYTES] {
        let (writer, kind) = self.stream;
        let writer_number = match writer {
            WriterId::Rank(rank) => rank.into(),
            WriterId::Launcher => LAUNCHER_WRITER_NUMBER,
            WriterId::Prepare => LAUNCHER_WRITER_NUMBER + 1,
        };
        let stream_number = 2 * writer_number + u64::from(kind == StreamKind::Stderr);
        let mut bytes = [0; TURN_BYTES];
        for (index, number) in
            [stream_number, self.stream_len, self.end_wall_ms].into_iter().enumerate()
        {
            bytes[8 * index..8 * (index + 1)].copy_from_slice(&number.to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8; TURN_BYTES]) -> WriteTurn {
        let field =
            |index: usize| u64::from_le_bytes(std::array::from_fn(|byte| bytes[8 * index + byte]));
        let stream_number = field(0);
        let stream_len = field(1);
        let end_wall_ms = field(2);
        let writer_number = stream_number / 2;
        let writer = match u32::try_from(writer_number) {
            Ok(rank) => WriterId::Rank(rank),
            Err(_) if writer_number == LAUNCHER_WRITER_NUMBER => WriterId::Launcher,
            Err(_) => WriterId::Prepare,
        };
        let kind = if stream_number % 2 == 1 { StreamKind::Stderr } else { StreamKind::Stdout };
        WriteTurn { stream: (writer, kind), stream_len, end_wall_ms }
    }
}

/// The turns of one attempt, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteOrder(Vec<WriteTurn>);

impl WriteOrder {
    /// Reads the turns in an attempt's directory; empty if they cannot be read.
    pub fn read(directory: &Path) -> WriteOrder {
        let path = directory.join(FILE_NAME);
        let bytes =
            files::read(&path, 2 * LOG_STREAM_SWITCHES_MAX * TURN_BYTES).unwrap_or_default();
        let (records, _) = bytes.as_chunks::<TURN_BYTES>();
        let mut turns: Vec<WriteTurn> = Vec::new();
        for turn in records.iter().map(WriteTurn::decode) {
            // Skip out-of-order records, which an interrupted write may leave.
            if turns.last().is_none_or(|last_turn| last_turn.end_wall_ms < turn.end_wall_ms) {
                turns.push(turn);
            }
        }
        WriteOrder(turns)
    }

    /// Whether no turns are recorded.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The end time of the last turn; 0 if there is none.
    pub fn last_turn_end_wall_ms(&self) -> u64 {
        self.0.last().map_or(0, |turn| turn.end_wall_ms)
    }

    /// Appends turns, and thins out the older ones if there are too many.
    ///
    /// # Errors
    /// If a file operation fails.
    pub fn append(&mut self, directory: &Path, new_turns: &[WriteTurn]) -> io::Result<()> {
        self.0.extend_from_slice(new_turns);
        let path = directory.join(FILE_NAME);
        let options = || {
            let mut options = OpenOptions::new();
            options.create(true).mode(0o600).custom_flags(nix::libc::O_NOFOLLOW);
            options
        };
        let encode_turns =
            |turns: &[WriteTurn]| turns.iter().flat_map(WriteTurn::encode).collect::<Vec<u8>>();
        if self.0.len() <= LOG_STREAM_SWITCHES_MAX {
            return options().append(true).open(path)?.write_all(&encode_turns(new_turns));
        }
        // Drop every second turn of the older half.
        let older_count = self.0.len() / 2;
        let mut position = 0;
        self.0.retain(|_| {
            position += 1;
            position > older_count || position % 2 == 0
        });
        let temporary = path.with_extension("new");
        options().write(true).truncate(true).open(&temporary)?.write_all(&encode_turns(&self.0))?;
        std::fs::rename(temporary, path)
    }

    /// Merges a stream's turns with its coarser `marks`, and returns the combined marks. A *mark*
    /// records the stream's length at a wall-clock time.
    pub(super) fn refine_marks(
        &self,
        stream: (WriterId, StreamKind),
        marks: Vec<Mark>,
    ) -> Vec<Mark> {
        // Processes that a launcher starts itself bypass the shim, so their streams have no turns.
        if self.0.iter().all(|turn| turn.stream != stream) {
            return marks;
        }
        let mut refined_marks: Vec<Mark> = Vec::new();
        let mut marks = marks.into_iter().peekable();
        let mut previous_end_wall_ms = 0;
        for turn in &self.0 {
            if turn.stream == stream {
                // The agent polls the sizes of all streams and gives them one timestamp, so a mark
                // may include bytes that were written after its time. Clamp the time to the turn
                // that wrote them.
                while let Some(mark) = marks.next_if(|mark| mark.stream_len <= turn.stream_len) {
                    let wall_ms = mark.wall_ms.clamp(previous_end_wall_ms + 1, turn.end_wall_ms);
                    if mark.stream_len < turn.stream_len {
                        refined_marks.push(Mark { wall_ms, ..mark });
                    }
                }
                refined_marks.push(Mark { stream_len: turn.stream_len, wall_ms: turn.end_wall_ms });
            }
            previous_end_wall_ms = turn.end_wall_ms;
        }
        let marks_after_last_turn =
            marks.map(|mark| Mark { wall_ms: mark.wall_ms.max(previous_end_wall_ms + 1), ..mark });
        refined_marks.extend(marks_after_last_turn);
        refined_marks
    }
}

/// Splits the path of a log file into its attempt's directory and its stream.
pub fn parse_stream_path(path: &Path) -> Option<(PathBuf, (WriterId, StreamKind))> {
    let stream = parse_stream_file_name(path.file_name()?.to_str()?)?;
    Some((path.parent()?.to_path_buf(), stream))
}

impl From<Vec<WriteTurn>> for WriteOrder {
    fn from(turns: Vec<WriteTurn>) -> WriteOrder {
        WriteOrder(turns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RANK_STDOUT: (WriterId, StreamKind) = (WriterId::Rank(0), StreamKind::Stdout);
    const RANK_STDERR: (WriterId, StreamKind) = (WriterId::Rank(0), StreamKind::Stderr);

    fn turn(stream: (WriterId, StreamKind), stream_len: u64, end_wall_ms: u64) -> WriteTurn {
        WriteTurn { stream, stream_len, end_wall_ms }
    }

    #[test]
    fn turns_are_stored_and_old_ones_are_thinned_out() {
        let directory = tempfile::tempdir().unwrap();
        let mut write_order = WriteOrder::default();
        let launcher_stderr = (WriterId::Launcher, StreamKind::Stderr);
        let prepare_stdout = (WriterId::Prepare, StreamKind::Stdout);
        let first_turns = [
            turn(RANK_STDOUT, 4, 1),
            turn(RANK_STDERR, 9, 2),
            turn(launcher_stderr, 1, 3),
            turn(prepare_stdout, 1, 5),
        ];
        write_order.append(directory.path(), &first_turns).unwrap();
        assert_eq!(WriteOrder::read(directory.path()), WriteOrder(first_turns.into()));
        for end_wall_ms in 10..10 + LOG_STREAM_SWITCHES_MAX as u64 {
            let stream_len = end_wall_ms;
            write_order
                .append(directory.path(), &[turn(RANK_STDOUT, stream_len, end_wall_ms)])
                .unwrap();
        }
        assert!(
            write_order.0.len() <= LOG_STREAM_SWITCHES_MAX
                && write_order.0.len() > LOG_STREAM_SWITCHES_MAX / 2
        );
        assert_eq!(WriteOrder::read(directory.path()), write_order);
    }

    #[test]
    fn marks_are_clamped_to_their_turn() {
        let write_order = WriteOrder(vec![
            turn(RANK_STDOUT, 10, 100),
            turn(RANK_STDERR, 5, 110),
            turn(RANK_STDOUT, 30, 200),
        ]);
        let mark = |stream_len, wall_ms| Mark { stream_len, wall_ms };
        // The second mark includes bytes written after the stderr turn, but has an earlier time.
        let marks = vec![mark(10, 105), mark(20, 106), mark(30, 250), mark(40, 190)];
        let expected = [mark(10, 100), mark(20, 111), mark(30, 200), mark(40, 201)];
        assert_eq!(write_order.refine_marks(RANK_STDOUT, marks), expected);
        assert_eq!(write_order.refine_marks(RANK_STDERR, Vec::new()), [mark(5, 110)]);
        let coarse_marks = vec![mark(10, 105)];
        assert_eq!(
            WriteOrder::default().refine_marks(RANK_STDOUT, coarse_marks.clone()),
            coarse_marks
        );
    }
}
