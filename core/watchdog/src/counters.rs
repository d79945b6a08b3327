//! Step counters in logs, such as progress bars, `step 400` and `iter 12/60`. They are found
//! without configuration.
//!
//! A counter *advances* when it shows a higher value that it has not shown recently. So a redrawn
//! bar does not count as progress, and neither do ranks that repeat their values in a shared log.

mod line;
mod tokens;

pub(crate) use line::CounterKey;

use line::{Kind, Purpose, Reading};
use minicbor::{Decode, Encode};

/// The maximum number of counters per log. At this limit, a new counter replaces the one that
/// changed least recently.
const COUNTERS_MAX: usize = 16;
/// How many recent values a counter remembers. Showing one of them again is not an advance.
const RECENT_VALUES_MAX: usize = 4;
/// The number of advances after which a counter or metric shows a rhythm of progress.
pub(crate) const RHYTHM_ADVANCE_COUNT: u64 = 3;
/// The number of steps that an epoch of unknown length is assumed to have.
const UNKNOWN_EPOCH_LEN: u64 = 1_000_000;

/// The last training step in the text of one log; `None` if it has no step counter.
#[must_use]
pub fn last_step(log_text: &str) -> Option<u64> {
    let mut counters = Counters::default();
    log_text.split(is_line_end).for_each(|line| counters.read_line(line));
    Some(counters.main()?.step()?.number)
}

/// Whether a character ends a line. Progress bars redraw with carriage returns or backspaces.
pub(crate) fn is_line_end(character: char) -> bool {
    matches!(character, '\n' | '\r' | '\x08')
}

/// A training step, which can be compared with those of the job's other attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    pub(crate) number: u64,
    /// Whether `number` counts steps exactly. An estimate, which assumes `UNKNOWN_EPOCH_LEN`, only
    /// shows which of two steps is later.
    pub(crate) is_exact: bool,
}

/// The counters of one log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Counters {
    /// The counter that changed least recently comes first.
    #[n(0)]
    pub(crate) all: Vec<Counter>,
    /// The epoch that the last line such as `Epoch 3/10` announced.
    #[n(1)]
    announced_epoch: Option<u64>,
}

/// One counter.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Counter {
    #[n(0)]
    pub(crate) key: CounterKey,
    /// The first position that the log showed.
    #[n(1)]
    first: Position,
    /// The position of the last advance.
    #[n(2)]
    reached: Position,
    /// The positions that were shown last, the newest at the end.
    #[n(3)]
    recent: Vec<Position>,
    #[n(4)]
    pub(crate) advance_count: u64,
    /// Whether the counter has started again from its beginning.
    #[n(5)]
    has_reset: bool,
    /// Whether the counter has continued across the end of an epoch.
    #[n(6)]
    spans_epochs: bool,
    /// Whether one of its lines had a word such as `loss`.
    #[n(7)]
    mentions_training: bool,
    /// Whether one of its values had a fractional part.
    #[n(8)]
    has_decimal_values: bool,
}

/// A value of a counter, with the epoch in which the log showed that value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
struct Position {
    #[n(0)]
    epoch: Option<u64>,
    #[n(1)]
    value: u64,
    /// The fractional part of an epoch counter's value.
    #[n(2)]
    millionths: u32,
}

impl Counters {
    /// Updates the counters that the line shows.
    pub(crate) fn read_line(&mut self, text: &str) {
        let line = line::parse(text);
        self.announced_epoch = line.announced_epoch.or(self.announced_epoch);
        for reading in &line.readings {
            let epoch = match reading.key.kind {
                Kind::Epoch => None,
                Kind::Step => line.epoch,
                Kind::CountOfTotal | Kind::Bar | Kind::Batch => line.epoch.or(self.announced_epoch),
            };
            self.record(reading, epoch, line.mentions_training);
        }
    }

    /// The counter that most probably counts training steps.
    pub(crate) fn main(&self) -> Option<&Counter> {
        self.all
            .iter()
            .filter(|counter| counter.may_be_main())
            .max_by_key(|counter| counter.main_counter_priority())
    }

    fn record(&mut self, reading: &Reading, epoch: Option<u64>, mentions_training: bool) {
        let position = Position { epoch, value: reading.value, millionths: reading.millionths };
        let index = self.all.iter().rposition(|counter| counter.key == reading.key);
        let mut counter = match index {
            Some(index) if self.all[index].recent.last() == Some(&position) => return,
            Some(index) => self.all.remove(index),
            None => Counter::new(reading.key, position),
        };
        counter.move_to(position);
        counter.mentions_training |= mentions_training;
        if self.all.len() >= COUNTERS_MAX {
            self.all.remove(0);
        }
        self.all.push(counter);
    }
}

impl Counter {
    fn new(key: CounterKey, position: Position) -> Counter {
        Counter {
            key,
            first: position,
            reached: position,
            recent: Vec::new(),
            advance_count: 0,
            has_reset: false,
            spans_epochs: false,
            mentions_training: false,
            has_decimal_values: false,
        }
    }

    fn move_to(&mut self, position: Position) {
        let previous = self.recent.last().copied().unwrap_or(position);
        let is_next_epoch = position.epoch > previous.epoch;
        // A small decrease within an epoch is not a reset. It comes from another rank that is
        // behind, or from a restart from a checkpoint.
        let is_large_decrease = position.value <= previous.value / 2 && previous.value > 2;
        let has_started_again =
            position.value < previous.value && (is_next_epoch || is_large_decrease);
        // If a log shows only the last step of each epoch, the reset itself is never visible.
        let repeats_total = is_next_epoch
            && Some(position.value) == self.key.total
            && position.value == previous.value;
        if has_started_again || repeats_total {
            self.has_reset = true;
            self.recent.clear();
        }
        self.spans_epochs |= is_next_epoch && !self.has_reset;
        self.has_decimal_values |= position.millionths > 0;
        if position > previous && !self.recent.contains(&position) {
            self.advance_count += 1;
            self.reached = position;
        }
        if self.recent.len() >= RECENT_VALUES_MAX {
            self.recent.remove(0);
        }
        self.recent.push(position);
    }

    /// The step that the counter has reached.
    pub(crate) fn step(&self) -> Option<Step> {
        self.step_at(self.reached)
    }

    /// The step that the counter has reached, unless it is only an estimate.
    pub(crate) fn exact_step(&self) -> Option<u64> {
        self.step().filter(|step| step.is_exact).map(|step| step.number)
    }

    fn step_at(&self, Position { epoch, value, .. }: Position) -> Option<Step> {
        let exact = |number| Some(Step { number, is_exact: true });
        let is_per_epoch = self.has_reset || !self.spans_epochs && self.key.kind != Kind::Step;
        match (self.key.kind, epoch) {
            (Kind::Epoch, _) => exact(value).filter(|_| !self.has_decimal_values),
            (_, Some(epoch)) if is_per_epoch => {
                // Do not use an epoch length that this attempt has observed. The next attempt would
                // not know that length, so the steps of the two could not be compared.
                let epoch_len = self.key.total.unwrap_or(UNKNOWN_EPOCH_LEN);
                let number = epoch.saturating_mul(epoch_len).saturating_add(value);
                Some(Step { number, is_exact: self.key.total.is_some() })
            }
            (Kind::Step, _) => exact(value),
            (Kind::CountOfTotal | Kind::Bar | Kind::Batch, _) => {
                exact(value).filter(|_| !self.has_reset)
            }
        }
    }

    /// Whether this counter has advanced often enough, and is expected to advance further. A
    /// counter that has reached its total qualifies only if it clearly belongs to training. A
    /// counter of preparatory work, such as a download, qualifies only in a form such as `step 3`.
    pub(crate) fn shows_rhythm(&self) -> bool {
        // A bar is redrawn only ten times a second, so one advance can stand for many steps.
        let is_fast_bar = self.key.kind == Kind::Bar
            && self.reached.value >= self.first.value.saturating_add(RHYTHM_ADVANCE_COUNT);
        let is_named_step = self.key.kind == Kind::Step;
        let is_expected_to_continue = match self.key.purpose {
            Purpose::Training => {
                is_named_step || self.mentions_training || self.has_reset || !self.is_finished()
            }
            Purpose::Evaluation => !self.is_finished(),
            Purpose::Preparation => is_named_step && !self.is_finished(),
        };
        is_expected_to_continue && (is_fast_bar || self.advance_count >= RHYTHM_ADVANCE_COUNT)
    }

    fn is_finished(&self) -> bool {
        self.recent.last().is_some_and(|position| Some(position.value) == self.key.total)
    }

    fn may_be_main(&self) -> bool {
        // A number that never changed may be a setting, as in `steps: 1000` or `batch 32`.
        let is_counting = self.advance_count > 0
            || self.key.kind == Kind::Step && !self.key.is_plural
            || self.key.total.is_some() && (self.mentions_training || !self.is_finished())
            || self.key.kind == Kind::Batch && self.first.epoch.is_some();
        is_counting && (self.key.purpose == Purpose::Training || self.key.kind == Kind::Step)
    }

    /// The sort key of a candidate for the main counter: the greatest key wins. The criteria are
    /// listed from the most to the least important.
    pub(crate) fn main_counter_priority(&self) -> impl Ord + use<> {
        let has_advanced = self.advance_count > 0;
        let is_fine_grained = self.key.kind != Kind::Epoch;
        let is_global_step = self.key.kind == Kind::Step && !self.has_reset;
        (
            self.step().is_some(),
            has_advanced && is_fine_grained,
            has_advanced,
            is_fine_grained,
            self.key.purpose == Purpose::Training,
            !self.key.is_nested || self.reached.epoch.is_some(),
            self.mentions_training || is_global_step || !self.is_finished(),
            self.step().is_some_and(|step| step.is_exact),
            // Prefer a counter that runs across epochs. One that counts within an epoch may count
            // batches, which differ from optimizer steps if gradients are accumulated.
            is_global_step || self.reached.epoch.is_none() || self.spans_epochs,
            self.advance_count,
        )
    }
}

#[cfg(test)]
mod tests;
