//! Jobs with `auto_resume`, and the commands of the leader's watchdog. The state machine must be
//! safe whatever the watchdog concludes, so the conclusions are random. They may also arrive late,
//! twice, or not at all.
//!
//! Only seeds from [`FIRST_WATCHDOG_SEED`] on have such jobs and commands, so that lower seeds
//! still reproduce the same runs.

use crate::ground_truth::JobBehavior;
use crate::rng::{Rng, hash_words};
use crate::world::{Phase, World};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::TaskState;
use yard_core::command::{Command, Object};
use yard_core::event::{ApplyResult, Event};
use yard_core::job::CompiledJob;
use yard_core::resume::ResumeDecision;
use yard_core::state::{Allocation, State};
use yard_core::watchdog::{Conclusion, Culprit, Diagnosis, ErrorKind, Hang, WatchdogCommand};

/// The first seed with `auto_resume` and a watchdog.
pub const FIRST_WATCHDOG_SEED: u64 = 3_000_000;

/// How many of the latest commands may be repeated.
const REPEATABLE_COMMANDS_MAX: usize = 32;

const ERROR_KINDS: [ErrorKind; 7] = [
    ErrorKind::Program,
    ErrorKind::CollectiveTimeout,
    ErrorKind::Gpu,
    ErrorKind::Network,
    ErrorKind::Storage,
    ErrorKind::Crash,
    ErrorKind::Unknown,
];

impl World {
    /// Gives `auto_resume` to about half of the jobs.
    pub(crate) fn maybe_enable_auto_resume(
        &mut self,
        compiled: &mut CompiledJob,
        behavior: &JobBehavior,
    ) {
        // Simulated tasks stall at random even after the last fault, and their checkpoints preserve
        // no work. So a long task would be stopped by `stall.kill` and resumed forever.
        let might_never_finish =
            compiled.stall_timeout_ms.is_some() && compiled.checkpoint.is_some();
        if self.scenario.has_watchdog && !might_never_finish && self.rng.chance_permille(500) {
            compiled.auto_resume_marker = Some(true);
            prevent_endless_resumes(compiled, behavior);
        }
    }

    /// Proposes the conclusions of one round of the watchdog.
    pub(crate) fn run_watchdog(&mut self, leader_index: usize) {
        if !self.scenario.has_watchdog {
            return;
        }
        let state = self.members[leader_index].state.clone();
        let mut commands = self.draw_diagnoses(&state);
        if self.phase == Phase::InjectingFaults {
            let allocations = state.allocations.iter();
            commands.extend(allocations.filter_map(|(id, allocation)| {
                draw_placed_attempt_command(&mut self.rng, id, allocation, state.now_ms())
            }));
            commands.extend(self.draw_repeated_command());
        }
        for mut command in commands {
            weaken_evidence(&mut command);
            self.watchdog_commands.push_front(command.clone());
            self.propose_as_leader(leader_index, Command::Watchdog(Box::new(command)));
        }
        self.watchdog_commands.truncate(REPEATABLE_COMMANDS_MAX);
    }

    /// Records the coverage points of the watchdog that an applied command has reached.
    pub(crate) fn record_watchdog_coverage(
        &mut self,
        member_index: usize,
        command: &Command,
        result: &ApplyResult,
    ) {
        if !self.scenario.has_watchdog {
            return;
        }
        let state = &self.members[member_index].state;
        let events = result.events.iter();
        let points = events.filter_map(|event| coverage_point(state, command, event));
        for point in points.collect::<Vec<_>>() {
            self.record_coverage(point);
        }
    }

    /// Sometimes picks an earlier command to send again. By now, that command is probably stale.
    fn draw_repeated_command(&mut self) -> Option<WatchdogCommand> {
        let index = self.rng.below(2 * REPEATABLE_COMMANDS_MAX as u64);
        self.watchdog_commands.get(index as usize).cloned()
    }

    /// Draws diagnoses for about half of the failed attempts that wait for one. A tenth of all
    /// attempts never get a diagnosis.
    fn draw_diagnoses(&mut self, state: &State) -> Vec<WatchdogCommand> {
        let mut commands = Vec::new();
        for (job, record) in state.jobs.iter() {
            for (task, resume) in record.resumes.iter().flat_map(|resumes| resumes.iter()) {
                let Some(failed) = resume.undiagnosed else { continue };
                let is_overlooked =
                    hash_words(&[self.scenario.seed, failed.allocation.0]).is_multiple_of(10);
                if is_overlooked || self.rng.chance_permille(500) {
                    continue;
                }
                let node = NodeId(self.rng.below(self.machines.len() as u64) as u32);
                let mut diagnosis = draw_diagnosis(&mut self.rng, node);
                // A simulated job may save a checkpoint and then fail in every attempt. With
                // transient errors it would be resumed forever, so after the last fault every error
                // is the program's own.
                if self.phase != Phase::InjectingFaults {
                    diagnosis.kind = ErrorKind::Program;
                }
                commands.push(WatchdogCommand {
                    job,
                    task: *task,
                    attempt: failed.attempt,
                    allocation: failed.allocation,
                    conclusion: Conclusion::Diagnosed(diagnosis),
                    evidence: None,
                });
            }
        }
        commands
    }
}

/// Removes `auto_resume` from a job with checkpoints whose tasks always fail. Each attempt saves a
/// higher step, so it would rightly be resumed, but a simulated task has no last step.
pub(crate) fn prevent_endless_resumes(compiled: &mut CompiledJob, behavior: &JobBehavior) {
    if behavior.failure_rates.error_permille >= 1_000 && compiled.checkpoint.is_some() {
        compiled.auto_resume_marker = None;
    }
}

/// Makes the hangs of half of the attempts uncertain, and the GPU errors of a quarter ambiguous.
fn weaken_evidence(command: &mut WatchdogCommand) {
    let quarter = hash_words(&[command.allocation.0]) % 4;
    match &mut command.conclusion {
        Conclusion::Hung(hang) => hang.uncertain_marker = (quarter < 2).then_some(true),
        Conclusion::Diagnosed(diagnosis) => {
            diagnosis.ambiguous_marker = (quarter == 0).then_some(true);
        }
        Conclusion::Recovered | Conclusion::Restart | Conclusion::Paced(_) => {}
    }
}

/// The coverage point that an event of `command` has reached, given the state after it.
fn coverage_point(state: &State, command: &Command, event: &Event) -> Option<&'static str> {
    let is_from_watchdog = matches!(command, Command::Watchdog(_));
    match event {
        Event::ObjectChanged(Object::Node(node)) if is_from_watchdog => {
            let cordon = state.nodes[*node].cordon_details.as_ref()?;
            (cordon.since_wall_ms == state.clock.wall_ms).then_some("culprit node cordoned")
        }
        Event::TaskStateChanged { job, tasks, state: TaskState::Stopping, .. }
            if is_from_watchdog =>
        {
            let id = state.jobs.get(*job)?.tasks.get(tasks.first)?.phase.allocation()?;
            (state.allocations[id].stop_cause == Some(ExitCause::Stalled))
                .then_some("hung attempt restarted")
        }
        Event::TaskStateChanged { job, tasks, .. } => {
            let failure =
                state.jobs.get(*job)?.resume_record(tasks.first)?.last_failure.as_ref()?;
            // `draw_diagnosis` never returns `Diagnosis::UNKNOWN`, whose signature is 0, so that
            // value can only come from a timeout.
            if failure.diagnosis == Diagnosis::UNKNOWN {
                return Some("diagnosis timed out");
            }
            match failure.decision {
                ResumeDecision::Resume => Some("task resumed"),
                ResumeDecision::Repeated => Some("resume declined after a repeated error"),
                ResumeDecision::NoProgress => Some("resume declined without progress"),
                ResumeDecision::NotTransient => None,
            }
        }
        _ => None,
    }
}

/// Sometimes draws a conclusion about a placed attempt, whatever its state and its job's settings.
fn draw_placed_attempt_command(
    rng: &mut Rng,
    id: AllocationId,
    allocation: &Allocation,
    now_ms: u64,
) -> Option<WatchdogCommand> {
    let (task, attempt) = allocation.remaining_chain().tasks().next()?;
    let node = allocation.assignments[0].node;
    let is_hung = allocation.hang.is_some();
    // The width of each range is the probability of its conclusion, in percent.
    let conclusion = match (is_hung, rng.below(100)) {
        (false, 0..40) | (true, 0..10) => {
            let culprit = draw_culprit(rng, node);
            let step = draw_step(rng);
            Conclusion::Hung(Hang {
                since_ms: now_ms,
                step,
                culprit,
                restart_at_ms: Some(now_ms),
                uncertain_marker: None,
            })
        }
        (true, 10..70) | (false, 40) => Conclusion::Restart,
        (true, 70..85) | (false, 41) => Conclusion::Recovered,
        (_, 95..) => Conclusion::Diagnosed(draw_diagnosis(rng, node)),
        _ => return None,
    };
    let job = allocation.job;
    Some(WatchdogCommand { job, task, attempt, allocation: id, conclusion, evidence: None })
}

/// A diagnosis with so few different values that failures sometimes repeat.
fn draw_diagnosis(rng: &mut Rng, node: NodeId) -> Diagnosis {
    Diagnosis {
        kind: rng.pick(&ERROR_KINDS),
        signature: rng.between(1, 2),
        step: draw_step(rng),
        culprit: draw_culprit(rng, node),
        ambiguous_marker: None,
    }
}

fn draw_step(rng: &mut Rng) -> Option<u64> {
    rng.pick(&[None, None, Some(1), Some(1), Some(2)])
}

/// Draws a culprit, or none. The culprit is usually on the cluster's first node, and rarely on
/// `other_node`. If many nodes were blamed often, the state machine would treat the problem as
/// widespread, and cordon none of them.
fn draw_culprit(rng: &mut Rng, other_node: NodeId) -> Option<Culprit> {
    let node = match rng.below(10) {
        0..6 => NodeId(0),
        6 => other_node,
        _ => return None,
    };
    Some(Culprit { rank: 0, node, function: "load".into(), file: "a.py".into(), line: 1 })
}
