//! One round of the watchdog for one attempt: the probes, the verdict, and its commands.

use crate::diagnosis::LocatedRank;
use crate::masking::mask_culprit;
use crate::member::LocalCoordinator;
use crate::probes::observe_attempt;
use std::sync::Arc;
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskId, TaskIndex};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::Stall;
use yard_common::state::NodeState;
use yard_core::command::{Actor, Command};
use yard_core::job::CompiledJob;
use yard_core::limits::EVIDENCE_BYTES_MAX;
use yard_core::state::{Allocation, State};
use yard_core::watchdog::{Conclusion, Culprit, Hang, Pace, WatchdogCommand};
use yard_watchdog::evidence::{self, Evidence};
use yard_watchdog::fold::Observation;
use yard_watchdog::verdict::{
    self, Attempt, History, TRIAGE_REQUEST, Triage, UncertainRestart, Verdict, Watch,
};

/// The shortest time between two updates of a committed hang, unless the attempt is restarted.
const UPDATE_INTERVAL_MS_MIN: u64 = 30_000;
/// A hang's restart time counts as changed only if it has moved by more than this.
const RESTART_TIME_TOLERANCE_MS: u64 = 15_000;
/// A pace is committed again only if one of its times has grown by half, and well beyond this.
const PACE_NOISE_MS: u64 = 10_000;

/// How long a gang with `auto_resume` and without a rhythm may write no output before it is probed,
/// unless the job changes `stall.warn`. Some programs, such as Lightning with its Rich progress
/// bar, never log their progress, and so never get a rhythm.
const AUTO_RESUME_SILENCE_LIMIT_MS: u64 = 30_000;

/// A running attempt, and what the watchdog knows about it.
pub(super) struct WatchedAttempt {
    pub(super) allocation: AllocationId,
    job: JobId,
    task: TaskIndex,
    number: AttemptNumber,
    /// The settings and the state of the attempt, as the input of `watch`.
    attempt: Attempt,
    /// `None` if the job has disabled the watchdog.
    watch: Option<Watch>,
    /// Whether the nodes report the attempt as stalled: its ranks show no activity.
    is_stalled: bool,
    /// Whether the nodes' reports have changed since the last round, or that round could not commit
    /// a command.
    is_round_due_now: bool,
    /// The cluster time of the last round that proposed a command; 0 if there was none.
    last_proposed_at_ms: u64,
}

impl WatchedAttempt {
    /// Begins to watch the current task of an allocation; `None` if it is not running.
    pub(super) fn new(state: &State, id: AllocationId, allocation: &Allocation) -> Option<Self> {
        let (task, number) = running_task(allocation)?;
        let job = &state.jobs[allocation.job];
        let stall = JobSpec::from_json(&job.spec).map_or(Stall::DEFAULT, |spec| spec.stall.clone());
        let attempt = Attempt {
            started_at_ms: allocation.task_started_at_ms.unwrap_or(allocation.granted_at_ms),
            has_several_ranks: has_several_ranks(allocation, &job.compiled),
            auto_resumes: job.compiled.auto_resumes(),
            stall_warn_ms: silence_limit_ms(&stall, job.compiled.auto_resumes()),
            stall_kill_ms: job.compiled.stall_timeout_ms,
            ..Attempt::default()
        };
        let committed_hang = allocation.hang.as_deref().map(|hang| verdict::Hang {
            since_ms: hang.since_ms,
            step: hang.step,
            restart_at_ms: hang.restart_at_ms,
            is_certain: false,
        });
        let is_enabled = stall.warn.is_some() || stall.kill.is_some() || attempt.auto_resumes;
        Some(WatchedAttempt {
            allocation: id,
            job: allocation.job,
            task,
            number,
            attempt,
            watch: is_enabled.then(|| Watch::new(&attempt, committed_hang)),
            is_stalled: false,
            is_round_due_now: false,
            last_proposed_at_ms: 0,
        })
    }

    /// The attempt's allocation, unless the attempt has finished or is being stopped.
    pub(super) fn running_allocation<'a>(&self, state: &'a State) -> Option<&'a Allocation> {
        let allocation = state.allocations.get(self.allocation)?;
        (running_task(allocation) == Some((self.task, self.number))).then_some(allocation)
    }

    /// Records whether the nodes currently report the attempt as suspect, and as stalled.
    pub(super) fn record_signals(&mut self, is_suspected: bool, is_stalled: bool) {
        self.is_round_due_now |=
            is_suspected != self.attempt.is_suspected || is_stalled != self.is_stalled;
        self.attempt.is_suspected = is_suspected;
        self.is_stalled = is_stalled;
    }

    /// When the next round is due, in cluster time; `None` if never.
    pub(super) fn due_at_ms(&self) -> Option<u64> {
        let watch = self.watch.as_ref()?;
        Some(if self.is_round_due_now { 0 } else { watch.next_round_at_ms() })
    }

    /// Updates `attempt` from the latest state, and returns the cluster time. Returns `None` if the
    /// attempt no longer runs, or this coordinator no longer leads.
    fn refresh(&mut self, coordinator: &LocalCoordinator) -> Option<u64> {
        let (_, state) = coordinator.raft.state();
        let now_ms = coordinator.raft.leader_cluster_ms()?;
        let allocation = self.running_allocation(&state)?;
        let mut assignments = allocation.assignments.iter();
        self.attempt.is_reachable = assignments.all(|assignment| {
            assignment.is_over()
                || state.nodes.get(assignment.node).is_some_and(|node| {
                    node.state == NodeState::Up && !node.is_away_for_maintenance(now_ms)
                })
        });
        self.attempt.stalled_since_ms = allocation.stalled_since_ms();
        let step = self.watch.as_ref().and_then(Watch::paused_step);
        self.attempt.history = history(&state, TaskId { job: self.job, index: self.task }, step);
        Some(now_ms)
    }

    fn command(&self, conclusion: Conclusion, evidence: Option<&Evidence>) -> WatchdogCommand {
        WatchdogCommand {
            job: self.job,
            task: self.task,
            attempt: self.number,
            allocation: self.allocation,
            conclusion,
            evidence: evidence.map(|evidence| evidence.to_bytes(EVIDENCE_BYTES_MAX).into()),
        }
    }

    /// The attempt's pace, if its task's next attempts would learn something from it.
    fn new_pace(&self, state: &State) -> Option<Pace> {
        let verdict::Pace { interval_ms, longest_pause_ms, startup_ms } =
            self.watch.as_ref()?.pace()?;
        let job = state.jobs.get(self.job)?;
        let record = job.resume_record(self.task);
        let is_stored =
            self.attempt.auto_resumes && (job.compiled.array.is_none() || record.is_some());
        let has_grown = |new_ms: u64, known_ms: u64| new_ms / 3 * 2 > known_ms.max(PACE_NOISE_MS);
        let is_new = record.and_then(|record| record.pace).is_none_or(|known| {
            has_grown(interval_ms, known.interval_ms)
                || has_grown(longest_pause_ms, known.longest_pause_ms)
                || has_grown(startup_ms, known.startup_ms)
        });
        (is_stored && is_new).then_some(Pace { interval_ms, longest_pause_ms, startup_ms })
    }
}

/// Probes the attempt, and commits what has changed.
pub(super) async fn run(
    coordinator: Arc<LocalCoordinator>,
    mut watched: WatchedAttempt,
) -> WatchedAttempt {
    watched.is_round_due_now = false;
    if let Some((verdict, observation, now_ms)) = judge(&coordinator, &mut watched).await {
        for command in commands_for_verdict(&coordinator, &watched, verdict, &observation, now_ms) {
            watched.last_proposed_at_ms = now_ms;
            let is_settled = commit(&coordinator, command).await;
            if !is_settled {
                watched.is_round_due_now = true;
                break;
            }
        }
        let new_pace = watched.new_pace(&coordinator.raft.state().1);
        if let Some(pace) = new_pace {
            commit(&coordinator, watched.command(Conclusion::Paced(pace), None)).await;
        }
    }
    watched
}

/// Whether the attempt has more than one rank.
pub(super) fn has_several_ranks(allocation: &Allocation, compiled: &CompiledJob) -> bool {
    allocation.assignments.len() > 1
        || compiled.shape.groups.iter().any(|group| group.ranks_per_node > 1)
}

/// The time without new output after which a gang without a rhythm is probed.
fn silence_limit_ms(stall: &Stall, auto_resumes: bool) -> u64 {
    if auto_resumes && stall.warn == Stall::DEFAULT.warn {
        return AUTO_RESUME_SILENCE_LIMIT_MS;
    }
    stall.warn.or(Stall::DEFAULT.warn).map_or(u64::MAX, |warn| warn.ms())
}

/// Probes the attempt, and samples its stacks if necessary. Returns the verdict, the observation on
/// which it is based, and the cluster time of the verdict.
async fn judge(
    coordinator: &Arc<LocalCoordinator>,
    watched: &mut WatchedAttempt,
) -> Option<(Verdict, Observation, u64)> {
    let id = watched.allocation;
    let (_, state) = coordinator.raft.state();
    let observation = observe_attempt(coordinator, &state, id, TRIAGE_REQUEST).await;
    let now_ms = watched.refresh(coordinator)?;
    let request = match watched.watch.as_mut()?.triage(&observation, &watched.attempt, now_ms) {
        Triage::Decided(verdict) => return Some((verdict, observation, now_ms)),
        Triage::Sample(request) => request,
    };
    let mut observation = observe_attempt(coordinator, &state, id, request).await;
    let now_ms = watched.refresh(coordinator)?;
    let verdict = watched.watch.as_mut()?.judge(&mut observation, &watched.attempt, now_ms);
    tracing::debug!(job = %watched.job, ?verdict, "judged the stacks of an attempt");
    Some((verdict, observation, now_ms))
}

/// The commands that bring the state up to date with `verdict`.
fn commands_for_verdict(
    coordinator: &LocalCoordinator,
    watched: &WatchedAttempt,
    verdict: Verdict,
    observation: &Observation,
    now_ms: u64,
) -> Vec<WatchdogCommand> {
    let (_, state) = coordinator.raft.state();
    let Some(allocation) = watched.running_allocation(&state) else { return Vec::new() };
    let committed_hang = allocation.hang.as_deref();
    let hang = match verdict {
        Verdict::Alive if committed_hang.is_some() => {
            return vec![watched.command(Conclusion::Recovered, None)];
        }
        Verdict::Alive | Verdict::Undecided => return Vec::new(),
        Verdict::Hung(hang) | Verdict::Restart(hang) => hang,
    };
    let evidence = observation.evidence();
    let culprit = evidence.culprit.as_ref();
    let hang = Hang {
        since_ms: hang.since_ms,
        step: hang.step,
        culprit: culprit.and_then(|culprit| stored_culprit(&state, allocation, culprit)),
        restart_at_ms: hang.restart_at_ms,
        uncertain_marker: (!hang.is_certain).then_some(true),
    };
    let may_update = watched.last_proposed_at_ms + UPDATE_INTERVAL_MS_MIN <= now_ms;
    let should_report = committed_hang
        .is_none_or(|committed_hang| may_update && differs_significantly(committed_hang, &hang));
    let report = || watched.command(Conclusion::Hung(hang), Some(&evidence));
    if matches!(verdict, Verdict::Restart(_)) {
        return vec![report(), watched.command(Conclusion::Restart, None)];
    }
    should_report.then(report).into_iter().collect()
}

/// Whether `current` differs enough from `committed_hang` to replace it.
fn differs_significantly(committed_hang: &Hang, current: &Hang) -> bool {
    let rank = |hang: &Hang| hang.culprit.as_ref().map(|culprit| culprit.rank);
    let has_restart_moved = match (committed_hang.restart_at_ms, current.restart_at_ms) {
        (Some(committed_ms), Some(current_ms)) => {
            committed_ms.abs_diff(current_ms) > RESTART_TIME_TOLERANCE_MS
        }
        (committed_ms, current_ms) => committed_ms != current_ms,
    };
    has_restart_moved
        || rank(committed_hang) != rank(current)
        || committed_hang.step != current.step
}

/// Proposes a command. Returns true if it was applied or rejected, and so must not be proposed
/// again.
async fn commit(coordinator: &Arc<LocalCoordinator>, mut command: WatchdogCommand) -> bool {
    mask_culprit(coordinator, &mut command).await;
    let job = command.job;
    let command = Command::Watchdog(Box::new(command));
    match coordinator.raft.propose(Actor::Leader, None, &command).await {
        Ok(Ok(_)) => true,
        Ok(Err(rejection)) => {
            tracing::warn!(?rejection, %job, "the watchdog's conclusion was rejected");
            true
        }
        Err(error) => {
            tracing::debug!(%error, %job, "cannot commit the watchdog's conclusion");
            false
        }
    }
}

fn stored_culprit(
    state: &State,
    allocation: &Allocation,
    culprit: &evidence::Culprit,
) -> Option<Culprit> {
    let mut nodes = allocation.assignments.iter().map(|assignment| assignment.node);
    let node = nodes.find(|node| yard_convert::node_name(state, *node) == culprit.node)?;
    let located_rank = LocatedRank { rank: culprit.rank, node, location: culprit.location.clone() };
    Some(located_rank.into_culprit())
}

/// The task that runs on an allocation, unless it is being stopped.
fn running_task(allocation: &Allocation) -> Option<(TaskIndex, AttemptNumber)> {
    let is_running = allocation.stop_cause.is_none()
        && allocation.holds_resources()
        && allocation.started_task_count > allocation.ended_task_count;
    allocation.remaining_chain().tasks().next().filter(|_| is_running)
}

/// What the earlier attempts of a task have shown. The task pauses at `step`.
fn history(state: &State, task: TaskId, step: Option<u64>) -> History {
    let job = &state.jobs[task.job];
    let record = job.resume_record(task.index);
    let pace = record.and_then(|record| record.pace).map(|pace| verdict::Pace {
        interval_ms: pace.interval_ms,
        longest_pause_ms: pace.longest_pause_ms,
        startup_ms: pace.startup_ms,
    });
    // An attempt may fail before the leader has learned its pace.
    let last_failure = record.and_then(|record| record.last_failure.as_ref());
    let has_made_steps = last_failure.is_some_and(|failure| failure.diagnosis.step.is_some())
        || record.is_some_and(|record| record.highest_failed_step.is_some());
    History {
        pace: pace.or(has_made_steps.then(verdict::Pace::default)),
        uncertain_restart: UncertainRestart::after(state.uncertain_restart_count(task, step)),
    }
}
