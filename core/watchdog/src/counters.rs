//! Step counters in logs, such as progress bars, `step 400` and `iter 12/60`. They are found
//! without configuration.
//!
//! A counter *advances* when it shows a higher value that it has not shown recently. So a redrawn
//! bar does not count as progress, and neither do ranks that repeat their values in a shared log.
//! A number that has never advanced may be a setting, and gives no step.

mod line;
mod loss;
mod tokens;

pub(crate) use line::CounterKey;
pub(crate) use loss::Loss;

use crate::probe::TrainingStatus;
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
    Some(Counters::of(log_text).main()?.step()?.number)
}

/// The current step, given the last one in a job's metrics and the one in its logs. The metrics
/// decide. The logs only refine them, if they evidently count the same steps more often.
#[must_use]
pub fn reconcile_steps(reported: Option<u64>, logged: Option<u64>) -> Option<u64> {
    // Metrics without step numbers have step 0.
    let Some(reported) = reported.filter(|step| *step > 0) else { return logged };
    logged
        .filter(|logged| (reported..reported.saturating_mul(2)).contains(logged))
        .or(Some(reported))
}

/// Whether a character ends a line. Progress bars redraw with carriage returns or backspaces.
pub(crate) fn is_line_end(character: char) -> bool {
    matches!(character, '\n' | '\r' | '\x08')
}

/// The part of a line that the job has written. Trainyard's own notes are no evidence.
pub(crate) fn before_own_note(line: &str) -> &str {
    // The prefix is `yard_common::log_labels::NODE_LINE_PREFIX`.
    let mut notes = line.match_indices("yard: ").map(|(index, _)| &line[..index]);
    notes.find(|before| !before.ends_with(char::is_alphabetic)).unwrap_or(line)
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
    /// That epoch, as the line numbers it.
    #[n(2)]
    shown_epoch: Option<u64>,
    /// The last training loss.
    #[n(3)]
    pub(crate) loss: Option<Loss>,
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
    /// The counters in the text of one log.
    pub(crate) fn of(log_text: &str) -> Counters {
        let mut counters = Counters::default();
        for line in log_text.split(is_line_end) {
            counters.read_line(line);
        }
        counters
    }

    /// Updates the counters that the line shows. Returns whether it has a training loss, but no
    /// step. The Hugging Face `Trainer` prints such lines next to a bar without a label.
    pub(crate) fn read_line(&mut self, text: &str) -> bool {
        // A note of Trainyard may follow a progress bar, which has no line ending.
        let text = before_own_note(text);
        let line = line::parse(text);
        if line.announced_epoch.is_some() {
            self.announced_epoch = line.announced_epoch;
            self.shown_epoch = line.epoch;
        }
        for reading in &line.readings {
            let epoch = match reading.key.kind {
                Kind::Epoch => None,
                Kind::Step => line.epoch,
                Kind::CountOfTotal | Kind::Bar | Kind::Batch => line.epoch.or(self.announced_epoch),
            };
            self.record(reading, epoch, line.mentions_training);
        }
        let Some(loss) = loss::find(text) else { return false };
        let has_step = line.readings.iter().any(|reading| reading.key.kind != Kind::Epoch);
        // A loss next to another counter than that of training may be that of an evaluation.
        let main =
            self.main().filter(|main| main.mentions_training && main.key.kind != Kind::Epoch);
        let is_training =
            !has_step || main.is_none_or(|main| line.readings.iter().any(|it| it.key == main.key));
        if is_training && self.loss.as_ref().is_none_or(|known| loss.may_replace(known)) {
            self.loss = Some(loss);
        }
        !has_step
    }

    /// Records that the latest bar belongs to training, although its lines do not say so.
    pub(crate) fn confirm_latest_bar(&mut self) {
        let is_candidate = |key: CounterKey| {
            key.kind == Kind::Bar && key.purpose == Purpose::Training && !key.is_nested
        };
        if let Some(bar) = self.all.iter_mut().rfind(|counter| is_candidate(counter.key)) {
            bar.mentions_training = true;
        }
    }

    /// The position of the main counter as the log shows it, without its age and the loss. `None`
    /// if the counter may count other work than training.
    pub(crate) fn shown_position(&self) -> Option<TrainingStatus> {
        let counter = self.main().filter(|counter| counter.advance_count > 0)?;
        let Position { epoch, value, .. } = counter.reached;
        let is_other_work = counter.key.purpose != Purpose::Training
            || counter.is_finished()
                && !counter.mentions_training
                && counter.key.kind != Kind::Step;
        if is_other_work {
            return None;
        }
        let status = TrainingStatus::default();
        if counter.key.kind == Kind::Epoch {
            return Some(TrainingStatus { epoch: Some(value), ..status });
        }
        let epoch = epoch.filter(|_| counter.is_per_epoch());
        // The next epoch may have been announced before its first step.
        let as_announced = |epoch: u64| {
            let epochs_behind = self.announced_epoch?.checked_sub(epoch)?;
            self.shown_epoch?.checked_sub(epochs_behind)
        };
        let shown_epoch = epoch.and_then(as_announced).or(epoch);
        let total_steps = counter.key.total;
        // The value of a counter that starts again tells nothing without an epoch or a total.
        let step = (counter.step().is_some() || total_steps.is_some()).then_some(value);
        Some(TrainingStatus { epoch: shown_epoch, step, total_steps, ..status })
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
        match (self.key.kind, epoch) {
            (Kind::Epoch, _) => exact(value).filter(|_| !self.has_decimal_values),
            (_, Some(epoch)) if self.is_per_epoch() => {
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

    fn is_per_epoch(&self) -> bool {
        self.has_reset || !self.spans_epochs && self.key.kind != Kind::Step
    }

    fn is_finished(&self) -> bool {
        self.recent.last().is_some_and(|position| Some(position.value) == self.key.total)
    }

    fn may_be_main(&self) -> bool {
        // Settings have plural names, and two of them may look like an advance, as in
        // `accumulation steps = 1` and `optimization steps = 400`.
        let advances_min = if self.key.is_plural { RHYTHM_ADVANCE_COUNT } else { 1 };
        let is_counting = self.advance_count >= advances_min
            || self.key.kind == Kind::Bar && self.mentions_training;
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
            self.mentions_training || is_global_step,
            self.has_reset || is_global_step || !self.is_finished(),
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
