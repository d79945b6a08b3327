//! The ground truth: a record of the actual events on the machines, independent of any report. All
//! times are "true time": the simulator's own clock, which does not drift.

use crate::clock::{Micros, US_PER_MS};
use crate::machine_faults::MachineFault;
use crate::managed_checkpoints::CheckpointCopies;
use crate::rng::hash_words;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, AttemptNumber, JobId, MemberId, RequestId, TaskIndex};
use yard_core::agent::{AssignmentId, ObservedExit};
use yard_core::command::Actor;
use yard_core::job::{CompiledJob, IsolationClass};
use yard_core::lease::RenewalAck;

/// The error number for a program that does not exist.
const ENOENT: i32 = 2;
/// Keeps the draw for a failed preparation independent of the other draws from the same seed.
const PREPARE_DRAW_SALT: u64 = 77;

/// How the tasks of a job behave.
#[derive(Clone, Copy, Debug)]
pub struct JobBehavior {
    /// The shortest and the longest run time of a task.
    pub run_time_range_ms: (u64, u64),
    /// How often a task fails.
    pub failure_rates: FailureRates,
    /// Whether the job's program does not exist, so that every task fails immediately on every
    /// machine.
    pub is_program_missing: bool,
}

/// The probability of each way in which a task can fail, in thousandths.
#[derive(Clone, Copy, Debug)]
pub struct FailureRates {
    /// The task exits with an error.
    pub error_permille: u64,
    /// The task runs out of memory.
    pub out_of_memory_permille: u64,
    /// The task's preparation fails.
    pub prepare_permille: u64,
}

impl FailureRates {
    /// No random failures.
    pub const ZERO: FailureRates =
        FailureRates { error_permille: 0, out_of_memory_permille: 0, prepare_permille: 0 };
}

/// A job as its client submitted it.
#[derive(Clone, Debug)]
pub struct JobTruth {
    /// The job as it was submitted, or as the latest `Replace` command has changed it.
    pub compiled: CompiledJob,
    /// How the job's tasks behave.
    pub behavior: JobBehavior,
}

/// The execution of one attempt's ranks on one machine, from their first instruction to their last.
#[derive(Clone, Debug)]
pub struct Execution {
    pub job: JobId,
    pub task: TaskIndex,
    pub attempt: AttemptNumber,
    pub assignment: AssignmentId,
    pub machine_index: usize,
    /// When the first instruction ran.
    pub started_at_us: Micros,
    /// When the last instruction ran. `None` while the ranks are running.
    pub ended_at_us: Option<Micros>,
    /// The exit that the shim recorded. `None` while the ranks are running, or if the shim died
    /// with them.
    pub exit: Option<ObservedExit>,
    /// Whether the machine was frozen during the execution, and so could not enforce its deadlines.
    pub was_frozen: bool,
    /// Whether the shim has suspended the ranks, because the machine has no lease.
    pub is_suspended: bool,
}

/// The actual events of a run, with which the invariants compare the cluster's state.
#[derive(Debug)]
pub struct GroundTruth {
    seed: u64,
    /// The current true time.
    pub now_us: Micros,
    /// The requests that have been applied successfully.
    pub applied_requests: BTreeSet<(Actor, RequestId)>,
    /// All executions, in start order.
    pub executions: Vec<Execution>,
    /// The indexes into `executions` of each task's executions.
    execution_indexes_by_task: BTreeMap<(JobId, TaskIndex), Vec<usize>>,
    /// The index into `executions` of each running execution, by machine index and assignment.
    running_execution_indexes: BTreeMap<(usize, AssignmentId), usize>,
    /// The (machine index, assignment) pairs whose processes exist, even if dead and not yet
    /// reaped.
    pub processes: BTreeSet<(usize, AssignmentId)>,
    /// The GPUs that were ever granted, by allocation, index of the job's node group, and machine
    /// index. Every assignment has an entry, even one without GPUs.
    pub gpu_grants: BTreeMap<(AllocationId, u8, usize), GpuGrant>,
    /// Allocations with a shim that was created after its kill deadline had passed, and so was
    /// killed immediately.
    pub created_after_kill_deadline: BTreeSet<AllocationId>,
    /// Allocations whose ranks exited early on one node, because the cluster had stopped the gang's
    /// ranks on another.
    pub exited_after_peer_stopped: BTreeSet<AllocationId>,
    /// The (machine index, assignment) pairs whose outputs have a second copy.
    pub copied_outputs: BTreeSet<(usize, AssignmentId)>,
    /// Jobs by id.
    pub jobs: BTreeMap<JobId, JobTruth>,
    /// The indexes of the machines on which every preparation fails.
    pub broken_machines: BTreeSet<usize>,
    /// The indexes of the machines whose agents are too old to have the capabilities that some jobs
    /// need.
    pub old_agent_machines: BTreeSet<usize>,
    /// The times of the faults that were specific to one machine, by its index.
    pub local_faults_at_us: BTreeMap<usize, Vec<Micros>>,
    /// The last time that a machine could not reach a coordinator, by (machine, coordinator) index.
    pub last_unreachable_at_us: BTreeMap<(usize, usize), Micros>,
    /// When an agent's current route to a coordinator failed, by (machine, coordinator) index. An
    /// entry exists only while another route, direct or through a relay, would work.
    pub could_reroute_since_us: BTreeMap<(usize, usize), Micros>,
    /// For each machine: the send time of its most recently acknowledged renewal, and the
    /// coordinators that have acknowledged that renewal.
    renewal_acks: BTreeMap<usize, (u64, BTreeSet<MemberId>)>,
    /// When each machine's lease was first renewed by a majority of a cluster that had more than
    /// one voter.
    pub first_multi_voter_renewal_at_us: BTreeMap<usize, Micros>,
    /// The periods of the faults that may cost a task its attempt, by machine index.
    pub fault_periods: BTreeMap<usize, Vec<MachineFault>>,
    /// The times of all faults that affected a machine, by its index, including faults of the
    /// network.
    pub all_faults_at_us: BTreeMap<usize, Vec<Micros>>,
    /// The archives of managed checkpoints.
    pub checkpoint_copies: CheckpointCopies,
}

impl GroundTruth {
    /// The ground truth at the start of a run.
    #[must_use]
    pub fn new(seed: u64) -> GroundTruth {
        GroundTruth {
            applied_requests: BTreeSet::new(),
            seed,
            now_us: 0,
            executions: Vec::new(),
            execution_indexes_by_task: BTreeMap::new(),
            running_execution_indexes: BTreeMap::new(),
            processes: BTreeSet::new(),
            gpu_grants: BTreeMap::new(),
            created_after_kill_deadline: BTreeSet::new(),
            exited_after_peer_stopped: BTreeSet::new(),
            copied_outputs: BTreeSet::new(),
            jobs: BTreeMap::new(),
            broken_machines: BTreeSet::new(),
            old_agent_machines: BTreeSet::new(),
            local_faults_at_us: BTreeMap::new(),
            last_unreachable_at_us: BTreeMap::new(),
            could_reroute_since_us: BTreeMap::new(),
            renewal_acks: BTreeMap::new(),
            first_multi_voter_renewal_at_us: BTreeMap::new(),
            fault_periods: BTreeMap::new(),
            all_faults_at_us: BTreeMap::new(),
            checkpoint_copies: CheckpointCopies::default(),
        }
    }

    /// Whether a job has managed checkpoints.
    #[must_use]
    pub fn has_managed_checkpoints(&self, job_id: JobId) -> bool {
        self.jobs.get(&job_id).is_some_and(|job| job.compiled.has_managed_checkpoints())
    }

    /// How long an attempt's ranks run on a machine, and how they exit, unless they are stopped.
    /// The result depends only on the seed and the arguments.
    #[must_use]
    pub fn natural_outcome(
        &self,
        machine_index: usize,
        job_id: JobId,
        group_index: u8,
        (task, attempt): (TaskIndex, AttemptNumber),
    ) -> (Micros, ExitCause) {
        let Some(job) = self.jobs.get(&job_id) else { return (US_PER_MS, ExitCause::Exited(0)) };
        if job.behavior.is_program_missing {
            return (US_PER_MS, ExitCause::StartFailed(ENOENT));
        }
        let hash_input =
            [self.seed, job_id.0, u64::from(task), u64::from(attempt.0), u64::from(group_index)];
        let group_hash = hash_words(&hash_input);
        let (min_ms, max_ms) = job.behavior.run_time_range_ms;
        // The run time depends mainly on a hash without the group, so that all ranks of a gang
        // exit at about the same time.
        let attempt_hash = hash_words(&hash_input[..hash_input.len() - 1]);
        let run_ms = min_ms + attempt_hash % (max_ms - min_ms + 1) + group_hash % 40;
        let FailureRates { error_permille, out_of_memory_permille, .. } =
            job.behavior.failure_rates;
        let draw = hash_words(&[group_hash, machine_index as u64]) % 1_000;
        let cause = if draw < error_permille {
            ExitCause::Exited(1 + (group_hash % 3) as i32)
        } else if draw < error_permille + out_of_memory_permille {
            ExitCause::OutOfMemory
        } else {
            ExitCause::Exited(0)
        };
        (run_ms * US_PER_MS, cause)
    }

    /// The prepare step at which an assignment fails, if any. On a broken machine, `Limits` always
    /// fails. Elsewhere `Mount` fails, with the probability in the job's [`JobBehavior`].
    #[must_use]
    pub fn failing_prepare_step(
        &self,
        machine_index: usize,
        job_id: JobId,
        id: AssignmentId,
    ) -> Option<PrepareStep> {
        if self.broken_machines.contains(&machine_index) {
            return Some(PrepareStep::Limits);
        }
        let prepare_permille =
            self.jobs.get(&job_id).map_or(0, |job| job.behavior.failure_rates.prepare_permille);
        let draw = hash_words(&[
            self.seed,
            PREPARE_DRAW_SALT,
            machine_index as u64,
            id.allocation.0,
            u64::from(id.group_index),
        ]);
        (draw % 1_000 < prepare_permille).then_some(PrepareStep::Mount)
    }

    /// The machine index of each assignment that an allocation has or had.
    pub fn machine_indexes_of(&self, id: AllocationId) -> impl Iterator<Item = usize> {
        let grants = self.gpu_grants.range((id, 0, 0)..=(id, u8::MAX, usize::MAX));
        grants.map(|((_, _, machine_index), _)| *machine_index)
    }

    /// All executions of a task, in start order.
    pub fn executions_of(&self, job: JobId, task: TaskIndex) -> impl Iterator<Item = &Execution> {
        let indexes =
            self.execution_indexes_by_task.get(&(job, task)).map_or(&[][..], Vec::as_slice);
        indexes.iter().map(|index| &self.executions[*index])
    }

    /// Records that ranks have started, and returns the index of their execution.
    pub fn record_start(&mut self, execution: Execution) -> usize {
        let index = self.executions.len();
        self.execution_indexes_by_task
            .entry((execution.job, execution.task))
            .or_default()
            .push(index);
        self.running_execution_indexes
            .insert((execution.machine_index, execution.assignment), index);
        self.executions.push(execution);
        index
    }

    /// Records that an assignment's ranks have ended, and returns the index of their execution.
    pub fn record_end(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        exit: Option<ObservedExit>,
    ) -> usize {
        let index = self
            .running_execution_indexes
            .remove(&(machine_index, id))
            .expect("only a running execution can end");
        self.executions[index].ended_at_us = Some(self.now_us);
        self.executions[index].exit = exit;
        index
    }

    /// The executions that are running.
    pub fn running_executions(&self) -> impl Iterator<Item = &Execution> {
        self.running_execution_indexes.values().map(|index| &self.executions[*index])
    }

    /// The executions that are running on one machine.
    pub fn running_executions_on(&self, machine_index: usize) -> impl Iterator<Item = &Execution> {
        let lowest_id = AssignmentId { allocation: AllocationId(0), group_index: 0 };
        let range = self
            .running_execution_indexes
            .range((machine_index, lowest_id)..(machine_index + 1, lowest_id));
        range.map(|(_, index)| &self.executions[*index])
    }

    /// The assignments whose processes exist on a machine.
    pub fn assignments_with_processes_on(
        &self,
        machine_index: usize,
    ) -> impl Iterator<Item = AssignmentId> {
        let lowest_id = AssignmentId { allocation: AllocationId(0), group_index: 0 };
        self.processes
            .range((machine_index, lowest_id)..(machine_index + 1, lowest_id))
            .map(|(_, id)| *id)
    }

    /// Records that a machine has frozen, and marks its running executions. If the freeze is
    /// specific to this machine, the caller must also call `record_local_fault`.
    pub fn record_freeze(&mut self, machine_index: usize, now_us: Micros) {
        self.record_fault(machine_index, now_us);
        let entries_of_machine = self
            .running_execution_indexes
            .iter()
            .filter(|((other_index, _), _)| *other_index == machine_index);
        let execution_indexes: Vec<usize> = entries_of_machine.map(|(_, index)| *index).collect();
        for index in execution_indexes {
            self.executions[index].was_frozen = true;
        }
    }

    /// Records whether the ranks of an assignment, if it has any, are suspended.
    pub fn record_suspension(
        &mut self,
        machine_index: usize,
        id: AssignmentId,
        is_suspended: bool,
    ) {
        if let Some(index) = self.running_execution_indexes.get(&(machine_index, id)) {
            self.executions[*index].is_suspended = is_suspended;
        }
    }

    /// Records that a coordinator has acknowledged a machine's lease renewal.
    pub fn record_lease_ack(&mut self, machine_index: usize, ack: &RenewalAck) {
        let (sent_at_ms, acked_by) = self.renewal_acks.entry(machine_index).or_default();
        if *sent_at_ms != ack.sent_at_ms {
            *sent_at_ms = ack.sent_at_ms;
            acked_by.clear();
        }
        acked_by.insert(ack.member);
        if !ack.membership.has_single_voter()
            && ack.membership.is_majority(|id| acked_by.contains(&id))
        {
            self.first_multi_voter_renewal_at_us.entry(machine_index).or_insert(self.now_us);
        }
    }

    /// Records a fault that affects a machine.
    pub fn record_fault(&mut self, machine_index: usize, now_us: Micros) {
        self.all_faults_at_us.entry(machine_index).or_default().push(now_us);
    }

    /// Records a fault that is specific to one machine.
    pub fn record_local_fault(&mut self, machine_index: usize, now_us: Micros) {
        self.record_fault(machine_index, now_us);
        self.local_faults_at_us.entry(machine_index).or_default().push(now_us);
    }

    /// Whether a job has this isolation class.
    #[must_use]
    pub fn has_isolation(&self, job_id: JobId, class: IsolationClass) -> bool {
        self.jobs.get(&job_id).is_some_and(|job| job.compiled.isolation.class == class)
    }
}
