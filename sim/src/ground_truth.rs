//! The ground truth: what really happened on the machines, in true time, whatever anybody reported.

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

/// What the system says of a program that is not there.
const NO_SUCH_FILE: i32 = 2;

/// How the tasks of a job behave.
#[derive(Clone, Copy, Debug)]
pub struct Behaviour {
    /// Shortest and longest run.
    pub run_ms: (u64, u64),
    /// How many of a thousand tasks exit with a code, run out of memory, or fail to prepare.
    pub permille: (u64, u64, u64),
    /// Whether its program does not exist: every task fails at once, on every machine.
    pub misspelt: bool,
}

/// What was asked for.
#[derive(Clone, Debug)]
pub struct JobTruth {
    /// As submitted.
    pub plan: JobPlan,
    /// How its tasks behave.
    pub behaviour: Behaviour,
}

/// User code of one task on one machine, from its first to its last instruction.
#[derive(Clone, Debug)]
pub struct Run {
    /// The job.
    pub job: JobId,
    /// The task.
    pub task: TaskIndex,
    /// The attempt.
    pub attempt: AttemptNumber,
    /// The assignment.
    pub assignment: AssignmentId,
    /// The machine.
    pub machine: usize,
    /// The first instruction.
    pub from_us: Us,
    /// The last one.
    pub until_us: Option<Us>,
    /// What was written down of its end.
    pub ending: Option<Ending>,
    /// Whether its machine stood still meanwhile, which no deadline survives.
    pub was_frozen: bool,
}

/// The truth.
#[derive(Debug)]
pub struct GroundTruth {
    seed: u64,
    /// Now.
    pub now_us: Us,
    /// Every run, in the order of the starts.
    pub runs: Vec<Run>,
    by_task: BTreeMap<(JobId, TaskIndex), Vec<usize>>,
    open: BTreeMap<(usize, AssignmentId), usize>,
    /// Assignments of which processes exist, by machine.
    pub processes: BTreeSet<(usize, AssignmentId)>,
    /// The GPUs that were granted, by allocation, group and machine.
    pub grants: BTreeMap<(AllocationId, u8, usize), GpuGrant>,
    /// Allocations of which something was killed at a deadline that had passed when it was made.
    pub made_late: BTreeSet<AllocationId>,
    /// Allocations whose ranks exited early, because the cluster stopped one of their peers.
    pub cut_short: BTreeSet<AllocationId>,
    /// Jobs by id.
    pub jobs: BTreeMap<JobId, JobTruth>,
    /// Machines on which nothing can be prepared.
    pub bad: BTreeSet<usize>,
    /// Machines whose agents cannot do what some jobs need.
    pub older: BTreeSet<usize>,
    /// Moments at which something broke that was wrong with this machine and with no other.
    pub own_us: BTreeMap<usize, Vec<Us>>,
    /// When a machine and a member did not reach each other last.
    pub unheard_us: BTreeMap<(usize, usize), Us>,
    /// Since when an agent does not reach a member on its way, and could on another.
    pub lost_way_us: BTreeMap<(usize, usize), Us>,
    /// The members that answered the last renewal of a machine, by the time at which it was sent.
    answers: BTreeMap<usize, (u64, BTreeSet<MemberId>)>,
    /// When each machine first renewed its lease with a majority of several members.
    pub replicated_since_us: BTreeMap<usize, Us>,
    /// What harmed machines, by machine.
    pub harms: BTreeMap<usize, Vec<MachineFault>>,
    /// Moments at which something broke, by machine; what hits all is under each.
    pub broke_us: BTreeMap<usize, Vec<Us>>,
}

impl GroundTruth {
    /// Nothing has happened.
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

    /// For how long the ranks of a task would run, and how they would end by themselves.
    #[must_use]
    pub fn fate(
        &self,
        machine: usize,
        job: JobId,
        group: u8,
        (task, attempt): (TaskIndex, AttemptNumber),
    ) -> (Us, ExitCause) {
        let Some(known) = self.jobs.get(&job) else { return (MS, ExitCause::Exited(0)) };
        if known.behaviour.misspelt {
            return (MS, ExitCause::StartFailed(NO_SUCH_FILE));
        }
        let words = [self.seed, job.0, u64::from(task), u64::from(attempt.0), u64::from(group)];
        let word = mix(&words);
        let (min, max) = known.behaviour.run_ms;
        // All nodes of a gang end at about the same time.
        let run_ms = min + mix(&words[..4]) % (max - min + 1) + word % 40;
        let (fails, memory, _) = known.behaviour.permille;
        let roll = mix(&[word, machine as u64]) % 1_000;
        let cause = if roll < fails {
            ExitCause::Exited(1 + (word % 3) as i32)
        } else if roll < fails + memory {
            ExitCause::OutOfMemory
        } else {
            ExitCause::Exited(0)
        };
        (run_ms * MS, cause)
    }

    /// Whether preparing fails, and how: by the fault of the machine, or for what the job names.
    #[must_use]
    pub fn prepare_fails(
        &self,
        machine: usize,
        job: JobId,
        id: AssignmentId,
    ) -> Option<PrepareStep> {
        if self.bad.contains(&machine) {
            return Some(PrepareStep::Limits);
        }
        let permille = self.jobs.get(&job).map_or(0, |known| known.behaviour.permille.2);
        let roll = mix(&[self.seed, 77, machine as u64, id.allocation.0, u64::from(id.group)]);
        (roll % 1_000 < permille).then_some(PrepareStep::Mount)
    }

    /// Where an allocation holds something, or did.
    pub fn machines_of(&self, id: AllocationId) -> impl Iterator<Item = usize> {
        let shares = self.grants.range((id, 0, 0)..=(id, u8::MAX, usize::MAX));
        shares.map(|((_, _, machine), _)| *machine)
    }

    /// Every run of a task.
    pub fn runs_of(&self, job: JobId, task: TaskIndex) -> impl Iterator<Item = &Run> {
        let runs = self.by_task.get(&(job, task)).map_or(&[][..], Vec::as_slice);
        runs.iter().map(|run| &self.runs[*run])
    }

    /// Ranks start.
    pub fn start(&mut self, run: Run) -> usize {
        let at = self.runs.len();
        self.by_task.entry((run.job, run.task)).or_default().push(at);
        self.open.insert((run.machine, run.assignment), at);
        self.runs.push(run);
        at
    }

    /// Ranks end.
    pub fn end(&mut self, machine: usize, id: AssignmentId, ending: Option<Ending>) -> usize {
        let at = self.open.remove(&(machine, id)).expect("only what runs can end");
        self.runs[at].until_us = Some(self.now_us);
        self.runs[at].ending = ending;
        at
    }

    /// What runs now.
    pub fn running(&self) -> impl Iterator<Item = &Run> {
        self.open.values().map(|at| &self.runs[*at])
    }

    /// What runs now on one machine.
    pub fn running_on(&self, machine: usize) -> impl Iterator<Item = &Run> {
        let least = AssignmentId { allocation: AllocationId(0), group: 0 };
        let range = self.open.range((machine, least)..(machine + 1, least));
        range.map(|(_, at)| &self.runs[*at])
    }

    /// Assignments of which processes exist on a machine.
    pub fn processes_on(&self, machine: usize) -> impl Iterator<Item = AssignmentId> {
        let least = AssignmentId { allocation: AllocationId(0), group: 0 };
        self.processes.range((machine, least)..(machine + 1, least)).map(|(_, id)| *id)
    }

    /// A machine stands still.
    pub fn freeze(&mut self, machine: usize, now_us: Us) {
        self.broke(machine, now_us);
        let ids: Vec<usize> =
            self.open.iter().filter(|((on, _), _)| *on == machine).map(|(_, at)| *at).collect();
        for at in ids {
            self.runs[at].was_frozen = true;
        }
    }

    /// A member answered a renewal.
    pub fn answered(&mut self, machine: usize, ack: &Ack) {
        let (sent_ms, by) = self.answers.entry(machine).or_default();
        if *sent_ms != ack.sent_ms {
            (*sent_ms, *by) = (ack.sent_ms, BTreeSet::new());
        }
        by.insert(ack.member);
        if !ack.membership.is_alone() && ack.membership.is_majority(|id| by.contains(&id)) {
            self.replicated_since_us.entry(machine).or_insert(self.now_us);
        }
    }

    /// Something broke on a machine.
    pub fn broke(&mut self, machine: usize, now_us: Us) {
        self.broke_us.entry(machine).or_default().push(now_us);
    }

    /// Something broke on a machine that no other one had a part in.
    pub fn broke_alone(&mut self, machine: usize, now_us: Us) {
        self.broke(machine, now_us);
        self.own_us.entry(machine).or_default().push(now_us);
    }

    /// Whether a job asked for this isolation.
    #[must_use]
    pub fn is(&self, job: JobId, class: IsolationClass) -> bool {
        self.jobs.get(&job).is_some_and(|known| known.plan.isolation.class == class)
    }
}
