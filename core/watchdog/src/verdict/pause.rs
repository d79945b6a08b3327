//! What successive probes have shown during one pause of an attempt.
//!
//! A *clear* sign of life, such as work in the stacks, substantial I/O or new output, means that
//! the pause is no hang. A *weak* one, such as little I/O or repeated output, only delays the
//! restart. A hang is *certain* if the attempt cannot continue without help, whatever it logs.
//! New output is a clear sign only for a limited time after the last progress.

use super::{Attempt, Hang, UncertainRestart};
use crate::fold::Observation;
use crate::mutant;
use crate::probe::Progress;
use crate::rank::{RankKey, RankSummary, Status};
use crate::restart_timeout::{
    self, LONG_RESTART_TIMEOUT_MS, RestartTimeout, SHORT_RESTART_TIMEOUT_MS,
};
use crate::stack::ThreadState;
use std::collections::{BTreeMap, BTreeSet};

/// A hang is reported after this time without a sign of life, or after [`QUIET_INTERVALS`] usual
/// intervals of progress if that is longer.
const QUIET_MS_MIN: u64 = 30_000;
const QUIET_INTERVALS: u64 = 3;
/// Nodes answer a probe with the age of an event, not with its time. The times that are computed
/// for one event from different probes may differ by this much.
const AGE_TOLERANCE_MS: u64 = 10_000;
/// A rank whose reads and writes together reach this rate is loading or saving, and so working.
const WORKING_IO_BYTES_PER_S: u64 = 256 << 10;
/// Replaces [`WORKING_IO_BYTES_PER_S`] for a rank that communicates. This rate is higher, because
/// polling for messages counts as I/O too.
const COMMUNICATING_IO_BYTES_PER_S: u64 = 8 << 20;
/// A rank that does not communicate, and exceeds one of these rates, may be working.
const WEAK_IO_BYTES_PER_S: u64 = 4 << 10;
const WEAK_PAGE_FAULTS_PER_S: u64 = 200;
/// Unless a hang is certain, it is observed for at least this long before a restart.
const OBSERVATION_MS_MIN: u64 = 2 * 60_000;
/// Unless a hang is certain, a restart waits for this multiple of the attempt's longest earlier
/// pause.
const RESTART_PAUSE_FACTOR: u64 = 3;
/// Unless a hang is certain, a restart waits for this multiple of the usual interval of progress.
const RESTART_INTERVAL_FACTOR: u64 = 30;
/// The timeout of an uncertain hang at a step at which the task was already restarted. It equals
/// PyTorch's timeout for Gloo's collectives.
const REPEATED_RESTART_TIMEOUT_MS: u64 = 30 * 60_000;
/// New output excuses missing progress for this long, unless the job is known to pause for longer.
const OUTPUT_EXCUSE_MS: u64 = 5 * 60_000;
/// The time that a rank gets after a sleep to make progress.
const WAKE_UP_MS: u64 = 60_000;
/// How often in a row a probe is repeated because a node did not answer, or was busy.
const PROBE_REPEATS_MAX: u32 = 3;
/// The most entries of `Pause::places`.
const PLACES_MAX: usize = 1_024;

/// A time without progress.
#[derive(Clone, Debug, Default)]
pub(super) struct Pause {
    pub(super) since_ms: u64,
    /// Whether the pause is currently reported as a hang.
    pub(super) is_reported: bool,
    /// Whether the latest request asked for the state of libraries: NCCL's RAS status and PyTorch's
    /// flight recorder.
    pub(super) last_probe_requested_library_state: bool,
    /// Whether any request has asked for the state of libraries since the last clear sign of life.
    was_library_state_requested: bool,
    /// The ranks that NCCL reported as missing or behind in the latest library state.
    lagging_nccl_ranks: BTreeSet<u32>,
    /// The highest number of launched collectives that NCCL has reported.
    nccl_launch_count: Option<u64>,
    /// The files in which the nodes saved the latest library state.
    kept_files: BTreeSet<String>,
    /// The last progress, if the attempt had a rhythm.
    rhythm: Option<Progress>,
    /// Whether `rhythm` is that of the task's earlier attempts.
    is_rhythm_inherited: bool,
    novel_output_at_ms: u64,
    /// Whether the latest new output came too late to be a clear sign of life.
    is_output_unexcused: bool,
    /// When a probe last showed work in the stacks, substantial I/O or a debugger.
    worked_at_ms: u64,
    /// When a probe last showed a rank in a place that was not yet in `places`.
    moved_at_ms: u64,
    has_weak_sign_of_life: bool,
    /// The number of consecutive probes without a clear sign of life.
    quiet_probe_count: u32,
    /// The number of consecutive probes that showed a certain hang.
    certain_probe_count: u32,
    /// The number of consecutive probes that a node did not answer.
    incomplete_probe_count: u32,
    /// `None` until a probe has sampled stacks.
    sample_times: Option<SampleTimes>,
    /// The counters of each rank in the last probe.
    counters: BTreeMap<RankKey, RankCounters>,
    /// The *places* in the code at which ranks were seen while they did not communicate. A place is
    /// the name of a function, and the hash of the call path to it.
    places: BTreeSet<(String, u64)>,
    /// Unless the hang is certain, no restart comes before this time: the end of a rank's sleep, or
    /// an earlier leader's deadline.
    restart_not_before_ms: u64,
    restart_at_ms: Option<u64>,
}

/// When stacks were first and last sampled during a pause.
#[derive(Clone, Copy, Debug)]
struct SampleTimes {
    first_at_ms: u64,
    last_at_ms: u64,
}

#[derive(Clone, Copy, Debug)]
struct RankCounters {
    io_bytes: u64,
    page_faults: u64,
    pool_io_bytes: Option<u64>,
}

impl Pause {
    pub(super) fn new(since_ms: u64) -> Pause {
        Pause { since_ms, ..Pause::default() }
    }

    /// Continues with a hang that an earlier leader reported.
    pub(super) fn from_report(hang: Hang) -> Pause {
        Pause {
            is_reported: true,
            rhythm: hang.step.map(|step| Progress { step: Some(step), ..Progress::default() }),
            restart_not_before_ms: hang.restart_at_ms.unwrap_or(0),
            ..Pause::new(hang.since_ms)
        }
    }

    pub(super) fn has_rhythm(&self) -> bool {
        self.rhythm.is_some()
    }

    /// Whether activity that occurred `age_ms` ago is later than the start of the pause, and so
    /// ends it.
    pub(super) fn is_ended_by_activity(&self, age_ms: u64, now_ms: u64) -> bool {
        now_ms.saturating_sub(age_ms) > self.since_ms + AGE_TOLERANCE_MS
    }

    /// When the attempt last showed a clear sign of life.
    pub(super) fn alive_at_ms(&self) -> u64 {
        self.since_ms.max(self.novel_output_at_ms).max(self.worked_at_ms)
    }

    /// Whether the last probe showed a clear sign of life, and no certain hang.
    pub(super) fn shows_life(&self) -> bool {
        self.quiet_probe_count == 0 && self.certain_probe_count == 0
    }

    /// Whether two consecutive probes indicate a hang. One is not enough, because I/O rates are
    /// known only from the second probe on.
    pub(super) fn is_confirmed(&self) -> bool {
        self.quiet_probe_count >= 2 || self.is_certain()
    }

    /// Whether one probe has shown a certain hang, which the next one must confirm.
    pub(super) fn may_be_certain(&self) -> bool {
        self.certain_probe_count == 1
    }

    /// When the pause is to be reported as a hang, if nothing changes. `quiet_threshold_ms` is the
    /// minimum time without a sign of life that earlier false alarms call for.
    pub(super) fn report_at_ms(&self, attempt: &Attempt, quiet_threshold_ms: u64) -> u64 {
        let quiet_ms_min =
            if self.has_rhythm() { QUIET_MS_MIN } else { QUIET_MS_MIN.min(attempt.stall_warn_ms) };
        if self.certain_probe_count > 0 {
            return self.since_ms + quiet_ms_min;
        }
        if attempt.stalled_since_ms.is_some() {
            return self.since_ms.saturating_add(quiet_threshold_ms);
        }
        let quiet_ms = self.interval_ms().saturating_mul(QUIET_INTERVALS).max(quiet_ms_min);
        self.alive_at_ms().saturating_add(quiet_ms.max(quiet_threshold_ms))
    }

    /// Decides and records whether the next probe collects the state of libraries. Two probes do:
    /// the one that will probably lead to the report of a hang, and the one before a restart.
    pub(super) fn request_library_state(&mut self, attempt: &Attempt, now_ms: u64) -> bool {
        let may_report = !self.shows_life() || attempt.stalled_since_ms.is_some();
        let may_restart = self.restart_at_ms.is_some_and(|restart_at_ms| restart_at_ms <= now_ms);
        self.last_probe_requested_library_state =
            may_restart || may_report && !self.was_library_state_requested;
        self.was_library_state_requested |= self.last_probe_requested_library_state;
        self.last_probe_requested_library_state
    }

    /// Records the progress and the log output that a probe has found. This needs no stacks.
    pub(super) fn record_progress(&mut self, observation: &Observation, now_ms: u64) {
        let rhythm = observation.progress.filter(|progress| progress.interval_ms.is_some());
        self.rhythm = rhythm.or(self.rhythm);
        if let Some(age_ms) = observation.novel_output_age_ms {
            self.novel_output_at_ms = now_ms.saturating_sub(age_ms);
        }
        self.has_weak_sign_of_life |= observation.output_age_ms.is_some_and(|age_ms| {
            now_ms.saturating_sub(age_ms) > self.alive_at_ms() + AGE_TOLERANCE_MS
        });
    }

    /// Continues with the rhythm of the task's earlier attempts, if the attempt is judged by it.
    pub(super) fn inherit_rhythm(&mut self, rhythm: Option<Progress>) {
        self.is_rhythm_inherited = rhythm.is_some();
        self.rhythm = rhythm.or(self.rhythm);
    }

    /// Ignores the new output that comes too long after the last progress. A thread that logs may
    /// keep running during a deadlock.
    pub(super) fn limit_excuse_by_output(&mut self, attempt: &Attempt) {
        if self.has_rhythm() && !mutant::is_chosen("output_excuses_forever") {
            let usual_ms = OUTPUT_EXCUSE_MS.min(attempt.stall_kill_ms.unwrap_or(u64::MAX));
            let excuse_ms = usual_ms.max(self.tolerated_pause_ms(attempt));
            let excused_until_ms = self.since_ms.saturating_add(excuse_ms);
            self.is_output_unexcused = self.novel_output_at_ms > excused_until_ms;
            self.has_weak_sign_of_life |= self.is_output_unexcused;
            self.novel_output_at_ms = self.novel_output_at_ms.min(excused_until_ms);
        }
    }

    /// The length of a pause that the task's pace makes plausible.
    fn tolerated_pause_ms(&self, attempt: &Attempt) -> u64 {
        let own_ms = self.rhythm.map_or(0, |progress| progress.longest_pause_ms);
        let pace = attempt.history.pace.filter(|_| !mutant::is_chosen("pauses_forgotten"));
        let longest_ms = own_ms.max(pace.map_or(0, |pace| pace.longest_pause_ms));
        let intervals_ms = self.interval_ms().saturating_mul(RESTART_INTERVAL_FACTOR);
        longest_ms.saturating_mul(RESTART_PAUSE_FACTOR).max(intervals_ms)
    }

    /// Whether to discard an incomplete observation. The missing node may have the culprit, or the
    /// only sign of life.
    pub(super) fn should_repeat_probe(&mut self, observation: &Observation) -> bool {
        self.incomplete_probe_count =
            if observation.is_incomplete { self.incomplete_probe_count + 1 } else { 0 };
        let should_repeat = (1..=PROBE_REPEATS_MAX).contains(&self.incomplete_probe_count);
        if should_repeat && self.last_probe_requested_library_state {
            // The library state is discarded with the observation, so request it again.
            self.was_library_state_requested = false;
        }
        should_repeat
    }

    /// Records sampled stacks, and completes them with the library state of earlier probes.
    pub(super) fn record(&mut self, observation: &mut Observation, now_ms: u64) {
        if self.last_probe_requested_library_state {
            self.lagging_nccl_ranks.clone_from(&observation.lagging_nccl_ranks);
            self.kept_files.clone_from(&observation.kept_files);
        }
        observation.lagging_nccl_ranks.clone_from(&self.lagging_nccl_ranks);
        observation.kept_files.clone_from(&self.kept_files);
        let first_at_ms = self.sample_times.map_or(now_ms, |times| times.first_at_ms);
        let previous_at_ms = self.sample_times.map_or(now_ms, |times| times.last_at_ms);
        self.sample_times = Some(SampleTimes { first_at_ms, last_at_ms: now_ms });
        let mut working_ranks = BTreeSet::new();
        // Skip a rank that has neither stacks nor counters. Any real process has page faults.
        let is_observed =
            |summary: &&RankSummary| summary.status != Status::Unknown || summary.page_faults > 0;
        for summary in observation.ranks.values().filter(is_observed) {
            self.record_pool_tasks(summary, now_ms);
            if self.record_counters(summary, now_ms.saturating_sub(previous_at_ms)) {
                working_ranks.insert(summary.key());
            }
            if summary.status == Status::NotCommunicating {
                let is_first_probe = first_at_ms == now_ms;
                self.record_place(summary, now_ms, is_first_probe);
            }
        }
        // Forget the ranks of job steps that have exited.
        self.counters.retain(|key, _| observation.ranks.contains_key(key));
        let is_debugged = observation.ranks.values().any(|summary| summary.is_debugged);
        let is_certain =
            !is_debugged && restart_timeout::is_certain_hang(observation, &working_ranks);
        let has_launched_collectives = self.nccl_launch_count.is_some()
            && observation.nccl_launch_count > self.nccl_launch_count;
        self.nccl_launch_count = self.nccl_launch_count.max(observation.nccl_launch_count);
        let is_working = is_debugged || !working_ranks.is_empty() || has_launched_collectives;
        let has_output_in_pause =
            !self.is_output_unexcused && self.novel_output_at_ms > self.since_ms + AGE_TOLERANCE_MS;
        let recent_since_ms = previous_at_ms.min(now_ms.saturating_sub(AGE_TOLERANCE_MS));
        let has_new_output = has_output_in_pause && self.novel_output_at_ms > recent_since_ms;
        self.certain_probe_count = if is_certain { self.certain_probe_count + 1 } else { 0 };
        self.quiet_probe_count += 1;
        if is_working {
            self.worked_at_ms = now_ms;
        }
        if (is_working || has_new_output) && !is_certain {
            self.was_library_state_requested = false;
            self.has_weak_sign_of_life = false;
            self.restart_at_ms = None;
        }
        if is_working || has_new_output {
            self.quiet_probe_count = 0;
        }
    }

    /// Describes the pause as a hang, and updates the time of its restart. A restart never comes
    /// before the job's `stall.kill` has elapsed.
    pub(super) fn hang(
        &mut self,
        observation: &Observation,
        attempt: &Attempt,
        now_ms: u64,
    ) -> Hang {
        let may_restart =
            attempt.auto_resumes && attempt.is_reachable && !observation.is_incomplete;
        // A long sleep is almost always a hang, but the job would continue after it.
        let is_certain = self.is_certain() && !restart_timeout::is_culprit_asleep(observation)
            || mutant::is_chosen("every_hang_is_certain");
        let restart_at_ms = if self.is_certain() && is_certain {
            Some(self.restart_at_ms.map_or(now_ms, |restart_at_ms| restart_at_ms.min(now_ms)))
        } else if self.is_certain() && attempt.history.uncertain_restart == UncertainRestart::First
        {
            let due_at_ms = self.restart_at_ms.map_or(now_ms, |at_ms| at_ms.min(now_ms));
            Some(due_at_ms.max(self.since_ms.saturating_add(self.tolerated_pause_ms(attempt))))
        } else {
            self.uncertain_restart_at_ms(observation, attempt)
        };
        let earliest_restart_at_ms =
            self.since_ms.saturating_add(attempt.stall_kill_ms.unwrap_or(0));
        self.restart_at_ms =
            restart_at_ms.filter(|_| may_restart).map(|at_ms| at_ms.max(earliest_restart_at_ms));
        Hang {
            since_ms: self.since_ms,
            step: self.step(),
            restart_at_ms: self.restart_at_ms,
            is_certain,
        }
    }

    fn uncertain_restart_at_ms(&self, observation: &Observation, attempt: &Attempt) -> Option<u64> {
        let is_doubtful = self.has_weak_sign_of_life || self.is_rhythm_inherited;
        let timeout = restart_timeout::choose(observation, self.has_rhythm());
        let timeout_ms = match (timeout, attempt.history.uncertain_restart) {
            (RestartTimeout::Unlimited, _) | (_, UncertainRestart::Never) => return None,
            (_, UncertainRestart::Repeated) => REPEATED_RESTART_TIMEOUT_MS,
            (RestartTimeout::Short, _) if !is_doubtful => SHORT_RESTART_TIMEOUT_MS,
            (RestartTimeout::Short | RestartTimeout::Long, _) => LONG_RESTART_TIMEOUT_MS,
        };
        let first_sampled_at_ms = self.sample_times?.first_at_ms;
        let deadlines_ms = [
            self.alive_at_ms().max(self.moved_at_ms) + timeout_ms,
            self.since_ms.saturating_add(self.tolerated_pause_ms(attempt)),
            first_sampled_at_ms + OBSERVATION_MS_MIN,
            self.restart_not_before_ms,
        ];
        deadlines_ms.into_iter().max()
    }

    /// Defers the restart if the rank waits for a pool of workers, and a task has completed: both
    /// the workers and the rank itself have used their pipes since the last probe.
    fn record_pool_tasks(&mut self, summary: &RankSummary, now_ms: u64) {
        let Some(pool_bytes) = summary.pool_io_bytes else { return };
        self.has_weak_sign_of_life = true;
        let Some(previous) = self.counters.get(&summary.key()) else { return };
        let new_pool_bytes = pool_bytes.saturating_sub(previous.pool_io_bytes.unwrap_or(u64::MAX));
        if new_pool_bytes > 0 && summary.io_bytes.saturating_sub(previous.io_bytes) > new_pool_bytes
        {
            self.moved_at_ms = now_ms;
        }
    }

    /// Records the rank's I/O and page faults. Returns whether its I/O rate or its stacks clearly
    /// show work.
    fn record_counters(&mut self, summary: &RankSummary, elapsed_ms: u64) -> bool {
        let counters = RankCounters {
            io_bytes: summary.io_bytes,
            page_faults: summary.page_faults,
            pool_io_bytes: summary.pool_io_bytes,
        };
        let previous = self.counters.insert(summary.key(), counters).unwrap_or(counters);
        let per_s = |count: u64, previous_count: u64| {
            count.saturating_sub(previous_count).saturating_mul(1_000) / elapsed_ms.max(1)
        };
        let io_bytes_per_s = per_s(summary.io_bytes, previous.io_bytes);
        if summary.is_communicating() {
            return summary.stacks_show_work || io_bytes_per_s >= COMMUNICATING_IO_BYTES_PER_S;
        }
        self.has_weak_sign_of_life |= io_bytes_per_s >= WEAK_IO_BYTES_PER_S
            || per_s(summary.page_faults, previous.page_faults) >= WEAK_PAGE_FAULTS_PER_S;
        summary.stacks_show_work || io_bytes_per_s >= WORKING_IO_BYTES_PER_S
    }

    /// Records a rank's place in the code. A rank in a new place has finished one wait and begun
    /// another, which defers the restart. A sleep also defers the restart, but only in a new place:
    /// otherwise a polling loop would defer it forever.
    fn record_place(&mut self, summary: &RankSummary, now_ms: u64, is_first_probe: bool) {
        // A spinning rank is on a different line in each probe, so only its function counts.
        let call_path_hash =
            if summary.thread_state == ThreadState::Running { 0 } else { summary.call_path_hash };
        let is_new = self.places.len() < PLACES_MAX
            && self.places.insert((summary.location.function.clone(), call_path_hash));
        if !is_new {
            return;
        }
        if !is_first_probe {
            self.moved_at_ms = now_ms;
        }
        let sleep_ms = restart_timeout::remaining_sleep_ms(summary);
        if let Some(sleep_ms) = sleep_ms.filter(|sleep_ms| *sleep_ms <= LONG_RESTART_TIMEOUT_MS) {
            let awake_at_ms = now_ms + sleep_ms + WAKE_UP_MS;
            self.restart_not_before_ms = self.restart_not_before_ms.max(awake_at_ms);
        }
    }

    fn is_certain(&self) -> bool {
        self.certain_probe_count >= 2
    }

    pub(super) fn step(&self) -> Option<u64> {
        self.rhythm?.step
    }

    fn interval_ms(&self) -> u64 {
        self.rhythm.and_then(|progress| progress.interval_ms).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{answers_with_rank_2, frozen, own_code};
    use crate::stack::RankStacks;

    #[test]
    fn counters_of_exited_job_steps_are_forgotten() {
        let idle = || frozen(own_code("load", 8, ThreadState::Lock));
        let mut pause = Pause::new(0);
        // In each probe, a new job step has replaced the previous one.
        for (step, now_ms) in [("1 (eval)", 30_000), ("2 (eval)", 60_000)] {
            let mut probes = answers_with_rank_2(idle());
            let step_rank = RankStacks { rank: 0, processes: idle(), step: Some(step.into()) };
            probes[0].probe.as_mut().unwrap().ranks.push(step_rank);
            pause.record(&mut Observation::of(&probes), now_ms);
            let steps: Vec<Option<&str>> =
                pause.counters.keys().map(|key| key.0.as_deref()).collect();
            assert_eq!(steps, [None, None, None, None, Some(step)]);
        }
    }
}
