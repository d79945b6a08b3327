//! The timing of an attempt's training steps and *saves* (the writing of checkpoints), from which
//! its goodput is computed.

use crate::limits::RECENT_STEPS_MAX;
use minicbor::{Decode, Encode};
use std::collections::VecDeque;

/// A step, and when it was seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct StepTime {
    /// Milliseconds since the Unix epoch.
    #[n(0)]
    pub wall_ms: u64,
    /// The step's number; 0 if the agent saw the attempt make progress, but knows no step number.
    #[n(1)]
    pub step: u64,
}

/// The number and the total duration of the saves that could be measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct SaveTimes {
    /// The number of saves.
    #[n(0)]
    pub count: u64,
    /// How long they blocked the training, in milliseconds.
    #[n(1)]
    pub total_ms: u64,
}

/// The first and the last step of an attempt so far, and its saves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StepTimes {
    /// The first step.
    #[n(0)]
    pub first: StepTime,
    /// The last step.
    #[n(1)]
    pub last: StepTime,
    /// The saves.
    #[n(2)]
    pub saves: SaveTimes,
}

impl StepTimes {
    /// Combines two snapshots of one attempt's times. The result does not depend on their order, or
    /// on repetitions.
    #[must_use]
    pub fn merge(ours: Option<StepTimes>, theirs: Option<StepTimes>) -> Option<StepTimes> {
        let Some((ours, theirs)) = ours.zip(theirs) else { return ours.or(theirs) };
        Some(StepTimes {
            first: ours.first.min(theirs.first),
            last: ours.last.max(theirs.last),
            saves: ours.saves.max(theirs.saves),
        })
    }
}

/// Derives [`StepTimes`] from the steps of an attempt's metrics.
///
/// The duration of a save is measured as the extra time that the steps around its checkpoint took,
/// compared with other steps. So it does not matter when the checkpoint is reported, and a save in
/// the background counts only while it blocks the training.
#[derive(Debug, Default)]
pub(crate) struct StepTimer {
    times: Option<StepTimes>,
    /// The latest steps that the job has numbered itself, in ascending order.
    recent_steps: VecDeque<ReportedStep>,
    /// The steps of the latest checkpoints, in ascending order.
    checkpoint_steps: VecDeque<u64>,
    /// Whether the save of the last checkpoint is still to be measured, which needs a later step.
    is_save_pending: bool,
}

/// When the first and the last metric value of a step were reported. The job may evaluate its model
/// between the two, and that time must not count as a save.
#[derive(Clone, Copy, Debug)]
struct ReportedStep {
    step: u64,
    first_wall_ms: u64,
    last_wall_ms: u64,
}

impl StepTimer {
    pub(crate) fn times(&self) -> Option<StepTimes> {
        self.times
    }

    /// Records the step and time of a metric value. Only steps that the job has numbered can be
    /// matched with its checkpoints.
    pub(crate) fn record_step(&mut self, seen: StepTime, is_numbered_by_job: bool) {
        let StepTime { wall_ms, step } = seen;
        // Programs report their configuration and baselines at step 0, long before they train.
        if step == 0 {
            return;
        }
        let saves = SaveTimes::default();
        let times = self.times.get_or_insert(StepTimes { first: seen, last: seen, saves });
        if step > times.last.step {
            times.last = seen;
        }
        if !is_numbered_by_job {
            return;
        }
        match self.recent_steps.back_mut() {
            Some(last) if last.step == step => last.last_wall_ms = wall_ms,
            Some(last) if last.step > step => {}
            Some(_) | None => {
                let reported = ReportedStep { step, first_wall_ms: wall_ms, last_wall_ms: wall_ms };
                push_limited(&mut self.recent_steps, reported);
                self.measure_pending_save();
            }
        }
    }

    pub(crate) fn record_checkpoint(&mut self, step: u64) {
        if self.checkpoint_steps.back().is_none_or(|last_step| *last_step < step) {
            push_limited(&mut self.checkpoint_steps, step);
            self.is_save_pending = true;
            self.measure_pending_save();
        }
    }

    fn measure_pending_save(&mut self) {
        let last_step = self.recent_steps.back().map(|last| last.step);
        let Some(&checkpoint_step) = self.checkpoint_steps.back() else { return };
        if !self.is_save_pending || last_step <= Some(checkpoint_step) {
            return;
        }
        self.is_save_pending = false;
        if let Some((save_ms, times)) = self.save_ms(checkpoint_step).zip(self.times.as_mut()) {
            times.saves.count += 1;
            times.saves.total_ms = times.saves.total_ms.saturating_add(save_ms);
        }
    }

    /// How much longer than usual the intervals around a checkpoint took. An *interval* is the time
    /// between two consecutive reported steps. `None` if there are no such intervals, or no others
    /// to compare them with.
    fn save_ms(&self, checkpoint_step: u64) -> Option<u64> {
        if self.recent_steps.front()?.step > checkpoint_step {
            return None;
        }
        let mut with_save = IntervalSum::default();
        let mut without_save = IntervalSum::default();
        for (from, to) in self.recent_steps.iter().zip(self.recent_steps.iter().skip(1)) {
            // A program may report a step before it saves that step, or afterwards.
            let steps = from.step..=to.step;
            let next_index = self.checkpoint_steps.partition_point(|step| *step < from.step);
            let has_any_checkpoint =
                self.checkpoint_steps.get(next_index).is_some_and(|step| steps.contains(step));
            if steps.contains(&checkpoint_step) {
                with_save.add(from, to);
            } else if !has_any_checkpoint {
                without_save.add(from, to);
            }
        }
        let usual_ms = without_save
            .duration_ms
            .saturating_mul(with_save.step_count)
            .checked_div(without_save.step_count)?;
        Some(with_save.duration_ms.saturating_sub(usual_ms))
    }
}

/// The total length of some intervals between reported steps.
#[derive(Default)]
struct IntervalSum {
    step_count: u64,
    duration_ms: u64,
}

impl IntervalSum {
    fn add(&mut self, from: &ReportedStep, to: &ReportedStep) {
        self.step_count += to.step - from.step;
        let duration_ms = to.first_wall_ms.saturating_sub(from.last_wall_ms);
        self.duration_ms = self.duration_ms.saturating_add(duration_ms);
    }
}

fn push_limited<T>(items: &mut VecDeque<T>, item: T) {
    if items.len() == RECENT_STEPS_MAX {
        items.pop_front();
    }
    items.push_back(item);
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP_MS: u64 = 100;
    const SAVE_MS: u64 = 2_000;
    const IS_NUMBERED_BY_JOB: bool = true;

    /// The saves that are measured in a run of 1,005 steps that saves every 100 steps. Each
    /// checkpoint is reported `report_delay_steps` later. With `saves_first`, the job saves a step
    /// before it reports that step's value.
    fn measure(steps_per_value: u64, saves_first: bool, report_delay_steps: u64) -> SaveTimes {
        let mut timer = StepTimer::default();
        let mut wall_ms = 0;
        for step in 1..=1_005 {
            let save_ms = if step % 100 == 0 { SAVE_MS } else { 0 };
            wall_ms += STEP_MS + save_ms;
            if step % steps_per_value == 0 {
                let wall_ms = if saves_first { wall_ms } else { wall_ms - save_ms };
                timer.record_step(StepTime { wall_ms, step }, IS_NUMBERED_BY_JOB);
            }
            if step >= 100 && step % 100 == report_delay_steps {
                timer.record_checkpoint(step - report_delay_steps);
            }
        }
        timer.times().unwrap().saves
    }

    #[test]
    fn a_save_is_the_delay_of_the_steps_around_its_checkpoint() {
        let saves = |count| SaveTimes { count, total_ms: count * SAVE_MS };
        let saves_first = true;
        let reports_first = false;
        assert_eq!(measure(1, reports_first, 0), saves(10));
        assert_eq!(measure(1, saves_first, 0), saves(10));
        assert_eq!(measure(1, reports_first, 30), saves(9));
        assert_eq!(measure(7, reports_first, 0), saves(10));
        assert_eq!(measure(100, reports_first, 0), saves(0), "every interval contains a save");
    }

    #[test]
    fn baselines_and_earlier_steps_do_not_move_the_first_or_the_last_step() {
        let mut timer = StepTimer::default();
        for (wall_ms, step) in [(1, 0), (50, 10), (60, 20), (70, 20), (80, 2)] {
            timer.record_step(StepTime { wall_ms, step }, IS_NUMBERED_BY_JOB);
        }
        let times = timer.times().unwrap();
        assert_eq!((times.first.wall_ms, times.last.wall_ms, times.last.step), (50, 60, 20));
    }
}
