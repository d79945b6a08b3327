//! Finds the errors at the end of one log stream. Under a launcher such as `torchrun`, several
//! ranks write to one stream, and PyTorch marks their tracebacks with `[rank3]:`.

use super::launcher::LauncherReport;
use super::{ErrorKind, patterns};
use crate::counters::{Counters, before_own_note, is_line_end};
use crate::evidence::Location;
use std::collections::BTreeMap;

/// A program has survived an error if its step advances this often afterwards.
const SURVIVED_ADVANCES_MIN: u64 = 2;
/// A program has survived an error if this many ordinary lines follow it.
const SURVIVED_LINES_MIN: usize = 200;
/// Only this many bytes of a line are examined.
const LINE_BYTES_MAX: usize = 2_000;
/// An error closely follows an earlier one if their offsets in the log differ by less than this.
const CLOSE_ERROR_DISTANCE_BYTES: usize = LINE_BYTES_MAX;
/// The most ranks whose errors are read from one stream.
const STREAM_RANKS_MAX: usize = 1_024;

/// An error in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LoggedError {
    pub(super) kind: ErrorKind,
    /// What identifies the error, without the parts that differ between attempts.
    pub(super) identity: String,
    /// The innermost frame of the job's own code, if the error has a traceback.
    pub(super) location: Location,
}

/// The errors and other facts that were found in one stream.
#[derive(Debug, Default)]
pub(super) struct StreamReport {
    /// The errors, each with its rank if the stream names it.
    pub(super) errors: Vec<(Option<u32>, LoggedError)>,
    /// The rank that a timeout's message names as missing.
    pub(super) awaited_rank: Option<u32>,
    pub(super) launcher: LauncherReport,
    /// The lines that are not part of an error.
    pub(super) ordinary_text: String,
}

/// How the next traceback relates to the previous error.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Relation {
    #[default]
    Unrelated,
    /// It is raised `from` the previous error.
    Caused,
    /// It occurred while the previous error was handled.
    DuringHandling,
    /// It comes from a destructor or a background thread, and does not end the program.
    Background,
}

/// Reads the lines of one rank.
#[derive(Debug, Default)]
struct RankReader {
    /// The errors, oldest first. Each has an *offset*: the length of the stream's ordinary text
    /// when the error ended. The ordinary text from that offset on was written after the error.
    errors: Vec<(LoggedError, usize)>,
    /// The location so far, while a traceback is being read.
    traceback: Option<Location>,
    relation: Relation,
}

pub(super) fn read(text: &str) -> StreamReport {
    let mut report = StreamReport::default();
    let mut readers: BTreeMap<Option<u32>, RankReader> = BTreeMap::new();
    let mut has_device_assertion = false;
    for line in text.split(is_line_end) {
        let line = &line[..line.floor_char_boundary(LINE_BYTES_MAX)];
        let line = anstream::adapter::strip_str(line).to_string();
        let (rank, line) = split_rank_prefix(before_own_note(&line));
        if line.trim().is_empty() || report.launcher.read_line(line) {
            continue;
        }
        if readers.len() >= STREAM_RANKS_MAX && !readers.contains_key(&rank) {
            continue;
        }
        has_device_assertion |= patterns::is_device_assertion(line);
        report.awaited_rank = report.awaited_rank.or_else(|| patterns::awaited_rank(line));
        if !readers.entry(rank).or_default().read_line(line, report.ordinary_text.len()) {
            report.ordinary_text.extend([line, "\n"]);
        }
    }
    for (rank, reader) in readers {
        // Only a rank's last error counts. But lines without a rank prefix may come from any worker
        // of a launcher, so keep as many of their errors as there are workers.
        let is_shared = rank.is_none() && report.launcher.worker_count() > 1;
        let kept_count = if is_shared { report.launcher.worker_count() as usize } else { 1 };
        let first_index = reader.errors.len().saturating_sub(kept_count);
        for (mut error, offset) in reader.errors.into_iter().skip(first_index) {
            // A failed assertion in a CUDA kernel makes all later calls to the GPU fail. Those
            // errors are the program's fault, not the GPU's.
            if has_device_assertion && matches!(error.kind, ErrorKind::Gpu | ErrorKind::Crash) {
                error.kind = ErrorKind::Program;
            }
            if !has_survived(&report.ordinary_text[offset..], report.launcher.worker_count()) {
                report.errors.push((rank, error));
            }
        }
    }
    report
}

impl RankReader {
    /// Returns whether the line is part of an error. `offset` is the current length of the stream's
    /// ordinary text.
    fn read_line(&mut self, line: &str, offset: usize) -> bool {
        if line.ends_with("Traceback (most recent call last):") {
            self.traceback = Some(Location::default());
            return true;
        }
        if let Some(relation) = announced_relation(line) {
            self.relation = relation;
            return true;
        }
        if let Some(location) = self.traceback.as_mut() {
            if line.starts_with(' ') {
                if let Some(frame) = parse_job_code_frame(line) {
                    *location = frame;
                }
                return true;
            }
            // Another thread or rank may write a line into the middle of a traceback.
            if !may_be_exception(line) {
                return false;
            }
        } else if patterns::exception_type(line).is_none() {
            return self.read_message(line, offset);
        }
        let location = self.traceback.take().unwrap_or_default();
        let relation = std::mem::take(&mut self.relation);
        if relation != Relation::Background && !patterns::is_stop_or_child_failure(line) {
            self.add_exception(line, location, relation, offset);
        }
        true
    }

    fn add_exception(&mut self, line: &str, location: Location, relation: Relation, offset: usize) {
        let known_error = patterns::find(line).filter(|_| !patterns::is_program_exception(line));
        let error = match known_error {
            Some((kind, pattern)) => LoggedError { kind, identity: pattern.into(), location },
            None => LoggedError {
                kind: ErrorKind::Program,
                identity: without_variable_words(line),
                location,
            },
        };
        // A wrapper script only reports that its child has failed. The child's own error was logged
        // earlier, and is the one that matters.
        let is_wrapper = line.starts_with("subprocess.CalledProcessError");
        let is_chained = relation != Relation::Unrelated;
        match self.errors.last_mut() {
            Some(_) if is_wrapper && error.kind == ErrorKind::Program => {}
            Some((earlier, earlier_offset)) if is_chained => {
                if !is_earlier_decisive(earlier.kind, error.kind, relation) {
                    *earlier = error;
                }
                *earlier_offset = offset;
            }
            Some(_) | None => self.errors.push((error, offset)),
        }
    }

    /// Reads a line that native code has printed, or one that continues the message of an
    /// exception. Returns whether the line is part of an error.
    fn read_message(&mut self, line: &str, offset: usize) -> bool {
        // An error can have many C++ frames. As ordinary lines, they would suggest that the program
        // has continued.
        if line.starts_with("frame #") {
            return true;
        }
        let Some((kind, pattern)) = patterns::find(line) else { return false };
        if patterns::is_warning(line) || patterns::is_stop_or_child_failure(line) {
            return true;
        }
        let error = LoggedError { kind, identity: pattern.into(), location: Location::default() };
        match self.errors.last_mut() {
            // A process often crashes, or loses its connections, while it exits after an error.
            // Ignore such an error, or one of the same kind, if it closely follows the earlier one.
            Some((earlier, earlier_offset))
                if offset - *earlier_offset < CLOSE_ERROR_DISTANCE_BYTES
                    && (earlier.kind == kind
                        || matches!(kind, ErrorKind::Network | ErrorKind::Crash)) => {}
            Some(_) | None => self.errors.push((error, offset)),
        }
        true
    }
}

/// Whether the earlier of two chained exceptions is the one that matters.
fn is_earlier_decisive(earlier: ErrorKind, later: ErrorKind, relation: Relation) -> bool {
    match (earlier, later) {
        (ErrorKind::Gpu | ErrorKind::CollectiveTimeout | ErrorKind::Crash, _) => true,
        // A `finally` block may wait for ranks that never arrive.
        (ErrorKind::Program, ErrorKind::CollectiveTimeout) => true,
        (ErrorKind::Network | ErrorKind::Storage, ErrorKind::Program) => {
            relation == Relation::Caused
        }
        _ => false,
    }
}

fn announced_relation(line: &str) -> Option<Relation> {
    if line.starts_with("The above exception was the direct cause") {
        Some(Relation::Caused)
    } else if line.starts_with("During handling of the above exception") {
        Some(Relation::DuringHandling)
    } else {
        let marks = ["Exception ignored ", "Exception in thread "];
        marks.iter().any(|mark| line.starts_with(mark)).then_some(Relation::Background)
    }
}

/// Whether a line begins like `Name: message`, or is a name alone.
fn may_be_exception(line: &str) -> bool {
    let name = line.split(':').next().unwrap_or_default();
    name.chars().all(|character| character.is_alphanumeric() || "._<>".contains(character))
        && name.chars().any(char::is_uppercase)
        && name.chars().any(char::is_lowercase)
}

/// Whether the ordinary text after an error shows that the program continued.
fn has_survived(later_text: &str, worker_count: u32) -> bool {
    // The other workers of a launcher keep writing until the launcher has noticed the failure.
    if worker_count > 1 {
        return later_text.lines().count() >= SURVIVED_LINES_MIN * worker_count as usize;
    }
    let advance_count = Counters::of(later_text).main().map_or(0, |counter| counter.advance_count);
    advance_count >= SURVIVED_ADVANCES_MIN || later_text.lines().count() >= SURVIVED_LINES_MIN
}

/// Parses `  File "/code/train.py", line 7, in main`, unless the file belongs to a library.
fn parse_job_code_frame(line: &str) -> Option<Location> {
    let (path, rest) = line.trim_start().strip_prefix("File \"")?.split_once("\", line ")?;
    let (line_number, function) = rest.split_once(", in ")?;
    if path.starts_with('<') || path.contains("-packages/") || path.contains("/lib/python3") {
        return None;
    }
    Some(Location {
        function: function.trim().into(),
        file: path.rsplit('/').next()?.into(),
        line: line_number.parse().ok()?,
    })
}

/// Splits `[rank3]: text` into its rank and its text.
pub(super) fn split_rank_prefix(line: &str) -> (Option<u32>, &str) {
    // A traceback may begin on the line of a progress bar.
    let split = line.split_once("[rank").and_then(|(_, rest)| {
        let (rank, text) = rest.split_once("]:")?;
        let text = text.strip_prefix(' ').unwrap_or(text);
        // PyTorch adds its prefix again for each process group that is initialized.
        Some((rank.parse().ok()?, text.trim_start_matches(format!("[rank{rank}]: ").as_str())))
    });
    split.map_or((None, line), |(rank, text)| (Some(rank), text))
}

/// The first word of a message, which is its exception type, and the other words that contain no
/// digit, `.`, `/` or `@`. This omits numbers, paths and addresses.
fn without_variable_words(line: &str) -> String {
    let is_variable = |character: char| character.is_ascii_digit() || "./@".contains(character);
    let words = line.split_whitespace().enumerate();
    let fixed = words.filter(|(index, word)| *index == 0 || !word.contains(is_variable));
    fixed.map(|(_, word)| word).collect::<Vec<_>>().join(" ")
}
