//! The ground truth: a record of the actual events on the machines, in true time, independent of
//! any report.

use crate::clock::{MS, Us};
use crate::machine_faults::MachineFault;
use crate::rng::mix;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, AttemptNumber, JobId, MemberId, TaskIndex};
use yard_core::agent::{AssignmentId, Ending};
use yard_core::job::{IsolationClass, JobPlan};
use yard_core::lease::Ack;

/// The error number for a program that does not exist.
const NO_SUCH_FILE: i32 = 2;
/// Keeps the draw for a failed preparation independent of the other draws from the same seed.
const PREPARE_DRAW_SALT: u64 = 77;

/// How the tasks of a job behave.
#[derive(Clone, Copy, Debug)]
pub struct Behaviour {
    /// The shortest and the longest run time of a task.
    pub run_ms: (u64, u64),
    /// The probabilities, in thousandths, that a task (exits with an error, runs out of memory,
    /// fails to prepare).
    pub permille: (u64, u64, u64),
    /// Whether the job's program does not exist, so that every task fails immediately on every
    /// machine.
    pub misspelt: bool,
}

/// A job as its client submitted it.
#[derive(Clone, Debug)]
pub struct JobTruth {
    /// The compiled job of the submission, or of its latest replacement.
    pub plan: JobPlan,
    /// How the job's tasks behave.
    pub behaviour: Behaviour,
}

/// The execution of one attempt's ranks on one machine, from their first instruction to their last.
#[derive(Clone, Debug)]
pub struct Run {
    pub job: JobId,
    pub task: TaskIndex,
    pub attempt: AttemptNumber,
    pub assignment: AssignmentId,
    pub machine: usize,
    /// When the first instruction ran.
    pub from_us: Us,
    /// When the last instruction ran. `None` while the ranks are running.
    pub until_us: Option<Us>,
    /// The exit that the shim recorded. `None` while the ranks are running, or if the shim died
    /// with them.
    pub ending: Option<Ending>,
    /// Whether the machine was frozen during the execution, and so could not enforce its deadlines.
    pub was_frozen: bool,
}

/// The actual events of a run, with which the invariants compare the cluster's state.
#[derive(Debug)]
pub struct GroundTruth {
    seed: u64,
    /// The current true time.
    pub now_us: Us,
    /// All executions, in start order.
    pub runs: Vec<Run>,
    /// The indexes into `executions` of each task's executions.
    by_task: BTreeMap<(JobId, TaskIndex), Vec<usize>>,
    /// The index into `executions` of each running execution, by machine index and assignment.
    open: BTreeMap<(usize, AssignmentId), usize>,
    /// The (machine index, assignment) pairs whose processes exist, even if dead and not yet
    /// reaped.
    pub processes: BTreeSet<(usize, AssignmentId)>,
    /// The GPUs that were ever granted, by allocation, group and machine index.
    pub grants: BTreeMap<(AllocationId, u8, usize), GpuGrant>,
    /// Allocations with a shim that was created after its kill deadline, and was killed for that.
    pub made_late: BTreeSet<AllocationId>,
    /// Allocations whose ranks exited early, because the cluster stopped one of their peers.
    pub cut_short: BTreeSet<AllocationId>,
    /// Jobs by id.
    pub jobs: BTreeMap<JobId, JobTruth>,
    /// The indexes of the machines on which every preparation fails.
    pub bad: BTreeSet<usize>,
    /// The indexes of the machines whose agents are too old to have the capabilities that some jobs
    /// need.
    pub older: BTreeSet<usize>,
    /// The times of the faults that were specific to one machine, by its index.
    pub own_us: BTreeMap<usize, Vec<Us>>,
    /// The last time that a machine could not reach a coordinator, by (machine, coordinator) index.
    pub unheard_us: BTreeMap<(usize, usize), Us>,
    /// When an agent's route to a coordinator failed although another route works, by (machine,
    /// coordinator) index.
    pub lost_way_us: BTreeMap<(usize, usize), Us>,
    /// For each machine: the send time of the renewal that was acknowledged last, and the
    /// coordinators that have acknowledged it.
    answers: BTreeMap<usize, (u64, BTreeSet<MemberId>)>,
    /// When each machine first renewed its lease with a majority of a cluster of several
    /// coordinators.
    pub replicated_since_us: BTreeMap<usize, Us>,
    /// The faults that may cost a task its attempt, by machine index.
    pub harms: BTreeMap<usize, Vec<MachineFault>>,
    /// The times of all faults that affected a machine, by its index, including faults of the
    /// network.
    pub broke_us: BTreeMap<usize, Vec<Us>>,
}

impl GroundTruth {
    /// The ground truth at the start of a run.
    #[must_use]
    pub fn new(seed: u64) -> GroundTruth {
        GroundTruth {
            seed,
            now_us: 0,
            runs: Vec::new(),
            by_task: BTreeMap::new(),
            open: BTreeMap::new(),
            processes: BTreeSet::new(),
            grants: BTreeMap::new(),
            made_late: BTreeSet::new(),
            cut_short: BTreeSet::new(),
            jobs: BTreeMap::new(),
            bad: BTreeSet::new(),
            older: BTreeSet::new(),
            own_us: BTreeMap::new(),
            unheard_us: BTreeMap::new(),
            lost_way_us: BTreeMap::new(),
            answers: BTreeMap::new(),
            replicated_since_us: BTreeMap::new(),
            harms: BTreeMap::new(),
            broke_us: BTreeMap::new(),
        }
    }

    /// How long an attempt's ranks run on a machine, and how they exit, unless they are stopped.
    /// The result depends only on the seed and the arguments.
    #[must_use]
    pub fn fate(
        &self,
        machine_index: usize,
        job_id: JobId,
        group: u8,
        (task, attempt): (TaskIndex, AttemptNumber),
    ) -> (Us, ExitCause) {
        let Some(job) = self.jobs.get(&job_id) else { return (MS, ExitCause::Exited(0)) };
        if job.behaviour.misspelt {
            return (MS, ExitCause::StartFailed(NO_SUCH_FILE));
        }
        let hash_input =
            [self.seed, job_id.0, u64::from(task), u64::from(attempt.0), u64::from(group)];
        let group_hash = mix(&hash_input);
        let (min_ms, max_ms) = job.behaviour.run_ms;
        // The run time depends mainly on a hash without the group, so that all ranks of a gang
        // exit at about the same time.
        let attempt_hash = mix(&hash_input[..hash_input.len() - 1]);
        let run_ms = min_ms + attempt_hash % (max_ms - min_ms + 1) + group_hash % 40;
        let (error_permille, oom_permille, _) = job.behaviour.permille;
        let draw = mix(&[group_hash, machine_index as u64]) % 1_000;
        let cause = if draw < error_permille {
            ExitCause::Exited(1 + (group_hash % 3) as i32)
        } else if draw < error_permille + oom_permille {
            ExitCause::OutOfMemory
        } else {
            ExitCause::Exited(0)
        };
        (run_ms * MS, cause)
    }

    /// The prepare step at which an assignment fails, if any: `Limits` on a broken machine, or
    /// `Mount` for storage that the job names.
    #[must_use]
    pub fn prepare_fails(
        &self,
        machine_index: usize,
        job_id: JobId,
        id: AssignmentId,
    ) -> Option<PrepareStep> {
        if self.bad.contains(&machine_index) {
            return Some(PrepareStep::Limits);
        }
        let (_, _, failure_permille) =
            self.jobs.get(&job_id).map_or((0, 0, 0), |job| job.behaviour.permille);
        let draw = mix(&[
            self.seed,
            PREPARE_DRAW_SALT,
            machine_index as u64,
            id.allocation.0,
            u64::from(id.group),
        ]);
        (draw % 1_000 < failure_permille).then_some(PrepareStep::Mount)
    }

    /// The machine index of each assignment that an allocation has or had.
    pub fn machines_of(&self, id: AllocationId) -> impl Iterator<Item = usize> {
        let grants = self.grants.range((id, 0, 0)..=(id, u8::MAX, usize::MAX));
        grants.map(|((_, _, machine_index), _)| *machine_index)
    }

    /// All executions of a task, in start order.
    pub fn runs_of(&self, job: JobId, task: TaskIndex) -> impl Iterator<Item = &Run> {
        let indexes = self.by_task.get(&(job, task)).map_or(&[][..], Vec::as_slice);
        indexes.iter().map(|index| &self.runs[*index])
    }

    /// Records that ranks have started, and returns the index of their execution.
    pub fn start(&mut self, execution: Run) -> usize {
        let index = self.runs.len();
        self.by_task.entry((execution.job, execution.task)).or_default().push(index);
        self.open.insert((execution.machine, execution.assignment), index);
        self.runs.push(execution);
        index
    }

    /// Records that an assignment's ranks have ended, and returns the index of their execution.
    pub fn end(&mut self, machine_index: usize, id: AssignmentId, ending: Option<Ending>) -> usize {
        let index = self.open.remove(&(machine_index, id)).expect("only what runs can end");
        self.runs[index].until_us = Some(self.now_us);
        self.runs[index].ending = ending;
        index
    }

    /// The executions that are running.
    pub fn running(&self) -> impl Iterator<Item = &Run> {
        self.open.values().map(|index| &self.runs[*index])
    }

    /// The executions that are running on one machine.
    pub fn running_on(&self, machine_index: usize) -> impl Iterator<Item = &Run> {
        let lowest_id = AssignmentId { allocation: AllocationId(0), group: 0 };
        let range = self.open.range((machine_index, lowest_id)..(machine_index + 1, lowest_id));
        range.map(|(_, index)| &self.runs[*index])
    }

    /// The assignments whose processes exist on a machine.
    pub fn processes_on(&self, machine_index: usize) -> impl Iterator<Item = AssignmentId> {
        let lowest_id = AssignmentId { allocation: AllocationId(0), group: 0 };
        self.processes
            .range((machine_index, lowest_id)..(machine_index + 1, lowest_id))
            .map(|(_, id)| *id)
    }

    /// Records that a machine has frozen, and marks its running executions.
    pub fn freeze(&mut self, machine_index: usize, now_us: Us) {
        self.broke(machine_index, now_us);
        let on_machine = self.open.iter().filter(|((machine, _), _)| *machine == machine_index);
        let execution_indexes: Vec<usize> = on_machine.map(|(_, index)| *index).collect();
        for index in execution_indexes {
            self.runs[index].was_frozen = true;
        }
    }

    /// Records that a coordinator has acknowledged a machine's lease renewal.
    pub fn answered(&mut self, machine_index: usize, ack: &Ack) {
        let (sent_at_ms, acked_by) = self.answers.entry(machine_index).or_default();
        if *sent_at_ms != ack.sent_ms {
            *sent_at_ms = ack.sent_ms;
            acked_by.clear();
        }
        acked_by.insert(ack.member);
        if !ack.membership.is_alone() && ack.membership.is_majority(|id| acked_by.contains(&id)) {
            self.replicated_since_us.entry(machine_index).or_insert(self.now_us);
        }
    }

    /// Records a fault that affects a machine.
    pub fn broke(&mut self, machine_index: usize, now_us: Us) {
        self.broke_us.entry(machine_index).or_default().push(now_us);
    }

    /// Records a fault that is specific to one machine.
    pub fn broke_alone(&mut self, machine_index: usize, now_us: Us) {
        self.broke(machine_index, now_us);
        self.own_us.entry(machine_index).or_default().push(now_us);
    }

    /// Whether a job has this isolation class.
    #[must_use]
    pub fn is(&self, job_id: JobId, class: IsolationClass) -> bool {
        self.jobs.get(&job_id).is_some_and(|job| job.plan.isolation.class == class)
    }
}
