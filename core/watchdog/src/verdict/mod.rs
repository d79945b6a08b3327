//! Whether an attempt hangs, and when to restart it: a state machine over successive probes.
//!
//! Each round begins with a probe that samples no stacks, for [`Watch::triage`]. A second probe
//! samples them, for [`Watch::judge`], but only if the attempt is in a *pause*: a suspicious time
//! without progress. All times are cluster times.
//!
//! An attempt has a *rhythm* if its progress so far shows when more is to be expected. The *library
//! state* is NCCL's RAS status and PyTorch's flight recorder. The module `pause` defines *signs of
//! life* and *certain* hangs.
//!
//! *New output* is a log line that differs from its rank's recent lines. *Silence* is time without
//! progress and without new output. *Quiet* time is time without a sign of life.

mod history;
mod pause;

pub use history::{History, Pace, UncertainRestart};

use crate::fold::Observation;
use crate::probe::{ProbeRequest, Progress};
use crate::restart_timeout;
use crate::stack::ThreadState;
use pause::Pause;

/// The request of the probe that begins a round.
pub const TRIAGE_REQUEST: ProbeRequest =
    ProbeRequest { sample_count: 0, sample_interval_ms: 0, collects_library_state: false };
const STACKS_REQUEST: ProbeRequest =
    ProbeRequest { sample_count: 10, sample_interval_ms: 170, collects_library_state: false };

/// If an attempt has a rhythm and its ranks are active, stacks are sampled only once its pause has
/// lasted this long.
const FIRST_SAMPLING_AFTER_MS: u64 = 20_000;
/// The time between rounds grows with the length of a pause, within these limits.
const ROUND_INTERVAL_MS_MIN: u64 = 4_000;
const ROUND_INTERVAL_MS_MAX: u64 = 120_000;
/// The time between rounds if no deadline is pending. It is also the longest time between the
/// rounds of a hang that will not be restarted.
const IDLE_ROUND_INTERVAL_MS: u64 = 10 * 60_000;
/// A *false alarm* is a reported hang from which the attempt recovered. After this many, a pause is
/// reported only if it is twice as long as the longest false alarm, or is a certain hang.
const FALSE_ALARMS_MAX: u32 = 3;
/// Evidence is collected this long before `stall.kill` stops an attempt.
const KILL_LEAD_MS: u64 = 20_000;

/// The settings and the state of the attempt under watch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    /// When the attempt started.
    pub started_at_ms: u64,
    /// Whether the attempt has more than one rank.
    pub has_several_ranks: bool,
    /// Whether its job has `auto_resume`.
    pub auto_resumes: bool,
    /// The time without new output after which an attempt with several ranks and no rhythm is
    /// probed.
    pub stall_warn_ms: u64,
    /// The job's `stall.kill`.
    pub stall_kill_ms: Option<u64>,
    /// What the task's earlier attempts have shown.
    pub history: History,
    /// Whether a node lists the attempt as suspect.
    pub is_suspected: bool,
    /// Since when the nodes report all ranks as inactive, if they do.
    pub stalled_since_ms: Option<u64>,
    /// Whether all of its nodes are up, and none is in maintenance.
    pub is_reachable: bool,
}

/// A hang.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hang {
    /// When the attempt last made progress.
    pub since_ms: u64,
    /// The last training step, if the job has step numbers.
    pub step: Option<u64>,
    /// When the attempt is to be restarted; `None` if it is not.
    pub restart_at_ms: Option<u64>,
    /// Whether the attempt cannot continue without help. Any other hang may be silent work.
    pub is_certain: bool,
}

/// The result of a round.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The attempt makes progress, or is in a pause that does not count as a hang.
    Alive,
    /// More observations are needed. An earlier verdict stands.
    Undecided,
    /// The attempt hangs.
    Hung(Hang),
    /// The attempt hangs, and is to be restarted now.
    Restart(Hang),
}

/// What follows the first probe of a round.
#[must_use]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Triage {
    /// The round is over.
    Decided(Verdict),
    /// Stacks are needed: probe with this request, and pass the answers to [`Watch::judge`].
    Sample(ProbeRequest),
}

/// What the watchdog remembers about one attempt.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    pause: Option<Pause>,
    next_round_at_ms: u64,
    /// How often the attempt recovered from a reported hang.
    false_alarm_count: u32,
    /// The longest time without a sign of life among those hangs.
    longest_false_alarm_ms: u64,
    /// The attempt's age when it was last seen to have had no rhythm yet.
    startup_ms: u64,
    /// The attempt's own pace; `None` until it has a rhythm.
    pace: Option<Pace>,
}

impl Attempt {
    /// The time without new output after which the attempt is probed even if no node suspects it.
    #[must_use]
    pub fn silence_limit_ms(&self) -> Option<u64> {
        let warn_ms = self.has_several_ranks.then_some(self.stall_warn_ms);
        warn_ms.into_iter().chain(self.evidence_deadline_ms()).min()
    }

    /// The time without any output after which evidence is collected, ahead of `stall.kill`.
    fn evidence_deadline_ms(&self) -> Option<u64> {
        self.stall_kill_ms.map(|kill_ms| kill_ms.saturating_sub(KILL_LEAD_MS).max(kill_ms / 2))
    }
}

impl Watch {
    /// Begins to watch an attempt. `reported` is the hang that an earlier leader reported.
    #[must_use]
    pub fn new(attempt: &Attempt, reported: Option<Hang>) -> Watch {
        // With `auto_resume`, the pace is learned early, in case the attempt fails soon.
        let limit_ms =
            attempt.silence_limit_ms().filter(|_| reported.is_none() && !attempt.auto_resumes);
        Watch {
            pause: reported.map(Pause::from_report),
            next_round_at_ms: attempt.started_at_ms.saturating_add(limit_ms.unwrap_or(0)),
            ..Watch::default()
        }
    }

    /// When the next round is due. One is also due whenever a node begins or ceases to suspect the
    /// attempt, or to report it as inactive.
    #[must_use]
    pub fn next_round_at_ms(&self) -> u64 {
        self.next_round_at_ms
    }

    /// The pace that the attempt has shown, for its task's next attempts.
    #[must_use]
    pub fn pace(&self) -> Option<Pace> {
        self.pace
    }

    /// The step at which the attempt pauses, if it does and has step numbers.
    #[must_use]
    pub fn paused_step(&self) -> Option<u64> {
        self.pause.as_ref()?.step()
    }

    /// Decides from the answers to [`TRIAGE_REQUEST`] whether stacks are needed.
    pub fn triage(&mut self, observation: &Observation, attempt: &Attempt, now_ms: u64) -> Triage {
        let Some(pause) = self.update_pause(observation, attempt, now_ms) else {
            return Triage::Decided(self.verdict_without_pause(observation, attempt, now_ms));
        };
        // A node did not answer, and it may be the only one that sees the attempt's progress.
        if pause.has_rhythm() && observation.progress.is_none() && observation.is_incomplete {
            let length_ms = now_ms.saturating_sub(pause.since_ms);
            self.next_round_at_ms = now_ms + round_interval_ms(length_ms);
            return Triage::Decided(Verdict::Undecided);
        }
        let sampling_at_ms = pause.since_ms + FIRST_SAMPLING_AFTER_MS;
        if pause.has_rhythm() && attempt.stalled_since_ms.is_none() && now_ms < sampling_at_ms {
            self.next_round_at_ms = sampling_at_ms;
            return Triage::Decided(Verdict::Alive);
        }
        let collects_library_state = pause.request_library_state(attempt, now_ms);
        Triage::Sample(ProbeRequest { collects_library_state, ..STACKS_REQUEST })
    }

    /// Judges the answers to the request that [`Watch::triage`] returned. Adds the library state of
    /// earlier probes to `observation`.
    pub fn judge(
        &mut self,
        observation: &mut Observation,
        attempt: &Attempt,
        now_ms: u64,
    ) -> Verdict {
        let has_many_false_alarms = self.false_alarm_count >= FALSE_ALARMS_MAX;
        let quiet_threshold_ms =
            if has_many_false_alarms { 2 * self.longest_false_alarm_ms } else { 0 };
        let Some(pause) = self.update_pause(observation, attempt, now_ms) else {
            return self.verdict_without_pause(observation, attempt, now_ms);
        };
        if pause.should_repeat_probe(observation) {
            self.next_round_at_ms = now_ms;
            return Verdict::Undecided;
        }
        let quiet_before_probe_ms = now_ms.saturating_sub(pause.alive_at_ms());
        pause.record(observation, now_ms);
        let length_ms = now_ms.saturating_sub(pause.since_ms);
        if pause.shows_life() || !is_reportable(pause, observation, attempt) {
            if std::mem::take(&mut pause.is_reported) {
                self.record_false_alarm(quiet_before_probe_ms);
            }
            self.next_round_at_ms = now_ms + round_interval_ms(length_ms);
            return Verdict::Alive;
        }
        let report_at_ms = pause.report_at_ms(attempt, quiet_threshold_ms);
        let is_confirmed = pause.is_confirmed() || attempt.stalled_since_ms.is_some();
        if !is_confirmed || now_ms < report_at_ms && !pause.is_reported {
            let wait_ms = report_at_ms.saturating_sub(now_ms);
            self.next_round_at_ms =
                now_ms + wait_ms.clamp(ROUND_INTERVAL_MS_MIN, ROUND_INTERVAL_MS_MAX);
            return Verdict::Undecided;
        }
        pause.is_reported = true;
        let hang = pause.hang(observation, attempt, now_ms);
        let is_due = hang.restart_at_ms.is_some_and(|restart_at_ms| restart_at_ms <= now_ms);
        // A restart waits for a probe that has collected the state of libraries, as evidence.
        let should_restart = is_due && pause.last_probe_requested_library_state;
        let backoff_ms = match hang.restart_at_ms {
            Some(at_ms) => round_interval_ms(length_ms).min(at_ms.saturating_sub(now_ms)),
            None => (length_ms / 2).clamp(ROUND_INTERVAL_MS_MIN, IDLE_ROUND_INTERVAL_MS),
        };
        let is_urgent = should_restart || pause.may_be_certain();
        self.next_round_at_ms = now_ms + if is_urgent { ROUND_INTERVAL_MS_MIN } else { backoff_ms };
        if should_restart { Verdict::Restart(hang) } else { Verdict::Hung(hang) }
    }

    /// Begins, continues or ends the attempt's pause.
    fn update_pause(
        &mut self,
        observation: &Observation,
        attempt: &Attempt,
        now_ms: u64,
    ) -> Option<&mut Pause> {
        let silence_ms = silence_ms(observation, attempt, now_ms);
        let rhythm = observation.progress.filter(|progress| progress.interval_ms.is_some());
        self.record_pace(observation, attempt, now_ms);
        let inherited_rhythm = self.inherited_rhythm(observation, attempt, now_ms);
        let rhythm = rhythm.or(inherited_rhythm);
        let is_suspect = attempt.stalled_since_ms.is_some()
            || match rhythm {
                Some(progress) => progress.is_overdue(),
                None => attempt.silence_limit_ms().is_some_and(|limit_ms| silence_ms >= limit_ms),
            };
        let since_ms = now_ms.saturating_sub(rhythm.map_or(silence_ms, |progress| progress.age_ms));
        let is_over = |pause: &mut Pause| match rhythm {
            // The rhythm is missing from the answers: its node does not answer, or that node's
            // agent was restarted. Only new progress ends the pause then.
            None if pause.has_rhythm() => observation
                .progress
                .is_some_and(|progress| pause.is_ended_by_activity(progress.age_ms, now_ms)),
            None if observation.is_incomplete => false,
            _ => !is_suspect || pause.is_ended_by_activity(now_ms - since_ms, now_ms),
        };
        if let Some(pause) = self.pause.take_if(is_over)
            && pause.is_reported
        {
            self.record_false_alarm(since_ms.saturating_sub(pause.alive_at_ms()));
        }
        if is_suspect && self.pause.is_none() {
            self.pause = Some(Pause::new(since_ms));
        }
        let pause = self.pause.as_mut()?;
        pause.inherit_rhythm(inherited_rhythm);
        pause.record_progress(observation, now_ms);
        pause.limit_excuse_by_output(attempt);
        Some(pause)
    }

    fn verdict_without_pause(
        &mut self,
        observation: &Observation,
        attempt: &Attempt,
        now_ms: u64,
    ) -> Verdict {
        let silence_ms = silence_ms(observation, attempt, now_ms);
        let remaining_ms = match observation.progress {
            // Normally the next round is triggered when a node begins to suspect the attempt. But a
            // node whose own rhythm has ended, while other nodes still see progress, suspects the
            // attempt permanently. In that case, schedule a round for the time at which progress
            // would be overdue.
            Some(progress @ Progress { interval_ms: Some(_), .. }) => progress
                .overdue_after_ms()
                .filter(|_| attempt.is_suspected)
                .map(|after_ms| after_ms.saturating_sub(progress.age_ms)),
            _ => {
                let limit_ms = attempt.silence_limit_ms();
                let until_limit_ms = limit_ms.map(|limit_ms| limit_ms.saturating_sub(silence_ms));
                until_limit_ms.into_iter().chain(self.startup_round_ms(attempt, now_ms)).min()
            }
        };
        let wait_ms = remaining_ms.unwrap_or(IDLE_ROUND_INTERVAL_MS).max(ROUND_INTERVAL_MS_MIN);
        self.next_round_at_ms = now_ms.saturating_add(wait_ms);
        Verdict::Alive
    }

    fn record_false_alarm(&mut self, quiet_ms: u64) {
        self.false_alarm_count += 1;
        self.longest_false_alarm_ms = self.longest_false_alarm_ms.max(quiet_ms);
    }
}

/// Whether a pause without signs of life is worth a report. A job that never had a rhythm may
/// compute in silence for days.
fn is_reportable(pause: &Pause, observation: &Observation, attempt: &Attempt) -> bool {
    let is_about_to_be_killed = attempt.evidence_deadline_ms().is_some_and(|deadline_ms| {
        observation.output_age_ms.is_none_or(|age_ms| age_ms >= deadline_ms)
            && observation
                .ranks
                .values()
                .all(|summary| summary.thread_state != ThreadState::Running)
    });
    pause.has_rhythm()
        || attempt.stalled_since_ms.is_some()
        || restart_timeout::is_any_rank_awaited(observation)
        || is_about_to_be_killed
}

/// The time without progress and without new output.
fn silence_ms(observation: &Observation, attempt: &Attempt, now_ms: u64) -> u64 {
    let progress_age_ms = observation.progress.map(|progress| progress.age_ms);
    let ages_ms = progress_age_ms.into_iter().chain(observation.novel_output_age_ms);
    ages_ms.fold(now_ms.saturating_sub(attempt.started_at_ms), u64::min)
}

fn round_interval_ms(pause_length_ms: u64) -> u64 {
    (pause_length_ms / 2).clamp(ROUND_INTERVAL_MS_MIN, ROUND_INTERVAL_MS_MAX)
}

#[cfg(test)]
mod rule_tests;
#[cfg(test)]
mod tests;
