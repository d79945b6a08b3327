//! The modelled training program, and how much time it spends on each activity. The program's
//! *step* is the amount of work that it has done, in milliseconds.

use serde::Serialize;
use std::collections::BTreeMap;

/// How long the program takes for its activities.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProgramTiming {
    /// From the start of the ranks to the start of training.
    pub(super) start_ms: u64,
    /// The time for which a save blocks.
    pub(super) save_ms: u64,
    /// The work between two saves.
    pub(super) interval_ms: u64,
}

/// What the job spends its time on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Activity {
    /// Work that a checkpoint has preserved.
    Training,
    /// Completed saves.
    Saving,
    /// Work and saves that a fault has destroyed.
    Repeated,
    /// From the start of the ranks to the start of training.
    Starting,
    /// From a hang to the end of its attempt.
    Hung,
    /// From an outage to the end of its attempt.
    Stopping,
    /// Between attempts: backoff, diagnosis, and the wait for nodes.
    Waiting,
    /// From the failure of the job until a person submits it again.
    Failed,
}

impl Activity {
    /// All activities, each with its column heading.
    pub(super) const COLUMNS: [(Activity, &'static str); 8] = [
        (Activity::Training, "TRAINING"),
        (Activity::Saving, "SAVING"),
        (Activity::Repeated, "REPEATED"),
        (Activity::Starting, "STARTING"),
        (Activity::Hung, "HUNG"),
        (Activity::Stopping, "STOPPING"),
        (Activity::Waiting, "WAITING"),
        (Activity::Failed, "FAILED"),
    ];
}

/// The program across all of its attempts.
#[derive(Debug)]
pub(super) struct Program {
    timing: ProgramTiming,
    activity: Activity,
    /// When the activity began or, in training, when the last save finished.
    since_ms: u64,
    /// The step from which the program trains, or at which it was interrupted.
    step: u64,
    durations_ms: BTreeMap<Activity, u64>,
}

impl Program {
    /// A program that waits for its first attempt.
    pub(super) fn new(timing: ProgramTiming, now_ms: u64) -> Program {
        let durations_ms = Activity::COLUMNS.map(|(activity, _)| (activity, 0)).into();
        Program { timing, activity: Activity::Waiting, since_ms: now_ms, step: 0, durations_ms }
    }

    pub(super) fn activity(&self) -> Activity {
        self.activity
    }

    pub(super) fn step(&self) -> u64 {
        self.step
    }

    /// Whether the ranks run, and no fault has hit them.
    pub(super) fn is_healthy(&self) -> bool {
        matches!(self.activity, Activity::Starting | Activity::Training)
    }

    /// When the program finishes its startup or its next save; `None` unless it is healthy.
    pub(super) fn next_milestone_at_ms(&self) -> Option<u64> {
        let ProgramTiming { start_ms, save_ms, interval_ms } = self.timing;
        let is_starting = self.activity == Activity::Starting;
        let duration_ms = if is_starting { start_ms } else { interval_ms + save_ms };
        self.is_healthy().then_some(self.since_ms + duration_ms)
    }

    /// Starts an attempt from the checkpoint at `step`.
    pub(super) fn start(&mut self, step: u64, now_ms: u64) {
        self.switch_to(Activity::Starting, now_ms);
        self.step = step;
    }

    /// Advances to the next milestone, which is due at `now_ms`. Returns the step of the new
    /// checkpoint, if the milestone is a save.
    pub(super) fn reach_milestone(&mut self, now_ms: u64) -> Option<u64> {
        if self.activity == Activity::Starting {
            self.switch_to(Activity::Training, now_ms);
            return None;
        }
        self.add_duration(Activity::Training, self.timing.interval_ms);
        self.add_duration(Activity::Saving, self.timing.save_ms);
        self.since_ms = now_ms;
        self.step += self.timing.interval_ms;
        Some(self.step)
    }

    /// Ends the current activity, and begins `activity`. Training since the last save is lost, and
    /// counts as `Repeated`.
    pub(super) fn switch_to(&mut self, activity: Activity, now_ms: u64) {
        let duration_ms = now_ms - self.since_ms;
        if self.activity == Activity::Training {
            self.add_duration(Activity::Repeated, duration_ms);
            self.step += duration_ms.min(self.timing.interval_ms);
        } else {
            self.add_duration(self.activity, duration_ms);
        }
        self.activity = activity;
        self.since_ms = now_ms;
    }

    /// The total duration of each activity until `now_ms`.
    pub(super) fn finish(mut self, now_ms: u64) -> BTreeMap<Activity, u64> {
        self.switch_to(Activity::Waiting, now_ms);
        self.durations_ms
    }

    fn add_duration(&mut self, activity: Activity, duration_ms: u64) {
        *self.durations_ms.entry(activity).or_default() += duration_ms;
    }
}
