//! What an attempt inherits from its task's earlier attempts, and passes on to the later ones.

use super::{Attempt, IDLE_ROUND_INTERVAL_MS, Watch};
use crate::fold::Observation;
use crate::probe::Progress;

/// An attempt of a task that is known to train may go without a rhythm for this long, or for twice
/// the task's longest startup. After that, it is judged as if it had lost its rhythm.
const STARTUP_MS_MIN: u64 = 60_000;
/// The shortest time between the rounds that watch an attempt's startup.
const STARTUP_ROUND_MS_MIN: u64 = 10_000;

/// What the earlier attempts of a task have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// Their pace; `None` unless the task is known to train. All zero if only that is known.
    pub pace: Option<Pace>,
    /// Whether an uncertain hang at the current step may restart the task.
    pub uncertain_restart: UncertainRestart,
}

/// How fast a task usually makes progress, and for how long it is known to pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Pace {
    /// The usual time between two signs of progress.
    pub interval_ms: u64,
    /// The longest pause after which an attempt made progress again.
    pub longest_pause_ms: u64,
    /// The longest time that an attempt needed to get a rhythm.
    pub startup_ms: u64,
}

/// Whether an uncertain hang restarts a task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UncertainRestart {
    /// It does, after the usual timeout.
    #[default]
    First,
    /// It does, but later: the last restart at this step may have interrupted silent work.
    Repeated,
    /// It is only reported.
    Never,
}

impl UncertainRestart {
    /// The restart after `count` others at the same step; `None` means that there may be no more.
    #[must_use]
    pub fn after(count: Option<usize>) -> UncertainRestart {
        match count {
            Some(0) => UncertainRestart::First,
            Some(_) => UncertainRestart::Repeated,
            None => UncertainRestart::Never,
        }
    }
}

impl Watch {
    pub(super) fn record_pace(
        &mut self,
        observation: &Observation,
        attempt: &Attempt,
        now_ms: u64,
    ) {
        match observation.progress {
            Some(Progress { interval_ms: Some(interval_ms), longest_pause_ms, .. }) => {
                let startup_ms = self.startup_ms;
                self.pace = Some(Pace { interval_ms, longest_pause_ms, startup_ms });
            }
            _ if self.pace.is_none() && !observation.is_incomplete => {
                self.startup_ms = now_ms.saturating_sub(attempt.started_at_ms);
            }
            _ => {}
        }
    }

    /// The rhythm of the earlier attempts, if this one has none yet and is overdue for it.
    pub(super) fn inherited_rhythm(
        &self,
        observation: &Observation,
        attempt: &Attempt,
        now_ms: u64,
    ) -> Option<Progress> {
        let is_starting = self.pace.is_none() && !observation.is_incomplete;
        let pace = attempt.history.pace.filter(|_| is_starting)?;
        let runtime_ms = now_ms.saturating_sub(attempt.started_at_ms);
        let rhythm = Progress {
            step: observation.progress.and_then(|progress| progress.step),
            age_ms: observation.progress.map_or(runtime_ms, |progress| progress.age_ms),
            interval_ms: Some(pace.interval_ms),
            longest_pause_ms: pace.startup_ms,
        };
        let is_late = rhythm.age_ms >= STARTUP_MS_MIN.max(pace.startup_ms.saturating_mul(2));
        (is_late && rhythm.is_overdue()).then_some(rhythm)
    }

    /// The time until the next round that watches the attempt's startup; `None` if none does.
    pub(super) fn startup_round_ms(&self, attempt: &Attempt, now_ms: u64) -> Option<u64> {
        let runtime_ms = now_ms.saturating_sub(attempt.started_at_ms);
        (attempt.auto_resumes && self.pace.is_none())
            .then(|| (runtime_ms / 4).clamp(STARTUP_ROUND_MS_MIN, IDLE_ROUND_INTERVAL_MS))
    }
}
