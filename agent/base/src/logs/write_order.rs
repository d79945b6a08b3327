//! The order in which the streams of an attempt were written: notes in one file beside them, made
//! by the shim whenever another stream goes on.
//!
//! A note says how long a stream was before the next one had its turn. There are at most
//! `LOG_TURNS_MAX` of them: the newer half stays as it is, of the older half every second one goes.
//! What lies between is then told as a whole, and later.

use super::times::Mark;
use super::{Kind, Writer, parse_name};
use crate::limits::LOG_TURNS_MAX;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use yard_runtime::files;

/// The file in the directory of an attempt.
const NAME: &str = "turns";
/// Three numbers.
const TURN_BYTES: usize = 24;
/// Writers that are no rank are numbered behind all ranks.
const LAUNCHER: u64 = 1 << 32;

/// The turn of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    /// The stream that was written.
    pub stream: (Writer, Kind),
    /// So many bytes it had at its end.
    pub upto: u64,
    /// When that was; later than the end of the turn before.
    pub wall_ms: u64,
}

impl Turn {
    fn bytes(&self) -> [u8; TURN_BYTES] {
        let (writer, kind) = self.stream;
        let writer = match writer {
            Writer::Rank(rank) => rank.into(),
            Writer::Launcher => LAUNCHER,
            Writer::Prepare => LAUNCHER + 1,
        };
        let stream = 2 * writer + u64::from(kind == Kind::Err);
        let mut bytes = [0; TURN_BYTES];
        for (at, number) in [stream, self.upto, self.wall_ms].into_iter().enumerate() {
            bytes[8 * at..8 * (at + 1)].copy_from_slice(&number.to_le_bytes());
        }
        bytes
    }

    fn of(bytes: &[u8; TURN_BYTES]) -> Turn {
        let number =
            |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| bytes[8 * at + byte]));
        let (stream, upto, wall_ms) = (number(0), number(1), number(2));
        let writer = match (stream / 2, u32::try_from(stream / 2)) {
            (_, Ok(rank)) => Writer::Rank(rank),
            (LAUNCHER, _) => Writer::Launcher,
            _ => Writer::Prepare,
        };
        let kind = if stream % 2 == 1 { Kind::Err } else { Kind::Out };
        Turn { stream: (writer, kind), upto, wall_ms }
    }
}

/// The turns of one attempt, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteOrder(Vec<Turn>);

impl WriteOrder {
    /// What is noted in a directory; what cannot be read is nothing.
    pub fn read(directory: &Path) -> WriteOrder {
        let path = directory.join(NAME);
        let bytes = files::read(&path, 2 * LOG_TURNS_MAX * TURN_BYTES).unwrap_or_default();
        let (whole, _) = bytes.as_chunks::<TURN_BYTES>();
        let mut turns: Vec<Turn> = Vec::new();
        for turn in whole.iter().map(Turn::of) {
            // What a shim wrote that was cut off on the way is left out.
            if turns.last().is_none_or(|last| last.wall_ms < turn.wall_ms) {
                turns.push(turn);
            }
        }
        WriteOrder(turns)
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The time of the last one.
    pub fn last_ms(&self) -> u64 {
        self.0.last().map_or(0, |turn| turn.wall_ms)
    }

    /// Notes further ones.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn note(&mut self, directory: &Path, new: &[Turn]) -> io::Result<()> {
        self.0.extend_from_slice(new);
        let path = directory.join(NAME);
        let options = || {
            let mut options = OpenOptions::new();
            options.create(true).mode(0o600).custom_flags(nix::libc::O_NOFOLLOW);
            options
        };
        let bytes = |turns: &[Turn]| turns.iter().flat_map(Turn::bytes).collect::<Vec<u8>>();
        if self.0.len() <= LOG_TURNS_MAX {
            return options().append(true).open(path)?.write_all(&bytes(new));
        }
        let (older, mut at) = (self.0.len() / 2, 0);
        self.0.retain(|_| {
            at += 1;
            at > older || at % 2 == 0
        });
        let new = path.with_extension("new");
        options().write(true).truncate(true).open(&new)?.write_all(&bytes(&self.0))?;
        std::fs::rename(new, path)
    }

    /// When the bytes of a stream were written, by its turns, and by marks that are less exact.
    pub(super) fn refine(&self, stream: (Writer, Kind), marks: Vec<Mark>) -> Vec<Mark> {
        // What a launcher starts by itself writes past the shim.
        if self.0.iter().all(|turn| turn.stream != stream) {
            return marks;
        }
        let mut refined: Vec<Mark> = Vec::new();
        let mut marks = marks.into_iter().peekable();
        let mut begun_ms = 0;
        for turn in &self.0 {
            if turn.stream == stream {
                // The agent looks at all sizes in a row, and may have seen more than its clock
                // says.
                while let Some(mark) = marks.next_if(|mark| mark.upto <= turn.upto) {
                    let wall_ms = mark.wall_ms.clamp(begun_ms + 1, turn.wall_ms);
                    refined.extend((mark.upto < turn.upto).then_some(Mark { wall_ms, ..mark }));
                }
                refined.push(Mark { upto: turn.upto, wall_ms: turn.wall_ms });
            }
            begun_ms = turn.wall_ms;
        }
        let rest = marks.map(|mark| Mark { wall_ms: mark.wall_ms.max(begun_ms + 1), ..mark });
        refined.extend(rest);
        refined
    }
}

/// The stream of a file, and the directory of its attempt.
pub fn stream_of(path: &Path) -> Option<(PathBuf, (Writer, Kind))> {
    let stream = parse_name(path.file_name()?.to_str()?)?;
    Some((path.parent()?.to_path_buf(), stream))
}

impl From<Vec<Turn>> for WriteOrder {
    fn from(turns: Vec<Turn>) -> WriteOrder {
        WriteOrder(turns)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUT: (Writer, Kind) = (Writer::Rank(0), Kind::Out);
    const ERR: (Writer, Kind) = (Writer::Rank(0), Kind::Err);

    fn turn(stream: (Writer, Kind), upto: u64, wall_ms: u64) -> Turn {
        Turn { stream, upto, wall_ms }
    }

    #[test]
    fn turns_are_kept_and_thinned_out() {
        let directory = tempfile::tempdir().unwrap();
        let mut turns = WriteOrder::default();
        let others = [(Writer::Launcher, Kind::Err), (Writer::Prepare, Kind::Out)];
        let first =
            [turn(OUT, 4, 1), turn(ERR, 9, 2), turn(others[0], 1, 3), turn(others[1], 1, 5)];
        turns.note(directory.path(), &first).unwrap();
        assert_eq!(WriteOrder::read(directory.path()), WriteOrder(first.into()));
        for at in 10..10 + LOG_TURNS_MAX as u64 {
            turns.note(directory.path(), &[turn(OUT, at, at)]).unwrap();
        }
        assert!(turns.0.len() <= LOG_TURNS_MAX && turns.0.len() > LOG_TURNS_MAX / 2);
        assert_eq!(WriteOrder::read(directory.path()), turns);
    }

    #[test]
    fn marks_keep_to_the_turn_that_they_are_of() {
        let turns = WriteOrder(vec![turn(OUT, 10, 100), turn(ERR, 5, 110), turn(OUT, 30, 200)]);
        let mark = |upto, wall_ms| Mark { upto, wall_ms };
        // The second look saw bytes that came after the errors, with a time of before.
        let marks = vec![mark(10, 105), mark(20, 106), mark(30, 250), mark(40, 190)];
        let expected = [mark(10, 100), mark(20, 111), mark(30, 200), mark(40, 201)];
        assert_eq!(turns.refine(OUT, marks), expected);
        assert_eq!(turns.refine(ERR, Vec::new()), [mark(5, 110)]);
        let alone = vec![mark(10, 105)];
        assert_eq!(WriteOrder::default().refine(OUT, alone.clone()), alone);
    }
}
