//! Follows one log. It detects whether lines are new or repeated, and tracks the log's *counters*,
//! such as `step 400`. A counter's *cadence* records the times at which it advanced.

use super::cadence::{Advance, Cadence};
use crate::counters::{Counter, CounterKey, Counters, before_own_note, is_line_end};
use minicbor::{Decode, Encode};

/// The bytes at the start of a line that are examined.
const LINE_BYTES_MAX: usize = 2_048;
/// A line is a repeat if its fingerprint (a hash of the words that contain no digit) equals that of
/// one of this many recent, distinct lines.
const RECENT_FINGERPRINTS_MAX: usize = 128;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(super) struct Log {
    #[n(0)]
    pub(super) counters: Counters,
    /// The cadence of each of `counters`.
    #[n(1)]
    cadences: Vec<(CounterKey, Cadence)>,
    /// The beginning of the line that has not ended yet.
    #[n(2)]
    unfinished_line: String,
    /// The fingerprints of recent, distinct lines. The newest comes last.
    #[n(3)]
    recent_fingerprints: Vec<u32>,
}

/// The signs of progress in newly appended bytes of a log.
#[derive(Default)]
pub(super) struct LogChange {
    /// Whether a counter has advanced.
    pub(super) has_advanced: bool,
    /// Whether a line was not a repeat of a recent one.
    pub(super) has_unseen_line: bool,
    /// Whether a line had a training loss, but no step.
    pub(super) has_separate_loss: bool,
}

impl Log {
    /// Reads new bytes of the log. `follows_gap` is true if the bytes before them were skipped.
    pub(super) fn append(&mut self, bytes: &[u8], follows_gap: bool, at_ms: u64) -> LogChange {
        let text = String::from_utf8_lossy(bytes);
        let mut pieces = text.split(is_line_end);
        if follows_gap {
            // Bytes were skipped, so discard the first piece: it may begin within a number.
            self.unfinished_line.clear();
            pieces.next();
        }
        let mut change = LogChange::default();
        let mut line = std::mem::take(&mut self.unfinished_line);
        for (index, piece) in pieces.enumerate() {
            if index > 0 {
                self.read_line(&line, &mut change);
                line.clear();
            }
            let free_bytes = LINE_BYTES_MAX.saturating_sub(line.len());
            line.push_str(&piece[..piece.floor_char_boundary(free_bytes)]);
        }
        // A progress bar ends its line only when it is redrawn, so read the unfinished line too;
        // reading it again later is harmless. Skip it if it may end in the middle of a number.
        if !line.ends_with(|last: char| last.is_ascii_digit() || matches!(last, ',' | '/' | '.')) {
            self.read_line(&line, &mut change);
        }
        self.unfinished_line = line;
        LogChange { has_advanced: self.update_cadences(at_ms), ..change }
    }

    pub(super) fn main_counter(&self) -> Option<(&Counter, &Cadence)> {
        let counter = self.counters.main()?;
        Some((counter, self.cadence_of(counter)?))
    }

    /// The cadences that have become *rhythms*: their counters have advanced often enough, and are
    /// expected to advance further.
    pub(super) fn rhythms(&self) -> impl Iterator<Item = &Cadence> {
        let counters = self.counters.all.iter().filter(|counter| counter.shows_rhythm());
        counters.filter_map(|counter| self.cadence_of(counter))
    }

    fn cadence_of(&self, counter: &Counter) -> Option<&Cadence> {
        self.cadences.iter().find(|(key, _)| *key == counter.key).map(|(_, cadence)| cadence)
    }

    fn read_line(&mut self, line: &str, change: &mut LogChange) {
        let line = before_own_note(line);
        if line.is_empty() {
            return;
        }
        change.has_separate_loss |= self.counters.read_line(line);
        let fingerprint = fingerprint_of(line);
        let is_new = !self.recent_fingerprints.contains(&fingerprint);
        if is_new {
            if self.recent_fingerprints.len() >= RECENT_FINGERPRINTS_MAX {
                self.recent_fingerprints.remove(0);
            }
            self.recent_fingerprints.push(fingerprint);
        }
        change.has_unseen_line |= is_new;
    }

    /// Returns whether a counter has advanced.
    fn update_cadences(&mut self, at_ms: u64) -> bool {
        let mut has_advanced = false;
        let mut old_cadences = std::mem::take(&mut self.cadences);
        for counter in &self.counters.all {
            // A counter that was evicted from `counters` restarts at 0 when it reappears, and then
            // needs a new cadence.
            let index = old_cadences.iter().position(|(key, cadence)| {
                *key == counter.key && cadence.advance_count <= counter.advance_count
            });
            let mut cadence = index
                .map_or_else(|| Cadence::new(at_ms), |index| old_cadences.swap_remove(index).1);
            if cadence.record(counter.advance_count, at_ms) {
                has_advanced = true;
                cadence.first_advance.get_or_insert(Advance { at_ms, step: counter.exact_step() });
            }
            self.cadences.push((counter.key, cadence));
        }
        has_advanced
    }
}

/// A hash (FNV-1a) of the words of a line that contain no digit. It ignores times, counts,
/// hexadecimal ids and the drawing of bars.
fn fingerprint_of(line: &str) -> u32 {
    let words = line.as_bytes().split(|byte| !byte.is_ascii_alphanumeric());
    let letters = words.filter(|word| !word.iter().any(u8::is_ascii_digit)).flatten();
    letters.fold(0x811c_9dc5, |hash, letter| (hash ^ u32::from(*letter)).wrapping_mul(0x0100_0193))
}
